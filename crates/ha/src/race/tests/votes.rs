//! pg3 has replaced pg1 in `/sync`, and is lost. pg1 and pg2 need each other's vote.

use std::time::Duration;

use primacy_config::SynchronousMode;
use primacy_model::{Lsn, Role, Tags, Timeline};
use serde_json::json;

use crate::tests::driver::Driver;
use crate::tests::world::{POSITION, POSTMASTER, World, leader, replica_wal};
use crate::{FollowedLeader, PeerReport, RewindState, Rule, Step, StoreStep};

/// The end of a member's WAL: its writer if that is known, its timeline, and its distance from `POSITION`.
type Wal = (Option<&'static str>, u32, u64);

fn race(me: &'static str, mine: Wal, theirs: Wal, is_peer_withdrawn: bool) -> World {
    let other = if me == "pg1" { "pg2" } else { "pg1" };
    let mut world = World::unlocked(me).sync("pg3", &["pg1", "pg2"]);
    world.global.synchronous_mode = SynchronousMode::Quorum;
    world.cluster.sync.quorum = 1;
    world.memory.role = Role::Replica;
    world.server.wal = Some(replica_wal());
    let wal = world.wal();
    (wal.receiver, wal.replay_timeline) = (None, Some(Timeline(mine.1)));
    wal.receive_lsn = Lsn(POSITION.0 + mine.2);
    if mine.0 == Some(me) {
        world.memory.divergence.set_former_primary();
        world
            .memory
            .divergence
            .set_superseded_by(Some("pg3".into()));
    } else {
        world.memory.seal.followed = mine.0.map(|name| FollowedLeader {
            name: name.into(),
            timeline: Timeline(mine.1),
            server: POSTMASTER,
        });
    }
    let report = json!({
        "role": "replica",
        "timeline": theirs.1,
        "xlog": {"received_location": POSITION.0 + theirs.2, "written_by": theirs.0},
    });
    let mut report =
        PeerReport::of(&primacy_model::api::StatusDocument::from_json(&report)).expect("a report");
    report.tags = Tags::from_json(&json!({"nofailover": is_peer_withdrawn}));
    world.peers = Some([(other.into(), Some(report))].into());
    world
}

fn wins(world: &World) -> bool {
    matches!(world.step(), Step::Store(StoreStep::AcquireLeader { .. }))
}

#[test]
fn race_votes_of_a_former_primary_need_proof() {
    for (mine, theirs, expected) in [
        ((Some("pg1"), 2, 0), (Some("pg1"), 2, 0), true),
        // The successor may have confirmed that WAL.
        ((Some("pg1"), 2, 0), (Some("pg1"), 2, 1), false),
        ((Some("pg3"), 3, 0), (Some("pg1"), 2, 1), true),
        ((None, 3, 0), (Some("pg1"), 2, 1), true),
        ((None, 2, 1), (Some("pg1"), 2, 0), false),
        ((Some("pg1"), 2, 1), (None, 2, 0), false),
        ((Some("pg4"), 2, 1), (Some("pg1"), 2, 0), false),
    ] {
        assert_eq!(
            wins(&race("pg2", mine, theirs, true)),
            expected,
            "{mine:?} {theirs:?}"
        );
    }
}

#[test]
fn race_votes_are_refused_between_two_timelines_of_one_number() {
    for (mine, theirs, expected) in [
        (Some("pg4"), Some("pg3"), false),
        (Some("pg3"), Some("pg3"), true),
        (None, Some("pg3"), true),
        (Some("pg3"), None, true),
    ] {
        assert_eq!(
            wins(&race("pg2", (mine, 2, 1), (theirs, 2, 0), false)),
            expected,
            "{mine:?} {theirs:?}"
        );
    }
}

#[test]
fn race_votes_after_a_lost_promotion_need_a_known_writer() {
    for (promoted_from, is_patroni, theirs, expected) in [
        (Some(1), false, (None, 2, 0), false),
        (Some(1), false, (Some("pg3"), 2, 0), true),
        (Some(1), false, (None, 1, 0), true),
        (Some(1), true, (None, 2, 0), true),
        (None, false, (None, 2, 0), true),
    ] {
        let world = race("pg2", (Some("pg3"), 2, 1), theirs, false).with(|w| {
            w.cluster.sync.promoted_from = promoted_from.map(Timeline);
            w.cluster.members[0].data.release = (!is_patroni).then(|| "0.3.0".into());
        });
        assert_eq!(
            wins(&world),
            expected,
            "{promoted_from:?} {is_patroni} {theirs:?}"
        );
    }
}

#[test]
fn race_replaced_primary_wins_with_the_votes_of_its_own_standbys() {
    let former = |theirs| race("pg1", (Some("pg1"), 2, 1), theirs, false);
    for (theirs, expected) in [
        ((Some("pg1"), 2, 0), true),
        ((Some("pg1"), 2, 2), false),
        ((Some("pg3"), 2, 0), false),
        ((None, 2, 0), false),
        ((Some("pg3"), 1, 0), false),
        ((Some("pg1"), 1, 0), false),
        ((Some("pg3"), 3, 0), false),
    ] {
        assert_eq!(wins(&former(theirs)), expected, "{theirs:?}");
    }
    let elected = || former((Some("pg1"), 2, 0));
    elected().because(Rule::RaceReplacedPrimary);
    // The successor was promoted and wrote /history, but no standby has followed it.
    assert!(wins(&elected().with(|w| {
        w.memory
            .divergence
            .set_left_history(Some((Timeline(2), POSITION)))
    })));
    assert!(!wins(
        &elected().with(|w| w.memory.divergence.set(RewindState::Failed))
    ));
    assert!(!wins(&elected().failover(Some("pg1"), None)));
    assert!(!wins(&elected().tags(json!({"nofailover": true}))));
}

#[test]
fn race_votes_forget_the_writer_if_a_new_primary_may_have_the_same_timeline() {
    for (timeline, is_kept) in [(Some(2), true), (Some(1), false), (None, false)] {
        let mut world = World::of("pg2");
        let config = world.cluster.config.as_mut().expect("a configuration");
        config
            .value
            .insert("synchronous_mode".into(), "quorum".into());
        let mut driver = Driver::starting(world);
        driver.rest();
        let writer = Some(("pg1".into(), Timeline(1)));
        assert_eq!(driver.machine.wal_writer(), writer);
        driver
            .server
            .wal
            .as_mut()
            .expect("a server")
            .replay_timeline = Some(Timeline(1));
        driver.server.wal.as_mut().expect("a server").receiver = None;
        driver.cluster.leader = Some(leader("pg3"));
        let successor = &mut driver.cluster.members[2].data;
        (successor.role, successor.timeline) = (Some(Role::Primary), timeline.map(Timeline));
        driver.pass_time(Duration::from_secs(11), |_| false);
        assert_eq!(driver.machine.wal_writer(), writer.filter(|_| is_kept));
    }
}
