//! The directories `DATA.salvage/TIMELINE-LSN`. The agent replaces or removes only one that has its report.

use std::fs::{DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use jiff::Timestamp;
use primacy_model::{LostCommits, Lsn, Timeline, readable_size};
use tokio::time::Instant;

use super::report::Report;
use crate::{Error, HistoryLine, Server, Settings};

const REPORT: &str = "report.json";

/// The directory of one divergence.
pub(super) struct Directory {
    pub(super) path: PathBuf,
    /// Bytes that WAL and rows may take, and have taken.
    pub(super) limit: u64,
    used: u64,
}

/// The result of a salvage, for as long as its files exist.
#[derive(Clone, Debug)]
pub struct Salvaged {
    pub lost: LostCommits,
    /// Otherwise the agent is still at work, or was interrupted.
    pub is_finished: bool,
    pub(super) last_commit: Option<(Timeline, Lsn)>,
}

impl Salvaged {
    /// Returns whether this history has the commits after all: the repair did not happen, and their member has led again.
    pub fn is_part_of(&self, history: &[HistoryLine]) -> bool {
        self.last_commit.is_some_and(|(timeline, position)| {
            crate::wal::history::end_of(history, timeline) > Some(position)
        })
    }
}

/// Returns the places for the directories, the preferred one first.
fn parents(settings: &Settings) -> Vec<PathBuf> {
    let mut beside = settings.data_dir.clone().into_os_string();
    beside.push(".salvage");
    let fallback = settings.salvage_fallback.clone();
    let fallback = fallback.filter(|it| !it.starts_with(&settings.data_dir));
    [beside.into()].into_iter().chain(fallback).collect()
}

fn read_report(directory: &Path) -> Option<Report> {
    let report: Report =
        serde_json::from_slice(&std::fs::read(directory.join(REPORT)).ok()?).ok()?;
    (report.format > 0).then_some(report)
}

impl Directory {
    /// Creates the directory for this report, or returns that of an earlier attempt with its report. May block on disk I/O.
    pub(super) fn open(
        settings: &Settings,
        report: &Report,
    ) -> Result<(Self, Option<Report>), Error> {
        let mut result = Err(Error::NotPossible("no directory is configured".into()));
        for parent in parents(settings) {
            result = Self::open_in(&parent, settings.salvage.max_size, report)
                .map_err(Error::file("create a directory in", parent));
            match &result {
                Ok(_) => break,
                Err(error) => tracing::warn!("{}", primacy_model::chain(error)),
            }
        }
        result
    }

    fn open_in(parent: &Path, max_size: u64, new: &Report) -> io::Result<(Self, Option<Report>)> {
        let name = format!("{}-{}", new.timeline, new.lsn.replace('/', "_"));
        let (mut path, mut number) = (parent.join(&name), 1);
        // Other data may have diverged at the same position, or this data may have got further commits.
        let is_same = |old: &Report| {
            (&old.system, old.first_commit) == (&new.system, new.first_commit)
                && old.commits >= new.commits
        };
        let is_used = |path: &Path| std::fs::read_dir(path).is_ok_and(|mut it| it.next().is_some());
        while is_used(&path) && !read_report(&path).is_some_and(|it| is_same(&it)) {
            number += 1;
            path = parent.join(format!("{name}.{number}"));
        }
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&path)?;
        for directory in path.ancestors().skip(1).take(2) {
            // The agent may not be permitted to read the outer one.
            let _ = File::open(directory).and_then(|it| it.sync_all());
        }
        let earlier = read_report(&path);
        if earlier.as_ref().is_some_and(|it| !it.finished) {
            for entry in std::fs::read_dir(&path)? {
                let file = entry?.path();
                if file
                    .extension()
                    .is_some_and(|it| it == "csv" || it == "sql")
                {
                    std::fs::remove_file(file)?;
                }
            }
        }
        // The repair needs space as well.
        let disk = rustix::fs::statvfs(&path)?;
        let limit = max_size.min(disk.f_bavail * disk.f_frsize / 2);
        let used = 0;
        Ok((Directory { path, limit, used }, earlier))
    }

    /// Counts bytes that are about to be written. Fails if they do not fit.
    pub(super) fn reserve(&mut self, bytes: u64) -> Result<(), Error> {
        if self.used + bytes > self.limit {
            return Err(self.full());
        }
        self.used += bytes;
        Ok(())
    }

    pub(super) fn full(&self) -> Error {
        Error::NotPossible(format!(
            "the files are limited to {} by postgresql.salvage.max_size, or by half of the free space",
            readable_size(self.limit)
        ))
    }
}

impl Server {
    /// Writes the report, and flushes the directory.
    pub(super) async fn write_report(
        &self,
        directory: &Directory,
        report: &Report,
        deadline: Instant,
    ) -> Result<(), Error> {
        let text = serde_json::to_string_pretty(report).unwrap_or_default() + "\n";
        self.write_into(directory, REPORT, text, deadline).await
    }

    pub(super) async fn write_into(
        &self,
        directory: &Directory,
        name: &str,
        text: String,
        deadline: Instant,
    ) -> Result<(), Error> {
        let path = directory.path.join(name);
        self.disk("writing a file", deadline, move || {
            crate::replace_file(&path, text.as_bytes(), 0o600).map_err(Error::file("write", path))
        })
        .await
    }

    /// Returns what this member has saved, the newest first. Removes what is older than `postgresql.salvage.keep`.
    pub async fn salvaged(&self, deadline: Instant) -> Result<Vec<Salvaged>, Error> {
        let settings = self.settings();
        let unwritten = self.memory(|memory| memory.unwritten_salvage.clone());
        self.disk("reading salvage reports", deadline, move || {
            let keep = settings.salvage.keep;
            let is_expired = |at: Timestamp| {
                let age = Timestamp::now().duration_since(at);
                !keep.is_zero() && age.is_positive() && age.unsigned_abs() >= keep
            };
            let mut found = Vec::from_iter(unwritten.filter(|(at, _)| !is_expired(*at)));
            let listings = parents(&settings).into_iter().flat_map(std::fs::read_dir);
            for path in listings.flatten().flatten().map(|it| it.path()) {
                let Some(report) = read_report(&path) else {
                    continue;
                };
                if is_expired(report.saved_at) && std::fs::remove_dir_all(&path).is_ok() {
                    let path = path.display();
                    tracing::info!("removed {path}, which is older than postgresql.salvage.keep");
                    continue;
                }
                let salvaged = Salvaged {
                    lost: report.summary(Some(&path)),
                    is_finished: report.finished,
                    last_commit: report.last_commit_position(),
                };
                found.push((report.saved_at, salvaged));
            }
            found.sort_by_key(|(at, _)| std::cmp::Reverse(*at));
            Ok(found.into_iter().map(|(_, it)| it).collect())
        })
        .await
    }

    /// Returns the number of lost commits that this agent has counted.
    pub fn lost_commits(&self) -> u64 {
        self.memory(|memory| memory.lost_commits)
    }
}
