//! The setting `leader_ttl`.

use std::time::Duration;

use primacy_config::WatchdogMode;
use primacy_model::{DynamicConfig, Version};
use serde_json::{Value, json};

use crate::tests::driver::{Driver, TTL, kills};
use crate::tests::world::World;
use crate::{Action, Event, FenceOrder, Lease};

fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn configure(driver: &mut Driver, value: Value) {
    driver.cluster.config = Some(DynamicConfig {
        value: value.as_object().cloned().unwrap_or_default(),
        version: Version(driver.now.0.as_secs()),
    });
    let actions = driver.step(Event::PostmasterChanged);
    driver.finish(actions);
}

fn start(world: World, dynamic: Value) -> Driver {
    let mut driver = Driver::starting(world);
    for member in &mut driver.cluster.members {
        (member.data.short_lease, member.data.bridges) = (true, true);
    }
    configure(&mut driver, dynamic);
    driver
}

/// Returns a leader that has led for long enough.
fn leader(world: World, dynamic: Value) -> Driver {
    let mut driver = start(world, dynamic);
    wait(&mut driver, 45);
    driver
}

fn wait(driver: &mut Driver, time: u64) {
    assert!(!driver.pass_time(seconds(time), kills));
}

/// Returns how long the agent and the fence rely on the lease from now on.
fn remaining(driver: &Driver) -> Duration {
    let Lease::Held { until, .. } = driver.machine.lease() else {
        panic!("no lease")
    };
    let fence = driver.machine.heartbeat.fence;
    assert_eq!(fence, Some(FenceOrder::Until(until)));
    until.since(driver.now)
}

#[test]
fn the_lease_is_short_only_while_nothing_speaks_against_it() {
    type Change = fn(&mut Driver);
    let rows: [(&str, Change); 4] = [
        ("removed", |it| configure(it, json!({"loop_wait": 10}))),
        ("pause", |it| {
            configure(it, json!({"leader_ttl": 4, "pause": true}))
        }),
        ("not below ttl", |it| {
            configure(it, json!({"leader_ttl": 40}))
        }),
        ("Patroni joins", |it| {
            it.cluster.members[2].data.short_lease = false
        }),
    ];
    for (name, change) in rows {
        let mut driver = leader(World::of("pg1"), json!({"leader_ttl": 4}));
        assert_eq!(driver.machine.requested_ttl(), seconds(4), "{name}");
        assert!(remaining(&driver) <= seconds(4), "{name}");
        change(&mut driver);
        wait(&mut driver, 12);
        assert_eq!(driver.machine.requested_ttl(), TTL, "{name}");
    }
}

#[test]
fn the_first_lease_lasts_for_ttl_and_the_short_one_counts_from_its_request() {
    let mut driver = start(World::of("pg1"), json!({"leader_ttl": 4}));
    wait(&mut driver, 29);
    assert_eq!(driver.machine.requested_ttl(), TTL);
    driver.now = driver.now + seconds(2);
    driver.step(Event::Tick);
    assert_eq!(driver.machine.requested_ttl(), seconds(4));
    assert_eq!(remaining(&driver), seconds(4));
}

#[test]
fn a_primary_without_the_store_stops_within_the_short_lease() {
    let dynamic = json!({"leader_ttl": 4, "failsafe_mode": false});
    let mut driver = leader(World::of("pg1"), dynamic);
    driver.reachable = false;
    wait(&mut driver, 2);
    assert!(driver.pass_time(Duration::from_millis(1500), kills));
}

#[test]
fn promises_come_in_time_and_restore_ttl() {
    for is_removed in [false, true] {
        let mut driver = leader(World::of("pg1"), json!({"leader_ttl": 4}));
        if is_removed {
            configure(&mut driver, json!({"loop_wait": 10}));
        }
        driver.reachable = false;
        wait(&mut driver, 20);
        driver.reachable = true;
        wait(&mut driver, 25);
        assert_eq!(driver.machine.requested_ttl(), TTL);
        wait(&mut driver, 30);
        assert_eq!(driver.machine.requested_ttl() == TTL, is_removed);
    }
}

#[test]
fn the_watchdog_keeps_its_margin() {
    for (lease, margin, requested, timeout) in [
        (4, 5, 30, 25),
        (4, -1, 30, 15),
        (4, 1, 4, 3),
        (10, 5, 10, 5),
    ] {
        let world = World::of("pg1").with(|w| {
            w.local.watchdog.mode = WatchdogMode::Required;
            w.local.watchdog.safety_margin = margin;
            w.server.watchdog_usable = true;
        });
        let driver = leader(world, json!({"leader_ttl": lease}));
        assert_eq!(driver.machine.requested_ttl(), seconds(requested));
        let last = driver.seen.iter().rev().find_map(|action| match action {
            Action::PingWatchdog { timeout, .. } => Some(*timeout),
            _ => None,
        });
        assert_eq!(last, Some(seconds(timeout)), "{lease} {margin}");
    }
}

#[test]
fn a_standby_notices_the_expiry_without_its_watch() {
    let mut driver = start(World::of("pg2"), json!({"leader_ttl": 4}));
    wait(&mut driver, 12);
    let reads = |action: &Action| matches!(action, Action::ReadCluster { .. });
    assert!(driver.pass_time(seconds(1), reads));
}
