//! Known weaknesses of the algorithm that the rules fix. Others are tested with their topic.

use std::time::Duration;

use primacy_config::SynchronousMode;
use primacy_model::{Lsn, Role, ScheduledAt, State, Timeline, Version};
use serde_json::json;

use crate::tests::world::{NOW, POSITION, World, primary_wal};
use crate::{Lease, LocalStep, Rule, Step, StoreStep};

const HERE: u64 = POSITION.0;

fn acquires(step: &Step) -> bool {
    matches!(step, Step::Store(StoreStep::AcquireLeader { .. }))
}

#[test]
fn race_old_primary_leaves_the_lock_to_a_newer_timeline() {
    let old = |theirs: Timeline| {
        World::unlocked("pg1").with(|w| {
            w.server.wal = Some(primary_wal());
            w.memory.role = Role::Primary;
            w.cluster.members[2].data.timeline = Some(theirs);
        })
    };
    assert!(!acquires(&old(Timeline(2)).because(Rule::RaceOldPrimary)));
    assert!(acquires(&old(Timeline(1)).step()));
}

/// The wall clock of these worlds says 1970-01-01T00:00:00Z.
fn scheduled(world: World, at: &str) -> World {
    world.failover(Some("pg1"), Some("pg2")).with(|w| {
        let request = w.cluster.failover.as_mut().expect("a request");
        request.scheduled_at = Some(ScheduledAt::parse(at, &jiff::tz::TimeZone::UTC));
    })
}

#[test]
fn switchover_stale_schedule_is_removed() {
    for me in ["pg2", "pg3"] {
        let later = scheduled(World::unlocked(me), "1970-01-01T01:00:00+00:00");
        assert_eq!(
            later.because(Rule::SwitchoverStaleSchedule),
            Step::Store(StoreStep::ClearFailover(Version(9)))
        );
    }
    // The candidate then races like any member, and loses if it lags or another member is ahead.
    let raced = World::unlocked("pg2").peers(&[("pg3", Some(HERE + 1))]);
    assert!(!acquires(&raced.step()));
    let due = scheduled(World::unlocked("pg2"), "1970-01-01T00:00:00+00:00");
    assert!(acquires(&due.because(Rule::SwitchoverChosen)));
    // A primary that only lost its lock takes it again and clears the request.
    let primary = scheduled(World::unlocked("pg1"), "1970-01-01T01:00:00+00:00").with(|w| {
        w.server.wal = Some(primary_wal());
        w.memory.role = Role::Primary;
    });
    assert_eq!(
        primary.step(),
        Step::Store(StoreStep::AcquireLeader {
            failover: Some((Version(9), "{}".into()))
        })
    );
    let paused = scheduled(World::unlocked("pg2"), "1970-01-01T01:00:00+00:00")
        .with(|w| w.global.pause = true);
    assert_eq!(paused.step(), Step::Wait);
}

#[test]
fn race_ahead_but_silent_standby_is_awaited() {
    let silent = |position: u64| {
        World::unlocked("pg2").silence().with(|w| {
            let data = &mut w.cluster.members[2].data;
            data.xlog_location = Some(Lsn(position));
            w.memory.race.unlocked_since = Some(NOW - Duration::from_secs(5));
        })
    };
    assert!(!acquires(
        &silent(HERE + 1).because(Rule::RaceAheadButSilent)
    ));
    assert!(acquires(&silent(HERE).step()));
    // The silent member has had one ttl.
    let late = silent(HERE + 1).with(|w| w.memory.race.unlocked_since = Some(NOW - w.global.ttl));
    assert!(acquires(&late.step()));
    // The silent member may not, or cannot, take the lock.
    let tagged = silent(HERE + 1).with(|w| {
        w.cluster.members[2].data.tags =
            primacy_model::Tags::from_json(&json!({"nofailover": true}));
    });
    assert!(acquires(&tagged.step()));
    let down = silent(HERE + 1).with(|w| w.cluster.members[2].data.state = Some(State::Stopped));
    assert!(acquires(&down.step()));
    // The member key has expired, after the same ttl as the leader key.
    let gone = silent(HERE + 1).with(|w| {
        w.cluster.members.remove(2);
    });
    assert!(acquires(&gone.step()));
    // The old leader's key is expected to be ahead, and is ignored.
    let old_leader = silent(HERE).with(|w| {
        w.cluster.members[0].data.xlog_location = Some(Lsn(HERE + 5));
    });
    assert!(acquires(&old_leader.step()));
}

#[test]
fn store_changes_are_conditional() {
    let owner = || World::of("pg1");
    let missing = owner().with(|w| w.cluster.config = None);
    assert_eq!(
        missing.step(),
        Step::Store(StoreStep::WriteConfig(None)),
        "create only"
    );
    let unreadable = owner().with(|w| {
        w.cluster.config = None;
        w.cluster.unreadable_config = Some(Version(44));
    });
    assert_eq!(
        unreadable.step(),
        Step::Store(StoreStep::WriteConfig(Some(Version(44))))
    );
    let won = World::unlocked("pg2").failover(None, Some("pg2"));
    assert_eq!(
        won.step(),
        Step::Store(StoreStep::AcquireLeader {
            failover: Some((Version(9), "{}".into()))
        })
    );
    let published = owner()
        .sync("pg3", &[])
        .with(|w| w.cluster.sync.version = None);
    assert!(
        matches!(published.step(), Step::Store(StoreStep::WriteSync(sync)) if sync.version.is_none()),
        "create only"
    );
    assert_eq!(published.lease, owner().lease);
    assert_ne!(published.lease, Lease::None);
}

/// PostgreSQL knows standbys by their name alone, and a member of another site may have the same one.
#[test]
fn sync_duplicate_name_is_not_synchronous() {
    let primary =
        |senders: &[(&str, &str)]| World::of("pg1").sync("pg1", &["pg2"]).names("pg2", senders);
    let sync_becomes = |world: &World, expected: &[&str]| match world.step() {
        Step::Store(StoreStep::WriteSync(sync)) => {
            let standbys: Vec<&str> = sync.standbys.iter().map(|name| name.as_str()).collect();
            assert_eq!(standbys, expected);
        }
        other => panic!("{other:?}"),
    };
    let alone = primary(&[("pg2", "sync")]);
    assert_eq!(alone.step(), Step::Wait);
    // The other site's pg2 streams, too; it may be the one whose acknowledgement released a commit.
    let twice = primary(&[("pg2", "sync"), ("PG2", "potential")]);
    sync_becomes(&twice, &[]);
    // The member is away, the other site's streams through a slot of its own.
    let foreign = |slots: bool| {
        primary(&[("pg2", "sync")]).with(|w| {
            w.global.use_slots = slots;
            w.wal().slots = None;
            w.wal().senders[0].slot = Some("site_b".into());
        })
    };
    sync_becomes(&foreign(true), &[]);
    assert_eq!(foreign(false).step(), Step::Wait);
    let own = foreign(true).with(|w| w.wal().senders[0].slot = Some("pg2".into()));
    assert_eq!(own.step(), Step::Wait);
    // In strict mode, the member leaves /sync first. Then commits wait for the placeholder.
    let strict = |voters: &[&str]| {
        World::of("pg1")
            .sync("pg1", voters)
            .names("pg2", &[("pg2", "sync"), ("pg2", "potential")])
            .with(|w| w.global.synchronous_mode_strict = true)
    };
    sync_becomes(&strict(&["pg2", "pg3"]), &["pg3"]);
    let Step::Local(LocalStep::SetSynchronousStandbyNames(Some(names))) = strict(&[]).step() else {
        panic!("commits do not wait")
    };
    assert!(names.contains("placeholder"), "{names}");
    // In quorum mode it is no active standby, and what it confirmed does not count.
    let quorum = primary(&[("pg2", "quorum"), ("pg2", "quorum")])
        .names("ANY 1 (pg2)", &[("pg2", "quorum"), ("pg2", "quorum")])
        .with(|w| {
            w.global.synchronous_mode = SynchronousMode::Quorum;
            w.memory.sync.confirmed = ["pg2".into()].into();
        });
    sync_becomes(&quorum, &[]);
}

/// Only the primary has the commits that it acknowledged alone, so no other member leads automatically.
#[test]
fn race_not_synchronous_after_all_standbys_left() {
    let left = |me: &str| World::unlocked(me).sync("pg1", &[]).silence();
    for me in ["pg2", "pg3"] {
        assert!(!acquires(&left(me).because(Rule::RaceNotSynchronous)));
    }
    assert!(acquires(&left("pg1").step()));
    // An operator may accept the loss.
    let chosen = left("pg2").failover(None, Some("pg2"));
    assert!(acquires(&chosen.because(Rule::SwitchoverChosen)));
    // In strict mode, the standbys stay in /sync, and no commit is acknowledged without them.
    let strict = World::of("pg1")
        .sync("pg1", &["pg2"])
        .names("pg2", &[])
        .with(|w| w.global.synchronous_mode_strict = true);
    assert_eq!(strict.because(Rule::SyncStrict), Step::Wait);
}
