//! Failsafe mode, from the side of the leader and of those that it asks.

use std::time::Duration;

use primacy_model::{Lsn, Role, Timeline, Version};
use serde_json::json;

use crate::tests::driver::{Driver, TTL, kills, step_of};
use crate::tests::world::{self, World};
use crate::{
    Action, Event, FailsafeAnswer, FailsafeLeader, FailsafeReply, FenceOrder, Job, Lease, Moment,
    RenewalResult, StepOutcome, StoreStep,
};

const SECOND: Duration = Duration::from_secs(1);

fn failsafe(mut world: World) -> World {
    let config = world.cluster.config.as_mut().expect("a configuration");
    config.value.insert("failsafe_mode".into(), json!(true));
    for member in &world.cluster.members {
        let url = member.data.api_url.clone().expect("an address");
        world.cluster.failsafe.insert(member.name.clone(), url);
    }
    world.cluster.has_failsafe = true;
    world
}

/// `pg1` leads, all members are in `/failsafe`.
fn leading() -> Driver {
    let mut driver = Driver::starting(failsafe(World::of("pg1")));
    driver.rest();
    assert!(driver.machine.lease().is_held(driver.now));
    driver.seen.clear();
    driver
}

/// `pg2` follows `pg1`.
fn following() -> Driver {
    let mut driver = Driver::starting(failsafe(World::of("pg2")));
    driver.rest();
    driver.seen.clear();
    driver
}

fn until(driver: &Driver) -> Moment {
    match driver.machine.lease() {
        Lease::Held { until, .. } => until,
        Lease::None => panic!("no lease"),
    }
}

fn asks(action: &Action) -> bool {
    matches!(action, Action::AskFailsafe { .. })
}

fn demotes(action: &Action) -> bool {
    kills(action) || matches!(action, Action::StartJob(Job::Stop { .. }))
}

fn asking(name: &str) -> FailsafeLeader {
    FailsafeLeader {
        name: name.into(),
        conn_url: format!("postgres://{name}:5432/postgres"),
        api_url: format!("http://{name}:8008/patroni"),
        slots: None,
        ttl: None,
        is_bridging: false,
    }
}

fn post(driver: &mut Driver, leader: FailsafeLeader) -> FailsafeAnswer {
    let actions = driver.step(Event::FailsafeAsked { id: 7, leader });
    let answer = actions.iter().find_map(|action| match action {
        Action::AnswerFailsafe { id: 7, answer } => Some(answer.clone()),
        _ => None,
    });
    driver.finish(actions);
    answer.expect("an answer")
}

#[test]
fn failsafe_accepted_leader_continues_without_the_store() {
    let mut driver = leading();
    driver.reachable = false;
    assert!(!driver.pass_time(10 * TTL, demotes));
    assert!(driver.machine.lease().is_held(driver.now));
    assert!(driver.machine.failsafe_until().is_some());
    let reported = driver.seen.iter().find_map(|action| match action {
        Action::AskFailsafe {
            members, leader, ..
        } => Some((members.clone(), leader.clone())),
        _ => None,
    });
    let (members, leader) = reported.expect("a question");
    assert_eq!(
        members.keys().map(|name| name.as_str()).collect::<Vec<_>>(),
        ["pg2", "pg3"]
    );
    assert_eq!(leader.name, *"pg1");
    assert_eq!(leader.ttl, Some(TTL));
    let slots = leader.slots.expect("positions");
    // The position is the end of a WAL file.
    assert_eq!(
        slots.get("pg1"),
        Some(&primacy_model::Lsn(world::POSITION.0 - 1))
    );
    assert_eq!(
        driver.machine.memory().failsafe.positions.get("pg2"),
        Some(&Lsn(5))
    );
}

/// Returns a member of a cluster without `failsafe_mode`, in which all members but `patroni` can bridge an outage.
fn bridging(me: &str, patroni: Option<&str>) -> Driver {
    let mut world = World::of(me);
    for member in &mut world.cluster.members {
        member.data.bridges = Some(member.name.as_str()) != patroni;
    }
    let mut driver = Driver::starting(world);
    driver.pass_time(TTL, demotes);
    driver
}

#[test]
fn failsafe_accepted_bridge_lasts_for_a_minute() {
    let mut driver = bridging("pg1", None);
    driver.reachable = false;
    assert!(driver.pass_time(TTL, |action| matches!(action, Action::Renew { .. })));
    let failed = driver.now;
    assert!(!driver.pass_time(65 * SECOND, demotes));
    assert!(until(&driver) <= failed + 90 * SECOND);
    assert!(driver.pass_time(20 * SECOND, demotes));
    assert!(!driver.saw(kills));
}

#[test]
fn the_journal_names_the_leader_until_it_is_demoted() {
    let names_none =
        |action: &Action| matches!(action, Action::Journal(entry) if entry.leader.is_none());
    for me in ["pg1", "pg2"] {
        let mut driver = bridging(me, None);
        driver.reachable = false;
        assert!(!driver.pass_time(65 * SECOND, names_none), "{me}");
        assert_eq!(driver.pass_time(TTL, names_none), me == "pg1");
    }
}

#[test]
fn the_key_of_a_bridge_is_not_reported() {
    let mut leader = bridging("pg1", None);
    assert_eq!(leader.machine.failsafe_map(), None);
    // The mode is on, and the leader has not replaced the key yet.
    let mut standby = following();
    standby.cluster.failsafe = leader.cluster.failsafe.clone();
    standby.pass_time(TTL, demotes);
    assert_eq!(standby.machine.failsafe_map(), None);
    switch(&mut leader, true);
    leader.pass_time(TTL, demotes);
    let map = leader.machine.failsafe_map().expect("the key");
    assert_eq!(map["pg1"], "http://pg1:8008/patroni");
}

#[test]
fn failsafe_ask_is_omitted_if_patroni_may_return() {
    let mut driver = bridging("pg1", Some("pg3"));
    driver
        .cluster
        .members
        .retain(|member| member.name != *"pg3");
    assert!(!driver.pass_time(TTL, demotes));
    assert!(driver.cluster.failsafe.is_empty());
    driver.reachable = false;
    assert!(driver.pass_time(TTL, demotes));
    assert!(!driver.saw(asks));
}

#[test]
fn failsafe_refused_bridge_leaves_retry_timeout_for_a_clean_shutdown() {
    for loop_wait in [3, 9, 10] {
        let mut driver = bridging("pg1", None);
        let config = driver.cluster.config.as_mut().expect("a configuration");
        config.value.insert("loop_wait".into(), json!(loop_wait));
        config.version = Version(config.version.0 + 1);
        driver.pass_time(TTL, demotes);
        driver.reachable = false;
        assert!(driver.pass_time(TTL, |action| matches!(action, Action::Renew { .. })));
        let failed = driver.now;
        assert!(driver.pass_time(90 * SECOND, demotes));
        assert_eq!(driver.now.since(failed), 80 * SECOND);
    }
}

#[test]
fn failsafe_refused_bridge_if_the_mode_is_set_to_false() {
    let request = FailsafeLeader {
        is_bridging: true,
        ..asking("pg1")
    };
    let mut driver = bridging("pg2", None);
    assert_eq!(post(&mut driver, asking("pg1")), FailsafeAnswer::Off);
    assert!(matches!(
        post(&mut driver, request.clone()),
        FailsafeAnswer::Accepted(_)
    ));
    let config = driver.cluster.config.as_mut().expect("a configuration");
    config.value.insert("failsafe_mode".into(), json!(false));
    config.version = Version(config.version.0 + 1);
    driver.pass_time(TTL, demotes);
    assert_eq!(post(&mut driver, request), FailsafeAnswer::Off);
}

#[test]
fn failsafe_accepted_counts_from_before_the_request() {
    let mut driver = leading();
    driver.reachable = false;
    driver.pass_time(TTL, asks);
    let sent = |driver: &Driver| {
        let mut sent = driver.seen.iter().filter_map(|action| match action {
            Action::AskFailsafe { sent, .. } => Some(*sent),
            _ => None,
        });
        sent.next_back().expect("a question")
    };
    let first = sent(&driver);
    assert_eq!(until(&driver), first + TTL);
    assert!(driver.saw(
        |action| matches!(action, Action::SetFence(FenceOrder::Until(deadline)) if *deadline == first + TTL)
    ));
    driver.seen.clear();
    driver.pass_time(TTL, asks);
    assert_eq!(sent(&driver), first + Duration::from_secs(10));
    assert_eq!(until(&driver), sent(&driver) + TTL);
}

#[test]
fn failsafe_refused_by_one_member_demotes() {
    for reply in [
        FailsafeReply::Silent("connection refused".into()),
        FailsafeReply::Refused("500 Running as a leader".into()),
        FailsafeReply::Refused("502".into()),
    ] {
        let mut driver = leading();
        driver.replies.insert("pg3".into(), reply.clone());
        driver.reachable = false;
        assert!(driver.pass_time(TTL, demotes), "{reply:?}");
        assert!(driver.saw(asks));
        assert!(!driver.saw(kills), "{reply:?}: the lease still holds");
    }
}

#[test]
fn failsafe_refused_after_a_member_fails() {
    let mut driver = leading();
    driver.reachable = false;
    assert!(!driver.pass_time(3 * TTL, demotes));
    driver
        .replies
        .insert("pg3".into(), FailsafeReply::Silent("no route".into()));
    assert!(driver.pass_time(TTL, demotes));
}

#[test]
fn failsafe_ask_without_responses_kills_the_server_in_time() {
    let mut driver = leading();
    driver.reachable = false;
    driver.pass_time(TTL, asks);
    let end = until(&driver);
    // From now on, no request gets a response.
    while driver.now < end && !driver.saw(kills) {
        driver.now = driver
            .machine
            .wake_at()
            .expect("something is due")
            .max(driver.now + SECOND / 20);
        driver.step(Event::Tick);
    }
    assert!(driver.saw(kills));
    assert!(driver.now < end, "too late");
}

/// The pending read serves the next pass. Responses to two concurrent reads could not be distinguished, so an old view could count as
/// current.
#[test]
fn failsafe_refused_while_the_store_is_read() {
    let mut driver = leading();
    driver.reachable = false;
    driver.pass_time(TTL, asks);
    let mut queue = Vec::new();
    let (mut read, mut question) = (None, None);
    while read.is_none() || question.is_none() {
        match queue.pop() {
            Some(action @ Action::ReadCluster { .. }) => read = driver.answer(&action),
            Some(Action::AskFailsafe { sent, .. }) => question = Some(sent),
            Some(action) => {
                let event = driver.answer(&action);
                queue.extend(event.into_iter().flat_map(|event| driver.step(event)));
            }
            None => {
                driver.now = driver.machine.wake_at().expect("something is due");
                queue = driver.step(Event::Tick);
            }
        }
    }
    let reads = |action: &Action| matches!(action, Action::ReadCluster { .. });
    let looks = |action: &Action| matches!(action, Action::Observe { .. });

    let actions = driver.step(Event::FailsafeAnswered {
        sent: question.expect("a question"),
        answers: [("pg3".into(), FailsafeReply::Silent("no route".into()))].into(),
    });
    assert!(actions.iter().any(demotes), "{actions:?}");

    let actions = driver.step(Event::PostmasterChanged);
    assert!(
        actions.iter().any(looks) && !actions.iter().any(reads),
        "{actions:?}"
    );

    let look = actions.iter().find(|action| looks(action)).expect("a look");
    let look = driver.answer(look).expect("an answer");
    driver.step(look);
    let outcome = driver.machine.outcome().to_owned();
    driver.step(read.expect("an answer"));
    assert_ne!(driver.machine.outcome(), outcome, "that was the next pass");
}

#[test]
fn failsafe_accepted_too_late_has_no_effect() {
    let mut driver = leading();
    driver.reachable = false;
    driver.pass_time(TTL, asks);
    let sent = driver.now;
    driver.now = driver.now + 2 * TTL;
    let answers = ["pg2", "pg3"].map(|name| (name.into(), FailsafeReply::Accepted(None)));
    let actions = driver.step(Event::FailsafeAnswered {
        sent,
        answers: answers.into(),
    });
    assert!(actions.iter().any(kills));
    assert_eq!(driver.machine.lease(), Lease::None);
}

#[test]
fn failsafe_ask_needs_an_entry_in_the_key() {
    for known in [false, true] {
        let mut world = failsafe(World::of("pg1"));
        world.cluster.failsafe.clear();
        if known {
            world.cluster.failsafe.insert("pg2".into(), "u".into());
        }
        // The write of /failsafe may be lost, so the leader cannot rely on it before it has read it back.
        let mut driver = Driver::starting(world);
        let map = driver.cluster.failsafe.clone();
        driver.rest();
        driver.cluster.failsafe = map;
        driver.seen.clear();
        driver.reachable = false;
        assert!(driver.pass_time(TTL, demotes), "known {known}");
        assert!(!driver.saw(asks), "known {known}");
    }
}

#[test]
fn failsafe_ask_needs_the_mode() {
    let mut driver = Driver::leading();
    driver.reachable = false;
    assert!(driver.pass_time(TTL, demotes));
    assert!(!driver.saw(asks));
}

#[test]
fn failsafe_restored_leader_takes_its_expired_key() {
    let mut driver = leading();
    driver.reachable = false;
    driver.pass_time(3 * TTL, |_| false);
    driver.seen.clear();
    // The store is back; it has forgotten the lease.
    driver.cluster.leader = None;
    driver.reachable = true;
    let mut renewals = 0;
    for _ in 0..2_000 {
        driver.now = driver
            .machine
            .wake_at()
            .expect("something is due")
            .max(driver.now + SECOND / 100);
        let mut queue = driver.step(Event::Tick);
        while !queue.is_empty() {
            let action = queue.remove(0);
            let event = match &action {
                Action::Renew { sent, .. } => {
                    renewals += 1;
                    let result = if renewals == 1 {
                        RenewalResult::Expired
                    } else {
                        driver.cluster.leader = Some(world::leader("pg1"));
                        RenewalResult::Renewed
                    };
                    Some(Event::Renewed {
                        sent: *sent,
                        result,
                    })
                }
                action => driver.answer(action),
            };
            if let Some(event) = event {
                queue.extend(driver.step(event));
            }
            assert!(driver.machine.lease().is_held(driver.now), "{action:?}");
        }
        if renewals > 3 {
            break;
        }
    }
    assert!(renewals > 3);
    assert!(!driver.saw(demotes));
    assert_eq!(driver.machine.memory().failsafe.verdict, None);
    let races = |action: &Action| {
        matches!(
            action,
            Action::Write {
                step: StoreStep::AcquireLeader { .. },
                ..
            }
        )
    };
    assert!(!driver.saw(races), "the heartbeat takes it");
    let adopts = |action: &Action| matches!(action, Action::Renew { adopting: true, .. });
    assert!(!driver.saw(adopts), "which may create the key");
}

#[test]
fn failsafe_mode_ends_if_another_member_holds_the_key() {
    let mut driver = leading();
    driver.reachable = false;
    driver.pass_time(2 * TTL, |_| false);
    driver.seen.clear();
    for _ in 0..100 {
        driver.now = driver
            .machine
            .wake_at()
            .expect("something is due")
            .max(driver.now + SECOND / 100);
        let mut queue = driver.step(Event::Tick);
        while !queue.is_empty() {
            let action = queue.remove(0);
            let event = match &action {
                Action::Renew { sent, .. } => Some(Event::Renewed {
                    sent: *sent,
                    result: RenewalResult::Expired,
                }),
                action => driver.answer(action),
            };
            if let Some(event) = event {
                queue.extend(driver.step(event));
            }
        }
        if driver.saw(kills) {
            assert_eq!(driver.machine.lease(), Lease::None);
            return;
        }
    }
    panic!("no kill");
}

#[test]
fn failsafe_promised_member_does_not_race_for_ttl() {
    let mut driver = following();
    driver.reachable = false;
    driver.now = driver.now + SECOND;
    assert!(matches!(
        post(&mut driver, asking("pg1")),
        FailsafeAnswer::Accepted(Some(position)) if position == world::POSITION
    ));
    let promised = driver.now + TTL;
    assert_eq!(driver.machine.failsafe_until(), Some(promised));
    // The store is back and the leader key gone.
    driver.reachable = true;
    driver.cluster.leader = None;
    driver
        .cluster
        .members
        .retain(|member| member.name != *"pg1");
    let acts = |action: &Action| step_of(action).is_some();
    assert!(!driver.pass_time(promised.since(driver.now) - SECOND / 100, acts));
    assert!(
        driver
            .machine
            .outcome()
            .contains("following a leader (pg1)"),
        "{}",
        driver.machine.outcome()
    );
    assert!(driver.pass_time(2 * SECOND, acts), "it races afterwards");
}

#[test]
fn failsafe_promised_for_the_longer_ttl() {
    let mut driver = following();
    let leader = FailsafeLeader {
        ttl: Some(2 * TTL),
        ..asking("pg1")
    };
    post(&mut driver, leader);
    assert_eq!(driver.machine.failsafe_until(), Some(driver.now + 2 * TTL));
    let leader = FailsafeLeader {
        ttl: Some(SECOND),
        ..asking("pg1")
    };
    post(&mut driver, leader);
    assert_eq!(driver.machine.failsafe_until(), Some(driver.now + TTL));
}

#[test]
fn failsafe_promised_for_no_longer_than_a_bridge() {
    let request = FailsafeLeader {
        is_bridging: true,
        ttl: Some(3600 * SECOND),
        ..asking("pg1")
    };
    let mut driver = bridging("pg2", None);
    let clone = FailsafeLeader {
        api_url: "http://clone:8008/patroni".into(),
        ..request.clone()
    };
    assert_eq!(
        post(&mut driver, clone),
        FailsafeAnswer::OtherLeader("pg1".into())
    );
    post(&mut driver, request.clone());
    assert_eq!(
        driver.machine.failsafe_until(),
        Some(driver.now + 90 * SECOND)
    );

    let mut driver = following();
    let unlimited = FailsafeLeader {
        is_bridging: false,
        ..request.clone()
    };
    post(&mut driver, unlimited);
    post(&mut driver, request);
    assert_eq!(
        driver.machine.failsafe_until(),
        Some(driver.now + 3600 * SECOND)
    );
}

#[test]
fn addresses_outlast_the_member_key_and_the_store() {
    let mut driver = following();
    driver.cluster.leader = None;
    driver
        .cluster
        .members
        .retain(|member| member.name != *"pg1");
    post(&mut driver, asking("pg1"));
    for reachable in [true, false] {
        driver.reachable = reachable;
        driver.pass_time(TTL / 2, demotes);
        assert!(
            driver
                .machine
                .member_urls()
                .contains("http://pg1:8008/patroni")
        );
    }
}

#[test]
fn failsafe_refused_for_these_reasons() {
    let mut off = Driver::starting(World::of("pg2"));
    off.rest();
    assert_eq!(post(&mut off, asking("pg1")), FailsafeAnswer::Off);
    let mut leader = leading();
    assert_eq!(
        post(&mut leader, asking("pg2")),
        FailsafeAnswer::RunningAsLeader
    );
    let mut myself = following();
    assert_eq!(
        post(&mut myself, asking("pg2")),
        FailsafeAnswer::RunningAsLeader
    );
}

#[test]
fn failsafe_refused_by_a_member_that_knows_another_leader() {
    // The store names another leader.
    let mut driver = following();
    assert_eq!(
        post(&mut driver, asking("pg3")),
        FailsafeAnswer::OtherLeader("pg1".into())
    );
    // The store is unreachable, and the member has made a promise to another leader.
    driver.reachable = false;
    driver.pass_time(Duration::from_secs(21), |_| false);
    assert!(matches!(
        post(&mut driver, asking("pg1")),
        FailsafeAnswer::Accepted(_)
    ));
    assert_eq!(
        post(&mut driver, asking("pg3")),
        FailsafeAnswer::OtherLeader("pg1".into())
    );
    // This member follows pg1 on timeline 2. pg3 was last seen on timeline 1.
    let mut world = failsafe(World::of("pg2"));
    let receiver = world.wal().receiver.as_mut().expect("a receiver");
    receiver.timeline = Some(Timeline(2));
    world.cluster.members[0].data.timeline = Some(Timeline(2));
    let mut driver = Driver::starting(world);
    driver.rest();
    driver.reachable = false;
    driver.pass_time(Duration::from_secs(21), |_| false);
    assert_eq!(
        post(&mut driver, asking("pg3")),
        FailsafeAnswer::OtherLeader("pg1".into())
    );
    assert!(matches!(
        post(&mut driver, asking("pg1")),
        FailsafeAnswer::Accepted(_)
    ));
}

#[test]
fn failsafe_refused_by_a_member_that_may_hold_the_lock() {
    let mut world = failsafe(World::unlocked("pg2"));
    world.cluster.members.retain(|member| member.name != *"pg1");
    world.cluster.failsafe.remove("pg1");
    world.cluster.failsafe.remove("pg3");
    let mut driver = Driver::starting(world);
    let mut queue = driver.step(Event::Tick);
    while !queue.is_empty() {
        let action = queue.remove(0);
        let event = match &action {
            Action::Write {
                step: StoreStep::AcquireLeader { .. },
                ..
            } => {
                assert_eq!(
                    post(&mut driver, asking("pg1")),
                    FailsafeAnswer::RunningAsLeader
                );
                driver.reachable = false;
                Some(Event::StepDone(StepOutcome::Failed("lost".into())))
            }
            other => driver.answer(other),
        };
        if let Some(event) = event {
            queue.extend(driver.step(event));
        }
    }
    assert_eq!(
        post(&mut driver, asking("pg1")),
        FailsafeAnswer::RunningAsLeader,
        "its write may have arrived"
    );
    // The store shows that the lock request was not applied.
    driver.reachable = true;
    driver.cluster.leader = Some(world::leader("pg1"));
    driver.pass_time(2 * SECOND, |_| false);
    assert!(matches!(
        post(&mut driver, asking("pg1")),
        FailsafeAnswer::Accepted(_)
    ));
    // The request is applied late.
    driver.cluster.leader = Some(world::leader("pg2"));
    driver.seen.clear();
    let releases = |action: &Action| {
        matches!(
            action,
            Action::Write {
                step: StoreStep::ReleaseLeader { optime: None },
                ..
            }
        )
    };
    assert!(driver.pass_time(TTL / 2, releases));
    assert!(!driver.saw(|action| matches!(action, Action::StartJob(Job::Promote))));
}

#[test]
fn race_failsafe_applies_after_a_restart_of_the_agent() {
    // No member responds, so the former leader may be alive.
    let mut driver = Driver::starting(failsafe(World::unlocked("pg2")));
    let promotes = |action: &Action| matches!(action, Action::StartJob(Job::Promote));
    assert!(!driver.pass_time(TTL - SECOND, promotes));
    assert!(driver.pass_time(3 * SECOND, promotes));
    assert_eq!(driver.machine.memory().role, Role::Primary);
}

#[test]
fn failsafe_ask_ignores_members_that_left() {
    let mut driver = leading();
    for name in ["pg4", "pg5"] {
        driver.cluster.members.push(world::member(name));
        driver.pass_time(Duration::from_secs(11), |_| false);
        driver.cluster.members.pop();
        driver.pass_time(Duration::from_secs(22), |_| false);
    }
    driver.reachable = false;
    driver.pass_time(TTL, asks);
    let asked = driver.seen.iter().find_map(|action| match action {
        Action::AskFailsafe { members, .. } => Some(members.len()),
        _ => None,
    });
    assert_eq!(asked, Some(2));
}

#[test]
fn failsafe_ask_includes_members_of_an_unconfirmed_key() {
    let mut driver = leading();
    // A fourth member joins; the write of the map with it gets lost, or does not.
    driver.cluster.members.push(world::member("pg4"));
    driver.cluster.config.as_mut().expect("one").version = Version(50);
    let map = driver.cluster.failsafe.clone();
    driver.pass_time(Duration::from_secs(11), |action| {
        matches!(action, Action::WriteFailsafe(_))
    });
    driver.cluster.failsafe = map;
    driver.reachable = false;
    driver.pass_time(TTL, asks);
    let asked = driver.seen.iter().find_map(|action| match action {
        Action::AskFailsafe { members, .. } => Some(members.contains_key("pg4")),
        _ => None,
    });
    assert_eq!(asked, Some(true));
}

#[test]
fn failsafe_key_is_emptied_when_the_mode_is_off() {
    let mut driver = leading();
    let map = driver.cluster.failsafe.clone();
    switch(&mut driver, false);
    let empties = |action: &Action| matches!(action, Action::WriteFailsafe(map) if map.is_empty());
    assert!(driver.pass_time(TTL, empties));

    // That write may still be pending when the mode is on again, and be applied after the leader has lost the store.
    driver.cluster.failsafe = map;
    switch(&mut driver, true);
    driver.pass_time(11 * SECOND, |_| false);
    assert!(driver.machine.global().failsafe_mode);
    driver.seen.clear();
    driver.reachable = false;
    assert!(driver.pass_time(TTL, demotes));
    assert!(!driver.saw(asks));
}

#[test]
fn failsafe_ask_needs_a_key_that_was_read() {
    let mut driver = leading();
    switch(&mut driver, false);
    driver.pass_time(TTL, |_| false);
    assert!(driver.cluster.failsafe.is_empty());
    let reported = driver.machine.failsafe_map();
    assert!(
        reported.is_some_and(|map| map.is_empty()),
        "the key stays: {reported:?}"
    );
    switch(&mut driver, true);
    driver.pass_time(TTL, |_| false);
    assert_eq!(driver.cluster.failsafe.len(), 3);
    driver.seen.clear();
    driver.reachable = false;
    driver.pass_time(2 * TTL, |_| false);
    assert!(driver.saw(asks));
    assert!(!driver.saw(demotes));
}

#[test]
fn failsafe_mode_off_is_remembered() {
    let mut driver = following();
    let off_since = |driver: &Driver| driver.machine.memory().failsafe.off_since;
    assert_eq!(off_since(&driver), None);
    let switched = driver.now;
    switch(&mut driver, false);
    driver.pass_time(2 * TTL, |_| false);
    let seen = off_since(&driver).expect("it was seen");
    assert!(seen.since(switched) < TTL, "{seen:?}");
    switch(&mut driver, true);
    driver.pass_time(TTL, |_| false);
    assert_eq!(off_since(&driver), None);
}

fn switch(driver: &mut Driver, mode: bool) {
    let config = driver.cluster.config.as_mut().expect("a configuration");
    config.value.insert("failsafe_mode".into(), json!(mode));
    config.version = Version(config.version.0 + 1);
}

#[test]
fn race_failsafe_unlisted_member_waits_for_the_end_of_a_bridge() {
    let promotes = |action: &Action| matches!(action, Action::StartJob(Job::Promote));
    for (mark, ends) in [("?bridge=1", true), ("", false)] {
        let mut driver = bridging("pg2", None);
        let url = format!("http://pg1:8008/patroni{mark}");
        driver.cluster.failsafe.insert("pg1".into(), url);
        driver.cluster.leader = None;
        driver.peers.clear();
        // Another member may have led, and begun a bridge, while the store was unreachable.
        for reachable in [true, false, true] {
            driver.reachable = reachable;
            assert!(!driver.pass_time(89 * SECOND, promotes));
        }
        assert_eq!(driver.pass_time(15 * SECOND, promotes), ends);
    }
}

#[test]
fn failsafe_ask_is_omitted_while_an_unknown_member_has_a_slot() {
    let mut driver = bridging("pg1", None);
    assert_eq!(driver.cluster.failsafe.len(), 3);
    driver
        .cluster
        .status
        .retain_slots
        .extend(["pg4".to_owned()]);
    driver.pass_time(TTL, demotes);
    assert!(driver.cluster.failsafe.is_empty());
}

#[test]
fn failsafe_promised_member_leaves_the_key_of_a_bridge() {
    let mut driver = bridging("pg2", None);
    driver.cluster.failsafe = bridging("pg1", None).cluster.failsafe;
    post(
        &mut driver,
        FailsafeLeader {
            is_bridging: true,
            ..asking("pg1")
        },
    );
    driver.cluster.leader = Some(world::leader("pg2"));
    driver.pass_time(TTL / 2, demotes);
    assert_eq!(
        (driver.cluster.leader, driver.cluster.failsafe.len()),
        (None, 3)
    );
}
