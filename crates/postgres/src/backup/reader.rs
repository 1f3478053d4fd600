//! Reads the WAL of one system in the repository: the names of its files, its histories, and its last commits.
//!
//! A complete listing of 100,000 files takes seconds, and 400 requests to an object store. A reader that is kept therefore lists only the
//! directories that are not full, and remembers the content of the files that it has read.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, BufReader, Read};
use std::process::{Command, Stdio};
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use itertools::Itertools;
use jiff::Timestamp;
use primacy_model::{Lsn, Timeline};
use serde_json::Value;
use tokio::time::{Instant, timeout};

use super::coverage::{Listing, Tail};
use super::segment::{Summary, summarize};
use super::{Backup, Catalog, Coverage, Lineage, Repository, Target, WalFile};
use crate::process::command::spawn;
use crate::wal::foreign_timeline::history_file;
use crate::{Error, parse_history};

/// Maximum time to list all files, or to fetch one. An object store may need a tenth of a second for each of thousands of directories.
const BULK_TIMEOUT: Duration = Duration::from_secs(600);

/// The time between two complete listings, as a multiple of their duration. Only they find the loss of a file in a full directory.
const COMPLETE_LISTING_RATIO: u32 = 1000;

/// The number of directories that are listed at the same time.
pub(super) const PARALLEL_LISTINGS: usize = 4;

/// A file or directory in the output of `repo-ls`.
#[derive(serde::Deserialize)]
pub(super) struct Entry {
    pub(super) size: Option<u64>,
}

pub struct ArchiveReader {
    repository: Repository,
    /// Such as `15-1`.
    pub archive: String,
    repository_option: String,
    pub(super) segment_size: u64,
    pub(super) listing: Listing,
    /// The first possible file of each directory.
    directories: BTreeSet<WalFile>,
    next_complete_listing: Instant,
    /// The files of the last search, each up to a position.
    summaries: BTreeMap<(WalFile, Lsn), Summary>,
}

impl ArchiveReader {
    /// Lists the timelines and the directories.
    pub async fn open(
        repository: &Repository,
        catalog: &Catalog,
        archive: &str,
    ) -> Result<Self, Error> {
        let mut reader = ArchiveReader {
            repository: repository.clone(),
            archive: archive.into(),
            repository_option: format!("--repo={}", catalog.repository),
            segment_size: catalog.segment_size(archive),
            listing: Listing::default(),
            directories: BTreeSet::new(),
            next_complete_listing: Instant::now(),
            summaries: BTreeMap::new(),
        };
        reader.list_directories().await?;
        Ok(reader)
    }

    /// Like [`ArchiveReader::open`] for the present archive, but keeps what an earlier reader knows of it.
    pub async fn reopen(
        earlier: Option<Self>,
        repository: &Repository,
        catalog: &Catalog,
    ) -> Result<Self, Error> {
        let mut reader = Self::open(repository, catalog, &catalog.archive).await?;
        if let Some(earlier) = earlier.filter(|it| it.path("") == reader.path("")) {
            reader.listing.files = earlier.listing.files;
            reader.listing.unusable = earlier.listing.unusable;
            (reader.listing.files)
                .retain(|it| reader.directories.contains(&WalFile { low: 0, ..*it }));
            reader.next_complete_listing = earlier.next_complete_listing;
            reader.summaries = earlier.summaries;
        }
        Ok(reader)
    }

    fn path(&self, below: &str) -> String {
        let path = format!(
            "archive/{}/{}/{below}",
            self.repository.stanza, self.archive
        );
        path.trim_end_matches('/').into()
    }

    fn unreadable(&self, below: &str, error: impl std::fmt::Display) -> Error {
        Error::NotPossible(format!(
            "cannot read {} in the repository: {error}",
            self.path(below)
        ))
    }

    async fn list_directories(&mut self) -> Result<(), Error> {
        let arguments = [
            "repo-ls",
            &self.repository_option,
            "--output=json",
            &self.path(""),
        ];
        let text = self.repository.read(&arguments).await?;
        let entries: BTreeMap<String, Value> =
            serde_json::from_str(&text).map_err(|it| self.unreadable("", it))?;
        let stored = |(name, file): (&String, &Value)| {
            let number = u32::from_str_radix(name.strip_suffix(".history")?, 16).ok()?;
            Some((
                Timeline(number),
                Timestamp::from_second(file["time"].as_i64()? + 1).ok()?,
            ))
        };
        self.listing.stored_at = entries.iter().filter_map(stored).collect();
        self.directories = entries
            .keys()
            .filter_map(|it| WalFile::parse(&format!("{it}00000000")))
            .collect();
        Ok(())
    }

    /// Returns the WAL files below a path, each with its stored name and its size.
    pub(super) async fn files_in(
        &self,
        directory: Option<WalFile>,
    ) -> Result<Vec<(WalFile, String, u64)>, Error> {
        let below = directory.map(WalFile::directory).unwrap_or_default();
        let arguments = [
            "repo-ls",
            &self.repository_option,
            "--output=json",
            "--recurse",
            &self.path(&below),
        ];
        let text = match directory {
            Some(_) => self.repository.read(&arguments).await?,
            None => {
                self.repository
                    .read_within(&arguments, BULK_TIMEOUT)
                    .await?
            }
        };
        let entries: BTreeMap<String, Entry> =
            serde_json::from_str(&text).map_err(|it| self.unreadable(&below, it))?;
        let file = |(name, entry): (String, Entry)| {
            // A link has no size.
            Some((
                WalFile::of_stored(name.rsplit('/').next()?)?,
                name,
                entry.size.unwrap_or(1),
            ))
        };
        Ok(entries.into_iter().filter_map(file).collect())
    }

    /// Replaces the files of the directories that were listed.
    fn update(&mut self, was_listed: impl Fn(WalFile) -> bool, files: &[(WalFile, String, u64)]) {
        for known in [&mut self.listing.files, &mut self.listing.unusable] {
            known.retain(|it| !was_listed(WalFile { low: 0, ..*it }));
        }
        self.listing.files.extend(files.iter().map(|it| it.0));
        let empty = files.iter().filter(|it| it.2 == 0).map(|it| it.0);
        let duplicates = files.iter().map(|it| it.0).sorted().dedup_with_count();
        let duplicates = duplicates.filter(|it| it.0 > 1).map(|it| it.1);
        self.listing.unusable.extend(empty.chain(duplicates));
    }

    /// Lists the files. With `since`, the result is valid only from the start of that backup on.
    pub async fn list_files(&mut self, since: Option<&Backup>) -> Result<(), Error> {
        let began = Instant::now();
        if since.is_none() && began >= self.next_complete_listing {
            let files = self.files_in(None).await?;
            self.update(|_| true, &files);
            self.next_complete_listing = began + began.elapsed() * COMPLETE_LISTING_RATIO;
            return Ok(());
        }
        let is_open = |it: &WalFile| {
            let count = self
                .listing
                .files
                .range(
                    *it..=WalFile {
                        low: u32::MAX,
                        ..*it
                    },
                )
                .count();
            (count as u64) < (1 << 32) / self.segment_size
                && since.is_none_or(|since| {
                    it.timeline >= since.first_file.timeline && it.high >= since.first_file.high
                })
        };
        let open = BTreeSet::from_iter(self.directories.iter().copied().filter(is_open));
        let listings = Vec::from_iter(open.iter().map(|it| self.files_in(Some(*it))));
        let files: Vec<Vec<_>> = stream::iter(listings)
            .buffered(PARALLEL_LISTINGS)
            .try_collect()
            .await?;
        self.update(|it| open.contains(&it), &files.concat());
        Ok(())
    }

    pub fn has_history(&self, timeline: Timeline) -> bool {
        self.listing.stored_at.contains_key(&timeline)
    }

    /// Returns the timelines of which the repository has anything.
    pub fn timelines(&self, catalog: &Catalog) -> BTreeSet<Timeline> {
        let backups = catalog
            .backups
            .iter()
            .filter(|it| it.archive == self.archive);
        (self.listing.stored_at.keys().copied())
            .chain(self.directories.iter().map(|it| it.timeline))
            .chain(backups.map(|it| it.timeline))
            .collect()
    }

    /// Returns the history of a timeline, by default of the highest one. It is empty if the archive lacks it.
    pub async fn lineage(
        &self,
        catalog: &Catalog,
        timeline: Option<Timeline>,
    ) -> Result<Lineage, Error> {
        let timeline = timeline
            .or(self.timelines(catalog).pop_last())
            .unwrap_or(Timeline(1));
        let name = history_file(timeline);
        let text = match self.has_history(timeline) {
            true => self
                .repository
                .read(&["repo-get", &self.repository_option, &self.path(&name)])
                .await
                .map_err(|it| self.unreadable(&name, it))?,
            false => String::new(),
        };
        let history = parse_history(&text).map_err(|it| self.unreadable(&name, it))?;
        Ok(Lineage { timeline, history })
    }

    /// Returns what the listed names show. That suffices for the gaps.
    pub fn outline(&self, catalog: &Catalog, lineage: Lineage) -> Coverage {
        Coverage::new(catalog, &self.archive, lineage, &self.listing)
    }

    /// Also reads the last commits, which periods and plans need.
    pub async fn coverage(&mut self, catalog: &Catalog, lineage: Lineage) -> Coverage {
        let mut coverage = self.outline(catalog, lineage);
        let known = std::mem::take(&mut self.summaries);
        for (limit, files) in coverage.searches() {
            let (mut tail, mut next) = (Tail::default(), None);
            for (segment, file) in files {
                tail.is_partial |= next.replace(segment).is_some_and(|it| it != segment + 1);
                let key = (file, limit.min(Lsn((segment + 1) * self.segment_size)));
                let summary = match known.get(&key) {
                    Some(summary) => Ok(*summary),
                    None => self.summarize(file, key.1).await,
                };
                match summary {
                    Ok(summary) => {
                        self.summaries.insert(key, summary);
                        tail.found.last_commit = summary.last_commit;
                        if !tail.is_partial && tail.found.last_record.is_none() {
                            tail.found.last_record = summary.last_record;
                            tail.found.ends_with_shutdown = summary.ends_with_shutdown;
                        }
                    }
                    // A second error shows that the repository fails, and each attempt may take long.
                    Err(_) if tail.error.is_some() => {
                        (tail.found, tail.is_partial) = (Summary::default(), true);
                        break;
                    }
                    Err(error) => {
                        tail.found = Summary::default();
                        tail.error = Some(format!(
                            "the WAL file {file} in the repository cannot be read: {error}"
                        ));
                    }
                }
                if tail.found.last_commit.is_some() {
                    break;
                }
            }
            coverage.tails.insert(limit, tail);
        }
        coverage
    }

    /// Streams the file, and stops at its last record. `archive-get` would need a data directory of the same system, and room for the file.
    pub(super) async fn summarize(&self, file: WalFile, limit: Lsn) -> io::Result<Summary> {
        let files = self.files_in(Some(file)).await.map_err(io::Error::other)?;
        let (_, name, _) = (files.into_iter().find(|it| it.0 == file))
            .ok_or_else(|| io::Error::other("it has disappeared"))?;
        let path = self.path(&format!("{}/{name}", file.directory()));
        let mut command = self
            .repository
            .command(&["repo-get", &self.repository_option, &path]);
        command
            .current_dir("/")
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .kill_on_drop(true);
        let mut child = spawn(command).await?;
        let output = File::from(
            child
                .stdout
                .take()
                .ok_or(io::ErrorKind::BrokenPipe)?
                .into_owned_fd()?,
        );
        let (start, size) = (
            Lsn(file.segment(self.segment_size) * self.segment_size),
            self.segment_size,
        );
        let work = tokio::task::spawn_blocking(move || {
            decompress(&name, output, |input| {
                summarize(input, start, size, limit, &Target::Latest)
            })
        });
        timeout(BULK_TIMEOUT, work).await??
    }
}

/// Calls `read` with the content of a stored file.
fn decompress<T>(
    name: &str,
    stored: File,
    read: impl FnOnce(&mut dyn Read) -> io::Result<T>,
) -> io::Result<T> {
    match name.rsplit('.').next() {
        Some("gz") => read(&mut flate2::read::GzDecoder::new(stored)),
        Some("lz4") => read(&mut lz4_flex::frame::FrameDecoder::new(BufReader::new(
            stored,
        ))),
        Some("zst") => read(
            &mut ruzstd::decoding::StreamingDecoder::new(BufReader::new(stored))
                .map_err(io::Error::other)?,
        ),
        Some("bz2") => {
            let mut command = Command::new("bzip2");
            command
                .arg("-dc")
                .stdin(stored)
                .stdout(Stdio::piped())
                .stderr(Stdio::null());
            let mut child = (command.spawn())
                .map_err(|it| io::Error::other(format!("cannot run bzip2: {it}. Install it")))?;
            let result = child.stdout.take().map(|mut it| read(&mut it));
            let _ = child.kill();
            child.wait()?;
            result.ok_or(io::ErrorKind::BrokenPipe)?
        }
        _ => read(&mut BufReader::new(stored)),
    }
}
