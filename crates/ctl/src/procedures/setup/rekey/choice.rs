//! Chooses which keys `rekey` replaces. This module does no I/O.

use jiff::SignedDuration;

use crate::procedures::setup::record::Stage;

/// Minimum remaining lifetime of a root that `rekey` keeps. The agents warn half a year before its end.
const ROOT_MARGIN: SignedDuration = SignedDuration::from_hours(24 * 365);

/// What becomes of the root that applications trust.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Root {
    Kept,
    New,
    /// The cluster has no lasting keys, so applications must trust the new authorities.
    Absent,
}

/// Returns false if the command continues with the keys of an interrupted one.
pub(super) fn needs_keys(stage: Stage, is_compromised: bool, has_new_root: bool) -> bool {
    stage == Stage::Finished || is_compromised && !has_new_root
}

/// `left` is the remaining lifetime of the present root, if this host has its key.
pub(super) fn root(
    has_lasting_keys: bool,
    is_compromised: bool,
    left: Option<SignedDuration>,
) -> Root {
    match has_lasting_keys {
        false => Root::Absent,
        true if is_compromised || left.is_none_or(|it| it <= ROOT_MARGIN) => Root::New,
        true => Root::Kept,
    }
}

/// Returns whether a member of this release can install the lasting keys, which release 0.4.0 has introduced.
pub(super) fn knows_lasting_keys(release: Option<&str>) -> bool {
    let numbers = release.unwrap_or_default().split('.');
    numbers.map_while(|it| it.parse::<u32>().ok()).ge([0, 4])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_release_from_0_4_on_knows_the_lasting_keys() {
        for release in ["0.4.0", "0.10.1", "1.0.0-rc1"] {
            assert!(knows_lasting_keys(Some(release)), "{release}");
        }
        assert!(!knows_lasting_keys(Some("0.3.9")) && !knows_lasting_keys(None));
    }

    #[test]
    fn an_interrupted_rekey_keeps_its_keys_unless_they_have_a_stolen_root() {
        for (stage, is_compromised, has_new_root, expected) in [
            (Stage::Finished, false, false, true),
            (Stage::Finished, true, true, true),
            (Stage::Rekeying, false, false, false),
            (Stage::Rekeying, false, true, false),
            (Stage::Rekeying, true, false, true),
            (Stage::Rekeying, true, true, false),
        ] {
            assert_eq!(needs_keys(stage, is_compromised, has_new_root), expected);
        }
    }

    #[test]
    fn the_root_stays_unless_it_is_stolen_or_ends_soon() {
        for (has_lasting_keys, is_compromised, days, expected) in [
            (true, false, Some(366), Root::Kept),
            (true, false, Some(365), Root::New),
            (true, false, None, Root::New),
            (true, true, Some(366), Root::New),
            (false, false, Some(366), Root::Absent),
            (false, true, Some(366), Root::Absent),
        ] {
            let left = days.map(|it: i64| SignedDuration::from_hours(24 * it));
            assert_eq!(root(has_lasting_keys, is_compromised, left), expected);
        }
    }
}
