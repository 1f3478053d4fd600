//! Lock requests that are applied late, possibly after another member has led.

use std::time::Duration;

use primacy_model::{Role, Version};

use crate::tests::driver::{Driver, TTL, synchronous};
use crate::tests::world::{self, World};
use crate::{Action, Event, Job, StepOutcome, StoreStep};

fn acquires(action: &Action) -> bool {
    matches!(
        action,
        Action::Write {
            step: StoreStep::AcquireLeader { .. },
            ..
        }
    )
}

fn promotes(action: &Action) -> bool {
    matches!(action, Action::StartJob(Job::Promote))
}

/// `pg2` asks for the lock. The next view that it gets is what `meanwhile` leaves.
fn asks_for_the_lock(
    driver: &mut Driver,
    outcome: StepOutcome,
    meanwhile: impl FnOnce(&mut Driver),
) {
    let mut queue = driver.step(Event::Tick);
    let mut meanwhile = Some(meanwhile);
    while !queue.is_empty() {
        let action = queue.remove(0);
        let event = match meanwhile.take_if(|_| acquires(&action)) {
            Some(meanwhile) => {
                meanwhile(driver);
                Some(Event::StepDone(outcome.clone()))
            }
            None => driver.answer(&action),
        };
        if let Some(event) = event {
            queue.extend(driver.step(event));
        }
    }
    assert!(meanwhile.is_none(), "it did not race");
}

/// `pg3` led, removed all others from `/sync`, committed alone, and released the lock; then the request arrived.
fn another_led(driver: &mut Driver) {
    driver.cluster.sync.leader = Some("pg3".into());
    driver.cluster.sync.standbys.clear();
    driver.cluster.sync.version = Some(Version(77));
    driver.cluster.leader = Some(world::leader("pg2"));
}

fn unlocked() -> World {
    World::unlocked("pg2").sync("pg1", &["pg2", "pg3"])
}

/// Commits that only `pg3` has would be lost.
#[test]
fn race_unconfirmed_lock_promotes_only_members_of_sync() {
    for outcome in [StepOutcome::Done, StepOutcome::Failed("no answer".into())] {
        let mut driver = synchronous(unlocked());
        asks_for_the_lock(&mut driver, outcome.clone(), another_led);
        driver.pass_time(TTL, |_| false);
        assert!(!driver.saw(promotes), "{outcome:?}");
        assert_eq!(driver.cluster.leader, None, "{outcome:?}");
        assert_eq!(driver.machine.memory().role, Role::Replica);
    }
}

/// A restarted agent does not know on which `/sync` its predecessor won the race.
#[test]
fn leader_sync_changed_before_the_agent_started() {
    let mut driver = synchronous(unlocked());
    another_led(&mut driver);
    driver.pass_time(TTL, |_| false);
    assert!(!driver.saw(promotes));
    assert_eq!(driver.cluster.leader, None);
}

/// Without synchronous mode, the position decides, and the first race compared it before the other member led.
#[test]
fn race_unconfirmed_lock_repeats_the_race() {
    let late = |optime: u64| {
        let mut driver = Driver::starting(World::unlocked("pg2"));
        asks_for_the_lock(
            &mut driver,
            StepOutcome::Failed("no answer".into()),
            |driver| {
                // One view without a leader suggests that the request was not applied.
                driver.cluster.leader = None;
            },
        );
        driver.cluster.status.optime.0 += optime;
        driver.cluster.leader = Some(world::leader("pg2"));
        driver.pass_time(TTL, |_| false);
        driver.saw(promotes)
    };
    assert!(late(0), "it wins the second race as well");
    assert!(!late(1 << 30), "it lags behind what was written since");
}

/// The operator's candidate may be outside `/sync`, and the request is cleared once the lock is won.
#[test]
fn switchover_chosen_member_may_be_outside_sync() {
    let world = World::unlocked("pg2")
        .sync("pg1", &["pg3"])
        .failover(None, Some("pg2"));
    let mut driver = synchronous(world);
    asks_for_the_lock(&mut driver, StepOutcome::Done, |driver| {
        driver.cluster.leader = Some(world::leader("pg2"));
        driver.cluster.failover = None;
    });
    driver.now = driver.now + Duration::from_secs(1);
    driver.rest();
    let publishes = |action: &Action| matches!(action, Action::Write { step: StoreStep::WriteSync(sync), .. } if sync.has_leader("pg2"));
    assert!(driver.saw(publishes), "{:#?}", driver.seen);
    assert_eq!(driver.cluster.leader, Some(world::leader("pg2")));
}
