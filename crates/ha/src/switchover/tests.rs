//! Switchovers and failovers that an operator requests.

use jiff::{SignedDuration, Timestamp};
use primacy_config::SynchronousMode;
use primacy_model::{Lsn, ScheduledAt, Timeline, Version};

use crate::tests::world::{POSITION, World};
use crate::{DemotionMode, Job, Rule, Step, StopMode, StopReason, StoreStep};

const HERE: u64 = POSITION.0;

fn hands_over(step: &Step) -> bool {
    matches!(
        step,
        Step::StartJob(Job::Stop {
            mode: StopMode::Fast,
            checkpoint: true,
            reason: StopReason::Demotion(DemotionMode::Graceful),
            ..
        })
    )
}

const CLEARED: Step = Step::Store(StoreStep::ClearFailover(Version(9)));

#[test]
fn switchover_candidates_allow_the_leader_to_hand_over() {
    let asked = || World::of("pg1").failover(Some("pg1"), Some("pg2"));
    assert!(matches!(asked().step(), Step::AskPeers(_)));
    assert!(hands_over(&asked().peers(&[("pg2", Some(HERE))]).step()));
    assert_eq!(asked().silence().because(Rule::SwitchoverInvalid), CLEARED);
}

#[test]
fn switchover_invalid_requests_are_removed() {
    let others = World::of("pg1").failover(Some("pg3"), Some("pg2"));
    assert_eq!(others.because(Rule::SwitchoverInvalid), CLEARED);
    let already = World::of("pg1").failover(None, Some("pg1"));
    assert_eq!(already.because(Rule::SwitchoverInvalid), CLEARED);
    let paused = World::of("pg1")
        .failover(Some("pg1"), None)
        .with(|w| w.global.pause = true);
    assert_eq!(paused.because(Rule::SwitchoverInvalid), CLEARED);
}

#[test]
fn switchover_lag_excludes_a_member() {
    let lagging = World::of("pg1").failover(Some("pg1"), None).peers(&[
        ("pg2", Some(HERE - 2_097_152)),
        ("pg3", Some(HERE - 1_048_577)),
    ]);
    assert_eq!(lagging.because(Rule::SwitchoverLag), CLEARED);
    let one = World::of("pg1")
        .failover(Some("pg1"), None)
        .peers(&[("pg2", Some(HERE - 2_097_152)), ("pg3", Some(HERE))]);
    assert!(hands_over(&one.step()));
}

#[test]
fn switchover_candidates_in_synchronous_mode() {
    let answers = [("pg2", Some(HERE)), ("pg3", Some(HERE))];
    let switchover = World::of("pg1")
        .sync("pg1", &["pg2"])
        .failover(Some("pg1"), Some("pg3"))
        .peers(&answers);
    assert_eq!(switchover.step(), CLEARED);
    let by_hand = World::of("pg1")
        .sync("pg1", &["pg2"])
        .failover(None, Some("pg3"))
        .peers(&answers);
    assert!(hands_over(&by_hand.step()));
}

#[test]
fn switchover_invalid_schedules_are_removed() {
    let at = |seconds: i64| {
        World::of("pg1")
            .failover(Some("pg1"), Some("pg2"))
            .peers(&[("pg2", Some(HERE))])
            .with(|w| {
                let timestamp = Timestamp::UNIX_EPOCH + SignedDuration::from_secs(seconds);
                let request = w.cluster.failover.as_mut().expect("a request");
                request.scheduled_at = Some(ScheduledAt::At {
                    timestamp,
                    text: timestamp.to_string(),
                });
            })
    };
    assert_eq!(at(60).step(), Step::Wait);
    assert!(hands_over(&at(-14).step()));
    assert_eq!(at(-16).step(), CLEARED);
    let paused = at(-1).with(|w| w.global.pause = true);
    assert_eq!(paused.step(), Step::Wait);
    let unusable = World::of("pg1")
        .failover(Some("pg1"), Some("pg2"))
        .with(|w| {
            let request = w.cluster.failover.as_mut().expect("a request");
            request.scheduled_at = Some(ScheduledAt::Unusable("tomorrow".into()));
        });
    assert_eq!(unusable.step(), CLEARED);
}

#[test]
fn demotion_early_release_after_the_shutdown_checkpoint() {
    let stopping = |reached: u64| {
        let job = Job::Stop {
            mode: StopMode::Fast,
            checkpoint: true,
            timeout: None,
            reason: StopReason::Demotion(DemotionMode::Graceful),
        };
        World::of("pg1")
            .failover(Some("pg1"), Some("pg2"))
            .job(job)
            .peers(&[("pg2", Some(reached))])
            .with(|w| w.job.as_mut().expect("a job").shutdown_lsn = Some(Lsn(HERE + 8)))
    };
    let released = Step::Store(StoreStep::ReleaseLeader {
        optime: Some(Lsn(HERE + 8)),
    });
    assert_eq!(
        stopping(HERE + 8).because(Rule::DemotionEarlyRelease),
        released
    );
    assert_eq!(stopping(HERE).step(), Step::Wait);
}

/// The leader is asked to hand over to any member.
fn asked(answers: &[(&str, Option<u64>)]) -> World {
    World::of("pg1").failover(Some("pg1"), None).peers(answers)
}

#[test]
fn switchover_votes_are_needed_in_quorum_mode() {
    let quorum = |answers| {
        asked(answers).sync("pg1", &["pg2", "pg3"]).with(|w| {
            w.global.synchronous_mode = SynchronousMode::Quorum;
            w.cluster.sync.quorum = 1;
        })
    };
    let one = quorum(&[("pg2", Some(HERE))]);
    assert_eq!(one.because(Rule::SwitchoverVotes), CLEARED);
    let both = quorum(&[("pg2", Some(HERE)), ("pg3", Some(HERE))]);
    assert!(hands_over(&both.because(Rule::SwitchoverVotes)));
}

#[test]
fn switchover_peer_unreachable_is_no_candidate() {
    let silent = asked(&[]);
    assert_eq!(silent.because(Rule::SwitchoverPeerUnreachable), CLEARED);
}

#[test]
fn switchover_peer_ineligible_is_no_candidate() {
    let unprotected = asked(&[("pg2", Some(HERE))]).with(|w| {
        let peers = w.peers.as_mut().unwrap();
        peers
            .get_mut("pg2")
            .unwrap()
            .as_mut()
            .unwrap()
            .watchdog_failed = true;
    });
    assert_eq!(unprotected.because(Rule::SwitchoverPeerIneligible), CLEARED);
}

#[test]
fn switchover_timeline_excludes_a_member_on_an_older_one() {
    let behind = asked(&[("pg2", Some(HERE + 8))]);
    let behind = behind.with(|w| w.memory.last_timeline = Some(Timeline(2)));
    assert_eq!(behind.because(Rule::SwitchoverTimeline), CLEARED);
}

#[test]
fn switchover_position_must_reach_the_shutdown_checkpoint() {
    let stopping = asked(&[("pg2", Some(HERE))])
        .job(Job::Stop {
            mode: StopMode::Fast,
            checkpoint: true,
            timeout: None,
            reason: StopReason::Demotion(DemotionMode::Graceful),
        })
        .with(|w| w.job.as_mut().unwrap().shutdown_lsn = Some(Lsn(HERE + 8)));
    assert_eq!(stopping.because(Rule::SwitchoverPosition), Step::Wait);
}
