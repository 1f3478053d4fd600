//! Finds the WAL of earlier timelines that a new primary has and the archive may lack, and measures the progress of the archive.
//!
//! A standby marks all files as archived. After the promotion, the agent removes that mark from those after the position that the former
//! primary has published. If it has published none, all files are concerned. Until then, the members' slots retain the files.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use primacy_model::{ArchivedWal, Lsn, SystemIdentifier, Timeline};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use super::keep::{directory, sync};
use super::status::{is_pending, settle, status, waiting};
use super::timelines::{ClusterHistory, history_before, segment_start};
use super::{CHECK_TIMEOUT, describe};
use crate::config::files;
use crate::wal::foreign_timeline::history_file;
use crate::wal::history::ends;
use crate::wal::pages::begins_at;
use crate::wal::segment_name;
use crate::{Error, Server};

/// In the data directory.
const MARKER: &str = "primacy.inherited_wal";
const FORMAT: u32 = 1;
/// Time between two measurements. A successor offers the archive again what was archived since the last published one.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// Time from a failure to the next attempt.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// The WAL that the primary of a timeline has taken over. It is stored, because a file that is marked as archived may since have been.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Marker {
    format: u32,
    timeline: Timeline,
    /// See [`ArchivedWal::since`].
    since: u64,
    /// The start of the oldest segment. The last one is that before the timeline's first.
    from: u64,
    /// No primary has published the progress of the archive.
    is_unbounded: bool,
}

impl Marker {
    fn write(&self, data_dir: &Path) -> Result<(), Error> {
        let text = serde_json::json!(self).to_string();
        files::write_if_changed(
            &data_dir.join(MARKER),
            text,
            files::data_file_mode(data_dir),
        )?;
        Ok(())
    }
}

/// The files that a primary archives for its predecessors.
pub(super) struct Inheritance {
    pub(super) system: SystemIdentifier,
    /// The oldest first.
    pub(super) files: Arc<[String]>,
    history: ClusterHistory,
    segment_size: u64,
    marker: Marker,
    /// The present value of [`Marker::since`].
    since: AtomicU64,
}

impl Inheritance {
    /// Returns whether the archive probably has most of the files.
    pub(super) fn is_unbounded(&self) -> bool {
        self.marker.is_unbounded
    }
}

/// Returns the start of the newest timeline's first segment.
fn first_own_segment(history: &ClusterHistory, size: u64) -> u64 {
    let begin = history.lines.last().map_or(0, |it| it.switch_lsn.0);
    begin - begin % size
}

/// Decides which segments to take over. Also returns the starts of the first and the last one that are needed but missing.
fn plan(
    history: &ClusterHistory,
    size: u64,
    published: Option<&ArchivedWal>,
    has_segment: impl Fn(u64) -> bool,
) -> (Marker, Option<(u64, u64)>) {
    let own = first_own_segment(history, size);
    let mut ends = ends(&history.lines);
    ends.push((history.timeline, Lsn(own)));
    let known = published.and_then(|published| {
        let (_, end) = ends.iter().find(|(it, _)| *it == published.timeline)?;
        let until = published.until.0.min(end.0);
        Some((published.since.0, until - until % size))
    });
    let needed = known.map_or(0, |(_, until)| until);
    let mut from = own;
    while from > needed && has_segment(from - size) {
        from -= size;
    }
    let missing = (known.is_some() && from > needed).then(|| (needed, from - size));
    let since = known.filter(|_| missing.is_none());
    let marker = Marker {
        format: FORMAT,
        timeline: history.timeline,
        since: since.map_or(from, |(since, _)| since.min(from)),
        from,
        is_unbounded: known.is_none(),
    };
    (marker, missing)
}

/// Returns the segments and history files of earlier timelines from this position on, the oldest first.
fn names(history: &ClusterHistory, size: u64, from: u64) -> Vec<String> {
    let histories = history.lines.iter().map(|it| history_file(it.timeline));
    let segments = from / size..first_own_segment(history, size) / size;
    let segments = segments.map(|number| history.segment_at(number * size, size));
    let mut names: Vec<String> = histories.chain(segments).collect();
    names.retain(|it| history.position(it, size) >= Some(from));
    names.sort_by_key(|it| history.position(it, size));
    names
}

/// Keeps the unfinished last segments of earlier timelines from the archiver. The next timeline's first segment has their WAL.
///
/// Each standby has such a file, without a status and with another rest. The archive would accept that of one later primary, and
/// refuse that of the next one for ever.
fn settle_unfinished(wal: &Path, history: &ClusterHistory, size: u64) -> Result<(), Error> {
    history.lines.iter().try_for_each(|it| {
        settle(
            wal,
            &format!("{:08X}{}", it.timeline.0, segment_name(it.switch_lsn, size)),
        )
    })
}

/// Returns the other files of earlier timelines that the archiver would get, except that of the promotion. They are probably duplicates:
/// pg_rewind copies the marks of its source, and a demotion may leave parked files.
fn strays(
    wal: &Path,
    history: &ClusterHistory,
    size: u64,
    from: u64,
) -> Result<Vec<String>, Error> {
    let own = format!("{:08X}", history.timeline.0);
    let partial = history.lines.last().map(|it| {
        format!(
            "{:08X}{}.partial",
            it.timeline.0,
            segment_name(it.switch_lsn, size)
        )
    });
    let mut files = waiting(wal)?;
    files.retain(|it| {
        *it < own && Some(it) != partial.as_ref() && history.position(it, size) < Some(from)
    });
    let older = (0..from / size)
        .rev()
        .map(|it| history.segment_at(it * size, size));
    files.extend(
        older
            .take_while(|it| wal.join(it).exists())
            .filter(|it| is_pending(wal, it)),
    );
    files.sort();
    files.dedup();
    Ok(files)
}

impl Server {
    /// Has this primary archive the WAL of its predecessors, and measures the progress of the archive. `published` is the last progress
    /// in `/status`. Never returns: the caller must drop the future when the server stops being this primary.
    pub async fn complete_archive(
        &self,
        system: &SystemIdentifier,
        timeline: Timeline,
        published: Option<&ArchivedWal>,
    ) {
        let published = published.filter(|it| it.system == *system);
        let inheritance = &retry(|| self.inherit(system, timeline, published)).await;
        let progress = async {
            let mut oldest = 0;
            loop {
                match self.measure_archive(inheritance, &mut oldest).await {
                    Ok(archived) => self.memory(|memory| memory.archived = Some(archived)),
                    Err(error) => {
                        tracing::debug!("cannot measure the archive: {}", describe(&error))
                    }
                }
                sleep(PROGRESS_INTERVAL).await;
            }
        };
        let ((), ()) = tokio::join!(progress, retry(|| self.archive_inherited(inheritance)));
    }

    /// Parks the files that the archive may lack, unless that was done before on this timeline.
    async fn inherit(
        &self,
        system: &SystemIdentifier,
        timeline: Timeline,
        published: Option<&ArchivedWal>,
    ) -> Result<Inheritance, Error> {
        let deadline = Instant::now() + CHECK_TIMEOUT;
        let size = self.segment_size(deadline).await?;
        let (server, system, published) = (self.clone(), system.clone(), published.cloned());
        let inherit = move |data_dir: &Path| {
            let (wal, path) = (data_dir.join("pg_wal"), data_dir.join(MARKER));
            let lines = history_before(&wal, &history_file(timeline)).unwrap_or_default();
            let history = ClusterHistory { timeline, lines };
            settle_unfinished(&wal, &history, size)?;
            let stored = std::fs::read(&path).ok();
            let stored = stored.and_then(|text| serde_json::from_slice::<Marker>(&text).ok());
            let marker = match stored.filter(|it| it.format == FORMAT && it.timeline == timeline) {
                Some(marker) => marker,
                None => {
                    let has_segment =
                        |start| begins_at(&wal.join(history.segment_at(start, size)), start);
                    let (marker, missing) = plan(&history, size, published.as_ref(), has_segment);
                    for file in names(&history, size, marker.from) {
                        files::remove(&status(&wal, &file, "done"))?;
                    }
                    let missing = missing
                        .map(|(first, last)| [first, last].map(|it| history.segment_at(it, size)));
                    // This member may have kept the files when it was a primary before.
                    let kept = directory(data_dir, Some(&system));
                    if let Some([first, last]) =
                        missing.filter(|[_, last]| !kept.join(last).exists())
                    {
                        tracing::warn!(
                            "the former primary may not have archived WAL files {first} to {last}, and this member lacks them"
                        );
                        server.record_gap(&first, &last, None);
                    }
                    let marks = wal.join("archive_status");
                    sync(&marks).map_err(Error::file("write", marks))?;
                    marker.write(data_dir)?;
                    marker
                }
            };
            let mut files = strays(&wal, &history, size, marker.from)?;
            files.extend(names(&history, size, marker.from));
            Ok(Inheritance {
                system,
                files: files.into(),
                history,
                segment_size: size,
                marker,
                since: marker.since.into(),
            })
        };
        self.in_data_dir("taking over WAL for the archive", deadline, inherit)
            .await
    }

    /// Stops vouching for the archive up to this file, so that a former primary does not delete its copy because of an assumption.
    pub(super) async fn doubt(&self, inheritance: &Inheritance, file: &str) -> Result<(), Error> {
        let size = inheritance.segment_size;
        let end = segment_start(file, size).map_or(0, |start| start + size);
        let since = inheritance.since.fetch_max(end, Ordering::Relaxed).max(end);
        let marker = Marker {
            since,
            ..inheritance.marker
        };
        let deadline = Instant::now() + CHECK_TIMEOUT;
        self.in_data_dir("writing a marker", deadline, move |data_dir| {
            marker.write(data_dir)
        })
        .await
    }

    /// Finds the oldest WAL that the archive may lack. The inherited files before the index `oldest` are archived.
    async fn measure_archive(
        &self,
        inheritance: &Inheritance,
        oldest: &mut usize,
    ) -> Result<ArchivedWal, Error> {
        let deadline = Instant::now() + CHECK_TIMEOUT;
        let (marker, size) = (inheritance.marker, inheritance.segment_size);
        // PostgreSQL marks a segment as ready before it reports a position after it.
        let rows = self
            .query("SELECT pg_catalog.pg_current_wal_flush_lsn()", deadline)
            .await?;
        let flushed = rows.first().and_then(|row| row.get(0)?.parse::<Lsn>().ok());
        let flushed = flushed.unwrap_or_default().0;
        *oldest = self.first_pending(&inheritance.files, *oldest).await?;
        let read = |data_dir: &Path| waiting(&data_dir.join("pg_wal"));
        let ready = self
            .in_data_dir("reading archive_status", deadline, read)
            .await?;
        let position = |file: &String| inheritance.history.position(file, size);
        let parked = inheritance
            .files
            .get(*oldest)
            .map(|it| position(it).unwrap_or(0));
        let starts = ready.iter().filter_map(position).chain(parked);
        let until = starts.fold(flushed - flushed % size, u64::min);
        Ok(ArchivedWal {
            system: inheritance.system.clone(),
            timeline: marker.timeline,
            since: Lsn(inheritance.since.load(Ordering::Relaxed)),
            until: Lsn(until.max(marker.from)),
        })
    }
}

async fn retry<T, F: Future<Output = Result<T, Error>>>(attempt: impl Fn() -> F) -> T {
    loop {
        match attempt().await {
            Ok(result) => return result,
            Err(error) => tracing::warn!(
                "cannot archive the WAL of earlier timelines yet: {}",
                describe(&error)
            ),
        }
        sleep(RETRY_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::HistoryLine;

    const SIZE: u64 = 16 << 20;

    /// Builds the history of a timeline from the segments in which its ancestors end.
    fn history(timeline: u32, ends: &[(u32, u64)]) -> ClusterHistory {
        let line = |(timeline, segment): &(u32, u64)| HistoryLine {
            timeline: Timeline(*timeline),
            switch_lsn: Lsn(segment * SIZE + 100),
            reason: String::new(),
        };
        ClusterHistory {
            timeline: Timeline(timeline),
            lines: ends.iter().map(line).collect(),
        }
    }

    #[test]
    fn only_the_unfinished_segment_of_an_ended_timeline_is_withheld() {
        let place = tempfile::tempdir().unwrap();
        let wal = place.path();
        std::fs::create_dir(wal.join("archive_status")).unwrap();
        let files = [
            ("000000010000000000000004", true),
            ("000000010000000000000005", false),
            ("000000020000000000000005", true),
            ("000000020000000000000008.partial", true),
            ("000000030000000000000008", true),
        ];
        for (file, _) in files {
            std::fs::write(wal.join(file), "").unwrap();
        }
        settle_unfinished(wal, &history(3, &[(1, 5), (2, 8)]), SIZE).unwrap();
        assert_eq!(files.map(|(file, _)| (file, is_pending(wal, file))), files);
    }

    #[test]
    fn a_primary_takes_over_what_its_predecessors_have_not_archived() {
        let history = history(4, &[(1, 5), (2, 8)]);
        // The published timeline and end, the oldest local segment; since, from, and the missing segments.
        for (what, published, oldest, expected) in [
            ("nothing waits", Some((2, 8)), 3, (1, 8, None)),
            ("two files wait", Some((2, 6)), 3, (1, 6, None)),
            ("two failovers", Some((1, 4)), 3, (1, 4, None)),
            ("the archive is ahead", Some((1, 20)), 3, (1, 5, None)),
            ("files are removed", Some((2, 2)), 5, (5, 5, Some((2, 4)))),
            ("Patroni has led", None, 3, (3, 3, None)),
            ("a discarded timeline", Some((3, 7)), 3, (3, 3, None)),
        ] {
            let published = published.map(|(timeline, until)| ArchivedWal {
                system: SystemIdentifier::parse("7710395762296189624").unwrap(),
                timeline: Timeline(timeline),
                since: Lsn(SIZE),
                until: Lsn(until * SIZE),
            });
            let (marker, missing) =
                plan(&history, SIZE, published.as_ref(), |it| it >= oldest * SIZE);
            let missing = missing.map(|(first, last)| (first / SIZE, last / SIZE));
            assert_eq!(
                (marker.since / SIZE, marker.from / SIZE, missing),
                expected,
                "{what}"
            );
        }
    }

    #[test]
    fn each_segment_is_taken_from_the_timeline_that_has_completed_it() {
        let expected = [
            "000000010000000000000004",
            "00000002.history",
            "000000020000000000000005",
            "000000020000000000000006",
        ];
        assert_eq!(
            names(&history(3, &[(1, 5), (2, 7)]), SIZE, 4 * SIZE),
            expected
        );
        assert_eq!(
            names(&history(3, &[(1, 5), (2, 7)]), SIZE, 6 * SIZE),
            expected[3..]
        );
        // A restore has returned to a time before the end of timeline 1.
        assert_eq!(
            names(&history(3, &[(1, 9), (2, 5)]), SIZE, 4 * SIZE),
            expected[..2]
        );
        assert!(names(&history(1, &[]), SIZE, 0).is_empty());
    }
}
