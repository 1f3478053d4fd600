//! Finds the timeline histories with which pg_rewind would silently leave discarded rows in the data.
//!
//! A restore to a time before a change of timeline gives a history whose positions go backwards. pg_rewind takes each line as it is.
//! Two servers that were promoted at the same position have equal histories, so pg_rewind assumes a later fork than the real one.

use primacy_model::{Lsn, Timeline};
use tokio::time::Instant;

use super::QUERIES_TIMEOUT;
use crate::wal::history::{Lineage, OPEN, end_of, fork, lineage};
use crate::wal::same_wal::{CHECKSUM_BYTES, Content};
use crate::{Conninfo, Error, HistoryLine, OperationLimit, Server};

/// What the histories of the stopped server and of the source show.
pub(super) struct Histories {
    mine: Lineage,
    pub(super) theirs: Lineage,
    /// pg_rewind may miss changes of the local data.
    pub(super) mislead: bool,
    /// The last timeline that both servers seem to share.
    pub(super) shared: Timeline,
    /// The end of the local WAL that pg_rewind keeps.
    pub(super) kept_end: Lsn,
    /// The local WAL continues after that.
    pub(super) is_beyond_fork: bool,
}

impl Histories {
    /// Returns the local timeline.
    pub(super) fn own(&self) -> Timeline {
        self.mine.last().map_or(self.shared, |it| it.0)
    }
}

impl Server {
    pub(super) async fn read_histories(
        &self,
        source: &Conninfo,
        deadline: Instant,
    ) -> Result<Histories, Error> {
        let source = self.open_source(source, deadline).await?;
        let control = self.control_file(deadline).await?.data;
        let own = control
            .checkpoint_timeline
            .max(control.min_recovery_timeline);
        let own = own.unwrap_or(Timeline(1));
        let end = (control.min_recovery_lsn).max(Lsn(control.checkpoint_lsn.0 + CHECKSUM_BYTES));
        // pg_rewind reports a history that it cannot read.
        let history = self.ancestors(own, deadline).await.unwrap_or_default();
        let mine = lineage(&history, own);
        let (shared, at) = fork(&mine, &source.lineage).unwrap_or((own, Lsn::ZERO));
        Ok(Histories {
            mislead: mislead((&history, own), (&source.history, source.identity.timeline)),
            mine,
            theirs: source.lineage,
            shared,
            kept_end: end.min(at),
            is_beyond_fork: shared != own || end > at,
        })
    }

    /// Compares the WAL that pg_rewind keeps with the source's.
    pub(super) async fn compare_kept_wal(
        &self,
        histories: &Histories,
        source: &Conninfo,
        until: &OperationLimit,
    ) -> Result<Content, Error> {
        let deadline = until.deadline.min(Instant::now() + QUERIES_TIMEOUT);
        let mut source = self.open_source(source, deadline).await?;
        self.compare_content(&histories.mine, histories.kept_end, &mut source, until)
            .await
    }
}

/// The history of a timeline, and that timeline.
type History<'a> = (&'a [HistoryLine], Timeline);

/// Returns the line at which pg_rewind assumes the fork.
fn assumed_fork<'a>(mine: History<'a>, theirs: History<'a>) -> Option<&'a HistoryLine> {
    let end = |line: &HistoryLine| (line.timeline, line.switch_lsn);
    let as_written = |(lines, current): History<'_>| {
        Vec::from_iter(lines.iter().map(end).chain([(current, OPEN)]))
    };
    let assumed = fork(&as_written(mine), &as_written(theirs))?;
    (mine.0.iter().chain(theirs.0)).find(|line| end(line) == assumed)
}

fn mislead((mine, own): History<'_>, (theirs, current): History<'_>) -> bool {
    let Some(fork) = assumed_fork((mine, own), (theirs, current)) else {
        return false;
    };
    let is_too_late = [mine, theirs]
        .iter()
        .any(|it| end_of(it, fork.timeline).is_some_and(|end| end < fork.switch_lsn));
    // It reads the local WAL from the checkpoint before the fork. For the fork of a restore, that may precede an earlier restore, and
    // pg_rewind then continues in the files of the timeline which that one has discarded.
    let is_discarded = |line: &HistoryLine| {
        line.switch_lsn > fork.switch_lsn && end_of(mine, line.timeline) < Some(line.switch_lsn)
    };
    is_too_late || fork.target().is_some() && mine.iter().any(is_discarded)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::parse_history;

    #[test]
    fn only_a_history_that_goes_backwards_around_the_fork_misleads() {
        let history = |text: &str| parse_history(&text.replace(", ", "\n")).unwrap();
        let restored = "1 0/90 no recovery target specified, 2 0/50 before T";
        let (failover, again) = (
            format!("{restored}, 3 0/60 no target"),
            format!("{restored}, 3 0/52 before T"),
        );
        let later = format!("{restored}, 3 0/A0 before T");
        for (what, mine, own, theirs, expected) in [
            ("a failover", "", 1, "1 0/90 no target", false),
            (
                "two promotions",
                "1 0/80 no target",
                2,
                "1 0/90 no target",
                false,
            ),
            ("the same history", restored, 3, restored, false),
            ("a restore", "", 1, "1 0/50 before T", false),
            (
                "a standby during the restore",
                "1 0/90 no target",
                2,
                restored,
                false,
            ),
            ("absent since before the failover", "", 1, restored, true),
            ("promoted on its own", "1 0/70 no target", 4, restored, true),
            (
                "a restore that was given up",
                restored,
                3,
                "1 0/95 no target",
                true,
            ),
            (
                "a failover after the restore",
                restored,
                3,
                &failover,
                false,
            ),
            ("a second attempt", restored, 3, &again, true),
            ("a restore to a much later time", restored, 3, &later, false),
        ] {
            let theirs = history(theirs);
            let current = theirs.last().unwrap().timeline.next();
            let found = mislead((&history(mine), Timeline(own)), (&theirs, current));
            assert_eq!(found, expected, "{what}");
        }
    }

    #[test]
    fn the_current_timeline_of_the_source_decides_the_fork() {
        let mine = parse_history("1 0/50 no target\n2 0/90 no target").unwrap();
        for (current, expected) in [(4, 1), (2, 2)] {
            let fork = assumed_fork((&mine, Timeline(3)), (&mine[..1], Timeline(current)));
            assert_eq!(fork.unwrap().timeline, Timeline(expected));
        }
    }
}
