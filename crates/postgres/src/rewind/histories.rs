//! Finds the timeline histories with which pg_rewind would silently leave discarded rows in the data.
//!
//! A restore to a time before a change of timeline gives a history whose positions go backwards. pg_rewind takes each line as it is.
//! Two servers that were promoted at the same position have equal histories, so pg_rewind assumes a later fork than the real one.

use primacy_model::{Lsn, Timeline, chain};
use tokio::time::Instant;

use super::QUERIES_TIMEOUT;
use crate::wal::divergence::LocalPosition;
use crate::wal::history::end_of;
use crate::wal::same_wal::OtherWal;
use crate::{Conninfo, Error, HistoryLine, OperationLimit, Server};

impl Server {
    /// Returns whether pg_rewind may miss changes of the local data. `theirs` is the history of the source's timeline `current`.
    pub(super) async fn misleads_rewind(
        &self,
        theirs: &[HistoryLine],
        current: Timeline,
        deadline: Instant,
    ) -> Result<bool, Error> {
        let (mine, own) = self.own_history(deadline).await?;
        Ok(mislead((&mine, own), (theirs, current)))
    }

    /// Returns the timeline of the assumed fork if the WAL before it differs already. The source is on the timeline `current`.
    ///
    /// If neither the source nor the archive has that WAL, the rewind is not refused: the rewound server would lack it too, unless the fork
    /// lies exactly between two segments.
    pub(super) async fn timeline_with_earlier_fork(
        &self,
        source: &Conninfo,
        theirs: &[HistoryLine],
        current: Timeline,
        until: &OperationLimit,
    ) -> Result<Option<Timeline>, Error> {
        let soon = || until.deadline.min(Instant::now() + QUERIES_TIMEOUT);
        let (mine, own) = self.own_history(soon()).await?;
        let Some(fork) = assumed_fork((&mine, own), (theirs, current)) else {
            return Ok(None);
        };
        // A promotion copies the segment to the new timeline, and may rename the original.
        let timelines = mine.iter().map(|it| it.timeline).chain([own]);
        let timelines = Vec::from_iter(timelines.filter(|it| *it >= fork.timeline).rev());
        let session = self.connect_primary(source, soon()).await?;
        let primary = OtherWal::Primary(&session, fork.timeline..=current);
        let mut is_same = self
            .has_same_wal_before(fork, &timelines, &primary, soon())
            .await?;
        // No promotion creates the first timeline.
        if is_same.is_none() && fork.timeline > Timeline(1) {
            let last = Lsn(fork.switch_lsn.0.saturating_sub(1));
            match self
                .fetch_segment_of_source(theirs, current, last, until)
                .await
            {
                Ok(Some((_directory, path))) => {
                    let fetched = OtherWal::Fetched(&path);
                    is_same = self
                        .has_same_wal_before(fork, &timelines, &fetched, soon())
                        .await?;
                }
                Ok(None) => {}
                Err(error) if error.is_cancelled() => return Err(error),
                Err(error) => tracing::warn!(
                    "cannot fetch removed WAL from the archive: {}",
                    chain(&error)
                ),
            }
        }
        Ok((is_same == Some(false)).then_some(fork.timeline))
    }

    /// Compares the segment of the fork, on the first of the local `timelines` that permits it.
    async fn has_same_wal_before(
        &self,
        fork: &HistoryLine,
        timelines: &[Timeline],
        other: &OtherWal<'_>,
        deadline: Instant,
    ) -> Result<Option<bool>, Error> {
        for &timeline in timelines {
            let local = LocalPosition {
                timeline,
                lsn: fork.switch_lsn,
                in_recovery: true,
            };
            if let Some(is_same) = self.has_same_wal(local, other, deadline).await? {
                return Ok(Some(is_same));
            }
        }
        Ok(None)
    }

    /// Returns the history of the local timeline, and that timeline.
    async fn own_history(&self, deadline: Instant) -> Result<(Vec<HistoryLine>, Timeline), Error> {
        let control = self.control_file(deadline).await?.data;
        let own = control
            .checkpoint_timeline
            .max(control.min_recovery_timeline);
        let own = own.unwrap_or(Timeline(1));
        // pg_rewind reports a history that it cannot read.
        let mine = self.local_history(own, deadline).await.ok().flatten();
        Ok((mine.map(|it| it.0).unwrap_or_default(), own))
    }
}

/// The history of a timeline, and that timeline.
type Lineage<'a> = (&'a [HistoryLine], Timeline);

/// Returns the position at which pg_rewind assumes the fork.
fn assumed_fork<'a>(
    (mine, own): Lineage<'a>,
    (theirs, current): Lineage<'a>,
) -> Option<&'a HistoryLine> {
    let is_same = |(a, b): &(&HistoryLine, &HistoryLine)| {
        (a.timeline, a.switch_lsn) == (b.timeline, b.switch_lsn)
    };
    let shared = mine.iter().zip(theirs).take_while(is_same).count();
    let timeline = mine.get(shared).map_or(own, |it| it.timeline);
    // If the two timelines differ, the fork is the end of their parent.
    let index = match theirs.get(shared).map_or(current, |it| it.timeline) == timeline {
        true => shared,
        false => shared.saturating_sub(1),
    };
    let lines = [mine.get(index), theirs.get(index)].into_iter().flatten();
    lines.min_by_key(|it| it.switch_lsn)
}

fn mislead((mine, own): Lineage<'_>, (theirs, current): Lineage<'_>) -> bool {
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
