//! The estimate of replay, and the choices that depend on it.

use primacy_model::MemberName;
use serde_json::json;

use super::*;
use crate::tests::world::{NOW, POSITION, World, replica_wal, slow_replay};
use crate::{LocalStep, Rule, Step, StoreStep};

const MB: u64 = 1 << 20;

/// Observes these megabytes, received and replayed, at intervals of a second.
fn measured(
    samples: impl IntoIterator<Item = (u64, u64)>,
    change: fn(&mut WalStatus),
) -> ReplayMeter {
    let mut meter = ReplayMeter::default();
    for (second, (received, replayed)) in (0..).zip(samples) {
        let mut wal = replica_wal();
        (wal.receive_lsn, wal.replay_lsn) = (Lsn(received * MB), Lsn(replayed * MB));
        change(&mut wal);
        meter.observe(
            Replay::of(&wal, None),
            wal.position(),
            NOW + Duration::from_secs(second),
        );
    }
    meter
}

#[test]
fn the_time_follows_from_the_backlog_and_the_recent_rate() {
    let slow = measured((0..=10).map(|it| (110 + it, 2 * it)), |_| ());
    assert_eq!(slow.current.time().as_secs(), 50);
    assert_eq!(slow.current.catch_up_time(), Some(Duration::from_secs(100)));
    assert!(slow.is_lagging);
    let growing = measured((0..=10).map(|it| (110 + 3 * it, 2 * it)), |_| ());
    assert_eq!(growing.current.catch_up_time(), None);
    let busy = measured((0..=10).map(|it| (5 + 50 * it, 50 * it)), |_| ());
    assert!(!busy.is_lagging && !busy.current.may_take_long());
    let idle = measured([(110, 0), (110, 2), (110, 110)], |_| ());
    assert_eq!(idle, ReplayMeter::default());
}

#[test]
fn a_replay_that_a_promotion_would_release_is_not_slow() {
    assert!(measured([(12, 0); 9], |_| ()).is_lagging);
    let holds: [fn(&mut WalStatus); 4] = [
        |it| it.replay_paused = true,
        |it| it.apply_delay = Some("1h".into()),
        |it| it.replay_awaits_query = true,
        |it| it.replay_awaits_wal = true,
    ];
    for hold in holds {
        let meter = measured([(12, 0); 9], hold);
        assert!(!meter.is_lagging && !meter.current.is_behind());
        assert_eq!(meter.next_sample(NOW), None);
    }
}

#[test]
fn race_peer_replay_decides_between_equal_candidates() {
    let slow = |theirs| {
        let world = World::unlocked("pg2").peers(&[("pg3", Some(theirs))]);
        world.with(|w| w.memory.replay.current = slow_replay(50))
    };
    let wins = |step| matches!(step, Step::Store(StoreStep::AcquireLeader { .. }));
    assert!(!wins(slow(POSITION.0).because(Rule::RacePeerReplay)));
    assert!(wins(slow(POSITION.0 - 8).step()));
    assert!(wins(
        slow(POSITION.0)
            .tags(json!({"failover_priority": 2}))
            .step()
    ));
    let late = slow(POSITION.0).with(|w| w.memory.race.unlocked_since = Some(NOW - YIELD_TIMEOUT));
    assert!(wins(late.step()));
}

#[test]
fn sync_remove_follows_the_addition_of_a_standby_without_replay_lag() {
    let lagging = |voters: &[&str], names, state| {
        let world = World::of("pg1").sync("pg1", voters);
        world
            .names(names, &[("pg2", "sync"), ("pg3", state)])
            .with(|w| {
                w.cluster.members[1].data.has_replay_lag = true;
                w.wal().senders[0].replay_lsn = Some(Lsn(MB));
            })
    };
    let first = || lagging(&["pg2"], "pg2", "async");
    let Step::Local(LocalStep::SetSynchronousStandbyNames(Some(both))) = first().step() else {
        panic!("the names stay");
    };
    assert!(both.contains("pg2") && both.contains("pg3"), "{both}");
    let step = lagging(&["pg2", "pg3"], &both, "sync").because(Rule::SyncRemove);
    assert!(
        matches!(step, Step::Store(StoreStep::WriteSync(it)) if it.standbys == [MemberName::from("pg3")])
    );

    let no_better: [fn(&mut World); 3] = [
        |w| w.cluster.members[2].data.has_replay_lag = true,
        |w| w.wal().senders[1].replay_lsn = Some(Lsn(MB)),
        |w| w.wal().senders[1].flush_lsn = Some(Lsn(2 * MB)),
    ];
    for change in no_better {
        assert_eq!(first().with(change).step(), Step::Wait);
    }
}
