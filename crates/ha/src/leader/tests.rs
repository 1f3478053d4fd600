//! This member holds the lock.

use std::time::Duration;

use primacy_model::{DynamicConfig, History, Initialize, Lsn, Role, Timeline, Version};

use crate::tests::world::{NOW, POSITION, World, held, leader};
use crate::{
    BackgroundStep, DemotionMode, InitializePrecondition, Job, LocalStep, Rule, Step, StopReason,
    StoreStep,
};

fn winner() -> World {
    World::of("pg2").with(|w| {
        w.cluster.leader = Some(leader("pg2"));
        w.lease = held();
    })
}

#[test]
fn leader_at_rest() {
    let decision = World::of("pg1").decide();
    assert_eq!(decision.step, Step::Wait);
    assert_eq!(
        decision.summary,
        "no action. I am (pg1), the leader with the lock"
    );
}

#[test]
fn leader_promote_a_replica_with_the_lock() {
    assert_eq!(
        winner().because(Rule::LeaderPromote),
        Step::StartJob(Job::Promote)
    );
    let promoted = winner().with(|w| w.memory.role = Role::Promoted);
    assert!(matches!(promoted.step(), Step::WaitUntil(_)));
}

/// The earlier request may not have reached the server, and a second one is harmless.
#[test]
fn leader_promote_repeats_the_request_of_an_earlier_agent() {
    let asked = || winner().with(|w| w.server.promoting = true);
    assert_eq!(
        asked().because(Rule::LeaderPromote),
        Step::StartJob(Job::Promote)
    );
    let paused = asked().with(|w| w.global.pause = true);
    assert_eq!(paused.step(), Step::StartJob(Job::Promote));
    // The lock would be free before the server is stopped.
    let outdated = asked().sync("pg1", &["pg3"]);
    assert!(matches!(
        outdated.because(Rule::LeaderSyncChanged),
        Step::StartJob(Job::Stop {
            reason: StopReason::Demotion(DemotionMode::Immediate),
            ..
        })
    ));
}

#[test]
fn leader_pre_promote_failed_releases_the_lock() {
    let world = winner()
        .with(|w| w.memory.promotion.pre_promote_failed_at = Some(NOW - Duration::from_secs(1)));
    assert_eq!(
        world.because(Rule::LeaderPrePromoteFailed),
        Step::Store(StoreStep::ReleaseLeader { optime: None })
    );
}

#[test]
fn lease_unconfirmed_prevents_the_promotion() {
    let world = winner().with(|w| {
        w.lease = crate::Lease::Held {
            until: NOW - Duration::from_secs(1),
            failing_since: None,
        };
    });
    assert_ne!(world.step(), Step::StartJob(Job::Promote));
}

#[test]
fn data_repair_keys_of_the_cluster() {
    let world = World::of("pg1").with(|w| w.cluster.initialize = Initialize::Absent);
    assert!(matches!(
        world.because(Rule::DataRepairKeys),
        Step::Store(StoreStep::WriteInitialize {
            over: InitializePrecondition::Absent,
            ..
        })
    ));
    let missing = World::of("pg1").with(|w| w.cluster.config = None);
    assert_eq!(
        missing.because(Rule::DataRepairKeys),
        Step::Store(StoreStep::WriteConfig(None))
    );
    let empty = World::of("pg1").with(|w| {
        w.cluster.config = Some(DynamicConfig {
            value: Default::default(),
            version: Version(1),
        });
    });
    assert_eq!(
        empty.step(),
        Step::Store(StoreStep::WriteConfig(Some(Version(1))))
    );
}

/// A write of `/sync` by this agent or an earlier leader may still be pending. Another write invalidates it before any rule relies on
/// `/sync`.
#[test]
fn sync_unknown_write_is_repeated() {
    let doubtful = |leader: &str| {
        let world = World::of("pg1").sync(leader, &["pg3"]);
        world.with(|w| w.memory.sync.write_outcome_unknown = true)
    };
    let once_more = Step::Store(StoreStep::WriteSync(doubtful("pg1").cluster.sync));
    assert_eq!(doubtful("pg1").because(Rule::SyncUnknownWrite), once_more);
    let settled = doubtful("pg1").with(|w| w.memory.sync.write_outcome_unknown = false);
    assert_ne!(settled.step(), once_more);
    // If /sync names another leader, it is rewritten anyway.
    let other = Step::Store(StoreStep::WriteSync(doubtful("pg2").cluster.sync));
    assert_ne!(doubtful("pg2").step(), other);
}

/// In the other order, losing the primary between the writes would leave no candidate. Some members would be on an abandoned timeline, and
/// the others too far behind a position on it.
#[test]
fn history_write_comes_after_the_new_status() {
    let promoted = |status: u64| {
        World::of("pg1").with(|w| {
            w.wal().timeline = Some(Timeline(2));
            w.cluster.status.optime = Lsn(status);
        })
    };
    let writes = |step: Step| matches!(step, Step::Local(LocalStep::WriteHistory(_)));
    assert!(writes(promoted(POSITION.0).step()));
    assert!(!writes(promoted(POSITION.0 + 1).step()));
}

#[test]
fn history_write_completes_the_timeline() {
    let on = |timeline: u32, history: &str| {
        World::of("pg1").with(|w| {
            w.wal().timeline = Some(Timeline(timeline));
            w.wal().checkpoint_timeline = Some(Timeline(timeline));
            w.memory.promotion.checkpoint_done = Some(Timeline(timeline));
            w.cluster.history = History::from_json(history);
        })
    };
    assert_eq!(
        on(2, "[]").because(Rule::HistoryWrite),
        Step::Local(LocalStep::WriteHistory(Timeline(2)))
    );
    assert_eq!(
        on(2, r#"[[1,5,"r"]]"#).step(),
        Step::Local(LocalStep::WriteHistory(Timeline(2)))
    );
    assert_eq!(on(2, r#"[[1,5,"r","t","pg1"]]"#).step(), Step::Wait);
    assert_eq!(on(1, "{}").step(), Step::Wait);
}

#[test]
fn leader_checkpoint_after_the_promotion() {
    let promoted = || {
        World::of("pg1").with(|w| {
            w.wal().timeline = Some(Timeline(2));
            w.cluster.history = History::from_json(r#"[[1,5,"r","t","pg1"]]"#);
        })
    };
    assert_eq!(
        promoted().because(Rule::LeaderCheckpoint),
        Step::Background(BackgroundStep::Checkpoint)
    );
    assert_eq!(
        promoted()
            .with(|w| w.memory.promotion.checkpoint_running = true)
            .step(),
        Step::Wait
    );
    assert_eq!(
        promoted()
            .with(|w| w.memory.promotion.checkpoint_done = Some(Timeline(2)))
            .step(),
        Step::Wait
    );
}

#[test]
fn members_lead_follow_or_race() {
    let outcome = |world: World| world.decide().summary;
    let led = "no action. I am (pg1), the leader with the lock";
    assert_eq!(outcome(World::of("pg1")), led);
    let followed = outcome(World::of("pg2"));
    assert!(
        followed.contains("a secondary, and following"),
        "{followed}"
    );
    let raced = outcome(World::unlocked("pg2").silence());
    assert_eq!(raced, "trying to acquire the leader lock");
}

#[test]
fn leader_wal_shrunk_repeats_the_race_only_beyond_the_lag_limit() {
    let holder = |raced: u64, now: u64| {
        winner().with(|w| {
            let at = |lag| Lsn(POSITION.0 - lag);
            w.memory.race.position = Some(at(raced));
            let wal = w.server.wal.as_mut().expect("a standby");
            (wal.receive_lsn, wal.replay_lsn) = (Lsn::ZERO, at(now));
        })
    };
    let (promotes, far) = (Step::StartJob(Job::Promote), 8 << 20);
    assert_eq!(
        holder(0, far).because(Rule::LeaderWalShrunk),
        Step::Store(StoreStep::ReleaseLeader { optime: None })
    );
    assert_eq!(holder(0, 1000).step(), promotes);
    assert_eq!(
        holder(far, far).step(),
        promotes,
        "an operator has chosen it"
    );
}
