//! Reports the effects of a fault: measurements, and a timeline built from the demo's events and the members' journals and logs.

use std::collections::VecDeque;
use std::fmt;
use std::time::Duration;

use itertools::Itertools;
use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use primacy_model::JournalRecord;
use primacy_net::Method;
use serde::{Serialize, Serializer};

use crate::Fault;
use crate::cluster::Cluster;
use crate::events::Event;

/// Maximum time to fetch a member's journal.
const JOURNAL_TIMEOUT: Duration = Duration::from_secs(1);
/// Number of recent messages in which to look for duplicates. Each pass of the HA loop logs two or three.
const REPEATS_WITHIN: usize = 6;

/// Prefixes of routine messages that every pass logs with different WAL positions.
const NOISE: [&str; 4] = [
    "Local timeline=",
    "pg_controldata:",
    "changing replication slots (advance",
    "changing replication slots: advance",
];

/// The report of one fault. `--json` prints it serialized.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Report {
    #[serde(serialize_with = "fault_name")]
    pub(crate) scenario: Fault,
    /// Time from the old leader's last acknowledgement to the new leader's first. `None` if no member took over.
    pub(crate) outage_ms: Option<u64>,
    /// Transactions acknowledged to the writer since the demo began.
    pub(crate) acknowledged: u64,
    /// Number of acknowledged transactions that are missing on the new leader. `None` if they could not be counted.
    pub(crate) lost: Option<u64>,
    /// Number of errors that the writer has seen since the fault.
    pub(crate) errors: u64,
    pub(crate) old_leader: String,
    pub(crate) new_leader: Option<String>,
    /// The other two members stream from the new leader.
    pub(crate) rejoined: bool,
    pub(crate) timeline: Vec<TimelineEntry>,
    /// Number of transactions with an unknown outcome.
    #[serde(skip)]
    pub(crate) unknown: u64,
    /// The error that made the scenario fail.
    #[serde(skip)]
    pub(crate) problem: Option<String>,
}

fn fault_name<S: Serializer>(fault: &Fault, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(fault)
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct TimelineEntry {
    /// Time since the fault.
    pub(crate) at_ms: u64,
    /// A member's name, `demo` or `writer`.
    pub(crate) member: String,
    pub(crate) event: String,
}

impl Report {
    pub(crate) fn is_success(&self) -> bool {
        self.new_leader.is_some() && self.lost == Some(0) && self.rejoined && self.problem.is_none()
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Report {
            scenario,
            old_leader,
            ..
        } = self;
        match &self.new_leader {
            Some(new) => writeln!(f, "{scenario}: {new} took over from {old_leader}")?,
            None => writeln!(f, "{scenario}: no member took over from {old_leader}")?,
        }
        if let Some(problem) = &self.problem {
            writeln!(f, "  problem            {problem}")?;
        }
        if let Some(outage_ms) = self.outage_ms {
            writeln!(f, "  write outage       {outage_ms} ms")?;
        }
        writeln!(f, "  client errors      {}", self.errors)?;
        let unknown = match self.unknown {
            0 => String::new(),
            unknown => format!(", {unknown} without an answer"),
        };
        writeln!(
            f,
            "  acknowledged       {} transactions{unknown}",
            self.acknowledged
        )?;
        match self.lost {
            Some(lost) => writeln!(f, "  missing            {lost} of the acknowledged")?,
            None => writeln!(f, "  missing            could not be counted")?,
        }
        if self.rejoined {
            writeln!(f, "  rejoined           all members stream")?;
        }
        for TimelineEntry {
            at_ms,
            member,
            event,
        } in &self.timeline
        {
            write!(f, "\n{at_ms:>7} ms  {member:<7}{event}")?;
        }
        writeln!(f)
    }
}

/// Merges the events of the members and the demo from `since` on.
pub(crate) async fn timeline(cluster: &Cluster, since: Timestamp) -> Vec<TimelineEntry> {
    let mut events = cluster.events.since(since);
    for (member, place) in cluster.members().iter().enumerate() {
        let journal = cluster
            .ask(member, Method::GET, "/journal", JOURNAL_TIMEOUT)
            .await
            .ok()
            .filter(|answer| answer.status.is_success())
            .and_then(|answer| parse_journal(&answer.body));
        let log = std::fs::read(place.log()).unwrap_or_default();
        let log = parse_log(&String::from_utf8_lossy(&log), &place.name);
        let entries = match journal {
            // The journal has the decisions and their reasons. The log adds warnings and errors.
            Some(mut entries) => {
                entries.extend(
                    log.into_iter()
                        .filter(|(level, _)| *level != Level::Usual)
                        .map(|(_, event)| event),
                );
                entries.sort_by_key(|event| event.at);
                entries
            }
            // A member that is dead or frozen, or keeps no journal.
            None => log.into_iter().map(|(_, event)| event).collect(),
        };
        events.extend(notable_events(entries, since));
    }
    merge(events, since)
}

/// Parses the response to `GET /journal`.
fn parse_journal(body: &[u8]) -> Option<Vec<Event>> {
    let records: Vec<JournalRecord> = serde_json::from_slice(body).ok()?;
    let event = |record: JournalRecord| Event {
        at: record.at,
        member: record.member.to_string(),
        text: match record.reasons.iter().join("; ") {
            reasons if reasons.is_empty() => record.text,
            reasons => format!("{}: {reasons}", record.text),
        },
    };
    Some(records.into_iter().map(event).collect())
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Level {
    /// INFO and below.
    Usual,
    /// WARNING and above.
    Problem,
}

/// Parses log lines of the form `2026-01-01 00:00:00,000 INFO: text`, with times in UTC.
fn parse_log(log: &str, member: &str) -> Vec<(Level, Event)> {
    let event = |line: &str| {
        let (time, rest) = line.split_at_checked(23)?;
        let at: DateTime = time.replace(',', ".").parse().ok()?;
        let at = at.to_zoned(TimeZone::UTC).ok()?.timestamp();
        let (level, text) = rest.trim_start().split_once(": ")?;
        let (level, text) = match level {
            "INFO" | "DEBUG" => (Level::Usual, text.to_owned()),
            _ => (Level::Problem, format!("{level}: {text}")),
        };
        let member = member.to_owned();
        Some((level, Event { at, member, text }))
    };
    log.lines().filter_map(event).collect()
}

/// Returns one member's events from `since` on, without duplicates and routine messages.
fn notable_events(entries: Vec<Event>, since: Timestamp) -> Vec<Event> {
    let mut recent: VecDeque<String> = VecDeque::new();
    entries
        .into_iter()
        .filter(|event| {
            let is_new = !recent.contains(&event.text);
            if recent.len() == REPEATS_WITHIN {
                recent.pop_front();
            }
            recent.push_back(event.text.clone());
            is_new
                && is_since(event, since)
                && !NOISE.iter().any(|noise| event.text.starts_with(noise))
        })
        .collect()
}

/// Compares in milliseconds, the precision of log timestamps.
fn is_since(event: &Event, since: Timestamp) -> bool {
    event.at.as_millisecond() >= since.as_millisecond()
}

fn merge(mut events: Vec<Event>, since: Timestamp) -> Vec<TimelineEntry> {
    events.sort_by_key(|event| event.at.as_millisecond());
    let elapsed = |at: Timestamp| at.as_millisecond() - since.as_millisecond();
    events
        .into_iter()
        .map(|event| TimelineEntry {
            at_ms: elapsed(event.at).unsigned_abs(),
            member: event.member,
            event: event.text,
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOG: &str = "\
2026-01-01 10:00:00,100 INFO: no action. I am (pg2), a secondary, and following a leader (pg1)
2026-01-01 10:00:01,100 INFO: no action. I am (pg2), a secondary, and following a leader (pg1)
2026-01-01 10:00:01,300 WARNING: Request failed to pg1: it is gone
Traceback (most recent call last):
  something: else
2026-01-01 10:00:02,000 INFO: promoted self to leader by acquiring session lock
2026-01-01 10:00:03,000 INFO: no action. I am (pg2), the leader with the lock
2026-01-01 10:00:04,000 INFO: no action. I am (pg2), the leader with the lock
";

    fn at(text: &str) -> Timestamp {
        text.parse().unwrap()
    }

    fn event(time: &str, member: &str, text: &str) -> Event {
        Event {
            at: at(time),
            member: member.into(),
            text: text.into(),
        }
    }

    #[test]
    fn timeline_merges_by_time_and_leaves_out_repetitions() {
        let since = at("2026-01-01T10:00:01.0005Z");
        let mut events = vec![
            event("2026-01-01T10:00:01.0005Z", "demo", "killed pg1"),
            event("2026-01-01T10:00:02.5Z", "writer", "writes to pg2"),
        ];
        let log = parse_log(LOG, "pg2");
        events.extend(notable_events(
            log.into_iter().map(|(_, event)| event).collect(),
            since,
        ));
        let lines: Vec<String> = merge(events, since)
            .iter()
            .map(|entry| format!("{} {} {}", entry.at_ms, entry.member, entry.event))
            .collect();
        assert_eq!(
            lines,
            [
                "0 demo killed pg1",
                "300 pg2 WARNING: Request failed to pg1: it is gone",
                "1000 pg2 promoted self to leader by acquiring session lock",
                "1500 writer writes to pg2",
                "2000 pg2 no action. I am (pg2), the leader with the lock",
            ]
        );
    }

    #[test]
    fn journal_gives_reasons() {
        let body = br#"[{"at": "2026-01-01T10:00:00.5Z", "text": "not the best", "member": "pg3",
             "reasons": [{"rule": "race.lag", "text": "lag 2 > 1"}, {"rule": "r", "text": "t"}]},
            {"at": "2026-01-01T10:00:01.25Z", "text": "promoting", "member": "pg2"}]"#;
        assert_eq!(
            parse_journal(body).unwrap(),
            [
                event(
                    "2026-01-01T10:00:00.5Z",
                    "pg3",
                    "not the best: lag 2 > 1 [race.lag]; t [r]"
                ),
                event("2026-01-01T10:00:01.25Z", "pg2", "promoting"),
            ]
        );
        assert_eq!(parse_journal(b"<html>"), None);
        assert_eq!(parse_journal(b"{}"), None);
    }

    fn report() -> Report {
        Report {
            scenario: Fault::KillNode,
            outage_ms: Some(5123),
            acknowledged: 4200,
            lost: Some(0),
            errors: 1,
            old_leader: "pg1".into(),
            new_leader: Some("pg2".into()),
            rejoined: true,
            timeline: vec![TimelineEntry {
                at_ms: 0,
                member: "demo".into(),
                event: "killed pg1".into(),
            }],
            unknown: 1,
            problem: None,
        }
    }

    #[test]
    fn json_has_exactly_the_promised_keys() {
        assert_eq!(
            serde_json::to_string(&report()).unwrap(),
            r#"{"scenario":"kill-node","outage_ms":5123,"acknowledged":4200,"lost":0,"errors":1,"old_leader":"pg1","new_leader":"pg2","rejoined":true,"timeline":[{"at_ms":0,"member":"demo","event":"killed pg1"}]}"#
        );
    }

    #[test]
    fn success_needs_everything() {
        assert!(report().is_success());
        let spoiled: [fn(&mut Report); 5] = [
            |report| report.new_leader = None,
            |report| report.lost = None,
            |report| report.lost = Some(1),
            |report| report.rejoined = false,
            |report| report.problem = Some("late".into()),
        ];
        for spoil in spoiled {
            let mut report = report();
            spoil(&mut report);
            assert!(!report.is_success(), "{report:?}");
        }
    }

    #[test]
    fn text_is_for_people() {
        assert_eq!(
            report().to_string(),
            "\
kill-node: pg2 took over from pg1
  write outage       5123 ms
  client errors      1
  acknowledged       4200 transactions, 1 without an answer
  missing            0 of the acknowledged
  rejoined           all members stream

      0 ms  demo   killed pg1
"
        );
    }
}
