//! The machine's behavior during a pause, and when one starts or ends.

use std::time::Duration;

use primacy_config::{GlobalConfig, TimingLimits};
use primacy_model::{Role, State, Version};

use crate::tests::driver::{Driver, TTL, kills};
use crate::tests::world::{self, World};
use crate::{
    Action, Event, FenceOrder, Job, Lease, Machine, RenewalResult, RewindState, StoreStep,
};

const CYCLE: Duration = Duration::from_secs(11);

fn set_pause(driver: &mut Driver, pause: bool) {
    let config = driver.cluster.config.as_mut().expect("a configuration");
    config.value.insert("pause".into(), pause.into());
    config.version = Version(config.version.0 + 1);
    let actions = driver.step(Event::StoreChanged(crate::StoreKey::Config));
    driver.finish(actions);
    driver.pass_time(CYCLE, |_| false);
    driver.seen.clear();
}

fn paused(mut driver: Driver) -> Driver {
    set_pause(&mut driver, true);
    driver
}

fn harms(action: &Action) -> bool {
    kills(action) || matches!(action, Action::StartJob(_))
}

#[test]
fn a_ttl_that_is_no_number_leaves_the_one_in_force() {
    let mut driver = Driver::leading();
    let set = |driver: &mut Driver, ttl: serde_json::Value| {
        let config = driver.cluster.config.as_mut().expect("a configuration");
        config.value.insert("ttl".into(), ttl);
    };
    set(&mut driver, 60.into());
    set_pause(&mut driver, false);
    assert_eq!(driver.machine.global().ttl, Duration::from_secs(60));
    set(&mut driver, "40s".into());
    set_pause(&mut driver, true);
    assert_eq!(driver.machine.global().ttl, Duration::from_secs(60));
    // Settings unrelated to the rejected one still apply.
    assert!(driver.machine.global().pause);
}

#[test]
fn a_pause_keeps_the_primary_without_a_store() {
    let mut driver = Driver::leading();
    set_pause(&mut driver, true);
    driver.reachable = false;
    assert!(!driver.pass_time(3 * TTL, harms));
}

#[test]
fn a_primary_that_was_deposed_before_the_pause_is_stopped() {
    let mut driver = Driver::leading();
    driver.step(Event::Doubted(true));
    driver.cluster.leader = Some(world::leader("pg2"));
    let config = driver.cluster.config.as_mut().expect("a configuration");
    config.value.insert("pause".into(), true.into());
    config.version = Version(500);
    let stops = |action: &Action| matches!(action, Action::StartJob(Job::Stop { .. }));
    assert!(driver.pass_time(CYCLE, stops));
}

#[test]
fn a_primary_that_finds_its_successor_is_suspended_before_it_is_observed() {
    for is_shutting_down in [false, true] {
        let mut driver = Driver::leading();
        driver.machine.memory.fence = crate::FenceState::Armed;
        driver.cluster = World::of("pg1").sync("pg2", &["pg1"]).cluster;
        driver.cluster.leader = Some(world::leader("pg2"));
        let mut actions = driver.step(Event::StoreChanged(crate::StoreKey::Unknown));
        actions.retain(|it| matches!(it, Action::Observe { .. }));
        actions.extend(driver.step(Event::ClusterRead(Ok(driver.cluster.clone()))));
        assert!(driver.saw(|it| matches!(it, Action::Suspend(_))));
        if is_shutting_down {
            actions.extend(driver.step(Event::Terminate));
        }
        driver.finish(actions);
        assert!(driver.saw(|it| matches!(
            it,
            Action::StartJob(Job::Stop {
                mode: crate::StopMode::Immediate,
                checkpoint: false,
                ..
            })
        )));
    }
}

#[test]
fn lease_lost_in_a_paused_cluster_stops_nothing() {
    let mut driver = paused(Driver::leading());
    driver.cluster.leader = Some(world::leader("pg2"));
    let sent = driver.now;
    let actions = driver.step(Event::Renewed {
        sent,
        result: RenewalResult::Expired,
    });
    driver.finish(actions);
    assert!(!driver.pass_time(2 * TTL, harms));
    assert_eq!(driver.machine.lease(), Lease::None);
    let armed =
        |action: &Action| matches!(action, Action::SetFence(order) if *order != FenceOrder::Disarm);
    assert!(!driver.saw(armed));
    // After the pause, this is a second primary. The fence must stop it if the agent freezes.
    let config = driver.cluster.config.as_mut().expect("a configuration");
    config.value.insert("pause".into(), false.into());
    config.version = Version(500);
    let stops = |action: &Action| matches!(action, Action::StartJob(Job::Stop { .. }));
    assert!(driver.pass_time(CYCLE, stops));
    assert!(driver.saw(armed));
}

/// In pause, a primary keeps running without the lock, but no promotion may complete without it.
#[test]
fn a_running_promotion_is_fenced_in_pause_and_ends_with_the_lease() {
    let mut driver = Driver::starting(World::unlocked("pg2").silence());
    driver.promotes = false;
    driver.rest();
    assert_eq!(driver.machine.memory().role, Role::Promoted);
    set_pause(&mut driver, true);
    let armed = |action: &Action| matches!(action, Action::SetFence(FenceOrder::Until(_)));
    let disarmed = |action: &Action| matches!(action, Action::SetFence(FenceOrder::Disarm));
    driver.pass_time(CYCLE, |_| false);
    assert!(driver.saw(armed) && !driver.saw(disarmed));
    driver.reachable = false;
    assert!(driver.pass_time(2 * TTL, kills));

    // The next agent finds the pending promotion.
    let mut world = World::of("pg2");
    world.server.promoting = true;
    world
        .cluster
        .config
        .as_mut()
        .expect("a configuration")
        .value
        .insert("pause".into(), true.into());
    let mut driver = Driver::starting(world);
    driver.reachable = false;
    driver.rest();
    let limited = |action: &Action| matches!(action, Action::SetFence(FenceOrder::AtMost(_)));
    assert!(driver.saw(limited));
    driver.reachable = true;
    let stops = |action: &Action| matches!(action, Action::StartJob(Job::Stop { .. }));
    assert!(driver.pass_time(CYCLE, stops));
}

#[test]
fn pause_stopped_server_can_lead_again() {
    let mut driver = paused(Driver::leading());
    let running = driver.server.clone();
    driver.die();
    let actions = driver.step(Event::PostmasterChanged);
    driver.finish(actions);
    let released = |action: &Action| {
        matches!(
            action,
            Action::Write {
                step: StoreStep::ReleaseLeader { .. },
                ..
            }
        )
    };
    assert!(driver.saw(released));
    assert_eq!(driver.machine.memory().state, State::Stopped);
    assert!(!driver.pass_time(2 * TTL, harms), "it was started");
    driver.server = running;
    driver.pass_time(CYCLE, |_| false);
    assert!(driver.machine.lease().is_held(driver.now));
    assert_eq!(driver.machine.memory().role, Role::Primary);
    assert!(!driver.saw(harms));
}

#[test]
fn race_paused_primary_may_have_been_promoted_by_hand() {
    let mut driver = Driver::starting(World::of("pg2"));
    driver.rest();
    let mut driver = paused(driver);
    driver.server.wal = Some(world::primary_wal());
    assert!(
        !driver.pass_time(2 * TTL, harms),
        "parallel primaries are tolerated"
    );
    assert_eq!(driver.machine.lease(), Lease::None);
    driver.cluster.leader = None;
    driver.pass_time(CYCLE, |_| false);
    let took = |action: &Action| {
        matches!(
            action,
            Action::Write {
                step: StoreStep::AcquireLeader { .. },
                ..
            }
        )
    };
    assert!(driver.saw(took));
}

#[test]
fn divergence_compare_after_a_pause() {
    let mut driver = Driver::starting(World::of("pg2"));
    driver.rest();
    let mut driver = paused(driver);
    set_pause(&mut driver, false);
    let receiver = driver
        .server
        .wal
        .as_mut()
        .expect("a running server")
        .receiver
        .take();
    assert!(receiver.is_some());
    let compares =
        |action: &Action| matches!(action, Action::StartJob(Job::CheckDivergence { .. }));
    assert!(driver.pass_time(CYCLE, compares));
}

#[test]
fn divergence_is_forgotten_after_a_pause() {
    let mut driver = Driver::starting(World::of("pg2").with(|w| {
        // The standby does not stream and cannot be compared.
        w.wal().receiver = None;
        w.local.use_pg_rewind = true;
    }));
    driver.pass_time(CYCLE, |_| false);
    let mut driver = paused(driver);
    driver.die();
    driver.pass_time(CYCLE, |_| false);
    let before = driver.machine.memory().divergence.state();
    assert_ne!(before, RewindState::Initial);
    let config = driver.cluster.config.as_mut().expect("a configuration");
    config.value.insert("pause".into(), false.into());
    config.version = Version(500);
    let compares =
        |action: &Action| matches!(action, Action::StartJob(Job::CheckDivergence { .. }));
    assert!(driver.pass_time(CYCLE, compares), "compared afresh");
}

#[test]
fn the_fence_keeps_the_previous_agents_deadline_until_the_store_shows_the_pause() {
    let disarms = |action: &Action| matches!(action, Action::SetFence(FenceOrder::Disarm));
    let mut driver = Driver::starting(World::of("pg1"));
    let paused = GlobalConfig {
        pause: true,
        ..GlobalConfig::default()
    };
    driver.machine = Machine::new(
        World::of("pg1").local,
        paused,
        TimingLimits::PATRONI,
        driver.now,
    );
    let config = driver.cluster.config.as_mut().expect("a configuration");
    config.value.insert("pause".into(), true.into());
    driver.reachable = false;
    driver.rest();
    assert!(
        !driver.saw(disarms),
        "known from the cached configuration alone"
    );
    driver.reachable = true;
    assert!(driver.pass_time(CYCLE, disarms));
}
