use jiff::SignedDuration;
use primacy_dcs::{StoreMember, StoreMemberState};
use primacy_model::{Leader, Lsn, MemberData, State, SyncState, Version};
use serde_json::json;

use super::*;

fn cluster() -> Cluster {
    let member = |number: u8| Member {
        name: format!("pg{number}").as_str().into(),
        version: Version(1),
        session: None,
        data: MemberData {
            seals: true,
            conn_url: Some(format!("postgres://10.0.0.1{number}:5432/postgres")),
            api_url: Some(format!("http://10.0.0.1{number}:8008/patroni")),
            ..MemberData::default()
        },
    };
    Cluster {
        leader: Some(Leader {
            name: "pg1".into(),
            version: Version(1),
            session: None,
        }),
        members: [1, 2, 3].map(member).into(),
        ..Cluster::default()
    }
}

/// Members with these WAL positions. One at 0 does not respond.
fn facts(cluster: &Cluster, positions: [u64; 3]) -> Facts<'_> {
    let response = |(member, position): (&Member, u64)| {
        let key = if cluster.is_led_by(&member.name) {
            "location"
        } else {
            "received_location"
        };
        let facts = MemberFacts {
            status: StatusDocument::from_json(&json!({"xlog": {key: position}})),
            problems: Some(Vec::new()),
            ..MemberFacts::default()
        };
        (
            member.name.clone(),
            (position > 0).then_some(facts).ok_or_else(|| RequestError {
                kind: crate::http::ErrorKind::NoResponse,
                text: "timeout".into(),
            }),
        )
    };
    let synchronous_mode = if cluster.sync.is_active() {
        SynchronousMode::On
    } else {
        SynchronousMode::Off
    };
    Facts {
        scope: "demo",
        cluster,
        global: GlobalConfig {
            synchronous_mode,
            ..GlobalConfig::default()
        },
        members: cluster
            .members
            .iter()
            .zip(positions)
            .map(response)
            .collect(),
        store: StoreFacts::default(),
        now: Timestamp::UNIX_EPOCH,
    }
}

/// Returns the text without the prospects, and without the list of what was not tested.
fn findings(facts: &Facts<'_>) -> String {
    let mut report = judge(facts, None);
    report.prospects.clear();
    let text = report.text();
    text.split("\nNot tested")
        .next()
        .unwrap()
        .trim_end()
        .to_owned()
}

fn member<'a>(facts: &'a mut Facts<'_>, name: &str) -> &'a mut MemberFacts {
    facts.members.get_mut(name).unwrap().as_mut().unwrap()
}

/// Replaces one field of a member's status.
fn set_status(member: &mut MemberFacts, key: &str, value: Value) {
    let mut document = member.status.to_json();
    document[key] = value;
    member.status = StatusDocument::from_json(&document);
}

fn synchronous() -> Cluster {
    let sync = SyncState {
        leader: Some("pg1".into()),
        standbys: vec!["pg2".into()],
        quorum: 0,
        promoted_from: None,
        is_recovered: false,
        version: Some(Version(1)),
    };
    Cluster { sync, ..cluster() }
}

fn works(candidate: &str, seconds: u64, is_lossless: bool) -> Failover {
    Failover::Works {
        candidate: candidate.into(),
        seconds,
        is_lossless,
    }
}

#[test]
fn the_member_with_the_longest_wal_would_take_over() {
    let cluster = cluster();
    let facts = facts(&cluster, [900, 700, 800]);
    let report = judge(&facts, None);
    assert_eq!(
        (report.status(), report.failover),
        (0, works("pg3", 30, false))
    );
    assert_eq!(
        judge(&facts, Some(&"pg2".into())).failover,
        works("pg2", 1, true)
    );
}

#[test]
fn a_dcs_that_does_not_list_its_servers_is_named_as_untested() {
    let cluster = cluster();
    let text = judge(&facts(&cluster, [900, 700, 800]), None).text();
    assert!(text.contains("whether the DCS keeps its quorum"), "{text}");
}

#[test]
fn standbys_that_have_booted_without_their_leader_get_no_verdict() {
    let mut cluster = synchronous();
    for member in &mut cluster.members[1..] {
        member.data.state = Some(State::Stopped);
    }
    let stopped = |leader: u64| {
        let mut facts = facts(&cluster, [leader, 1, 1]);
        for name in ["pg2", "pg3"] {
            member(&mut facts, name).status =
                StatusDocument::from_json(&json!({"state": "stopped"}));
        }
        facts
    };
    let report = judge(&stopped(0), None);
    assert_eq!((report.works(), report.status()), (None, 2));
    assert!(report.sentence().contains("pg2 has not started PostgreSQL"));
    assert_eq!(judge(&stopped(900), None).works(), Some(false));

    let mut facts = stopped(0);
    let failure = Problem::new(ProblemKind::StartFailed, "pg2", "no start");
    member(&mut facts, "pg2").problems = Some(vec![failure]);
    assert_eq!(judge(&facts, None).works(), Some(false));
}

#[test]
fn the_rule_that_excludes_each_member_is_named() {
    let mut cluster = cluster();
    cluster.status.optime = Lsn(3_000_000);
    let facts = facts(&cluster, [3_000_000, 10, 0]);
    assert_eq!(
        findings(&facts),
        "A failover would fail now: no member can take over.\n\n\
         critical  demo  no member can take over: pg2 is 2 MB behind (maximum_lag_on_failover: 1 MB) [race.lag], \
         pg3 does not respond [race.not-responding] [cluster.no-candidate]\n\
         warning   pg3   the agent of pg3 does not respond: timeout [member.unreachable]"
    );
    assert_eq!(judge(&facts, Some(&"pg2".into())).status(), 2);
}

#[test]
fn replay_is_part_of_the_downtime_unless_a_switchover_awaits_it() {
    for (leader_waits, receive_rate, switchover) in
        [(true, 0, 2), (true, 2_000_000, 51), (false, 0, 51)]
    {
        let mut cluster = synchronous();
        cluster.members[0].data.awaits_candidates = leader_waits;
        let mut facts = facts(&cluster, [100_000_000; 3]);
        set_status(
            member(&mut facts, "pg2"),
            "xlog",
            json!({
                "received_location": 100_000_000, "replayed_location": 0, "replay_rate": 2_000_000, "receive_rate": receive_rate,
            }),
        );
        let json = judge(&facts, None).json();
        assert_eq!(json["failover"]["seconds"], 51);
        assert_eq!(json["failover"]["switchover_seconds"], switchover);
        let limited =
            judge(&facts, Some(&"pg2".into())).require_downtime(Some(Duration::from_secs(2)));
        assert_eq!(limited.is_ok(), switchover == 2);
    }
}

#[test]
fn an_asynchronous_switchover_needs_the_end_of_a_crash_recovery() {
    let mut cluster = synchronous();
    cluster.sync = Default::default();
    cluster.members[0].data.state = Some(primacy_model::State::Starting);
    let report = judge(&facts(&cluster, [9, 9, 9]), Some(&"pg2".into()));
    assert!(matches!(report.failover, Failover::Fails(it) if it.contains("crash recovery")));
}

#[test]
fn a_switchover_needs_a_primary_that_responds() {
    let mut cluster = synchronous();
    cluster.members[0].data.state = Some(primacy_model::State::Running);
    cluster.members[0].data.hang = vec!["disk".into()];
    let report = judge(&facts(&cluster, [9, 9, 9]), Some(&"pg2".into()));
    assert!(
        matches!(report.failover, Failover::Fails(it) if it.contains("failover --candidate pg2"))
    );
}

#[test]
fn a_delayed_standby_confirms_no_commit_of_a_new_primary() {
    let cluster = synchronous();
    let mut facts = facts(&cluster, [9, 9, 9]);
    facts.global.synchronous_mode_strict = true;
    assert!(!judge(&facts, None).blocks_commits);
    member(&mut facts, "pg3").profile = Some(Ok(Profile {
        replay_limit: Some("recovery_min_apply_delay = 1h".into()),
        ..Profile::default()
    }));
    assert!(judge(&facts, None).blocks_commits);
    assert!(!judge(&facts, Some(&"pg2".into())).blocks_commits);
    assert_eq!(judge(&facts, None).switchover_seconds, Some(4));
}

#[test]
fn synchronous_standbys_take_over_fast_and_lose_nothing() {
    let mut cluster = synchronous();
    assert_eq!(
        judge(&facts(&cluster, [9, 8, 9]), None).failover,
        works("pg2", 2, true)
    );
    cluster.members[2].data.seals = false;
    assert_eq!(
        judge(&facts(&cluster, [9, 8, 9]), None).failover,
        works("pg2", 30, true)
    );
    cluster.sync.quorum = 1;
    cluster.sync.standbys.push("pg3".into());
    let alone = judge(&facts(&cluster, [9, 8, 0]), None).settled().text();
    assert!(alone.contains("[race.votes]"), "{alone}");
}

#[test]
fn the_store_must_survive_the_leaders_host() {
    let cluster = cluster();
    for (first, expected) in [
        (
            "http://10.0.0.11:2379",
            &["store.no-majority", "store.member-silent", "store.slow"][..],
        ),
        (
            "http://10.0.0.21:2379",
            &["store.member-silent", "store.slow"],
        ),
        (
            "http://localhost:2379",
            &["store.member-silent", "store.slow", "store.address"],
        ),
    ] {
        let members = [
            (first, StoreMemberState::Leader),
            ("b:1", StoreMemberState::Follower),
            ("c:1", StoreMemberState::Silent),
        ];
        let members = members
            .map(|(address, state)| StoreMember {
                site: None,
                address: address.into(),
                state,
            })
            .into();
        let mut facts = facts(&cluster, [9, 9, 9]);
        facts.store.majority = Some(Majority {
            members,
            is_embedded: false,
        });
        facts.store.read_time = Duration::from_secs(3);
        let ids: Vec<String> = judge(&facts, None)
            .problems
            .into_iter()
            .map(|it| it.id)
            .collect();
        assert_eq!(ids, expected, "{first}");
    }
}

#[test]
fn the_forecast_names_an_election_in_an_external_store() {
    let cluster = cluster();
    for (store_leader, is_named) in [(1, true), (2, false)] {
        let server = |number| StoreMember {
            site: None,
            address: format!("http://10.0.0.1{number}:2379"),
            state: match number == store_leader {
                true => StoreMemberState::Leader,
                false => StoreMemberState::Follower,
            },
        };
        let mut facts = facts(&cluster, [9, 9, 9]);
        facts.store.majority = Some(Majority {
            members: [1, 2, 3].map(server).into(),
            is_embedded: false,
        });
        assert_eq!(findings(&facts).contains("elect a leader"), is_named);
    }
}

#[test]
fn no_switchover_is_promised_to_a_standby_that_stands_still() {
    for (position, works) in [(700, false), (750, true)] {
        let mut cluster = cluster();
        cluster.status.optime = Lsn(800);
        cluster.members[1].data.xlog_location = Some(Lsn(700));
        let mut facts = facts(&cluster, [900, position, 900]);
        set_status(
            member(&mut facts, "pg2"),
            "replication_state",
            json!("streaming"),
        );
        assert_eq!(judge(&facts, Some(&"pg2".into())).works(), Some(works));
    }
}

#[test]
fn a_leader_that_is_stopping_is_reported() {
    let cluster = cluster();
    let mut facts = facts(&cluster, [900, 900, 900]);
    let leader = facts.members.values_mut().next().unwrap();
    set_status(leader.as_mut().unwrap(), "state", json!("stopping"));
    let report = judge(&facts, None);
    assert_eq!(report.status(), 1);
    assert!(
        report
            .text()
            .contains("\nThere is no verdict yet: pg1 is stopping.\n")
    );
    let report = report.settled();
    assert_eq!(report.status(), 2);
    assert!(report.text().contains("the leader pg1 is stopping"));
}

#[test]
fn commits_that_wait_for_no_standby_are_named() {
    let cluster = synchronous();
    let setting = |name: &str, value: &str| json!({"settings": {name: {"value": value}}});
    for (name, profile, expected) in [
        (
            "pg1",
            setting("synchronous_commit", "remote_write"),
            "without losing",
        ),
        (
            "pg1",
            setting("synchronous_commit", "local"),
            "the last commits may be lost",
        ),
        (
            "pg1",
            json!({"unconfirmed_commits": ["of role a"]}),
            "except commits of role a.",
        ),
        ("pg2", setting("fsync", "off"), "(fsync = off on pg2)"),
        ("pg3", setting("fsync", "off"), "without losing"),
    ] {
        let mut facts = facts(&cluster, [9, 9, 9]);
        member(&mut facts, name).profile = Some(Ok(serde_json::from_value(profile).unwrap()));
        let report = judge(&facts, None);
        assert!(report.text().contains(expected), "{}", report.text());
        assert_eq!(
            report.failover,
            works(
                "pg2",
                if expected.contains("role") { 30 } else { 2 },
                expected == "without losing"
            )
        );
        assert_eq!(
            judge(&facts, Some(&"pg2".into())).failover,
            works("pg2", 1, true)
        );
    }
}

#[test]
fn agents_that_only_the_command_cannot_reach_allow_no_verdict() {
    let cluster = synchronous();
    let blind = facts(&cluster, [0, 0, 0]);
    assert_eq!(
        (judge(&blind, None).status(), findings(&blind).as_str()),
        (
            3,
            "A failover could not be tested: this command cannot reach the agents of pg1, pg2, pg3: timeout."
        )
    );
    for (contact, status) in [
        (PeerContact::Accepted, 3),
        (PeerContact::Unreached("refused".into()), 2),
    ] {
        let mut facts = facts(&cluster, [9, 0, 9]);
        member(&mut facts, "pg1")
            .peers
            .insert("pg2".into(), contact);
        assert_eq!(judge(&facts, None).settled().status(), status);
    }
}

#[test]
fn a_leader_that_only_the_command_cannot_reach_allows_no_promise() {
    let cluster = synchronous();
    let mut facts = facts(&cluster, [0, 9, 9]);
    member(&mut facts, "pg2")
        .peers
        .insert("pg1".into(), PeerContact::Accepted);
    let report = judge(&facts, None).settled();
    assert_eq!(
        (report.status(), report.sentence().as_str()),
        (
            3,
            "A failover could not be tested: this command cannot reach the agents of pg1: timeout."
        )
    );
}

#[test]
fn a_leader_without_a_member_key_allows_no_promise() {
    let mut cluster = synchronous();
    cluster.members.remove(0);
    let report = judge(&facts(&cluster, [9, 9, 9]), None).settled();
    assert_eq!(
        (report.status(), report.sentence().as_str()),
        (
            3,
            "A failover could not be tested: pg1 holds the leader lock, but has not published its member key."
        )
    );
}

#[test]
fn a_promise_needs_the_trials_of_the_leader_and_the_candidate() {
    let cluster = synchronous();
    for (name, status) in [("pg1", 3), ("pg2", 3), ("pg3", 0)] {
        let mut facts = facts(&cluster, [9, 9, 9]);
        member(&mut facts, name).trial_error = Some("too late".into());
        let report = judge(&facts, None).settled();
        let refusal =
            format!("A failover could not be tested: {name} did not run its tests: too late.");
        assert_eq!(report.status(), status);
        assert_eq!(report.sentence() == refusal, status == 3);
        assert_eq!(report.to_verdict(facts.now).is_none(), status == 3);
    }
}

#[test]
fn facts_from_before_a_change_of_leader_support_no_verdict() {
    let cluster = synchronous();
    for state in ["running", "stopped"] {
        let mut facts = facts(&cluster, [9, 9, 9]);
        set_status(member(&mut facts, "pg1"), "state", state.into());
        assert_eq!(judge(&facts, None).incident.is_some(), state == "stopped");
        facts.store.is_outdated = true;
        let report = judge(&facts, None).settled();
        assert!(report.is_outdated(), "{report:?}");
        assert_eq!((report.works(), report.incident), (None, None));
    }
}

#[test]
fn a_slow_failover_comes_with_its_remedies() {
    let asynchronous = cluster();
    let mut known = facts(&asynchronous, [9, 9, 9]);
    let flush_lags = [("pg2".into(), 1300), ("pg3".into(), 1300)].into();
    member(&mut known, "pg1").profile = Some(Ok(Profile {
        flush_lags,
        ..Profile::default()
    }));
    let notes = judge(&known, None).notes();
    assert!(
        notes.contains("a standby (1.3 ms now)") && notes.contains("leader_ttl: 4"),
        "{notes}"
    );
    known.global.leader_ttl = Some(Duration::from_secs(4));
    assert_eq!(judge(&known, None).prospects, []);

    let mut mixed = synchronous();
    assert_eq!(judge(&facts(&mixed, [9, 9, 9]), None).prospects, []);
    for (member, version) in mixed.members.iter_mut().zip(["3.0.2", "4.1.6"]) {
        (member.data.seals, member.data.version) = (false, Some(version.into()));
    }
    let mut on_19 = facts(&mixed, [9, 9, 9]);
    set_status(member(&mut on_19, "pg1"), "server_version", 190_000.into());
    assert!(
        judge(&on_19, None)
            .notes()
            .contains("max_locks_per_transaction=64")
    );
    let notes = judge(&facts(&mixed, [9, 9, 9]), None).notes();
    assert!(!notes.contains("max_locks"), "{notes}");
    assert!(
        notes.starts_with("Patroni on pg1 is older than release 4."),
        "{notes}"
    );
    assert!(
        notes.contains("With Primacy on pg1, pg2, the standbys would replace a leader after 1 s"),
        "{notes}"
    );
}

#[test]
fn the_upstream_shows_that_an_old_patroni_streams() {
    let cluster = cluster();
    let mut facts = facts(&cluster, [9, 9, 9]);
    for name in ["pg2", "pg3"] {
        let old = member(&mut facts, name);
        old.problems = None;
        set_status(old, "role", "replica".into());
        set_status(old, "state", "running".into());
    }
    set_status(
        member(&mut facts, "pg1"),
        "replication",
        json!([{"application_name": "pg2", "state": "streaming"}]),
    );
    let text = findings(&facts);
    assert!(
        text.contains("pg3 receives no WAL")
            && !text.contains("pg2 receives")
            && !text.contains("pg2, pg3"),
        "{text}"
    );
}

#[test]
fn a_stopped_member_is_one_warning() {
    let mut cluster = cluster();
    cluster.status.retain_slots = ["pg1", "pg2", "pg3"].map(String::from).into();
    cluster.members[2].data.state = Some(State::Stopped);
    let mut stopped = facts(&cluster, [9, 9, 0]);
    let refused = Problem::new(
        ProblemKind::CannotFollow,
        "pg2",
        "pg2 could not follow pg3: refused",
    );
    member(&mut stopped, "pg2").problems = Some(vec![refused]);
    let text = findings(&stopped);
    assert!(
        text.ends_with("lost.\n\nwarning   pg3  pg3 is stopped [member.stopped]"),
        "{text}"
    );
    cluster.members.pop();
    let text = findings(&facts(&cluster, [9, 9, 0]));
    assert!(
        text.contains("warning   pg3  pg3 is stopped, or cannot reach the store"),
        "{text}"
    );
}

#[test]
fn one_cause_is_one_line() {
    let cluster = cluster();
    let mut facts = facts(&cluster, [9, 9, 9]);
    for (name, value) in [("pg1", 64), ("pg2", 64), ("pg3", 8)] {
        let text = format!("work_mem stays {value}MB on {name}: reset it");
        member(&mut facts, name).problems =
            Some(vec![Problem::new(ProblemKind::Overridden, name, text)]);
    }
    let text = findings(&facts);
    assert!(
        text.contains("pg1, pg2  work_mem stays 64MB") && text.contains("8MB on pg3"),
        "{text}"
    );
    assert_eq!(
        (text.lines().count(), judge(&facts, None).problems.len()),
        (4, 3)
    );
}

#[test]
fn an_address_must_lead_to_its_member() {
    for (url, agent, expected) in [
        (
            "postgres://10.0.0.12/postgres",
            "pg3",
            "pg2 and pg3 publish the same address 10.0.0.12:5432",
        ),
        (
            "postgres://127.0.0.1/postgres",
            "pg3",
            "at which other hosts reach themselves",
        ),
        (
            "postgres://10.0.0.13/postgres",
            "pg2",
            "pg2 responds at the REST API address of pg3",
        ),
    ] {
        let mut cluster = cluster();
        cluster.members[2].data.conn_url = Some(url.into());
        for member in &mut cluster.members {
            member.data.state = Some(State::Running);
        }
        let mut facts = facts(&cluster, [9, 9, 9]);
        set_status(member(&mut facts, "pg3"), "patroni", json!({"name": agent}));
        let text = findings(&facts);
        assert!(
            text.contains(expected) && text.matches("critical  ").count() == 1,
            "{text}"
        );
    }
}

#[test]
fn a_new_leader_is_replaced_as_fast_as_any_other() {
    let cluster = synchronous();
    let mut facts = facts(&cluster, [9, 9, 9]);
    let started = facts.now - SignedDuration::from_secs(19);
    member(&mut facts, "pg1").status.postmaster_start_time = Some(started.to_string());
    assert_eq!(judge(&facts, None).failover, works("pg2", 2, true));
}

#[test]
fn a_failsafe_promise_delays_the_failover() {
    let cluster = synchronous();
    let mut promised = facts(&cluster, [9, 9, 9]);
    set_status(
        member(&mut promised, "pg2"),
        "failsafe_mode_is_active",
        json!(true),
    );
    let mut cut_off = facts(&cluster, [9, 9, 9]);
    let problem = Problem::new(ProblemKind::StoreUnreachable, "pg1", "timeout");
    member(&mut cut_off, "pg1").problems = Some(vec![problem]);
    for facts in [promised, cut_off] {
        assert_eq!(judge(&facts, None).failover, works("pg2", 30, true));
    }
}

#[test]
fn the_first_line_says_whether_writes_work() {
    let (cluster, unlocked) = (
        cluster(),
        Cluster {
            leader: None,
            ..cluster()
        },
    );
    let [primary, replica] =
        ["primary", "replica"].map(|role| json!({"state": "running", "role": role}));
    let with = |document: &Value, key: &str, value: Value| {
        let mut document = document.clone();
        document[key] = value;
        document
    };
    let problem = |kind| json!([Problem::new(kind, "pg1", "timeout").about("r:5432")]);
    let waiting = with(&primary, "problems", problem(ProblemKind::CommitsWait));
    let without_inodes = with(&primary, "problems", problem(ProblemKind::CannotWrite));
    let informed = with(&replica, "problems", problem(ProblemKind::RouterNoWrites));
    let full = with(
        &primary,
        "writes",
        json!({"holds": false, "reason": "the disk of pg1 is full"}),
    );
    let tried = with(&primary, "writes", json!({"holds": true}));
    let expired = with(&tried, "problems", problem(ProblemKind::Expired));
    let unusable = with(&tried, "problems", problem(ProblemKind::RouterCannotUse));
    let locked_out = with(&tried, "problems", problem(ProblemKind::LoginRefused));
    let locked_out = with(&locked_out, "state", json!("unknown"));
    let stopping = with(&tried, "state", json!("stopping"));
    let synchronous = with(
        &tried,
        "replication",
        json!([{"application_name": "pg3", "sync_state": "sync"}]),
    );
    let (untested, primary, replica) = (Some(&primary), Some(&tried), Some(&replica));
    for (view, documents, expected) in [
        (
            Some(&cluster),
            [untested, replica, None],
            "pg1 is the primary, but pg3 is missing.",
        ),
        (
            Some(&cluster),
            [Some(&full), replica, replica],
            "Writes fail: the disk of pg1 is full.",
        ),
        (
            None,
            [Some(&full), None, None],
            "Writes fail: the disk of pg1 is full, and the store",
        ),
        (
            Some(&cluster),
            [Some(&without_inodes), replica, replica],
            "Some writes may fail",
        ),
        (
            Some(&cluster),
            [primary, Some(&informed), None],
            "Writes have stopped for the clients of router r:5432: timeout.",
        ),
        (
            Some(&cluster),
            [Some(&synchronous), replica, None],
            "Writes may have stopped: no synchronous standby",
        ),
        (
            Some(&cluster),
            [Some(&unusable), replica, None],
            "Some writes may fail: a router cannot log in on pg1.",
        ),
        (
            Some(&cluster),
            [Some(&expired), replica, replica],
            "Some writes may fail: the certificate of router r:5432",
        ),
        (
            Some(&cluster),
            [Some(&expired), Some(&informed), replica],
            "Writes have stopped for the clients of router r:5432: the certificate",
        ),
        (
            Some(&cluster),
            [Some(&locked_out), replica, replica],
            "Writes work on pg1, but PostgreSQL on pg1 refuses the login of its agent.",
        ),
        (
            Some(&cluster),
            [Some(&stopping), replica, replica],
            "Writes may have stopped: PostgreSQL on the leader pg1",
        ),
        (Some(&cluster), [primary, replica, replica], "calm"),
        (
            Some(&cluster),
            [primary, replica, None],
            "Writes work on pg1, but pg3 is missing.",
        ),
        (
            Some(&cluster),
            [None, replica, replica],
            "Writes may have stopped: the leader pg1 does not respond.",
        ),
        (
            Some(&unlocked),
            [None, replica, replica],
            "Writes have stopped: a failover is in progress.",
        ),
        (
            Some(&cluster),
            [replica, replica, None],
            "Writes have stopped: pg1 is being promoted.",
        ),
        (
            Some(&cluster),
            [Some(&waiting), None, None],
            "Writes have stopped: commits wait",
        ),
        (
            None,
            [primary, None, None],
            "Writes work on pg1, but the store does not respond",
        ),
    ] {
        let documents = documents.map(|it| it.map(StatusDocument::from_json));
        let documents = cluster
            .members
            .iter()
            .map(|it| &it.name)
            .zip(documents.iter().map(Option::as_ref))
            .collect();
        let line = Incident::of(view, &documents).map_or("calm".into(), |it| it.headline());
        assert!(line.starts_with(expected), "{line}");
    }
}

#[test]
fn a_request_for_an_absent_candidate_is_no_switchover_in_progress() {
    for (candidate, is_in_progress) in [("pg2", true), ("pg9", false)] {
        let mut cluster = cluster();
        cluster.leader = None;
        let request = json!({"member": candidate}).to_string();
        cluster.failover = primacy_model::FailoverRequest::parse(&request, Version(1));
        let incident = Incident::of(Some(&cluster), &Default::default()).unwrap();
        let line = incident.headline();
        assert_eq!(line.contains("a switchover"), is_in_progress, "{line}");
    }
}

#[test]
fn a_store_that_a_move_has_closed_promises_no_failover() {
    let mut cluster = cluster();
    let placeholder = &mut cluster.members[0].data.extra;
    placeholder.insert("stands_for".into(), json!("pg9"));
    let report = judge(&facts(&cluster, [0, 9, 9]), None);
    let expected = "has given its leader lock to the placeholder pg1";
    assert!(matches!(&report.failover, Failover::Fails(why) if why.ends_with(expected)));
    assert!(report.incident.unwrap().headline().contains(expected));
}

#[test]
fn a_standby_reports_a_routers_outage_if_the_leader_is_hidden() {
    let cluster = cluster();
    let problem = Problem::new(ProblemKind::RouterNoWrites, "pg2", "timeout").about("r:5432");
    for (problems, expected) in [
        (json!([]), None),
        (json!([problem]), Some(Writes::StoppedFor("r:5432".into()))),
    ] {
        let standby = StatusDocument::from_json(&json!({"problems": problems}));
        let documents = [(&cluster.members[1].name, Some(&standby))].into();
        let incident = Incident::of(Some(&cluster), &documents);
        assert_eq!(incident.map(|it| it.writes), expected);
    }
}

#[test]
fn a_switchover_is_advised_only_for_a_disk_that_the_standbys_do_not_share() {
    let cluster = cluster();
    let problem = Problem::new(ProblemKind::CannotWrite, "pg1", "an error");
    let (disk, wraparound) = (
        json!([problem.clone().about(Problem::DISK)]),
        json!([problem]),
    );
    for (leaders, standbys, is_advised) in [
        (&disk, &json!([]), true),
        (&disk, &disk, false),
        (&wraparound, &json!([]), false),
    ] {
        let documents = [
            json!({"state": "running", "role": "primary", "problems": leaders}),
            json!({"replication_state": "streaming", "problems": standbys}),
            json!({"replication_state": "streaming"}),
        ]
        .map(|it| StatusDocument::from_json(&it));
        let names = cluster.members.iter().map(|it| &it.name);
        let documents = names.zip(documents.iter().map(Some)).collect();
        let line = Incident::of(Some(&cluster), &documents)
            .unwrap()
            .to_string();
        assert_eq!(line.contains("switchover"), is_advised, "{line}");
    }
}

/// A cluster of `init` with an embedded store. Each member's host has this state there, or no vote.
fn with_votes(cluster: &Cluster, states: [Option<StoreMemberState>; 3]) -> Facts<'_> {
    let (mut facts, mut members) = (facts(cluster, [9, 9, 9]), Vec::new());
    for (state, number) in states.into_iter().zip(1..) {
        let (name, address) = (format!("pg{number}"), format!("10.0.0.1{number}:2380"));
        member(&mut facts, &name).store = Some(primacy_model::StoreView {
            address: address.clone(),
            unreached: Vec::new(),
        });
        members.extend(state.map(|state| StoreMember {
            address: address.clone(),
            state,
            site: None,
        }));
        facts.store.roster.hosts.push(primacy_dcs::Host {
            address,
            name: Some(name),
            ..Default::default()
        });
    }
    facts.store.majority = Some(Majority {
        members,
        is_embedded: true,
    });
    facts
}

#[test]
fn fragile_votes_are_named_with_their_remedy() {
    use StoreMemberState::{CatchingUp, Follower, Silent};
    let (cluster, votes) = (cluster(), Some(Follower));
    for (states, status, expected) in [
        ([votes, votes, votes], 0, "would work"),
        ([None, votes, None], 1, "Writes stop if pg2 is lost"),
        (
            [votes, votes, None],
            2,
            "more than a minute, run `primacy store members add 10.0.0.13:2380` [store.size]",
        ),
        ([votes, Some(CatchingUp), None], 2, "would fail"),
        ([votes, votes, Some(Silent)], 2, "`primacy forget pg3`"),
    ] {
        let report = judge(&with_votes(&cluster, states), None);
        assert!(report.text().contains(expected), "{}", report.text());
        assert_eq!(report.status(), status, "{states:?}");
    }
}

#[test]
fn a_voter_that_cannot_reach_itself_does_not_count() {
    let cluster = cluster();
    let mut facts = with_votes(&cluster, [Some(StoreMemberState::Follower); 3]);
    let view = member(&mut facts, "pg3").store.as_mut().unwrap();
    view.unreached.push(view.address.clone());
    facts.discount_failing_voters();
    let text = findings(&facts);
    assert!(
        text.contains("would fail") && !text.contains("firewall"),
        "{text}"
    );
}

#[test]
fn a_member_that_reaches_no_other_voter_is_no_candidate() {
    let cluster = cluster();
    let mut facts = with_votes(&cluster, [Some(StoreMemberState::Follower); 3]);
    for (address, works) in [("10.0.0.11:2380", true), ("10.0.0.12:2380", false)] {
        let view = member(&mut facts, "pg3").store.as_mut().unwrap();
        view.unreached.push(address.into());
        let report = judge(&facts, Some(&"pg3".into())).settled();
        assert_eq!(report.works(), Some(works), "{}", report.text());
    }
}

#[test]
fn only_a_problem_that_prevents_the_promotion_makes_it_fail() {
    let cluster = synchronous();
    for (kind, expected) in [
        (
            ProblemKind::InvalidFile,
            "would work now, but pg2 has a critical problem [postgres.invalid-file]: pg2",
        ),
        (
            ProblemKind::LoginRefused,
            "without losing an acknowledged commit",
        ),
        (ProblemKind::OtherHistory, "commits may be lost"),
        (
            ProblemKind::PrePromote,
            "would fail now: pg2 has a critical problem [member.pre-promote]",
        ),
    ] {
        let mut facts = facts(&cluster, [9, 9, 9]);
        member(&mut facts, "pg2").problems = Some(vec![Problem::new(kind, "pg2", "x")]);
        for chosen in [None, Some(&"pg2".into())] {
            let report = judge(&facts, chosen).settled();
            assert!(
                report.sentence().contains(expected),
                "{}",
                report.sentence()
            );
            assert_eq!(report.status(), 2);
        }
    }
}

#[test]
fn a_primary_for_which_the_standbys_wait_may_still_accept_writes() {
    let mut cluster = cluster();
    cluster.leader = None;
    let mut facts = facts(&cluster, [0, 9, 0]);
    set_status(
        member(&mut facts, "pg2"),
        "failsafe_mode_is_active",
        json!(true),
    );
    let text = judge(&facts, None).settled().text();
    assert!(text.starts_with("Writes may have stopped"), "{text}");
}

#[test]
fn a_paused_cluster_whose_standbys_stream_is_not_told_to_resume() {
    let mut cluster = cluster();
    cluster.leader = None;
    cluster.members.remove(0);
    cluster.config = Some(primacy_model::DynamicConfig {
        value: json!({"pause": true}).as_object().unwrap().clone(),
        version: Version(1),
    });
    for member in &mut cluster.members {
        member.data.state = Some(primacy_model::State::Running);
        member.data.replication_state = Some(primacy_model::ReplicationState::Streaming);
    }
    let text = |cluster: &Cluster| judge(&facts(cluster, [9, 9, 9]), None).settled().text();
    let streaming = text(&cluster);
    assert!(
        streaming.starts_with("Writes may have stopped") && streaming.contains("two primaries"),
        "{streaming}"
    );
    cluster.members[0].data.replication_state = None;
    assert!(text(&cluster).starts_with("Writes have stopped"));
}

#[test]
fn the_first_line_agrees_with_the_problem_of_a_missing_leader() {
    let mut cluster = cluster();
    let problem = Problem::new(ProblemKind::NoLeader, "demo", "x");
    cluster.members[1].data.problems = vec![problem.clone()];
    assert_eq!(cluster.problems(), []);

    (cluster.leader, cluster.members[1].data.problems) = (None, Vec::new());
    let mut facts = facts(&cluster, [0, 9, 0]);
    member(&mut facts, "pg2").problems = Some(vec![problem]);
    let text = judge(&facts, None).settled().text();
    assert!(
        text.starts_with("Writes have stopped: no member has taken over"),
        "{text}"
    );
}

#[test]
fn strict_mode_needs_a_successor_that_can_reload() {
    let cluster = synchronous();
    for is_strict in [false, true] {
        let mut facts = facts(&cluster, [9, 9, 9]);
        facts.global.synchronous_mode_strict = is_strict;
        let problem = Problem::new(ProblemKind::InvalidFile, "pg2", "x").about(Problem::RELOAD);
        member(&mut facts, "pg2").problems = Some(vec![problem]);
        assert_eq!(judge(&facts, None).settled().works(), Some(!is_strict));
    }
}

#[test]
fn strict_mode_counts_no_standby_that_could_not_follow() {
    let cluster = synchronous();
    for (kind, subject, blocks_commits) in [
        (ProblemKind::InvalidFile, Problem::RELOAD, true),
        (ProblemKind::LoginRefused, "replication", true),
        (ProblemKind::CannotFollow, "pg2", true),
        (ProblemKind::LoginRefused, "superuser", false),
    ] {
        let mut facts = facts(&cluster, [9, 9, 9]);
        facts.global.synchronous_mode_strict = true;
        let problem = Problem::new(kind, "pg3", "x").about(subject);
        member(&mut facts, "pg3").problems = Some(vec![problem]);
        assert_eq!(
            judge(&facts, None).blocks_commits,
            blocks_commits,
            "{kind:?}"
        );
    }
}

#[test]
fn a_winner_that_would_give_up_leaves_the_promotion_to_its_equal() {
    let cluster = cluster();
    let mut facts = facts(&cluster, [9, 9, 9]);
    let problem = Problem::new(ProblemKind::PrePromote, "pg2", "x");
    member(&mut facts, "pg2").problems = Some(vec![problem]);
    let sentence = judge(&facts, None).settled().sentence();
    assert!(
        sentence
            .contains("but pg2 has a critical problem [member.pre-promote]: pg3 would take over"),
        "{sentence}"
    );
}

#[test]
fn a_switchover_counts_no_former_leader_that_could_not_return() {
    let mut cluster = synchronous();
    cluster.members.pop();
    for (name, kind, blocks_commits) in [
        ("pg1", ProblemKind::InvalidFile, true),
        ("pg2", ProblemKind::LoginRefused, true),
        ("pg2", ProblemKind::InvalidFile, false),
    ] {
        let mut facts = facts(&cluster, [9, 9, 9]);
        facts.global.synchronous_mode_strict = true;
        let problem = Problem::new(kind, name, "x").about("replication");
        member(&mut facts, name).problems = Some(vec![problem]);
        let report = judge(&facts, Some(&"pg2".into())).settled();
        assert_eq!(report.blocks_commits, blocks_commits, "{name} {kind:?}");
        assert!(report.require_downtime(Some(Duration::MAX)).is_err());
    }
}
