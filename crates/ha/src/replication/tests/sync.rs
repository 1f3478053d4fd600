//! The order of changes to `synchronous_standby_names` and `/sync`.

use primacy_config::SynchronousMode;
use primacy_model::{MemberName, Role, State};
use serde_json::json;

use crate::tests::world::{NOW, World, leader};
use crate::{BackgroundStep, Job, LocalStep, Rule, Step, StoreStep};

fn writes_sync(step: Step) -> (String, Vec<String>, u32) {
    match step {
        Step::Store(StoreStep::WriteSync(sync)) => (
            sync.leader.map(|name| name.to_string()).unwrap_or_default(),
            sync.standbys.iter().map(ToString::to_string).collect(),
            sync.quorum,
        ),
        other => panic!("{other:?}"),
    }
}

fn sets_names(step: Step) -> String {
    match step {
        Step::Local(LocalStep::SetSynchronousStandbyNames(Some(names))) => names,
        other => panic!("{other:?}"),
    }
}

fn confirmed(world: World, names: &[&str]) -> World {
    world.with(|w| {
        w.memory.sync.confirmed = names.iter().map(|name| MemberName::from(*name)).collect()
    })
}

#[test]
fn sync_claim_comes_first() {
    let world = World::of("pg1").with(|w| w.global.synchronous_mode = SynchronousMode::On);
    assert_eq!(
        writes_sync(world.because(Rule::SyncClaim)),
        ("pg1".into(), vec![], 0)
    );
    let other = World::of("pg1").sync("pg3", &["pg2"]);
    assert_eq!(writes_sync(other.step()), ("pg1".into(), vec![], 0));
}

#[test]
fn sync_names_come_before_sync_when_a_standby_is_added() {
    let streaming = [("pg2", "async")];
    let found = World::of("pg1").sync("pg1", &[]).names("", &streaming);
    assert_eq!(sets_names(found.because(Rule::SyncNames)), "pg2");

    let listed = World::of("pg1")
        .sync("pg1", &[])
        .names("pg2", &[("pg2", "sync")]);
    assert!(
        matches!(listed.step(), Step::WaitUntil(_)),
        "not confirmed yet"
    );

    let listed = World::of("pg1")
        .sync("pg1", &[])
        .names("pg2", &[("pg2", "sync")]);
    let step = confirmed(listed, &["pg2"]).because(Rule::SyncConfirmed);
    assert_eq!(writes_sync(step), ("pg1".into(), vec!["pg2".into()], 0));
}

#[test]
fn sync_remove_comes_before_the_names() {
    let gone = World::of("pg1")
        .sync("pg1", &["pg2"])
        .names("pg2", &[("pg3", "async")]);
    assert_eq!(
        writes_sync(gone.because(Rule::SyncRemove)),
        ("pg1".into(), vec![], 0)
    );
    let removed = World::of("pg1")
        .sync("pg1", &[])
        .names("pg2", &[("pg3", "async")]);
    assert_eq!(sets_names(removed.step()), "pg3");
    let nobody = World::of("pg1").sync("pg1", &[]).names("pg2", &[]);
    assert_eq!(sets_names(nobody.step()), "");
}

#[test]
fn sync_at_rest() {
    let world = World::of("pg1")
        .sync("pg1", &["pg2"])
        .names("pg2", &[("pg2", "sync"), ("pg3", "async")]);
    assert_eq!(world.step(), Step::Wait);
}

#[test]
fn sync_remove_a_standby_that_the_names_lack() {
    // The parameter was reset outside the agent.
    let world = World::of("pg1")
        .sync("pg1", &["pg2"])
        .names("", &[("pg2", "async")]);
    assert_eq!(writes_sync(world.step()), ("pg1".into(), vec![], 0));
}

#[test]
fn sync_candidates_that_are_excluded() {
    let refused = [
        json!({"nosync": true}),
        json!({"sync_priority": 0}),
        json!({"replicatefrom": "pg3"}),
    ];
    for tags in refused {
        let world = World::of("pg1")
            .sync("pg1", &[])
            .names("pg3", &[("pg2", "async"), ("pg3", "sync")])
            .with(|w| {
                w.cluster.members[1].data.tags = primacy_model::Tags::from_json(&tags);
                w.global.synchronous_node_count = 2;
            });
        let step = confirmed(world, &["pg3"]).step();
        assert_eq!(writes_sync(step).1, ["pg3"], "{tags}");
    }
    let starting = World::of("pg1")
        .sync("pg1", &[])
        .names("", &[("pg2", "async")]);
    let starting = starting.with(|w| w.cluster.members[1].data.state = Some(State::Starting));
    assert_eq!(starting.step(), Step::Wait);
}

#[test]
fn sync_candidates_are_limited_by_maximum_lag_on_syncnode() {
    let world = World::of("pg1")
        .sync("pg1", &[])
        .names("", &[("pg2", "async"), ("pg3", "async")])
        .with(|w| {
            w.global.maximum_lag_on_syncnode = Some(100);
            w.wal().senders[0].flush_lsn = Some(primacy_model::Lsn(1));
        });
    assert_eq!(sets_names(world.step()), "pg3");
}

#[test]
fn sync_names_of_several_standbys() {
    let world = World::of("pg1")
        .sync("pg1", &[])
        .names("", &[("pg2", "async"), ("pg3", "async")]);
    let world = world.with(|w| w.global.synchronous_node_count = 2);
    assert_eq!(sets_names(world.step()), "2 (pg2,pg3)");
}

#[test]
fn sync_strict_commits_wait_for_a_placeholder() {
    let strict = |voters: &[&str], names: &str| {
        World::of("pg1")
            .sync("pg1", voters)
            .names(names, &[])
            .with(|w| w.global.synchronous_mode_strict = true)
    };
    let placeholder = "__patroni_strict_sync_replica_placeholder__";
    assert_eq!(
        sets_names(strict(&[], "").because(Rule::SyncStrict)),
        placeholder
    );
    // /sync is left alone: the last standby may still be promoted.
    assert_eq!(sets_names(strict(&["pg2"], "").step()), "pg2");
    assert_eq!(strict(&["pg2"], "pg2").step(), Step::Wait);
}

#[test]
fn sync_off_deletes_sync_before_the_names() {
    let off = World::of("pg1")
        .sync("pg1", &["pg2"])
        .names("pg2", &[("pg2", "sync")]);
    let off = off.with(|w| w.global.synchronous_mode = SynchronousMode::Off);
    assert!(matches!(off.step(), Step::Store(StoreStep::DeleteSync(_))));
    let then = World::of("pg1").names("pg2", &[("pg2", "sync")]);
    assert_eq!(
        then.step(),
        Step::Local(LocalStep::SetSynchronousStandbyNames(None))
    );
}

#[test]
fn sync_before_promotion_keeps_the_other_members() {
    let winner = || {
        World::of("pg2").sync("pg1", &["pg2", "pg3"]).with(|w| {
            w.cluster.leader = Some(leader("pg2"));
            w.lease = crate::tests::world::held();
        })
    };
    let step = winner().because(Rule::SyncBeforePromotion);
    assert_eq!(
        writes_sync(step),
        ("pg2".into(), vec!["pg1".into(), "pg3".into()], 0)
    );
    let published = winner().with(|w| {
        w.cluster.sync.leader = Some("pg2".into());
        w.cluster.sync.standbys = vec!["pg3".into()];
    });
    assert_eq!(sets_names(published.step()), "pg3");
    let ready = winner().with(|w| {
        w.cluster.sync.leader = Some("pg2".into());
        w.cluster.sync.standbys = vec!["pg3".into()];
        w.memory.sync.effective_names = Some("pg3".into());
    });
    assert_eq!(ready.step(), Step::StartJob(Job::Promote));
}

#[test]
fn sync_leave_before_a_restart() {
    let asked = || {
        World::of("pg2").sync("pg1", &["pg2"]).with(|w| {
            w.memory.operation = Some(crate::PendingOperation::Restart { timeout: None });
        })
    };
    assert_eq!(asked().because(Rule::SyncLeave), Step::WithdrawFromSync);
    let waiting = asked().with(|w| w.memory.sync_withdrawn_at = Some(NOW));
    assert!(matches!(waiting.step(), Step::WaitUntil(_)));
    let released = asked().with(|w| {
        w.memory.sync_withdrawn_at = Some(NOW);
        w.cluster.sync.standbys.clear();
    });
    assert!(matches!(
        released.step(),
        Step::StartJob(Job::Restart {
            upstream: Some(_),
            ..
        })
    ));
    let long_enough = std::time::Duration::from_secs(20);
    let ignored = asked().with(|w| w.memory.sync_withdrawn_at = Some(NOW - long_enough));
    assert!(matches!(
        ignored.step(),
        Step::StartJob(Job::Restart { .. })
    ));
}

#[test]
fn sync_quorum_takes_the_first_transition() {
    let quorum = |world: World| world.with(|w| w.global.synchronous_mode = SynchronousMode::Quorum);
    let begin = quorum(
        World::of("pg1")
            .sync("pg1", &[])
            .names("", &[("pg2", "async"), ("pg3", "async")]),
    );
    assert_eq!(
        sets_names(begin.because(Rule::SyncQuorum)),
        "ANY 1 (pg2,pg3)"
    );
    let listed = World::of("pg1")
        .sync("pg1", &[])
        .names("ANY 1 (pg2,pg3)", &[("pg2", "quorum"), ("pg3", "quorum")]);
    let step = confirmed(quorum(listed), &["pg2", "pg3"]).step();
    assert_eq!(
        writes_sync(step),
        ("pg1".into(), vec!["pg2".into(), "pg3".into()], 1)
    );
}

#[test]
fn sync_before_promotion_in_quorum_mode() {
    let winner = World::of("pg2").sync("pg1", &["pg2", "pg3"]).with(|w| {
        w.global.synchronous_mode = SynchronousMode::Quorum;
        w.cluster.sync.quorum = 1;
        w.cluster.leader = Some(leader("pg2"));
        w.lease = crate::tests::world::held();
        w.memory.race.sync_version = w.cluster.sync.version;
        w.memory.role = Role::Replica;
    });
    let (name, standbys, quorum) = writes_sync(winner.because(Rule::SyncBeforePromotion));
    assert_eq!((name.as_str(), quorum), ("pg2", 1));
    assert_eq!(standbys, ["pg1", "pg3"]);
    let published = winner.with(|w| {
        w.cluster.sync.leader = Some("pg2".into());
        w.cluster.sync.standbys = ["pg1", "pg3"].map(Into::into).into();
    });
    let step = published.because(Rule::SyncBeforePromotion);
    assert_eq!(sets_names(step), "ANY 1 (pg1,pg3)");
}

/// The mode was switched from `quorum` to `on`: one standby of two had to confirm each commit, so neither of them alone
/// may be promoted before it has confirmed all of them.
#[test]
fn sync_remove_voters_when_quorum_mode_ends() {
    let switched = |names: &str, state: &str| {
        World::of("pg1")
            .sync("pg1", &["pg2", "pg3"])
            .names(names, &[("pg2", state), ("pg3", state)])
            .with(|w| {
                w.global.synchronous_node_count = 2;
                w.cluster.sync.quorum = 1;
            })
    };
    for (names, state) in [("ANY 1 (pg2,pg3)", "quorum"), ("2 (pg2,pg3)", "sync")] {
        let world = confirmed(switched(names, state), &["pg2", "pg3"]);
        let step = world.because(Rule::SyncRemove);
        assert_eq!(writes_sync(step), ("pg1".into(), vec![], 0), "{names}");
    }
}

#[test]
fn sync_before_promotion_removes_voters_of_a_quorum() {
    let winner = World::of("pg2").sync("pg1", &["pg2", "pg3"]).with(|w| {
        w.cluster.sync.quorum = 1;
        w.cluster.leader = Some(leader("pg2"));
        w.lease = crate::tests::world::held();
        w.memory.race.sync_version = w.cluster.sync.version;
        w.memory.role = Role::Replica;
    });
    assert_eq!(
        writes_sync(winner.because(Rule::SyncBeforePromotion)),
        ("pg2".into(), vec![], 0)
    );
}

/// The switch from `on` to `quorum` removes no standby, because each synchronous standby has every commit.
#[test]
fn sync_quorum_keeps_the_synchronous_standbys() {
    let world = World::of("pg1")
        .sync("pg1", &["pg2"])
        .names("pg2", &[("pg2", "sync"), ("pg3", "async")])
        .with(|w| w.global.synchronous_mode = SynchronousMode::Quorum);
    let step = confirmed(world, &["pg2"]).because(Rule::SyncQuorum);
    assert_eq!(
        writes_sync(step),
        ("pg1".into(), vec!["pg2".into(), "pg3".into()], 1)
    );
}

/// Sessions can show names that commits do not use yet, for example if the checkpointer is busy. No rule relies on the names until they are
/// in effect.
#[test]
fn sync_not_in_effect_names_are_set_again() {
    let unsure = |mode, names: &str, state: &str| {
        World::of("pg1")
            .sync("pg1", &["pg2"])
            .names(names, &[("pg2", state)])
            .with(|w| {
                w.global.synchronous_mode = mode;
                w.memory.sync.effective_names = None;
            })
    };
    let quorum = unsure(SynchronousMode::Quorum, "ANY 1 (pg2)", "quorum");
    assert_eq!(
        sets_names(quorum.because(Rule::SyncNotInEffect)),
        "ANY 1 (pg2)"
    );
    let on = unsure(SynchronousMode::On, "pg2", "sync");
    assert_eq!(sets_names(on.because(Rule::SyncNames)), "pg2");
}

/// A configuration file has an error, or the checkpointer is busy: the promotion goes ahead once no other member may take over.
#[test]
fn sync_names_failed_removes_the_standbys_before_a_promotion() {
    for mode in [SynchronousMode::On, SynchronousMode::Quorum] {
        let failed = |ago: u64, standbys: &[&str]| {
            World::of("pg2").sync("pg2", standbys).with(|w| {
                w.global.synchronous_mode = mode;
                w.cluster.leader = Some(leader("pg2"));
                w.lease = crate::tests::world::held();
                w.memory.sync.names_failed_at = Some(NOW - std::time::Duration::from_secs(ago));
            })
        };
        let step = failed(1, &["pg1", "pg3"]).step();
        assert_eq!(writes_sync(step), ("pg2".into(), vec![], 0));
        assert_eq!(failed(1, &[]).step(), Step::StartJob(Job::Promote));
        let later = failed(31, &["pg1"]).step();
        assert!(matches!(
            later,
            Step::Local(LocalStep::SetSynchronousStandbyNames(Some(_)))
        ));

        // Strict mode permits no commits that only one member has.
        let strict = |world: World| world.with(|w| w.global.synchronous_mode_strict = true);
        let release = Step::Store(StoreStep::ReleaseLeader { optime: None });
        assert_eq!(strict(failed(1, &["pg1"])).step(), release);
        let released = strict(failed(1, &["pg1"])).with(|w| {
            w.cluster.leader = None;
            w.lease = crate::Lease::None;
            w.memory.sync.names_prevent_promotion = true;
        });
        assert!(!matches!(
            released.silence().step(),
            Step::Store(StoreStep::AcquireLeader { .. })
        ));
    }
}

#[test]
fn sync_names_failed_does_not_delay_other_duties() {
    let failed = |ago| {
        World::of("pg1")
            .sync("pg1", &[])
            .names("", &[("pg2", "async")])
            .with(|w| {
                w.memory.sync.names_failed_at = Some(NOW - std::time::Duration::from_secs(ago));
                w.memory.promotion.checkpoint_done = None;
                w.wal().checkpoint_timeline = None;
            })
    };
    assert_eq!(
        failed(1).step(),
        Step::Background(BackgroundStep::Checkpoint)
    );
    assert_eq!(sets_names(failed(11).step()), "pg2");
    let rest = failed(1).with(|w| w.memory.promotion.checkpoint_running = true);
    let again = NOW + std::time::Duration::from_secs(9);
    assert_eq!(rest.step(), Step::WaitUntil(again));
}

/// The last standby is stopping: it is no longer a candidate, but it still confirms commits.
#[test]
fn sync_strict_warns_only_if_commits_wait() {
    let warns = |senders: &[(&str, &str)]| {
        let world = World::of("pg1").sync("pg1", &["pg2"]).names("pg2", senders);
        let world = world.with(|w| {
            w.global.synchronous_mode_strict = true;
            w.cluster.members[1].data.state = Some(State::Stopping);
        });
        let decision = world.decide();
        assert_eq!(decision.step, Step::Wait);
        decision
            .log_lines
            .iter()
            .any(|(_, text)| text.ends_with("commits wait"))
    };
    assert!(!warns(&[("pg2", "sync")]));
    assert!(warns(&[]));
}
