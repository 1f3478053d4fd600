//! The events that trigger a WAL comparison with the leader, and those that make it unnecessary.

use std::time::Duration;

use primacy_model::{ControlState, FailoverRequest, Role, SyncState, Timeline, Version};

use crate::tests::driver::{Driver, synchronous};
use crate::tests::world::{self, World};
use crate::{Action, Comparison, Event, Job, JobReport, LocalStep, RewindState, Upstream};

const CYCLE: Duration = Duration::from_secs(11);

fn compares(action: &Action) -> bool {
    matches!(action, Action::StartJob(Job::CheckDivergence { .. }))
}

/// A replica of `pg1`, streaming, at rest.
fn replica() -> Driver {
    let mut driver = Driver::starting(World::of("pg2"));
    driver.pass_time(CYCLE, |_| false);
    assert!(
        !driver.saw(compares),
        "it streams from the leader's timeline"
    );
    driver.seen.clear();
    driver
}

fn leader_is(driver: &mut Driver, name: &'static str, timeline: u32) {
    leader_publishes(driver, name, Some(Timeline(timeline)));
}

fn leader_publishes(driver: &mut Driver, name: &'static str, timeline: Option<Timeline>) {
    driver.cluster.leader = Some(world::leader(name));
    for member in &mut driver.cluster.members {
        let leads = member.name == *name;
        member.data.role = Some(if leads { Role::Primary } else { Role::Replica });
        if leads {
            member.data.timeline = timeline;
        }
    }
}

fn receives(driver: &mut Driver, timeline: Option<u32>) {
    let wal = driver.server.wal.as_mut().expect("a server");
    match (&mut wal.receiver, timeline) {
        (receiver, None) => *receiver = None,
        (Some(receiver), Some(timeline)) => receiver.timeline = Some(Timeline(timeline)),
        (None, Some(_)) => panic!("no receiver"),
    }
}

#[test]
fn divergence_compare_once_for_each_timeline() {
    let mut driver = replica();
    leader_is(&mut driver, "pg1", 2);
    assert!(driver.pass_time(CYCLE, compares));
    driver.seen.clear();
    assert!(!driver.pass_time(2 * CYCLE, compares), "it was answered");
    leader_is(&mut driver, "pg1", 3);
    assert!(driver.pass_time(CYCLE, compares));
}

/// The leader may fail before it runs again, and the replica must then be able to take over.
#[test]
fn divergence_compare_is_not_repeated_after_a_restart_of_the_leader() {
    let mut driver = replica();
    let timeline = driver.cluster.leader_member().unwrap().data.timeline;
    leader_publishes(&mut driver, "pg1", None);
    assert!(!driver.pass_time(2 * CYCLE, compares), "it restarts");
    leader_publishes(&mut driver, "pg1", timeline);
    assert!(!driver.pass_time(2 * CYCLE, compares), "it is back");
    leader_publishes(&mut driver, "pg1", None);
    driver.pass_time(CYCLE, |_| false);
    leader_is(&mut driver, "pg1", 2);
    assert!(driver.pass_time(CYCLE, compares), "it was promoted again");

    let mut driver = replica();
    leader_publishes(&mut driver, "pg3", None);
    assert!(driver.pass_time(CYCLE, compares), "another one");
}

/// After the comparison, more WAL may have arrived from the old upstream. A killed standby may also have more WAL than its control file
/// shows.
#[test]
fn divergence_compare_again_if_no_wal_streams() {
    // With full reads and with cached views. A cached view must neither start the comparison nor lose its trigger.
    for follows in [false, true] {
        let mut driver = replica();
        driver.follows = follows;
        leader_is(&mut driver, "pg1", 2);
        assert!(driver.pass_time(CYCLE, compares), "{follows}");
        driver.seen.clear();
        assert!(driver.pass_time(4 * CYCLE, compares), "{follows}");
        driver.seen.clear();
        receives(&mut driver, Some(2));
        assert!(!driver.pass_time(10 * CYCLE, compares), "it streams");
    }
}

/// How far the WAL of a standby goes is not known before it is replayed.
#[test]
fn divergence_start_first_though_the_control_file_fits() {
    for state in [
        ControlState::InArchiveRecovery,
        ControlState::ShutDownInRecovery,
    ] {
        let mut driver = replica();
        driver.die();
        driver.server.control = Some(world::control(state));
        leader_is(&mut driver, "pg3", 2);
        driver.seen.clear();
        driver.pass_time(CYCLE, |_| false);
        let steps = driver.seen.iter().filter_map(|action| match action {
            Action::StartJob(Job::CheckDivergence { .. }) => Some("compares".to_owned()),
            Action::StartJob(Job::Start { upstream }) => Some(format!("starts: {upstream}")),
            Action::Perform {
                step: LocalStep::Follow(upstream),
                ..
            } => Some(format!("follows: {upstream}")),
            _ => None,
        });
        let steps: Vec<_> = steps.collect();
        let expected = [
            "compares",
            "starts: no upstream",
            "follows: no upstream",
            "compares",
            "follows: pg3",
        ];
        assert_eq!(steps, expected, "{state:?}");
    }
}

/// Until then, a former primary that /sync lists only as a standby is not a candidate and blocks no other member.
#[test]
fn race_replaced_primary_until_its_wal_was_compared() {
    let is_former = |driver: &Driver| driver.machine.memory().divergence.is_former_primary();
    let mut driver = synchronous(World::of("pg2"));
    driver.pass_time(CYCLE, |_| false);
    assert!(!is_former(&driver));
    driver.die();
    driver.server.control = Some(world::control(ControlState::InProduction));
    driver.comparison = Comparison::Undecided;
    leader_is(&mut driver, "pg3", 2);
    driver.pass_time(CYCLE, |_| false);
    assert!(is_former(&driver), "nothing could be compared");
    for (quorum, withdraws) in [(1, true), (0, false)] {
        driver.cluster.leader = None;
        driver.cluster.sync = SyncState {
            leader: Some("pg3".into()),
            standbys: vec!["pg1".into()],
            quorum,
            promoted_from: None,
            is_recovered: false,
            version: Some(Version(1)),
        };
        driver.pass_time(CYCLE, |_| false);
        let tags = driver.machine.effective_tags();
        assert_eq!(tags.nofailover(), withdraws, "quorum {quorum}");
    }
    leader_is(&mut driver, "pg3", 2);
    driver.comparison = Comparison::Same;
    driver.pass_time(CYCLE, |_| false);
    assert!(!is_former(&driver), "it fits");

    let mut driver = Driver::leading();
    assert!(is_former(&driver));
    driver.server = replica().server;
    leader_is(&mut driver, "pg3", 2);
    receives(&mut driver, Some(2));
    driver.comparison = Comparison::Undecided;
    driver.pass_time(CYCLE, |_| false);
    assert!(is_former(&driver), "a stream is no proof");
}

/// Returns a former primary that runs as a standby. No member leads, and `/sync` names its successor.
fn superseded() -> Driver {
    let mut world = World::unlocked("pg2");
    world.server.former_primary = true;
    let mut driver = synchronous(world);
    receives(&mut driver, None);
    driver.cluster.sync = SyncState {
        leader: Some("pg3".into()),
        standbys: vec!["pg1".into()],
        quorum: 1,
        promoted_from: None,
        is_recovered: false,
        version: Some(Version(1)),
    };
    driver
}

/// The agent that saw the server as a primary has exited, and the next leader failed before a comparison.
#[test]
fn race_replaced_primary_is_known_to_the_next_agent() {
    let forgets = |action: &Action| *action == Action::ForgetFormerPrimary;
    let found = |change: fn(&mut Driver)| {
        let mut driver = superseded();
        change(&mut driver);
        driver
    };
    let mut driver = superseded();
    assert!(!driver.pass_time(4 * CYCLE, forgets));
    assert!(driver.machine.effective_tags().nofailover());
    assert_eq!(driver.cluster.leader, None, "it does not race");

    let mut compared = found(|driver| leader_is(driver, "pg3", 2));
    assert!(compared.pass_time(CYCLE, compares));
    assert!(compared.pass_time(CYCLE, forgets));
    assert!(!compared.machine.memory().divergence.is_former_primary());

    let mut streams = found(|driver| {
        leader_is(driver, "pg3", 2);
        driver.server.wal = World::of("pg2").server.wal;
        receives(driver, Some(2));
    });
    streams.comparison = Comparison::Undecided;
    assert!(!streams.pass_time(CYCLE, forgets), "a stream is no proof");
    streams.comparison = Comparison::Same;
    receives(&mut streams, None);
    assert!(streams.pass_time(CYCLE, forgets));
    assert!(streams.saw(compares));

    let mut primary = found(|driver| driver.server.wal = World::of("pg1").server.wal);
    assert!(primary.pass_time(CYCLE, forgets), "a copy must not have it");
    assert!(primary.machine.memory().divergence.is_former_primary());
}

#[test]
fn race_replaced_primary_can_be_chosen() {
    let published = |driver: &Driver| {
        let published = driver.seen.iter().rev().find_map(|action| match action {
            Action::PublishMember(data) => Some(data.clone()),
            _ => None,
        });
        published.expect("a member key")
    };
    let mut driver = superseded();
    driver.pass_time(4 * CYCLE, |_| false);
    let data = published(&driver);
    assert!(data.tags.nofailover() && data.may_be_chosen(), "{data:?}");
    let why = data.withdrawn.unwrap();
    assert!(why.contains("the leader in /sync is pg3"), "{why}");
    let ask = |driver: &mut Driver, leader: Option<&str>, candidate: &str| {
        driver.cluster.failover = Some(FailoverRequest {
            site: None,
            max_downtime: None,
            handed_over_at: None,
            leader: leader.map(Into::into),
            candidate: Some(candidate.into()),
            scheduled_at: None,
            version: Version(1),
        });
        driver.pass_time(CYCLE, |_| false);
        driver.cluster.leader.is_some()
    };
    assert!(!ask(&mut driver, Some("pg3"), "pg2"), "a switchover");
    assert!(ask(&mut driver, None, "pg2"));
    assert_eq!(published(&driver).withdrawn, None);
}

/// Returns a standby that does not stream, after comparisons with the leader pg3 that had this result.
fn compared_as(was_primary: bool, comparison: Comparison) -> Driver {
    let mut world = World::of("pg2");
    world.server.former_primary = was_primary;
    (
        world.local.remove_on_divergence,
        world.local.remove_on_rewind_failure,
    ) = (true, true);
    let mut driver = Driver::starting(world);
    driver.comparison = comparison;
    receives(&mut driver, None);
    leader_is(&mut driver, "pg3", 2);
    driver.pass_time(4 * CYCLE, |_| false);
    driver
}

/// Returns whether the member has no `restore_command`, and whether it serves no reads and is no candidate.
fn is_apart(driver: &Driver) -> [bool; 2] {
    let known = &driver.machine.memory().divergence;
    let is_suspect = known.suspicion().is_some();
    assert_eq!(driver.machine.effective_tags().nofailover(), is_suspect);
    [known.withholds_archive(), is_suspect]
}

#[test]
fn divergence_compare_keeps_only_a_former_primary_apart() {
    use Comparison::{Same, Undecided, Unverifiable};
    for (was_primary, comparison, follows, apart) in [
        (true, Same, true, false),
        (true, Undecided, false, true),
        (true, Unverifiable, false, true),
        (false, Same, true, false),
        (false, Undecided, false, false),
        (false, Unverifiable, true, false),
    ] {
        let driver = compared_as(was_primary, comparison);
        let case = format!("{was_primary}, {comparison:?}");
        let has_followed = driver.saw(|action| {
            matches!(
                action,
                Action::Perform {
                    step: LocalStep::Follow(Upstream::Member { .. }),
                    ..
                }
            )
        });
        assert_eq!(has_followed, follows, "{case}");
        assert_eq!(is_apart(&driver), [apart; 2], "{case}");
        assert_eq!(
            driver.machine.data_problem("demo").is_some(),
            apart,
            "{case}"
        );
        let erases = |action: &Action| {
            matches!(
                action,
                Action::StartJob(Job::CreateReplica { .. } | Job::Rewind { .. })
            )
        };
        assert!(!driver.saw(erases), "{case}");
    }
}

/// Without a leader, a former primary may have the last copy, and the archive may have later commits.
#[test]
fn race_replaced_primary_stays_apart_only_if_the_wal_was_gone() {
    for (comparison, apart) in [
        (Comparison::Undecided, false),
        (Comparison::Unverifiable, true),
    ] {
        let mut driver = compared_as(true, comparison);
        driver.cluster.leader = None;
        driver.pass_time(CYCLE, |_| false);
        assert_eq!(is_apart(&driver), [apart; 2], "{comparison:?}");
    }
}

#[test]
fn divergence_compare_succeeds_when_the_archive_returns() {
    let mut driver = compared_as(true, Comparison::Unverifiable);
    driver.comparison = Comparison::Same;
    driver.pass_time(2 * CYCLE, |_| false);
    assert_eq!(is_apart(&driver), [false; 2]);
}

/// A copy still has the control file of its source.
#[test]
fn divergence_start_first_for_a_copy() {
    let mut driver = replica();
    driver.die();
    driver.server.control = Some(world::control(ControlState::InProduction));
    driver.server.backup_label = true;
    driver.comparison = Comparison::Undecided;
    leader_is(&mut driver, "pg3", 2);
    driver.seen.clear();
    assert!(driver.pass_time(CYCLE, compares));
    driver.pass_time(Duration::from_secs(1), |_| false);
    let nobody = Action::StartJob(Job::Start {
        upstream: Upstream::Nobody,
    });
    assert!(driver.seen.contains(&nobody));
}

#[test]
fn divergence_compare_with_another_leader() {
    let mut driver = replica();
    leader_is(&mut driver, "pg3", 2);
    receives(&mut driver, None);
    assert!(driver.pass_time(CYCLE, compares));

    let mut driver = replica();
    leader_is(&mut driver, "pg3", 2);
    receives(&mut driver, Some(2));
    assert!(!driver.pass_time(10 * CYCLE, compares));
}

/// The WAL was compared with one leader's, but the standby starts under another leader.
#[test]
fn divergence_compare_before_the_start() {
    let mut driver = replica();
    leader_is(&mut driver, "pg1", 2);
    assert!(driver.pass_time(CYCLE, compares));
    assert_eq!(
        driver.machine.memory().divergence.state(),
        RewindState::NotNeeded
    );
    driver.seen.clear();
    driver.die();
    leader_is(&mut driver, "pg3", 2);
    let starts = |action: &Action| matches!(action, Action::StartJob(Job::Start { .. }));
    assert!(driver.pass_time(CYCLE, starts));
    let first = |what: fn(&Action) -> bool| driver.seen.iter().position(what);
    let (compared, started) = (first(compares), first(starts));
    assert!(
        compared.is_some() && compared < started,
        "{compared:?} {started:?}"
    );
}

#[test]
fn divergence_compare_is_repeated_for_a_later_leader() {
    let mut driver = replica();
    receives(&mut driver, None);
    leader_is(&mut driver, "pg1", 2);
    let mut queue = Vec::new();
    while !queue.iter().any(compares) {
        driver.now = driver.machine.wake_at().expect("something is due");
        queue = driver.step(Event::Tick);
        while let Some(at) = queue.iter().position(|action| !compares(action)) {
            let action = queue.remove(at);
            if let Some(event) = driver.answer(&action) {
                queue.extend(driver.step(event));
            }
        }
    }
    leader_is(&mut driver, "pg3", 2);
    driver.pass_time(CYCLE, |_| false);
    driver.seen.clear();
    let actions = driver.step(Event::JobDone(JobReport::Compared(Comparison::Same)));
    driver.finish(actions);
    assert!(driver.saw(compares), "not with pg3");
}

#[test]
fn divergence_wait_promotion_of_the_leader() {
    let mut driver = replica();
    leader_is(&mut driver, "pg3", 2);
    driver.cluster.members[2].data.role = Some(Role::Replica);
    receives(&mut driver, None);
    assert!(!driver.pass_time(3 * CYCLE, compares));
}

#[test]
fn divergence_compare_after_a_demotion() {
    let mut driver = Driver::leading();
    leader_is(&mut driver, "pg2", 2);
    driver.cluster.config.as_mut().expect("one").version = Version(7);
    assert!(driver.pass_time(2 * CYCLE, compares));
    let stopped = driver
        .seen
        .iter()
        .position(|action| matches!(action, Action::StartJob(Job::Stop { .. })));
    let compared = driver.seen.iter().position(compares);
    assert!(stopped.is_some() && stopped < compared);
}

/// A member that cannot repair a divergence must still find it: it would serve rows that the leader does not have.
#[test]
fn divergence_compare_though_repair_is_impossible() {
    let mut world = World::of("pg2");
    world.local.use_pg_rewind = false;
    let mut driver = Driver::starting(world);
    driver.rest();
    leader_is(&mut driver, "pg1", 2);
    receives(&mut driver, None);
    assert!(driver.pass_time(CYCLE, compares));
}

#[test]
fn divergence_rewind_follows_a_change_of_the_settings() {
    let rewinds = |action: &Action| matches!(action, Action::StartJob(Job::Rewind { .. }));
    for (state, is_paused, expected) in [
        (RewindState::Needed, false, true),
        (RewindState::Failed, false, true),
        (RewindState::Failed, true, false),
    ] {
        let mut driver = replica();
        driver.machine.local.use_pg_rewind = state == RewindState::Failed;
        driver.machine.global.pause = is_paused;
        driver.machine.memory.divergence.set(state);
        receives(&mut driver, None);
        assert!(!driver.pass_time(CYCLE, rewinds), "{state:?}");

        let mut local = driver.machine.local.clone();
        local.use_pg_rewind = true;
        let actions = driver.step(Event::Configured(Box::new(local)));
        driver.finish(actions);
        assert_eq!(driver.saw(rewinds), expected, "{state:?}, {is_paused}");
    }
}

/// The leader failed before a comparison was possible.
#[test]
fn race_diverged_by_the_history_of_the_cluster() {
    let history = |switch: u64| {
        let mut driver = replica();
        let text = format!(r#"[[1,{switch},"r","t","pg3"]]"#);
        driver.cluster.history = primacy_model::History::from_json(&text);
        driver.cluster.leader = None;
        receives(&mut driver, None);
        let wal = driver.server.wal.as_mut().expect("a server");
        wal.replay_timeline = Some(Timeline(1));
        driver.pass_time(CYCLE, |_| false);
        driver.machine.effective_tags().nofailover()
    };
    let here = crate::tests::world::POSITION.0;
    assert!(history(here - 1));
    assert!(!history(here));
}

/// The agent that found the divergence has exited, and no leader is left for a new comparison.
#[test]
fn race_diverged_is_known_to_the_next_agent() {
    let forgets = |action: &Action| *action == Action::ForgetDivergence;
    let diverged = |leads: bool| {
        let mut world = World::unlocked("pg2");
        world.server.diverged = true;
        let mut driver = Driver::starting(world);
        receives(&mut driver, None);
        if leads {
            leader_is(&mut driver, "pg1", 2);
        }
        driver
    };
    let mut driver = diverged(false);
    assert!(!driver.pass_time(4 * CYCLE, forgets));
    assert!(driver.machine.effective_tags().nofailover());
    assert_eq!(driver.cluster.leader, None, "it does not race");

    let mut compared = diverged(true);
    assert!(compared.pass_time(CYCLE, compares));
    assert!(compared.pass_time(CYCLE, forgets));
    assert!(!compared.machine.effective_tags().nofailover());

    let mut streams = diverged(true);
    streams.server.wal = World::of("pg2").server.wal;
    receives(&mut streams, Some(2));
    streams.comparison = Comparison::Undecided;
    assert!(!streams.pass_time(CYCLE, forgets), "a stream is no proof");
    streams.comparison = Comparison::Same;
    receives(&mut streams, None);
    assert!(streams.pass_time(CYCLE, forgets));
    assert!(!streams.machine.effective_tags().nofailover());

    let mut promoted = diverged(true);
    leader_is(&mut promoted, "pg2", 2);
    promoted.server.wal = Some(world::primary_wal());
    assert!(promoted.pass_time(CYCLE, forgets), "by hand, in a pause");
}

#[test]
fn divergence_other_system_is_never_a_source() {
    let world = || {
        World::of("pg2")
            .stopped(ControlState::ShutDownInRecovery)
            .with(|w| {
                w.local.remove_on_divergence = true;
                w.memory.divergence.set(RewindState::Needed);
            })
    };
    assert!(matches!(
        world().step(),
        crate::Step::StartJob(Job::Rewind { .. })
    ));
    for uses_rewind in [true, false] {
        let other = world().with(|w| {
            w.local.use_pg_rewind = uses_rewind;
            w.memory.divergence.other_system =
                primacy_model::SystemIdentifier::parse("7710395762296180000");
        });
        let step = other.because(crate::Rule::DivergenceOtherSystem);
        assert!(
            matches!(step, crate::Step::StartJob(Job::Start { .. })),
            "{step}"
        );
    }
}

#[test]
fn divergence_compare_unless_a_standby_relays_the_leader() {
    for (upstream_role, is_compared) in [(Role::Replica, false), (Role::Primary, true)] {
        let world = World::of("pg2").streaming_from("pg1");
        let mut driver = Driver::starting(world.tags(serde_json::json!({"replicatefrom": "pg1"})));
        driver.pass_time(CYCLE, |_| false);
        leader_is(&mut driver, "pg3", 1);
        driver.cluster.members[0].data.role = Some(upstream_role);
        assert_eq!(driver.pass_time(CYCLE, compares), is_compared);
    }
}
