//! Formats the members' journals.

use itertools::Itertools;
use jiff::Timestamp;
use jiff::tz::TimeZone;
use primacy_client::history::{MergedJournal, span, time};
use primacy_model::{JournalPeer, JournalRecord, MemberName};
use serde_json::{Value, json};

use super::format::{Column, Format, write_rows};

const COLUMNS: [Column; 5] = [
    Column::left("Time"),
    Column::left("Member"),
    Column::left("Kind"),
    Column::left("Text"),
    Column::left("Reasons"),
];

/// Formats the entries. The pretty format shows times in `zone`.
pub(crate) fn draw(
    journal: &MergedJournal,
    leaders: &[(Timestamp, Option<MemberName>)],
    format: Format,
    zone: &TimeZone,
) -> String {
    match format {
        Format::Pretty => sentences(journal, leaders, zone),
        Format::Tsv => {
            let rows: Vec<Vec<Value>> = journal.records().iter().map(row).collect();
            write_rows(&COLUMNS, &rows, format, None, true)
        }
        Format::Json => primacy_model::json_line(&json!(journal.records())) + "\n",
        Format::Yaml => {
            let document = json!(journal.records());
            primacy_config::yaml::to_block(&document, primacy_config::yaml::KeyOrder::Sorted) + "\n"
        }
    }
}

fn sentences(
    journal: &MergedJournal,
    leaders: &[(Timestamp, Option<MemberName>)],
    zone: &TimeZone,
) -> String {
    if journal.records().is_empty() {
        return "No journal entries for this period.\n".into();
    }
    let mut text = String::from("Who led\n");
    for (index, (at, leader)) in leaders.iter().enumerate() {
        let leader = leader.as_ref().map_or("none", |name| name.as_str());
        let since = if index == 0 { "by" } else { "since" };
        let lasted = leaders.get(index + 1).map_or(String::new(), |(until, _)| {
            format!(", for {}", span(until.duration_since(*at)))
        });
        text.push_str(&format!(
            "  {leader} {since} {}{lasted}\n",
            time(*at, zone, true)
        ));
    }
    if leaders.is_empty() {
        text.push_str("  none, according to the journals\n");
    }
    text.push_str("\nWhat happened, and why\n");
    let entries = journal.entries();
    let width = entries
        .iter()
        .map(|(members, _)| members.len())
        .max()
        .unwrap_or_default();
    let mut day = String::new();
    for (members, record) in entries {
        let date = record
            .at
            .to_zoned_datetime(zone.clone())
            .strftime("%Y-%m-%d")
            .to_string();
        if date != day {
            text.push_str(&format!("{date}\n"));
            day = date;
        }
        let indent = " ".repeat(2 + 12 + 2 + width + 2);
        text.push_str(&format!(
            "  {}  {members:width$}  {}\n",
            time(record.at, zone, false),
            sentence(record)
        ));
        for reason in &record.reasons {
            text.push_str(&match sentence(record).contains(&reason.text) {
                true => format!("{indent}- [{}]\n", reason.rule),
                false => format!("{indent}- {reason}\n"),
            });
        }
        if let Some(answers) = answers(record) {
            text.push_str(&format!("{indent}{answers}\n"));
        }
        if record.repeated > 0 {
            text.push_str(&format!(
                "{indent}({} similar entries omitted before this one)\n",
                record.repeated
            ));
        }
    }
    text
}

/// Returns the text of an entry and its step. Omits one of them if both say the same.
pub(crate) fn sentence(record: &JournalRecord) -> String {
    // Every start of a standby has the name that Patroni's REST API gives it, also one after a switchover.
    let renamed = |text: &str| text.replace("restarting after failure", "starting as a secondary");
    let (text, step) = (renamed(&record.text), renamed(&record.step));
    let job = step.strip_prefix("start: ").unwrap_or(&step);
    if text.is_empty() {
        step
    } else if job.is_empty() || format!(" {text} ").contains(&format!(" {job} ")) {
        text
    } else if has_same_verb(&text, job) && job.contains([':', '"']) {
        // The step has the values.
        step
    } else if has_same_verb(&text, job)
        && job.rsplit(' ').next().is_some_and(|it| text.contains(it))
    {
        text
    } else {
        format!("{text} -> {step}")
    }
}

/// Returns whether the texts begin like "following" and "follow", or "writing" and "write".
fn has_same_verb(text: &str, step: &str) -> bool {
    let verb = step.split(' ').next().unwrap_or_default();
    let gerund = text.split(' ').next().unwrap_or_default();
    gerund.ends_with("ing") && gerund.starts_with(verb.trim_end_matches('e'))
}

/// Returns what the other members reported, if the decision asked them.
pub(crate) fn answers(record: &JournalRecord) -> Option<String> {
    let peers = record.peers.iter().map(answer).join("; ");
    (!peers.is_empty()).then(|| format!("asked {peers}"))
}

fn answer((name, peer): (&MemberName, &Option<JournalPeer>)) -> String {
    let Some(peer) = peer else {
        return format!("{name}: no answer");
    };
    let mut text = format!("{name}: ");
    text.push_str(if peer.in_recovery {
        "a replica"
    } else {
        "a primary"
    });
    if peer.in_recovery {
        text.push_str(&format!(" at {}", peer.position));
    }
    if let Some(timeline) = peer.timeline {
        text.push_str(&format!(" on timeline {timeline}"));
    }
    if let Some(limitation) = &peer.limitation {
        text.push_str(&format!(", {limitation}"));
    }
    text
}

fn row(record: &JournalRecord) -> Vec<Value> {
    let reasons = record.reasons.iter().join("; ");
    vec![
        json!(record.at),
        json!(record.member),
        json!(record.kind),
        json!(sentence(record).replace(['\t', '\n'], " ")),
        json!(reasons.replace(['\t', '\n'], " ")),
    ]
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use jiff::SignedDuration;
    use primacy_model::{JournalKind, JournalReason, Lsn, Timeline};
    use proptest::prelude::*;

    fn record(
        milliseconds: i64,
        member: &str,
        leader: Option<&str>,
        kind: JournalKind,
        text: &str,
    ) -> JournalRecord {
        JournalRecord {
            event: None,
            at: Timestamp::from_millisecond(1_795_226_400_000 + milliseconds).unwrap(),
            member: member.into(),
            kind,
            text: text.into(),
            step: String::new(),
            reasons: Vec::new(),
            leader: leader.map(MemberName::from),
            peers: BTreeMap::new(),
            repeated: 0,
        }
    }

    fn night() -> MergedJournal {
        use JournalKind::{Event, Step, Wait};
        let mut lagging = record(
            31_100,
            "pg3",
            None,
            Wait,
            "following a different leader because i am not the healthiest node",
        );
        lagging.reasons.push(JournalReason {
            rule: "race.lag".into(),
            text: "lag 2097152 > maximum_lag_on_failover 1048576".into(),
        });
        lagging.repeated = 2;
        let mut won = record(
            31_200,
            "pg2",
            None,
            Step,
            "acquired session lock as a leader",
        );
        won.step = "acquire the leader key".into();
        won.peers.insert("pg1".into(), None);
        won.peers.insert(
            "pg3".into(),
            Some(JournalPeer {
                in_recovery: true,
                position: Lsn(0x300_0000),
                timeline: Some(Timeline(1)),
                limitation: None,
            }),
        );
        MergedJournal::new(vec![
            record(31_300, "pg2", Some("pg2"), Event, "pg2 leads"),
            record(
                0,
                "pg1",
                Some("pg1"),
                Event,
                "PostgreSQL's process 7 is gone",
            ),
            record(
                10,
                "pg2",
                Some("pg1"),
                Wait,
                "no action. I am (pg2), a secondary, and following a leader (pg1)",
            ),
            record(
                20,
                "pg3",
                Some("pg1"),
                Wait,
                "no action. I am (pg3), a secondary, and following a leader (pg1)",
            ),
            record(
                31_000,
                "pg2",
                None,
                Event,
                "no member leads; the last leader was pg1",
            ),
            record(
                31_050,
                "pg3",
                None,
                Event,
                "no member leads; the last leader was pg1",
            ),
            lagging,
            won,
            record(31_400, "pg3", Some("pg2"), Event, "pg2 leads"),
        ])
    }

    #[test]
    fn journal_entries_are_rendered_as_sentences() {
        let merged = night();
        let leaders = merged.leaders();
        let text = draw(
            &merged.without_idle_passes(),
            &leaders,
            Format::Pretty,
            &TimeZone::UTC,
        );
        assert_eq!(
            text,
            "\
Who led
  pg1 by 2026-11-21 02:00:00.000, for 31.0 s
  none since 2026-11-21 02:00:31.000, for 0.3 s
  pg2 since 2026-11-21 02:00:31.300

What happened, and why
2026-11-21
  02:00:00.000  pg1       PostgreSQL's process 7 is gone
  02:00:31.000  pg2, pg3  no member leads; the last leader was pg1
  02:00:31.100  pg3       following a different leader because i am not the healthiest node
                          - lag 2097152 > maximum_lag_on_failover 1048576 [race.lag]
                          (2 similar entries omitted before this one)
  02:00:31.200  pg2       acquired session lock as a leader -> acquire the leader key
                          asked pg1: no answer; pg3: a replica at 0/3000000 on timeline 1
  02:00:31.300  pg2, pg3  pg2 leads
"
        );
    }

    #[test]
    fn one_that_lags_behind_does_not_turn_back_the_time() {
        use JournalKind::Event;
        let merged = MergedJournal::new(vec![
            record(0, "pg1", Some("pg1"), Event, ""),
            record(0, "pg3", Some("pg1"), Event, ""),
            record(1, "pg1", None, Event, ""),
            record(2, "pg2", Some("pg2"), Event, ""),
            record(3, "pg1", Some("pg2"), Event, ""),
            record(4, "pg3", None, Event, ""),
            record(5, "pg3", Some("pg2"), Event, ""),
        ]);
        let leaders: Vec<Option<String>> = merged
            .leaders()
            .into_iter()
            .map(|(_, l)| l.map(|l| l.to_string()))
            .collect();
        assert_eq!(leaders, [Some("pg1".into()), None, Some("pg2".into())]);
    }

    #[test]
    fn stored_entries_without_a_leader_are_no_outage() {
        for text in [
            "the agent begins: primacy 0.1.0, process 7",
            "warning: the store has 2 members [store.size]",
            "critical: commits wait [cluster.commits-wait]",
            "problem ended [store.size]",
        ] {
            let merged = MergedJournal::new(vec![
                record(0, "pg2", Some("pg1"), JournalKind::Event, "pg1 leads"),
                record(1, "pg2", None, JournalKind::Event, text),
            ]);
            assert_eq!(merged.leaders().len(), 1, "{text}");
        }
    }

    #[test]
    fn a_member_is_asked_about() {
        let about = |name: &str| night().about(&[name.to_owned()]).records().len();
        // The four entries of pg3, and the one in which another member queried it.
        assert_eq!(about("pg3"), 5);
        assert_eq!(about("pg"), 0);
        let text = draw(
            &night().about(&["pg1".into()]),
            &[],
            Format::Tsv,
            &TimeZone::UTC,
        );
        assert!(text.contains("PostgreSQL's process 7 is gone"), "{text}");
    }

    #[test]
    fn a_window_begins_with_what_was_before() {
        let at = |milliseconds| record(milliseconds, "", None, JournalKind::Event, "").at;
        let merged = night().between(Some(at(31_100)), Some(at(31_250)), 10);
        let texts: Vec<&str> = merged
            .records()
            .iter()
            .map(|record| record.member.as_str())
            .collect();
        assert_eq!(texts, ["pg1", "pg2", "pg3", "pg3", "pg2"]);
        let limited = night().between(None, None, 2);
        assert_eq!(limited.records().len(), 2);
    }

    #[test]
    fn an_entry_says_a_thing_once() {
        for (text, step, expected) in [
            ("following nobody", "follow nobody", "following nobody"),
            (
                "changing replication slots",
                "change slots: create pg2, drop pg3",
                "change slots: create pg2, drop pg3",
            ),
            (
                "running post_bootstrap",
                "start: post_bootstrap",
                "running post_bootstrap",
            ),
            (
                "starting as a secondary",
                "start: restarting after failure",
                "starting as a secondary",
            ),
            (
                "restarting after failure: done",
                "",
                "starting as a secondary: done",
            ),
            (
                "promoted self",
                "start: promote",
                "promoted self -> start: promote",
            ),
            (
                "following a new leader",
                "follow pg2",
                "following a new leader -> follow pg2",
            ),
        ] {
            let mut record = record(0, "pg1", None, JournalKind::Step, text);
            record.step = step.into();
            assert_eq!(sentence(&record), expected);
        }
    }

    #[test]
    fn spans() {
        for (seconds, expected) in [
            (0, "0.0 s"),
            (59, "59.0 s"),
            (125, "2 min 5 s"),
            (11_400, "3 h 10 min"),
        ] {
            assert_eq!(span(SignedDuration::from_secs(seconds)), expected);
        }
    }

    proptest! {
        #[test]
        fn anything_is_drawn(texts in prop::collection::vec((any::<String>(), any::<String>(), 0i64..100_000), 0..8)) {
            let records = texts.iter().map(|(member, text, at)| record(*at, member, None, JournalKind::Event, text));
            let merged = MergedJournal::new(records.collect());
            for format in [Format::Pretty, Format::Tsv, Format::Json, Format::Yaml] {
                prop_assert!(draw(&merged, &merged.leaders(), format, &TimeZone::UTC).ends_with('\n'));
            }
        }
    }
}
