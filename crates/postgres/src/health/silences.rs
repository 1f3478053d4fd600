//! The clock of a hang: for how long the oldest request of each probe has been unanswered.
//!
//! Only a running agent advances the clock, so a frozen agent or a suspended host does not make the server appear hung.

use std::time::Duration;

use primacy_model::{Lsn, Probes};

/// Maximum time for the first byte on a new connection. The postmaster needs milliseconds, or longer if it has a connection backlog.
pub(super) const CONNECTION_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum time for the query, including the wait for the pooled session.
pub(super) const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum time for a write and its fsync. A busy disk takes seconds. With the time between two rounds, this is less than the shortest
/// default of `primary_hang_timeout`, so a standby that shares the primary's stalled storage is no candidate by then.
pub(super) const DISK_TIMEOUT: Duration = Duration::from_secs(4);

/// What the server's answer shows of its WAL.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub(super) struct Progress {
    /// `None` in recovery, and when the query was refused.
    pub(super) flushed: Option<Lsn>,
    /// A process waits for a WAL write.
    pub(super) is_awaited: bool,
    /// The walsenders that all commits need and that are halted, each with the position that it has sent.
    pub(super) halted: Vec<String>,
}

#[derive(Default)]
pub(super) struct Silences {
    /// The time of each probe from its first unanswered request on, also while that is not late.
    pub(super) open: Probes,
    last: Progress,
}

impl Silences {
    pub(super) fn advance(&mut self, time: Duration) {
        let open = &mut self.open;
        let probes = [
            &mut open.connection,
            &mut open.query,
            &mut open.wal,
            &mut open.disk,
            &mut open.login,
        ];
        for silence in probes.into_iter().flatten() {
            *silence += time;
        }
        open.wal_still += time;
        open.is_saturated &= !open.is_answered();
    }

    /// Takes the answer to the query.
    pub(super) fn answer(&mut self, progress: Progress) {
        let delay = self.open.query.take();
        let has_moved = progress.flushed != self.last.flushed;
        if has_moved {
            self.open.wal_still = Duration::ZERO;
        }
        let is_unwritten = progress.is_awaited && progress.flushed.is_some() && !has_moved;
        let is_unsent = !progress.halted.is_empty();
        self.open.wal = if is_unwritten || is_unsent && progress.halted == self.last.halted {
            self.open.wal.or(Some(Duration::ZERO))
        } else {
            // The agent's old session may have been halted together with the walsender.
            delay.filter(|_| is_unsent)
        };
        self.last = progress;
    }

    /// Returns the probes whose answer is late.
    pub(super) fn late(&self) -> Probes {
        let open = self.open;
        Probes {
            connection: open.connection.filter(|it| *it >= CONNECTION_TIMEOUT),
            query: open.query.filter(|it| *it >= QUERY_TIMEOUT),
            wal: open.wal.filter(|it| *it >= DISK_TIMEOUT),
            disk: open.disk.filter(|it| *it >= DISK_TIMEOUT),
            ..open
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Returns the silence of the WAL after these answers, five seconds apart.
    fn wal_after(answers: &[(u64, bool, &str)]) -> Option<u64> {
        let mut silences = Silences::default();
        for (flushed, is_awaited, halted) in answers {
            silences.advance(5 * SECOND);
            silences.open.query = Some(Duration::ZERO);
            silences.answer(Progress {
                flushed: Some(Lsn(*flushed)),
                is_awaited: *is_awaited,
                halted: halted.split_whitespace().map(Into::into).collect(),
            });
        }
        silences.late().wal.map(|it| it.as_secs())
    }

    #[test]
    fn a_request_counts_from_its_start_and_is_reported_when_it_is_late() {
        let mut silences = Silences::default();
        silences.advance(5 * SECOND);
        silences.open.connection = Some(Duration::ZERO);
        silences.advance(2 * SECOND);
        assert!(silences.late().is_answered());
        silences.advance(2 * SECOND);
        assert_eq!(silences.late().connection, Some(4 * SECOND));
        assert_eq!(silences.late().disk, None);
    }

    #[test]
    fn wal_hangs_only_while_a_commit_waits_without_progress() {
        let (slow, idle) = ([1, 2, 3].map(|it| (it, true, "")), [(1, false, ""); 3]);
        assert_eq!((wal_after(&slow), wal_after(&idle)), (None, None));
        assert_eq!(wal_after(&[(1, true, ""); 4]), Some(10));
        let recovered = [1, 1, 1, 2].map(|it| (it, true, ""));
        assert_eq!(wal_after(&recovered), None);
    }

    #[test]
    fn wal_hangs_while_a_walsender_is_halted_at_one_position() {
        assert_eq!(
            wal_after(&[1, 2, 3].map(|it| (it, false, "7,0/1"))),
            Some(10)
        );
        let reading = ["7,0/1", "7,0/2", "7,0/3"].map(|it| (1, false, it));
        assert_eq!(wal_after(&reading), None);
    }

    #[test]
    fn a_new_session_that_finds_a_halted_walsender_continues_the_clock_of_the_old_one() {
        let mut silences = Silences::default();
        silences.open.query = Some(6 * SECOND);
        silences.answer(Progress {
            halted: vec!["7,0/1".into()],
            ..Progress::default()
        });
        let late = silences.late();
        assert_eq!((late.query, late.wal), (None, Some(6 * SECOND)));
    }
}
