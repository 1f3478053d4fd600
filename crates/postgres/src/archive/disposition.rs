//! Decides when a kept WAL file may be deleted. This member may have its last copy.

use super::timelines::ClusterHistory;
use crate::HistoryLine;

/// Consecutive failures after which an attempt ends: the archive is probably unavailable.
const MAX_FAILURES: u32 = 3;

/// What the cluster's history requires for a kept file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Disposition {
    Archive,
    Discard,
    Keep,
}

impl ClusterHistory {
    /// Judges a file by [`Self::includes`]. If this member has not adopted the history, its own data may still prevail. It then archives
    /// only WAL from before the history's last timeline, and discards nothing.
    pub(super) fn disposition(
        &self,
        file: &str,
        own: Option<&[HistoryLine]>,
        segment_size: u64,
        is_adopted: bool,
    ) -> Disposition {
        let is_earlier = *file < *format!("{:08X}", self.timeline.0);
        match self.includes(file, own, segment_size) {
            Some(true) if is_adopted || is_earlier => Disposition::Archive,
            Some(false) if is_adopted => Disposition::Discard,
            _ => Disposition::Keep,
        }
    }
}

/// The result of an attempt to archive one file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Accepted,
    /// `archive_command` has failed, but `restore_command` returns the same file.
    MaybeDuplicate,
    CommandFailed,
    /// `archive_command` did not run, for example because the archive has a different file.
    NotTried,
}

/// What else is known about that file.
#[derive(Clone, Copy, Debug)]
pub(super) struct Evidence {
    pub(super) is_archived_by_leader: bool,
    pub(super) is_needed_for_recovery: bool,
    /// A `restore_command` exists, and has looked for the file.
    pub(super) was_looked_up: bool,
    /// The file's earlier verdict was [`Verdict::Repeat`].
    pub(super) is_repeated: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Delete(Proof),
    /// Try again after the other files, which show whether the archive works.
    Repeat,
    Keep,
}

/// The reason to believe that the archive has a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Proof {
    Accepted,
    Duplicate,
    LeadersReport,
}

/// What one pass over the kept files has shown about the archive.
#[derive(Default)]
pub(super) struct Attempt {
    failures: u32,
    accepts_others: bool,
}

impl Attempt {
    pub(super) fn has_ended(&self) -> bool {
        self.failures >= MAX_FAILURES
    }

    pub(super) fn judge(&mut self, outcome: Outcome, file: Evidence) -> Verdict {
        let is_duplicate = file.is_archived_by_leader
            || !file.is_needed_for_recovery
            || file.is_repeated && self.accepts_others;
        let verdict = match outcome {
            Outcome::Accepted => Verdict::Delete(Proof::Accepted),
            Outcome::MaybeDuplicate if is_duplicate => Verdict::Delete(Proof::Duplicate),
            Outcome::MaybeDuplicate if !file.is_repeated => Verdict::Repeat,
            // Many commands fail for a file that is already there.
            _ if file.is_archived_by_leader && !file.was_looked_up => {
                Verdict::Delete(Proof::LeadersReport)
            }
            _ => Verdict::Keep,
        };
        match verdict {
            Verdict::Delete(proof) => {
                self.failures = 0;
                self.accepts_others |= proof == Proof::Accepted;
            }
            Verdict::Keep => {
                self.failures += 1;
                self.accepts_others &= outcome != Outcome::CommandFailed;
            }
            Verdict::Repeat => {}
        }
        verdict
    }
}

#[cfg(test)]
mod tests {
    use itertools::{Itertools, iproduct, repeat_n};
    use primacy_model::Timeline;

    use super::Outcome::*;
    use super::*;

    #[test]
    fn only_an_adopted_history_discards_a_file() {
        use Disposition::*;
        let history = ClusterHistory {
            timeline: Timeline(2),
            lines: crate::parse_history("1 0/5000200 no recovery target specified").unwrap(),
        };
        for (file, expected) in [
            ("000000010000000000000004", [Archive, Archive]),
            ("000000010000000000000005.partial", [Archive, Archive]),
            ("000000010000000000000005", [Keep, Discard]),
            ("000000020000000000000005", [Keep, Archive]),
            ("000000030000000000000006", [Keep, Keep]),
        ] {
            let judge = |is_adopted| history.disposition(file, None, 16 << 20, is_adopted);
            assert_eq!([false, true].map(judge), expected, "{file}");
        }
    }

    const NEEDED: Evidence = Evidence {
        is_archived_by_leader: false,
        is_needed_for_recovery: true,
        was_looked_up: true,
        is_repeated: false,
    };

    fn after(outcomes: &[Outcome]) -> Attempt {
        let mut attempt = Attempt::default();
        for outcome in outcomes {
            attempt.judge(*outcome, NEEDED);
        }
        attempt
    }

    /// The first repository returns the file, and the command fails whenever the second one is away.
    #[test]
    fn a_file_waits_for_a_second_repository_that_fails_intermittently() {
        let repeated = Evidence {
            is_repeated: true,
            ..NEEDED
        };
        for (others, expected) in [
            (&[][..], Verdict::Keep),
            (&[MaybeDuplicate], Verdict::Keep),
            (&[Accepted, CommandFailed], Verdict::Keep),
            (
                &[CommandFailed, Accepted],
                Verdict::Delete(Proof::Duplicate),
            ),
        ] {
            assert_eq!(after(others).judge(MaybeDuplicate, NEEDED), Verdict::Repeat);
            assert_eq!(
                after(others).judge(MaybeDuplicate, repeated),
                expected,
                "{others:?}"
            );
        }
    }

    #[test]
    fn no_history_deletes_a_file_that_the_archive_does_not_return() {
        let histories = repeat_n([Accepted, MaybeDuplicate, CommandFailed, NotTried], 4)
            .multi_cartesian_product();
        let both = [false, true];
        for (others, outcome, is_archived_by_leader, is_repeated) in
            iproduct!(histories, [CommandFailed, NotTried], both, both)
        {
            let file = Evidence {
                is_archived_by_leader,
                is_repeated,
                ..NEEDED
            };
            assert_eq!(after(&others).judge(outcome, file), Verdict::Keep);
            let unchecked = Evidence {
                was_looked_up: false,
                ..file
            };
            assert_eq!(
                after(&others).judge(outcome, unchecked) != Verdict::Keep,
                is_archived_by_leader
            );
        }
    }
}
