//! Another member holds the lock.

use std::assert_matches;
use std::time::Duration;

use primacy_model::{
    ControlState, History, Lsn, MemberData, PendingRestart, PendingRestartReasons,
    ReplicationState, Role, State, Tags, Timeline,
};
use serde_json::json;

use super::upstream::reachable;
use crate::tests::driver::{Driver, step_of};
use crate::tests::world::{NOW, POSITION, POSTMASTER, World, leader};
use crate::{Action, Job, LocalStep, RewindState, Rule, Step, Upstream};

fn follows(step: &Step) -> String {
    match step {
        Step::Local(LocalStep::Follow(upstream)) | Step::StartJob(Job::Start { upstream }) => {
            upstream.to_string()
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn follow_upstream_is_left_alone_if_it_is_right() {
    let decision = World::of("pg2").decide();
    assert_eq!(decision.step, Step::Wait);
    assert_eq!(
        decision.summary,
        "no action. I am (pg2), a secondary, and following a leader (pg1)"
    );
}

#[test]
fn follow_upstream_depends_on_the_tags() {
    let forgetful = |tags| {
        World::of("pg2")
            .tags(tags)
            .with(|w| w.memory.follow.configured = None)
            .with(|w| {
                w.cluster.members[2].data.replication_state = Some(ReplicationState::Streaming)
            })
    };
    assert_eq!(follows(&forgetful(json!({})).step()), "pg1");
    assert_eq!(
        follows(&forgetful(json!({"replicatefrom": "pg3"})).step()),
        "pg3"
    );
    assert_eq!(
        follows(&forgetful(json!({"replicatefrom": "gone"})).step()),
        "pg1"
    );
    assert_eq!(
        follows(&forgetful(json!({"replicatefrom": "pg2"})).step()),
        "pg1"
    );
    assert_eq!(
        follows(&forgetful(json!({"nostream": true})).step()),
        "no upstream"
    );
}

#[test]
fn follow_upstream_stays_the_leader_until_the_named_member_has_caught_up() {
    let world = |position| {
        World::of("pg2")
            .tags(json!({"replicatefrom": "pg3"}))
            .with(|w| {
                w.cluster.members[1].data.xlog_location = Some(Lsn(500));
                w.cluster.members[2].data.xlog_location = Some(Lsn(position));
                w.cluster.members[2].data.replication_state = Some(ReplicationState::Streaming);
            })
    };
    assert_eq!(world(499).step(), Step::Wait);
    assert_eq!(follows(&world(500).step()), "pg3");
}

#[test]
fn follow_upstream_is_the_leader_until_the_named_member_has_its_timeline() {
    // pg1 leads on timeline 2. The result is the upstream of pg2 if it had none before, and if it had pg3.
    let upstreams = |change: fn(&mut MemberData)| {
        [false, true].map(|is_cascading| {
            let mut w = World::of("pg2").tags(json!({"replicatefrom": "pg3"}));
            w.cluster.history = History::from_json(r#"[[1,100,"r","t","pg1"]]"#);
            w.cluster.members[0].data.timeline = Some(Timeline(2));
            let named = &mut w.cluster.members[2];
            named.data.timeline = Some(Timeline(2));
            named.data.replication_state = Some(ReplicationState::Streaming);
            change(&mut named.data);
            w.memory.follow.configured = reachable(named)
                .filter(|_| is_cascading)
                .map(|it| (it, POSTMASTER));
            match w.step() {
                Step::Wait | Step::Local(LocalStep::Reconnect) if is_cascading => "pg3".into(),
                step => follows(&step),
            }
        })
    };
    assert_eq!(upstreams(|_| ()), ["pg3", "pg3"]);
    assert_eq!(
        upstreams(|it| it.timeline = Some(Timeline(1))),
        ["pg1", "pg3"]
    );
    assert_eq!(upstreams(|it| it.replication_state = None), ["pg1", "pg3"]);
    let from_archive = |it: &mut MemberData| {
        it.replication_state = Some(ReplicationState::InArchiveRecovery);
        it.tags = Tags::from_json(&json!({"nostream": true}));
    };
    assert_eq!(upstreams(from_archive), ["pg3", "pg3"]);
    let unusable: [fn(&mut MemberData); 6] = [
        |it| it.role = Some(Role::Primary),
        |it| it.role = Some(Role::Demoted),
        |it| it.state = Some(State::CreatingReplica),
        |it| it.state = Some(State::Stopped),
        |it| it.withdrawn = Some("my WAL has diverged".into()),
        |it| (it.timeline, it.xlog_location) = (Some(Timeline(1)), Some(Lsn(101))),
    ];
    for change in unusable {
        assert_eq!(upstreams(change), ["pg1", "pg1"]);
    }
}

#[test]
fn divergence_compare_at_once_when_the_wal_passes_the_switch_point() {
    let compares =
        |action: &Action| matches!(action, Action::StartJob(Job::CheckDivergence { .. }));
    let cycle = Duration::from_secs(11);
    let mut world = World::of("pg2");
    world.cluster.history = History::from_json(&format!(r#"[[1,{},"r","t","pg1"]]"#, POSITION.0));
    world.cluster.members[0].data.timeline = Some(Timeline(2));
    (world.wal().receiver, world.wal().replay_timeline) = (None, Some(Timeline(1)));
    let mut driver = Driver::starting(world);
    assert!(driver.pass_time(cycle, compares));
    driver.server.wal.as_mut().expect("a server").replay_lsn = Lsn(POSITION.0 + 1);
    assert!(driver.pass_time(cycle, compares));
    assert!(!driver.pass_time(cycle, compares), "/history may be wrong");
}

#[test]
fn follow_upstream_changes_with_the_leader() {
    let led_by_pg3 = |role| {
        World::of("pg2").with(|w| {
            w.cluster.leader = Some(leader("pg3"));
            w.cluster.members[2].data.role = Some(role);
            w.memory.divergence.set(RewindState::NotNeeded);
        })
    };
    let promoted = led_by_pg3(Role::Primary);
    assert_eq!(follows(&promoted.because(Rule::FollowUpstream)), "pg3");
    // A leader that is not promoted yet may create a different timeline with the same number.
    assert_eq!(
        led_by_pg3(Role::Replica).because(Rule::DivergenceWaitPromotion),
        Step::Wait
    );
    let ahead = led_by_pg3(Role::Replica).with(|w| {
        w.cluster.members[2].data.timeline = Some(Timeline(1));
        let wal = w.server.wal.as_mut().unwrap();
        (wal.receiver, wal.replay_timeline) = (None, Some(Timeline(2)));
    });
    assert_eq!(follows(&ahead.step()), "no upstream");
    let paused = led_by_pg3(Role::Replica).with(|w| w.global.pause = true);
    assert_eq!(paused.because(Rule::DivergenceWaitPromotion), Step::Wait);
    let stopped = led_by_pg3(Role::Replica).stopped(ControlState::ShutDownInRecovery);
    let stopped = stopped.with(|w| w.memory.divergence.set(RewindState::NotNeeded));
    assert_eq!(follows(&stopped.because(Rule::StartReplica)), "no upstream");
}

#[test]
fn follow_upstream_is_set_again_after_a_failed_change() {
    let is_change = |step: &Step| matches!(step, Step::Local(LocalStep::Follow(_)));
    let changes = |action: &Action| step_of(action).as_ref().is_some_and(is_change);
    let cycle = Duration::from_secs(30);
    let mut driver = Driver::starting(World::of("pg2"));
    driver.rest();
    assert!(!driver.pass_time(cycle, changes));
    let address = &mut driver.cluster.members[0].data.conn_url;
    let before = address.replace("postgres://elsewhere:5432/postgres".into());
    driver.fails = is_change;
    assert!(driver.pass_time(cycle, changes));
    driver.cluster.members[0].data.conn_url = before;
    assert!(driver.pass_time(cycle, changes));
}

#[test]
fn a_step_that_keeps_failing_does_not_let_the_member_key_expire() {
    let mut driver = Driver::starting(World::of("pg2"));
    driver.fails = |step| matches!(step, Step::Local(LocalStep::Follow(_)));
    let publishes = |action: &Action| matches!(action, Action::PublishMember(_));
    for _ in 0..3 {
        assert!(driver.pass_time(Duration::from_secs(12), publishes));
    }
    assert_eq!(driver.machine.memory().follow.configured, None);
}

#[test]
fn follow_resume_replay_after_a_pause() {
    let world = World::of("pg2").with(|w| w.wal().replay_paused = true);
    assert_eq!(
        world.because(Rule::FollowResumeReplay),
        Step::Local(LocalStep::ResumeReplay)
    );
    let old = World::of("pg2").with(|w| {
        w.wal().replay_paused = true;
        w.server.major_version = Some(13);
    });
    assert_eq!(old.step(), Step::Wait);
}

#[test]
fn follow_parameters_restarts_one_standby_at_a_time() {
    let mut reasons = PendingRestartReasons::new();
    reasons.insert("max_connections".into(), ("100".into(), "200".into()));
    let pending = || PendingRestart {
        reasons: reasons.clone(),
    };
    let of = |name| {
        World::of(name).with(|w| {
            w.wal().replay_paused = true;
            w.memory.follow.replay_paused_since = Some(NOW);
            w.memory.pending_restart = Some(pending());
            for member in &mut w.cluster.members {
                member.data.pending_restart = Some(pending());
            }
        })
    };
    let restarts = |step: &Step| matches!(step, Step::StartJob(Job::Restart { .. }));
    assert!(restarts(&of("pg2").step()));
    let cited = of("pg2").decide().reasons;
    assert!(cited.iter().all(|it| it.rule != Rule::OperatorRestart));
    assert!(matches!(of("pg3").step(), Step::WaitUntil(_)));
    // pg2 has restarted, or does not in time.
    let next = of("pg3").with(|w| w.cluster.members[1].data.pending_restart = None);
    assert!(restarts(&next.step()));
    let late = of("pg3").with(|w| {
        w.memory.follow.replay_paused_since = Some(NOW - Duration::from_secs(30));
    });
    assert!(restarts(&late.step()));
}

#[test]
fn follow_upstream_is_kept_without_a_leader() {
    let world = World::unlocked("pg2").peers(&[("pg3", Some(u64::MAX))]);
    assert!(!matches!(
        world.step(),
        Step::Local(LocalStep::Follow(Upstream::Nobody))
    ));
    // A leader that retakes its expired lock has a leader key before it has a member key.
    let unpublished = World::of("pg2").with(|w| {
        w.cluster.members.remove(0);
    });
    assert_eq!(unpublished.step(), Step::Wait);
    let archive_only = World::of("pg2")
        .tags(serde_json::json!({"nostream": true}))
        .with(|w| {
            w.cluster.members.remove(0);
        });
    assert_eq!(
        archive_only.step(),
        Step::Local(LocalStep::Follow(Upstream::Nobody))
    );
}

#[test]
fn divergence_wait_promotion_before_a_former_primary_follows() {
    let stopped = || World::of("pg2").stopped(ControlState::ShutDown);
    assert!(matches!(
        stopped().step(),
        Step::StartJob(Job::CheckDivergence { .. })
    ));
    let unready =
        stopped().with(|w| w.cluster.members[0].data.role = Some(primacy_model::Role::Replica));
    assert!(matches!(
        unready.because(Rule::DivergenceWaitPromotion),
        Step::WaitUntil(_)
    ));
    let same = stopped().with(|w| w.memory.divergence.set(RewindState::NotNeeded));
    assert_eq!(follows(&same.because(Rule::StartReplica)), "pg1");
}

#[test]
fn divergence_start_first_after_failed_comparisons() {
    let tried = |tries| {
        World::of("pg2").stopped(ControlState::ShutDown).with(|w| {
            w.memory.divergence.set(RewindState::Check {
                undecided: Some((NOW, tries)),
            });
        })
    };
    assert!(matches!(tried(1).step(), Step::WaitUntil(_)));
    assert_eq!(
        follows(&tried(20).because(Rule::DivergenceStartFirst)),
        "no upstream"
    );
}

/// A timeline of the same number need not be the same one: PostgreSQL would stream whatever comes next.
#[test]
fn divergence_wait_receiver_before_the_comparison() {
    let unknown = RewindState::Check { undecided: None };
    let tried = RewindState::Check {
        undecided: Some((NOW, 1)),
    };
    let led_by_pg3 = |rewind| {
        World::of("pg2").with(|w| {
            w.cluster.leader = Some(leader("pg3"));
            w.cluster.members[2].data.role = Some(Role::Primary);
            w.memory.divergence.set(rewind);
        })
    };
    // It still gets WAL from pg1, or would if that came back.
    for rewind in [unknown, tried] {
        assert_eq!(follows(&led_by_pg3(rewind).step()), "no upstream");
        let paused = led_by_pg3(rewind).with(|w| w.global.pause = true);
        assert_eq!(follows(&paused.step()), "no upstream");
        let forgotten = led_by_pg3(rewind).with(|w| w.memory.follow.configured = None);
        assert_eq!(follows(&forgotten.step()), "no upstream");
    }
    let apart = |rewind| {
        led_by_pg3(rewind).with(|w| {
            w.memory.follow.configured = Some((Upstream::Nobody, crate::tests::world::POSTMASTER));
        })
    };
    assert!(matches!(
        apart(unknown).because(Rule::DivergenceWaitReceiver),
        Step::WaitUntil(_)
    ));
    let idle = apart(unknown).with(|w| {
        let receiver = w.wal().receiver.as_mut();
        receiver.expect("a receiver").status = "waiting".into();
    });
    assert!(matches!(
        idle.step(),
        Step::StartJob(Job::CheckDivergence { .. })
    ));
    let ended = |rewind| apart(rewind).with(|w| w.wal().receiver = None);
    assert!(matches!(
        ended(unknown).step(),
        Step::StartJob(Job::CheckDivergence { .. })
    ));
    assert_eq!(ended(tried).because(Rule::DivergenceCompare), Step::Wait);
    let same = ended(RewindState::NotNeeded);
    assert_eq!(follows(&same.because(Rule::FollowUpstream)), "pg3");
    // WAL from the leader pg1 does not disturb the comparison with pg1.
    let from_leader = World::of("pg2").with(|w| w.memory.divergence.set(unknown));
    assert!(matches!(
        from_leader.step(),
        Step::StartJob(Job::CheckDivergence { .. })
    ));
    let restarts = led_by_pg3(unknown).with(|w| w.server.major_version = Some(12));
    assert!(matches!(
        restarts.step(),
        Step::StartJob(Job::CheckDivergence { .. })
    ));
}

#[test]
fn divergence_rewind_or_reinitialize_by_the_configuration() {
    let diverged = |change: fn(&mut World)| {
        World::of("pg2").stopped(ControlState::ShutDown).with(|w| {
            w.memory.divergence.set(RewindState::Needed);
            change(w);
        })
    };
    assert!(matches!(
        diverged(|_| ()).because(Rule::DivergenceRewind),
        Step::StartJob(Job::Rewind { .. })
    ));
    let copied = diverged(|w| {
        w.local.use_pg_rewind = false;
        w.local.remove_on_divergence = true;
    });
    let step = copied.because(Rule::DivergenceReinitialize);
    assert_matches!(
        step,
        Step::StartJob(Job::CreateReplica {
            reinitialize: true,
            ..
        })
    );
    let neither = diverged(|w| w.local.use_pg_rewind = false);
    assert_eq!(
        follows(&neither.step()),
        "no upstream",
        "it does not fit the leader's WAL"
    );
    let unrewindable = diverged(|w| {
        w.server.control.as_mut().expect("control data").rewindable = false;
    });
    assert_eq!(
        follows(&unrewindable.step()),
        "no upstream",
        "nothing is deleted unasked"
    );
}

#[test]
fn divergence_wait_checkpoint_of_the_leader() {
    let world = World::of("pg2").stopped(ControlState::ShutDown).with(|w| {
        w.memory.divergence.set(RewindState::Needed);
        w.cluster.members[0].data.checkpoint_pending = true;
    });
    assert!(matches!(
        world.because(Rule::DivergenceWaitCheckpoint),
        Step::WaitUntil(_)
    ));
}

#[test]
fn divergence_rewind_failed_copies_again_only_if_configured() {
    let failed = |remove| {
        World::of("pg2").stopped(ControlState::ShutDown).with(|w| {
            w.memory.divergence.set(RewindState::Failed);
            w.local.remove_on_rewind_failure = remove;
        })
    };
    assert!(matches!(
        failed(true).step(),
        Step::StartJob(Job::CreateReplica { .. })
    ));
    assert_eq!(follows(&failed(false).step()), "no upstream");
}

#[test]
fn follow_restart_if_the_upstream_needs_it() {
    let restart = World::of("pg2").with(|w| {
        w.memory.follow.needs_restart = w
            .memory
            .follow
            .configured
            .take()
            .map(|(upstream, _)| upstream);
    });
    let step = restart.because(Rule::FollowRestart);
    assert!(matches!(
        step,
        Step::StartJob(Job::Restart {
            upstream: Some(_),
            ..
        })
    ));
}

#[test]
fn divergence_crash_recovery_comes_before_the_rewind() {
    let crashed = World::of("pg2")
        .stopped(ControlState::InArchiveRecovery)
        .with(|w| w.memory.divergence.set(RewindState::Needed));
    assert_eq!(
        crashed.because(Rule::DivergenceCrashRecovery),
        Step::StartJob(Job::CrashRecovery)
    );
}

#[test]
fn divergence_reinitialize_only_if_configured() {
    let diverged = |remove| {
        World::of("pg2").stopped(ControlState::ShutDown).with(|w| {
            w.memory.divergence.set(RewindState::Needed);
            w.local.use_pg_rewind = false;
            w.local.remove_on_divergence = remove;
        })
    };
    let copies = |step: &Step| matches!(step, Step::StartJob(Job::CreateReplica { .. }));
    assert!(copies(
        &diverged(true).because(Rule::DivergenceReinitialize)
    ));
    assert!(!copies(
        &diverged(false).because(Rule::DivergenceUnrepairable)
    ));
}

#[test]
fn follow_reconnect_after_a_lost_connection() {
    let lost = |tried: Option<u64>| {
        World::of("pg2").with(|w| {
            w.wal().receiver = None;
            w.memory.divergence.set(RewindState::NotNeeded);
            w.memory.follow.reconnected_at = tried.map(|ago| NOW - Duration::from_secs(ago));
        })
    };
    assert_eq!(
        lost(None).because(Rule::FollowReconnect),
        Step::Local(LocalStep::Reconnect)
    );
    assert_eq!(lost(Some(1)).step(), Step::Wait);
    assert_eq!(lost(Some(2)).step(), Step::Local(LocalStep::Reconnect));
}
