//! The WAL segments of the local history, and their records as pg_waldump prints them.
//!
//! `pg_wal` also has recycled segments under future names, and segments of abandoned timelines. pg_waldump reads only one timeline, and waits
//! for a segment that is missing.

use std::collections::BTreeSet;
use std::fs::File;
use std::ops::RangeInclusive;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use primacy_model::{Lsn, Timeline};
use tokio::time::Instant;

use super::records::Record;
use crate::process::command::Run;
use crate::wal::history::{Lineage, lineage, timeline_of_segment};
use crate::wal::{last_valid, segment_name};
use crate::{ControlFile, Error, OperationLimit, Server};

/// The offset in a segment of the position at which it begins.
const POSITION_OFFSET: u64 = 8;

/// The last segments of the local WAL that follow each other without a hole.
#[derive(Clone)]
pub(super) struct Segments {
    pub(super) directory: PathBuf,
    pub(super) size: u64,
    pub(super) lineage: Lineage,
    pub(super) first: u64,
    pub(super) last: u64,
}

impl Segments {
    /// Returns the name of a segment.
    pub(super) fn name(&self, number: u64) -> String {
        let timeline = timeline_of_segment(&self.lineage, Lsn(number * self.size), self.size);
        self.name_on(timeline, number)
    }

    pub(super) fn name_on(&self, timeline: Timeline, number: u64) -> String {
        let segment = segment_name(Lsn(number * self.size), self.size);
        format!("{:08X}{segment}", timeline.0)
    }

    pub(super) fn path(&self, number: u64) -> PathBuf {
        self.directory.join(self.name(number))
    }

    pub(super) fn timeline(&self) -> Timeline {
        self.lineage.last().map_or(Timeline(1), |it| it.0)
    }

    pub(super) fn start(&self) -> Lsn {
        Lsn(self.first * self.size)
    }

    pub(super) fn end(&self) -> Lsn {
        Lsn((self.last + 1) * self.size)
    }

    /// Returns the numbers of the segments from this position on.
    pub(super) fn from(&self, position: Lsn) -> RangeInclusive<u64> {
        self.first.max(position.0 / self.size)..=self.last
    }

    fn list(mut self) -> Result<Self, Error> {
        let entries = std::fs::read_dir(&self.directory);
        let entries = entries.map_err(Error::file("read", &self.directory))?;
        let number = |entry: std::fs::DirEntry| {
            let name = entry.file_name().into_string().ok()?;
            let part = |range| u32::from_str_radix(name.get(range)?, 16).ok();
            let (high, low) = (u64::from(part(8..16)?), u64::from(part(16..24)?));
            let number = (high << 32) / self.size + low;
            (number < u64::MAX / self.size && self.name(number) == name).then_some(number)
        };
        let numbers: BTreeSet<u64> = entries.flatten().filter_map(number).collect();
        let is_written = |number: &&u64| {
            let mut position = [0; 8];
            File::open(self.path(**number))
                .and_then(|file| file.read_exact_at(&mut position, POSITION_OFFSET))
                .is_ok_and(|()| u64::from_ne_bytes(position) == **number * self.size)
        };
        self.last = *numbers.iter().rfind(is_written).ok_or(Error::BadFile {
            path: self.directory.clone(),
            problem: "it has no WAL of this server's timeline".into(),
        })?;
        let present = (0..self.last).rev().take_while(|it| numbers.contains(it));
        self.first = present.last().unwrap_or(self.last);
        Ok(self)
    }

    /// Links segments of several timelines under the names of the first one.
    fn link(&self, numbers: RangeInclusive<u64>, directory: &Path) -> std::io::Result<()> {
        numbers.into_iter().try_for_each(|number| {
            let link = directory.join(self.name_on(Timeline(1), number));
            std::os::unix::fs::symlink(std::path::absolute(self.path(number))?, link)
        })
    }
}

impl Server {
    pub(super) async fn segments(
        &self,
        control: &ControlFile,
        deadline: Instant,
    ) -> Result<Segments, Error> {
        let size = control.fields.get("Bytes per WAL segment");
        let size = size.and_then(|it| it.parse().ok()).filter(|it| *it > 0);
        let timeline = (control.data.checkpoint_timeline).max(control.data.min_recovery_timeline);
        let (size, timeline) = size.zip(timeline).ok_or_else(|| {
            Error::NotPossible("the control file has no timeline or no segment size".into())
        })?;
        let history = self.ancestors(timeline, deadline).await?;
        let unlisted = Segments {
            directory: self.settings().data_dir.join("pg_wal"),
            size,
            lineage: lineage(&history, timeline),
            first: 0,
            last: 0,
        };
        self.disk("listing pg_wal", deadline, || unlisted.list())
            .await
    }

    /// Passes the records from `start` to the end of the segment `last` to `each`: those of one resource manager, or all.
    pub(super) async fn read_records(
        &self,
        segments: &Segments,
        (start, last): (Lsn, u64),
        manager: Option<&str>,
        mut each: impl FnMut(Record<'_>) + Send,
        until: &OperationLimit,
    ) -> Result<(), Error> {
        let start = start.max(segments.start());
        let (first, last) = (start.0 / segments.size, last.min(segments.last));
        if first > last {
            return Ok(());
        }
        let (mut names, mut links) = ([first, last].map(|it| segments.name(it)), None);
        if names[0][..8] != names[1][..8] {
            names = [first, last].map(|it| segments.name_on(Timeline(1), it));
            let segments = segments.clone();
            let link = move || {
                tempfile::tempdir()
                    .and_then(|it| segments.link(first..=last, it.path()).map(|()| it))
                    .map_err(Error::file("create links in", std::env::temp_dir()))
            };
            links = Some(self.disk("linking WAL", until.deadline, link).await?);
        }
        let program = self.settings().binary("pg_waldump");
        let output = Run::new(&program)
            .arg("-p")
            .arg(links.as_ref().map_or(&*segments.directory, |it| it.path()))
            .args(["-s", &start.to_string()])
            .args(manager.map(|it| format!("--rmgr={it}")))
            .args(names)
            .env("TZ", "UTC0")
            .c_locale()
            .quiet()
            .on_stdout_line(|line| Record::parse(line).into_iter().for_each(&mut each))
            .output(until)
            .await?;
        // The end of the WAL is an error for pg_waldump. An earlier one is damage.
        let is_at_end = last_valid(&output.stderr)
            .or((output.stderr.contains("could not find a valid record")).then_some(start))
            .is_some_and(|end| end.0 / segments.size + 1 >= last);
        if !is_at_end {
            output.success(program)?;
        }
        Ok(())
    }
}
