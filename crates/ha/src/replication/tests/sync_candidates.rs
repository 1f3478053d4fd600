//! The choice, order, and number of synchronous standbys, also in quorum mode.

use primacy_config::SynchronousMode;
use primacy_model::{Lsn, Tags};
use serde_json::{Value, json};

use crate::tests::world::{POSITION, World, member};
use crate::{LocalStep, Rule, Step, StoreStep};

/// Builds a primary without synchronous standbys, from which members with these tags stream.
fn streaming(members: &[(&str, Value)]) -> World {
    let senders: Vec<(&str, &str)> = members.iter().map(|(name, _)| (*name, "async")).collect();
    World::of("pg1")
        .sync("pg1", &[])
        .with(|w| {
            w.cluster.members.truncate(1);
            for (name, tags) in members {
                let mut member = member(name);
                member.data.tags = Tags::from_json(tags);
                w.cluster.members.push(member);
            }
        })
        .names("", &senders)
}

/// Returns the new `synchronous_standby_names`.
fn chosen(world: &World) -> String {
    match world.step() {
        Step::Local(LocalStep::SetSynchronousStandbyNames(Some(names))) => names,
        Step::Wait => String::new(),
        other => panic!("{other:?}"),
    }
}

fn count(mut world: World, count: u32) -> World {
    world.global.synchronous_node_count = count;
    world
}

#[test]
fn sync_candidates_are_ordered_by_sync_priority() {
    let world = streaming(&[
        ("pg2", json!({})),
        ("pg3", json!({"sync_priority": 7})),
        ("pg4", json!({"sync_priority": 3})),
    ]);
    assert_eq!(chosen(&world), "pg3");
    assert_eq!(chosen(&count(world, 2)), "2 (pg3,pg4)");
}

#[test]
fn sync_candidates_that_are_synchronous_are_preferred() {
    for (state, preferred) in [
        ("sync", "pg3"),
        ("quorum", "pg3"),
        ("potential", "pg3"),
        ("async", "pg2"),
    ] {
        let mut world = streaming(&[("pg2", json!({})), ("pg3", json!({}))]);
        world.wal().senders[0].flush_lsn = Some(Lsn(POSITION.0 + 100));
        world.wal().senders[1].sync_state = state.into();
        assert_eq!(chosen(&world), preferred, "pg3 is {state} and behind");
    }
    let mut world = streaming(&[("pg2", json!({})), ("pg3", json!({"sync_priority": 2}))]);
    world.wal().senders[0].sync_state = "sync".into();
    assert_eq!(
        chosen(&world),
        "pg3",
        "a priority is stronger than the present state"
    );
}

#[test]
fn sync_candidates_with_nofailover_come_last() {
    let nofailover = json!({"nofailover": true, "sync_priority": 9});
    let world = streaming(&[("pg2", nofailover), ("pg3", json!({}))]);
    assert_eq!(chosen(&world), "pg3");
    assert_eq!(chosen(&count(world, 2)), "2 (pg2,pg3)");
}

#[test]
fn sync_candidates_are_compared_by_the_position_that_commits_need() {
    for (commit, expected) in [
        ("remote_apply", "pg2"),
        ("remote_write", "pg3"),
        ("on", "pg4"),
        ("local", "pg4"),
    ] {
        let mut world = streaming(&[("pg2", json!({})), ("pg3", json!({})), ("pg4", json!({}))]);
        let ahead = Some(Lsn(POSITION.0 + 100));
        let wal = world.wal();
        wal.synchronous_commit = commit.into();
        wal.senders[0].replay_lsn = ahead;
        wal.senders[1].write_lsn = ahead;
        wal.senders[2].flush_lsn = ahead;
        assert_eq!(chosen(&world), expected, "synchronous_commit = {commit}");
    }
    let mut world = streaming(&[("pg2", json!({}))]);
    world.wal().senders[0].flush_lsn = None;
    assert_eq!(
        chosen(&world),
        "",
        "a receiver that reports no position, as pg_receivewal"
    );
}

#[test]
fn sync_candidates_must_stream() {
    let mut backup = streaming(&[("pg2", json!({}))]);
    backup.wal().senders[0].state = "backup".into();
    assert_eq!(chosen(&backup), "");
    let mut stranger = streaming(&[("pg2", json!({}))]);
    stranger.wal().senders[0].application_name = "pg_receivewal".into();
    assert_eq!(chosen(&stranger), "");
    let mut otherwise_spelled = streaming(&[("pg2", json!({}))]);
    otherwise_spelled.wal().senders[0].application_name = "PG2".into();
    assert_eq!(
        chosen(&otherwise_spelled),
        "pg2",
        "PostgreSQL ignores case here"
    );
}

#[test]
fn sync_candidates_exclude_cascading_members() {
    let follows = |name: &str| json!({ "replicatefrom": name });
    for (tags, expected) in [
        // Directly, and through another one that does not stream from here.
        ([json!({}), follows("pg2"), follows("pg3")], "pg2"),
        // The configured upstream is missing or ineligible, and the member streams from the primary.
        ([json!({}), follows("gone"), follows("pg2")], "2 (pg2,pg3)"),
        (
            [json!({"nosync": true}), follows("pg2"), json!({})],
            "2 (pg3,pg4)",
        ),
        // A member that names itself does not cascade.
        (
            [follows("pg2"), follows("pg2"), json!({"nosync": true})],
            "pg2",
        ),
        // In a circle.
        (
            [json!({"nosync": true}), follows("pg4"), follows("pg3")],
            "",
        ),
    ] {
        let [pg2, pg3, pg4] = tags.clone();
        let world = streaming(&[("pg2", pg2), ("pg3", pg3), ("pg4", pg4)]);
        assert_eq!(chosen(&count(world, 2)), expected, "{tags:?}");
    }
    let world = streaming(&[("pg2", json!({})), ("pg3", follows("pg4"))]).with(|w| {
        let mut between = member("pg4");
        between.data.tags = Tags::from_json(&follows("pg2"));
        w.cluster.members.push(between);
    });
    assert_eq!(
        chosen(&count(world, 2)),
        "pg2",
        "pg3 follows pg2 through pg4"
    );
}

#[test]
fn sync_candidates_lag_behind_the_primary_if_there_is_one() {
    let behind = |bytes: u64| {
        let mut world = streaming(&[("pg2", json!({}))]);
        world.global.maximum_lag_on_syncnode = Some(100);
        world.wal().senders[0].flush_lsn = Some(Lsn(POSITION.0 - bytes));
        world
    };
    assert_eq!(chosen(&behind(100)), "pg2");
    assert_eq!(chosen(&behind(101)), "");
}

#[test]
fn sync_candidates_lag_behind_the_best_if_there_are_several() {
    let mut world = streaming(&[("pg2", json!({})), ("pg3", json!({}))]);
    world.global.maximum_lag_on_syncnode = Some(100);
    for sender in &mut world.wal().senders {
        sender.flush_lsn = Some(Lsn(POSITION.0 - 1000));
    }
    assert_eq!(
        chosen(&count(world, 2)),
        "2 (pg2,pg3)",
        "far behind the primary, but together"
    );
}

#[test]
fn sync_remove_a_standby_that_falls_behind() {
    let mut world = World::of("pg1")
        .sync("pg1", &["pg2"])
        .names("pg2", &[("pg2", "sync"), ("pg3", "async")]);
    world.global.maximum_lag_on_syncnode = Some(100);
    world.wal().senders[0].flush_lsn = Some(Lsn(POSITION.0 - 101));
    match world.because(Rule::SyncRemove) {
        Step::Store(StoreStep::WriteSync(sync)) => assert!(sync.standbys.is_empty(), "{sync:?}"),
        other => panic!("{other:?}"),
    }
}

#[test]
fn sync_strict_needs_at_least_one_standby() {
    let none = count(streaming(&[("pg2", json!({}))]), 0);
    assert_eq!(chosen(&none), "");
    let strict = none.with(|w| w.global.synchronous_mode_strict = true);
    assert_eq!(chosen(&strict), "pg2");
}

#[test]
fn sync_quorum_candidates() {
    let world = |members: &[(&str, Value)]| {
        streaming(members).with(|w| w.global.synchronous_mode = SynchronousMode::Quorum)
    };
    let all = world(&[("pg2", json!({})), ("pg3", json!({})), ("pg4", json!({}))]);
    assert_eq!(chosen(&all), "ANY 1 (pg2,pg3,pg4)");
    let nofailover = json!({"nofailover": true});
    let enough = world(&[
        ("pg2", nofailover.clone()),
        ("pg3", json!({})),
        ("pg4", json!({})),
    ]);
    assert_eq!(chosen(&enough), "ANY 1 (pg3,pg4)");
    let too_few = count(world(&[("pg2", nofailover), ("pg3", json!({}))]), 2);
    assert_eq!(chosen(&too_few), "ANY 2 (pg2,pg3)");
    let nosync = world(&[("pg2", json!({"nosync": true})), ("pg3", json!({}))]);
    assert_eq!(chosen(&nosync), "ANY 1 (pg3)");
}

/// The resolver assumes that confirmed standbys are active. The confirmation of `pg3` must not count for `pg2`, which may lack earlier
/// commits.
#[test]
fn sync_quorum_counts_only_wanted_standbys() {
    let world = |without_pg3: bool| {
        World::of("pg1")
            .sync("pg1", &["pg4"])
            .names("ANY 1 (pg2,pg3)", &[("pg2", "quorum"), ("pg3", "quorum")])
            .with(|w| {
                w.global.synchronous_mode = SynchronousMode::Quorum;
                w.cluster.sync.quorum = 1;
                w.cluster.sync.standbys.clear();
                w.memory.sync.confirmed = ["pg3".into()].into();
                if without_pg3 {
                    w.cluster.members[2].data.tags = Tags::from_json(&json!({"nosync": true}));
                }
            })
    };
    let publishes = |world: World| matches!(world.step(), Step::Store(StoreStep::WriteSync(_)));
    assert!(publishes(world(false)));
    assert!(!publishes(world(true)), "{:?}", world(true).decide());
}
