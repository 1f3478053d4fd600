//! The names of groups. A recovered group's name shows its origin and its time: `ORIGIN.MILLISECONDS.RANDOM`.
//!
//! A recovery usually names the group that it replaces. It cannot if the host has lost all files, or has missed an earlier recovery. Of two
//! such groups, the later one is the operator's last decision. The clocks need only agree on the order of two recoveries.

use std::time::{SystemTime, UNIX_EPOCH};

/// The origin after a recovery on a host that knew no group.
const UNKNOWN: &str = "unknown";

pub(crate) fn new_name() -> String {
    format!("{:032x}", rand::random::<u128>())
}

pub(crate) fn successor_name(former: Option<&str>) -> String {
    let (origin, earlier) = parse(former.unwrap_or(UNKNOWN));
    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    format!(
        "{origin}.{}.{}",
        now.as_millis().max(earlier + 1),
        new_name()
    )
}

/// Returns whether `group` is a later recovery of the store that `other` belongs to. Only hosts that may not create a store can have
/// recovered one of unknown origin.
pub(crate) fn supersedes(group: &str, other: &str, may_create: bool) -> bool {
    let ((origin, time), (other_origin, other_time)) = (parse(group), parse(other));
    let is_related =
        origin == other_origin || !may_create && [origin, other_origin].contains(&UNKNOWN);
    is_related && time > other_time
}

fn parse(name: &str) -> (&str, u128) {
    let mut parts = name.split('.');
    let origin = parts.next().unwrap_or(name);
    (
        origin,
        parts.next().and_then(|it| it.parse().ok()).unwrap_or(0),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_later_recovery_of_the_same_store_supersedes() {
        for (group, other, may_create, expected) in [
            ("a.2.x", "a", true, true),
            ("a.2.x", "a.1.y", true, true),
            ("a.1.y", "a.2.x", true, false),
            ("a.2.x", "a.2.x", false, false),
            ("a.2.x", "b", false, false),
            ("unknown.2.x", "b", false, true),
            ("unknown.2.x", "b", true, false),
            ("a.3.x", "unknown.2.x", false, true),
        ] {
            assert_eq!(
                supersedes(group, other, may_create),
                expected,
                "{group} {other}"
            );
        }
        let from_the_future = "a.99999999999999.x";
        assert!(supersedes(
            &successor_name(Some(from_the_future)),
            from_the_future,
            true
        ));
    }
}
