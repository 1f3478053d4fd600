use primacy_config::Map;
use primacy_model::{Initialize, Lsn, Timeline, Version};
use serde_json::{Value, json};

use super::plan::{self, Remedy, Side, Stage};
use crate::procedures::planned::snapshot::Snapshot;
use crate::procedures::planned::snapshot::tests::{POSITION, assert_obstacle};

/// A change of the source and of the target.
type Change = fn(&mut Snapshot, &mut Snapshot);

fn east(config: Value) -> Snapshot {
    Snapshot::of("east", &["e1", "e2"], config)
}

fn west(config: Value) -> Snapshot {
    Snapshot::of("west", &["w1", "w2"], config)
}

fn primary() -> Snapshot {
    east(json!({"slots": {"west": {"type": "physical"}}}))
}

fn standby() -> Snapshot {
    west(json!({"standby_cluster": {"host": "e1", "primary_slot_name": "West"}}))
}

fn value(write: Result<(Map, Version), String>) -> Value {
    Value::Object(write.unwrap().0)
}

fn demoted() -> Snapshot {
    east(value(plan::demoted(&primary(), &standby(), "own")))
}

#[test]
fn stages() {
    let follower = || east(json!({"standby_cluster": {"host": "third"}}));
    for (source, target, expected) in [
        (primary(), standby(), Ok(Stage::Demote)),
        (demoted(), standby(), Ok(Stage::Promote)),
        (standby(), demoted(), Ok(Stage::Promote)),
        (demoted(), west(json!({})), Ok(Stage::Finish)),
        (follower(), standby(), Err("third site")),
        (primary(), west(json!({})), Err("neither")),
        (primary(), follower(), Err("both sites have a member e1")),
        (
            primary(),
            west(Value::Null),
            Err("no configuration of west"),
        ),
    ] {
        match expected {
            Ok(stage) => assert_eq!(plan::stage(&source, &target), Ok(stage)),
            Err(text) => assert_obstacle(plan::stage(&source, &target), text),
        }
    }
}

#[test]
fn obstacles_of_the_demotion() {
    let rows: [(Change, &str); 10] = [
        (|_, _| {}, ""),
        (
            |_, t| t.cluster.initialize = Initialize::parse("7723717277317995686"),
            "system identifiers",
        ),
        (|_, t| t.global.pause = true, "west is paused"),
        (|s, _| s.cluster.leader = None, "east has no leader"),
        (
            |s, _| drop(s.statuses.insert("e2".into(), Err("silent".into()))),
            "silent",
        ),
        (|_, t| t.edit("w1").streams = false, "w1 does not stream"),
        (
            |_, t| t.edit("w2").is_replay_paused = true,
            "w2 does not stream",
        ),
        (|_, t| t.edit("w2").replayed = Lsn(1), "behind e1"),
        (
            |_, t| {
                t.edit("w2").replayed = Lsn(1);
                t.tag("w2", "nofailover");
            },
            "",
        ),
        (
            |_, t| {
                *t = west(
                    json!({"standby_cluster": {"host": "e1", "recovery_min_apply_delay": "1h"}}),
                )
            },
            "delays its replay",
        ),
    ];
    for (change, expected) in rows {
        let (mut source, mut target) = (primary(), standby());
        change(&mut source, &mut target);
        assert_obstacle(plan::require_ready(&source, &target), expected);
    }
}

#[test]
fn obstacles_of_the_promotion() {
    const LATER: Lsn = Lsn(POSITION.0 + 8);
    let rows: [(Change, &str); 11] = [
        (|_, _| {}, ""),
        (
            |s, _| s.edit("e1").is_standby_leader = false,
            "e1 is not a standby leader",
        ),
        (
            |s, _| s.edit("e2").is_primary = true,
            "e2 still accepts writes",
        ),
        (
            |s, _| s.edit("e1").is_replaying_local_wal = true,
            "end of its WAL",
        ),
        (|s, _| s.edit("e1").timeline = None, "end of its WAL"),
        (|s, _| s.edit("e2").position = LATER, "w1 lacks 8"),
        (
            |s, _| s.edit("e2").timeline = Some(Timeline(4)),
            "another timeline",
        ),
        (|_, t| t.edit("w2").replayed = Lsn(1), "w2 lacks"),
        (|_, t| t.global.pause = true, "is paused"),
        (
            |s, _| {
                s.remove("e1");
                s.cluster.leader.as_mut().unwrap().name = "e2".into();
                s.edit("e2").is_standby_leader = true;
            },
            "e1 has left east",
        ),
        // The way back needs nothing of the link.
        (
            |s, t| {
                t.edit("w1").position = Lsn(1);
                t.edit("w2").position = Lsn(1);
                std::mem::swap(s, t);
            },
            "",
        ),
    ];
    for (change, expected) in rows {
        let (mut source, mut target) = (demoted(), standby());
        change(&mut source, &mut target);
        assert_obstacle(plan::require_all_wal(&source, &target), expected);
    }
}

#[test]
fn a_demotion_is_revoked_only_if_no_promotion_can_have_followed() {
    let marked_by_another = east(value(plan::marked(&demoted(), &standby(), "other")));
    let mut failed_over = demoted();
    failed_over.cluster.leader.as_mut().unwrap().name = "e2".into();
    for (source, target, expected) in [
        (demoted(), Some(standby()), ""),
        (demoted(), None, ""),
        (demoted(), Some(west(json!({}))), "may have been promoted"),
        (marked_by_another, None, "may have been promoted"),
        (failed_over, Some(standby()), "no longer leads"),
    ] {
        let result = plan::require_revocable(&source, target.as_ref(), &["own".into()]);
        assert_obstacle(result, expected);
    }
}

#[test]
fn only_synchronous_standbys_replace_a_lost_primary() {
    for (standbys, expected) in [
        (&["e2"][..], ""),
        (&["e2", "e3"], "lacks 160"),
        (&[], "lacks 160"),
    ] {
        let mut source = demoted();
        source.cluster.leader.as_mut().unwrap().name = "e2".into();
        source.edit("e2").is_standby_leader = true;
        source.edit("e1").position = Lsn(POSITION.0 + 160);
        source.cluster.sync.leader = Some("e1".into());
        source.cluster.sync.standbys = standbys.iter().map(|it| (*it).into()).collect();
        assert_obstacle(plan::require_all_wal(&source, &standby()), expected);
        let revocable = plan::require_revocable(&source, None, &["own".into()]);
        assert_eq!(revocable.is_ok(), !standbys.is_empty());
    }
}

#[test]
fn each_outage_has_one_remedy() {
    let mut ahead = demoted();
    ahead.edit("e2").position = Lsn(POSITION.0 + 8);
    let mut leaderless = west(json!({}));
    leaderless.cluster.leader = None;
    leaderless.remove("w1");
    for (source, target, expected) in [
        (
            Some(demoted()),
            Some(standby()),
            Some(Remedy::Promote(Side::Target)),
        ),
        (
            Some(ahead),
            Some(standby()),
            Some(Remedy::Promote(Side::Source)),
        ),
        (
            Some(demoted()),
            None,
            Some(Remedy::PromoteIfAlone(Side::Source)),
        ),
        (
            None,
            Some(standby()),
            Some(Remedy::PromoteIfAlone(Side::Target)),
        ),
        (
            Some(demoted()),
            Some(leaderless),
            Some(Remedy::Failover(Side::Target, "w2".into())),
        ),
        (Some(demoted()), Some(west(json!({}))), None),
        (Some(primary()), None, None),
    ] {
        assert_eq!(plan::remedy(source.as_ref(), target.as_ref()), expected);
    }
}

#[test]
fn configurations_leave_nothing_behind() {
    let section =
        json!({"host": "w1.example,w2.example", "port": 5432, "primary_slot_name": "site_e1"});
    let mut config = demoted().cluster.config.unwrap().value;
    plan::remove_marker(&mut config, "other");
    assert!(config.contains_key("slots"));
    plan::remove_marker(&mut config, "own");
    assert_eq!(Value::Object(config), json!({"standby_cluster": section}));
    let revoked = plan::promoted(&demoted()).unwrap().0;
    assert_eq!(revoked, primary().cluster.config.unwrap().value);

    let original = json!({"permanent_slots": {"backup": {}}, "slots": {"ignored": {}}});
    let mut config = original.as_object().unwrap().clone();
    plan::add_slot(&mut config, "site_e1");
    assert_eq!(config["permanent_slots"]["site_e1"]["type"], "physical");
    plan::remove_slot(&mut config, "site_e1");
    assert_eq!(Value::Object(config), original);
}

#[test]
fn differences_cause_warnings() {
    assert_eq!(plan::warnings(&primary(), &standby()), [""; 0]);
    let source = east(json!({
        "synchronous_mode": true,
        "slots": {"cdc": {"database": "app", "plugin": "pgoutput"}},
        "postgresql": {"use_slots": false, "pg_hba": ["secret"],
            "parameters": {"archive_mode": "on", "archive_command": "secret", "work_mem": "8MB"}},
    }));
    let target = west(json!({"standby_cluster": {"host": "e1", "restore_command": "secret"}}));
    let text = plan::warnings(&source, &target).join("\n");
    for word in [
        "synchronous_mode",
        "archive_mode",
        "cdc",
        "work_mem",
        "pg_hba in east: 1",
        "archives its WAL",
        "use_slots",
        "restore_command",
    ] {
        assert!(
            text.contains(word) && !text.contains("secret"),
            "{word}: {text}"
        );
    }
}
