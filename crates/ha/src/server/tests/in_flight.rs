//! A job is running.

use std::time::Duration;

use primacy_model::ControlState;

use crate::tests::world::{NOW, POSITION, World};
use crate::{DemotionMode, Job, Lease, PendingOperation, Rule, Step, StopMode, StopReason};

fn recovering(for_seconds: u64) -> World {
    let world = World::of("pg1")
        .stopped(ControlState::InCrashRecovery)
        .job(Job::CrashRecovery)
        .peers(&[("pg2", Some(POSITION.0))]);
    world.with(|w| {
        w.job.as_mut().expect("a job").since = NOW - Duration::from_secs(for_seconds);
    })
}

#[test]
fn start_timeout_ends_a_long_crash_recovery() {
    assert_eq!(recovering(299).step(), Step::Wait);
    assert_eq!(recovering(300).because(Rule::StartTimeout), Step::CancelJob);
    let alone = recovering(300).silence();
    assert_eq!(alone.because(Rule::SwitchoverPeerUnreachable), Step::Wait);
}

#[test]
fn leader_waits_for_its_own_operation() {
    for job in [
        Job::Promote,
        Job::StartPrimary {
            timeout: Duration::from_secs(300),
        },
        Job::Restart {
            upstream: None,
            timeout: Duration::from_secs(300),
        },
    ] {
        assert_eq!(World::of("pg1").job(job).step(), Step::Wait);
    }
}

#[test]
fn operator_reinitialize_by_force_cancels_the_current_operation() {
    let restart = || Job::Restart {
        upstream: None,
        timeout: Duration::from_secs(300),
    };
    let forced = |force| {
        World::of("pg2").job(restart()).with(|w| {
            w.memory.operation = Some(PendingOperation::Reinitialize {
                from_leader: false,
                force,
            });
        })
    };
    assert_eq!(forced(false).step(), Step::Wait);
    assert_eq!(forced(true).step(), Step::CancelJob);
    let cancelled = forced(true).with(|w| w.job.as_mut().expect("a job").cancelling = true);
    assert_eq!(cancelled.step(), Step::Wait);
}

#[test]
fn demotion_modes() {
    use DemotionMode::{DemoteCluster, Graceful, Immediate, ImmediateNoLock, Offline};
    for (mode, stop, releases) in [
        (Graceful, StopMode::Fast, true),
        (Immediate, StopMode::Immediate, true),
        (ImmediateNoLock, StopMode::Immediate, false),
        (Offline, StopMode::Fast, false),
        // The key stays here, unlike with Patroni.
        (DemoteCluster, StopMode::Fast, false),
    ] {
        assert_eq!(
            (mode.stop_mode(), mode.releases()),
            (stop, releases),
            "{mode:?}"
        );
    }
    let graceful = World::of("pg1")
        .failover(Some("pg1"), Some("pg2"))
        .peers(&[("pg2", Some(POSITION.0))]);
    let Step::StartJob(Job::Stop {
        checkpoint, reason, ..
    }) = graceful.step()
    else {
        panic!("no stop")
    };
    assert!(checkpoint && reason == StopReason::Demotion(Graceful));
}

/// The demotion of a leader without the store waits for the running job. Meanwhile, the lease expiry kills the server if necessary.
#[test]
fn demotion_waits_for_the_current_operation() {
    let away = || {
        World::of("pg1").with(|w| {
            w.reachable = false;
            w.lease = Lease::Held {
                until: NOW + Duration::from_secs(2),
                failing_since: Some(NOW - Duration::from_secs(20)),
            };
        })
    };
    assert!(matches!(away().step(), Step::StartJob(Job::Stop { .. })));
    let restart = Job::Restart {
        upstream: None,
        timeout: Duration::from_secs(300),
    };
    let copy = Job::CreateReplica {
        source: None,
        reinitialize: true,
        basebackup_only: false,
    };
    for job in [restart, copy, Job::Promote, Job::PostBootstrap] {
        assert_eq!(away().job(job.clone()).step(), Step::Wait, "{job:?}");
    }
}

#[test]
fn demotion_early_release_asks_only_candidates() {
    let asked = |world: World| {
        let stop = crate::leader::demotion::demote_within(DemotionMode::Graceful, None);
        let Step::StartJob(stop) = stop else { panic!() };
        let mut world = world.job(stop);
        world.job.as_mut().unwrap().final_wal = Some(crate::tests::world::final_wal(POSITION));
        match world.step() {
            Step::AskPeers(members) => members.keys().map(ToString::to_string).collect::<Vec<_>>(),
            step => panic!("{step:?}"),
        }
    };
    let switchover = |candidate| World::of("pg1").failover(Some("pg1"), candidate);
    assert_eq!(asked(switchover(Some("pg3"))), ["pg3"]);
    assert_eq!(asked(switchover(None).sync("pg1", &["pg2"])), ["pg2"]);
    assert_eq!(asked(switchover(None)), ["pg2", "pg3"]);
}

fn copying_from(source: &str) -> World {
    World::of("pg2").job(Job::CreateReplica {
        source: crate::bootstrap::member_source(&crate::tests::world::member(source), false),
        reinitialize: true,
        basebackup_only: false,
    })
}

#[test]
fn operator_reinitialize_by_force_cancels_an_earlier_copy() {
    let mut world = copying_from("pg1");
    world.memory.operation = Some(PendingOperation::Reinitialize {
        from_leader: true,
        force: true,
    });
    assert_eq!(world.because(Rule::OperatorReinitialize), Step::CancelJob);
}

#[test]
fn hang_lost_source_cancels_only_a_stalled_copy_that_has_another_source() {
    let stalled = |source| {
        copying_from(source)
            .with(|w| w.server.probes.stalled_transfer = Some(Duration::from_secs(4)))
    };
    let as_role = |role| stalled("pg3").with(|w| w.cluster.members[2].data.role = Some(role));
    let gone = |w: &mut World| w.cluster.members.truncate(2);
    for world in [
        stalled("pg3").with(gone),
        as_role(primacy_model::Role::Primary),
    ] {
        assert_eq!(world.because(Rule::HangLostSource), Step::CancelJob);
    }
    for world in [
        copying_from("pg3").with(gone),
        stalled("pg1"),
        as_role(primacy_model::Role::Replica),
        stalled("pg3").with(gone).with(|w| w.cluster.leader = None),
    ] {
        assert_eq!(world.step(), Step::Wait);
    }
}

#[test]
fn a_shutdown_waits_for_the_members_that_may_take_over() {
    let named = |world: World, mode| {
        let Step::StartJob(stop) = crate::leader::demotion::demote_within(mode, None) else {
            panic!()
        };
        crate::successors(
            &stop,
            &"pg1".into(),
            &world.cluster,
            &world.global,
            &world.memory,
        )
    };
    let switchover = |candidate| World::of("pg1").failover(Some("pg1"), candidate);
    for (world, expected) in [
        (switchover(Some("pg3")), vec!["pg3".into()]),
        (switchover(None).sync("pg1", &["pg2"]), vec!["pg2".into()]),
        (switchover(None), vec!["pg2".into(), "pg3".into()]),
    ] {
        assert_eq!(named(world, DemotionMode::Graceful), Some(expected));
    }
    assert_eq!(named(World::of("pg1"), DemotionMode::DemoteCluster), None);
}
