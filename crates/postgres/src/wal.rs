//! The local WAL and its timelines. This file reads records with pg_waldump.

pub(crate) mod divergence;
mod end;
pub(crate) mod foreign_timeline;
pub(crate) mod history;
pub(crate) mod last_wal;
pub(crate) mod pages;
pub(crate) mod same_wal;
mod streaming;

use primacy_model::{Lsn, Timeline};
use tokio::time::Instant;

use crate::process::command::Run;
use crate::{Error, OperationLimit, Server};

/// A record, as pg_waldump prints it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Record {
    lsn: Lsn,
    previous: Lsn,
    /// The length without the headers of pages.
    length: u64,
    resource_manager: String,
    description: String,
}

/// How far the local WAL can be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ValidWal {
    /// The whole requested range.
    All,
    /// Up to this record boundary.
    UpTo(Lsn),
    /// No record at all.
    Nothing,
}

impl Server {
    /// Returns how much of the local WAL between `start` and `end` is valid.
    pub(crate) async fn valid_wal(
        &self,
        start: Lsn,
        end: Lsn,
        timeline: Timeline,
        deadline: Instant,
    ) -> Result<ValidWal, Error> {
        Ok(match self.read_wal(start, end, timeline, deadline).await? {
            None => ValidWal::All,
            Some(errors) => last_valid(&errors).map_or(ValidWal::Nothing, ValidWal::UpTo),
        })
    }

    /// Reads the local WAL between `start` and `end`. Returns pg_waldump's error if it cannot read all of it.
    async fn read_wal(
        &self,
        start: Lsn,
        end: Lsn,
        timeline: Timeline,
        deadline: Instant,
    ) -> Result<Option<String>, Error> {
        // `-z` prints statistics instead of the many records.
        let output = (self
            .pg_waldump(&["-z"], start, Some(end), timeline, deadline)
            .await?)
            .output(&OperationLimit::deadline(deadline))
            .await?;
        Ok((!output.status.success()).then_some(output.stderr))
    }

    /// The position before which all commits of a stopped primary lie: its shutdown checkpoint,
    /// or the WAL switch record before it, which archiving leaves there. `None` when the records cannot be
    /// read.
    pub(crate) async fn position_before_checkpoint(
        &self,
        checkpoint: Lsn,
        timeline: Timeline,
        deadline: Instant,
    ) -> Option<Lsn> {
        if !may_begin_segment(checkpoint) {
            return Some(checkpoint);
        }
        let records = self.waldump(checkpoint, timeline, 1, deadline).await.ok()?;
        let record = records
            .first()
            .filter(|record| record.lsn == checkpoint && is_shutdown(record))?;
        let records = self
            .waldump(record.previous, timeline, 1, deadline)
            .await
            .ok()?;
        let before = records
            .first()
            .filter(|before| before.lsn == record.previous)?;
        let switch = before.resource_manager == "XLOG" && before.description.contains("SWITCH");
        Some(if switch { before.lsn } else { checkpoint })
    }

    async fn waldump(
        &self,
        start: Lsn,
        timeline: Timeline,
        limit: u32,
        deadline: Instant,
    ) -> Result<Vec<Record>, Error> {
        let options = ["-n", &limit.to_string()];
        let output = (self
            .pg_waldump(&options, start, None, timeline, deadline)
            .await?)
            .output(&OperationLimit::deadline(deadline))
            .await?;
        Ok(output.stdout.lines().filter_map(parse_record).collect())
    }

    /// Prepares pg_waldump for the WAL from `start` to `end`, or else to the end of the next segment.
    ///
    /// The segments are named. Otherwise pg_waldump takes their size from the first file that it finds, which may still consist of zeros.
    async fn pg_waldump<'a>(
        &self,
        options: &[&str],
        start: Lsn,
        end: Option<Lsn>,
        timeline: Timeline,
        deadline: Instant,
    ) -> Result<Run<'a>, Error> {
        let size = self.segment_size(deadline).await?;
        let name = |lsn| format!("{:08X}{}", timeline.0, segment_name(lsn, size));
        let next = name(Lsn(start.0 + size));
        let last = match end {
            Some(end) => name(start.max(Lsn(end.0.saturating_sub(1)))),
            None if self.wal_files(deadline).await?.contains(&next) => next,
            None => name(start),
        };
        let settings = self.settings();
        Ok(Run::new(settings.binary("pg_waldump"))
            .arg("-p")
            .arg(settings.data_dir.join("pg_wal"))
            .args(options)
            .args(["-s", &start.to_string()])
            .args(end.map(|it| format!("--end={it}")))
            .args([name(start), last])
            .c_locale()
            .quiet())
    }
}

/// The name of the WAL segment that a position is in, without its timeline. The size must not be 0.
pub(crate) fn segment_name(lsn: Lsn, segment_size: u64) -> String {
    let (high, low) = (lsn.0 >> 32, (lsn.0 & 0xffff_ffff) / segment_size);
    format!("{high:08X}{low:08X}")
}

/// Returns whether a record may be the first of a WAL segment, as the one after a switch is. Segments are multiples of 1 MB, and their
/// header has at most 40 bytes.
fn may_begin_segment(record: Lsn) -> bool {
    record.0 % (1 << 20) <= 40
}

fn is_shutdown(record: &Record) -> bool {
    record.resource_manager == "XLOG" && record.description.contains("CHECKPOINT_SHUTDOWN")
}

/// `rmgr: XLOG  len (rec/tot): 114/ 114, tx: 0, lsn: 0/01000028, prev 0/00000000, desc: CHECKPOINT_…`
pub(crate) fn parse_record(line: &str) -> Option<Record> {
    let after = |label: &str| line.split_once(label).map(|(_, rest)| rest.trim_start());
    let word = |rest: &str| {
        rest.split(|char: char| char == ',' || char.is_whitespace())
            .next()
            .unwrap_or_default()
            .to_owned()
    };
    Some(Record {
        resource_manager: word(after("rmgr: ")?),
        lsn: parse_padded(&word(after(" lsn: ")?))?,
        previous: parse_padded(&word(after(" prev ")?))?,
        length: word(after("(rec/tot): ")?.split_once('/')?.1.trim_start())
            .parse()
            .ok()?,
        description: after(" desc: ")?.to_owned(),
    })
}

/// Parses the end of the WAL from `error in WAL record at 0/2000028: invalid record length at 0/20000A0: wanted 24, got 0`.
pub(crate) fn parse_end(errors: &str) -> Option<Lsn> {
    let mut complaints = errors
        .lines()
        .filter(|line| line.contains("error in WAL record at "));
    let complaint = complaints.next()?;
    if complaints.next().is_some() {
        return None;
    }
    let (_, reason) = complaint
        .split_once("error in WAL record at ")?
        .1
        .split_once(": ")?;
    let (_, place) = reason.split_once(" at ")?;
    parse_padded(place.split([':', ',', ' ']).next()?)
}

/// Returns the end of the WAL if pg_waldump's error names it, or else the start of the last valid record.
pub(crate) fn last_valid(errors: &str) -> Option<Lsn> {
    if errors.contains(": invalid record length at ") {
        return parse_end(errors);
    }
    let (_, complaint) = errors.split_once("error in WAL record at ")?;
    parse_padded(complaint.split_once(": ")?.0)
}

/// pg_waldump pads the low half with zeros.
fn parse_padded(text: &str) -> Option<Lsn> {
    text.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records() {
        let line = "rmgr: XLOG        len (rec/tot):    114/   114, tx:          0, lsn: 0/03000028, \
                    prev 0/02000110, desc: CHECKPOINT_SHUTDOWN redo 0/3000028; tli 1";
        let record = parse_record(line).unwrap();
        assert_eq!(
            (record.lsn, record.previous),
            (Lsn(0x300_0028), Lsn(0x200_0110))
        );
        assert_eq!(record.length, 114);
        assert!(is_shutdown(&record));
        assert_eq!(parse_record("pg_waldump: fatal: no"), None);
    }

    #[test]
    fn the_end_is_in_the_complaint() {
        for (errors, end) in [
            (
                "pg_waldump: error: error in WAL record at 0/2000028: invalid record length at 0/20000A0: wanted 24, got 0\n",
                Some(Lsn(0x200_00A0)),
            ),
            (
                "pg_waldump: error: error in WAL record at 0/2000028: invalid record length at 0/20000A0: expected at least 24, got 0\n",
                Some(Lsn(0x200_00A0)),
            ),
            (
                "pg_waldump: fatal: error in WAL record at 0/2000028: invalid magic number 0000 in log segment\n",
                None,
            ),
            ("", None),
        ] {
            assert_eq!(parse_end(errors), end, "{errors}");
        }
    }

    #[test]
    fn the_last_valid_record_is_in_the_complaint() {
        for (errors, valid) in [
            (
                "pg_waldump: error: error in WAL record at 0/2000028: invalid record length at 0/20000A0: wanted 24, got 0\n",
                Some(Lsn(0x200_00A0)),
            ),
            (
                "pg_waldump: first record is after 0/2000000, at 0/2000028, skipping over 40 bytes\n\
                 pg_waldump: error: error in WAL record at 0/2001F28: there is no contrecord flag at 0/2002000\n",
                Some(Lsn(0x200_1F28)),
            ),
            (
                "pg_waldump: error: could not find a valid record after 0/2000000\n",
                None,
            ),
            ("", None),
        ] {
            assert_eq!(last_valid(errors), valid, "{errors}");
        }
    }
}
