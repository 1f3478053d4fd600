//! Compares the local WAL with another server's by content.
//!
//! Two members that are promoted independently at the same position get the same timeline number and identical history files. Only their
//! WAL differs, starting with the record that contains the promotion time. With archiving, each clean stop begins a new segment, so their
//! records can even join again, and PostgreSQL would replay one member's WAL onto the other's data.
//!
//! The other server's WAL is read through the replication protocol, which needs no right beyond those of a standby.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

use primacy_model::{Lsn, Timeline, chain};
use tokio::time::Instant;

use super::history::{Lineage, fork, lineage, timeline_of_segment};
use super::pages::{Segment, Sizes};
use super::{ValidWal, segment_name};
use crate::{
    Conninfo, Error, HistoryLine, OperationLimit, Server, SystemIdentity, WalsenderClient,
};

/// Maximum number of bytes compared in one segment. A walsender sends them in its first message.
const MAX_COMPARED_BYTES: u64 = 64 << 10;
/// Bytes of records that settle a comparison. One record may not: two shutdown checkpoints of the same second can be equal.
const ENOUGH_BYTES: u64 = 8 << 10;
/// Maximum number of segments in which those bytes are searched. Each segment of an idle server has only a few records.
const MAX_SEGMENTS: usize = 3;
/// Bytes from the start of a record that include its header with the checksum, even if a page header interrupts it. Each checkpoint record
/// is longer.
pub(crate) const CHECKSUM_BYTES: u64 = 64;
/// Maximum time to read a part of a segment, from a disk or from the other server.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// The result of a comparison by content.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Content {
    Same,
    /// The first compared byte that the source has with another value, or has not written yet.
    DiffersAt(Lsn),
    /// Neither the source nor the archive has the WAL.
    NotOnSource,
    /// `pg_wal` does not have the WAL.
    NotLocal,
}

/// What the local `restore_command` can show of the source's WAL.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Archive {
    /// The source writes to that archive.
    Shared,
    /// The archive may have only this site's WAL, which would match itself. Only timelines that cannot have a local twin count.
    MaybeOwn,
    Unused,
}

/// A server of the same system, with whose WAL the local one is compared.
pub(crate) struct WalSource {
    client: WalsenderClient,
    sizes: Sizes,
    archive: Archive,
    /// Its timeline and the end of its WAL when the connection was opened.
    pub(crate) identity: SystemIdentity,
    pub(crate) history: Vec<HistoryLine>,
    pub(crate) lineage: Lineage,
}

/// The last written bytes of a local segment before some position.
struct Tail {
    timeline: Timeline,
    range: Range<u64>,
    bytes: Vec<u8>,
    /// Its length without the segment's header, and without the rest of a record that began in the segment before.
    record_bytes: u64,
}

impl WalSource {
    pub(crate) fn without_archive(self) -> Self {
        WalSource {
            archive: Archive::Unused,
            ..self
        }
    }

    /// Returns whether the archive's file for this position is one of the source.
    fn has_archived(&self, mine: &Lineage, position: Lsn) -> bool {
        let timeline = timeline_of_segment(&self.lineage, position, self.sizes.segment);
        match self.archive {
            Archive::Shared => true,
            Archive::MaybeOwn => timeline == Timeline(1) || mine.iter().all(|it| it.0 != timeline),
            Archive::Unused => false,
        }
    }

    /// Compares `mine`, the local bytes at `start`, with the source's. They must lie within one segment.
    pub(crate) async fn compare(
        &mut self,
        start: Lsn,
        mine: &[u8],
        deadline: Instant,
    ) -> Result<Content, Error> {
        let end = self.identity.lsn.min(Lsn(start.0 + mine.len() as u64));
        let timeline = timeline_of_segment(&self.lineage, start, self.sizes.segment);
        let theirs = self.client.read_wal(start..end, timeline, deadline).await?;
        Ok(theirs.map_or(Content::NotOnSource, |it| difference(start, mine, &it)))
    }
}

fn difference(start: Lsn, mine: &[u8], theirs: &[u8]) -> Content {
    match mine.iter().zip(theirs).take_while(|(a, b)| a == b).count() {
        equal if equal == mine.len() => Content::Same,
        equal => Content::DiffersAt(Lsn(start.0 + equal as u64)),
    }
}

impl Server {
    /// Records that the sources of comparisons belong to another cluster, whose archive `restore_command` may not read.
    pub fn set_has_own_archive(&self, has_own_archive: bool) {
        self.memory(|memory| memory.has_own_archive = has_own_archive);
    }

    /// Connects to `server` for a comparison.
    pub(crate) async fn open_source(
        &self,
        server: &Conninfo,
        deadline: Instant,
    ) -> Result<WalSource, Error> {
        let client =
            WalsenderClient::connect(server, &self.settings().replication, deadline).await?;
        self.identify_source(client, server, deadline).await
    }

    /// Reads the history of the server behind `client`. Fails if it belongs to another system, whose timelines mean nothing here.
    pub(crate) async fn identify_source(
        &self,
        mut client: WalsenderClient,
        server: &Conninfo,
        deadline: Instant,
    ) -> Result<WalSource, Error> {
        let identity = self.identify_same_system(&mut client, server, deadline);
        let identity = identity.await?;
        let history = client.history(identity.timeline, deadline).await?;
        let sizes = self.control_file(deadline).await?.wal_sizes();
        Ok(WalSource {
            client,
            archive: match self.memory(|memory| memory.has_own_archive) {
                true => Archive::MaybeOwn,
                false => Archive::Shared,
            },
            sizes: sizes.ok_or_else(|| {
                Error::NotPossible("the control file does not have the sizes of the WAL".into())
            })?,
            lineage: lineage(&history, identity.timeline),
            identity,
            history,
        })
    }

    /// Returns the last timeline that the source shares with the local WAL, and where the first of them left it or ends. `local` is the end
    /// of the local WAL. Returns `None` if the WAL before that position cannot be compared.
    ///
    /// The histories name the latest possible fork. If the content before it differs, both servers have created a timeline of that number.
    pub(crate) async fn verified_fork(
        &self,
        (timeline, end): (Timeline, Lsn),
        source: &mut WalSource,
        until: &OperationLimit,
    ) -> Result<Option<(Timeline, Lsn)>, Error> {
        let mine = lineage(&self.ancestors(timeline, until.deadline).await?, timeline);
        let end = end.min(source.identity.lsn);
        let mut found = fork(&mine, &source.lineage).map(|(shared, at)| (shared, at.min(end)));
        // No promotion has created the first timeline, so it has no twin.
        while let Some((shared, at)) = found.filter(|it| it.0 != Timeline(1)) {
            found = match self.compare_content(&mine, at, source, until).await? {
                Content::Same => break,
                Content::DiffersAt(_) => mine.iter().copied().rfind(|it| it.0 < shared),
                Content::NotOnSource | Content::NotLocal => None,
            };
        }
        Ok(found)
    }

    /// Compares the last local records before `end` with those of the source, or of its archive. The result is [`Content::Same`] only if
    /// at least one record was compared.
    ///
    /// The local WAL may end before `end`: pg_rewind copies WAL while the source keeps writing, and then requires recovery to reach the
    /// source's final position. In that case only the existing WAL is compared.
    pub(crate) async fn compare_content(
        &self,
        mine: &Lineage,
        end: Lsn,
        source: &mut WalSource,
        until: &OperationLimit,
    ) -> Result<Content, Error> {
        let (mut matched, mut lacking, mut before) = (0, Content::NotLocal, end);
        for _ in 0..MAX_SEGMENTS {
            // The archive may be slow, so it is asked only for the first record.
            let tail = self.compare_tail(mine, before, source, matched == 0, until);
            match tail.await? {
                (Content::Same, bytes) => matched += bytes,
                (Content::NotLocal, _) => {}
                (Content::NotOnSource, _) => lacking = Content::NotOnSource,
                (differs, _) => return Ok(differs),
            }
            if matched >= ENOUGH_BYTES || lacking == Content::NotOnSource {
                break;
            }
            before = Lsn(source.sizes.segment_start(before.0.saturating_sub(1)));
        }
        if matched == 0 {
            return Ok(lacking);
        }
        // The first record of a timeline tells twins apart, whatever has followed it.
        let begins = mine.iter().map(|it| it.1).rfind(|it| *it < end);
        if let Some(begin) = begins.filter(|it| end.0 - it.0 > ENOUGH_BYTES) {
            let first = Lsn(begin.0 + CHECKSUM_BYTES);
            let (found, _) = self.compare_tail(mine, first, source, false, until).await?;
            if matches!(found, Content::DiffersAt(_)) {
                return Ok(found);
            }
        }
        Ok(Content::Same)
    }

    /// Compares the valid end of the local segment before `end`. Also returns [`Tail::record_bytes`].
    async fn compare_tail(
        &self,
        mine: &Lineage,
        mut end: Lsn,
        source: &mut WalSource,
        uses_archive: bool,
        until: &OperationLimit,
    ) -> Result<(Content, u64), Error> {
        let soon = || until.deadline.min(Instant::now() + READ_TIMEOUT);
        let sizes = source.sizes;
        loop {
            let lineage = mine.clone();
            let read = move |data_dir: &Path| Ok(Tail::read(data_dir, &lineage, end, sizes));
            let Some(tail) = self.in_data_dir("reading the WAL", soon(), read).await? else {
                return Ok((Content::NotLocal, 0));
            };
            let (start, stop) = (Lsn(tail.range.start), Lsn(tail.range.end));
            let mut found = source.compare(start, &tail.bytes, soon()).await?;
            if found == Content::NotOnSource && uses_archive && source.has_archived(mine, start) {
                let archived =
                    self.read_archived(&source.lineage, tail.range, sizes.segment, until);
                found = match archived.await {
                    Ok(Some(theirs)) => difference(start, &tail.bytes, &theirs),
                    Ok(None) => found,
                    Err(error) if error.is_cancelled() => return Err(error),
                    Err(error) => {
                        let error = chain(&error);
                        tracing::warn!("cannot fetch removed WAL from the archive: {error}");
                        found
                    }
                };
            }
            let Content::DiffersAt(at) = found else {
                return Ok((found, tail.record_bytes));
            };
            // Bytes after the last valid record prove nothing.
            let first = Lsn(sizes.segment_start(start.0));
            match self.valid_wal(first, stop, tail.timeline, soon()).await? {
                ValidWal::UpTo(valid) if first < valid && valid <= at => end = valid,
                ValidWal::UpTo(valid) if valid > at => return Ok((found, 0)),
                ValidWal::All => return Ok((found, 0)),
                ValidWal::UpTo(_) | ValidWal::Nothing => return Ok((Content::NotLocal, 0)),
            }
        }
    }

    /// Reads a part of one of the source's segments from the archive. Returns `None` without a `restore_command`.
    async fn read_archived(
        &self,
        source: &Lineage,
        range: Range<u64>,
        size: u64,
        until: &OperationLimit,
    ) -> Result<Option<Vec<u8>>, Error> {
        let fetched = self.fetch_segment_of_source(source, Lsn(range.start), size, until);
        let Some((directory, path)) = fetched.await? else {
            return Ok(None);
        };
        self.disk("reading WAL from the archive", until.deadline, move || {
            let mut bytes = vec![0; (range.end - range.start) as usize];
            let read =
                File::open(&path).and_then(|it| it.read_exact_at(&mut bytes, range.start % size));
            drop(directory);
            read.map(|()| Some(bytes))
                .map_err(Error::file("read", path))
        })
        .await
    }
}

impl Tail {
    /// Reads the segment before `end` from the timeline whose file reaches furthest. May block on disk I/O.
    ///
    /// The padding after a switch is left out, because it is the same on all servers. It has no page headers.
    fn read(data_dir: &Path, lineage: &Lineage, end: Lsn, sizes: Sizes) -> Option<Tail> {
        let first = sizes.segment_start(end.0.checked_sub(1)?);
        let name = segment_name(Lsn(first), sizes.segment);
        let written = |&(timeline, left): &(Timeline, Lsn)| {
            let path = data_dir.join(format!("pg_wal/{:08X}{name}", timeline.0));
            let segment = Segment::open(&path, timeline, sizes.segment)?;
            let stop = segment.written_end(first..end.min(left).0, sizes.page)?;
            Some((stop, timeline, segment))
        };
        let files = lineage.iter().filter(|it| it.1.0 > first);
        let (stop, timeline, segment) = files.filter_map(written).max_by_key(|it| it.0)?;
        let range = first.max(stop.saturating_sub(MAX_COMPARED_BYTES))..stop;
        let records = segment.first_record(first)?.min(first + sizes.page);
        Some(Tail {
            timeline,
            bytes: segment.bytes(range.clone())?,
            record_bytes: stop.saturating_sub(records.max(range.start)),
            range,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wal::history::OPEN;

    const SIZES: Sizes = Sizes {
        segment: 1 << 20,
        page: 8192,
    };
    const FIRST: u64 = 3 << 20;

    #[test]
    fn wal_that_the_source_has_not_written_differs() {
        for (theirs, expected) in [
            (&[1, 2, 3][..], Content::Same),
            (&[1, 9, 3], Content::DiffersAt(Lsn(101))),
            (&[1, 2], Content::DiffersAt(Lsn(102))),
            (&[], Content::DiffersAt(Lsn(100))),
        ] {
            assert_eq!(difference(Lsn(100), &[1, 2, 3], theirs), expected);
        }
    }

    #[test]
    fn the_tail_has_only_written_pages_of_the_local_history() {
        let data_dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(data_dir.path().join("pg_wal")).unwrap();
        for (timeline, pages) in [(1, 20), (2, 1)] {
            let mut bytes = vec![0; SIZES.segment as usize];
            for offset in (0..pages).map(|it| it * SIZES.page) {
                bytes[offset as usize + 8..][..8].copy_from_slice(&(FIRST + offset).to_ne_bytes());
            }
            let name = format!("pg_wal/{timeline:08X}0000000000000003");
            std::fs::write(data_dir.path().join(name), bytes).unwrap();
        }
        let tail = |switch: Option<u64>, end: u64| {
            let lineage = match switch {
                Some(at) => vec![(Timeline(1), Lsn(FIRST + at)), (Timeline(2), OPEN)],
                None => vec![(Timeline(1), OPEN)],
            };
            let tail = Tail::read(data_dir.path(), &lineage, Lsn(FIRST + end), SIZES)?;
            Some((tail.timeline.0, tail.range.end - FIRST, tail.record_bytes))
        };
        assert_eq!(tail(None, 40), Some((1, 40, 0)), "only a header");
        assert_eq!(tail(None, 160), Some((1, 160, 120)));
        let padded = (1, 20 * SIZES.page, MAX_COMPARED_BYTES);
        assert_eq!(tail(None, SIZES.segment), Some(padded));
        assert_eq!(tail(None, SIZES.segment + 160), None);
        assert_eq!(tail(Some(160), 400), Some((2, 400, 360)));
        let half_received = (1, 9000, 8960);
        assert_eq!(tail(Some(9000), 9400), Some(half_received));
    }
}
