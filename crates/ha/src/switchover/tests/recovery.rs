//! An operator acts while the primary of pg1 is in crash recovery.

use std::time::Duration;

use primacy_model::{ControlState, Readiness, Role, State};

use super::{CLEARED, HERE, hands_over};
use crate::tests::world::World;
use crate::{DemotionMode, Job, Rule, Step, StopReason};

const JOBS: [Job; 2] = [
    Job::CrashRecovery,
    Job::StartPrimary {
        timeout: Duration::from_secs(300),
    },
];

/// Without a job, the postmaster has survived the crash of a backend.
fn recovering(job: Option<Job>) -> World {
    let world = World::of("pg1").peers(&[("pg2", Some(HERE))]).with(|w| {
        (w.server.wal, w.server.readiness) = (None, Readiness::Rejecting);
        w.server.wal_to_recover = Some(1 << 20);
        w.memory.role = Role::Primary;
    });
    job.into_iter().fold(world, World::job)
}

#[test]
fn switchover_invalid_during_an_asynchronous_crash_recovery() {
    for job in JOBS.map(Some).into_iter().chain([None]) {
        let decision = recovering(job).failover(Some("pg1"), Some("pg2")).decide();
        assert_eq!(decision.step, CLEARED);
        let reason = &decision.reasons.last().unwrap().text;
        assert!(
            reason.contains("`primacy failover --candidate pg2`"),
            "{reason}"
        );
    }
    let synchronous = recovering(None).sync("pg1", &["pg2"]);
    assert!(hands_over(
        &synchronous.failover(Some("pg1"), Some("pg2")).step()
    ));
}

#[test]
fn start_failover_on_request_ends_a_crash_recovery() {
    for job in JOBS {
        let requested = || recovering(Some(job.clone())).failover(None, Some("pg2"));
        assert_eq!(requested().because(Rule::StartFailover), Step::CancelJob);
        assert_eq!(requested().silence().step(), Step::Wait);
    }
    let stopped = recovering(None)
        .stopped(ControlState::InCrashRecovery)
        .failover(None, Some("pg2"))
        .with(|w| w.memory.state = State::Crashed);
    assert!(matches!(
        stopped.because(Rule::StartFailover),
        Step::StartJob(Job::Stop {
            reason: StopReason::Demotion(DemotionMode::Immediate),
            ..
        })
    ));
}
