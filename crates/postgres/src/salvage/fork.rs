//! Finds the position from which the local WAL is not the leader's.
//!
//! The timeline histories usually name it. It is earlier if two members have created the same timeline, or if the leader has lost WAL and
//! written other WAL in its place. Only the content shows that.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use primacy_model::{Lsn, Timeline};
use tokio::time::Instant;

use super::segments::{Lineage, OPEN, Segments, lineage};
use crate::sql::connection::Connection;
use crate::{Conninfo, Error, Server, WalsenderClient};

/// Bytes before the end of a timeline that show whether both servers have the same WAL there.
const PROBE_BYTES: u64 = 8192;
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
        let settings = self.settings();
        let mut client = WalsenderClient::connect(leader, &settings.replication, deadline).await?;
        let identity = self.identify_same_system(&mut client, leader, deadline);
        let identity = identity.await?;
        let current = identity.timeline;
        let history = client.history(current, deadline).await?;
        let theirs = lineage(&history, current);
        let mut fork = by_history(&segments.lineage, &theirs).ok_or_else(|| {
            Error::NotPossible("the history of the local timeline is missing".into())
        })?;
        if fork.lsn == OPEN && !has_diverged {
            return Ok(None);
        }
        let role = settings.rewind_credentials();
        let session = Connection::open(leader, role, "Primacy", false, deadline).await;
        let comparison = session.map(|session| Comparison {
            server: self,
            session,
            segments,
            timelines: theirs.iter().map(|it| it.0).collect(),
            deadline,
        });
        // A fork after the local WAL does not explain a divergence.
        let is_too_late = has_diverged && fork.lsn > segments.end();
        if fork.lsn <= identity.lsn && !is_too_late {
            // The histories suffice if the content cannot be compared.
            let (number, end) = (
                fork.lsn.0.saturating_sub(1) / segments.size,
                fork.lsn.0.saturating_sub(1) % segments.size + 1,
            );
            let probe = end.saturating_sub(PROBE_BYTES)..end;
            let Ok(comparison) = &comparison else {
                return Ok(Some(fork));
            };
            if !matches!(comparison.of(number, probe).await, Ok(Part::DiffersAt(_))) {
                return Ok(Some(fork));
            }
        }
        fork.lsn = comparison?.first_difference(fork.lsn).await?;
        fork.is_promotion = false;
        fork.is_last_promotion = false;
        Ok(Some(fork))
    }
}

/// Returns where the first of the two servers left a timeline that they share, or [`OPEN`] if neither has.
pub(super) fn by_history(mine: &Lineage, theirs: &Lineage) -> Option<Fork> {
    let mut fork = None;
    // A restore can end several timelines at one position.
    let last_promotion = theirs.iter().nth_back(1).map(|it| it.1);
    for &(timeline, end) in mine {
        let Some(index) = theirs.iter().position(|it| it.0 == timeline) else {
            break;
        };
        fork = Some(Fork {
            timeline,
            lsn: end.min(theirs[index].1),
            is_promotion: end > theirs[index].1,
            is_last_promotion: end > theirs[index].1 && Some(theirs[index].1) == last_promotion,
        });
        if end != theirs[index].1 {
            break;
        }
    }
    fork
}

struct Comparison<'a> {
    server: &'a Server,
    session: Connection,
    segments: &'a Segments,
    /// The leader's timelines.
    timelines: Vec<Timeline>,
    deadline: Instant,
}

/// The result for a part of a segment.
enum Part {
    Same,
    /// The offset in the segment.
    DiffersAt(u64),
    /// The leader has removed the segment, or has not written it yet.
    Missing,
}

impl Comparison<'_> {
    /// Returns a position before `end` at which, or just before which, the first record begins that the leader lacks.
    async fn first_difference(&self, end: Lsn) -> Result<Lsn, Error> {
        let size = self.segments.size;
        let mut end = end.min(self.segments.end()).0;
        while end > self.segments.start().0 {
            let (number, start) = ((end - 1) / size, (end - 1) / size * size);
            match self.of(number, 0..end - start).await? {
                Part::Same => return Ok(Lsn(end)),
                Part::DiffersAt(offset) if offset >= SEGMENT_HEADER + RECORD_HEADER => {
                    return Ok(Lsn((start + offset - RECORD_HEADER) / 8 * 8 + 8));
                }
                Part::DiffersAt(_) | Part::Missing => end = start,
            }
        }
        Err(Error::NotPossible(
            "the two servers have no WAL in common".into(),
        ))
    }

    async fn of(&self, number: u64, range: Range<u64>) -> Result<Part, Error> {
        let (path, offset, length) = (
            self.segments.path(number),
            range.start,
            range.end - range.start,
        );
        let read = move || {
            let mut bytes = vec![0; length as usize];
            let read = File::open(&path).and_then(|it| it.read_exact_at(&mut bytes, offset));
            read.map(|()| bytes).map_err(Error::file("read", path))
        };
        let mine = self.server.disk("reading WAL", self.deadline, read).await?;
        // A later timeline begins with a copy of the segment.
        for timeline in self.timelines.iter().rev() {
            let sql = format!(
                "SELECT coalesce(pg_read_binary_file('pg_wal/{}', {offset}, {length}, true), '')",
                self.segments.name_on(*timeline, number)
            );
            let theirs = self.session.bytes(&sql, self.deadline).await?;
            if theirs.len() == mine.len() {
                let difference = mine.iter().zip(&theirs).position(|(a, b)| a != b);
                return Ok(difference.map_or(Part::Same, |at| Part::DiffersAt(offset + at as u64)));
            }
        }
        Ok(Part::Missing)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fork_is_where_the_first_server_left_a_shared_timeline() {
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
