//! Builds the timeline of a fault from the demo's events and the members' journals and logs.

use std::collections::VecDeque;
use std::time::Duration;

use itertools::Itertools;
use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use primacy_ha::Rule;
use primacy_model::{JournalKind, JournalRecord};
use primacy_net::Method;
use serde::Serialize;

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

/// The rules whose steps explain a change of the leader, and the return of the former one.
const MILESTONES: [Rule; 10] = [
    Rule::SwitchoverLag,
    Rule::DemotionRelease,
    Rule::LeaseExpired,
    Rule::SealSilence,
    Rule::SealTakeover,
    Rule::RaceWon,
    Rule::LeaderPromote,
    Rule::DivergenceRewind,
    Rule::DivergenceReinitialize,
    Rule::StartReplica,
];

#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct TimelineEntry {
    /// Time since the fault.
    pub(crate) at_ms: u64,
    /// A member's name, `demo` or `writer`.
    pub(crate) member: String,
    pub(crate) event: String,
    #[serde(skip)]
    pub(crate) milestone: Option<String>,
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
        milestone: is_milestone(&record).then(|| record.text.clone()),
        member: record.member.to_string(),
        text: match record.reasons.iter().join("; ") {
            reasons if reasons.is_empty() => record.text,
            reasons => format!("{}: {reasons}", record.text),
        },
    };
    Some(records.into_iter().map(event).collect())
}

fn is_milestone(record: &JournalRecord) -> bool {
    let applies = |rule: &Rule| record.reasons.iter().any(|it| it.rule == rule.id());
    record.kind != JournalKind::Wait && MILESTONES.iter().any(applies)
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
        let at = at.to_zoned_datetime(TimeZone::UTC).ok()?.timestamp();
        let (level, text) = rest.trim_start().split_once(": ")?;
        let (level, text) = match level {
            "INFO" | "DEBUG" => (Level::Usual, text.to_owned()),
            _ => (Level::Problem, format!("{level}: {text}")),
        };
        let member = member.to_owned();
        Some((
            level,
            Event {
                at,
                member,
                text,
                milestone: None,
            },
        ))
    };
    log.lines().filter_map(event).collect()
}

/// Returns one member's events from `since` on, without duplicates and routine messages.
fn notable_events(entries: Vec<Event>, since: Timestamp) -> Vec<Event> {
    let mut recent: VecDeque<String> = VecDeque::new();
    entries
        .into_iter()
        .filter(|event| {
            // A problem is a "WARNING" in the log, and a "warning" in the journal.
            let is_new = !recent.iter().any(|it| it.eq_ignore_ascii_case(&event.text));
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
            milestone: event.milestone,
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
            milestone: None,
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
}
