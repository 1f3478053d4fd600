//! A new cluster, a new member.

use std::assert_matches;

use primacy_model::{
    Cluster, ControlState, DataDirectory, Initialize, Role, SystemIdentifier, Tags,
};
use serde_json::json;

use crate::bootstrap::state::BootstrapPhase;
use crate::tests::world::{World, leader, system};
use crate::{InitializePrecondition, Job, LocalStep, PendingOperation, Rule, Step, StoreStep};

fn empty(me: &str) -> World {
    World::of(me).stopped(ControlState::ShutDown).with(|w| {
        w.server.data_directory = DataDirectory::Empty;
        w.server.system_identifier = None;
        w.server.control = None;
        w.memory.role = Role::Uninitialized;
        w.memory.joined = false;
    })
}

fn nothing_yet(me: &str) -> World {
    empty(me).with(|w| {
        w.cluster = Cluster::default();
        w.last_healthy = None;
    })
}

#[test]
fn bootstrap_new_is_claimed_by_one_member() {
    assert_eq!(
        nothing_yet("pg1").because(Rule::BootstrapNew),
        Step::Store(StoreStep::ClaimInitialize)
    );
}

#[test]
fn bootstrap_not_allowed_by_the_configuration() {
    let nofailover = nothing_yet("pg1").tags(json!({"nofailover": true}));
    assert_eq!(nofailover.because(Rule::BootstrapNotAllowed), Step::Wait);
    let joiner = nothing_yet("pg1").with(|w| w.local.may_bootstrap = false);
    assert_eq!(joiner.because(Rule::BootstrapNotAllowed), Step::Wait);
}

#[test]
fn bootstrap_wait_for_another_member() {
    let running = nothing_yet("pg1").with(|w| w.cluster.initialize = Initialize::Running);
    assert_eq!(running.because(Rule::BootstrapWait), Step::Wait);
}

#[test]
fn bootstrap_overtaken_by_another_member() {
    let done = |change: fn(&mut World)| {
        World::of("pg1").with(|w| {
            w.memory.bootstrapping = Some(BootstrapPhase::Succeeded);
            w.lease = crate::Lease::None;
            change(w);
        })
    };
    let led = done(|w| w.cluster.leader = Some(leader("pg2")));
    assert_eq!(
        led.because(Rule::BootstrapOvertaken),
        Step::Store(StoreStep::CancelBootstrap)
    );
    for job in [Job::Bootstrap, Job::PostBootstrap] {
        let running = done(|w| w.cluster.leader = Some(leader("pg2"))).job(job);
        assert_eq!(running.because(Rule::BootstrapOvertaken), Step::CancelJob);
    }
    let initialized = done(|w| {
        w.cluster.initialize = Initialize::parse("7710395762296189999");
        w.cluster.leader = None;
    });
    assert_eq!(
        initialized.because(Rule::BootstrapOvertaken),
        Step::Store(StoreStep::CancelBootstrap)
    );
}

#[test]
fn bootstrap_copy_prefers_members_with_the_clonefrom_tag() {
    let source = |world: World| match world.because(Rule::BootstrapCopy) {
        Step::StartJob(Job::CreateReplica {
            source: Some(source),
            reinitialize: false,
            ..
        }) => source.to_string(),
        other => panic!("{other:?}"),
    };
    assert_eq!(source(empty("pg2")), "leader 'pg1'");
    let offered = empty("pg2").with(|w| {
        w.cluster.members[2].data.tags = Tags::from_json(&json!({"clonefrom": true}));
    });
    assert_eq!(source(offered), "replica 'pg3'");
}

/// What an interrupted copy has left is copied again, but it never becomes a new cluster.
#[test]
fn bootstrap_copy_repeats_an_interrupted_copy() {
    let incomplete = |world: World| {
        world.with(|w| w.server.data_directory = DataDirectory::Incomplete("x".into()))
    };
    let copies = |step| matches!(step, Step::StartJob(Job::CreateReplica { .. }));
    assert!(copies(
        incomplete(empty("pg2")).because(Rule::BootstrapCopy)
    ));
    let paused = incomplete(empty("pg2")).with(|w| w.global.pause = true);
    assert_eq!(paused.step(), Step::Wait);
    assert_eq!(incomplete(nothing_yet("pg1")).step(), Step::Wait);
}

#[test]
fn operator_reinitialize_can_require_the_leader_as_source() {
    for (from_leader, expected) in [(true, "leader 'pg1'"), (false, "replica 'pg3'")] {
        let world = World::of("pg2").with(|w| {
            w.cluster.members[2].data.tags = Tags::from_json(&json!({"clonefrom": true}));
            w.memory.operation = Some(PendingOperation::Reinitialize {
                from_leader,
                force: false,
            });
        });
        match world.because(Rule::OperatorReinitialize) {
            Step::StartJob(Job::CreateReplica {
                source: Some(source),
                reinitialize: true,
                basebackup_only,
            }) => assert_eq!(
                (&*source.to_string(), basebackup_only),
                (expected, from_leader)
            ),
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn bootstrap_without_source_uses_methods_with_no_leader() {
    let world = empty("pg2").with(|w| {
        w.cluster.leader = None;
        w.local.replica_methods = vec!["basebackup".into(), "archive".into()];
        w.local.methods_without_source = ["archive".to_owned()].into();
    });
    let step = world.because(Rule::BootstrapWithoutSource);
    assert_matches!(
        step,
        Step::StartJob(Job::CreateReplica { source: None, .. })
    );
}

#[test]
fn bootstrap_publish_writes_the_leader_key_last() {
    let done = |initialize, configured: bool, led: bool| {
        World::of("pg1").with(|w| {
            w.memory.bootstrapping = Some(BootstrapPhase::Succeeded);
            w.lease = crate::Lease::None;
            w.cluster.initialize = initialize;
            if !configured {
                w.cluster.config = None;
            }
            w.cluster.leader = led.then(|| leader("pg2"));
        })
    };
    let step = done(Initialize::Running, false, false).step();
    assert_matches!(
        step,
        Step::Store(StoreStep::WriteInitialize {
            over: InitializePrecondition::OwnClaim,
            ..
        })
    );
    assert_eq!(
        done(Initialize::Done(system()), false, false).step(),
        Step::Store(StoreStep::WriteConfig(None))
    );
    let step = done(Initialize::Done(system()), true, false).step();
    assert_eq!(
        step,
        Step::Store(StoreStep::AcquireLeader { failover: None })
    );
    assert_eq!(
        done(Initialize::Done(system()), true, true).step(),
        Step::Store(StoreStep::CancelBootstrap)
    );
}

#[test]
fn bootstrap_failed_gives_up_the_claim() {
    let failed = World::unlocked("pg1").with(|w| {
        w.memory.bootstrapping = Some(BootstrapPhase::Failed);
        w.cluster.initialize = Initialize::Running;
    });
    assert_eq!(
        failed.because(Rule::BootstrapFailed),
        Step::Store(StoreStep::CancelBootstrap)
    );
    let primary =
        World::unlocked("pg1").with(|w| w.memory.bootstrapping = Some(BootstrapPhase::Pending));
    assert_eq!(primary.step(), Step::StartJob(Job::PostBootstrap));
}

#[test]
fn bootstrap_existing_data_becomes_the_cluster() {
    let adopted = World::unlocked("pg1").with(|w| {
        w.cluster.initialize = Initialize::Absent;
        w.memory.joined = false;
    });
    let step = adopted.because(Rule::BootstrapExistingData);
    assert_matches!(
        step,
        Step::Store(StoreStep::WriteInitialize {
            over: InitializePrecondition::Absent,
            ..
        })
    );
}

/// The data of an interrupted bootstrap only looks like a cluster.
#[test]
fn bootstrap_interrupted_data_is_moved_aside() {
    let restarted = |initialize| {
        World::unlocked("pg1")
            .stopped(ControlState::InProduction)
            .with(|w| {
                w.cluster.initialize = initialize;
                w.server.unfinished_bootstrap = true;
                w.memory.joined = false;
            })
    };
    let other = SystemIdentifier::parse("7710395762296189999").expect("an identifier");
    for initialize in [
        Initialize::Absent,
        Initialize::Running,
        Initialize::Done(other),
    ] {
        let world = restarted(initialize);
        assert_eq!(
            world.because(Rule::BootstrapInterrupted),
            Step::Local(LocalStep::AbandonBootstrap)
        );
    }
    let published = restarted(Initialize::Done(system()));
    assert_eq!(published.step(), Step::Local(LocalStep::ForgetBootstrap));
    let nothing_left = restarted(Initialize::Absent).with(|w| {
        w.server.data_directory = DataDirectory::Empty;
        w.server.system_identifier = None;
    });
    assert_eq!(nothing_left.step(), Step::Local(LocalStep::ForgetBootstrap));
    let paused = restarted(Initialize::Absent).with(|w| w.global.pause = true);
    assert_eq!(paused.step(), Step::Wait);
    let is_pending = restarted(Initialize::Running).with(|w| {
        w.memory.bootstrapping = Some(BootstrapPhase::Pending);
    });
    assert_eq!(is_pending.step(), Step::Store(StoreStep::CancelBootstrap));
}

/// The response to the write of `/initialize` was lost, and the member was demoted. No other member can bootstrap now.
#[test]
fn bootstrap_interrupted_after_publication_is_complete() {
    let worlds = [
        World::unlocked("pg1").stopped(ControlState::ShutDown),
        World::unlocked("pg1"),
    ];
    for world in worlds {
        let world = world.with(|w| w.memory.bootstrapping = Some(BootstrapPhase::Failed));
        assert_eq!(
            world.because(Rule::BootstrapInterrupted),
            Step::Local(LocalStep::ForgetBootstrap)
        );
    }
}

/// Another member may hold a claim that has expired.
#[test]
fn bootstrap_publish_replaces_only_its_own_claim() {
    let done = |initialize| {
        World::of("pg1")
            .with(|w| {
                w.memory.bootstrapping = Some(BootstrapPhase::Succeeded);
                w.lease = crate::Lease::None;
                w.cluster.leader = None;
                w.cluster.initialize = initialize;
            })
            .step()
    };
    assert!(matches!(
        done(Initialize::Running),
        Step::Store(StoreStep::WriteInitialize {
            over: InitializePrecondition::OwnClaim,
            ..
        })
    ));
    assert!(matches!(
        done(Initialize::Absent),
        Step::Store(StoreStep::WriteInitialize {
            over: InitializePrecondition::Absent,
            ..
        })
    ));
}
