//! Keeps a half-received WAL file of a new timeline from hiding WAL that a standby has.
//!
//! After a promotion, each standby receives the current segment again from its first byte, under the new timeline's name. PostgreSQL reads
//! only that file once it exists. If the stream ends before the switch point, each start and each promotion ends in a crash.
//!
//! Before the switch point, both timelines have the same bytes, so the agent copies the missing pages from the older file. That is
//! better than moving the newer file away:
//!
//! - A WAL receiver may still write to the file. It writes the same bytes, so it need not be stopped before a promotion.
//! - A running server that has opened the newer file never returns to the older one.
//! - A walsender reads the last segment of a timeline from the next timeline's file, so a standby with replication lag needs that file.
//!
//! No WAL is ever overwritten. If the files disagree, or the older one ends before the switch point too, the newer one is set aside.

use std::fs::File;
use std::io;
use std::ops::{Range, RangeInclusive};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use itertools::Itertools;
use primacy_model::{Lsn, Timeline};
use tokio::time::Instant;

use crate::wal::foreign_timeline::history_file;
use crate::wal::history::{ends, parse_history};
use crate::wal::pages::begins_at;
use crate::wal::segment_name;
use crate::{Error, Server, read_lossy};

/// The offsets in the header of a segment's first page. Each page has the position.
const PAGE_POSITION: usize = 8;
const SEGMENT_SIZE: usize = 32;
const PAGE_SIZE: usize = 36;
const LONG_HEADER_BYTES: u64 = 40;
/// The sizes of a WAL page with which PostgreSQL can be built.
const PAGE_SIZES: RangeInclusive<u32> = 1024..=65536;

/// Begins the name of a file that was set aside. PostgreSQL ignores such a file in `pg_wal`.
const SET_ASIDE: &str = "primacy.incomplete.";

/// The two files of the segment in which a timeline begins.
struct Switch {
    older: PathBuf,
    newer: PathBuf,
    /// The timeline of the newer file.
    timeline: Timeline,
    /// The positions that both files should have: from the start of the segment to the switch point.
    shared: Range<u64>,
    page_size: u64,
}

enum Remedy {
    /// Copy these pages, by their positions.
    Complete(Vec<u64>),
    SetAside,
}

impl Server {
    /// Makes all local WAL readable for the next start of a standby, or for its promotion. Only a stopped server's file is set aside,
    /// because a WAL receiver would continue to write to it.
    pub(crate) async fn uncover_wal(
        &self,
        is_stopped: bool,
        deadline: Instant,
    ) -> Result<(), Error> {
        let repair = move |data_dir: &Path| {
            for switch in switches(data_dir) {
                let (older, newer) = (switch.older.display(), switch.newer.display());
                match switch.remedy() {
                    Some(Remedy::Complete(pages)) => {
                        (switch.copy(&pages)).map_err(Error::file("write", &switch.newer))?;
                        tracing::info!(
                            "the standby had received only a part of {newer}: copied the WAL up to {} from {older}",
                            Lsn(switch.shared.end)
                        );
                    }
                    Some(Remedy::SetAside) if is_stopped => {
                        let kept = switch.set_aside()?;
                        tracing::warn!(
                            "{newer} has less WAL than {older}, and would hide it: renamed it to {}, which you can delete when the member streams again",
                            kept.display()
                        );
                    }
                    _ => {}
                }
            }
            Ok(())
        };
        self.in_data_dir("completing the WAL of a new timeline", deadline, repair)
            .await
    }

    /// Returns the end of the WAL that [`Self::uncover_wal`] would make readable. A member whose file hides WAL has not lost it.
    pub(crate) async fn covered_wal_end(&self, deadline: Instant) -> Option<(Timeline, Lsn)> {
        let read = |data_dir: &Path| {
            let switches = switches(data_dir).into_iter();
            let covered = switches.filter(|it| matches!(it.remedy(), Some(Remedy::Complete(_))));
            Ok(covered.map(|it| (it.timeline, Lsn(it.shared.end))).max())
        };
        self.in_data_dir("reading the WAL", deadline, read)
            .await
            .ok()?
    }
}

/// Returns the switches whose newer file may be incomplete, the earliest first.
fn switches(data_dir: &Path) -> Vec<Switch> {
    let wal = data_dir.join("pg_wal");
    let entries = std::fs::read_dir(&wal).into_iter().flatten().flatten();
    let segment = |name: String| {
        let (timeline, number) = name.split_at_checked(8).filter(|_| name.len() == 24)?;
        let timeline = Timeline(u32::from_str_radix(timeline, 16).ok()?);
        Some((number.to_owned(), timeline))
    };
    let segments = entries.filter_map(|it| segment(it.file_name().into_string().ok()?));
    let timelines = segments.sorted().into_group_map();
    let path = |timeline: Timeline, number: &str| wal.join(format!("{:08X}{number}", timeline.0));
    let switch = |number: &str, ancestor: Timeline, timeline: Timeline| {
        let history = read_lossy(wal.join(history_file(timeline))).ok()?;
        let ends = ends(&parse_history(&history).ok()?);
        let (_, Lsn(end)) = *ends.last()?;
        let older = path(ancestor, number);
        let header = read(&File::open(&older).ok()?, 0, LONG_HEADER_BYTES).ok()?;
        let size_at = |offset| field(&header, offset).map(u32::from_ne_bytes);
        let size = u64::from(size_at(SEGMENT_SIZE).filter(|it| *it > 0)?);
        let page_size = u64::from(size_at(PAGE_SIZE).filter(|it| PAGE_SIZES.contains(it))?);
        let start = end - end % size;
        // The WAL receiver syncs a file before it begins the next one.
        let next = segment_name(Lsn(start.checked_add(size)?), size);
        let mut successors = timelines.get(&next).into_iter().flatten();
        let is_finished =
            successors.any(|it| *it >= timeline && begins_at(&path(*it, &next), start + size));
        let is_switch =
            ends.contains(&(ancestor, Lsn(end))) && segment_name(Lsn(end), size) == number;
        (is_switch && !is_finished).then(|| Switch {
            older,
            newer: path(timeline, number),
            timeline,
            shared: start..end,
            page_size,
        })
    };
    let mut found = Vec::new();
    for (number, timelines) in &timelines {
        for (index, timeline) in timelines.iter().enumerate() {
            let ancestors = timelines[..index].iter().rev();
            found.extend(ancestors.filter_map(|it| switch(number, *it, *timeline)));
        }
    }
    found.sort_by_key(|it| it.timeline);
    found
}

impl Switch {
    /// Compares the files up to the switch point. Returns `None` if the newer one hides nothing, or if one cannot be read.
    fn remedy(&self) -> Option<Remedy> {
        let (older, newer) = (File::open(&self.older).ok()?, File::open(&self.newer).ok()?);
        let (mut missing, mut can_complete) = (Vec::new(), true);
        for page in self.shared.clone().step_by(self.page_size as usize) {
            let offset = page - self.shared.start;
            let old = read(&older, offset, self.page_size).ok()?;
            // A new file consists of zeros, and a recycled one has the positions of older WAL.
            let is_written =
                |bytes: &[u8]| field(bytes, PAGE_POSITION).map(u64::from_ne_bytes) == Some(page);
            if !is_written(&old) {
                can_complete = false;
                break;
            }
            let new = read(&newer, offset, self.page_size).unwrap_or_default();
            let length = self.shared_bytes(page);
            if !is_written(&new) {
                missing.push(page);
            } else if old[..length] != new[..length] {
                // A power cut can leave the beginning of a page without its end.
                let same = old.iter().zip(&new).take_while(|(a, b)| a == b).count();
                match new[same..].iter().all(|it| *it == 0) {
                    true => missing.push(page),
                    false => can_complete = false,
                }
            }
        }
        (!missing.is_empty()).then_some(match can_complete {
            true => Remedy::Complete(missing),
            false => Remedy::SetAside,
        })
    }

    /// Returns how many bytes of this page lie before the switch point. A WAL receiver may be writing the others.
    fn shared_bytes(&self, page: u64) -> usize {
        self.page_size.min(self.shared.end - page) as usize
    }

    fn copy(&self, pages: &[u64]) -> io::Result<()> {
        let older = File::open(&self.older)?;
        let newer = File::options().write(true).open(&self.newer)?;
        for page in pages {
            let offset = page - self.shared.start;
            let bytes = read(&older, offset, self.shared_bytes(*page) as u64)?;
            newer.write_all_at(&bytes, offset)?;
        }
        newer.sync_data()
    }

    /// Renames the newer file, and returns its new path. If a power cut undoes that, the next start repeats it.
    fn set_aside(&self) -> Result<PathBuf, Error> {
        let name = self.newer.file_name().unwrap_or_default().to_string_lossy();
        let kept = self.newer.with_file_name(format!("{SET_ASIDE}{name}"));
        std::fs::rename(&self.newer, &kept).map_err(Error::file("rename", &self.newer))?;
        Ok(kept)
    }
}

fn read(file: &File, offset: u64, length: u64) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; length as usize];
    file.read_exact_at(&mut bytes, offset)?;
    Ok(bytes)
}

fn field<const N: usize>(page: &[u8], offset: usize) -> Option<[u8; N]> {
    page.get(offset..)?.first_chunk().copied()
}
