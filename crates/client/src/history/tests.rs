//! The texts here are those of released agents. The scenarios in `tests/e2e/problems/incidents.rs` have the entries of real ones.

use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use primacy_model::{History, JournalEvent, JournalKind, JournalReason};

use super::*;
use crate::history::MergedJournal;

/// Reads lines of `milliseconds|member|leader|text|step|rule`.
fn changes(lines: &str) -> Vec<LeaderChange> {
    let record = |line: &str| {
        let mut fields = line.trim().split('|');
        let mut next = || fields.next().unwrap_or_default();
        let at = Timestamp::from_millisecond(next().parse().unwrap()).unwrap();
        let (member, leader) = (next(), next());
        let mut record = JournalRecord::event(at, member.into(), next());
        record.leader = (!leader.is_empty()).then(|| leader.into());
        record.step = next().into();
        if !record.step.is_empty() {
            let (rule, text) = (next().into(), String::new());
            record.kind = JournalKind::Step;
            record.reasons.push(JournalReason { rule, text });
        }
        record
    };
    let lines = ["0|b|a|a leads"].into_iter().chain(lines.lines());
    LeaderChange::of_journal(&MergedJournal::new(lines.map(record).collect()))
}

const TAKEOVER: &str = "9000|b||no member leads\n9200|b|b|b leads\n9500|b|b|promote: done";

#[test]
fn each_cause_has_its_sentence() {
    for (evidence, expected) in [
        (
            "8000|a|a|switchover: demoting myself|start: switchover: demote|x",
            "1.5 s, because an operator requested it",
        ),
        (
            "8000|b|a|a switchover from a to b is requested",
            "1.5 s, because an operator requested it",
        ),
        (
            "1000|b|a|a switchover from a to b is requested\n2000|b|a|the switchover or failover request was cleared",
            "0.5 s, because a stopped or could not be reached",
        ),
        (
            "1000|b|a|a switchover from a to b is requested for tomorrow",
            "0.5 s, because a stopped or could not be reached",
        ),
        (
            "7000|a|a|shutting down|start: shutdown|agent.shutdown",
            "2.5 s, because a had its agent shut down",
        ),
        (
            "6000|a|a|PostgreSQL's process 7 is gone\n8900|a|a|x|release the leader key|start.failover",
            "3.5 s, because a had a crash of PostgreSQL",
        ),
        (
            "8000|a|a|demoting self because of x|start: demote|x",
            "1.5 s, because a stepped down (demoting self because of x)",
        ),
        (
            "1000|b|a|WAL streams no longer from a\n20000|a|b|the agent begins",
            "8.5 s, because a stopped or could not be reached",
        ),
        (
            "1000|b|a|WAL streams no longer from a\n2000|b|a|WAL streams from a",
            "0.5 s, because a stopped or could not be reached",
        ),
        (
            "8500|b|a|a has not responded for 0.50 s\n9100|b||x|take over from a|seal.takeover",
            "1.5 s, because a was silent",
        ),
        (
            "8500|c|a|a has not responded for 0.50 s\n8900|c|a|x|refuse WAL|x\n9100|b||x|take over from a|seal.takeover",
            "1.5 s, because a was silent",
        ),
    ] {
        let changes = changes(&format!("{evidence}\n{TAKEOVER}"));
        let sentences: Vec<String> = changes.iter().map(LeaderChange::sentence).collect();
        assert_eq!(sentences, [format!("b took over from a in {expected}.")]);
    }
}

#[test]
fn an_outage_without_another_leader_is_a_change_too() {
    let sentence = |lines| changes(lines)[0].sentence();
    assert!(sentence("5000|b||no member leads").ends_with("No successor is recorded."));
    assert!(sentence("5000|b||none\n8000|b|a|a leads").starts_with("a led again after 3.0 s"));
}

#[test]
fn phases_follow_each_other() {
    let lines =
        format!("1000|b|a|WAL streams no longer from a\n{TAKEOVER}\n12000|a|b|WAL streams from b");
    let phases = changes(&lines)[0].phases().into_iter();
    let phases = phases.map(|it| (it.name, it.start.as_millisecond(), it.end.as_millisecond()));
    let expected = [
        ("Silence", 1000, 9000),
        ("Decision", 9000, 9200),
        ("Promotion", 9200, 9500),
        ("Repair", 9500, 12000),
    ];
    assert_eq!(Vec::from_iter(phases), expected);
}

#[test]
fn history_adds_only_what_the_journals_lack() {
    let history =
        r#"[[1,1,"","1970-01-01T00:00:10+00:00","b"],[2,2,"","1970-01-02T00:00:00+00:00","c"]]"#;
    let history = History::from_json(history).unwrap();
    let all = LeaderChange::with_history(changes(TAKEOVER), &history.entries);
    let names = all.iter().map(|it| (it.from.as_deref(), it.to.as_deref()));
    assert_eq!(
        Vec::from_iter(names),
        [(Some("a"), Some("b")), (Some("b"), Some("c"))]
    );
}

#[test]
fn a_wait_for_the_store_counts_and_is_named() {
    let lines = "6000|b|a|a has not responded for 5.00 s\n7000|b|a|the store does not answer\n80000|b|a|the store answers again\n\
    85000|b|a|a has not responded for 5.00 s\n89000|b||none\n89500|b|b|b leads\n90000|b|b|promote: done";
    assert_eq!(
        summary(&changes(lines)[0], None, &TimeZone::UTC)[2].1,
        "1 min 29 s without writes; the longest wait was 1 min 13 s for the store. An estimate: the journal of a is missing"
    );
}

#[test]
fn wrong_clocks_add_no_change() {
    let journal = |member: &str, entries: &[(i64, &str, i64)], ahead| {
        let record = |&(second, leader, jump): &(i64, &str, i64)| JournalRecord {
            leader: Some(leader.into()),
            event: (jump != 0).then(|| JournalEvent::ClockJumped {
                by: SignedDuration::from_secs(jump),
            }),
            ..JournalRecord::event(Timestamp::from_second(second).unwrap(), member.into(), "")
        };
        MemberJournal {
            records: entries.iter().map(record).collect(),
            ahead: SignedDuration::from_secs(ahead),
        }
    };
    let right = journal("a", &[(0, "a", 0), (10, "b", 0), (20, "a", 0)], 0);
    for wrong in [
        journal("b", &[(7200, "a", 0), (7210, "b", 0), (7220, "a", 0)], 7200),
        journal(
            "b",
            &[
                (0, "a", 0),
                (7205, "a", 7200),
                (7210, "b", 0),
                (15, "b", -7200),
                (20, "a", 0),
            ],
            0,
        ),
    ] {
        let (merged, note) = align(vec![right.clone(), wrong]);
        assert_eq!(merged.leaders(), align(vec![right.clone()]).0.leaders());
        assert!(note.unwrap().contains("b was 2 h 0 min ahead."));
    }
}

fn with_event(millisecond: i64, member: &str, leader: &str, event: JournalEvent) -> JournalRecord {
    let at = Timestamp::from_millisecond(millisecond).unwrap();
    JournalRecord {
        leader: (!leader.is_empty()).then(|| leader.into()),
        event: Some(event),
        ..JournalRecord::event(at, member.into(), "")
    }
}

#[test]
fn a_promotion_is_confirmed_only_if_each_acquisition_before_it_was() {
    let position = primacy_model::Lsn(7);
    let promoting = JournalEvent::Promoting {
        position,
        last_commit: None,
        is_restore: false,
    };
    let confirmed = |before: &str, acquisitions: &[bool]| {
        let mut records = vec![with_event(0, "b", before, JournalEvent::StreamEnded)];
        let acquiring =
            |&is_confirmed| with_event(1, "b", "", JournalEvent::Acquiring { is_confirmed });
        records.extend(acquisitions.iter().map(acquiring));
        records.push(with_event(2, "b", "b", promoting.clone()));
        last_promotion(&records) == Some((primacy_model::Promotion::Confirmed, position))
    };
    assert!(confirmed("a", &[true]));
    assert!(!confirmed("a", &[false]));
    assert!(!confirmed("a", &[false, true]));
    assert!(!confirmed("a", &[]));
    assert!(!confirmed("", &[true]), "earlier entries are missing");
}

#[test]
fn an_outage_begins_with_the_hang_before_the_stop() {
    for (stored, began) in [
        (
            r#"{"type":"stopping","is_switchover":false,"hung":"PT1M"}"#,
            10,
        ),
        (r#"{"type":"stopping","is_switchover":false}"#, 70),
    ] {
        let changes = LeaderChange::of_journal(&MergedJournal::new(vec![
            with_event(0, "b", "a", JournalEvent::StreamBegan),
            with_event(70_000, "a", "a", serde_json::from_str(stored).unwrap()),
            with_event(80_000, "b", "b", JournalEvent::Writable),
        ]));
        assert_eq!(changes[0].began.as_second(), began);
    }
}

#[test]
fn lost_commits_belong_to_the_failover_that_lost_them() {
    let lost = primacy_model::LostCommits {
        leader: "c".into(),
        count: Some(3),
        ..Default::default()
    };
    let acquiring = || JournalEvent::Acquiring {
        is_confirmed: false,
    };
    let changes = LeaderChange::of_journal(&MergedJournal::new(vec![
        with_event(0, "b", "a", JournalEvent::StreamBegan),
        with_event(1000, "b", "", acquiring()),
        with_event(2000, "b", "b", JournalEvent::Writable),
        with_event(3000, "c", "", acquiring()),
        with_event(4000, "c", "c", JournalEvent::Writable),
        with_event(5000, "a", "c", JournalEvent::LostCommits(lost.into())),
    ]));
    let commits = &summary(&changes[0], None, &TimeZone::UTC)[3].1;
    assert!(
        commits.starts_with("a had 3 commits that c lacks"),
        "{commits}"
    );
}

#[test]
fn a_lost_key_is_no_outage() {
    let answers = summary(
        &changes("5000|b||none\n8000|a|a|a leads\n8000|b|a|a leads")[0],
        None,
        &TimeZone::UTC,
    );
    assert_eq!(
        answers[2].1,
        "3.0 s without a leader lock; PostgreSQL stayed the primary"
    );
}
