//! Decides which WAL files belong to the history of a cluster.

use std::path::Path;

use primacy_model::{Lsn, Timeline};

use crate::wal::history::{HistoryLine, ends, parse_history};
use crate::wal::segment_name;
use crate::{Error, read_lossy};

/// The newest timeline of a cluster, and where the cluster left the timelines before it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ClusterHistory {
    pub(crate) timeline: Timeline,
    pub(crate) lines: Vec<HistoryLine>,
}

impl ClusterHistory {
    /// Whether the WAL in this file is part of the cluster's history. A file that is not has the name of a file that another
    /// member may have archived. `None` if the cluster has not reached the file's timeline.
    ///
    /// `own` is the history of the file's timeline, as the member that wrote the file knew it.
    pub(super) fn includes(
        &self,
        file: &str,
        own: Option<&[HistoryLine]>,
        segment_size: u64,
    ) -> Option<bool> {
        let hexadecimal = |range| u64::from_str_radix(file.get(range)?, 16).ok();
        let timeline = Timeline::known(hexadecimal(0..8)?)?;
        if timeline > self.timeline {
            return None;
        }
        let left = self.lines.iter().position(|line| line.timeline == timeline);
        let before = &self.lines[..left.unwrap_or(self.lines.len())];
        let switches = |lines: &[HistoryLine]| -> Vec<_> {
            let switch = |line: &HistoryLine| (line.timeline, line.switch_lsn);
            lines.iter().map(switch).collect()
        };
        if left.is_none() && timeline != self.timeline
            || own.is_some_and(|own| switches(own) != switches(before))
        {
            return Some(false);
        }
        let start = hexadecimal(8..16)
            .zip(hexadecimal(16..24))
            .map(|(high, low)| (high << 32) + low * segment_size);
        // The end of the last segment was written after the cluster had left the timeline, unless the file is partial.
        let end = match file.ends_with(".partial") {
            true => start.map(|start| start + 1),
            false => start.map(|start| start + segment_size),
        };
        Some(match (left, end) {
            (Some(left), Some(end)) => end <= self.lines[left].switch_lsn.0,
            _ => true,
        })
    }

    /// Returns the name of the file that has the whole segment at this position.
    pub(super) fn segment_at(&self, start: u64, segment_size: u64) -> String {
        let mut ends = ends(&self.lines).into_iter();
        let owner = ends.find(|(_, end)| start + segment_size <= end.0);
        let timeline = owner.map_or(self.timeline, |(timeline, _)| timeline);
        format!(
            "{:08X}{}",
            timeline.0,
            segment_name(Lsn(start), segment_size)
        )
    }

    /// Returns the start of a segment, or for a history file that of its timeline's first segment. Recovery needs no other files.
    pub(super) fn position(&self, file: &str, segment_size: u64) -> Option<u64> {
        let Some(timeline) = file.strip_suffix(".history") else {
            return segment_start(file, segment_size);
        };
        let timeline = Timeline(u32::from_str_radix(timeline, 16).ok()?);
        let is_known =
            timeline == self.timeline || self.lines.iter().any(|it| it.timeline == timeline);
        let (_, Lsn(begin)) = ends(&self.lines)
            .into_iter()
            .rfind(|(it, _)| *it < timeline)?;
        is_known.then_some(begin - begin % segment_size)
    }
}

/// Returns whether the name is that of a complete segment.
pub(super) fn is_segment(file: &str) -> bool {
    file.len() == 24 && file.bytes().all(|it| it.is_ascii_hexdigit())
}

/// Returns the position at which a complete segment begins.
pub(super) fn segment_start(file: &str, segment_size: u64) -> Option<u64> {
    let hexadecimal = |range| u64::from_str_radix(file.get(range)?, 16).ok();
    let start = (hexadecimal(8..16)? << 32).checked_add(hexadecimal(16..24)? * segment_size);
    start.filter(|_| is_segment(file))
}

/// The timelines before that of a file, as the member that wrote the file knew them.
pub(super) fn history_before(wal: &Path, file: &str) -> Option<Vec<HistoryLine>> {
    let timeline = file.get(..8)?;
    if timeline == "00000001" {
        return Some(Vec::new());
    }
    let text = read_lossy(wal.join(format!("{timeline}.history"))).ok()?;
    parse_history(&text).ok()
}

/// The history of the newest timeline that `pg_wal` has one of.
pub(crate) fn newest_history(wal: &Path) -> Result<ClusterHistory, Error> {
    let entries = std::fs::read_dir(wal).map_err(Error::file("read", wal))?;
    let timeline = |entry: std::fs::DirEntry| {
        let name = entry.file_name();
        let timeline = name.to_str()?.strip_suffix(".history")?;
        Timeline::known(u64::from_str_radix(timeline, 16).ok()?)
    };
    let newest = entries.flatten().filter_map(timeline).max();
    let Some(timeline) = newest else {
        return Ok(ClusterHistory {
            timeline: Timeline(1),
            lines: Vec::new(),
        });
    };
    let path = wal.join(format!("{:08X}.history", timeline.0));
    let text = read_lossy(&path).map_err(Error::file("read", &path))?;
    let lines = parse_history(&text).map_err(|error| Error::BadFile {
        path,
        problem: error.to_string(),
    })?;
    Ok(ClusterHistory { timeline, lines })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(switches: &[(u32, u64)]) -> Vec<HistoryLine> {
        let line = |(timeline, lsn): &(u32, u64)| HistoryLine {
            timeline: Timeline(*timeline),
            switch_lsn: Lsn(*lsn),
            reason: String::new(),
        };
        switches.iter().map(line).collect()
    }

    #[test]
    fn only_files_of_the_clusters_history_are_archived() {
        const SEGMENT: u64 = 16 << 20;
        // Timeline 1 ends in segment 5, timeline 2 in segment 7; timeline 3 was abandoned.
        let history = ClusterHistory {
            timeline: Timeline(4),
            lines: lines(&[(1, 5 * SEGMENT + 100), (2, 7 * SEGMENT)]),
        };
        let (first, second) = (lines(&[]), lines(&[(1, 5 * SEGMENT + 100)]));
        let elsewhere = lines(&[(1, 4 * SEGMENT)]);
        for (file, own, included) in [
            ("000000010000000000000004", &first, Some(true)),
            ("000000010000000000000005", &first, Some(false)),
            ("000000010000000000000005.partial", &first, Some(true)),
            ("000000010000000000000006", &first, Some(false)),
            ("000000020000000000000006", &second, Some(true)),
            ("000000020000000000000007", &second, Some(false)),
            ("000000020000000000000006", &elsewhere, Some(false)),
            ("00000002.history", &second, Some(true)),
            ("00000002.history", &elsewhere, Some(false)),
            ("000000030000000000000006", &second, Some(false)),
            ("000000040000000000000009", &history.lines, Some(true)),
            ("000000040000000000000009", &second, Some(false)),
            ("000000050000000000000009", &second, None),
        ] {
            let found = history.includes(file, Some(own), SEGMENT);
            assert_eq!(found, included, "{file} after {own:?}");
        }
    }
}
