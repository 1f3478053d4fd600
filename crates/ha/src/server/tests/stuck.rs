//! States that PostgreSQL does not leave by itself, and data that the agent must leave as it is.

use std::assert_matches;
use std::time::Duration;

use primacy_model::{ControlState, Process, Readiness, Role, State, Status, Timeline};

use crate::tests::world::{NOW, POSITION, POSTMASTER, World, held, leader};
use crate::{
    DemotionMode, Job, LocalStep, RewindState, Rule, Shutdown, Step, StopReason, StoreStep,
    Upstream,
};

const START_ALONE: Job = Job::Start {
    upstream: Upstream::Nobody,
};

/// `pg2` runs without an upstream, and accepts no connections.
fn closed() -> World {
    World::of("pg2")
        .stopped(ControlState::InArchiveRecovery)
        .with(|w| {
            w.server.process = Process::Running(POSTMASTER);
            w.server.readiness = Readiness::Rejecting;
            w.server.recovery_signal = true;
            w.memory.state = State::Starting;
            w.memory.follow.configured = Some((Upstream::Nobody, POSTMASTER));
        })
}

#[test]
fn follow_opening_sets_the_upstream_only_after_the_comparison() {
    let in_state = |rewind| closed().with(|w| w.memory.divergence.set(rewind));
    let step = in_state(RewindState::AwaitingReplay).step();
    assert_matches!(step, Step::StartJob(Job::CheckDivergence { .. }));
    let undecided = Some((NOW, 1));
    let step = in_state(RewindState::Check { undecided }).because(Rule::FollowOpening);
    assert_eq!(step, Step::WaitUntil(NOW + Duration::from_secs(1)));
    let step = in_state(RewindState::NotNeeded).step();
    assert_matches!(
        step,
        Step::Local(LocalStep::Follow(Upstream::Member { .. }))
    );
}

#[test]
fn follow_opening_keeps_the_upstream_of_a_rewound_standby() {
    let rewound = closed().with(|w| {
        w.memory.follow.configured = None;
        w.memory.divergence.rewound();
        w.memory.divergence.started(false);
    });
    let step = rewound.step();
    assert_matches!(
        step,
        Step::Local(LocalStep::Follow(Upstream::Member { .. }))
    );
}

#[test]
fn follow_opening_ends_the_wait_for_a_start_without_the_leader() {
    let starting = |seconds| {
        closed().job(START_ALONE).with(|w| {
            w.job.as_mut().unwrap().since = crate::Moment(NOW.0 - Duration::from_secs(seconds));
        })
    };
    assert_eq!(
        starting(0).step(),
        Step::WaitUntil(NOW + Duration::from_secs(2))
    );
    assert_eq!(starting(2).because(Rule::FollowOpening), Step::CancelJob);
    assert_eq!(
        starting(2).with(|w| w.cluster.leader = None).step(),
        Step::Wait
    );
}

#[test]
fn follow_restart_leaves_a_fixed_timeline_that_has_ended() {
    let led_on = |timeline| {
        World::of("pg2").with(|w| {
            w.wal().fixed_timeline = Some(Timeline(1));
            w.cluster.members[0].data.timeline = Some(Timeline(timeline));
        })
    };
    assert_eq!(led_on(1).step(), Step::Wait);
    let step = led_on(3).because(Rule::FollowRestart);
    assert_matches!(step, Step::StartJob(Job::Restart { .. }));
}

/// `pg2` holds the lock, and PostgreSQL has exited.
fn exited(attempts: u32, archive_is_optional: Option<bool>) -> World {
    World::of("pg2")
        .stopped(ControlState::InArchiveRecovery)
        .with(|w| {
            w.cluster.leader = Some(leader("pg2"));
            w.lease = held();
            w.memory.promotion.attempts = attempts;
            w.memory.promotion.archive_is_optional = archive_is_optional;
        })
}

#[test]
fn start_without_archive_depends_on_where_the_wal_came_from() {
    let skips = |world: World| {
        world
            .decide()
            .reasons
            .iter()
            .any(|it| it.rule == Rule::StartWithoutArchive)
    };
    for (attempts, is_optional, expected) in [
        (0, Some(true), false),
        (1, Some(true), true),
        (1, Some(false), false),
        (2, Some(false), true),
        (2, None, false),
    ] {
        assert_eq!(
            skips(exited(attempts, is_optional)),
            expected,
            "{attempts} {is_optional:?}"
        );
    }
    let did_not_start = |is_led: bool| {
        exited(0, Some(true)).with(|w| {
            w.memory.start.failed_at = Some(crate::Moment::default());
            w.memory.divergence.set(RewindState::NotNeeded);
            w.lease = crate::Lease::None;
            w.cluster.leader = is_led.then(|| leader("pg1"));
        })
    };
    assert!(skips(did_not_start(false)));
    assert!(!skips(did_not_start(true)));
}

#[test]
fn leader_promotion_failed_if_the_standby_fails_each_session() {
    let failing = |role| {
        exited(0, None)
            .peers(&[("pg3", Some(POSITION.0))])
            .with(|w| {
                w.server.process = Process::Running(POSTMASTER);
                w.server.readiness = Readiness::Accepting;
                w.server.probes.login = Some(Duration::ZERO);
                (w.memory.role, w.memory.state) = (role, State::Running);
            })
    };
    let step = failing(Role::Replica).because(Rule::LeaderPromotionFailed);
    assert_matches!(step, Step::StartJob(Job::Stop { .. }));
    for world in [failing(Role::Replica).silence(), failing(Role::Primary)] {
        assert!(!matches!(world.step(), Step::StartJob(_)));
    }
}

#[test]
fn leader_promotion_failed_hands_over_if_another_member_can_lead() {
    let step = exited(3, None)
        .peers(&[("pg3", Some(POSITION.0))])
        .because(Rule::LeaderPromotionFailed);
    let Step::StartJob(Job::Stop { reason, .. }) = step else {
        panic!("{step:?}");
    };
    assert_eq!(reason, StopReason::Demotion(DemotionMode::Immediate));
    assert_eq!(
        exited(3, None).silence().step(),
        Step::StartJob(START_ALONE)
    );
    assert_eq!(exited(2, None).step(), Step::StartJob(START_ALONE));
}

fn restored(world: World) -> World {
    world.with(|w| {
        w.server.restore = true;
        w.server.recovery_signal = true;
    })
}

#[test]
fn restore_kept_is_neither_recovered_from_a_crash_nor_resumed() {
    let stopped = restored(World::unlocked("pg2")).stopped(ControlState::InProduction);
    assert_eq!(
        stopped.because(Rule::RestoreKept),
        Step::StartJob(START_ALONE)
    );
    let at_target = |world: World| {
        restored(world).with(|w| {
            w.wal().replay_paused = true;
            w.wal().receiver = None;
        })
    };
    let lagging = at_target(World::unlocked("pg2")).with(|w| w.cluster.status.optime.0 *= 2);
    assert!(matches!(
        lagging.because(Rule::RestoreKept),
        Step::WaitUntil(_)
    ));
    let paused = at_target(World::of("pg2")).with(|w| w.global.pause = true);
    assert_eq!(paused.because(Rule::RestoreKept), Step::Wait);
}

#[test]
fn restore_kept_leads_a_new_store_without_an_operator() {
    let world = restored(World::unlocked("pg2")).silence().with(|w| {
        (w.cluster.status, w.cluster.history) = (Status::default(), None);
        w.memory.race.unlocked_since = Some(crate::Moment::default());
    });
    let step = world.step();
    assert_matches!(step, Step::Store(StoreStep::AcquireLeader { .. }));
}

#[test]
fn restore_follows_another_leader() {
    let world = restored(World::of("pg2")).with(|w| {
        w.wal().replay_paused = true;
        w.memory.follow.configured = None;
    });
    let step = world.because(Rule::RestoreFollows);
    assert_matches!(
        step,
        Step::Local(LocalStep::Follow(Upstream::Member { .. }))
    );
}

#[test]
fn agent_read_only_unless_the_whole_cluster_stops() {
    let exiting = |others: State| {
        World::unlocked("pg1")
            .stopped(ControlState::ShutDown)
            .with(|w| {
                w.memory.role = Role::Primary;
                w.memory.shutdown = Some(Shutdown {
                    since: NOW,
                    has_stopped: true,
                    final_wal: None,
                    stop_failed: false,
                    leave_server: None,
                });
                for member in &mut w.cluster.members[1..] {
                    member.data.state = Some(others);
                }
            })
    };
    let leave = Step::Local(LocalStep::LeaveReadOnly);
    assert_eq!(exiting(State::Running).because(Rule::AgentReadOnly), leave);
    assert_eq!(
        exiting(State::Stopping)
            .with(|w| w.reachable = false)
            .step(),
        leave
    );
    assert_eq!(
        exiting(State::Stopping)
            .with(|w| w.cluster.leader = Some(leader("pg2")))
            .step(),
        leave
    );
    for world in [
        exiting(State::Stopping),
        exiting(State::Running).with(|w| w.global.pause = true),
        exiting(State::Running).with(|w| w.memory.start.left_read_only = true),
    ] {
        assert!(matches!(world.step(), Step::Exit(_)));
    }
}
