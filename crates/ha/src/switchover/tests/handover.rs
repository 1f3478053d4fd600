//! pg1 has stopped for a switchover to pg2, and a successor needs its WAL up to `END`.

use std::time::Duration;

use primacy_model::{
    ControlState, FailoverRequest, FlushedWal, History, Lsn, Role, State, Timeline, Version,
};

use super::{CLEARED, HERE};
use crate::leader::state::Demotion;
use crate::operation::state::Shutdown;
use crate::tests::world::{NOW, World, final_wal, leader, system};
use crate::{
    DemotionMode, FinalWal, Handover, Job, Lease, Rule, Step, StopMode, StopReason, StoreStep,
    Upstream,
};

const END: Lsn = Lsn(HERE + 800);

fn stopped(seconds_ago: u64, checkpoint: Option<Lsn>, position: Option<u64>) -> World {
    let world = World::of("pg1")
        .stopped(ControlState::ShutDown)
        .failover(Some("pg1"), None);
    world
        .peers(&[("pg2", position), ("pg3", Some(HERE))])
        .with(|w| {
            (w.memory.role, w.memory.state) = (Role::Demoted, State::Stopped);
            w.memory.demotion = Some(Demotion {
                mode: DemotionMode::Graceful,
                stopped: true,
                final_wal: checkpoint.map(final_wal),
                released_at: None,
            });
            w.memory.handover = Some(Handover {
                successor: "pg2".into(),
                is_provisional: false,
                checkpoint_at: Some(NOW - Duration::from_secs(seconds_ago)),
                stopped_at: Some(NOW - Duration::from_secs(seconds_ago)),
            });
        })
}

fn written(step: Step) -> FailoverRequest {
    let Step::Store(StoreStep::WriteFailover(Version(9), text)) = step else {
        panic!("{step}")
    };
    FailoverRequest::parse(&text, Version(10)).unwrap()
}

#[test]
fn switchover_position_is_recorded_before_the_lock_is_released() {
    let mut world = stopped(0, Some(END), Some(END.0));
    let request = written(world.because(Rule::SwitchoverPosition));
    assert_eq!(
        (&request.candidate, request.handed_over_at),
        (&Some("pg2".into()), Some(END))
    );
    world.cluster.failover = Some(request);
    assert_eq!(
        world.step(),
        Step::Store(StoreStep::ReleaseLeader {
            optime: final_wal(END).optime()
        })
    );
}

#[test]
fn the_leader_leads_again_if_its_successor_lacks_the_checkpoint() {
    for position in [Some(HERE), Some(END.0 - 1), None] {
        assert!(matches!(
            stopped(2, Some(END), position).step(),
            Step::WaitUntil(_)
        ));
        let mut world = stopped(3, Some(END), position);
        assert_eq!(world.because(Rule::SwitchoverInvalid), CLEARED);
        world.cluster.failover = None;
        assert!(matches!(
            world.because(Rule::StartReadOnly),
            Step::StartJob(Job::Start { .. })
        ));
    }
    let paused = stopped(3, Some(END), Some(HERE)).with(|w| w.global.pause = true);
    assert_eq!(written(paused.step()).candidate, Some("pg1".into()));
}

#[test]
fn another_member_with_the_checkpoint_replaces_a_successor_that_no_operator_has_named() {
    let lost = |seconds_ago| {
        stopped(seconds_ago, Some(END), None).peers(&[("pg2", None), ("pg3", Some(END.0))])
    };
    assert!(matches!(lost(1).step(), Step::WaitUntil(_)));
    assert_eq!(written(lost(2).step()).candidate, Some("pg3".into()));
    assert_eq!(lost(3).failover(Some("pg1"), Some("pg2")).step(), CLEARED);
}

#[test]
fn switchover_timeline_is_not_needed_after_the_stop() {
    for (seconds_ago, name) in [(0, "pg2"), (2, "pg3")] {
        let world = stopped(seconds_ago, Some(END), None)
            .peers(&[(name, Some(END.0))])
            .with(|w| {
                w.global.check_timeline = true;
                w.cluster.history = Some(History::default());
                let reports = w.peers.iter_mut().flatten();
                reports.for_each(|(_, report)| report.as_mut().unwrap().timeline = None);
            });
        assert!(world.cluster.timeline().is_some());
        assert_eq!(written(world.step()).candidate, Some(name.into()));
    }
}

#[test]
fn only_a_synchronous_standby_or_a_failover_needs_no_checkpoint() {
    let unclean = || stopped(0, None, Some(HERE));
    assert_eq!(unclean().step(), CLEARED);
    assert_eq!(
        written(unclean().sync("pg1", &["pg2"]).step()).candidate,
        Some("pg2".into())
    );
    assert_eq!(
        unclean().failover(None, Some("pg2")).step(),
        Step::Store(StoreStep::ReleaseLeader { optime: None })
    );
}

#[test]
fn switchover_position_after_a_crash_is_the_end_of_the_wal() {
    let crashed = |position| {
        stopped(3, None, Some(position))
            .with(|w| w.memory.demotion.as_mut().unwrap().final_wal = Some(FinalWal::Crash(END)))
    };
    assert_eq!(written(crashed(END.0).step()).handed_over_at, Some(END));
    assert_eq!(crashed(END.0 - 1).step(), CLEARED);
    let early = crashed(END.0).with(|w| w.memory.handover.as_mut().unwrap().stopped_at = Some(NOW));
    assert!(matches!(early.step(), Step::WaitUntil(_)));
    let synchronous = crashed(HERE).sync("pg1", &["pg2"]);
    assert_eq!(written(synchronous.step()).candidate, Some("pg2".into()));
    let recent = Some(NOW - Duration::from_secs(2));
    let waiting = synchronous.with(|w| w.memory.handover.as_mut().unwrap().stopped_at = recent);
    assert!(matches!(waiting.step(), Step::WaitUntil(_)));
    let hung = crashed(HERE).with(|w| w.server.probes.disk = Some(Duration::from_secs(9)));
    assert_eq!(
        hung.step(),
        Step::Store(StoreStep::ReleaseLeader { optime: None })
    );
}

/// Removes the request, or replaces it with one for tomorrow.
const WITHDRAWALS: [fn(&mut World); 2] = [
    |w| (w.cluster.failover, w.cluster.empty_failover) = (None, Some(Version(9))),
    |w| {
        let text = r#"{"leader": "pg1", "scheduled_at": "2999-01-01T00:00Z"}"#;
        w.cluster.failover = FailoverRequest::parse(text, Version(9));
    },
];

#[test]
fn switchover_withdrawn_before_the_signal_ends_the_stop() {
    let preparing = || {
        let job = Job::Stop {
            mode: StopMode::Fast,
            checkpoint: true,
            timeout: None,
            reason: StopReason::Demotion(DemotionMode::Graceful),
        };
        (stopped(0, None, None).job(job))
            .with(|w| w.memory.demotion.as_mut().unwrap().stopped = false)
    };
    assert_eq!(preparing().step(), Step::Wait);
    for withdraw in WITHDRAWALS {
        let mut world = preparing().with(withdraw);
        assert_eq!(world.because(Rule::SwitchoverWithdrawn), Step::WithdrawStop);
        world.job.as_mut().unwrap().is_withdrawn = true;
        assert_eq!(world.step(), Step::Wait);
    }
}

#[test]
fn switchover_withdrawn_if_its_successor_is_lost_before_the_signal() {
    let job = Job::Stop {
        mode: StopMode::Fast,
        checkpoint: true,
        timeout: None,
        reason: StopReason::Demotion(DemotionMode::Graceful),
    };
    let memory = stopped(0, None, None).memory;
    let world = World::of("pg1").sync("pg1", &["pg2"]);
    let mut world = world.failover(Some("pg1"), None).job(job).with(|w| {
        w.memory.demotion = memory.demotion.map(|it| Demotion {
            stopped: false,
            ..it
        });
        w.memory.handover = memory.handover.clone();
        w.server.wal.as_mut().unwrap().senders.clear();
    });
    let Step::Store(StoreStep::WriteSync(sync)) = world.because(Rule::SyncRemove) else {
        panic!("commits still wait for pg2")
    };
    world.cluster.sync = sync;
    assert_eq!(world.because(Rule::SwitchoverWithdrawn), Step::WithdrawStop);
}

#[test]
fn switchover_withdrawn_after_the_signal_is_requested_again() {
    for withdraw in WITHDRAWALS {
        let world = stopped(0, Some(END), Some(END.0)).with(withdraw);
        let request = written(world.because(Rule::SwitchoverWithdrawn));
        assert_eq!(
            (request.leader, request.candidate, request.scheduled_at),
            (Some("pg1".into()), Some("pg2".into()), None)
        );
    }
}

#[test]
fn an_agent_that_shuts_down_finishes_its_handover() {
    for is_paused in [false, true] {
        let world = stopped(0, Some(END), Some(END.0)).with(|w| {
            w.global.pause = is_paused;
            w.memory.shutdown = Some(Shutdown {
                since: NOW,
                has_stopped: false,
                final_wal: None,
                stop_failed: false,
                leave_server: None,
            });
        });
        assert_eq!(written(world.step()).handed_over_at, Some(END));
    }
}

#[test]
fn the_former_leader_starts_if_its_successor_is_not_promoted() {
    let released = |seconds_ago| {
        stopped(9, Some(END), None).with(|w| {
            (w.cluster.leader, w.cluster.failover) = (Some(leader("pg2")), None);
            w.lease = Lease::None;
            w.memory.divergence.demoted();
            w.memory.demotion.as_mut().unwrap().released_at =
                Some(NOW - Duration::from_secs(seconds_ago));
        })
    };
    assert!(matches!(
        released(2).because(Rule::DivergenceWaitPromotion),
        Step::WaitUntil(_)
    ));
    assert_eq!(
        released(3).step(),
        Step::StartJob(Job::Start {
            upstream: Upstream::Nobody
        })
    );
}

fn racing(me: &str, release: Option<&str>, handed_over_at: Option<Lsn>) -> World {
    World::unlocked(me)
        .failover(Some("pg1"), Some("pg2"))
        .silence()
        .with(|w| {
            w.cluster.members = World::of(me).cluster.members;
            w.cluster.members[0].data.release = release.map(Into::into);
            w.cluster.failover.as_mut().unwrap().handed_over_at = handed_over_at;
        })
}

fn acquires(world: &World) -> bool {
    matches!(world.step(), Step::Store(StoreStep::AcquireLeader { .. }))
}

#[test]
fn a_substitute_without_the_checkpoint_waits_until_the_former_leader_is_lost() {
    let substitute = |end| racing("pg3", Some("0.6.0"), Some(end));
    assert!(acquires(&substitute(Lsn(HERE))));
    assert!(!acquires(&substitute(END)));
    assert!(acquires(
        &substitute(END).with(|w| drop(w.cluster.members.remove(0)))
    ));
    assert!(acquires(&substitute(END).with(|w| {
        w.memory.race.unlocked_since = Some(NOW - w.global.ttl)
    })));
    for (end, wins) in [(END, false), (Lsn(HERE), true)] {
        let world = substitute(end)
            .peers(&[("pg1", Some(END.0))])
            .with(|w| w.memory.race.unlocked_since = Some(NOW - w.global.ttl));
        assert_eq!(
            acquires(&world),
            wins,
            "the former leader responds, and has handed over {end}"
        );
    }
}

#[test]
fn switchover_chosen_unavailable_if_it_leaves_the_lock_free() {
    for (handed_over_at, seconds, wins) in [
        (Some(HERE), 4, false),
        (Some(HERE), 5, true),
        (None, 20, false),
    ] {
        let world = racing("pg3", None, handed_over_at.map(Lsn))
            .peers(&[("pg2", Some(HERE))])
            .with(|w| w.memory.race.unlocked_since = Some(NOW - Duration::from_secs(seconds)));
        assert_eq!(acquires(&world), wins, "{handed_over_at:?} {seconds}");
    }
}

#[test]
fn switchover_handed_over_returns_if_all_leave_the_lock_free() {
    for (seconds, wins) in [(9, false), (10, true)] {
        let world = racing("pg3", Some("0.7.0"), Some(Lsn(HERE)))
            .peers(&[("pg1", Some(HERE)), ("pg2", Some(HERE))])
            .with(|w| {
                w.cluster.members[0].data.role = Some(Role::Replica);
                w.cluster.failover.as_mut().unwrap().leader = Some("pg3".into());
                w.memory.race.unlocked_since = Some(NOW - Duration::from_secs(seconds));
            });
        assert_eq!(acquires(&world), wins, "{seconds}");
    }
}

#[test]
fn switchover_handed_over_in_a_pause_returns_if_the_successor_leaves_the_lock_free() {
    let former_leader = |seconds| {
        racing("pg3", Some("0.7.0"), Some(Lsn(HERE))).with(|w| {
            w.cluster.failover.as_mut().unwrap().leader = Some("pg3".into());
            w.global.pause = true;
            w.memory.race.unlocked_since = Some(NOW - Duration::from_secs(seconds));
        })
    };
    assert!(!acquires(&former_leader(4)));
    let failover = Some((Version(9), r#"{"member":"pg3"}"#.into()));
    assert_eq!(
        former_leader(5).step(),
        Step::Store(StoreStep::AcquireLeader { failover })
    );
}

#[test]
fn a_failover_does_not_wait_for_a_server_that_ignores_its_stop() {
    let job = Job::Stop {
        mode: StopMode::Fast,
        checkpoint: true,
        timeout: None,
        reason: StopReason::Demotion(DemotionMode::Graceful),
    };
    for (leader, expected) in [(Some("pg1"), Step::Wait), (None, Step::CancelJob)] {
        let world = World::of("pg1")
            .job(job.clone())
            .failover(leader, Some("pg2"));
        let world = world.with(|w| w.server.probes.connection = Some(w.global.retry_timeout));
        assert_eq!(world.step(), expected);
    }
}

#[test]
fn only_an_older_leader_hands_over_without_a_position() {
    for release in [None, Some("0.5.0")] {
        assert!(acquires(&racing("pg2", release, None)));
    }
    for release in ["0.6.0", "0.10.1", "1.0.0-rc1"] {
        for is_paused in [false, true] {
            let world = racing("pg2", Some(release), None).with(|w| w.global.pause = is_paused);
            assert_eq!(world.step(), CLEARED);
        }
    }
}

#[test]
fn a_lagging_standby_waits_for_the_former_leader_if_the_successor_gives_up() {
    for (last_holder, end, seconds, waits) in [
        ("pg2", END, 9, true),
        ("pg2", END, 10, false),
        ("pg2", Lsn(HERE), 0, false),
        ("pg1", END, 0, false),
    ] {
        let world = racing("pg3", None, None).with(|w| {
            w.cluster.failover = None;
            w.cluster.members[0].data.state = Some(State::Starting);
            w.cluster.status.optime = end;
            w.cluster.status.flushed = Some(FlushedWal {
                conn_url: None,
                system: system(),
                primary: "pg1".into(),
                timeline: Timeline(1),
                followers: [].into(),
                members: [].into(),
            });
            w.last_healthy.as_mut().unwrap().leader = Some(leader(last_holder));
            w.memory.race.unlocked_since = Some(NOW - Duration::from_secs(seconds));
        });
        assert_eq!(acquires(&world), !waits, "{last_holder} {end} {seconds}");
    }
}

#[test]
fn a_new_agent_completes_the_handover() {
    use crate::tests::driver::{Driver, step_of};

    for (pause, candidate, successor) in [
        (false, None, "pg3"),
        (false, Some("pg2"), "pg2"),
        (true, Some("pg2"), "pg2"),
    ] {
        let world = World::of("pg1").stopped(ControlState::ShutDown);
        let reports = [("pg2", Some(END.0)), ("pg3", Some(END.0))];
        let mut world = world.failover(Some("pg1"), candidate).peers(&reports);
        let mut reports = world
            .peers
            .iter_mut()
            .flat_map(|it| it.values_mut())
            .flatten();
        reports.next().expect("pg2").replay.is_delayed = true;
        let config = world.cluster.config.as_mut().expect("a configuration");
        config.value.insert("pause".into(), pause.into());
        let mut driver = Driver::starting(world);
        let mut queue = driver.step(crate::Event::Tick);
        let first = loop {
            let action = queue.remove(0);
            assert!(!matches!(action, crate::Action::StartJob(_)), "{action:?}");
            if let Some(step) = step_of(&action) {
                break step;
            }
            let event = driver.answer(&action);
            queue.extend(event.into_iter().flat_map(|it| driver.step(it)));
        };
        let request = written(first);
        assert_eq!(request.candidate, Some(successor.into()));
        assert!(request.handed_over_at.is_some());
    }
}

#[test]
fn switchover_resumed_watches_the_shutdown_to_its_end() {
    use crate::tests::driver::Driver;

    let process = World::of("pg1").server.process;
    let world = World::of("pg1").stopped(ControlState::ShutDown);
    let world = world.with(|w| (w.server.process, w.server.is_stopping) = (process, true));
    let mut driver = Driver::starting(world.failover(Some("pg1"), Some("pg2")));
    let mut queue = driver.step(crate::Event::Tick);
    let job = loop {
        match queue.remove(0) {
            crate::Action::StartJob(job) => break job,
            action => {
                let event = driver.answer(&action);
                queue.extend(event.into_iter().flat_map(|it| driver.step(it)));
            }
        }
    };
    let reason = StopReason::Demotion(DemotionMode::Graceful);
    assert!(matches!(job, Job::Stop { reason: it, .. } if it == reason));
    let handover = driver.machine.memory.handover.expect("a handover");
    assert_eq!(handover.successor, "pg2");
}
