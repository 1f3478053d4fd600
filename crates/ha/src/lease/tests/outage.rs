//! A leader whose store hangs stops its server cleanly, before the lease ends or the watchdog device resets the host.

use std::time::Duration;

use primacy_config::WatchdogMode;
use serde_json::{Value, json};

use crate::tests::driver::Driver;
use crate::tests::world::World;
use crate::{Action, Event, FailsafeReply, Job};

const TICK: Duration = Duration::from_millis(50);

/// Returns a leader that has just renewed its lease. With a margin, it has a watchdog device.
fn leader(dynamic: &Value, margin: Option<i64>) -> Driver {
    let mut driver = Driver::starting(World::of("pg1").with(|w| {
        if let Some(margin) = margin {
            w.local.watchdog.mode = WatchdogMode::Required;
            w.local.watchdog.safety_margin = margin;
            w.server.watchdog_usable = true;
        }
        w.cluster.config.as_mut().unwrap().value = dynamic.as_object().unwrap().clone();
    }));
    for member in &mut driver.cluster.members {
        (member.data.short_lease, member.data.bridges) = (true, true);
    }
    driver.pass_time(Duration::from_secs(100), |_| false);
    let renews = |action: &Action| matches!(action, Action::Renew { .. });
    assert!(driver.pass_time(Duration::from_secs(20), renews));
    driver
}

/// Returns when the leader stops its server, if each request to the store or a member fails at its deadline. An extra pass begins after
/// `phase`.
fn time_to_stop(mut driver: Driver, phase: Duration) -> Duration {
    let start = driver.now;
    driver.reachable = false;
    for member in &driver.cluster.members {
        let reply = FailsafeReply::Silent("no response".into());
        driver.replies.insert(member.name.clone(), reply);
    }
    let mut pending = Vec::new();
    loop {
        let elapsed = driver.now.since(start);
        assert!(elapsed < Duration::from_secs(100), "the server still runs");
        let mut actions = driver.step(match elapsed == phase {
            true => Event::PostmasterChanged,
            false => Event::Tick,
        });
        actions.append(&mut pending);
        while let Some(action) = actions.pop() {
            match action {
                Action::StartJob(Job::Stop { .. }) | Action::KillNow => return elapsed,
                Action::ReadCluster { deadline, .. }
                | Action::Renew { deadline, .. }
                | Action::AskFailsafe { deadline, .. }
                    if driver.now < deadline =>
                {
                    pending.push(action);
                }
                _ => {
                    if let Some(event) = driver.answer(&action) {
                        actions.extend(driver.step(event));
                    }
                }
            }
        }
        driver.now = driver.now + TICK;
    }
}

#[test]
fn the_demotion_begins_in_time_at_every_phase_of_the_loop() {
    let plain = |ttl: u64| json!({"failsafe_mode": false, "ttl": ttl});
    let short = json!({"failsafe_mode": false, "leader_ttl": 20});
    // The settings, the device's margin, and the earliest and the latest second of the stop.
    for (dynamic, margin, earliest, latest) in [
        (plain(30), None, 20.0, 25.1),
        (json!({"ttl": 30}), None, 20.0, 26.1),
        (plain(60), None, 40.0, 55.1),
        (plain(30), Some(5), 20.0, 20.6),
        // The members have half of the remaining time for their promises.
        (json!({"ttl": 30}), Some(5), 20.0, 22.6),
        (json!({"failsafe_mode": true}), Some(5), 20.0, 22.6),
        (plain(60), Some(5), 40.0, 45.6),
        (plain(60), Some(-1), 20.0, 20.6),
        (plain(70), Some(-1), 25.0, 25.6),
        (short, Some(5), 10.0, 10.6),
    ] {
        for phase in 0..60 {
            let phase = Duration::from_millis(phase * 950);
            let stopped = time_to_stop(leader(&dynamic, margin), phase).as_secs_f64();
            assert!(
                (earliest..=latest).contains(&stopped),
                "{dynamic}, margin {margin:?}, a pass at {phase:?}: stopped at {stopped} s"
            );
        }
    }
}
