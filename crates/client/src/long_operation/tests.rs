use primacy_config::scalar::patch;
use primacy_model::{DynamicConfig, Leader, MemberData, Session, UpgradeKey, Version};

use super::*;

const NOW: Timestamp = Timestamp::constant(1000, 0);
const UNTIL: Timestamp = Timestamp::constant(1300, 0);

/// Returns a cluster that pg1 leads.
fn cluster(config: Value) -> Cluster {
    let (version, session) = (Version(1), Some(Session("1".into())));
    Cluster {
        config: config
            .as_object()
            .cloned()
            .map(|value| DynamicConfig { value, version }),
        leader: Some(Leader {
            name: "pg1".into(),
            version,
            session: session.clone(),
        }),
        members: vec![Member {
            name: "pg1".into(),
            version,
            session,
            data: MemberData::default(),
        }],
        ..Cluster::default()
    }
}

fn upgrading(phase: &str) -> Cluster {
    let record = json!({
        "format": 1, "id": "u", "phase": phase, "from": 15, "to": 17, "leader": "pg1", "members": ["pg1"], "max_outage": 60,
        "old_identifier": "7710395762296189624", "settings": {}, "previous_settings": {}, "recreate_slots": [],
        "conversion": {"checkpoint": 100, "new_identifier": "7710395762296189625", "manifest_sha256": "00"},
        "archive_ready": false, "remaining_work": [],
    });
    Cluster {
        upgrade: Some(UpgradeKey::parse(&record.to_string(), Version(1))),
        ..cluster(json!({}))
    }
}

fn owned_by(kind: Kind) -> Cluster {
    let mut config = json!({
        "pause": kind.pauses(),
        CLAIM: {"kind": kind, "host": "pg1", "since": NOW, "was_paused": false, "until": (!kind.pauses()).then_some(UNTIL)},
    });
    match kind {
        Upgrade => return upgrading("preparing"),
        Rekey => config[REKEY] = json!({"leader": "pg1"}),
        _ => {}
    }
    cluster(config)
}

fn patched(cluster: &Cluster, change: &Value) -> Map {
    let mut config = cluster.config.clone().unwrap().value;
    patch(&mut config, change.as_object().unwrap());
    config
}

#[test]
fn what_may_begin_during_what() {
    // A row runs, and the columns begin, in the order of the rows: on any host (+), on the same one (h), or not (-).
    let table = [
        (Restore, "h------"),
        (Rekey, "-+-----"),
        (StoreMigration, "--+----"),
        (Upgrade, "---+---"),
        (SiteSwitchover, "+---+--"),
        (RollingRestart, "++---h-"),
        (Drill, "++----h"),
    ];
    for (running, row) in table {
        for ((kind, _), cell) in table.into_iter().zip(row.chars()) {
            let may_begin =
                ["pg1", "pg2"].map(|host| obstacle(&owned_by(running), kind, host, NOW).is_none());
            assert_eq!(
                may_begin,
                [cell != '-', cell == '+'],
                "{kind:?} during {running:?}"
            );
        }
        assert_eq!(
            obstacle(&cluster(json!({"pause": true})), running, "pg1", NOW),
            None
        );
    }
}

#[test]
fn records_count_only_while_their_operation_lasts() {
    let resumed = |kind| cluster(patched(&owned_by(kind), &json!({"pause": null})).into());
    for (cluster, expected) in [
        (owned_by(Drill), None),
        (owned_by(Restore), Some(Restore)),
        (resumed(Restore), None),
        (resumed(Rekey), None),
        (upgrading("staging"), Some(Upgrade)),
        (upgrading("committed"), None),
        (
            cluster(json!({"pause": true, REKEY: {"leader": "pg1"}})),
            Some(Rekey),
        ),
        (
            cluster(json!({"site_switchover": {}, "standby_cluster": {"host": "dr1"}})),
            Some(SiteSwitchover),
        ),
        (cluster(json!({"site_switchover": {}})), None),
        (cluster(json!({"pause": true, CLAIM: "text"})), None),
    ] {
        let found = LongOperation::of(&cluster, UNTIL).map(|it| it.kind);
        assert_eq!(found, expected, "{cluster:?}");
    }
}

#[test]
fn who_may_end_a_pause() {
    let resume = json!({"pause": null});
    let old_restore = || cluster(json!({"pause": true, "backup": {"discarded_timeline": 1}}));
    let its_end = json!({"pause": null, "backup": {"discarded_timeline": null}});
    let replacing = |authority| {
        cluster(json!({"pause": true, REKEY: {"leader": "pg1", "authority": authority}}))
    };
    let unlocked = |kind| Cluster {
        leader: None,
        ..owned_by(kind)
    };
    for (cluster, change, expected) in [
        (cluster(json!({"pause": true})), &resume, "yes"),
        (owned_by(Restore), &resume, "no"),
        (owned_by(Restore), &json!({"pause": "off"}), "no"),
        (owned_by(Restore), &json!({CLAIM: null}), "no"),
        (owned_by(Restore), &json!({"ttl": 40}), "yes"),
        (old_restore(), &resume, "no"),
        (old_restore(), &its_end, "yes"),
        (owned_by(Rekey), &its_end, "if the leader responds"),
        (replacing("own"), &resume, "no"),
        (replacing("own"), &json!({"ttl": 40}), "yes"),
        (replacing("other"), &resume, "if the leader responds"),
        (unlocked(Rekey), &resume, "if the leader responds"),
        (owned_by(StoreMigration), &resume, "if the leader responds"),
        (unlocked(StoreMigration), &resume, "no"),
        (owned_by(Drill), &json!({CLAIM: null}), "yes"),
    ] {
        let verdict = match review_edit(&cluster, &mut patched(&cluster, change), Some("own")) {
            Ok(None) => "yes",
            Ok(Some(_)) => "if the leader responds",
            Err(_) => "no",
        };
        assert_eq!(verdict, expected, "{change} on {:?}", cluster.config);
    }
}

#[test]
fn a_plain_pause_does_not_revive_an_operation() {
    for kind in [Restore, Rekey, StoreMigration] {
        let resumed = cluster(patched(&owned_by(kind), &json!({"pause": null})).into());
        let mut edited = patched(&resumed, &json!({"pause": true}));
        review_edit(&resumed, &mut edited, None).unwrap();
        assert_eq!(Value::from(edited), json!({"pause": true}));
    }
}

#[test]
fn the_last_leader_of_a_rekey_must_respond() {
    let led = cluster(json!({"pause": true, REKEY: {"leader": "pg2"}}));
    let unlocked = |history| Cluster {
        leader: None,
        history: primacy_model::History::from_json(history),
        ..led.clone()
    };
    for (cluster, expected) in [
        (led.clone(), "pg1"),
        (unlocked("[]"), "pg2"),
        (
            unlocked(r#"[[1, 100, "", "2026-01-01T00:00:00Z", "pg3"]]"#),
            "pg3",
        ),
    ] {
        let required = review_edit(&cluster, &mut Map::new(), None).unwrap();
        assert_eq!(required.unwrap().member.name.as_str(), expected);
    }
}
