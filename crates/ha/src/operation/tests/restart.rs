//! How long a start and a stop may take, the back-off of a race, the history.

use std::assert_matches;
use std::time::Duration;

use primacy_config::SynchronousMode;
use primacy_model::{ControlState, History, Readiness, Role, State, Timeline};

use crate::tests::world::{NOW, POSITION, World, primary_wal};
use crate::{
    DemotionMode, Job, LocalStep, PendingOperation, RewindState, Rule, Shutdown, Step, StopReason,
    StoreStep, Upstream,
};

const HERE: u64 = POSITION.0;

fn starting(for_seconds: u64) -> World {
    World::of("pg1").with(|w| {
        w.server.wal = None;
        w.server.readiness = Readiness::Rejecting;
        w.memory.state = State::Starting;
        w.memory.start.since = Some(NOW - Duration::from_secs(for_seconds));
    })
}

fn fails_over(step: &Step) -> bool {
    matches!(
        step,
        Step::StartJob(Job::Stop {
            reason: StopReason::Demotion(DemotionMode::Immediate),
            ..
        })
    )
}

#[test]
fn start_timeout_hands_over() {
    let candidate = |world: World| world.peers(&[("pg2", Some(HERE))]);
    let asked = |world: World, seconds| {
        world.with(|w| w.memory.start.timeout = Some(Duration::from_secs(seconds)))
    };
    assert_eq!(
        candidate(starting(299)).because(Rule::StartTimeout),
        Step::Wait
    );
    assert!(fails_over(
        &candidate(starting(300)).because(Rule::StartTimeout)
    ));
    assert_eq!(
        starting(900)
            .silence()
            .because(Rule::SwitchoverPeerUnreachable),
        Step::Wait
    );
    // The operator's timeout for this restart takes precedence.
    assert!(fails_over(&candidate(asked(starting(5), 5)).step()));
    assert_eq!(candidate(asked(starting(400), 900)).step(), Step::Wait);
    let follower = candidate(starting(900)).with(|w| {
        w.cluster.leader = Some(crate::tests::world::leader("pg3"));
        w.lease = crate::Lease::None;
    });
    assert!(!fails_over(&follower.step()));
    let paused = candidate(starting(900)).with(|w| w.global.pause = true);
    assert!(!fails_over(&paused.step()));
}

#[test]
fn demotion_is_limited_by_primary_stop_timeout() {
    let bounded = |world: World| match world.step() {
        Step::StartJob(Job::Stop { timeout, .. }) => timeout,
        other => panic!("{other:?}"),
    };
    let limit = Some(Duration::from_secs(9));
    let switchover = || {
        World::of("pg1")
            .failover(Some("pg1"), Some("pg2"))
            .peers(&[("pg2", Some(HERE))])
            .with(|w| w.global.primary_stop_timeout = limit)
    };
    assert_eq!(bounded(switchover()), None);
    assert_eq!(bounded(switchover().sync("pg1", &["pg2"])), limit);
    let ending = |mode| {
        World::of("pg1").with(|w| {
            w.global.primary_stop_timeout = limit;
            w.global.synchronous_mode = mode;
            w.memory.shutdown = Some(Shutdown {
                since: NOW,
                has_stopped: false,
                final_wal: None,
                stop_failed: false,
                leave_server: None,
            });
        })
    };
    assert_eq!(bounded(ending(SynchronousMode::Off)), None);
    assert_eq!(bounded(ending(SynchronousMode::On)), limit);
}

/// Builds a race with 10 s of backoff and a `loop_wait` of 4 s. The lock was freed `unlocked` seconds ago, and WAL arrived `moved` seconds
/// ago.
fn backing_off(unlocked: u64, moved: Option<u64>) -> World {
    World::unlocked("pg2").silence().with(|w| {
        w.global.primary_race_backoff = Duration::from_secs(10);
        w.global.loop_wait = Duration::from_secs(4);
        w.memory.race.unlocked_since = Some(NOW - Duration::from_secs(unlocked));
        let moved = moved.map(|ago| NOW - Duration::from_secs(ago));
        w.memory.race.wal_moved = Some((POSITION, moved));
    })
}

#[test]
fn race_backoff_leaves_the_lock_to_the_old_primary() {
    let races =
        |world: &World| matches!(world.step(), Step::Store(StoreStep::AcquireLeader { .. }));
    // The old primary gets the first loop_wait even if no WAL arrives.
    assert!(!races(&backing_off(3, None)));
    backing_off(3, None).because(Rule::RaceBackoff);
    assert!(races(&backing_off(4, None)));
    assert!(races(&backing_off(5, Some(4))));
    // While WAL arrives, the member waits for the whole backoff.
    assert!(!races(&backing_off(9, Some(1))));
    assert_eq!(
        backing_off(9, Some(1)).decide().summary,
        "the old primary may still be alive, wal position moved since last heart beat loop: not racing for the lock yet"
    );
    assert!(races(&backing_off(10, Some(1))));
    let silent = backing_off(9, Some(1)).with(|w| w.wal().receiver = None);
    assert!(races(&silent));
    // Cases without a backoff.
    assert!(races(
        &backing_off(1, None).with(|w| w.global.primary_race_backoff = Duration::ZERO)
    ));
    assert!(races(
        &backing_off(1, None).with(|w| w.memory.race.wal_moved = None)
    ));
    assert!(races(
        &backing_off(1, None).failover(Some("pg1"), Some("pg2"))
    ));
    let primary = backing_off(1, None).with(|w| w.server.wal = Some(primary_wal()));
    assert!(races(&primary), "a primary takes its lock back at once");
}

#[test]
fn history_write_on_the_first_timeline() {
    let stale = World::of("pg1").with(|w| {
        w.cluster.history = History::from_json(r#"[[1,5,"r","t","pg9"],[2,9,"r","t","pg9"]]"#);
    });
    assert_eq!(
        stale.because(Rule::HistoryWrite),
        Step::Local(LocalStep::WriteHistory(Timeline(1)))
    );
    let incomplete = |text: &str| {
        World::of("pg1").with(|w| {
            w.wal().timeline = Some(Timeline(2));
            w.wal().checkpoint_timeline = Some(Timeline(2));
            w.memory.promotion.checkpoint_done = Some(Timeline(2));
            w.cluster.history = History::from_json(text);
        })
    };
    assert_eq!(incomplete(r#"[[1,5,"r","t","pg1"]]"#).step(), Step::Wait);
    for text in [r#"[[1,5,"r"]]"#, "[]", r#"[[2,5,"r","t","pg1"]]"#] {
        assert_eq!(
            incomplete(text).step(),
            Step::Local(LocalStep::WriteHistory(Timeline(2))),
            "{text}"
        );
    }
}

#[test]
fn history_write_is_repeated_and_delays_nothing() {
    let second = || {
        World::of("pg1").with(|w| {
            w.wal().timeline = Some(Timeline(2));
            w.wal().checkpoint_timeline = Some(Timeline(2));
            w.memory.promotion.checkpoint_done = Some(Timeline(2));
            w.memory.promotion.history_done = Some(Timeline(2));
            w.cluster.history = None;
        })
    };
    assert_eq!(
        second().step(),
        Step::Local(LocalStep::WriteHistory(Timeline(2)))
    );
    let failed = |ago| {
        second()
            .with(|w| w.memory.promotion.history_failed_at = Some(NOW - Duration::from_secs(ago)))
    };
    assert_eq!(failed(9).step(), Step::Wait);
    assert_eq!(
        failed(10).step(),
        Step::Local(LocalStep::WriteHistory(Timeline(2)))
    );
}

#[test]
fn operator_restart_has_its_own_timeout() {
    let timeout = |asked: Option<u64>, configured| {
        let world = World::of("pg1").with(|w| {
            w.global.primary_start_timeout = Duration::from_secs(configured);
            w.memory.operation = Some(PendingOperation::Restart {
                timeout: asked.map(Duration::from_secs),
            });
        });
        match world.because(Rule::OperatorRestart) {
            Step::StartJob(Job::Restart { timeout, .. }) => timeout.as_secs(),
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(timeout(Some(5), 0), 5);
    assert_eq!(timeout(None, 20), 20);
    assert_eq!(timeout(None, 0), 300);
}

#[test]
fn operator_restart_follows_no_upstream_before_a_comparison() {
    let upstream = |world: World| {
        let restart = Some(PendingOperation::Restart { timeout: None });
        match world
            .with(|w| w.memory.operation = restart)
            .because(Rule::OperatorRestart)
        {
            Step::StartJob(Job::Restart { upstream, .. }) => upstream,
            other => panic!("{other:?}"),
        }
    };
    let streams = upstream(World::of("pg2"));
    assert_matches!(streams, Some(Upstream::Member { .. }));
    // A stopped former primary that has not been compared with its successor.
    let stopped = || World::of("pg2").stopped(ControlState::ShutDown);
    assert_eq!(upstream(stopped()), Some(Upstream::Nobody));
    let diverged = World::of("pg2").with(|w| w.memory.divergence.set(RewindState::Needed));
    assert_eq!(upstream(diverged), Some(Upstream::Nobody));
    let compared = stopped().with(|w| w.memory.divergence.set(RewindState::NotNeeded));
    assert!(matches!(upstream(compared), Some(Upstream::Member { .. })));
    // The leader's switch point is unknown until it is promoted.
    let promoting = World::of("pg2").with(|w| w.cluster.members[0].data.role = Some(Role::Replica));
    assert_eq!(upstream(promoting), Some(Upstream::Nobody));
}
