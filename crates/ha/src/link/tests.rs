use std::collections::BTreeMap;
use std::time::Duration;

use primacy_config::{GlobalConfig, Map, TimingLimits};
use primacy_model::link::{
    Announcement, Answer, OTHERS_KEY, OWN_KEY, Purpose, Site, SiteReport, SiteRole,
};
use primacy_model::{DynamicConfig, Lsn, Role, Timeline, Version};
use serde_json::{Value, json};

use super::lag::LagMeter;
use super::{Contacts, Reply, Round, may_be_linked};
use crate::tests::world::{NOW, POSITION, World, held};
use crate::{
    DemotionMode, Job, LocalStep, PendingOperation, RewindState, Rule, Step, StopReason, StoreStep,
    Upstream,
};

/// Returns the leader of shop, which has the term 5, and a link to west.
fn shop(is_primary: bool, patch: Value) -> World {
    let config = json!({OWN_KEY: {"name": "shop", "term": 5}, OTHERS_KEY: {"west": {"name": "west", "hosts": ["a"]}}});
    let mut value = config.as_object().unwrap().clone();
    primacy_config::scalar::patch(&mut value, patch.as_object().unwrap());
    leader_with(value, is_primary)
}

pub(super) fn leader_with(value: Map, is_primary: bool) -> World {
    let mut w = World::of("pg1");
    w.global = GlobalConfig::from_dynamic(&value, TimingLimits::EMBEDDED).0;
    w.cluster.config = Some(DynamicConfig {
        value,
        version: Version(1),
    });
    w.lease = held();
    if !is_primary {
        w.server = World::of("pg2").server;
        w.memory.role = Role::Replica;
    }
    w
}

fn following(host: &str) -> World {
    shop(false, json!({"standby_cluster": {"host": host}}))
}

/// Returns a round in which west responds at `host`.
fn round<'a>(w: &'a World, host: &str, role: SiteRole, term: u64) -> Round<'a> {
    let site = Site {
        name: "west".into(),
        hosts: vec!["a".into(), "b".into()],
        term,
        ..Site::default()
    };
    let is_standby = role == SiteRole::Standby;
    let answer = Answer {
        announcement: Announcement {
            site,
            is_standby,
            upstream: is_standby.then(|| "shop".into()),
        },
        is_writable: role == SiteRole::Primary,
        position: (Timeline(1), Lsn(2 * POSITION.0)),
        fork: Some((Timeline(1), Lsn(POSITION.0 - 100))),
    };
    let reply = (role != SiteRole::Unknown).then(|| (host.into(), Reply::Answer(answer)));
    Round {
        scope: "shop",
        global: &w.global,
        cluster: &w.cluster,
        wal: w.server.wal.as_ref(),
        observed_at: NOW,
        asked_at: NOW,
        wall: jiff::Timestamp::UNIX_EPOCH,
        consumers: BTreeMap::new(),
        replies: reply.into_iter().collect(),
    }
}

fn reports(w: &World, role: SiteRole, term: u64) -> Vec<SiteReport> {
    round(w, "a", role, term).reports(&mut Contacts::default())
}

#[test]
fn standby_cluster_superseded_holds_only_a_site_that_starts_after_a_later_promotion() {
    use SiteRole::{Primary, ReadOnly, Standby, Unknown};
    let rows: [(&[(SiteRole, u64)], bool); 8] = [
        (&[], false),
        (&[(Unknown, 0)], true),
        (&[(Standby, 6)], true),
        (&[(Primary, 4)], true),
        (&[(Primary, 6)], false),
        (&[(ReadOnly, 6)], false),
        (&[(Primary, 6), (Unknown, 0)], false),
        (&[(Primary, 6), (Standby, 6)], true),
    ];
    for (rounds, starts) in rows {
        let mut w = shop(false, json!({}));
        for (role, term) in rounds {
            let found = reports(&w, *role, *term);
            w.memory.link.record(found, NOW);
        }
        match starts {
            true => assert_eq!(w.step(), Step::StartJob(Job::Promote), "{rounds:?}"),
            false => assert_eq!(w.because(Rule::StandbyClusterSuperseded), Step::Wait),
        }
        // A failover never waits.
        w.memory.link.active_at = Some(NOW - w.global.ttl);
        assert_eq!(w.step(), Step::StartJob(Job::Promote), "{rounds:?}");
    }
}

#[test]
fn standby_cluster_superseded_stops_a_primary_only_for_a_writable_site_in_production() {
    use Purpose::{Production, Standby, Test};
    use SiteRole::{Primary, ReadOnly};
    let beside = |own: Option<Purpose>, role, term, purpose| {
        let mut w = shop(true, json!({OWN_KEY: {"purpose": own}}));
        let mut found = reports(&w, role, term);
        found[0].purpose = purpose;
        w.memory.link.record(found, NOW);
        w
    };
    let demotion = |w: World| match w.step() {
        Step::StartJob(Job::Stop {
            reason: StopReason::Demotion(mode),
            ..
        }) => Some(mode),
        _ => None,
    };
    for (own, role, term, theirs, stops) in [
        (None, Primary, 6, Some(Production), true),
        (Some(Production), Primary, 6, Some(Production), true),
        (None, Primary, 5, Some(Production), false),
        (None, ReadOnly, 6, Some(Production), false),
        (None, Primary, 6, Some(Test), false),
        (None, Primary, 6, Some(Standby), false),
        (None, Primary, 6, None, false),
        (Some(Test), Primary, 6, Some(Production), false),
    ] {
        assert_eq!(
            demotion(beside(own, role, term, theirs)),
            stops.then_some(DemotionMode::DemoteCluster),
            "{own:?} {role:?} {term} {theirs:?}"
        );
    }
    let replaced = || beside(None, Primary, 6, Some(Production));
    replaced().because(Rule::StandbyClusterSuperseded);
    assert_eq!(demotion(replaced().with(|w| w.global.pause = true)), None);
    assert_eq!(
        demotion(replaced().with(|w| w.reachable = false)),
        Some(DemotionMode::Offline)
    );
}

#[test]
fn standby_cluster_superseded_lasts_through_a_failover_and_a_cut_link() {
    for (purpose, term, starts) in [
        ("production", 6, false),
        ("production", 5, true),
        ("test", 6, true),
    ] {
        let mut w = shop(
            false,
            json!({OTHERS_KEY: {"west": {"term": term, "purpose": purpose}}}),
        );
        w.memory.link.active_at = Some(NOW);
        assert_eq!(
            w.step() == Step::StartJob(Job::Promote),
            starts,
            "{purpose} {term}"
        );
    }
}

#[test]
fn a_promotion_without_a_purpose_is_a_test_if_any_server_of_the_primary_site_responds() {
    let w = shop(false, json!({OWN_KEY: {"purpose": "standby"}}));
    let refused = || Reply::Refused("too many walsenders".into());
    for (role, reply, purpose) in [
        (SiteRole::Primary, None, "test"),
        (SiteRole::ReadOnly, None, "test"),
        (SiteRole::Unknown, Some(Reply::Starting), "test"),
        (SiteRole::Unknown, Some(refused()), "test"),
        (
            SiteRole::Unknown,
            Some(Reply::Failed("timeout".into())),
            "production",
        ),
        (SiteRole::Standby, None, "production"),
    ] {
        let mut round = round(&w, "a", role, 5);
        round.replies.extend(reply.map(|it| ("b".into(), it)));
        let config = json!(round.updated_config());
        assert_eq!(config[OWN_KEY]["purpose"], purpose, "{role:?}");
    }
}

#[test]
fn a_demoted_site_stops_using_the_archives_of_both_kinds_of_configuration() {
    let without = |config: &Value, command| {
        json!(super::changes::without_archive(
            config.as_object().unwrap(),
            command
        ))
    };
    let mut config = json!({"standby_cluster": {"host": "a"}});
    assert_eq!(without(&config, None), Value::Null);
    let local = without(&config, Some("cp"));
    assert_eq!(local["standby_cluster"]["restore_command"], "false");
    assert_eq!(without(&local, Some("cp")), Value::Null);

    config["postgresql"] = json!({"recovery_conf": {"restore_command": "cp"}});
    let dynamic = without(&config, Some("cp"));
    assert_eq!(dynamic["x-primacy-former-archive"]["restore_command"], "cp");
    assert_eq!(dynamic["standby_cluster"], config["standby_cluster"]);
    assert_eq!(without(&dynamic, None), Value::Null);
    config["standby_cluster"].take();
    assert_eq!(without(&config, Some("cp")), Value::Null);
}

#[test]
fn standby_cluster_give_up_needs_a_failed_repair_and_a_successor() {
    let release = Step::Store(StoreStep::ReleaseLeader { optime: None });
    let diverged = |position| {
        let mut w = following("a").peers(&[("pg2", position), ("pg3", None)]);
        w.local.use_pg_rewind = true;
        w.memory.divergence.set(RewindState::Needed);
        w
    };
    let mut w = diverged(Some(POSITION.0));
    assert_ne!(w.step(), release);
    w.memory.divergence.rewind_postponed();
    assert_eq!(w.because(Rule::StandbyClusterGiveUp), release);

    let mut w = diverged(None);
    w.memory.divergence.rewind_failed();
    assert_eq!(w.step(), Step::Local(LocalStep::Follow(Upstream::Nobody)));
    w.memory.follow.configured = w
        .server
        .process
        .postmaster()
        .map(|it| (Upstream::Nobody, it));
    assert!(!matches!(
        w.step(),
        Step::Local(LocalStep::Follow(_)) | Step::Store(_)
    ));
    w.memory.operation = Some(PendingOperation::Reinitialize {
        from_leader: false,
        force: false,
    });
    assert_eq!(w.because(Rule::StandbyClusterGiveUp), release);
}

#[test]
fn standby_cluster_give_up_when_a_candidate_has_wal_that_does_not_arrive() {
    let release = Step::Store(StoreStep::ReleaseLeader { optime: None });
    let later = POSITION.0 + 1000;
    let overtaken = |change: fn(&mut World)| {
        let mut w = following("a").peers(&[("pg2", Some(later))]);
        w.server.wal.as_mut().unwrap().receiver = None;
        w.memory.race.wal_moved = Some((POSITION, Some(NOW - w.global.ttl)));
        let data = &mut w.cluster.members[1].data;
        (data.release, data.xlog_location) = (Some("0.8.0".into()), Some(Lsn(later)));
        change(&mut w);
        w
    };
    let w = overtaken(|_| ());
    assert_eq!(w.because(Rule::StandbyClusterGiveUp), release);
    assert_ne!(w.silence().step(), release);
    let keeps_lock: [fn(&mut World); 6] = [
        |w| w.memory.race.wal_moved = Some((POSITION, Some(NOW))),
        |w| w.global.pause = true,
        |w| w.cluster.members[1].data.may_have_diverged = true,
        |w| w.cluster.members[1].data.release = None,
        |w| w.cluster.members[1].data.xlog_location = Some(POSITION),
        |w| w.server.wal.as_mut().unwrap().replay_lsn = Lsn(2 * POSITION.0),
    ];
    for (row, change) in keeps_lock.into_iter().enumerate() {
        assert_ne!(overtaken(change).step(), release, "row {row}");
    }
}

#[test]
fn each_conflict_names_one_command() {
    let primary = || shop(true, json!({}));
    for (w, role, term, expected) in [
        (primary(), SiteRole::Standby, 6, Some("primacy check west")),
        (following("a"), SiteRole::Primary, 4, None),
        (primary(), SiteRole::ReadOnly, 6, Some("primacy check west")),
        (
            following("a"),
            SiteRole::Standby,
            4,
            Some("primacy promote-cluster west"),
        ),
        (
            following("a"),
            SiteRole::Unknown,
            0,
            Some("primacy promote-cluster shop"),
        ),
    ] {
        let problem = reports(&w, role, term).remove(0).problem;
        assert_eq!(
            problem.as_ref().and_then(|it| it.text.split('`').nth(1)),
            expected
        );
    }
}

#[test]
fn the_report_of_a_split_brain_has_facts_and_ignores_the_terms() {
    let w = shop(true, json!({}));
    let [earlier, later] = [4, 6].map(|term| {
        reports(&w, SiteRole::Primary, term)
            .remove(0)
            .problem
            .unwrap()
            .text
    });
    assert_eq!(earlier, later);
    assert!(later.contains("shop has written 100 "), "{later}");
}

#[test]
fn records_follow_the_other_site() {
    let updated = |w: World, host, role, term| json!(round(&w, host, role, term).updated_config());
    let config = updated(following("a"), "a", SiteRole::Primary, 7);
    assert_eq!(config["standby_cluster"]["host"], "a,b");
    assert_eq!(config[OWN_KEY]["purpose"], "standby");
    assert_eq!(
        updated(shop(false, config), "a", SiteRole::Primary, 7),
        Value::Null
    );
    let config = updated(following("proxy"), "proxy", SiteRole::Primary, 7);
    assert_eq!(config["standby_cluster"]["host"], "proxy");

    for (role, has_slot) in [
        (SiteRole::Unknown, false),
        (SiteRole::Primary, false),
        (SiteRole::ReadOnly, true),
    ] {
        let config = updated(shop(true, json!({})), "a", role, 4);
        assert_eq!(config["slots"]["site_west"].is_object(), has_slot);
    }
    let without_slot = shop(true, json!({OTHERS_KEY: {"west": {"has_slot": true}}}));
    let config = updated(without_slot, "a", SiteRole::Unknown, 0);
    let record = &config[OTHERS_KEY]["west"];
    assert!(record["name"] == "west" && record["has_slot"].is_null() && config["slots"].is_null());
    let ended = shop(true, json!({OTHERS_KEY: {"west": null}}));
    let config = updated(ended, "a", SiteRole::Standby, 6);
    assert!(config[OTHERS_KEY] == json!({}) && config["slots"].is_null());
}

#[test]
fn a_slot_alone_links_no_cluster_of_patroni() {
    let w = shop(true, json!({OTHERS_KEY: null, "slots": {"site_west": {}}}));
    assert!(!may_be_linked("shop", &w.global, &w.cluster));
}

#[test]
fn lag_is_the_age_of_the_oldest_missing_wal() {
    let mut meter = LagMeter::default();
    for (second, primary, standby, lag) in [
        (0, 10, 5, None),
        (3, 20, 10, Some(0)),
        (9, 30, 10, Some(6)),
        (12, 30, 20, Some(3)),
        (60, 30, 30, Some(0)),
    ] {
        let at = NOW + Duration::from_secs(second);
        let measured = meter.measure((at, Lsn(primary)), (at, Lsn(standby)));
        assert_eq!(measured, lag.map(Duration::from_secs));
    }
}
