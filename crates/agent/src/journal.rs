//! The journal of decisions. `GET /journal` serves it from memory, and a file preserves it across restarts.
//!
//! A separate thread writes the file, so a hung disk cannot block the HA loop. If that thread's queue is full, the entry is counted as lost
//! but is still served from memory.

mod file;

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::time::{Duration, Instant};

use file::{JournalFile, read};
use jiff::{SignedDuration, Timestamp};
use parking_lot::Mutex;
use primacy_config::local::{self, LocalConfig};
use primacy_model::{JournalEvent, JournalRecord, MemberName};

/// Capacity of the write queue. It holds more than a minute of entries, even during an incident.
const QUEUE_MAX: usize = 4096;
/// Time between two attempts to use a full queue, which has no wait with a timeout.
const FULL_QUEUE_INTERVAL: Duration = Duration::from_millis(5);
/// Smallest step of the clock that is recorded. NTP corrects less than that by changing the speed of both clocks.
const MIN_CLOCK_JUMP: SignedDuration = SignedDuration::from_millis(500);

pub struct Journal {
    lines: Mutex<Lines>,
    /// The leader in the newest entry.
    leader: Mutex<Option<MemberName>>,
    /// When the host booted, by its clock at the last entry.
    booted: Mutex<Option<Timestamp>>,
    writer: Option<SyncSender<Message>>,
    lost: Arc<AtomicUsize>,
}

enum Message {
    Line(Arc<str>),
    /// Reply when all earlier lines are on disk.
    Flush(SyncSender<()>),
}

/// The newest lines, as many as fit.
struct Lines {
    lines: VecDeque<(Timestamp, Arc<str>)>,
    bytes: u64,
    limit: u64,
}

/// A filter for journal entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct JournalQuery {
    /// Inclusive lower bound.
    pub since: Option<Timestamp>,
    /// Inclusive upper bound.
    pub until: Option<Timestamp>,
    /// Maximum number of entries. The newest ones are kept.
    pub limit: usize,
}

impl Default for Journal {
    fn default() -> Self {
        Journal::in_memory(local::Journal::default().size)
    }
}

/// Returns the path of a member's journal.
pub(crate) fn path(config: &LocalConfig) -> PathBuf {
    let directory = (config.journal.directory.as_deref()).or(config.postgresql.data_dir.parent());
    let name = format!("{}-{}.journal", config.scope, config.name).replace('/', "_");
    directory.unwrap_or(Path::new("/")).join(name)
}

impl Journal {
    /// Creates a journal without a file.
    pub fn in_memory(limit: u64) -> Self {
        Journal {
            lines: Mutex::new(Lines {
                lines: VecDeque::new(),
                bytes: 0,
                limit,
            }),
            leader: Mutex::default(),
            booted: Mutex::default(),
            writer: None,
            lost: Arc::default(),
        }
    }

    /// Opens the journal and loads the entries of previous agents. A write error is logged, and the next entry tries the file again.
    pub fn open(config: &LocalConfig) -> Self {
        let section = &config.journal;
        let mut journal = Journal::in_memory(section.size);
        let file = JournalFile::new(path(config), section.size);
        for (at, line) in read(&file) {
            journal.remember(at, line.into());
        }
        let (writer, messages) = sync_channel(QUEUE_MAX);
        let lost = Arc::clone(&journal.lost);
        let thread = std::thread::Builder::new().name("journal".into());
        match thread.spawn(move || write(file, &messages, &lost)) {
            Ok(_) => journal.writer = Some(writer),
            Err(error) => tracing::error!(
                "the journal is kept in memory only: no thread can be started for its file: {error}"
            ),
        }
        journal
    }

    /// Records an entry without waiting for the disk.
    pub fn keep(&self, record: &JournalRecord) {
        self.keep_clock_jump(&record.member);
        self.leader.lock().clone_from(&record.leader);
        self.append(record);
    }

    /// Records a step of the clock, so that readers can correct the times of the entries before it.
    pub(crate) fn keep_clock_jump(&self, member: &MemberName) {
        let (before, wall, after) = (
            primacy_dcs::boottime(),
            Timestamp::now(),
            primacy_dcs::boottime(),
        );
        // The process may have been stopped between the readings.
        if after.saturating_sub(before) > MIN_CLOCK_JUMP.unsigned_abs() / 4 {
            return;
        }
        let booted = wall - before;
        let known = self.booted.lock().replace(booted);
        if let Some(by) = known
            .map(|it| booted.duration_since(it))
            .filter(|it| it.abs() >= MIN_CLOCK_JUMP)
        {
            self.keep_event(
                member,
                format!("the clock was set by {:+.1} s", by.as_secs_f64()),
                Some(JournalEvent::ClockJumped { by }),
            );
        }
    }

    /// Returns the newest entries, oldest first.
    pub(crate) fn newest(&self, limit: usize) -> Vec<JournalRecord> {
        let lines = self.choose(JournalQuery {
            limit,
            ..JournalQuery::default()
        });
        lines
            .iter()
            .rev()
            .filter_map(|it| JournalRecord::from_line(it))
            .collect()
    }

    /// Records an event from outside the HA loop. It names the same leader as the entry before it.
    pub(crate) fn keep_event(
        &self,
        member: &MemberName,
        text: String,
        event: Option<JournalEvent>,
    ) {
        self.keep_clock_jump(member);
        let mut record = JournalRecord::event(Timestamp::now(), member.clone(), text);
        record.leader.clone_from(&self.leader.lock());
        record.event = event;
        self.append(&record);
    }

    fn append(&self, record: &JournalRecord) {
        let line: Arc<str> = record.to_line().into();
        self.remember(record.at, Arc::clone(&line));
        if let Some(writer) = &self.writer
            && let Err(TrySendError::Full(_)) = writer.try_send(Message::Line(line))
        {
            self.lost.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn remember(&self, at: Timestamp, line: Arc<str>) {
        let mut lines = self.lines.lock();
        lines.bytes += line.len() as u64;
        lines.lines.push_back((at, line));
        while lines.bytes > lines.limit
            && let Some((_, oldest)) = lines.lines.pop_front()
        {
            lines.bytes -= oldest.len() as u64;
        }
    }

    /// The entries, oldest first, as a JSON array of [`JournalRecord`].
    pub fn to_json(&self, query: JournalQuery) -> String {
        let chosen = self.choose(query);
        let length: usize = chosen.iter().map(|line| line.len() + 2).sum();
        let mut text = String::with_capacity(length + 4);
        text.push('[');
        for (index, line) in chosen.iter().rev().enumerate() {
            if index > 0 {
                text.push_str(",\n");
            }
            text.push_str(line);
        }
        text.push_str("]\n");
        text
    }

    /// Returns the matching lines, newest first. Copies only pointers, because the HA loop may be waiting for the lock.
    fn choose(&self, query: JournalQuery) -> Vec<Arc<str>> {
        let lines = self.lines.lock();
        let asked = |at: Timestamp| {
            query.since.is_none_or(|since| at >= since)
                && query.until.is_none_or(|until| at <= until)
        };
        let lines = lines.lines.iter().rev();
        lines
            .filter(|(at, _)| asked(*at))
            .take(query.limit)
            .map(|(_, line)| Arc::clone(line))
            .collect()
    }

    /// Waits until all entries are on disk, or until the timeout.
    pub fn flush(&self, timeout: Duration) {
        let (deadline, (done, flushed)) = (Instant::now() + timeout, sync_channel(1));
        let Some(writer) = &self.writer else { return };
        while matches!(
            writer.try_send(Message::Flush(done.clone())),
            Err(TrySendError::Full(_))
        ) && Instant::now() < deadline
        {
            std::thread::sleep(FULL_QUEUE_INTERVAL);
        }
        drop(done);
        let _ = flushed.recv_timeout(deadline.saturating_duration_since(Instant::now()));
    }
}

/// Runs the writer thread, with one fsync for each batch of queued lines.
fn write(mut file: JournalFile, messages: &Receiver<Message>, lost: &AtomicUsize) {
    let mut complained = false;
    while let Ok(first) = messages.recv() {
        let mut text = String::new();
        let mut flushes = Vec::new();
        for message in std::iter::once(first).chain(messages.try_iter()) {
            match message {
                Message::Line(line) => {
                    text.push_str(&line);
                    text.push('\n');
                }
                Message::Flush(done) => flushes.push(done),
            }
        }
        match file.append(&text) {
            Ok(()) => complained = false,
            Err(error) if !complained => {
                complained = true;
                tracing::warn!(
                    "the journal {} cannot be written, it is kept in memory meanwhile; the directory must be writable \
                     (journal.directory chooses another): {error}",
                    file.path().display()
                );
            }
            Err(_) => {}
        }
        let lost = lost.swap(0, Ordering::Relaxed);
        if lost > 0 {
            tracing::warn!("{lost} entries of the journal are not on disk: it was too slow");
        }
        for done in flushes {
            let _ = done.send(());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use primacy_model::{JournalKind, JournalReason};

    #[test]
    fn a_flush_waits_for_a_full_queue() {
        let (writer, messages) = sync_channel(1);
        let journal = Journal {
            writer: Some(writer),
            ..Journal::default()
        };
        journal.keep(&record(1));
        let (began, timeout) = (Instant::now(), Duration::from_millis(30));
        journal.flush(timeout);
        assert!(began.elapsed() >= timeout);
        drop(messages);
    }

    fn record(second: i64) -> JournalRecord {
        JournalRecord {
            at: Timestamp::from_second(second).unwrap(),
            member: "pg1".into(),
            kind: JournalKind::Wait,
            text: format!("entry {second}"),
            step: String::new(),
            reasons: vec![JournalReason {
                rule: "race.lag".into(),
                text: "lag 2097152 > maximum_lag_on_failover 1048576".into(),
            }],
            leader: None,
            peers: Default::default(),
            repeated: 0,
            event: None,
        }
    }

    fn seconds(journal: &Journal, query: JournalQuery) -> Vec<i64> {
        let records: Vec<JournalRecord> = serde_json::from_str(&journal.to_json(query)).unwrap();
        records.iter().map(|record| record.at.as_second()).collect()
    }

    #[test]
    fn queries_choose_the_newest_in_a_window() {
        let journal = Journal::default();
        for second in 0..10 {
            journal.keep(&record(second));
        }
        let at = |second| Some(Timestamp::from_second(second).unwrap());
        let query = |since, until, limit| JournalQuery {
            since,
            until,
            limit,
        };
        assert_eq!(seconds(&journal, query(None, None, 3)), [7, 8, 9]);
        assert_eq!(seconds(&journal, query(at(2), at(5), 100)), [2, 3, 4, 5]);
        assert_eq!(seconds(&journal, query(at(2), at(5), 2)), [4, 5]);
        assert_eq!(seconds(&journal, query(at(20), None, 2)), [0; 0]);
    }

    #[test]
    fn memory_is_bounded() {
        let length = record(1000).to_line().len();
        let journal = Journal::in_memory(10 * length as u64);
        for second in 1000..1100 {
            journal.keep(&record(second));
        }
        let all = JournalQuery {
            limit: usize::MAX,
            ..JournalQuery::default()
        };
        assert_eq!(seconds(&journal, all), (1090..1100).collect::<Vec<_>>());
    }
}
