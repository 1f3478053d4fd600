//! Measures the WAL of a stopped server by the headers of its pages and records.
//!
//! The result must show the loss of a single commit, so it is taken before crash recovery, which writes WAL of its own. It is an upper
//! bound: an incomplete record counts up to its last page, because PostgreSQL may have flushed and sent that much. pg_waldump names only
//! the last complete record, and would delay the restart of a crashed primary.

use std::collections::BTreeMap;
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use primacy_model::{Lsn, Timeline};
use tokio::time::Instant;

use super::segment_name;
use crate::{ControlFile, Server};

/// The size of a page's header, and of the first one in a segment. A record's header is as long as the former.
const HEADER: u64 = 24;
const LONG_HEADER: u64 = 40;
/// The offset in a page's header of the bytes that remain of a record from the page before.
const REMAINING_LENGTH: u64 = 16;
/// The offset in a page's header of its position.
const PAGE_POSITION: u64 = 8;

/// The segment files in `pg_wal` by their names without the timeline. A later timeline replaces an earlier one.
pub(crate) struct Segments {
    files: BTreeMap<String, (Timeline, PathBuf)>,
    size: u64,
}

/// The sizes of the WAL's units in bytes. Neither is 0.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sizes {
    pub(crate) segment: u64,
    pub(crate) page: u64,
}

impl Sizes {
    pub(crate) fn segment_start(self, position: u64) -> u64 {
        position - position % self.segment
    }
}

/// A segment that PostgreSQL has begun to write.
pub(crate) struct Segment {
    file: File,
    timeline: Timeline,
    size: u64,
}

impl Segments {
    /// May block on disk I/O. `size` must not be 0.
    pub(crate) fn list(data_dir: &Path, size: u64) -> Self {
        let entries = std::fs::read_dir(data_dir.join("pg_wal"));
        let mut paths: Vec<PathBuf> = entries
            .into_iter()
            .flatten()
            .flatten()
            .map(|it| it.path())
            .collect();
        paths.sort();
        let file = |path: PathBuf| {
            let (timeline, name) = path.file_name()?.to_str()?.split_at_checked(8)?;
            let timeline = Timeline(u32::from_str_radix(timeline, 16).ok()?);
            Some((name.to_owned(), (timeline, path)))
        };
        let files = paths.into_iter().filter_map(file).collect();
        Segments { files, size }
    }

    /// Opens the segment that contains `position`, unless it is missing, new, or recycled.
    pub(crate) fn open(&self, position: u64) -> Option<Segment> {
        let (timeline, path) = self.files.get(&segment_name(Lsn(position), self.size))?;
        let segment = Segment::open(path, *timeline, self.size)?;
        segment
            .has_page(position - position % self.size)
            .then_some(segment)
    }

    /// Returns the end of the WAL that continues from `start` without a missing segment.
    fn end(&self, start: Lsn, page_size: u64) -> Option<(Timeline, Lsn)> {
        let firsts = (start.0 / self.size..).map(|number| number * self.size);
        let (first, segment) = firsts.map_while(|at| Some((at, self.open(at)?))).last()?;
        let page = segment.written_end(first..first + self.size, page_size)? - page_size;
        Some((segment.timeline, Lsn(segment.end_in_page(page, page_size)?)))
    }
}

impl Segment {
    pub(crate) fn open(path: &Path, timeline: Timeline, size: u64) -> Option<Segment> {
        let file = File::open(path).ok()?;
        Some(Segment {
            file,
            timeline,
            size,
        })
    }

    /// Returns where the written pages end within `range`, which begins with the segment. Returns `None` if there is none.
    pub(crate) fn written_end(&self, range: Range<u64>, page_size: u64) -> Option<u64> {
        let pages: Vec<u64> = range.clone().step_by(page_size as usize).collect();
        let last = pages[..pages.partition_point(|page| self.has_page(*page))].last()?;
        Some(range.end.min(last + page_size))
    }

    /// Returns where the first record begins, if that is in the first page. `first` is the start of the segment.
    pub(crate) fn first_record(&self, first: u64) -> Option<u64> {
        let remaining = u32::from_ne_bytes(self.read(first + REMAINING_LENGTH)?);
        Some(first + LONG_HEADER + u64::from(remaining).next_multiple_of(8))
    }

    pub(crate) fn bytes(&self, range: Range<u64>) -> Option<Vec<u8>> {
        let mut bytes = vec![0; (range.end - range.start) as usize];
        let result = self.file.read_exact_at(&mut bytes, range.start % self.size);
        result.ok().map(|()| bytes)
    }

    /// Returns whether the page that begins at this position was written. In a recycled segment, its header has an older position.
    pub(crate) fn has_page(&self, page: u64) -> bool {
        self.read(page + PAGE_POSITION).map(u64::from_ne_bytes) == Some(page)
    }

    fn end_in_page(&self, page: u64, page_size: u64) -> Option<u64> {
        let length_at = |position| self.read(position).map(u32::from_ne_bytes).map(u64::from);
        let page_end = page + page_size;
        let mut last = length_at(page + REMAINING_LENGTH)?;
        let header = if page.is_multiple_of(self.size) {
            LONG_HEADER
        } else {
            HEADER
        };
        let mut end = page + header + last.next_multiple_of(8);
        while end < page_end
            && let length @ 1.. = length_at(end)?
        {
            last = length;
            end += length.next_multiple_of(8);
        }
        // Only a switch to the next segment has no data. Its header may have begun on the page before.
        Some(match last {
            1..=HEADER => page_end.next_multiple_of(self.size),
            _ => end.min(page_end),
        })
    }

    fn read<const N: usize>(&self, position: u64) -> Option<[u8; N]> {
        let mut bytes = [0; N];
        let result = self.file.read_exact_at(&mut bytes, position % self.size);
        result.ok().map(|()| bytes)
    }
}

/// Returns whether the file has the WAL that begins at `start`. A recycled segment has older WAL.
pub(crate) fn begins_at(path: &Path, start: u64) -> bool {
    let mut bytes = [0; 8];
    let read = File::open(path).and_then(|file| file.read_exact_at(&mut bytes, PAGE_POSITION));
    read.is_ok() && u64::from_ne_bytes(bytes) == start
}

impl ControlFile {
    /// Returns the position from which a recovery replays, and the size of a segment.
    pub(crate) fn redo_and_segment_size(&self) -> Option<(Lsn, u64)> {
        let redo = self.fields.get("Latest checkpoint's REDO location")?;
        Some((redo.parse().ok()?, self.size("Bytes per WAL segment")?))
    }

    pub(crate) fn wal_sizes(&self) -> Option<Sizes> {
        Some(Sizes {
            segment: self.size("Bytes per WAL segment")?,
            page: self.size("WAL block size")?,
        })
    }

    fn size(&self, label: &str) -> Option<u64> {
        self.fields
            .get(label)?
            .parse()
            .ok()
            .filter(|size| *size > 0)
    }
}

impl Server {
    /// Returns [`primacy_model::Observation::wal_end`].
    pub(crate) async fn wal_end(
        &self,
        control: &ControlFile,
        deadline: Instant,
    ) -> Option<(Timeline, Lsn)> {
        let (redo, size) = control.redo_and_segment_size()?;
        let page_size = control.size("WAL block size")?;
        let read = move |data_dir: &Path| Ok(Segments::list(data_dir, size).end(redo, page_size));
        self.in_data_dir("reading the WAL", deadline, read)
            .await
            .ok()?
    }
}
