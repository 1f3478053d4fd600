//! PostgreSQL does not run.

use std::assert_matches;
use std::time::Duration;

use primacy_model::{ControlState, DataDirectory, Process, Role, State};

use crate::tests::world::{NOW, POSITION, POSTMASTER, World, held, leader};
use crate::{
    Demotion, DemotionMode, Job, PendingOperation, RewindState, Rule, Step, StopReason, StoreStep,
    Upstream,
};

fn crashed() -> World {
    World::of("pg1")
        .stopped(ControlState::InProduction)
        .with(|w| {
            w.memory.state = State::Crashed;
            w.memory.role = Role::Primary;
        })
}

#[test]
fn start_restart_primary_without_a_new_timeline() {
    let step = crashed().because(Rule::StartRestartPrimary);
    assert_eq!(
        step,
        Step::StartJob(Job::StartPrimary {
            timeout: Duration::from_secs(300)
        })
    );
}

#[test]
fn start_failover_with_primary_start_timeout_0() {
    let at_once = || crashed().with(|w| w.global.primary_start_timeout = Duration::ZERO);
    let step = at_once()
        .peers(&[("pg2", Some(POSITION.0))])
        .because(Rule::StartFailover);
    let Step::StartJob(Job::Stop { reason, .. }) = step else {
        panic!("{step:?}")
    };
    assert_eq!(reason, StopReason::Demotion(DemotionMode::Immediate));
    assert!(matches!(
        at_once().silence().step(),
        Step::StartJob(Job::CrashRecovery)
    ));
}

#[test]
fn start_crash_recovery_comes_first_unless_the_leader_has_all_wal() {
    for state in [
        ControlState::InProduction,
        ControlState::ShuttingDown,
        ControlState::InCrashRecovery,
    ] {
        let world = |rewind| {
            World::of("pg2")
                .stopped(state)
                .with(|w| w.memory.divergence.set(rewind))
        };
        let undecided = Some((NOW, 1));
        assert_eq!(
            world(RewindState::Check { undecided }).because(Rule::StartCrashRecovery),
            Step::StartJob(Job::CrashRecovery)
        );
        assert!(matches!(
            world(RewindState::Initial).step(),
            Step::StartJob(Job::CheckDivergence { .. })
        ));
        assert!(matches!(
            world(RewindState::NotNeeded).step(),
            Step::StartJob(Job::Start { .. })
        ));
        let unpromoted = world(RewindState::Initial)
            .with(|w| w.cluster.members[0].data.role = Some(Role::Replica));
        assert_eq!(unpromoted.step(), Step::StartJob(Job::CrashRecovery));
        let tried = World::of("pg2")
            .stopped(state)
            .with(|w| w.memory.start.crash_recovery_tried = true);
        assert_ne!(tried.step(), Step::StartJob(Job::CrashRecovery));
    }
    for major in 12..=18 {
        let backup = World::of("pg2")
            .stopped(ControlState::InProduction)
            .with(|w| (w.server.backup_label, w.server.major_version) = (true, Some(major)));
        assert_ne!(backup.step(), Step::StartJob(Job::CrashRecovery), "{major}");
    }
}

#[test]
fn start_read_only_with_the_lock() {
    let world = World::of("pg2").stopped(ControlState::ShutDown).with(|w| {
        w.cluster.leader = Some(leader("pg2"));
        w.lease = held();
    });
    assert!(matches!(
        world.because(Rule::StartReadOnly),
        Step::StartJob(Job::Start { .. })
    ));
}

#[test]
fn start_failed_releases_the_lock() {
    let failed = |me| {
        World::of(me)
            .stopped(ControlState::ShutDown)
            .with(|w| w.memory.start.failed_at = Some(NOW - Duration::from_secs(1)))
    };
    assert_eq!(
        failed("pg1").because(Rule::StartFailed),
        Step::Store(StoreStep::ReleaseLeader { optime: None })
    );
    assert!(matches!(
        failed("pg2").because(Rule::StartFailed),
        Step::WaitUntil(_)
    ));
}

#[test]
fn data_missing_releases_the_lock() {
    let world = World::of("pg1").stopped(ControlState::ShutDown).with(|w| {
        w.server.data_directory = DataDirectory::Empty;
    });
    assert_eq!(
        world.because(Rule::DataMissing),
        Step::Store(StoreStep::ReleaseLeader { optime: None })
    );
}

#[test]
fn data_not_postgresql_is_never_changed() {
    let world = World::of("pg2").stopped(ControlState::ShutDown).with(|w| {
        w.server.data_directory = DataDirectory::Foreign("/data holds no cluster".into());
    });
    assert_eq!(world.because(Rule::DataNotPostgresql), Step::Wait);
}

#[test]
fn data_missing_control_file_stops_the_primary_before_it_gives_way() {
    let foreign = |w: &mut World| {
        w.server.data_directory = DataDirectory::Foreign("no control file".into());
        w.server.wal = None;
    };
    let step = World::of("pg1").with(foreign).because(Rule::DataMissing);
    assert_matches!(step, Step::StartJob(Job::Stop { .. }));
    let stopped = || World::of("pg1").stopped(ControlState::InProduction);
    let release = Step::Store(StoreStep::ReleaseLeader { optime: None });
    assert_eq!(
        stopped().with(foreign).because(Rule::DataNotPostgresql),
        release
    );
    let corrupt = stopped().with(|w| w.server.system_identifier = None);
    assert_eq!(corrupt.because(Rule::DataUnreadableIdentifier), release);
}

/// The data of an interrupted pg_rewind is never started, promoted, or rewound. It is replaced only if configured or requested.
#[test]
fn divergence_rewind_interrupted_data_is_not_used() {
    let world = |me: &str, change: fn(&mut World)| {
        World::of(me).stopped(ControlState::ShutDown).with(|w| {
            w.server.data_directory = DataDirectory::HalfRewound("pg_rewind broke off".into());
            change(w);
        })
    };
    let copies = |world: &World| {
        matches!(
            world.step(),
            Step::StartJob(Job::CreateReplica {
                reinitialize: true,
                ..
            })
        )
    };
    for (case, me, change, expected) in [
        ("stopped", "pg2", (|_| {}) as fn(&mut World), Step::Wait),
        (
            "no member leads",
            "pg2",
            |w| w.cluster.leader = None,
            Step::Wait,
        ),
        (
            "started by hand",
            "pg2",
            |w| w.server.process = Process::Running(POSTMASTER),
            Step::Wait,
        ),
        (
            "an agent before this one had it in mind",
            "pg2",
            |w| w.memory.divergence.set(RewindState::Needed),
            Step::Wait,
        ),
        (
            "the lock is mine",
            "pg1",
            |_| {},
            Step::Store(StoreStep::ReleaseLeader { optime: None }),
        ),
        (
            "paused",
            "pg2",
            |w| {
                w.local.remove_on_rewind_failure = true;
                w.global.pause = true;
            },
            Step::Wait,
        ),
    ] {
        let world = world(me, change);
        assert_eq!(
            world.because(Rule::DivergenceRewindInterrupted),
            expected,
            "{case}"
        );
    }
    let without_store = world("pg2", |w| {
        w.reachable = false;
        w.memory.demotion = Some(Demotion {
            mode: DemotionMode::Offline,
            stopped: true,
            final_wal: None,
            released_at: Some(NOW),
        });
    });
    assert_eq!(without_store.step(), Step::Wait);
    assert!(copies(&world("pg2", |w| {
        w.local.remove_on_rewind_failure = true;
    })));
    assert!(copies(&world("pg2", |w| {
        w.local.remove_on_divergence = true;
    })));
    assert!(copies(&world("pg2", |w| {
        w.memory.operation = Some(PendingOperation::Reinitialize {
            from_leader: false,
            force: false,
        });
    })));
}

#[test]
fn data_unreadable_identifier_is_not_called_invalid() {
    let unread = World::of("pg2").stopped(ControlState::ShutDown).with(|w| {
        w.server.system_identifier = None;
        w.server.control = None;
    });
    let decision = unread.decide();
    assert_eq!(decision.step, Step::Wait);
    assert_eq!(decision.summary, "waiting for the control file to be read");
    let invalid = World::of("pg2")
        .stopped(ControlState::ShutDown)
        .with(|w| w.server.system_identifier = None);
    let outcome = invalid.decide().summary;
    assert_eq!(
        outcome,
        "system ID is invalid, pg2 needs to be reinitialized"
    );
}

#[test]
fn data_system_identifier_of_another_cluster_ends_the_agent() {
    let world = World::of("pg2").with(|w| {
        w.server.system_identifier = primacy_model::SystemIdentifier::parse("1111111111111");
    });
    let Step::Exit(exit) = world.because(Rule::DataSystemIdentifier) else {
        panic!("{:?}", world.step())
    };
    assert_eq!(exit.code, 1);
}

#[test]
fn pause_stopped_server_is_not_started() {
    let paused = |me| {
        World::of(me)
            .stopped(ControlState::ShutDown)
            .with(|w| w.global.pause = true)
    };
    assert_eq!(
        paused("pg1").because(Rule::PauseStopped),
        Step::Store(StoreStep::ReleaseLeader { optime: None })
    );
    assert_eq!(paused("pg2").because(Rule::PauseStopped), Step::Wait);
}

#[test]
fn start_control_file_is_required() {
    let world = crashed().with(|w| {
        w.server.control = None;
        w.memory.role = Role::Replica;
    });
    assert_eq!(world.because(Rule::StartControlFile), Step::Wait);
}

#[test]
fn start_replica_behind_the_leader() {
    let world = World::of("pg2")
        .stopped(ControlState::ShutDownInRecovery)
        .with(|w| w.memory.divergence.set(RewindState::NotNeeded));
    let Step::StartJob(Job::Start { upstream }) = world.because(Rule::StartReplica) else {
        panic!("{:?}", world.step());
    };
    assert!(
        matches!(&upstream, Upstream::Member { name, .. } if *name == "pg1"),
        "{upstream}"
    );
}
