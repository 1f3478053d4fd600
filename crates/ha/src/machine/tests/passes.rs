//! Tests of the machine: lease renewal, fencing, and the order of actions.

use std::time::Duration;

use primacy_model::{ControlState, DataDirectory, History, Lsn, Process, Readiness, Role};

use crate::tests::driver::{Driver, TTL, kills, step_of, synchronous};
use crate::tests::world::{self, World};
use crate::{
    Action, Answer, CallbackEvent, Event, FenceOrder, Job, JobProgress, JobReport, Lease,
    LocalStep, OperatorRequest, RenewalResult, Step, StepOutcome, StoreKey, StoreStep,
};

#[test]
fn the_lease_is_renewed_by_the_clock_and_counted_from_before_the_request() {
    let mut driver = Driver::leading();
    let sent = driver.now + Duration::from_secs(10);
    driver.now = sent;
    let actions = driver.step(Event::Tick);
    assert!(
        actions
            .iter()
            .any(|action| matches!(action, Action::Renew { sent: at, .. } if *at == sent))
    );
    driver.now = sent + Duration::from_secs(3);
    driver.step(Event::Renewed {
        sent,
        result: RenewalResult::Renewed,
    });
    assert_eq!(
        driver.machine.lease(),
        Lease::Held {
            until: sent + TTL,
            failing_since: None
        }
    );
}

#[test]
fn the_lease_is_renewed_although_a_pass_waits_for_the_store() {
    let mut driver = Driver::leading();
    driver.now = driver.now + Duration::from_secs(10);
    let actions = driver.step(Event::Tick);
    let sent = actions.iter().find_map(|action| match action {
        Action::Renew { sent, .. } => Some(*sent),
        _ => None,
    });
    driver.step(Event::Renewed {
        sent: sent.expect("a renewal"),
        result: RenewalResult::Renewed,
    });
    // ReadCluster and Observe get no response.
    driver.now = driver.now + Duration::from_secs(10);
    let actions = driver.step(Event::Tick);
    assert!(
        actions
            .iter()
            .any(|action| matches!(action, Action::Renew { .. })),
        "{actions:?}"
    );
}

#[test]
fn lease_expired_kills_postgresql_whatever_a_pass_waits_for() {
    let mut driver = Driver::leading();
    let Lease::Held { until, .. } = driver.machine.lease() else {
        panic!("no lease")
    };
    // Neither the store nor the server responds from now on.
    while driver.now < until {
        driver.now = driver
            .machine
            .wake_at()
            .expect("something is due")
            .max(driver.now + Duration::from_millis(50));
        let actions = driver.step(Event::Tick);
        for action in actions {
            if let Action::Renew { sent, .. } = action {
                driver.step(Event::Renewed {
                    sent,
                    result: RenewalResult::Failed("lost".into()),
                });
            }
        }
        if driver.saw(kills) {
            assert!(driver.now < until, "too late");
            assert_eq!(driver.machine.lease(), Lease::None);
            return;
        }
    }
    panic!("the lease ended without a kill");
}

#[test]
fn a_frozen_agent_kills_first_and_does_not_believe_a_late_answer() {
    let mut driver = Driver::leading();
    driver.now = driver.now + Duration::from_secs(10);
    let sent = driver.now;
    driver.step(Event::Tick);
    driver.now = driver.now + 2 * TTL;
    let actions = driver.step(Event::Renewed {
        sent,
        result: RenewalResult::Renewed,
    });
    assert!(actions.iter().any(kills), "{actions:?}");
    assert_eq!(driver.machine.lease(), Lease::None);
}

#[test]
fn lease_lost_kills_postgresql_at_once() {
    let mut driver = Driver::leading();
    driver.now = driver.now + Duration::from_secs(10);
    let sent = driver.now;
    driver.step(Event::Tick);
    let actions = driver.step(Event::Renewed {
        sent,
        result: RenewalResult::Expired,
    });
    assert!(actions.iter().any(kills));
}

#[test]
fn a_long_store_outage_causes_a_clean_demotion_before_any_kill() {
    let mut driver = Driver::leading();
    driver.reachable = false;
    let stops = |action: &Action| matches!(action, Action::StartJob(Job::Stop { .. }));
    assert!(driver.pass_time(TTL, stops), "no demotion");
    assert!(!driver.saw(kills));
    driver.rest();
    assert_eq!(
        driver.machine.memory().role,
        Role::Replica,
        "started read-only"
    );
}

#[test]
fn fence_receives_every_renewal() {
    let mut driver = Driver::starting(World::of("pg1"));
    driver.rest();
    let armed = |action: &Action| matches!(action, Action::SetFence(FenceOrder::Until(_)));
    assert!(driver.saw(armed));
    driver.seen.clear();
    driver.pass_time(Duration::from_secs(11), |_| false);
    assert!(driver.saw(armed), "moved with the renewal");
    driver.seen.clear();
    // The lock is lost while the server lives on as a primary.
    driver.cluster.leader = Some(world::leader("pg2"));
    driver.now = driver.now + Duration::from_secs(10);
    let sent = driver.now;
    let mut actions = driver.step(Event::Tick);
    actions.retain(|action| !matches!(action, Action::Renew { .. }));
    driver.step(Event::Renewed {
        sent,
        result: RenewalResult::Expired,
    });
    assert!(!driver.saw(|action| matches!(action, Action::SetFence(FenceOrder::Disarm))));
    driver.die();
    driver.finish(actions);
    driver.pass_time(Duration::from_secs(11), |_| false);
    assert!(driver.saw(|action| matches!(action, Action::SetFence(FenceOrder::Disarm))));
}

#[test]
fn a_returning_agent_adopts_server_and_lease_without_touching_the_server() {
    let mut driver = Driver::starting(World::of("pg1"));
    driver.rest();
    assert!(driver.machine.lease().is_held(driver.now));
    assert!(!driver.saw(|action| matches!(action, Action::StartJob(_) | Action::KillNow)));
}

/// If this agent froze before it had the lease, nothing else would stop the server. The previous agent may have left the fence disarmed,
/// for example in a pause.
#[test]
fn a_primary_that_is_found_without_a_lease_is_under_the_fence_before_the_lease_is_asked_for() {
    let mut driver = Driver::starting(World::of("pg1"));
    let mut queue = driver.step(Event::Tick);
    while !queue.is_empty() {
        let action = queue.remove(0);
        if matches!(action, Action::Renew { .. }) {
            break;
        }
        if let Some(event) = driver.answer(&action) {
            queue.extend(driver.step(event));
        }
    }
    assert_eq!(driver.machine.lease(), Lease::None, "not answered yet");
    let limit = driver.now + TTL;
    let limited = |action: &Action| matches!(action, Action::SetFence(FenceOrder::AtMost(deadline)) if *deadline <= limit);
    assert!(driver.saw(limited));
    // The deadline is set once. Only a lease extends it.
    driver.seen.clear();
    driver.step(Event::Tick);
    assert!(!driver.saw(|action| matches!(action, Action::SetFence(_))));
}

/// An earlier leader's write may be pending, and the response to this agent's own write may be lost.
#[test]
fn sync_unknown_write_until_a_response_arrives() {
    let mut world = World::of("pg1").sync("pg1", &["pg2"]);
    world
        .cluster
        .config
        .as_mut()
        .expect("a configuration")
        .value = [("synchronous_mode".to_owned(), true.into())]
        .into_iter()
        .collect();
    let published = world.cluster.sync.clone();
    let mut driver = Driver::starting(world);
    let is_write = |action: &Action| {
        matches!(
            action,
            Action::Write {
                step: StoreStep::WriteSync(_),
                ..
            }
        )
    };
    let mut queue = Vec::new();
    let mut unanswered = true;
    while unanswered || driver.machine.memory().sync.write_outcome_unknown {
        let Some(action) = queue.pop() else {
            driver.now = driver.now + Duration::from_secs(1);
            queue = driver.step(Event::Tick);
            continue;
        };
        let event = if is_write(&action) && std::mem::take(&mut unanswered) {
            Some(Event::StepDone(StepOutcome::Failed("no answer".into())))
        } else {
            driver.answer(&action)
        };
        if let Some(event) = event {
            queue.extend(driver.step(event));
        }
    }
    let writes: Vec<_> = driver
        .seen
        .iter()
        .filter_map(|action| match action {
            Action::Write {
                step: StoreStep::WriteSync(sync),
                ..
            } => Some(sync.clone()),
            _ => None,
        })
        .collect();
    assert_eq!(writes, [published.clone(), published], "nothing new, twice");
}

/// Observing a standby must not clear the unknown outcome. After the promotion, a late write could name standbys for which commits do not
/// wait.
#[test]
fn sync_unknown_write_is_settled_before_a_promotion() {
    let mut world = World::of("pg1").sync("pg1", &[]);
    let config = world.cluster.config.as_mut().expect("a configuration");
    config.value.insert("synchronous_mode".into(), true.into());
    world.server.wal = Some(world::replica_wal());
    world.server.former_primary = true;
    let published = world.cluster.sync.clone();
    let mut driver = Driver::starting(world);
    driver.rest();
    let steps = driver.seen.iter().filter_map(|action| match action {
        Action::Write {
            step: StoreStep::WriteSync(sync),
            ..
        } => Some(Some(sync)),
        Action::StartJob(Job::Promote) => Some(None),
        _ => None,
    });
    let steps: Vec<_> = steps.take(2).collect();
    assert_eq!(steps, [Some(&published), None], "written, then promoted");
}

/// On an overloaded host, the server does not respond and its files are not read in time.
#[test]
fn data_system_identifier_is_kept_while_the_server_runs() {
    let mut driver = Driver::leading();
    driver.server.wal = None;
    driver.server.control = None;
    driver.server.system_identifier = None;
    driver.pass_time(TTL / 3, |_| false);
    let outcome = driver.machine.outcome();
    assert!(outcome.contains("PostgreSQL does not answer"), "{outcome}");
}

/// The server led before its agent restarted, and now hangs. It may still be a primary.
#[test]
fn an_unresponsive_server_without_standby_files_is_stopped_if_another_member_leads() {
    let stopped = |standby: bool| {
        let mut world = World::of("pg1");
        world.cluster.leader = Some(world::leader("pg2"));
        world.server.wal = None;
        world.server.readiness = Readiness::NoAnswer;
        world.server.recovery_signal = standby;
        let mut driver = Driver::starting(world);
        let stops = |action: &Action| matches!(action, Action::StartJob(Job::Stop { .. }));
        let stopped = driver.pass_time(TTL, stops);
        let limited = |action: &Action| matches!(action, Action::SetFence(FenceOrder::AtMost(_)));
        assert_eq!(driver.saw(limited), stopped);
        stopped
    };
    assert!(stopped(false));
    assert!(!stopped(true));
}

#[test]
fn the_first_server_of_a_cluster_is_under_no_fence_before_it_holds_the_lock() {
    let mut world = World::of("pg1");
    world.server.unfinished_bootstrap = true;
    let mut driver = Driver::starting(world);
    let queue = driver.step(Event::Tick);
    for action in queue {
        if let Some(event) = driver.answer(&action) {
            driver.step(event);
        }
    }
    assert!(!driver.saw(|action| matches!(action, Action::SetFence(_))));
}

#[test]
fn race_won_by_a_replica_that_is_promoted() {
    let mut world = World::unlocked("pg2");
    world.cluster.members.retain(|member| member.name != "pg1");
    let mut driver = Driver::starting(world);
    driver.rest();
    driver.pass_time(Duration::from_secs(2), |_| false);
    assert!(driver.saw(|action| matches!(action, Action::StartJob(Job::Promote))));
    assert_eq!(driver.machine.memory().role, Role::Primary);
}

#[test]
fn an_acquisition_with_an_unknown_outcome_is_read_back() {
    let mut driver = Driver::starting(World::unlocked("pg2"));
    let mut queue = driver.step(Event::Tick);
    while !queue.is_empty() {
        let action = queue.remove(0);
        let event = match &action {
            Action::Write {
                step: StoreStep::AcquireLeader { .. },
                ..
            } => {
                // The request was applied, but its response was lost.
                driver.cluster.leader = Some(world::leader("pg2"));
                Some(Event::StepDone(StepOutcome::Failed(
                    "the answer was lost".into(),
                )))
            }
            other => driver.answer(other),
        };
        if let Some(event) = event {
            queue.extend(driver.step(event));
        }
    }
    assert_eq!(
        driver.machine.lease(),
        Lease::None,
        "an unknown outcome is no success"
    );
    driver.seen.clear();
    driver.pass_time(Duration::from_secs(3), |_| false);
    let steps = driver.seen.iter().filter_map(|action| match action {
        Action::Write { step, .. } => Some(step),
        _ => None,
    });
    let steps: Vec<_> = steps.take(2).collect();
    assert!(
        matches!(
            steps[..],
            [
                StoreStep::ReleaseLeader { .. },
                StoreStep::AcquireLeader { .. }
            ]
        ),
        "others may have led meanwhile: raced for again, {steps:?}"
    );
    assert!(driver.machine.lease().is_held(driver.now));
}

#[test]
fn demotion_release_after_postgresql_has_stopped() {
    let mut driver = Driver::leading();
    let actions = driver.step(Event::Terminate);
    assert!(
        !actions
            .iter()
            .any(|action| matches!(action, Action::Exit(_)))
    );
    driver.finish(actions);
    driver.pass_time(Duration::from_secs(5), |action| {
        matches!(action, Action::Exit(_))
    });
    let position = |what: &dyn Fn(&Action) -> bool| driver.seen.iter().position(what);
    let stop = position(&|action| matches!(action, Action::StartJob(Job::Stop { .. })));
    let release = position(&|action| {
        matches!(
            action,
            Action::Write {
                step: StoreStep::ReleaseLeader {
                    optime: Some(Lsn(7))
                },
                ..
            }
        )
    });
    let exit = position(&|action| matches!(action, Action::Exit(exit) if exit.code == 0));
    assert!(
        stop.is_some() && stop < release && release < exit,
        "{stop:?} {release:?} {exit:?}"
    );
}

/// The standbys of the demoted cluster need its final WAL position.
#[test]
fn standby_cluster_demote_publishes_the_last_position() {
    let mut driver = Driver::leading();
    let config = driver.cluster.config.as_mut().expect("a configuration");
    config.version = primacy_model::Version(2);
    config.value.insert(
        "standby_cluster".into(),
        serde_json::json!({"host": "10.0.0.1"}),
    );
    let actions = driver.step(Event::StoreChanged(crate::StoreKey::Config));
    driver.finish(actions);
    driver.pass_time(Duration::from_secs(20), |_| false);
    let reported =
        |action: &Action| matches!(action, Action::WriteStatus(status) if status.optime == Lsn(7));
    assert!(driver.saw(reported), "{:#?}", driver.seen);
    assert!(!driver.saw(|action| matches!(
        action,
        Action::Write {
            step: StoreStep::ReleaseLeader { .. },
            ..
        }
    )));
    assert_eq!(driver.machine.memory().role, Role::StandbyLeader);
    let called: Vec<_> = driver
        .seen
        .iter()
        .filter_map(|action| match action {
            Action::Callback(event, role) => Some((*event, *role)),
            _ => None,
        })
        .collect();
    assert_eq!(
        called,
        [
            (CallbackEvent::OnStop, Role::Primary),
            (CallbackEvent::OnRoleChange, Role::StandbyLeader)
        ]
    );
}

#[test]
fn member_key_is_published_again_if_it_is_missing() {
    let mut driver = Driver::leading();
    let publishes = |action: &Action| matches!(action, Action::PublishMember(_));
    driver.cluster.members.retain(|member| member.name != "pg1");
    let actions = driver.step(Event::StoreChanged(crate::StoreKey::Member(
        "pg1".into(),
        None,
    )));
    driver.finish(actions);
    assert!(driver.saw(publishes));
}

fn acquires(action: &Action) -> bool {
    matches!(
        action,
        Action::Write {
            step: StoreStep::AcquireLeader { .. },
            ..
        }
    )
}

/// While the members are slow to respond, another member takes the lock, writes, and releases it.
#[test]
fn a_race_is_repeated_if_another_member_has_led_meanwhile() {
    repeats_the_race(|driver| {
        for leader in [Some("pg3".to_owned()), None] {
            driver.step(Event::StoreChanged(crate::StoreKey::Leader(leader)));
        }
    });
}

/// Another member may have led unnoticed while this host was suspended.
#[test]
fn a_race_that_a_suspension_interrupted_is_repeated() {
    repeats_the_race(|driver| driver.now = driver.now + TTL);
}

/// The read was requested before the suspension. No other member is known, so the race needs no reports.
#[test]
fn a_race_on_a_view_from_before_a_suspension_is_repeated() {
    let mut driver = Driver::starting(World::unlocked("pg2"));
    driver.cluster.members.retain(|member| member.name == "pg2");
    let before = Event::ClusterRead(Ok(driver.cluster.clone()));
    let asked = driver.step(Event::Tick);
    assert!(
        asked
            .iter()
            .any(|action| matches!(action, Action::ReadCluster { .. }))
    );
    let observed = Event::Observed {
        sent: driver.now,
        observation: Box::new(driver.server.clone()),
    };
    driver.step(observed);
    driver.now = driver.now + TTL;
    driver.cluster.status.optime = Lsn(u64::MAX / 2);
    let actions = driver.step(before);
    assert!(!actions.iter().any(acquires), "{actions:?}");
    driver.finish(actions);
    assert!(!driver.saw(acquires), "it lags behind what was written");
}

/// An agent finds its name in the leader key, and freezes until another member has led and left. A renewal would then create the key
/// without a race.
#[test]
fn lease_adopt_needs_a_new_cluster_view() {
    let mut driver = Driver::starting(World::of("pg1"));
    let before = Event::ClusterRead(Ok(driver.cluster.clone()));
    let observed = Event::Observed {
        sent: driver.now,
        observation: Box::new(driver.server.clone()),
    };
    driver.step(Event::Tick);
    driver.step(observed);
    driver.now = driver.now + TTL * 3;
    driver.cluster.leader = None;
    let actions = driver.step(before);
    let renews = |action: &Action| matches!(action, Action::Renew { .. });
    assert!(!actions.iter().any(renews), "{actions:?}");
    assert!(
        actions
            .iter()
            .any(|action| matches!(action, Action::ReadCluster { .. }))
    );
    driver.finish(actions);
    assert!(
        driver.saw(acquires),
        "with the lock free, it races for it like everybody"
    );
}

#[test]
fn race_asks_a_former_leader_whose_member_key_expired_first() {
    let mut driver = Driver::starting(World::of("pg2"));
    let changes: [fn(&mut Driver); 3] = [
        |_| {},
        |it| it.cluster.members.clear(),
        |it| it.cluster.leader = None,
    ];
    for change in changes {
        change(&mut driver);
        let actions = driver.step(Event::StoreChanged(StoreKey::Unknown));
        driver.finish(actions);
    }
    assert!(driver.saw(|action| matches!(action, Action::AskPeers { members, .. } if members.keys().any(|name| name.as_str() == "pg1"))));
}

fn repeats_the_race(meanwhile: impl FnOnce(&mut Driver)) {
    let mut driver = Driver::starting(World::unlocked("pg2"));
    let mut queue = driver.step(Event::Tick);
    let members = loop {
        let action = queue.remove(0);
        match &action {
            Action::AskPeers { members, .. } => break members.clone(),
            other => {
                if let Some(event) = driver.answer(other) {
                    queue.extend(driver.step(event));
                }
            }
        }
    };
    meanwhile(&mut driver);
    driver.cluster.status.optime = Lsn(u64::MAX / 2);
    let answers = members.into_keys().map(|name| (name, None)).collect();
    let actions = driver.step(Event::PeersAnswered(answers));
    assert!(!actions.iter().any(acquires), "{actions:?}");
    assert!(
        actions
            .iter()
            .any(|action| matches!(action, Action::ReadCluster { .. }))
    );
    driver.finish(actions);
    assert!(!driver.saw(acquires), "it lags behind what was written");
}

/// A restart that waits for the standby's removal from `/sync` counts as running.
#[test]
fn operator_restart_that_waits_is_not_replaced() {
    let waiting = || {
        let world = World::of("pg2").sync("pg1", &["pg2"]);
        let mut driver = synchronous(world.streaming_from("pg1"));
        driver.rest();
        let actions = driver.step(Event::Operator(OperatorRequest::Restart {
            id: 1,
            role: None,
            below_version: None,
            pending: false,
            timeout: None,
        }));
        driver.finish(actions);
        assert!(driver.machine.job().is_none(), "it waits");
        driver
    };
    let reinitialize = |driver: &mut Driver, force: bool| {
        driver.step(Event::Operator(OperatorRequest::Reinitialize {
            id: 2,
            force,
            from_leader: false,
        }))
    };
    let reply = |driver: &Driver, request: u64| {
        driver.seen.iter().find_map(|action| match action {
            Action::Reply { id, answer } if *id == request => Some(answer.clone()),
            _ => None,
        })
    };
    let mut driver = waiting();
    let actions = reinitialize(&mut driver, false);
    assert_eq!(reply(&driver, 2), Some(Answer::Busy("restart".into())));
    driver.finish(actions);
    let restarts = |action: &Action| matches!(action, Action::StartJob(Job::Restart { .. }));
    assert!(driver.pass_time(TTL, restarts), "the restart stands");
    // A forced reinitialization cancels the waiting restart.
    let mut driver = waiting();
    reinitialize(&mut driver, true);
    assert_eq!(reply(&driver, 1), Some(Answer::Failed));
    assert_eq!(reply(&driver, 2), Some(Answer::Done));
    // A pending reinitialization also blocks a restart.
    let again = driver.step(Event::Operator(OperatorRequest::Restart {
        id: 3,
        role: None,
        below_version: None,
        pending: false,
        timeout: None,
    }));
    assert_eq!(reply(&driver, 3), Some(Answer::Busy("reinitialize".into())));
    driver.finish(again);
    // The data of an interrupted pg_rewind is never restarted, so the pending restart must not block a new copy.
    let mut driver = waiting();
    driver.server.data_directory = DataDirectory::HalfRewound("no end".into());
    let actions = driver.step(Event::PostmasterChanged);
    driver.finish(actions);
    reinitialize(&mut driver, false);
    assert_eq!(reply(&driver, 1), Some(Answer::Failed));
    assert_eq!(reply(&driver, 2), Some(Answer::Done));
}

#[test]
fn a_refused_reinitialization_has_a_reason() {
    let answer = |member: &str, unlocked: bool| {
        let mut driver = Driver::starting(World::of(member));
        driver.rest();
        if unlocked {
            // Keep the lock free, to test the response while no member leads.
            driver.cluster.leader = None;
            driver.peers.clear();
            let look = driver.machine.wake_at().expect("something is due");
            driver.now = look;
            let actions = driver.step(Event::Tick);
            let read = actions
                .iter()
                .find(|action| matches!(action, Action::ReadCluster { .. }));
            let event = driver.answer(read.expect("a look at the store"));
            driver.step(event.expect("an answer"));
        }
        let actions = driver.step(Event::Operator(OperatorRequest::Reinitialize {
            id: 1,
            force: false,
            from_leader: false,
        }));
        actions.into_iter().find_map(|action| match action {
            Action::Reply { id: 1, answer } => Some(answer),
            _ => None,
        })
    };
    let refused = |why: &str| Some(Answer::Refused(why.into()));
    assert_eq!(
        answer("pg2", true),
        refused("Cluster has no leader, can not reinitialize")
    );
    assert_eq!(
        answer("pg1", false),
        refused("I am the leader, can not reinitialize")
    );
    assert_eq!(answer("pg2", false), Some(Answer::Done));
}

#[test]
fn a_member_is_not_reinitialized_without_a_source() {
    let mut driver = Driver::starting(World::of("pg2"));
    driver.rest();
    let actions = driver.step(Event::Operator(OperatorRequest::Reinitialize {
        id: 1,
        force: false,
        from_leader: false,
    }));
    assert!(driver.machine.memory().operation.is_some());
    driver.cluster.leader = None;
    driver.finish(actions);
    driver.pass_time(Duration::from_secs(3), |_| false);
    assert_eq!(driver.machine.memory().operation, None);
    assert!(!driver.saw(|action| matches!(action, Action::StartJob(Job::CreateReplica { .. }))));
    assert_eq!(driver.machine.memory().role, Role::Primary, "it leads now");
}

/// The lease ends while the server is down, about to come back as a primary.
#[test]
fn a_primary_that_is_being_started_when_its_lease_ends_does_not_come_up() {
    let starting = || {
        let mut driver = Driver::leading();
        driver.die();
        let control = driver.server.control.as_mut().expect("a control file");
        control.state = ControlState::InProduction;
        let mut queue = driver.step(Event::PostmasterChanged);
        while !queue.is_empty() {
            let action = queue.remove(0);
            if matches!(action, Action::StartJob(Job::StartPrimary { .. })) {
                continue;
            }
            if let Some(event) = driver.answer(&action) {
                queue.extend(driver.step(event));
            }
        }
        let job = driver.machine.job().map(|job| job.job.name());
        assert_eq!(job.as_deref(), Some("starting primary after failure"));
        driver
    };
    let spawned = |driver: &mut Driver| {
        driver.server.process = primacy_model::Process::Running(world::POSTMASTER);
        driver.step(Event::JobProgress(JobProgress::Spawned(world::POSTMASTER)))
    };

    let mut driver = starting();
    assert!(
        !driver.saw(|action| matches!(action, Action::SetFence(FenceOrder::Disarm))),
        "the fence stays armed from the crash on, and is aimed as soon as there is a process"
    );
    spawned(&mut driver);
    driver.reachable = false;
    driver.pass_time(TTL, kills);
    assert!(driver.saw(|action| matches!(action, Action::CancelJob)));
    assert!(driver.saw(kills));

    let mut driver = starting();
    driver.reachable = false;
    driver.pass_time(TTL, |action| matches!(action, Action::CancelJob));
    assert_eq!(driver.machine.lease(), Lease::None);
    assert!(!driver.saw(kills), "there was nothing to kill");
    assert!(spawned(&mut driver).iter().any(kills));
    let started = driver.step(Event::JobDone(JobReport::Started {
        ready: true,
        pending_restart: None,
    }));
    assert!(started.iter().any(kills), "the cancellation came too late");
}

#[test]
fn slots_change_keeps_slots_for_member_slots_ttl() {
    let mut driver = Driver::leading();
    driver.cluster.members.retain(|member| member.name != "pg3");
    let retained = |driver: &mut Driver, seconds| {
        driver.seen.clear();
        driver.pass_time(Duration::from_secs(seconds), |_| false);
        let mut reported = driver.seen.iter().filter_map(|action| match action {
            Action::WriteStatus(status) => Some(status.retain_slots.clone()),
            _ => None,
        });
        reported.next_back().expect("a status")
    };
    assert_eq!(retained(&mut driver, 1700), ["pg1", "pg2", "pg3"]);
    // The driver's store never has the list, like one that has lost its keys.
    assert!(driver.machine.memory().slots.expired.is_empty());
    assert_eq!(retained(&mut driver, 200), ["pg1", "pg2"]);
    assert!(driver.machine.memory().slots.expired.keys().eq(["pg3"]));
    retained(&mut driver, 3600);
    assert!(driver.machine.memory().slots.expired.is_empty());
}

/// A pass that waits for an answer needs no tick: the agent would be woken again and again for nothing.
#[test]
fn nothing_is_due_while_a_pass_waits_for_an_answer() {
    let mut driver = Driver::starting(World::of("pg2"));
    let actions = driver.step(Event::Tick);
    assert!(!actions.is_empty());
    assert_eq!(driver.machine.wake_at(), None);
}

/// The promotion was asked of a postmaster that is gone since.
#[test]
fn a_promotion_that_a_restart_interrupted_is_asked_for_again() {
    let mut driver = Driver::starting(World::unlocked("pg2").silence());
    driver.promotes = false;
    let promotes = |action: &Action| matches!(action, Action::StartJob(Job::Promote));
    driver.rest();
    assert!(driver.saw(promotes), "{:?}", driver.seen);
    assert_eq!(driver.machine.memory().role, Role::Promoted);
    driver.seen.clear();
    let Process::Running(mut identity) = driver.server.process else {
        panic!("no postmaster")
    };
    identity.pid += 1;
    driver.server.process = Process::Running(identity);
    driver.now = driver.now + TTL / 3;
    driver.rest();
    assert!(driver.saw(promotes), "{:?}", driver.seen);
}

/// The receiver is still connected to the former leader, whose timeline has the same number as the new leader's.
#[test]
fn divergence_compare_though_wal_streams_from_another_server() {
    let compares = |sender: &str| {
        let mut driver = Driver::starting(World::of("pg2"));
        let wal = driver.server.wal.as_mut().expect("a running server");
        let receiver = wal.receiver.as_mut().expect("a receiver");
        receiver.sender_host = Some(sender.into());
        receiver.sender_port = Some(5432);
        driver.rest();
        driver.saw(|action| matches!(action, Action::StartJob(Job::CheckDivergence { .. })))
    };
    let leader = World::of("pg2").cluster.members[0].data.connection();
    let leader = leader.expect("an address");
    assert_eq!(leader.port, 5432);
    assert!(!compares(&leader.host));
    assert!(compares("somewhere.else"));
}

/// In pause, an operator restarts a primary that an earlier agent ran. Its commits must wait for the standbys in `/sync`.
#[test]
fn sync_names_of_a_restarted_primary_come_from_sync() {
    let mut world = World::of("pg1").stopped(ControlState::ShutDown);
    let config = world.cluster.config.as_mut().expect("a configuration");
    config.version = primacy_model::Version(2);
    config.value.insert("synchronous_mode".into(), true.into());
    config.value.insert("pause".into(), true.into());
    let mut world = world.sync("pg1", &["pg2"]);
    world.cluster.leader = None;
    let mut driver = Driver::starting(world);
    driver.rest();
    let actions = driver.step(Event::Operator(OperatorRequest::Restart {
        id: 1,
        role: None,
        below_version: None,
        pending: false,
        timeout: None,
    }));
    driver.finish(actions);
    let starts = |action: &Action| {
        matches!(
            action,
            Action::StartJob(Job::Restart { upstream: None, .. })
        )
    };
    assert!(driver.saw(starts), "{:?}", driver.seen);
    let names = driver.machine.memory().sync.managed.as_deref();
    assert_eq!(names, Some("pg2"));
}

/// A primary hangs, and its agent is restarted. The new agent adopts the leader key and then loses it.
#[test]
fn an_unresponsive_server_is_killed_at_lease_expiry_unless_it_is_a_starting_standby() {
    let loses = |standby: bool, readiness: Readiness| {
        let mut world = World::of("pg1");
        world.server.wal = None;
        world.server.readiness = readiness;
        world.server.recovery_signal = standby;
        let mut driver = Driver::starting(world);
        driver.rest();
        assert!(driver.machine.lease().is_held(driver.now), "taken over");
        driver.reachable = false;
        let ends =
            |action: &Action| kills(action) || matches!(action, Action::StartJob(Job::Stop { .. }));
        driver.pass_time(2 * TTL, ends)
    };
    assert!(loses(false, Readiness::NoAnswer));
    assert!(loses(false, Readiness::Rejecting));
    assert!(loses(true, Readiness::NoAnswer), "it may be promoting");
    assert!(!loses(true, Readiness::Rejecting));
}

/// Another member may lead by then.
#[test]
fn start_crash_recovery_is_followed_by_a_new_cluster_view() {
    let mut driver = Driver::starting(World::unlocked("pg2").stopped(ControlState::InProduction));
    let mut queue = driver.step(Event::Tick);
    let recovers = |action: &Action| matches!(action, Action::StartJob(Job::CrashRecovery));
    while !queue.iter().any(recovers) {
        let action = queue.remove(0);
        if let Some(event) = driver.answer(&action) {
            queue.extend(driver.step(event));
        }
    }
    let actions = driver.step(Event::JobDone(JobReport::Done));
    let reads = |action: &Action| {
        matches!(
            action,
            Action::ReadCluster {
                followed_within: None,
                ..
            }
        )
    };
    assert!(actions.iter().any(reads), "{actions:?}");
}

/// With the default `retry_timeout`, each observation of a hung server takes five seconds.
#[test]
fn a_slow_observation_does_not_outdate_the_reports_of_the_candidates() {
    let mut driver = Driver::leading();
    driver.peers = World::of("pg1")
        .peers(&[("pg2", Some(u64::MAX / 2))])
        .peers
        .unwrap();
    driver.server.wal = None;
    driver.server.probes.connection = Some(driver.machine.global().primary_hang_timeout);
    let actions = driver.step(Event::StoreChanged(StoreKey::Unknown));
    let (observations, mut queue): (Vec<_>, Vec<_>) =
        (actions.into_iter()).partition(|it| matches!(it, Action::Observe { .. }));
    driver.finish(queue);
    driver.now = driver.now + driver.machine.observation_budget();
    queue = observations;
    let is_stop = |it: &Action| matches!(it, Action::StartJob(Job::Stop { .. }));
    while !driver.saw(is_stop) {
        let event = driver.answer(&queue.remove(0));
        queue.extend(event.into_iter().flat_map(|it| driver.step(it)));
        let begins_again = queue
            .iter()
            .any(|it| matches!(it, Action::ReadCluster { .. }));
        assert!(!begins_again || driver.saw(is_stop), "{queue:?}");
    }
}

#[test]
fn each_edit_of_the_history_is_undone_once() {
    let mut driver = Driver::leading();
    let writes =
        |it: &&Action| matches!(step_of(it), Some(Step::Local(LocalStep::WriteHistory(_))));
    for edit in [r#"[[1,5,"r","t","pg9"]]"#, r#"[[1,6,"r","t","pg9"]]"#] {
        driver.seen.clear();
        driver.cluster.history = History::from_json(edit);
        driver.pass_time(TTL, |_| false);
        assert_eq!(driver.seen.iter().filter(writes).count(), 1, "{edit}");
    }
}

#[test]
fn a_new_agent_demotes_a_replaced_primary_that_is_in_a_smart_shutdown() {
    let world = World::of("pg1").with(|w| {
        w.cluster.leader = Some(world::leader("pg2"));
        w.server.wal = None;
        w.server.readiness = primacy_model::Readiness::Rejecting;
        w.server.control = Some(world::control(primacy_model::ControlState::InProduction));
    });
    let mut driver = Driver::starting(world);
    let stops = |action: &Action| matches!(action, Action::StartJob(Job::Stop { .. }));
    driver.pass_time(Duration::from_secs(1), stops);
    assert!(driver.saw(stops));
}
