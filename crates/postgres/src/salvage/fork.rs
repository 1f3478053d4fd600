//! Finds the position from which the local WAL is not the leader's.
//!
//! The timeline histories usually name it. It is earlier if two members have created the same timeline, or if the leader has lost WAL and
//! written other WAL in its place. Only the content shows that.

use std::fs::File;
use std::os::unix::fs::FileExt;

use primacy_model::{Lsn, Timeline};
use tokio::time::Instant;

use super::segments::Segments;
use crate::wal::history::{Lineage, OPEN, fork};
use crate::wal::same_wal::{Content, WalSource};
use crate::{Conninfo, Error, OperationLimit, Server};

/// The size of a record's header. It has the checksum, so two different records differ within it.
const RECORD_HEADER: u64 = 24;
/// The size of a segment's header.
const SEGMENT_HEADER: u64 = 40;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Fork {
    pub(super) timeline: Timeline,
    pub(super) lsn: Lsn,
    /// A promotion in the leader's history ended the timeline here.
    pub(super) is_promotion: bool,
    /// The leader's last promotion ended the timeline here.
    pub(super) is_last_promotion: bool,
}

impl Server {
    /// Returns `None` if the histories are equal, and no comparison has found a divergence. The local WAL may end before the result.
    pub(super) async fn find_fork(
        &self,
        segments: &Segments,
        leader: &Conninfo,
        has_diverged: bool,
        deadline: Instant,
    ) -> Result<Option<Fork>, Error> {
        let mut source = self.open_source(leader, deadline).await?;
        let mut fork = by_history(&segments.lineage, &source.lineage).ok_or_else(|| {
            Error::NotPossible("the history of the local timeline is missing".into())
        })?;
        if fork.lsn == OPEN && !has_diverged {
            return Ok(None);
        }
        // A fork after the local WAL does not explain a divergence.
        let is_too_late = has_diverged && fork.lsn > segments.end();
        if fork.lsn <= source.identity.lsn && !is_too_late {
            let until = OperationLimit::deadline(deadline);
            let found = self.compare_content(&segments.lineage, fork.lsn, &mut source, &until);
            match found.await {
                Ok(Content::DiffersAt(at)) => fork.lsn = Lsn(at.0 + 1),
                // The histories suffice if the content cannot be compared.
                _ => return Ok(Some(fork)),
            }
        }
        let first = self.first_difference(segments, fork.lsn, &mut source, deadline);
        Ok(Some(Fork {
            lsn: first.await?,
            is_promotion: false,
            is_last_promotion: false,
            ..fork
        }))
    }

    /// Returns a position before `end` at which, or just before which, the first record begins that the leader lacks.
    async fn first_difference(
        &self,
        segments: &Segments,
        end: Lsn,
        leader: &mut WalSource,
        deadline: Instant,
    ) -> Result<Lsn, Error> {
        let mut end = end.min(segments.end()).0;
        while end > segments.start().0 {
            let number = (end - 1) / segments.size;
            let (start, path) = (number * segments.size, segments.path(number));
            let read = move || {
                let mut bytes = vec![0; (end - start) as usize];
                let read = File::open(&path).and_then(|it| it.read_exact_at(&mut bytes, 0));
                read.map(|()| bytes).map_err(Error::file("read", path))
            };
            let mine = self.disk("reading WAL", deadline, read).await?;
            match leader.compare(Lsn(start), &mine, deadline).await? {
                Content::Same => return Ok(Lsn(end)),
                Content::DiffersAt(at) if at.0 >= start + SEGMENT_HEADER + RECORD_HEADER => {
                    return Ok(Lsn((at.0 - RECORD_HEADER) / 8 * 8 + 8));
                }
                _ => end = start,
            }
        }
        Err(Error::NotPossible(
            "the two servers have no WAL in common".into(),
        ))
    }
}

/// Returns the fork that the histories name, and its cause.
fn by_history(mine: &Lineage, theirs: &Lineage) -> Option<Fork> {
    let (timeline, lsn) = fork(mine, theirs)?;
    let is_promotion = !mine.contains(&(timeline, lsn));
    // A restore can end several timelines at one position.
    let last_promotion = theirs.iter().nth_back(1).map(|it| it.1);
    Some(Fork {
        timeline,
        lsn,
        is_promotion,
        is_last_promotion: is_promotion && Some(lsn) == last_promotion,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wal::history::lineage;

    #[test]
    fn only_the_last_promotion_of_the_leader_is_marked() {
        const O: u64 = OPEN.0;
        let of = |ends: &[(u32, u64)]| ends.iter().map(|it| (Timeline(it.0), Lsn(it.1))).collect();
        let fork = |mine, theirs| {
            by_history(&of(mine), &of(theirs))
                .map(|it| (it.timeline.0, it.lsn.0, it.is_last_promotion))
        };
        assert_eq!(fork(&[(1, O)], &[(1, 5), (2, O)]), Some((1, 5, true)));
        assert_eq!(
            fork(&[(1, O)], &[(1, 5), (2, 7), (3, O)]),
            Some((1, 5, false))
        );
        assert_eq!(
            fork(&[(1, 9), (2, O)], &[(1, 5), (2, O)]),
            Some((1, 5, true))
        );
        assert_eq!(
            fork(&[(1, 5), (2, O)], &[(1, 5), (3, O)]),
            Some((1, 5, false))
        );
        assert_eq!(fork(&[(1, 5), (2, O)], &[(1, O)]), Some((1, 5, false)));
        assert_eq!(fork(&[(1, O)], &[(1, O)]), Some((1, O, false)));
        assert_eq!(fork(&[(3, O)], &[(1, 5), (2, O)]), None);
    }

    #[test]
    fn a_restore_to_before_a_switchover_ends_both_timelines() {
        let of = |ends: &[u64]| {
            let line = |(timeline, end): (u32, &u64)| crate::HistoryLine {
                timeline: Timeline(timeline),
                switch_lsn: Lsn(*end),
                reason: String::new(),
            };
            let history: Vec<_> = (1..).zip(ends).map(line).collect();
            lineage(&history, Timeline(ends.len() as u32 + 1))
        };
        for (mine, theirs, timeline, lsn) in [
            (of(&[]), of(&[9, 5]), 1, 5),
            (of(&[9]), of(&[9, 5]), 1, 5),
            (of(&[9, 5]), of(&[9, 5, 6]), 3, 6),
        ] {
            let expected = Fork {
                timeline: Timeline(timeline),
                lsn: Lsn(lsn),
                is_promotion: true,
                is_last_promotion: true,
            };
            assert_eq!(by_history(&mine, &theirs), Some(expected));
        }
    }
}
