//! Finds the end of the WAL in `pg_wal`, for a server that cannot be asked. The control file shows only what a standby has replayed and
//! flushed, and only the last checkpoint of a primary that has crashed.

use std::collections::BTreeSet;

use primacy_model::{Lsn, Timeline};
use tokio::time::Instant;

use super::{Record, last_valid, parse_record, segment_name};
use crate::wal::divergence::LocalPosition;
use crate::{Error, OperationLimit, Server};

/// The WAL before its last sample in which the last commit is searched. It covers the padding of a switch in a segment of 16 MB.
const COMMIT_SEARCH_BYTES: u64 = 24 << 20;
const PAGE_BYTES: u64 = 8192;
const PAGE_HEADER_BYTES: u64 = 24;
/// The header of the first page of a segment.
const LONG_PAGE_HEADER_BYTES: u64 = 40;

/// The position up to which a standby can replay without another server.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WalEnd {
    /// No complete record begins at or after this position.
    pub(crate) position: LocalPosition,
    /// Replay will get this far. Otherwise the last record may be incomplete, or replay may turn to a later timeline before.
    pub(crate) is_reached: bool,
}

impl Server {
    /// Reads the WAL that follows `recorded`, on the latest timeline of which `pg_wal` has segments.
    pub(crate) async fn end_of_wal(
        &self,
        recorded: LocalPosition,
        deadline: Instant,
    ) -> Result<WalEnd, Error> {
        let unknown =
            |why: &str| Error::NotPossible(format!("the end of the local WAL is unknown: {why}"));
        let size = self.segment_size(deadline).await?;
        let files = self.wal_files(deadline).await?;
        let timeline_of = |name: &String| u32::from_str_radix(name.get(..8)?, 16).ok();
        let segments = files.iter().filter(|name| name.len() == 24);
        let newest = segments.filter_map(timeline_of).map(Timeline).max();
        let timeline = recorded.timeline.max(newest.unwrap_or(recorded.timeline));
        let mut start = recorded.lsn;
        if timeline > recorded.timeline {
            let history = self.local_history(timeline, deadline).await?;
            let switch = history.and_then(|(lines, _)| Some(lines.last()?.switch_lsn));
            start = switch.ok_or_else(|| unknown("a history file is missing"))?;
        }
        let limit = end_of_files(&files, timeline, start, size);
        let (lsn, is_complete) = match limit == start {
            true => (start, true),
            false => match self.read_wal(start, limit, timeline, deadline).await? {
                None => (limit, false),
                Some(errors) => (
                    end_by_error(start, &errors).ok_or_else(|| unknown(errors.trim()))?,
                    true,
                ),
            },
        };
        Ok(WalEnd {
            position: LocalPosition {
                timeline,
                lsn,
                in_recovery: recorded.in_recovery || lsn > recorded.lsn,
            },
            is_reached: is_complete
                && files.iter().filter_map(timeline_of).max() <= Some(timeline.0),
        })
    }

    /// Returns a position after which no commit ends in the WAL of a primary that has crashed. Its postmaster must have exited. Returns
    /// `None` if that is uncertain.
    ///
    /// The crash also ends the walsenders, so standbys often lack the last records: those of failed transactions, or the switch to a new
    /// segment with which a shutdown begins.
    pub async fn end_of_commits(&self, deadline: Instant) -> Result<Option<Lsn>, Error> {
        let Some((start, checkpoint)) = self.last_wal_after_crash(deadline).await? else {
            return Ok(None);
        };
        let (size, timeline) = (self.segment_size(deadline).await?, start.timeline);
        let earlier = start.lsn.0.saturating_sub(COMMIT_SEARCH_BYTES);
        // After a switch, the rest of a segment has only zeros, in which `pg_waldump` cannot start.
        let start = checkpoint.max(Lsn(earlier - earlier % size));
        let limit = end_of_files(&self.wal_files(deadline).await?, timeline, start, size);
        let mut end = (start == checkpoint).then_some(checkpoint);
        let note = |line: &str| {
            let is_commit = |it: &Record| !it.description.starts_with("ABORT ");
            end = parse_record(line)
                .filter(is_commit)
                .map(|it| it.end(size))
                .or(end);
        };
        let options = ["-r", "Transaction"];
        let output = (self
            .pg_waldump(&options, start, Some(limit), timeline, deadline)
            .await?)
            .on_stdout_line(note)
            .output(&OperationLimit::deadline(deadline))
            .await?;
        match end.filter(|_| output.status.success() || last_valid(&output.stderr).is_some()) {
            None => Ok(self.end_after_crash(deadline).await?.map(|it| it.lsn)),
            end => Ok(end),
        }
    }

    pub(super) async fn wal_files(&self, deadline: Instant) -> Result<BTreeSet<String>, Error> {
        self.in_data_dir("listing pg_wal", deadline, |data_dir| {
            let path = data_dir.join("pg_wal");
            let name = |entry: std::fs::DirEntry| entry.file_name().to_string_lossy().into_owned();
            std::fs::read_dir(&path)
                .and_then(|entries| entries.map(|entry| entry.map(name)).collect())
                .map_err(Error::file("read", &path))
        })
        .await
    }
}

impl Record {
    /// Returns the position after the record's last byte. Its length omits the header of each page on which it continues.
    fn end(&self, segment_size: u64) -> Lsn {
        let mut page_end = (self.lsn.0 + 1).next_multiple_of(PAGE_BYTES);
        let mut end = self.lsn.0 + self.length;
        while page_end < end {
            end += match page_end % segment_size {
                0 => LONG_PAGE_HEADER_BYTES,
                _ => PAGE_HEADER_BYTES,
            };
            page_end += PAGE_BYTES;
        }
        Lsn(end)
    }
}

/// Returns where the files that follow `start` end.
fn end_of_files(files: &BTreeSet<String>, timeline: Timeline, start: Lsn, size: u64) -> Lsn {
    let mut limit = start;
    while files.contains(&format!("{:08X}{}", timeline.0, segment_name(limit, size))) {
        limit = Lsn((limit.0 / size + 1) * size);
    }
    limit
}

/// Returns the end of the WAL according to pg_waldump's error. Most errors name only the start of the last valid record. The byte after it
/// compares with every record boundary as the end of that record does.
fn end_by_error(start: Lsn, errors: &str) -> Option<Lsn> {
    // The header of a segment that is not in use yet has no size.
    if errors.contains("could not find a valid record after") || errors.contains("segment size") {
        return Some(start);
    }
    let names_end = errors.contains(": invalid record length at ");
    let end = last_valid(errors)?.0 + u64::from(!names_end);
    Some(start.max(Lsn(end)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_ends_after_the_headers_of_its_pages() {
        const SEGMENT: u64 = 16 << 20;
        const PAGE: u64 = PAGE_BYTES;
        for (start, length, end) in [
            (PAGE + 24, 34, PAGE + 58),
            (PAGE - 40, 40, PAGE),
            (PAGE - 40, 41, PAGE + 25),
            (PAGE - 8, 8176, 2 * PAGE),
            (PAGE - 8, 8177, 2 * PAGE + 25),
            (PAGE - 8, 8 + 1000 * 8168 + 1, 1001 * PAGE + 25),
            (SEGMENT - 8, 8160, SEGMENT + PAGE),
            (SEGMENT - 8, 8161, SEGMENT + PAGE + 25),
        ] {
            let record = Record {
                lsn: Lsn(start),
                previous: Lsn::ZERO,
                length,
                resource_manager: "Transaction".into(),
                description: "COMMIT".into(),
            };
            assert_eq!(record.end(SEGMENT), Lsn(end), "{length} bytes at {start}");
        }
    }

    #[test]
    fn the_end_lies_after_the_last_valid_record() {
        let end = |errors: &str| end_by_error(Lsn(0x200_0028), errors);
        let at_record = |reason: &str| end(&format!("error in WAL record at 0/2000060: {reason}"));
        assert_eq!(
            at_record("invalid record length at 0/20000A0: wanted 24, got 0"),
            Some(Lsn(0x200_00A0))
        );
        assert_eq!(
            at_record("unexpected pageaddr 0/1002000 in log segment"),
            Some(Lsn(0x200_0061))
        );
        assert_eq!(
            end("could not find a valid record after 0/2000028"),
            Some(Lsn(0x200_0028))
        );
        assert_eq!(end("could not open file: Permission denied"), None);
    }
}
