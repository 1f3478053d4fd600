//! Restarts and scheduled operations.

use std::time::Duration;

use jiff::Timestamp;
use primacy_model::{
    FailoverRequest, Lsn, PendingRestart, PostmasterIdentity, Process, ScheduledAt,
    ScheduledRestart, Version,
};
use serde_json::{Map, Value, json};

use crate::tests::driver::{Driver, step_of};
use crate::tests::world::{self, World};
use crate::{Action, Answer, CallbackEvent, Event, Job, JobReport, OperatorRequest, StoreKey};

const RESTARTS: fn(&Action) -> bool =
    |action| matches!(action, Action::StartJob(Job::Restart { .. }));

/// Returns an idle leader whose server reports its start time.
fn leading() -> Driver {
    let mut world = World::of("pg1");
    world.wal().postmaster_start_time_text = "2026-11-21 02:00:00+00".into();
    let mut driver = Driver::starting(world);
    driver.rest();
    driver.seen.clear();
    driver
}

fn ask(driver: &mut Driver, request: OperatorRequest) {
    let actions = driver.step(Event::Operator(request));
    driver.finish(actions);
    driver.rest();
}

fn answer(driver: &Driver) -> Option<Answer> {
    driver.seen.iter().rev().find_map(|action| match action {
        Action::Reply { answer, .. } => Some(answer.clone()),
        _ => None,
    })
}

fn schedule(driver: &mut Driver, seconds: u64, filters: Value) -> Option<Answer> {
    let at: Timestamp = driver.wall() + Duration::from_secs(seconds);
    let Value::Object(filters) = filters else {
        panic!("{filters}")
    };
    let restart = ScheduledRestart {
        schedule: at.to_string(),
        postmaster_start_time: None,
        filters,
    };
    ask(driver, OperatorRequest::ScheduleRestart { id: 7, restart });
    answer(driver)
}

fn set_pause(driver: &mut Driver, pause: bool) {
    let config = driver.cluster.config.as_mut().expect("a configuration");
    config.value.insert("pause".into(), pause.into());
    config.version = Version(config.version.0 + 1);
    let actions = driver.step(Event::StoreChanged(StoreKey::Config));
    driver.finish(actions);
    driver.rest();
}

fn reported(driver: &Driver, text: &str) -> bool {
    driver.saw(|action| matches!(action, Action::Journal(entry) if entry.outcome.contains(text)))
}

/// Returns the scheduled restart in the member key.
fn published(driver: &Driver) -> Option<ScheduledRestart> {
    let data = driver.seen.iter().rev().find_map(|action| match action {
        Action::PublishMember(data) => Some(data),
        _ => None,
    });
    data.and_then(|data| data.scheduled_restart.clone())
}

#[test]
fn operator_restart_has_conditions() {
    let request = |role: Option<&str>, below, pending| OperatorRequest::Restart {
        id: 1,
        role: role.map(str::to_owned),
        below_version: below,
        pending,
        timeout: None,
    };
    for (request, expected) in [
        (request(Some("replica"), None, false), Answer::NotMet),
        (request(None, Some(150_018), false), Answer::NotMet),
        (request(None, None, true), Answer::NotMet),
        (request(Some("primary"), Some(150_019), false), Answer::Done),
        (request(None, None, false), Answer::Done),
    ] {
        let mut driver = leading();
        ask(&mut driver, request.clone());
        assert_eq!(answer(&driver).as_ref(), Some(&expected), "{request:?}");
        assert_eq!(driver.saw(RESTARTS), expected == Answer::Done);
    }
    let mut pending = leading();
    pending.step(compared(world::POSTMASTER));
    ask(&mut pending, request(None, None, true));
    assert_eq!(answer(&pending), Some(Answer::Done));
    // Only a new postmaster ends it.
    assert!(pending.machine.memory().pending_restart.is_some());
}

/// Returns an event that reports a pending restart.
fn compared(postmaster: PostmasterIdentity) -> Event {
    Event::PendingRestart {
        postmaster: Some(postmaster),
        pending: Some(PendingRestart::default()),
    }
}

#[test]
fn a_new_server_has_no_parameters_that_wait_for_a_restart() {
    let mut driver = leading();
    driver.step(compared(world::POSTMASTER));
    assert!(driver.machine.memory().pending_restart.is_some());

    let new = PostmasterIdentity {
        pid: world::POSTMASTER.pid + 1,
        ..world::POSTMASTER
    };
    driver.server.process = Process::Running(new);
    driver.now = driver.now + Duration::from_secs(10);
    driver.rest();
    assert_eq!(driver.machine.memory().pending_restart, None);
    // The comparison took longer than the restart.
    driver.step(compared(world::POSTMASTER));
    assert_eq!(driver.machine.memory().pending_restart, None);
    driver.step(compared(new));
    assert!(driver.machine.memory().pending_restart.is_some());
}

#[test]
fn operator_restart_is_refused_during_another_operation() {
    let mut driver = leading();
    let restart = |id| OperatorRequest::Restart {
        id,
        role: None,
        below_version: None,
        pending: false,
        timeout: None,
    };
    driver.step(Event::Operator(restart(1)));
    driver.step(Event::Operator(restart(2)));
    assert_eq!(answer(&driver), Some(Answer::Busy("restart".into())));
}

#[test]
fn operator_restart_by_schedule_runs_once() {
    let mut driver = leading();
    assert_eq!(schedule(&mut driver, 3603, json!({})), Some(Answer::Done));
    let restart = published(&driver).expect("published");
    assert_eq!(
        restart.postmaster_start_time.as_deref(),
        Some("2026-11-21 02:00:00+00")
    );
    assert_eq!(schedule(&mut driver, 60, json!({})), Some(Answer::NotMet));
    let due = driver.now + Duration::from_secs(3603);
    assert!(driver.pass_time(Duration::from_secs(3608), RESTARTS));
    assert!(driver.now >= due && driver.now.since(due) < Duration::from_millis(50));
    driver.seen.clear();
    assert!(!driver.pass_time(Duration::from_secs(60), RESTARTS));
    assert_eq!(published(&driver), None);
}

#[test]
fn switchover_by_schedule_starts_on_time() {
    let mut driver = leading();
    let timestamp = driver.wall() + Duration::from_secs(3603);
    driver.cluster.failover = Some(FailoverRequest {
        site: None,
        max_downtime: None,
        handed_over_at: None,
        leader: Some("pg1".into()),
        candidate: Some("pg2".into()),
        scheduled_at: Some(ScheduledAt::At {
            timestamp,
            text: timestamp.to_string(),
        }),
        version: Version(9),
    });
    let due = driver.now + Duration::from_secs(3603);
    let asks = |action: &Action| matches!(action, Action::AskPeers { .. });
    assert!(driver.pass_time(Duration::from_secs(3608), asks));
    assert!(driver.now >= due && driver.now.since(due) < Duration::from_millis(50));
}

#[test]
fn operator_restart_is_skipped_after_another_restart() {
    let mut driver = leading();
    schedule(&mut driver, 60, json!({}));
    let wal = driver.server.wal.as_mut().expect("a server");
    wal.postmaster_start_time_text = "2026-11-21 03:00:00+00".into();
    assert!(!driver.pass_time(Duration::from_secs(100), RESTARTS));
    assert!(reported(&driver, "PostgreSQL was restarted meanwhile"));
    assert!(driver.machine.memory().scheduled_restart.is_none());
}

#[test]
fn operator_restart_by_schedule_waits_in_a_paused_cluster() {
    for (paused_for, executed) in [(70, true), (100, false)] {
        let mut driver = leading();
        schedule(&mut driver, 60, json!({}));
        set_pause(&mut driver, true);
        assert!(!driver.pass_time(Duration::from_secs(paused_for), RESTARTS));
        set_pause(&mut driver, false);
        driver.pass_time(Duration::from_secs(5), |_| false);
        assert_eq!(driver.saw(RESTARTS), executed, "{paused_for}");
        assert_eq!(
            reported(&driver, "its time passed 40 s ago, more than 15 s"),
            !executed
        );
        assert!(driver.machine.memory().scheduled_restart.is_none());
    }
}

#[test]
fn operator_restart_by_schedule_waits_for_a_leader() {
    let mut driver = Driver::starting(World::of("pg2"));
    driver.rest();
    driver.cluster.members.retain(|member| member.name == "pg2");
    schedule(&mut driver, 60, json!({}));
    driver.cluster.leader = None;
    driver.cluster.status.optime = primacy_model::Lsn(u64::MAX);
    assert!(!driver.pass_time(Duration::from_secs(70), RESTARTS));
    driver.cluster.leader = Some(crate::tests::world::leader("pg1"));
    assert!(driver.pass_time(Duration::from_secs(5), RESTARTS));
}

#[test]
fn operator_restart_by_schedule_checks_its_conditions_when_due() {
    for (filters, executed) in [
        (json!({"role": "replica"}), false),
        (json!({"postgres_version": "15.18"}), false),
        (json!({"restart_pending": true}), false),
        (
            json!({"role": "primary", "postgres_version": "15.19"}),
            true,
        ),
    ] {
        let mut driver = leading();
        assert_eq!(
            schedule(&mut driver, 60, filters.clone()),
            Some(Answer::Done)
        );
        driver.pass_time(Duration::from_secs(70), |_| false);
        assert_eq!(driver.saw(RESTARTS), executed, "{filters}");
        assert_eq!(
            reported(&driver, "do not hold: role primary, version 150018"),
            !executed
        );
        assert!(driver.machine.memory().scheduled_restart.is_none());
    }
}

#[test]
fn operator_restart_by_schedule_needs_a_responding_server() {
    let mut driver = leading();
    driver.server.wal = None;
    driver.pass_time(Duration::from_secs(11), |_| false);
    let refused = schedule(&mut driver, 60, json!({}));
    assert_eq!(
        refused,
        Some(Answer::Refused("PostgreSQL does not answer".into()))
    );
}

#[test]
fn operator_restart_by_schedule_can_be_removed() {
    let mut driver = leading();
    let forget = || OperatorRequest::DeleteScheduledRestart { id: 3 };
    ask(&mut driver, forget());
    assert_eq!(answer(&driver), Some(Answer::NotMet));
    schedule(&mut driver, 60, Value::Object(Map::new()));
    ask(&mut driver, forget());
    assert_eq!(answer(&driver), Some(Answer::Done));
    assert!(!driver.pass_time(Duration::from_secs(100), RESTARTS));
}

/// The callback runs when the server accepts connections, even after the restart has timed out.
#[test]
fn callbacks_wait_for_a_slow_start() {
    let mut driver = leading();
    let calls = |action: &Action| matches!(action, Action::Callback(CallbackEvent::OnRestart, _));
    let mut queue = driver.step(Event::Operator(OperatorRequest::Restart {
        id: 1,
        role: None,
        below_version: None,
        pending: false,
        timeout: Some(Duration::from_secs(5)),
    }));
    let wal = driver.server.wal.clone();
    while let Some(action) = (!queue.is_empty()).then(|| queue.remove(0)) {
        let event = if RESTARTS(&action) {
            driver.server.wal = None;
            driver.server.readiness = primacy_model::Readiness::Rejecting;
            let report = JobReport::Started {
                ready: false,
                pending_restart: None,
            };
            Some(Event::JobDone(report))
        } else {
            driver.answer(&action)
        };
        if let Some(event) = event {
            queue.extend(driver.step(event));
        }
    }
    assert_eq!(answer(&driver), Some(Answer::TimedOut));
    assert_eq!(
        driver.machine.memory().start.timeout,
        Some(Duration::from_secs(5))
    );
    assert!(!driver.saw(calls));
    driver.server.wal = wal;
    assert!(driver.pass_time(Duration::from_secs(11), calls));
    assert_eq!(driver.machine.memory().start.timeout, None);
}

/// The machine does not wait for the next regular pass.
#[test]
fn crash_of_the_postmaster_starts_a_pass() {
    let mut driver = leading();
    driver.die();
    let actions = driver.step(Event::PostmasterChanged);
    let looks = |action: &Action| matches!(action, Action::Observe { .. });
    assert!(actions.iter().any(looks), "{actions:?}");
}

/// The shutdown of the agent renews the lock until PostgreSQL has stopped, however long that takes.
#[test]
fn agent_shutdown_renews_the_lease_until_postgresql_has_stopped() {
    let mut driver = leading();
    let mut queue = driver.step(Event::Terminate);
    let mut stopping = false;
    while let Some(action) = (!queue.is_empty()).then(|| queue.remove(0)) {
        // The stop takes its time.
        if matches!(action, Action::StartJob(Job::Stop { .. })) {
            stopping = true;
        } else if let Some(event) = driver.answer(&action) {
            queue.extend(driver.step(event));
        }
    }
    assert!(stopping);
    for _ in 0..6 {
        driver.seen.clear();
        driver.pass_time(Duration::from_secs(10), |_| false);
        assert!(driver.saw(|action| matches!(action, Action::Renew { .. })));
        assert!(driver.machine.lease().is_held(driver.now));
        assert!(!driver.saw(|action| matches!(action, Action::Exit(_))));
    }
    let actions = driver.step(Event::JobDone(JobReport::Stopped { final_wal: None }));
    driver.die();
    driver.seen.clear();
    driver.finish(actions);
    driver.rest();
    assert!(driver.saw(|action| matches!(action, Action::Exit(_))));
}

/// A cached view suffices only to find that there is nothing to do. A step or an explicit wake-up needs a full read.
#[test]
fn nothing_is_done_on_a_view_that_was_not_read() {
    let mut driver = Driver::leading();
    let content = |action: &Action| {
        matches!(
            action,
            Action::ReadCluster {
                followed_within: Some(_),
                ..
            }
        )
    };
    let reads = |action: &Action| {
        matches!(
            action,
            Action::ReadCluster {
                followed_within: None,
                ..
            }
        )
    };
    driver.follows = true;
    driver.pass_time(Duration::from_secs(60), |_| false);
    assert!(driver.saw(content) && !driver.saw(reads));
    let published = |action: &Action| matches!(action, Action::PublishMember(_));
    assert!(driver.saw(published), "the pass comes to its end");

    let position = Some(Lsn(0x700_0000));
    driver.cluster.members[1].data.xlog_location = position;
    driver.pass_time(Duration::from_secs(20), |_| false);
    let (view, read) = driver.machine.view().unwrap();
    assert_eq!(view.members[1].data.xlog_location, position);
    assert!(!driver.saw(reads) && driver.now.since(read) < Duration::from_secs(11));

    // The primary is gone, and the reaction depends on the current leader.
    driver.seen.clear();
    driver.die();
    driver.pass_time(Duration::from_secs(20), |action| step_of(action).is_some());
    assert!(driver.saw(reads));
    let before = driver.seen.iter().position(reads);
    let begun = |action: &Action| step_of(action).is_some();
    assert!(before < driver.seen.iter().position(begun));

    let mut driver = Driver::leading();
    driver.follows = true;
    ask(&mut driver, OperatorRequest::WakeUp);
    assert!(driver.saw(reads) && !driver.saw(content));
}
