//! pg1 has led on timeline 1, and has published `POSITION` for itself and for pg2.

use std::time::Duration;

use primacy_model::{
    ControlState, DynamicConfig, FlushedWal, JournalEvent, Lsn, ProblemKind, Timeline, Version,
};

use crate::tests::driver::{Driver, step_of};
use crate::tests::world::{self, World};
use crate::{Action, Job, Rule, Step, StoreStep};

const CYCLE: Duration = Duration::from_secs(11);
/// A standby may have received a part of a record up to the end of a page, so this position is within one.
const POSITION: Lsn = Lsn(world::POSITION.0 - 8);
const EARLIER: Lsn = Lsn(POSITION.0 - 100);

fn published(mut world: World) -> World {
    world.cluster.status.flushed = Some(FlushedWal {
        conn_url: None,
        system: world::system(),
        primary: "pg1".into(),
        timeline: Timeline(1),
        followers: [("pg2".into(), Timeline(1))].into(),
        members: [("pg1".into(), POSITION), ("pg2".into(), POSITION)].into(),
    });
    world
}

/// The host of pg1 returns while its key exists.
fn returned(end: Lsn) -> World {
    let world = published(World::of("pg1")).stopped(ControlState::InProduction);
    world.with(|w| w.server.wal_end = Some((Timeline(1), end)))
}

/// Returns the first step that changes something, and the machine after it.
fn first_step(world: World) -> (Step, Driver) {
    let mut driver = Driver::starting(world);
    let mut queue = driver.step(crate::Event::Tick);
    loop {
        let action = queue.remove(0);
        match (&action, step_of(&action)) {
            (Action::StartJob(job), _) => return (Step::StartJob(job.clone()), driver),
            (_, Some(step)) => return (step, driver),
            _ => {}
        }
        if let Some(event) = driver.answer(&action) {
            queue.extend(driver.step(event));
        }
    }
}

fn cites(driver: &Driver, rule: Rule) -> bool {
    driver.saw(
        |it| matches!(it, Action::Journal(entry) if entry.reasons.iter().any(|it| it.rule == rule)),
    )
}

fn problem(driver: &Driver) -> Option<ProblemKind> {
    driver.machine.data_problem("demo").map(|(kind, _)| kind)
}

#[test]
fn an_interrupted_rewind_is_a_problem_with_a_remedy() {
    let mut world = World::of("pg2").stopped(ControlState::ShutDown);
    world.server.data_directory = primacy_model::DataDirectory::HalfRewound("the cause".into());
    let mut driver = Driver::starting(world);
    driver.pass_time(CYCLE, |_| false);
    let text = "pg2 is not started: the cause. Run `primacy reinit demo pg2`, or delete that file if you have replaced the data since";
    assert_eq!(
        driver.machine.data_problem("demo"),
        Some((ProblemKind::Diverged, text.into()))
    );
}

#[test]
fn data_lost_wal_of_a_leader_releases_the_lock() {
    let later_timeline =
        |w: &mut World| w.cluster.status.flushed.as_mut().unwrap().timeline = Timeline(2);
    for (name, world, has_lost) in [
        ("all that was published", returned(POSITION), false),
        ("less", returned(EARLIER), true),
        (
            "more, on an earlier timeline",
            returned(Lsn(POSITION.0 + 1)).with(later_timeline),
            true,
        ),
        (
            "what a standby has",
            returned(POSITION).peers(&[("pg2", Some(POSITION.0))]),
            false,
        ),
        (
            "less than a standby",
            returned(POSITION).peers(&[("pg2", Some(POSITION.0 + 1))]),
            true,
        ),
        (
            "less than a member of another timeline 1",
            returned(POSITION).peers(&[("pg3", Some(POSITION.0 + 1))]),
            false,
        ),
        (
            "nothing was published",
            returned(EARLIER).with(|w| w.cluster.status.flushed = None),
            false,
        ),
    ] {
        let (step, driver) = first_step(world);
        let releases = step == Step::Store(StoreStep::ReleaseLeader { optime: None });
        assert_eq!(releases, has_lost, "{name}: {step}");
        assert_eq!(
            problem(&driver),
            has_lost.then_some(ProblemKind::LostWal),
            "{name}"
        );
    }
}

#[test]
fn leader_awaits_standby_after_a_start_of_its_agent() {
    let started = |seconds_ago| {
        published(World::of("pg1").sync("pg1", &["pg2"])).with(|w| {
            w.server.wal = Some(world::replica_wal());
            w.memory.role = primacy_model::Role::Replica;
            w.memory.own_wal.first_view_at = Some(world::NOW - Duration::from_secs(seconds_ago));
        })
    };
    let waits = |world: World| {
        let reasons = world.decide().reasons;
        reasons
            .iter()
            .any(|it| it.rule == Rule::LeaderAwaitsStandby)
    };
    assert!(matches!(started(9).step(), Step::AskPeers(_)));
    assert!(waits(started(9).silence()));
    assert!(waits(started(9).peers(&[("pg3", Some(POSITION.0))])));
    assert!(!waits(started(9).peers(&[("pg2", Some(POSITION.0))])));
    assert!(!waits(started(10).silence()));
    assert!(!waits(
        started(9).silence().with(|w| w.cluster.members.truncate(1))
    ));
}

#[test]
fn data_lost_wal_keeps_a_standby_from_the_race_until_an_operator_chooses_it() {
    let standby = |position| {
        published(World::unlocked("pg2")).with(|w| {
            let wal = w.wal();
            (wal.receiver, wal.replay_timeline) = (None, Some(Timeline(1)));
            (wal.receive_lsn, wal.replay_lsn) = (position, position);
        })
    };
    let races = |action: &Action| {
        matches!(
            step_of(action),
            Some(Step::Store(StoreStep::AcquireLeader { .. }))
        )
    };
    for (world, leads) in [
        (standby(POSITION), true),
        (standby(EARLIER), false),
        (standby(EARLIER).failover(None, Some("pg2")), true),
    ] {
        let mut driver = Driver::starting(world);
        assert_eq!(driver.pass_time(4 * CYCLE, races), leads);
        assert!(leads || cites(&driver, Rule::DataLostWal));
    }
}

#[test]
fn data_lost_wal_of_a_chosen_synchronous_standby_confirms_no_commit() {
    let world = published(World::unlocked("pg2").sync("pg1", &["pg2"])).with(|w| {
        let config = &mut w.cluster.config.as_mut().unwrap().value;
        config.insert("synchronous_mode".into(), true.into());
        let wal = w.wal();
        (wal.receiver, wal.replay_timeline) = (None, Some(Timeline(1)));
        (wal.receive_lsn, wal.replay_lsn) = (EARLIER, EARLIER);
    });
    let mut driver = Driver::starting(world.failover(None, Some("pg2")));
    driver.pass_time(4 * CYCLE, |it| matches!(it, Action::StartJob(Job::Promote)));
    let event = Some(JournalEvent::Acquiring {
        is_confirmed: false,
    });
    assert!(driver.saw(|it| matches!(it, Action::Journal(entry) if entry.event == event)));
}

#[test]
fn data_lost_wal_advises_the_member_that_has_the_wal() {
    let world = published(World::unlocked("pg2")).with(|w| {
        let wal = w.wal();
        (wal.receiver, wal.replay_timeline) = (None, Some(Timeline(1)));
        (wal.receive_lsn, wal.replay_lsn) = (EARLIER, EARLIER);
        w.cluster.members[0].data.xlog_location = Some(EARLIER);
        w.cluster.members[1].data.xlog_location = Some(EARLIER);
        w.cluster.members[2].data.xlog_location = Some(POSITION);
    });
    let mut driver = Driver::starting(world);
    driver.pass_time(CYCLE, |_| false);
    let (_, text) = driver.machine.data_problem("demo").unwrap();
    assert!(
        text.ends_with("`primacy failover demo --candidate pg3`"),
        "{text}"
    );
}

#[test]
fn restore_kept_names_the_command_if_it_loses_the_race() {
    let world = published(World::unlocked("pg2")).with(|w| {
        w.server.restore = true;
        let wal = w.wal();
        (wal.receiver, wal.replay_timeline) = (None, Some(Timeline(1)));
        (wal.receive_lsn, wal.replay_lsn) = (Lsn::ZERO, Lsn(0x100_0000));
        wal.replay_paused = true;
        w.cluster.members[1].data.xlog_location = Some(Lsn(0x100_0000));
    });
    let mut driver = Driver::starting(world);
    driver.pass_time(CYCLE, |_| false);
    assert!(cites(&driver, Rule::RaceLag));
    let (kind, text) = driver.machine.data_problem("demo").unwrap();
    assert_eq!(kind, ProblemKind::Restored);
    assert!(
        text.contains("`primacy failover demo --candidate pg2`"),
        "{text}"
    );
}

#[test]
fn start_reset_wal_releases_the_lock_and_names_the_steps() {
    let reset = |me| {
        let world = World::of(me).stopped(ControlState::ShutDown);
        world.with(|w| w.server.control.as_mut().unwrap().has_minimal_wal = true)
    };
    let text = |driver: &Driver| driver.machine.data_problem("demo").unwrap().1;
    let (step, leader) = first_step(reset("pg1"));
    assert_eq!(step, Step::Store(StoreStep::ReleaseLeader { optime: None }));
    assert!(text(&leader).contains("pg_ctl start"));

    let mut other = Driver::starting(reset("pg2"));
    assert!(!other.pass_time(4 * CYCLE, |it| matches!(it, Action::StartJob(_))));
    assert!(text(&other).contains("`primacy reinit demo pg2`"));
}

/// All disks have returned from timeline 3 to timeline 1, and pg1 then leads with that data.
#[test]
fn data_lost_wal_ends_when_the_member_has_caught_up_with_an_older_leader() {
    let world = published(World::unlocked("pg2")).with(|w| {
        let flushed = w.cluster.status.flushed.as_mut().unwrap();
        (flushed.primary, flushed.timeline) = ("pg2".into(), Timeline(3));
        (w.wal().receiver, w.wal().replay_timeline) = (None, Some(Timeline(1)));
    });
    let mut driver = Driver::starting(world);
    driver.pass_time(CYCLE, |_| false);
    assert_eq!(problem(&driver), Some(ProblemKind::LostWal));

    let healed = published(World::of("pg2"));
    (driver.cluster, driver.server) = (healed.cluster, healed.server);
    driver.pass_time(2 * CYCLE, |_| false);
    assert_eq!(problem(&driver), None);
}

#[test]
fn an_absent_follower_is_published_until_it_is_forgotten() {
    for (forgotten, is_published) in [("pg8", true), ("pg_9", false)] {
        let mut world = published(World::of("pg1"));
        let flushed = world.cluster.status.flushed.as_mut().unwrap();
        flushed.followers.insert("pg-9".into(), Timeline(1));
        let (mut view, wal) = (world.cluster.clone(), world.wal().clone());
        let mut driver = Driver::starting(world);
        driver.pass_time(CYCLE, |_| false);
        view.config = Some(DynamicConfig {
            value: [("forgotten_member".into(), forgotten.into())]
                .into_iter()
                .collect(),
            version: Version(2),
        });
        let followers = driver.machine.flushed_wal(&view, &wal).unwrap().followers;
        assert_eq!(
            followers.keys().any(|it| it.as_str() == "pg-9"),
            is_published
        );
    }
}

/// pg2 has WAL of timeline 1 that the leader lacks. `leader` has published that `follower` streamed that timeline.
fn diverged(leader: &str, follower: &str) -> Driver {
    let mut world = published(World::of("pg2"));
    let flushed = world.cluster.status.flushed.as_mut().unwrap();
    (flushed.primary, flushed.timeline) = (leader.into(), Timeline(2));
    flushed.followers = [(follower.into(), Timeline(1))].into();
    let data = &mut world.cluster.members[0].data;
    (data.timeline, data.release) = (Some(Timeline(2)), Some("0.3.0".into()));
    (world.wal().receiver, world.wal().replay_timeline) = (None, Some(Timeline(1)));
    world.local.remove_on_rewind_failure = true;
    let mut driver = Driver::starting(world);
    driver.comparison = crate::Comparison::Diverged;
    driver
}

fn destroys(action: &Action) -> bool {
    matches!(
        action,
        Action::StartJob(Job::Rewind { .. } | Job::CreateReplica { .. })
    )
}

#[test]
fn divergence_newer_copy_is_kept_only_if_the_leader_wrote_it() {
    for (leader, follower, is_kept) in [
        ("pg1", "pg2", true),
        ("pg1", "pg3", false),
        ("pg3", "pg2", false),
    ] {
        let mut driver = diverged(leader, follower);
        assert_eq!(
            driver.pass_time(4 * CYCLE, destroys),
            !is_kept,
            "{leader} {follower}"
        );
        assert_eq!(
            driver.saw(|it| matches!(it, Action::RememberNewerCopy)),
            is_kept
        );
        assert_eq!(problem(&driver), is_kept.then_some(ProblemKind::NewerCopy));
    }
    let mut driver = diverged("pg1", "pg2");
    driver.pass_time(CYCLE, |_| false);
    driver.cluster.status.flushed = None;
    assert!(
        !driver.pass_time(4 * CYCLE, destroys),
        "the finding outlasts the evidence"
    );
    assert!(cites(&driver, Rule::DivergenceNewerCopy));
}

#[test]
fn data_lost_wal_is_restarted_as_a_standby_in_a_pause() {
    for (end, is_standby) in [(POSITION, false), (EARLIER, true)] {
        let mut world = returned(end);
        let config = world.cluster.config.as_mut().expect("a configuration");
        config.value.insert("pause".into(), true.into());
        let mut driver = Driver::starting(world);
        driver.rest();
        let actions = driver.step(crate::Event::Operator(crate::OperatorRequest::Restart {
            id: 1,
            role: None,
            below_version: None,
            pending: false,
            timeout: None,
        }));
        driver.finish(actions);
        assert!(driver.saw(|it| matches!(
            it,
            Action::StartJob(Job::Restart { upstream, .. }) if upstream.is_some() == is_standby
        )));
    }
}
