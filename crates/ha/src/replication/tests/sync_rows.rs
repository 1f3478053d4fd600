//! Synchronous replication: steady states, strict mode, and the removal of standbys.

use primacy_config::SynchronousMode;
use primacy_model::{MemberName, Role, Tags, Version};
use serde_json::json;

use crate::tests::world::{NOW, World, held, leader};
use crate::{Job, LocalStep, PendingOperation, Rule, Shutdown, Step, StoreStep};

const PLACEHOLDER: &str = "__patroni_strict_sync_replica_placeholder__";

fn names(step: Step) -> String {
    match step {
        Step::Local(LocalStep::SetSynchronousStandbyNames(Some(names))) => names,
        other => panic!("{other:?}"),
    }
}

fn strict(world: World) -> World {
    world.with(|w| w.global.synchronous_mode_strict = true)
}

fn quorum(world: World, quorum: u32) -> World {
    world.with(|w| {
        w.global.synchronous_mode = SynchronousMode::Quorum;
        w.cluster.sync.quorum = quorum;
    })
}

#[test]
fn sync_writes_are_conditional() {
    let worlds = [
        World::of("pg1").sync("pg3", &["pg2"]),
        World::of("pg1").sync("pg1", &["pg2"]).names("pg2", &[]),
        quorum(World::of("pg1").sync("pg1", &["pg2", "pg3"]), 1).names("ANY 1 (pg2,pg3)", &[]),
    ];
    for world in worlds {
        match world.step() {
            Step::Store(StoreStep::WriteSync(sync)) => assert_eq!(sync.version, Some(Version(5))),
            other => panic!("{other:?}"),
        }
    }
    let off = World::of("pg1").sync("pg1", &["pg2"]);
    let off = off.with(|w| w.global.synchronous_mode = SynchronousMode::Off);
    assert_eq!(off.step(), Step::Store(StoreStep::DeleteSync(Version(5))));
}

/// The mode was switched off while no member led. If it is switched on again, a stale `/sync` would determine the candidates.
#[test]
fn sync_off_deletes_sync_before_a_promotion() {
    let winner = World::of("pg2").sync("pg1", &["pg2", "pg3"]).with(|w| {
        w.global.synchronous_mode = SynchronousMode::Off;
        w.cluster.leader = Some(leader("pg2"));
        w.lease = held();
        w.memory.role = Role::Replica;
    });
    let step = winner.because(Rule::SyncOff);
    assert_eq!(step, Step::Store(StoreStep::DeleteSync(Version(5))));
}

#[test]
fn sync_off_keeps_the_names_of_the_user() {
    let world = World::of("pg1")
        .names("audit", &[("pg2", "async")])
        .with(|w| w.memory.sync.managed = None);
    assert_eq!(world.step(), Step::Wait);
}

#[test]
fn sync_is_changed_only_by_the_primary() {
    let world = World::of("pg2").sync("pg1", &[]);
    assert_eq!(world.step(), Step::Wait);
}

#[test]
fn sync_names_are_cleared_without_a_standby() {
    for found in ["pg2", "ANY 1 (pg2,pg3)", PLACEHOLDER] {
        let world = World::of("pg1").sync("pg1", &[]).names(found, &[]);
        assert_eq!(names(world.because(Rule::SyncNames)), "", "{found}");
    }
}

#[test]
fn sync_strict_ignores_receivers_that_are_not_members() {
    let receivers = [("pg_receivewal", "async"), ("pg2", "async")];
    let world = strict(World::of("pg1").sync("pg1", &[]).names("", &receivers)).with(|w| {
        w.cluster.members[1].data.tags = Tags::from_json(&json!({"nosync": true}));
    });
    assert_eq!(names(world.because(Rule::SyncStrict)), PLACEHOLDER);
    let quorum = quorum(world, 0);
    assert_eq!(names(quorum.because(Rule::SyncStrict)), PLACEHOLDER);
}

#[test]
fn sync_strict_placeholder_is_replaced_by_a_standby() {
    let returned = |names: &str, state: &str| {
        strict(
            World::of("pg1")
                .sync("pg1", &[])
                .names(names, &[("pg2", state)]),
        )
    };
    assert_eq!(names(returned(PLACEHOLDER, "async").step()), "pg2");
    assert!(
        matches!(returned("pg2", "sync").step(), Step::WaitUntil(_)),
        "not confirmed yet"
    );
    let ours = quorum(returned(PLACEHOLDER, "async"), 0);
    assert_eq!(names(ours.step()), "ANY 1 (pg2)");
}

#[test]
fn sync_strict_accepts_a_returning_member_of_sync_at_once() {
    let world = World::of("pg1")
        .sync("pg1", &["pg2"])
        .names("pg2", &[("pg2", "sync")]);
    assert_eq!(strict(world).step(), Step::Wait);
}

/// The standby may accept connections only after a commit that waits for it.
#[test]
fn sync_strict_uses_a_starting_standby_if_there_is_no_other() {
    let with_senders = |senders: &[(&str, &str)]| {
        let world = World::of("pg1")
            .sync("pg1", &[])
            .names(PLACEHOLDER, senders);
        world.with(|w| w.cluster.members[1].data.state = Some(primacy_model::State::Starting))
    };
    let (alone, both) = ([("pg2", "async")], [("pg2", "async"), ("pg3", "async")]);
    assert_eq!(names(strict(with_senders(&alone)).step()), "pg2");
    assert_eq!(names(strict(with_senders(&both)).step()), "pg3");
    assert_eq!(names(with_senders(&alone).step()), "");
}

#[test]
fn sync_strict_in_quorum_mode() {
    for (voters, quorum_of, expected) in [
        (&["pg2", "pg3"][..], 1, "ANY 1 (pg2,pg3)"),
        (&["pg2", "pg3"], 0, "ANY 2 (pg2,pg3)"),
        (&["pg2"], 0, "ANY 1 (pg2)"),
        (&[], 0, PLACEHOLDER),
    ] {
        let world = strict(World::of("pg1").sync("pg1", voters).names("", &[]));
        let step = quorum(world, quorum_of).because(Rule::SyncStrict);
        assert_eq!(names(step), expected, "{voters:?} {quorum_of}");
    }
}

#[test]
fn sync_before_promotion_in_strict_mode() {
    let world = strict(World::of("pg2").sync("pg2", &[])).with(|w| {
        w.cluster.leader = Some(leader("pg2"));
        w.lease = held();
    });
    assert_eq!(names(world.because(Rule::SyncBeforePromotion)), PLACEHOLDER);
}

#[test]
fn sync_leave_is_not_needed_by_other_members() {
    let restart = |world: World| {
        world.with(|w| w.memory.operation = Some(PendingOperation::Restart { timeout: None }))
    };
    let worlds = [
        ("asynchronous", World::of("pg3").sync("pg1", &["pg2"])),
        (
            "the leader",
            World::of("pg1")
                .sync("pg1", &["pg2"])
                .names("pg2", &[("pg2", "sync")]),
        ),
        (
            "synchronous mode is off",
            World::of("pg2")
                .sync("pg1", &["pg2"])
                .with(|w| w.global.synchronous_mode = SynchronousMode::Off),
        ),
    ];
    for (what, world) in worlds {
        let step = restart(world).step();
        assert!(
            matches!(step, Step::StartJob(Job::Restart { .. })),
            "{what}: {step:?}"
        );
    }
}

#[test]
fn sync_leave_before_the_agent_shuts_down() {
    let ending = || {
        World::of("pg2").sync("pg1", &["pg2"]).with(|w| {
            w.memory.shutdown = Some(Shutdown {
                since: NOW,
                leave_server: None,
                has_stopped: false,
                final_wal: None,
                stop_failed: false,
            })
        })
    };
    assert_eq!(ending().because(Rule::SyncLeave), Step::WithdrawFromSync);
    assert_eq!(
        quorum(ending(), 0).because(Rule::SyncLeave),
        Step::WithdrawFromSync
    );
    let released = ending().with(|w| {
        w.memory.sync_withdrawn_at = Some(NOW);
        w.cluster.sync.standbys.clear();
    });
    let stops = |step: &Step| matches!(step, Step::StartJob(Job::Stop { .. }));
    assert!(stops(&released.step()), "{:?}", released.step());
    let no_store = ending().with(|w| w.reachable = false);
    assert!(
        stops(&no_store.step()),
        "nobody could release it: {:?}",
        no_store.step()
    );
    let leaderless = ending().with(|w| w.cluster.leader = None);
    assert!(stops(&leaderless.step()), "{:?}", leaderless.step());
}

#[test]
fn sync_claim_in_quorum_mode() {
    let world = quorum(World::of("pg1"), 0).names("", &[("pg2", "async")]);
    match world.because(Rule::SyncClaim) {
        Step::Store(StoreStep::WriteSync(sync)) => {
            assert_eq!(sync.leader, Some("pg1".into()));
            assert!(sync.standbys.is_empty() && sync.quorum == 0, "{sync:?}");
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn sync_quorum_changes_the_form_of_the_names() {
    let world = quorum(
        World::of("pg1")
            .sync("pg1", &["pg2"])
            .names("pg2", &[("pg2", "sync")])
            .with(|w| {
                w.cluster.members.truncate(2);
            }),
        0,
    );
    assert_eq!(names(world.because(Rule::SyncQuorum)), "ANY 1 (pg2)");
}

#[test]
fn sync_quorum_keeps_the_voters_after_a_failover() {
    // pg1 led before; pg2 was promoted by the vote of one of two.
    let world = World::of("pg2").sync("pg1", &["pg2", "pg3"]).with(|w| {
        let primary = World::of("pg1").server;
        w.server = primary;
        w.cluster.leader = Some(leader("pg2"));
        w.lease = held();
        w.memory.role = Role::Primary;
    });
    let world = quorum(world, 1).names("ANY 1 (pg1,pg3)", &[("pg3", "quorum")]);
    match world.because(Rule::SyncQuorum) {
        Step::Store(StoreStep::WriteSync(sync)) => {
            assert_eq!(sync.leader, Some("pg2".into()));
            assert_eq!(sync.standbys, ["pg1", "pg3"].map(MemberName::from));
            assert_eq!(sync.quorum, 1);
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn sync_before_promotion_counts_the_standbys_to_wait_for() {
    // |M| - q - 1, plus one if the new leader is not in /sync, and at least one in strict mode.
    for (me, voters, quorum_of, is_strict, expected) in [
        ("pg2", &["pg2", "pg3"][..], 1, false, "ANY 1 (pg1,pg3)"),
        ("pg2", &["pg2", "pg3"], 0, false, "ANY 2 (pg1,pg3)"),
        ("pg2", &["pg2", "pg3"], 2, false, ""),
        ("pg2", &["pg2", "pg3"], 2, true, "ANY 1 (pg1,pg3)"),
        ("pg2", &["pg3"], 0, false, "ANY 2 (pg1,pg3)"),
        ("pg2", &["pg3"], 1, false, "ANY 1 (pg1,pg3)"),
    ] {
        let world = World::of(me).sync("pg1", voters).with(|w| {
            w.cluster.leader = Some(leader("pg2"));
            w.lease = held();
            w.memory.race.sync_version = w.cluster.sync.version;
            w.memory.role = Role::Replica;
            w.global.synchronous_mode_strict = is_strict;
        });
        let world = quorum(world, quorum_of);
        // The leader in /sync may win without votes, so it must no longer be the former primary.
        let Step::Store(StoreStep::WriteSync(sync)) = world.because(Rule::SyncBeforePromotion)
        else {
            panic!("{:?}", world.step());
        };
        assert_eq!(sync.leader, Some(me.into()));
        assert_eq!(sync.quorum, quorum_of);
        let step = world
            .with(|w| w.cluster.sync = sync)
            .because(Rule::SyncBeforePromotion);
        assert_eq!(
            names(step),
            expected,
            "{voters:?} {quorum_of} strict {is_strict}"
        );
    }
}
