//! A lease lasts only as long as the store has granted.

use std::time::Duration;

use primacy_config::{GlobalConfig, Watchdog};
use primacy_model::{DynamicConfig, Version};
use serde_json::json;

use crate::tests::driver::Driver;
use crate::tests::world::World;
use crate::{Action, Event, FenceOrder, Lease, watchdog};

fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// Returns how long the agent and the fence rely on the lease from now on.
fn remaining(driver: &Driver) -> Duration {
    let Lease::Held { until, .. } = driver.machine.lease() else {
        panic!("no lease")
    };
    assert_eq!(
        driver.machine.heartbeat.fence,
        Some(FenceOrder::Until(until))
    );
    until.since(driver.now)
}

fn configure(driver: &mut Driver, [ttl, loop_wait, retry_timeout]: [u64; 3]) {
    let value = json!({"ttl": ttl, "loop_wait": loop_wait, "retry_timeout": retry_timeout});
    driver.cluster.config = Some(DynamicConfig {
        value: value.as_object().cloned().unwrap_or_default(),
        version: Version(1_000 + ttl),
    });
    let actions = driver.step(Event::PostmasterChanged);
    driver.finish(actions);
}

fn timings(global: &GlobalConfig) -> [u64; 3] {
    [global.lease_time(), global.loop_wait, global.retry_timeout].map(|time| time.as_secs())
}

#[test]
fn the_timings_follow_the_granted_lease() {
    for (configured, granted, expected) in [
        ([60, 10, 10], 40, [40, 10, 10]),
        ([30, 10, 10], 14, [14, 4, 4]),
        ([120, 60, 20], 40, [40, 24, 8]),
        ([30, 1, 10], 14, [14, 1, 6]),
        ([20, 5, 5], 40, [20, 5, 5]),
    ] {
        let mut driver = Driver::leading();
        driver.step(Event::LeaseLimited(Some(seconds(granted))));
        configure(&mut driver, configured);
        assert_eq!(timings(driver.machine.global()), expected);
        driver.now = driver.now + seconds(expected[1]);
        driver.rest();
        assert_eq!(remaining(&driver), seconds(expected[0]), "{configured:?}");
        let device = Watchdog {
            safety_margin: 5,
            ..driver.machine.local.watchdog.clone()
        };
        let timeout = watchdog::timeout(&device, driver.machine.global());
        assert_eq!(timeout, Some(seconds(expected[0] - 5)));
        driver.step(Event::LeaseLimited(None));
        assert_eq!(timings(driver.machine.global()), configured);
    }
}

/// The request that shortens the lease may lose its response.
#[test]
fn a_shorter_lease_counts_before_a_renewal_confirms_it() {
    let mut driver = Driver::leading();
    configure(&mut driver, [20, 5, 5]);
    assert_eq!(remaining(&driver), seconds(20));
    driver.step(Event::LeaseLimited(Some(seconds(9))));
    assert_eq!(remaining(&driver), seconds(9));
    driver.now = driver.now + seconds(3);
    let actions = driver.step(Event::Tick);
    assert!(actions.iter().any(|it| matches!(it, Action::Renew { .. })));
}

#[test]
fn a_new_leader_relies_on_the_granted_lease() {
    let mut driver = Driver::starting(World::of("pg1").with(|w| w.cluster.leader = None));
    driver.step(Event::LeaseLimited(Some(seconds(14))));
    let actions = std::mem::take(&mut driver.seen);
    driver.finish(actions);
    assert_eq!(remaining(&driver), seconds(14));
}
