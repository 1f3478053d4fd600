//! Finds the last record and the last commit in a WAL file.
//!
//! The repository knows only when a file was stored, which may be long after its commits. pg_waldump would need the programs of each major
//! version, and a file on disk. The headers that are read here are the same from PostgreSQL 12 to 19. Replay verifies the checksums.

use std::io::{self, Read};

use jiff::Timestamp;
use primacy_model::Lsn;

use super::Target;

/// The size of a page's header, and of the first one in a segment. A record's header is as long as the former.
const HEADER: usize = 24;
const LONG_HEADER: usize = 40;
/// The bytes of a record that contain the time of a commit.
const RECORD_START: usize = 64;
/// Microseconds from 1970 to PostgreSQL's epoch.
const EPOCH: i64 = 946_684_800_000_000;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Summary {
    /// The start of the last record that lies completely in the file.
    pub(super) last_record: Option<Lsn>,
    pub(super) last_commit: Option<Commit>,
    /// The kind of the last record that creates or removes a database, if it follows that commit.
    pub(super) database_change: Option<u8>,
    /// The rest of the file is empty after a shutdown checkpoint. A site archives such a file when it is demoted.
    pub(super) ends_with_shutdown: bool,
}

/// The end of a transaction. A rollback also counts, because replay recognizes a time by either.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Commit {
    /// The latest time up to this position. Concurrent commits may be written in another order than that of their times.
    pub(super) at: Timestamp,
    pub(super) position: Lsn,
}

/// Reads the records of the segment at `start` that end at `limit` or earlier. Fails unless they fill it, or end with a switch or a shutdown.
/// It also ends before a commit at which a replay to `target` would.
pub(super) fn summarize(
    mut input: impl Read,
    start: Lsn,
    size: u64,
    limit: Lsn,
    target: &Target,
) -> io::Result<Summary> {
    let invalid = |position| io::Error::other(format!("it has no valid WAL at {}", Lsn(position)));
    let mut page = vec![0; LONG_HEADER];
    input.read_exact(&mut page)?;
    let page_size = number::<4>(&page, 36) as usize;
    if number::<4>(&page, 32) != size
        || !page_size.is_power_of_two()
        || !(1024..=65536).contains(&page_size)
    {
        return Err(invalid(start.0));
    }
    page.resize(page_size, 0);
    let mut summary = Summary::default();
    // The position and the first bytes of the record that is being read.
    let mut open: Option<(u64, Vec<u8>)> = None;
    let mut shutdown = None;
    let end_at = |position, summary: Summary, shutdown: Option<Lsn>| match shutdown {
        Some(_) if shutdown == summary.last_record => Ok(Summary {
            ends_with_shutdown: true,
            ..summary
        }),
        _ => Err(invalid(position)),
    };
    for address in (start.0..limit.0.min(start.0 + size)).step_by(page_size) {
        let is_first = address == start.0;
        input.read_exact(&mut page[if is_first { LONG_HEADER } else { 0 }..])?;
        if number::<8>(&page, 8) != address {
            return end_at(address, summary, shutdown.filter(|_| open.is_none()));
        }
        let mut offset = if is_first { LONG_HEADER } else { HEADER };
        // After a crash, a page may begin with a new record although the last one is incomplete.
        let continues = number::<2>(&page, 2) & 1 == 1;
        let mut remaining = if continues {
            number::<4>(&page, 16) as usize
        } else {
            0
        };
        while offset < page_size {
            if remaining == 0 {
                remaining = number::<4>(&page, offset) as usize;
                match remaining {
                    // The end of a switch that began in the file before.
                    0 if is_first && continues && offset < LONG_HEADER + HEADER => {
                        return Ok(summary);
                    }
                    0 => return end_at(address + offset as u64, summary, shutdown),
                    1..HEADER => return Err(invalid(address + offset as u64)),
                    _ => open = Some((address + offset as u64, Vec::new())),
                }
            }
            let end = page_size.min(offset + remaining);
            if let Some((_, bytes)) = &mut open {
                bytes.extend(page[offset..end].iter().take(RECORD_START - bytes.len()));
            }
            (remaining, offset) = (remaining - (end - offset), end.next_multiple_of(8));
            if address + end as u64 > limit.0 {
                return Ok(summary);
            }
            let Some((position, bytes)) = open.take_if(|_| remaining == 0) else {
                continue;
            };
            if summary
                .last_record
                .is_some_and(|it| it.0 != number::<8>(&bytes, 8))
            {
                return Err(invalid(position));
            }
            summary.last_record = Some(Lsn(position));
            // The resource manager, and the kind of the record.
            match (number::<1>(&bytes, 17), number::<1>(&bytes, 16) & 0xF0) {
                (0, 0x00) => shutdown = summary.last_record,
                (0, 0x40) => return Ok(summary),
                (1, kind) if matches!(kind & 0x70, 0x00 | 0x20 | 0x30 | 0x40) => {
                    let at = time_of_commit(&bytes).ok_or_else(|| invalid(position))?;
                    if target.excludes(number::<4>(&bytes, 4) as u32, at) {
                        return Ok(summary);
                    }
                    summary.database_change = None;
                    summary.last_commit = Some(Commit {
                        at: summary.last_commit.map_or(at, |it| at.max(it.at)),
                        position: Lsn(position),
                    });
                }
                // After its commit, SET TABLESPACE removes the former files without a transaction id.
                (4, kind) if number::<4>(&bytes, 4) != 0 => {
                    summary.database_change = Some(kind as u8)
                }
                _ => {}
            }
        }
    }
    Ok(summary)
}

/// The time is the first field of the data, which follows a list of tagged headers.
fn time_of_commit(record: &[u8]) -> Option<Timestamp> {
    let mut at = HEADER;
    let data = loop {
        match record.get(at)? {
            // The id of the top transaction, and the replication origin.
            252 => at += 5,
            253 => at += 3,
            // The length of the data, in four bytes or in one.
            254 => break at + 5,
            255 => break at + 2,
            _ => return None,
        }
    };
    let since_epoch = i64::from_ne_bytes(*record.get(data..)?.first_chunk()?);
    Timestamp::from_microsecond(since_epoch.checked_add(EPOCH)?).ok()
}

/// Reads an integer of `N` bytes in this host's order. It is 0 beyond the end.
fn number<const N: usize>(bytes: &[u8], at: usize) -> u64 {
    let append = |sum: u64, byte: &u8| sum << 8 | u64::from(*byte);
    let field = bytes.get(at..at + N).unwrap_or_default().iter();
    match cfg!(target_endian = "little") {
        true => field.rev().fold(0, append),
        false => field.fold(0, append),
    }
}
