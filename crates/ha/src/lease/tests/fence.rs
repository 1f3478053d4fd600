//! `fencing.mode: required` holds for as long as a member leads.

use std::assert_matches;

use primacy_model::Role;

use crate::tests::world::{World, held, leader};
use crate::{DemotionMode, FenceState, Job, Rule, Step, StopReason, StoreStep};

fn winner(fence: FenceState) -> World {
    World::of("pg2").with(|w| {
        w.cluster.leader = Some(leader("pg2"));
        w.lease = held();
        w.local.fence_required = true;
        w.memory.fence = fence;
    })
}

#[test]
fn leader_fence_inactive_until_it_has_the_deadline() {
    assert_eq!(
        winner(FenceState::Armed).step(),
        Step::StartJob(Job::Promote)
    );
    assert!(matches!(
        winner(FenceState::Disarmed).because(Rule::LeaderFenceInactive),
        Step::WaitUntil(_)
    ));
    assert_eq!(
        winner(FenceState::Failed).because(Rule::LeaderFence),
        Step::Store(StoreStep::ReleaseLeader { optime: None })
    );
    let automatic = winner(FenceState::Failed).with(|w| w.local.fence_required = false);
    assert_eq!(automatic.step(), Step::StartJob(Job::Promote));
}

#[test]
fn leader_fence_missing_demotes_a_primary() {
    let primary = |fence| {
        World::of("pg1").with(|w| {
            w.local.fence_required = true;
            w.memory.fence = fence;
        })
    };
    assert!(matches!(
        primary(FenceState::Failed).because(Rule::LeaderFence),
        Step::StartJob(Job::Stop {
            reason: StopReason::Demotion(DemotionMode::Immediate),
            ..
        })
    ));
    for fence in [FenceState::Armed, FenceState::Disarmed] {
        assert_eq!(primary(fence).step(), Step::Wait, "being started again");
    }
    let paused = primary(FenceState::Failed).with(|w| w.global.pause = true);
    assert_eq!(paused.step(), Step::Wait);
}

#[test]
fn leader_fence_stops_a_server_that_is_being_promoted() {
    let asked = winner(FenceState::Failed).with(|w| w.memory.role = Role::Promoted);
    let silent = winner(FenceState::Failed).with(|w| w.server.wal = None);
    for world in [asked, silent] {
        let step = world.because(Rule::LeaderFence);
        assert_matches!(
            step,
            Step::StartJob(Job::Stop {
                reason: StopReason::Demotion(DemotionMode::Immediate),
                ..
            })
        );
    }
}

#[test]
fn race_fence_excludes_the_member() {
    let world = World::unlocked("pg2").silence().with(|w| {
        w.local.fence_required = true;
        w.memory.fence = FenceState::Failed;
    });
    assert!(!matches!(
        world.because(Rule::RaceFence),
        Step::Store(StoreStep::AcquireLeader { .. })
    ));
}
