//! The names of groups. A recovered group's name shows its origin and its time: `ORIGIN.MILLISECONDS.RANDOM`.
//!
//! A recovery usually names the group that it replaces. It cannot if the host has lost all files, or has missed an earlier recovery. Of two
//! such groups, the later one is the operator's last decision. The clocks need only agree on the order of two recoveries.
//!
//! Groups of different origins are different stores, which may still share a password. An old address in a configuration can connect
//! them, so each request names the origin that its sender expects. Only probes pass between two stores: they reveal a split brain.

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

pub(crate) fn origin(group: &str) -> &str {
    parse(group).0
}

/// Returns whether two groups or origins certainly belong to different stores.
pub(crate) fn is_other_store(one: Option<&str>, other: Option<&str>) -> bool {
    let origins = one.map(origin).zip(other.map(origin));
    origins.is_some_and(|(one, other)| one != other && ![one, other].contains(&UNKNOWN))
}

/// Returns whether `group` is a later recovery of the store that `other` belongs to. If one of the origins is unknown, the names do not
/// show that, and the caller must know that both groups serve the same cluster.
pub(crate) fn supersedes(group: &str, other: &str, is_same_cluster: bool) -> bool {
    let ((origin, time), (other_origin, other_time)) = (parse(group), parse(other));
    let is_related =
        origin == other_origin || is_same_cluster && [origin, other_origin].contains(&UNKNOWN);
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
        for (group, other, is_same_cluster, expected) in [
            ("a.2.x", "a", false, true),
            ("a.2.x", "a.1.y", false, true),
            ("a.1.y", "a.2.x", false, false),
            ("a.2.x", "a.2.x", true, false),
            ("a.2.x", "b", true, false),
            ("unknown.2.x", "b", true, true),
            ("unknown.2.x", "b", false, false),
            ("a.3.x", "unknown.2.x", true, true),
        ] {
            assert_eq!(
                supersedes(group, other, is_same_cluster),
                expected,
                "{group} {other}"
            );
        }
        let from_the_future = "a.99999999999999.x";
        assert!(supersedes(
            &successor_name(Some(from_the_future)),
            from_the_future,
            false
        ));
    }
}
