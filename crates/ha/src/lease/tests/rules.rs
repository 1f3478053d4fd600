//! The leader lease, and an unreachable store.

use std::time::Duration;

use primacy_model::{ControlState, Role};

use crate::tests::world::{NOW, World, held, leader};
use crate::{Demotion, DemotionMode, Job, Lease, Rule, Shutdown, Step, StopReason};

fn demotes(step: &Step, mode: DemotionMode) -> bool {
    matches!(step, Step::StartJob(Job::Stop { reason: StopReason::Demotion(m), .. }) if *m == mode)
}

fn failing(seconds: u64) -> Lease {
    Lease::Held {
        until: NOW + Duration::from_secs(10),
        failing_since: Some(NOW - Duration::from_secs(seconds)),
    }
}

#[test]
fn lease_store_unreachable_demotes_after_retry_timeout() {
    let away = |lease| {
        World::of("pg1").with(|w| {
            w.reachable = false;
            w.lease = lease;
        })
    };
    assert_eq!(away(held()).step(), Step::Wait);
    assert_eq!(away(failing(9)).step(), Step::Wait);
    assert!(demotes(
        &away(failing(10)).because(Rule::LeaseStoreUnreachable),
        DemotionMode::Offline
    ));
}

#[test]
fn lease_not_renewed_demotes_though_the_store_can_be_read() {
    let world = World::of("pg1").with(|w| w.lease = failing(10));
    assert!(demotes(
        &world.because(Rule::LeaseNotRenewed),
        DemotionMode::Offline
    ));
}

#[test]
fn pause_store_unreachable_demotes_no_primary() {
    let world = World::of("pg1").with(|w| {
        w.reachable = false;
        w.lease = failing(60);
        w.global.pause = true;
    });
    assert_eq!(world.because(Rule::PauseStoreUnreachable), Step::Wait);
}

#[test]
fn replicas_continue_without_the_store() {
    let world = World::of("pg2").with(|w| w.reachable = false);
    assert_eq!(world.step(), Step::Wait);
}

#[test]
fn lease_store_unreachable_when_an_agent_starts() {
    let beginning = |seconds| {
        World::of("pg1").with(|w| {
            w.reachable = false;
            w.lease = Lease::None;
            w.memory.store_seen = false;
            w.memory.began = NOW - Duration::from_secs(seconds);
        })
    };
    // The limit is ttl minus the time for a clean shutdown.
    assert_eq!(beginning(19).step(), Step::Wait);
    assert!(demotes(&beginning(20).step(), DemotionMode::Offline));
}

#[test]
fn demotion_offline_starts_read_only() {
    let world = World::of("pg1").stopped(ControlState::ShutDown).with(|w| {
        w.reachable = false;
        w.lease = Lease::None;
        w.memory.role = Role::Demoted;
        w.memory.demotion = Some(crate::Demotion {
            mode: DemotionMode::Offline,
            stopped: true,
            final_wal: None,
            released_at: Some(NOW),
        });
    });
    assert!(matches!(
        world.because(Rule::DemotionOffline),
        Step::StartJob(Job::Start { .. })
    ));
}

#[test]
fn lease_adopt_after_a_restart_of_the_agent() {
    let world = World::of("pg1").with(|w| w.lease = Lease::None);
    assert_eq!(world.because(Rule::LeaseAdopt), Step::AdoptLease);
}

#[test]
fn follow_demote_a_primary_at_once() {
    let world = World::of("pg1").with(|w| {
        w.cluster.leader = Some(leader("pg2"));
        w.lease = Lease::None;
    });
    assert!(demotes(
        &world.because(Rule::FollowDemote),
        DemotionMode::ImmediateNoLock
    ));
}

#[test]
fn lease_store_unreachable_applies_to_an_unresponsive_primary() {
    let world = World::of("pg1").with(|w| {
        w.server.wal = None;
        w.cluster.leader = Some(leader("pg2"));
        w.lease = Lease::None;
    });
    assert!(demotes(&world.step(), DemotionMode::ImmediateNoLock));
}

#[test]
fn lease_store_unreachable_applies_right_after_a_promotion() {
    let world = World::of("pg1").with(|w| {
        w.server.wal = None;
        w.memory.role = Role::Promoted;
        w.cluster.leader = Some(leader("pg2"));
        w.lease = Lease::None;
    });
    assert!(demotes(&world.step(), DemotionMode::ImmediateNoLock));
}

/// Other members may have led since the promotion was requested, and may lead when it completes.
#[test]
fn leader_promotion_without_lock_is_stopped() {
    for earlier_agent in [true, false] {
        for unlocked in [true, false] {
            for pause in [true, false] {
                let world = match unlocked {
                    true => World::unlocked("pg2"),
                    false => World::of("pg2"),
                };
                let world = world.with(|w| {
                    w.global.pause = pause;
                    match earlier_agent {
                        true => w.server.promoting = true,
                        false => w.memory.role = Role::Promoted,
                    }
                });
                let step = world.because(Rule::LeaderPromotionWithoutLock);
                assert!(demotes(&step, DemotionMode::ImmediateNoLock), "{step:?}");
            }
        }
    }
    let away = |seen: bool| {
        World::of("pg2").with(|w| {
            w.reachable = false;
            w.server.promoting = true;
            w.memory.store_seen = seen;
            w.memory.began = NOW;
        })
    };
    assert!(demotes(&away(true).step(), DemotionMode::Offline));
    assert_eq!(away(false).step(), Step::Wait, "the lock may be its own");
}

#[test]
fn start_lock_lost_cancels_a_promotion() {
    let world = World::of("pg2").job(Job::Promote);
    assert_eq!(world.because(Rule::StartLockLost), Step::CancelJob);
    let owner = World::of("pg2").job(Job::Promote).with(|w| {
        w.cluster.leader = Some(leader("pg2"));
        w.lease = held();
    });
    assert_eq!(owner.step(), Step::Wait);
}

#[test]
fn start_lock_lost_cancels_the_start_of_a_primary() {
    let job = Job::StartPrimary {
        timeout: Duration::from_secs(300),
    };
    let world = World::of("pg1")
        .stopped(ControlState::InProduction)
        .job(job)
        .with(|w| {
            w.cluster.leader = Some(leader("pg2"));
            w.lease = Lease::None;
        });
    assert_eq!(world.because(Rule::StartLockLost), Step::CancelJob);
}

#[test]
fn lease_holds_while_the_store_cannot_be_read() {
    let away = World::of("pg1").with(|w| w.reachable = false);
    assert_eq!(away.because(Rule::LeaseHolds), Step::Wait);
}

#[test]
fn demotion_hold_back_of_the_former_leader() {
    let released = |ago| {
        World::unlocked("pg1")
            .stopped(ControlState::ShutDown)
            .with(|w| {
                w.memory.demotion = Some(Demotion {
                    mode: DemotionMode::Graceful,
                    stopped: true,
                    final_wal: None,
                    released_at: Some(NOW - Duration::from_secs(ago)),
                });
            })
    };
    assert_eq!(
        released(1).because(Rule::DemotionHoldBack),
        Step::WaitUntil(NOW + Duration::from_secs(1))
    );
    assert!(matches!(released(2).step(), Step::StartJob(_)));
}

#[test]
fn agent_stop_failed_leaves_the_leader_key() {
    let ending = World::of("pg1").with(|w| {
        w.memory.shutdown = Some(Shutdown {
            since: NOW,
            has_stopped: false,
            final_wal: None,
            stop_failed: true,
            leave_server: None,
        });
    });
    let step = ending.because(Rule::AgentStopFailed);
    assert!(matches!(step, Step::Exit(exit) if exit.code == 1));
}
