//! The watchdog device.

use std::assert_matches;
use std::time::Duration;

use primacy_config::WatchdogMode;
use primacy_model::Role;

use crate::tests::world::{NOW, World, held, leader};
use crate::{DemotionMode, Job, Lease, LocalStep, Rule, Step, StopReason, StoreStep};

/// A leader that is not the primary yet, with a device that can be used.
fn winner(mode: WatchdogMode) -> World {
    World::of("pg2").with(|w| {
        w.cluster.leader = Some(leader("pg2"));
        w.lease = held();
        w.local.watchdog.mode = mode;
        w.server.watchdog_usable = true;
    })
}

fn primary(mode: WatchdogMode) -> World {
    World::of("pg1").with(|w| {
        w.local.watchdog.mode = mode;
        w.server.watchdog_usable = true;
    })
}

fn activated() -> Step {
    Step::Local(LocalStep::ActivateWatchdog {
        timeout: Duration::from_secs(25),
    })
}

#[test]
fn leader_watchdog_inactive_is_activated_first() {
    for mode in [WatchdogMode::Automatic, WatchdogMode::Required] {
        assert_eq!(
            winner(mode).because(Rule::LeaderWatchdogInactive),
            activated()
        );
        assert_eq!(
            primary(mode).because(Rule::LeaderWatchdogInactive),
            activated()
        );
        let active = winner(mode).with(|w| w.memory.watchdog.active = true);
        assert_eq!(active.step(), Step::StartJob(Job::Promote));
    }
    assert_eq!(
        winner(WatchdogMode::Off).step(),
        Step::StartJob(Job::Promote)
    );
    let paused = primary(WatchdogMode::Required).with(|w| w.global.pause = true);
    assert_eq!(paused.step(), Step::Wait);
}

#[test]
fn leader_watchdog_inactive_until_the_lease_is_renewed() {
    let until = |seconds: u64| {
        winner(WatchdogMode::Required).with(|w| {
            w.lease = Lease::Held {
                until: NOW + Duration::from_millis(seconds * 1000 + 900),
                failing_since: None,
            };
        })
    };
    assert_eq!(
        until(17).step(),
        Step::Local(LocalStep::ActivateWatchdog {
            timeout: Duration::from_secs(17)
        })
    );
    assert!(
        matches!(until(9).step(), Step::WaitUntil(_)),
        "less than a loop: after the next renewal"
    );
}

#[test]
fn leader_watchdog_required_and_unusable() {
    let missing = |w: &mut World| w.server.watchdog_usable = false;
    let failed = |w: &mut World| w.memory.watchdog.failed_at = Some(NOW - Duration::from_secs(5));
    let too_short = |w: &mut World| w.local.watchdog.safety_margin = 21;
    let tests: [fn(&mut World); 3] = [missing, failed, too_short];
    for change in tests {
        assert_eq!(
            winner(WatchdogMode::Required)
                .with(change)
                .because(Rule::LeaderWatchdog),
            Step::Store(StoreStep::ReleaseLeader { optime: None })
        );
        let demoted = primary(WatchdogMode::Required).with(change);
        assert!(matches!(
            demoted.because(Rule::LeaderWatchdog),
            Step::StartJob(Job::Stop {
                reason: StopReason::Demotion(DemotionMode::Immediate),
                ..
            })
        ));
        let active = primary(WatchdogMode::Required)
            .with(change)
            .with(|w| w.memory.watchdog.active = true);
        assert_eq!(active.step(), Step::Wait, "it works");
    }
}

#[test]
fn leader_watchdog_stops_a_server_that_is_being_promoted() {
    let missing = |w: &mut World| w.server.watchdog_usable = false;
    let winner = || winner(WatchdogMode::Required).with(missing);
    let asked = winner().with(|w| w.memory.role = Role::Promoted);
    let silent = winner().with(|w| w.server.wal = None);
    for world in [asked, silent] {
        let step = world.because(Rule::LeaderWatchdog);
        assert_matches!(
            step,
            Step::StartJob(Job::Stop {
                reason: StopReason::Demotion(DemotionMode::Immediate),
                ..
            })
        );
    }
}

#[test]
fn watchdog_is_optional_in_automatic_mode() {
    let missing = |w: &mut World| w.server.watchdog_usable = false;
    let automatic = winner(WatchdogMode::Automatic).with(missing);
    assert_eq!(automatic.step(), Step::StartJob(Job::Promote));
    let failed = primary(WatchdogMode::Automatic)
        .with(|w| w.memory.watchdog.failed_at = Some(NOW - Duration::from_secs(29)));
    assert_eq!(failed.step(), Step::Wait);
    let later = primary(WatchdogMode::Automatic)
        .with(|w| w.memory.watchdog.failed_at = Some(NOW - Duration::from_secs(30)));
    assert_eq!(later.step(), activated(), "tried again after ttl");
}

#[test]
fn race_watchdog_excludes_the_member() {
    let world = |mode, usable| {
        World::unlocked("pg2")
            .silence()
            .with(|w| w.local.watchdog.mode = mode)
            .with(|w| w.server.watchdog_usable = usable)
    };
    let refused = world(WatchdogMode::Required, false);
    assert!(!matches!(
        refused.because(Rule::RaceWatchdog),
        Step::Store(StoreStep::AcquireLeader { .. })
    ));
    for world in [
        world(WatchdogMode::Required, true),
        world(WatchdogMode::Automatic, false),
    ] {
        assert!(matches!(
            world.step(),
            Step::Store(StoreStep::AcquireLeader { .. })
        ));
    }
}

#[test]
fn watchdog_timeout_is_half_of_ttl_without_a_margin() {
    let half = winner(WatchdogMode::Required).with(|w| w.local.watchdog.safety_margin = -1);
    assert_eq!(
        half.step(),
        Step::Local(LocalStep::ActivateWatchdog {
            timeout: Duration::from_secs(15)
        })
    );
    assert_eq!(half.memory.role, Role::Replica);
}
