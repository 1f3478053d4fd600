//! The texts here are those of released agents. The scenarios in `tests/e2e/problems/incidents.rs` have the entries of real ones.

use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use primacy_model::{History, JournalEvent, JournalKind, JournalReason, Problem, ProblemKind};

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
fn a_planned_outage_includes_the_hold_of_the_routers() {
    for (between, began) in [(PROBLEM, 5), (JournalEvent::StopPostponed, 10)] {
        let held = SignedDuration::from_secs(3);
        let events = [
            (0, JournalEvent::Writable),
            (8, JournalEvent::Drained { held }),
            (9, between),
            (10, JournalEvent::Unwritable { is_planned: true }),
            (11, JournalEvent::Writable),
        ];
        let records = events.map(|(second, event)| {
            let at = Timestamp::from_second(second).unwrap();
            let mut record = JournalRecord::event(at, "a".into(), "x");
            (record.leader, record.event) = (Some("a".into()), Some(event));
            record
        });
        let changes = LeaderChange::of_journal(&MergedJournal::new(records.into()));
        assert_eq!(changes[0].began.as_second(), began);
    }
}

#[test]
fn an_end_that_the_agent_saw_late_is_an_estimate() {
    for (between, writable, is_estimate) in [
        (PROBLEM, 9700, false),
        (PROBLEM, 12000, true),
        (JournalEvent::CommitsWait, 12000, false),
    ] {
        let promoting = JournalEvent::Promoting {
            position: primacy_model::Lsn(1),
            last_commit: None,
            is_restore: false,
        };
        let events = [
            (0, "a", JournalEvent::StreamBegan),
            (9200, "b", promoting),
            (9500, "b", JournalEvent::Promoted),
            (9600, "b", between),
            (writable, "b", JournalEvent::Writable),
        ];
        let records = events.map(|(millisecond, leader, event)| {
            let at = Timestamp::from_millisecond(millisecond).unwrap();
            let mut record = JournalRecord::event(at, "b".into(), "x");
            (record.leader, record.event) = (Some(leader.into()), Some(event));
            record
        });
        let changes = LeaderChange::of_journal(&MergedJournal::new(records.into()));
        assert_eq!(changes[0].doubt == Some(doubts::Doubt::End), is_estimate);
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

/// Reads lines of `milliseconds|member|leader|event|fields|rule`, and returns the changes and the answers for the last one.
fn explain(lines: &[&str]) -> (Vec<LeaderChange>, [String; 5]) {
    let record = |line: &&str| {
        let mut fields = line.split('|');
        let mut next = || fields.next().unwrap_or_default();
        let (at, member, leader) = (next().parse().unwrap(), next(), next());
        let event = format!(r#"{{"type":"{}",{}}}"#, next(), next()).replace(",}", "}");
        let mut record = with_event(at, member, leader, serde_json::from_str(&event).unwrap());
        let (rule, text) = (next().into(), String::new());
        record.kind = JournalKind::Step;
        record.reasons.push(JournalReason { rule, text });
        record
    };
    let lines = ["0|a|a|writable", "0|b|a|stream-began"].iter().chain(lines);
    let changes = LeaderChange::of_journal(&MergedJournal::new(lines.map(record).collect()));
    let answers = summary(changes.last().unwrap(), None, &TimeZone::UTC).map(|it| it.1);
    (changes, answers)
}

/// Adds an asynchronous takeover that ends at 30 s. The successor has replayed the commits until this second.
fn explain_takeover(lines: &[&str], replayed: i64) -> (Vec<LeaderChange>, [String; 5]) {
    let (position, at) = (
        serde_json::json!(primacy_model::Lsn(7)),
        Timestamp::from_second(replayed).unwrap(),
    );
    let promoting = format!(r#"29500|b|b|promoting|"position":{position},"last_commit":"{at}""#);
    let takeover = [
        r#"29000|b||acquiring|"is_confirmed":false"#,
        &promoting,
        "30000|b|b|promoted",
        "30000|b|b|writable",
    ];
    explain(&[lines, &takeover].concat())
}

/// As releases before 0.7.0 write it.
const PROBLEM: JournalEvent = JournalEvent::Problem {
    id: None,
    has_ended: false,
};
const SWITCHOVER: &str = r#"20000|a|a|stopping|"is_switchover":true"#;
const CLOSED: &str = r#"20100|a|a|unwritable|"is_planned":true"#;
const CUT: &str = "5000|b|a|stream-ended";

#[test]
fn an_outage_is_confirmed_by_the_last_commit_or_is_an_estimate() {
    let demotion = r#"20000|a|a|stopping|"is_switchover":false"#;
    let lost = r#"40000|a|b|lost-commits|"leader":"b","count":9,"period":["1970-01-01T00:00:05Z","1970-01-01T00:00:18Z"]"#;
    let found = "30000|b|b|server-started";
    for (lines, replayed, length, is_estimate) in [
        (&[SWITCHOVER, CLOSED][..], 20, "10.0 s", false),
        (&[SWITCHOVER, CLOSED], -3600, "10.0 s", false),
        (&[SWITCHOVER, CLOSED, found], 20, "10.0 s", true),
        (&[CUT, SWITCHOVER, CLOSED], 5, "10.0 s", true),
        (&[CUT, demotion, CLOSED], 5, "10.0 s", true),
        (&[CUT], 5, "25.0 s", true),
        (&[CUT, lost], 5, "12.0 s", false),
    ] {
        let (_, [_, _, answer, ..]) = explain_takeover(lines, replayed);
        assert!(answer.starts_with(length), "{lines:?}: {answer}");
        assert_eq!(
            answer.contains("An estimate"),
            is_estimate,
            "{lines:?}: {answer}"
        );
    }
}

#[test]
fn an_outage_after_failing_writes_is_a_lower_limit() {
    let problem = |member: &str, text: String| {
        let mut record = with_event(0, member, "a", PROBLEM);
        record.text = text;
        record
    };
    let begins = |member, kind| problem(member, Problem::new(kind, member, "x").to_string());
    let full = || begins("a", ProblemKind::DiskSpace);
    let ended = || problem("a", "problem ended [postgres.disk-space]".into());
    let refused = || begins("a", ProblemKind::CannotWrite);
    let started = with_event(0, "a", "a", JournalEvent::AgentStarted);
    for (before, length) in [
        (vec![full()], "at least 10.0 s"),
        (vec![full(), refused(), ended()], "at least 10.0 s"),
        (vec![full(), ended()], "10.0 s"),
        (vec![full(), started], "10.0 s"),
        (vec![begins("a", ProblemKind::NotStreaming)], "10.0 s"),
        (vec![begins("b", ProblemKind::DiskSpace)], "10.0 s"),
    ] {
        let (changes, _) = explain_takeover(&[SWITCHOVER, CLOSED], 20);
        let mut change = changes[0].clone();
        change.note_disk_problem(&MergedJournal::new(before.clone()));
        let [_, _, (_, answer), ..] = summary(&change, None, &TimeZone::UTC);
        assert!(answer.starts_with(length), "{before:?}: {answer}");
    }
}

#[test]
fn the_promotion_of_a_leader_does_not_begin_its_next_outage() {
    let (changes, _) = explain(&[
        "100|a|a|stream-ended",
        "20000|a|a|server-exited",
        "21000|a||other",
        "30000|a|a|writable",
    ]);
    assert_eq!(changes[0].began.as_second(), 20);
}

#[test]
fn a_leader_that_is_lost_in_a_switchover_has_failed_over() {
    let dropped = format!(
        "28000|b||other||{}",
        primacy_ha::Rule::SwitchoverStaleSchedule.id()
    );
    let expired = r#"28000|b||lease-expired|"ttl":"PT8S""#;
    for lines in [
        [SWITCHOVER, expired],
        [SWITCHOVER, &dropped],
        ["20000|b|a|requested", &dropped],
    ] {
        let (changes, [when, why, ..]) = explain_takeover(&lines, 5);
        assert!(when.ends_with("failover from a to b"), "{when}");
        assert_eq!(why, "a failed during a switchover");
        assert!(changes[0].loss_sentence().is_some());
    }
}

#[test]
fn a_failed_switchover_does_not_explain_a_later_failover() {
    let failed = format!(
        "21000|a|a|other||{}",
        primacy_ha::Rule::SwitchoverInvalid.id()
    );
    let lines = [
        SWITCHOVER,
        CLOSED,
        &failed,
        "22000|a|a|server-started",
        "23000|a|a|writable",
        "27000|b|a|stream-ended",
    ];
    let (changes, _) = explain_takeover(&lines, 27);
    assert_eq!(changes[0].doubt, Some(super::doubts::Doubt::Start));
    let expected = [
        "a accepted no writes for 2.9 s and kept the lock, because a switchover failed.",
        "b took over from a in 3.0 s, because a stopped or could not be reached.",
    ];
    assert_eq!(
        Vec::from_iter(changes.iter().map(LeaderChange::sentence)),
        expected
    );
}

#[test]
fn two_starts_that_cross_are_one_outage() {
    let crossed = r#"21100|a|a|unwritable|"is_planned":false"#;
    let (changes, _) = explain(&[CLOSED, "21000|a|a|writable", crossed, "21100|a|a|writable"]);
    assert_eq!(changes.len(), 1);
}

#[test]
fn a_server_that_stopped_while_its_agent_was_down_has_no_known_start() {
    let lines = [
        "1000|a|a|writable",
        "22000|a|a|agent-started",
        r#"23000|a|a|releasing|"wal_end":null"#,
    ];
    let (_, [_, _, answer, ..]) = explain_takeover(&lines, 20);
    assert!(answer.contains("the start is missing"), "{answer}");
}

#[test]
fn only_the_leader_knows_that_its_key_has_not_expired() {
    let [own, other] = ["a", "b"].map(|it| format!(r#"50000|{it}||lease-expired|"ttl":"PT20S""#));
    let again = ["50400|a|a|store-found", "50400|b|a|store-found"];
    for (line, cause) in [
        (
            "50000|a||leader-key-removed",
            "the leader key of a was removed from the DCS",
        ),
        (&own, "the lease of a expired"),
    ] {
        let (_, [_, why, ..]) = explain(&[&[line, &other][..], &again].concat());
        assert_eq!(why, cause);
    }
}

#[test]
fn a_successor_that_gives_up_before_its_promotion_ends_no_outage() {
    let lines = [
        "5000|c|a|stream-ended",
        r#"9000|c||acquiring|"is_confirmed":true"#,
        "9100|c|c|request-cleared",
        r#"20000|c|c|releasing|"wal_end":null"#,
        "20100|c||request-cleared",
    ];
    let (_, [_, _, answer, ..]) = explain_takeover(&lines, 5);
    assert!(answer.starts_with("25.0 s"), "{answer}");
}

#[test]
fn a_leader_key_that_reappears_for_a_moment_ends_no_outage() {
    let (_, [_, why, length, ..]) = explain(&[
        r#"10000|a|a|stopping|"is_switchover":false|lease.store-unreachable"#,
        "11000|a||request-cleared",
        "70000|a|a|store-found",
        r#"70050|a||lease-expired|"ttl":"PT20S""#,
        "70500|a|a|starting",
        "71000|a|a|server-started",
        "71000|a|a|writable",
    ]);
    assert_eq!(why, "a could not reach the store");
    assert!(length.starts_with("1 min 1"), "{length}");
}

#[test]
fn a_stalled_leader_does_not_know_when_its_fence_stopped_the_writes() {
    let (_, [_, _, answer, ..]) = explain_takeover(&["28900|a|a|other||lease.expired"], 18);
    assert!(answer.starts_with("at least 1.1 s"), "{answer}");
}
