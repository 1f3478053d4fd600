//! Compares the local WAL with a primary's by content.
//!
//! Two members that are promoted independently at the same position get the same timeline number and identical history files. Only their
//! WAL differs, starting with the record that contains the promotion time. A standby that continues from the wrong WAL stops at an invalid
//! record at best.

use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use primacy_model::{Lsn, Timeline};
use tokio::time::Instant;

use crate::checksum::sha256;
use crate::sql::connection::Connection;
use crate::wal::divergence::LocalPosition;
use crate::wal::{ValidWal, segment_name};
use crate::{Error, Server};

/// Maximum number of bytes compared before the position.
const MAX_COMPARED_BYTES: u64 = 16 << 20;

/// Where the primary's WAL is read.
pub(crate) enum OtherWal<'a> {
    /// In its `pg_wal`, on any of these timelines.
    Primary(&'a Connection, RangeInclusive<Timeline>),
    /// In a segment from its archive.
    Fetched(&'a Path),
}

impl Server {
    /// Compares the last WAL segment, up to the local position, with the primary's. Returns `None` if either server lacks the segment.
    ///
    /// The WAL of a stopped server may end before the position: pg_rewind copies WAL while the source keeps writing, and then requires
    /// recovery to reach the source's final position. In that case only the existing WAL is compared.
    pub(crate) async fn has_same_wal(
        &self,
        local: LocalPosition,
        other: &OtherWal<'_>,
        deadline: Instant,
    ) -> Result<Option<bool>, Error> {
        let size = self.segment_size(deadline).await?;
        let mut end = local.lsn;
        loop {
            let Some(part) = Part::before(end, size) else {
                return Ok(None);
            };
            let path = self
                .settings()
                .data_dir
                .join("pg_wal")
                .join(part.file(local.timeline));
            let Some(mine) = self.digest(part, path, deadline).await? else {
                return Ok(None);
            };
            let is_same = match other {
                OtherWal::Primary(primary, timelines) => {
                    has_digest(primary, part, timelines, &mine, deadline).await?
                }
                OtherWal::Fetched(path) => self
                    .digest(part, path.into(), deadline)
                    .await?
                    .map(|it| it == mine),
            };
            if is_same != Some(false) {
                return Ok(is_same);
            }
            let begin = Lsn(end.0 - part.length);
            let valid = self.valid_wal(begin, end, local.timeline, deadline);
            match valid.await? {
                // A standby replays a switch before the padding arrives. If the primary is lost then, old bytes stay in its place.
                ValidWal::All => match self
                    .padding_start(begin, end, local.timeline, deadline)
                    .await?
                {
                    Some(padding) if padding < end => end = padding,
                    _ => return Ok(Some(false)),
                },
                ValidWal::UpTo(valid) if begin < valid && valid < end => end = valid,
                ValidWal::UpTo(_) | ValidWal::Nothing => return Ok(None),
            }
        }
    }

    /// SHA-256 of a part of a segment, in hexadecimal; `None` without the file.
    async fn digest(
        &self,
        part: Part,
        path: PathBuf,
        deadline: Instant,
    ) -> Result<Option<String>, Error> {
        self.disk("reading the last WAL segment", deadline, move || {
            let digest = |mut file: File| -> std::io::Result<String> {
                file.seek(SeekFrom::Start(part.offset))?;
                sha256(file.take(part.length))
            };
            match File::open(&path).and_then(digest) {
                Ok(digest) => Ok(Some(digest)),
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
                Err(source) => Err(Error::file("read", path)(source)),
            }
        })
        .await
    }
}

/// Returns whether the primary has a part with this digest, or `None` if it lacks the segment. Its file of an earlier timeline may be
/// incomplete, if it got the rest from an archive.
async fn has_digest(
    primary: &Connection,
    part: Part,
    timelines: &RangeInclusive<Timeline>,
    digest: &str,
    deadline: Instant,
) -> Result<Option<bool>, Error> {
    let mut result = None;
    for timeline in timelines.start().0..=timelines.end().0 {
        let sql = format!(
            "SELECT pg_catalog.encode(pg_catalog.sha256(pg_catalog.pg_read_binary_file('pg_wal/{}', {}, {}, true)), 'hex')",
            part.file(Timeline(timeline)),
            part.offset,
            part.length
        );
        match primary.value(&sql, deadline).await? {
            Some(theirs) if theirs == digest => return Ok(Some(true)),
            Some(_) => result = Some(false),
            None => {}
        }
    }
    Ok(result)
}

/// A part of a WAL segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Part {
    /// The last byte.
    last: Lsn,
    segment_size: u64,
    offset: u64,
    length: u64,
}

impl Part {
    /// Returns the part that ends at this position. It never crosses a segment boundary.
    fn before(position: Lsn, segment_size: u64) -> Option<Part> {
        let last = position.0.checked_sub(1)?;
        let end = last.checked_rem(segment_size)? + 1;
        let length = end.min(MAX_COMPARED_BYTES);
        Some(Part {
            last: Lsn(last),
            segment_size,
            offset: end - length,
            length,
        })
    }

    /// The file's name on that timeline.
    fn file(&self, timeline: Timeline) -> String {
        let segment = segment_name(self.last, self.segment_size);
        format!("{:08X}{segment}", timeline.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_part_before_a_position() {
        let part = |lsn, size| Part::before(Lsn(lsn), size).unwrap();
        let within = part(0x1_0300_0028, 16 << 20);
        assert_eq!(within.file(Timeline(7)), "000000070000000100000003");
        assert_eq!((within.offset, within.length), (0, 0x28));
        let boundary = part(0x300_0000, 16 << 20);
        assert_eq!(boundary.file(Timeline(1)), "000000010000000000000002");
        assert_eq!((boundary.offset, boundary.length), (0, 16 << 20));
        let large = part(0x1_3000_0000, 1 << 30);
        assert_eq!(large.file(Timeline(1)), "000000010000000100000000");
        assert_eq!(
            (large.offset, large.length),
            (0x2f00_0000, MAX_COMPARED_BYTES)
        );
        assert_eq!(Part::before(Lsn(0), 16 << 20), None);
        assert_eq!(Part::before(Lsn(1), 0), None);
    }
}
