//! Finds the end of a standby's WAL in `pg_wal`, for a server that cannot be asked. The control file shows only what the standby has
//! replayed and flushed, and the standby may have received more.

use std::collections::BTreeSet;

use primacy_model::{Lsn, Timeline};
use tokio::time::Instant;

use super::{last_valid, segment_name};
use crate::wal::divergence::LocalPosition;
use crate::{Error, Server};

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
        let control = self.control_file(deadline).await?;
        let size = control.fields.get("Bytes per WAL segment");
        let size = size.and_then(|size| size.parse::<u64>().ok().filter(|size| *size > 0));
        let size = size.ok_or_else(|| unknown("the control file has no segment size"))?;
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
        // pg_waldump would wait five seconds for a missing segment.
        let mut limit = start;
        while files.contains(&format!("{:08X}{}", timeline.0, segment_name(limit, size))) {
            limit = Lsn((limit.0 / size + 1) * size);
        }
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

    async fn wal_files(&self, deadline: Instant) -> Result<BTreeSet<String>, Error> {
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

/// Returns the end of the WAL according to pg_waldump's error. Most errors name only the start of the last valid record. The byte after it
/// compares with every record boundary as the end of that record does.
fn end_by_error(start: Lsn, errors: &str) -> Option<Lsn> {
    if errors.contains("could not find a valid record after") {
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
