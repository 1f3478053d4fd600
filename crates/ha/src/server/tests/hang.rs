//! PostgreSQL runs and does not answer.

use std::time::Duration;

use primacy_config::SynchronousMode;
use primacy_model::{DataDirectory, Probes, Role};

use crate::operation::state::Shutdown;
use crate::tests::world::{NOW, POSITION, POSTMASTER, World, held, leader};
use crate::{DemotionMode, Job, Rule, Step, StopMode, StopReason, StoreStep};

const LIMIT: Duration = Duration::from_secs(60);

fn hung(probes: Probes) -> World {
    World::of("pg1").with(|w| w.server.probes = probes)
}

fn connection(since: Duration) -> Probes {
    Probes {
        connection: Some(since),
        ..Probes::default()
    }
}

/// All members respond, and none lags.
fn answered(world: World) -> World {
    world.peers(&[("pg2", Some(POSITION.0)), ("pg3", Some(POSITION.0))])
}

fn handed_over(world: &World) -> bool {
    world.because(Rule::HangNoResponse)
        == Step::StartJob(Job::Stop {
            mode: StopMode::Immediate,
            checkpoint: false,
            timeout: Some(Duration::from_millis(300)),
            reason: StopReason::Demotion(DemotionMode::Immediate),
        })
}

#[test]
fn hang_no_response_hands_over() {
    let world = hung(connection(LIMIT));
    assert!(
        matches!(world.because(Rule::HangNoResponse), Step::AskPeers(_)),
        "who can take over is asked first"
    );
    assert!(handed_over(&answered(world)));
    for probes in [
        Probes {
            query: Some(LIMIT),
            ..Probes::default()
        },
        Probes {
            wal: Some(LIMIT),
            wal_still: LIMIT,
            ..Probes::default()
        },
        Probes {
            disk: Some(LIMIT),
            wal_still: LIMIT,
            ..Probes::default()
        },
    ] {
        assert!(handed_over(&answered(hung(probes))), "{probes:?}");
    }
}

#[test]
fn hang_no_response_to_any_probe_hands_over() {
    let silent = hung(connection(LIMIT)).with(|w| {
        w.server.wal = None;
        w.server.system_identifier = None;
        w.server.data_directory = DataDirectory::Hanging("reading /data".into());
    });
    assert!(handed_over(&answered(silent)));
}

#[test]
fn hang_no_response_before_the_timeout_is_tolerated() {
    type Change = fn(&mut World);
    #[rustfmt::skip]
    let rows: [(&str, Change, u64); 9] = [
        ("a failover loses nothing", |_| {}, 10),
        ("some commits wait for no standby", |w| w.memory.start.commits_wait = false, 20),
        ("asynchronous mode", |w| w.global.synchronous_mode = SynchronousMode::Off, 20),
        ("a short lease", |w| (w.memory.start.commits_wait, w.global.ttl) = (false, LIMIT / 4), 10),
        ("a long lease", |w| (w.memory.start.commits_wait, w.global.ttl) = (false, LIMIT * 4), 60),
        ("a saturated server", |w| w.server.probes.is_saturated = true, 60),
        ("only the disk is slow", |w| w.server.probes.disk = w.server.probes.query.take(), 60),
        ("only logins fail", |w| w.server.probes.login = w.server.probes.query.take(), 60),
        ("the operator has chosen", |w| w.global.has_primary_hang_timeout = true, 60),
    ];
    for (situation, change, limit) in rows {
        let after = |seconds| {
            let probes = Probes {
                query: Some(Duration::from_secs(seconds)),
                wal_still: LIMIT,
                ..Probes::default()
            };
            let world = answered(hung(probes).sync("pg1", &["pg2"]));
            world
                .with(|w| w.memory.start.commits_wait = true)
                .with(change)
        };
        let early = after(limit - 1).decide();
        let text = format!("for {} s < primary_hang_timeout {limit} s", limit - 1);
        assert!(
            !matches!(early.step, Step::StartJob(_))
                && early.reasons.iter().any(|it| it.text.contains(&text)),
            "{situation}: {early:?}"
        );
        assert!(handed_over(&after(limit)), "{situation}");
    }
}

#[test]
fn hang_no_response_ignores_a_slow_disk_while_wal_is_flushed() {
    let busy = Probes {
        disk: Some(LIMIT * 10),
        wal_still: Duration::from_secs(3),
        ..Probes::default()
    };
    assert_eq!(answered(hung(busy)).step(), Step::Wait);
}

#[test]
fn hang_no_response_without_a_candidate_keeps_the_lock() {
    let alone = hung(connection(LIMIT)).silence();
    assert!(matches!(
        alone.because(Rule::SwitchoverPeerUnreachable),
        Step::WaitUntil(_)
    ));
    let outcome = alone.decide().summary;
    assert!(
        outcome.contains("no member can take over: pg1 keeps the leader lock"),
        "{outcome}"
    );
    let lagging = hung(connection(LIMIT))
        .with(|w| w.cluster.status.optime.0 += 1_000_000_000)
        .peers(&[("pg2", Some(POSITION.0)), ("pg3", Some(POSITION.0))]);
    assert!(matches!(lagging.step(), Step::WaitUntil(_)));
    let asynchronous = answered(hung(connection(LIMIT)).sync("pg1", &[]));
    assert!(
        matches!(asynchronous.step(), Step::WaitUntil(_)),
        "nobody is synchronous"
    );
}

#[test]
fn hang_no_response_can_be_turned_off() {
    let off =
        hung(connection(LIMIT * 100)).with(|w| w.global.primary_hang_timeout = Duration::ZERO);
    assert_eq!(answered(off).step(), Step::Wait);
    let paused = hung(connection(LIMIT * 100)).with(|w| w.global.pause = true);
    assert_eq!(answered(paused).step(), Step::Wait);
}

#[test]
fn switchover_not_responding_waits_and_a_failover_does_not() {
    let hung = || hung(connection(Duration::from_secs(4)));
    let switchover = answered(hung().failover(Some("pg1"), Some("pg2")));
    assert!(matches!(
        switchover.because(Rule::SwitchoverNotResponding),
        Step::WaitUntil(_)
    ));
    assert!(handed_over(&answered(hung().failover(None, Some("pg2")))));
}

#[test]
fn hang_stuck_stop_is_cancelled() {
    let stopping = |since| {
        hung(connection(since)).job(Job::Stop {
            mode: StopMode::Fast,
            checkpoint: true,
            timeout: None,
            reason: StopReason::Demotion(DemotionMode::Graceful),
        })
    };
    assert_eq!(
        stopping(LIMIT).because(Rule::HangStuckStop),
        Step::CancelJob
    );
    assert_eq!(stopping(LIMIT / 2).step(), Step::Wait);
    let slow = Probes {
        disk: Some(LIMIT),
        wal_still: LIMIT,
        ..Probes::default()
    };
    let slow = stopping(Duration::ZERO).with(|w| w.server.probes = slow);
    assert_eq!(slow.step(), Step::Wait, "a long shutdown checkpoint");
}

#[test]
fn hang_stuck_stop_of_a_restart_yields_to_a_candidate() {
    let restarting = |since| {
        hung(connection(since)).job(Job::Restart {
            upstream: None,
            timeout: LIMIT,
        })
    };
    assert_eq!(
        answered(restarting(LIMIT)).because(Rule::HangStuckStop),
        Step::CancelJob
    );
    assert_eq!(answered(restarting(LIMIT / 2)).step(), Step::Wait);
    assert_eq!(restarting(LIMIT).silence().step(), Step::Wait);
}

#[test]
fn hang_stuck_stop_of_a_shutdown_becomes_immediate() {
    let stop = |mode, checkpoint, timeout| Job::Stop {
        mode,
        checkpoint,
        timeout,
        reason: StopReason::Shutdown,
    };
    let shutting_down = |seconds| {
        hung(connection(Duration::from_secs(seconds))).with(|w| {
            w.memory.shutdown = Some(Shutdown {
                since: NOW,
                has_stopped: false,
                final_wal: None,
                stop_failed: false,
                leave_server: None,
            });
        })
    };
    let (fast, immediate) = (
        stop(StopMode::Fast, true, None),
        stop(StopMode::Immediate, false, Some(Duration::from_millis(300))),
    );
    assert_eq!(shutting_down(9).job(fast.clone()).step(), Step::Wait);
    assert_eq!(
        shutting_down(10).job(fast).because(Rule::HangStuckStop),
        Step::CancelJob
    );
    assert_eq!(shutting_down(10).step(), Step::StartJob(immediate.clone()));
    assert_eq!(shutting_down(10).job(immediate).step(), Step::Wait);
}

#[test]
fn race_not_responding_excludes_a_hanging_replica() {
    let healthy = World::unlocked("pg2").peers(&[("pg3", Some(POSITION.0))]);
    assert!(matches!(
        healthy.step(),
        Step::Store(StoreStep::AcquireLeader { .. })
    ));
    for probes in [
        connection(Duration::from_secs(3)),
        Probes {
            disk: Some(Duration::from_secs(5)),
            ..Probes::default()
        },
    ] {
        let hung = World::unlocked("pg2")
            .peers(&[("pg3", Some(POSITION.0))])
            .with(|w| w.server.probes = probes);
        assert!(!matches!(
            hung.because(Rule::RaceNotResponding),
            Step::Store(StoreStep::AcquireLeader { .. })
        ));
    }
}

#[test]
fn hang_blocked_exit_starts_nothing() {
    let dying = |me: &str, milliseconds: u64| {
        World::of(me)
            .stopped(primacy_model::ControlState::InProduction)
            .with(|w| {
                w.server.process = primacy_model::Process::Dying(POSTMASTER);
                w.memory.start.dying_since = Some(NOW - Duration::from_millis(milliseconds));
            })
    };
    assert_eq!(
        dying("pg1", 1000).because(Rule::HangBlockedExit),
        Step::Store(StoreStep::ReleaseLeader { optime: None }),
        "nobody can write there"
    );
    assert_eq!(dying("pg2", 1000).step(), Step::Wait);
    // Every killed process is briefly in this state, which alone must not cause a failover.
    for member in ["pg1", "pg2"] {
        let soon = NOW + Duration::from_millis(990);
        assert_eq!(
            dying(member, 10).because(Rule::HangBlockedExit),
            Step::WaitUntil(soon)
        );
    }
}

#[test]
fn hang_no_response_of_the_disk_alone_keeps_the_leader() {
    let hanging = |me: &str| {
        World::of(me).with(|w| {
            w.server.data_directory = DataDirectory::Hanging("reading /data".into());
            w.server.system_identifier = None;
            w.server.wal = None;
        })
    };
    assert_eq!(hanging("pg1").step(), Step::Wait, "the server runs");
    let stale = hanging("pg1").with(|w| {
        w.cluster.leader = Some(leader("pg2"));
        w.lease = crate::Lease::None;
    });
    assert!(
        matches!(stale.step(), Step::StartJob(Job::Stop { .. })),
        "{:?}: a primary without the lock is stopped all the same",
        stale.step()
    );
    let dead = hanging("pg1").with(|w| {
        w.server.process = primacy_model::Process::Absent;
        w.lease = held();
        w.memory.role = Role::Primary;
    });
    assert_eq!(
        dead.step(),
        Step::Store(StoreStep::ReleaseLeader { optime: None })
    );
}
