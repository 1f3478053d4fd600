//! Failsafe mode in the decision.

use std::collections::BTreeMap;
use std::time::Duration;

use primacy_model::{Lsn, ReplicationSlot, Role, SlotKind, Tags};
use serde_json::json;

use crate::tests::world::{NOW, POSITION, World};
use crate::{
    Failsafe, FailsafeLeader, FailsafePromise, FailsafeVerdict, Lease, LocalStep, Rule, SlotChange,
    Step, StoreStep,
};

const HERE: u64 = POSITION.0;

fn failsafe(world: World) -> World {
    world.with(|w| {
        w.global.failsafe_mode = true;
        for name in ["pg1", "pg2", "pg3"] {
            w.cluster.failsafe.insert(name.into(), "u".into());
        }
    })
}

fn acquires(step: &Step) -> bool {
    matches!(step, Step::Store(StoreStep::AcquireLeader { .. }))
}

/// This agent began a moment ago.
fn young(world: World) -> World {
    world.with(|w| w.memory.began = NOW - Duration::from_secs(5))
}

/// The member answers that it has promised.
fn promised(world: World, name: &str) -> World {
    world.with(|w| {
        let answers = w.peers.as_mut().expect("answers");
        let answer = answers.get_mut(name).and_then(Option::as_mut);
        answer.expect("an answer").failsafe_active = true;
    })
}

#[test]
fn race_failsafe_applies_to_an_agent_that_may_have_forgotten_a_promise() {
    let world = || young(failsafe(World::unlocked("pg2")));
    assert!(matches!(world().step(), Step::AskPeers(members) if members.len() == 2));
    let silent = world().peers(&[("pg3", Some(HERE))]);
    assert!(
        !acquires(&silent.because(Rule::RaceFailsafe)),
        "pg1 is silent"
    );
    let primary = world().peers(&[("pg1", None), ("pg3", Some(HERE))]);
    assert!(!acquires(&primary.because(Rule::RaceFailsafe)), "pg1 leads");
    let reported = promised(
        world().peers(&[("pg1", Some(HERE)), ("pg3", Some(HERE))]),
        "pg3",
    );
    assert!(
        !acquires(&reported.because(Rule::RaceFailsafe)),
        "pg3 has promised"
    );
    let free = world().peers(&[("pg1", Some(HERE)), ("pg3", Some(HERE))]);
    assert!(acquires(&free.step()));
    // An operator's choice does not change that.
    let chosen = world().failover(None, Some("pg2")).silence();
    assert!(!acquires(&chosen.because(Rule::RaceFailsafe)));
    let old = failsafe(World::unlocked("pg2")).silence();
    assert!(acquires(&old.step()), "it would know of a promise");
    let off = young(World::unlocked("pg2")).silence();
    assert!(acquires(&off.step()), "the mode is off, and never was on");
}

#[test]
fn race_failsafe_applies_for_ttl_after_the_mode_is_off() {
    let off = || failsafe(World::unlocked("pg2")).with(|w| w.global.failsafe_mode = false);
    let silent = || off().peers(&[("pg3", Some(HERE))]);
    assert!(
        !acquires(&young(silent()).because(Rule::RaceFailsafe)),
        "pg1 may lead by what this member promised"
    );
    assert!(
        acquires(&silent().step()),
        "it has been off for longer than that"
    );
    let free = off().peers(&[("pg1", Some(HERE)), ("pg3", Some(HERE))]);
    assert!(acquires(&young(free).step()), "nobody promised anything");
}

#[test]
fn race_failsafe_applies_to_a_member_that_was_not_asked() {
    let world = || {
        failsafe(World::unlocked("pg2"))
            .with(|w| {
                w.cluster.failsafe.remove("pg2");
            })
            .failover(None, Some("pg2"))
    };
    assert!(!acquires(&world().silence().because(Rule::RaceFailsafe)));
    let reported = promised(world().peers(&[("pg3", Some(HERE))]), "pg3");
    assert!(!acquires(&reported.because(Rule::RaceFailsafe)));
    let primary = world().peers(&[("pg1", None), ("pg3", Some(HERE))]);
    assert!(!acquires(&primary.because(Rule::RaceFailsafe)));
    // The old leader is dead, and pg3 has made no promise.
    let free = world().peers(&[("pg3", Some(HERE))]);
    assert!(acquires(&free.because(Rule::SwitchoverChosen)));
}

#[test]
fn race_failsafe_applies_until_the_key_is_empty() {
    let off = || {
        failsafe(World::unlocked("pg2")).with(|w| {
            (w.global.failsafe_mode, w.global.bridges_outages) = (false, false);
            w.cluster.failsafe.remove("pg2");
            w.memory.failsafe.off_since = Some(NOW - Duration::from_secs(3600));
        })
    };
    // The members that a leader without the store asks may have lost the store too.
    let leads = off().peers(&[("pg1", None), ("pg3", Some(HERE))]);
    assert!(!acquires(&leads.because(Rule::RaceFailsafe)));
    let silent = || off().peers(&[("pg3", Some(HERE))]);
    assert!(!acquires(&silent().because(Rule::RaceFailsafe)));
    let switchover = silent().failover(Some("pg1"), Some("pg2"));
    let promised = promised(switchover, "pg3");
    assert!(!acquires(&promised.because(Rule::RaceFailsafe)));

    let free = off().peers(&[("pg1", Some(HERE)), ("pg3", Some(HERE))]);
    assert!(acquires(&free.step()));
    let emptied = silent().with(|w| w.cluster.failsafe.clear());
    assert!(acquires(&emptied.step()));
    let chosen = off().silence().failover(None, Some("pg2"));
    assert!(acquires(&chosen.step()), "an operator's way out");
    // A leader without the store may learn only now that the mode is off.
    let too_early = off().silence().failover(None, Some("pg2")).with(|w| {
        w.memory.failsafe.off_since = Some(NOW - Duration::from_secs(29));
    });
    assert!(!acquires(&too_early.because(Rule::RaceFailsafe)));
}

#[test]
fn failsafe_refused_demotes_and_accepted_does_not() {
    let away = |verdict: Option<FailsafeVerdict>| {
        failsafe(World::of("pg1")).with(|w| {
            w.reachable = false;
            w.lease = Lease::Held {
                until: NOW + Duration::from_secs(10),
                failing_since: Some(NOW - Duration::from_secs(15)),
            };
            w.memory.failsafe = Failsafe {
                verdict,
                ..Failsafe::default()
            };
        })
    };
    assert_eq!(away(None).because(Rule::FailsafeAsk), Step::Wait, "asking");
    let stays = away(Some(FailsafeVerdict::Accepted));
    let decision = stays.decide();
    assert_eq!(decision.step, Step::Wait);
    assert_eq!(
        decision.summary,
        "continue to run as a leader because failsafe mode is enabled and all members are accessible"
    );
    let refused = away(Some(FailsafeVerdict::Refused("pg3: no".into())));
    assert!(matches!(
        refused.because(Rule::FailsafeRefused),
        Step::StartJob(_)
    ));
    // Reads that succeed while renewals fail are no different.
    let seen = away(Some(FailsafeVerdict::Accepted)).with(|w| w.reachable = true);
    assert_eq!(seen.step(), Step::Wait);
    let seen = away(Some(FailsafeVerdict::Refused("no".into()))).with(|w| w.reachable = true);
    assert!(matches!(seen.step(), Step::StartJob(_)));
    let expired = seen.with(|w| w.cluster.leader = None);
    assert!(matches!(expired.step(), Step::StartJob(_)));
}

fn idle_slot(name: &str) -> ReplicationSlot {
    ReplicationSlot {
        name: name.into(),
        kind: SlotKind::Physical,
        active: false,
        restart_lsn: Some(Lsn(1)),
        confirmed_flush_lsn: None,
        has_xmin: false,
        catalog_xmin: None,
        lost: false,
        failover: false,
        synced: false,
    }
}

fn advances(step: Step, name: &str, to: u64) -> bool {
    match step {
        Step::Local(LocalStep::ChangeSlots(changes)) => changes.contains(&SlotChange::Advance {
            name: name.into(),
            to: Lsn(to),
        }),
        _ => false,
    }
}

#[test]
fn failsafe_mode_advances_slots_by_the_responses() {
    let world = failsafe(World::of("pg1")).with(|w| {
        w.global.use_slots = true;
        // pg3 streams from pg2, so its slot here is inactive.
        w.cluster.members[2].data.tags = Tags::from_json(&json!({"replicatefrom": "pg2"}));
        w.last_healthy = Some(w.cluster.clone());
        w.reachable = false;
        w.lease = Lease::Held {
            until: NOW + Duration::from_secs(10),
            failing_since: Some(NOW - Duration::from_secs(15)),
        };
        w.memory.failsafe.verdict = Some(FailsafeVerdict::Accepted);
        w.memory.failsafe.positions = BTreeMap::from([("pg3".into(), Lsn(HERE - 9))]);
        w.wal().slots = Some(vec![idle_slot("pg2"), idle_slot("pg3")]);
    });
    assert!(advances(world.step(), "pg3", HERE - 9));
}

#[test]
fn failsafe_mode_advances_slots_by_the_request() {
    let world = failsafe(World::of("pg2")).with(|w| {
        w.global.use_slots = true;
        w.last_healthy = Some(w.cluster.clone());
        w.reachable = false;
        w.wal().slots = Some(vec![idle_slot("pg1"), idle_slot("pg3")]);
        let leader = FailsafeLeader {
            name: "pg1".into(),
            conn_url: "postgres://pg1:5432/postgres".into(),
            api_url: "http://pg1:8008/patroni".into(),
            slots: Some(BTreeMap::from([("pg3".into(), Lsn(HERE - 7))])),
            ttl: None,
            is_bridging: false,
        };
        w.memory.failsafe.promise = Some(FailsafePromise {
            leader,
            until: NOW + Duration::from_secs(20),
        });
    });
    assert!(advances(world.step(), "pg3", HERE - 7));
    let over = world.with(|w| {
        let promise = w.memory.failsafe.promise.as_mut().expect("a promise");
        promise.until = NOW;
    });
    assert_eq!(over.step(), Step::Wait);
    assert_eq!(over.memory.role, Role::Replica);
}
