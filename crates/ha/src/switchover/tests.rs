//! Switchovers and failovers that an operator requests.

mod handover;
mod recovery;

use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use primacy_config::SynchronousMode;
use primacy_model::{Lsn, ScheduledAt, Tags, Timeline, Version};
use serde_json::json;

use crate::tests::world::{NOW, POSITION, World, final_wal, slow_replay};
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
            .with(|w| w.job.as_mut().expect("a job").final_wal = Some(final_wal(Lsn(HERE + 8))))
    };
    let released = Step::Store(StoreStep::ReleaseLeader {
        optime: Some(Lsn(HERE + 3)),
    });
    assert_eq!(
        stopping(HERE + 8).because(Rule::DemotionEarlyRelease),
        released
    );
    assert_eq!(stopping(HERE + 7).step(), Step::Wait);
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

    let promoted = |seconds_ago| Some(("pg1".into(), NOW - Duration::from_secs(seconds_ago)));
    let new = behind.with(|w| w.memory.seal.leader_since = promoted(9));
    assert_eq!(new.because(Rule::SwitchoverTimeline), Step::Wait);
    let settled = new.with(|w| w.memory.seal.leader_since = promoted(10));
    assert_eq!(settled.step(), CLEARED);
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
        .with(|w| w.job.as_mut().unwrap().final_wal = Some(final_wal(Lsn(HERE + 8))));
    assert_eq!(stopping.because(Rule::SwitchoverPosition), Step::Wait);
}

/// Runs a pass each second, after `change` has set the report of pg2. Returns the second in which the wait ends, and whether the leader
/// then hands over.
fn end_of_wait(w: World, change: impl Fn(u64, &mut crate::PeerReport)) -> (u64, bool) {
    end_of_wait_with_writes(w, 0, change)
}

fn end_of_wait_with_writes(
    mut w: World,
    bytes_per_second: u64,
    change: impl Fn(u64, &mut crate::PeerReport),
) -> (u64, bool) {
    for second in 0..600 {
        w = w.peers(&[("pg2", Some(HERE)), ("pg3", Some(HERE))]);
        let report = w.peers.as_mut().and_then(|it| it.get_mut("pg2")?.as_mut());
        change(second, report.unwrap());
        let elapsed = Duration::from_secs(second);
        w.memory.catch_up = w.inspect(|s| {
            let (now, wall) = (s.now + elapsed, s.wall + elapsed);
            crate::CatchUp::next(&crate::Situation { now, wall, ..*s })
        });
        let step = w.step();
        if hands_over(&step) || step == CLEARED {
            return (second, step != CLEARED);
        }
        w.wal().flush_lsn.0 += bytes_per_second;
    }
    panic!("the wait does not end");
}

fn to_pg2() -> World {
    World::of("pg1").failover(Some("pg1"), Some("pg2"))
}

#[test]
fn switchover_catch_up_lasts_while_the_backlog_shrinks() {
    // Like Patroni, the candidate reports no rate.
    let shrinks = |second: u64, it: &mut crate::PeerReport| it.replay.backlog = (60 - second) << 20;
    let stays = |_, it: &mut crate::PeerReport| it.replay.backlog = 60 << 20;
    assert_eq!(end_of_wait(to_pg2(), |_, _| ()), (0, true));
    assert_eq!(end_of_wait(to_pg2(), shrinks), (60, true));
    assert_eq!(end_of_wait(to_pg2(), stays), (5, true));
    let ends_with_vacuum = |second: u64, it: &mut crate::PeerReport| {
        it.replay.backlog = (10u64.saturating_sub(second) << 21) + (60 - second) * 15_000;
    };
    assert_eq!(end_of_wait(to_pg2(), ends_with_vacuum), (60, true));
    let limited = || {
        to_pg2().with(|w| {
            w.cluster.failover.as_mut().unwrap().max_downtime = Some(Duration::from_secs(5))
        })
    };
    assert_eq!(end_of_wait(limited(), shrinks), (60, true));
    assert_eq!(end_of_wait(limited(), stays), (5, false));
    let scheduled = to_pg2().with(|w| {
        let at = ScheduledAt::At {
            timestamp: Timestamp::UNIX_EPOCH,
            text: String::new(),
        };
        w.cluster.failover.as_mut().unwrap().scheduled_at = Some(at);
    });
    assert_eq!(end_of_wait(scheduled, shrinks), (60, true));
    let failover = World::of("pg1").failover(None, Some("pg2"));
    assert_eq!(end_of_wait(failover, shrinks), (0, true));

    let to_any = || World::of("pg1").failover(Some("pg1"), None);
    assert_eq!(end_of_wait(to_any(), shrinks), (0, true));
    assert_eq!(
        end_of_wait(to_any(), |_, it| it.replay = slow_replay(60)),
        (0, true)
    );
}

#[test]
fn switchover_catch_up_outlasts_a_failsafe_promise() {
    assert_eq!(
        end_of_wait(to_pg2(), |second, it| it.failsafe_active = second < 25),
        (25, true)
    );
}

#[test]
fn switchover_catch_up_refuses_a_candidate_that_confirms_nothing() {
    let mut world = to_pg2().names("", &[("pg2", "async")]);
    world.wal().senders[0].flush_lsn = Some(Lsn(HERE - 8));
    assert_eq!(end_of_wait(world, |_, _| ()), (10, false));
}

#[test]
fn switchover_catch_up_refuses_a_candidate_that_stands_beyond_the_primary() {
    let stands = |_, it: &mut crate::PeerReport| it.position = Lsn(HERE + 800);
    assert_eq!(end_of_wait(to_pg2(), stands), (10, false));
    // The candidate replays WAL of its own.
    let moves = |second, it: &mut crate::PeerReport| it.position = Lsn(HERE + 800 + second * 1000);
    assert_eq!(end_of_wait(to_pg2(), moves), (10, false));
    // Each report is only newer than the primary's own position.
    assert_eq!(end_of_wait_with_writes(to_pg2(), 1000, moves), (1, true));
}

#[test]
fn switchover_catch_up_outlasts_a_slow_rest_unless_the_backlog_returns() {
    let grows_by = |rate: u64| {
        move |second: u64, it: &mut crate::PeerReport| {
            it.replay = slow_replay(60);
            it.replay.backlog = match second {
                0..10 => (41 - 4 * second) << 20,
                10..100 => (5 << 20) + (second - 9) * rate,
                _ => 0,
            };
        }
    };
    assert_eq!(end_of_wait(to_pg2(), grows_by(2000)), (100, true));
    assert_eq!(end_of_wait(to_pg2(), grows_by(1 << 20)), (25, true));
}

#[test]
fn switchover_catch_up_outlasts_a_recovery_conflict() {
    let held = |megabytes: u64, until: u64| {
        move |second: u64, it: &mut crate::PeerReport| {
            it.replay.is_held = second < until;
            it.replay.backlog = (megabytes - second.saturating_sub(until)) << 20;
        }
    };
    assert_eq!(end_of_wait(to_pg2(), held(40, 30)), (70, true));
    assert_eq!(end_of_wait(to_pg2(), held(40, 600)), (50, true));
    assert_eq!(end_of_wait(to_pg2(), held(1, 600)), (0, true));
    let limited = to_pg2()
        .with(|w| w.cluster.failover.as_mut().unwrap().max_downtime = Some(Duration::from_secs(5)));
    assert_eq!(end_of_wait(limited, held(40, 600)), (50, false));
}

fn to_streaming_pg2() -> World {
    let mut world = to_pg2().names("", &[("pg2", "async")]);
    world.wal().senders[0].flush_lsn = Some(Lsn(HERE));
    world.peers(&[("pg2", Some(HERE)), ("pg3", Some(HERE))])
}

#[test]
fn a_stop_is_postponed_twice_or_until_the_limit_refuses() {
    let limit = Some(Duration::from_secs(5));
    for (count, max_downtime, stops, may_postpone) in [
        (0, None, true, true),
        (1, None, true, true),
        (2, None, true, false),
        (2, limit, true, true),
        (3, limit, false, false),
    ] {
        let mut w = to_streaming_pg2();
        let request = w.cluster.failover.as_mut().unwrap();
        request.max_downtime = max_downtime;
        w.memory.postponements = Some(crate::Postponements {
            request: request.version,
            count,
        });
        let catch_up = w.inspect(crate::CatchUp::next).unwrap();
        assert_eq!(
            catch_up.may_postpone, may_postpone,
            "{count} {max_downtime:?}"
        );
        assert_eq!(end_of_wait(w, |_, _| ()), (0, stops));
    }
}

#[test]
fn a_small_backlog_behind_a_query_postpones_no_stop() {
    let mut w = to_streaming_pg2();
    let report = w.peers.as_mut().and_then(|it| it.get_mut("pg2")?.as_mut());
    report.unwrap().replay = crate::Replay {
        backlog: 300_000,
        is_held: true,
        is_delayed: false,
        rates: None,
    };
    assert!(!w.inspect(crate::CatchUp::next).unwrap().may_postpone);
}

#[test]
fn a_switchover_ends_with_a_leader_that_is_lost_during_its_wait() {
    let mut before = to_pg2().cluster;
    let mut world = World::unlocked("pg2").failover(Some("pg1"), Some("pg2"));
    world.cluster.members = before.members.clone();
    before.members[0].data.switchover_wait = Some(primacy_model::SwitchoverWait::Candidate);
    world.last_healthy = Some(before.clone());
    assert_ne!(world.step(), CLEARED);
    world.cluster.members = before.members;
    assert_eq!(world.step(), CLEARED);
    world.cluster.members.remove(0);
    assert_eq!(world.step(), CLEARED);
}

#[test]
fn a_switchover_ends_with_a_leader_that_is_lost_during_its_drain() {
    let mut before = to_pg2().cluster;
    before.members[0].data.awaits_candidates = true;
    before.members[0].data.state = Some(primacy_model::State::Stopping);
    let mut world = World::unlocked("pg2").failover(Some("pg1"), Some("pg2"));
    world.cluster.members = before.members.clone();
    world.last_healthy = Some(before);
    assert_ne!(world.step(), CLEARED);
    world.cluster.members.remove(0);
    assert_eq!(world.step(), CLEARED);
}

#[test]
fn switchover_catch_up_refuses_a_candidate_without_a_stream() {
    assert_eq!(
        end_of_wait(to_pg2(), |_, it| it.position = Lsn(HERE - 800)),
        (10, false)
    );
    let cascaded =
        |second: u64, it: &mut crate::PeerReport| it.position = Lsn(HERE - 800 + 8 * second);
    assert_eq!(end_of_wait(to_pg2(), cascaded), (1, true));
}

#[test]
fn switchover_catch_up_waits_neither_for_a_delay_nor_for_a_growing_backlog() {
    let delayed = |_, it: &mut crate::PeerReport| {
        (it.replay.backlog, it.replay.is_held, it.replay.is_delayed) = (40 << 20, true, true)
    };
    assert_eq!(end_of_wait(to_pg2(), delayed), (0, true));
    let grows = |second: u64, it: &mut crate::PeerReport| {
        it.replay.backlog = (20 + 3 * second) << 20;
        it.replay.rates = Some(crate::replay::ReplayRates {
            replayed: 2 << 20,
            received: 5 << 20,
        });
    };
    assert_eq!(end_of_wait(to_pg2(), grows), (1, true));
}

#[test]
fn the_leader_and_the_forecast_choose_the_same_successor() {
    let check = |expected: &str, change: fn(&mut crate::PeerReport)| {
        let mut w = asked(&[("pg2", Some(HERE)), ("pg3", Some(HERE))]);
        change(
            w.peers
                .as_mut()
                .and_then(|it| it.get_mut("pg2")?.as_mut())
                .unwrap(),
        );
        let handover = w.inspect(crate::CatchUp::next).unwrap().handover().unwrap();
        let forecast =
            crate::Forecast::successors(&w.cluster, &w.global, w.peers.as_ref().unwrap(), None);
        assert_eq!(
            [handover.successor.as_str(), forecast[0].as_str()],
            [expected; 2]
        );
    };
    check("pg2", |_| ());
    check("pg3", |it| it.replay.is_delayed = true);
    check("pg3", |it| {
        (it.replay.is_held, it.replay.backlog) = (true, 10 << 20)
    });
    check("pg3", |it| it.replay = slow_replay(60));
    check("pg3", |it| {
        it.tags = Tags::from_json(&json!({"replicatefrom": "pg3"}))
    });
    check("pg2", |it| {
        (it.tags, it.replay) = (
            Tags::from_json(&json!({"failover_priority": 2})),
            slow_replay(60),
        )
    });
}

#[test]
fn switchover_peer_ineligible_after_a_failed_pre_promote() {
    let failed = asked(&[("pg2", Some(HERE))]).with(|w| {
        let mut reports = w.peers.iter_mut().flat_map(|it| it.values_mut()).flatten();
        reports.next().unwrap().pre_promote_failed = true;
    });
    assert_eq!(failed.because(Rule::SwitchoverPeerIneligible), CLEARED);
}

#[test]
fn switchover_catch_up_needs_a_member_that_has_read_the_request() {
    let both = [("pg2", Some(HERE)), ("pg3", Some(HERE))];
    for (members, readers, second, successor) in [
        (2, "pg2 pg3", 0, Some("pg2")),
        (2, "pg3", 1, Some("pg3")),
        (2, "", 11, None),
        (1, "pg2", 0, Some("pg2")),
        (1, "", 11, None),
    ] {
        let mut w = asked(&both[..members]);
        for member in &mut w.cluster.members {
            member.data.release = Some("0.8.0".into());
            member.data.replication_state = Some(primacy_model::ReplicationState::Streaming);
        }
        for (name, report) in w.peers.iter_mut().flatten() {
            report.as_mut().unwrap().has_read_request = readers.contains(name.as_str());
        }
        let end = (0..20).find(|second| {
            w.memory.catch_up = w.inspect(|s| {
                let now = s.now + Duration::from_secs(*second);
                crate::CatchUp::next(&crate::Situation { now, ..*s })
            });
            hands_over(&w.step()) || w.step() == CLEARED
        });
        let goes_on = hands_over(&w.step());
        let chosen = w.memory.catch_up.unwrap().handover().unwrap().successor;
        let chosen = goes_on.then_some(chosen.as_str());
        assert_eq!((end, chosen), (Some(second), successor));
    }
}

#[test]
fn switchover_catch_up_writes_a_due_request_again_without_its_schedule() {
    let mut w = to_pg2().peers(&[("pg2", Some(HERE))]);
    for member in &mut w.cluster.members {
        member.data.release = Some("0.8.0".into());
    }
    let request = w.cluster.failover.as_mut().unwrap();
    request.scheduled_at = Some(ScheduledAt::At {
        timestamp: Timestamp::UNIX_EPOCH,
        text: String::new(),
    });
    request.max_downtime = Some(Duration::from_secs(3));
    let version = request.version;
    assert!(!w.cluster.has_immediate_request());
    w.memory.catch_up = w.inspect(crate::CatchUp::next);
    let text = r#"{"leader":"pg1","member":"pg2","max_downtime":"3"}"#;
    let written = Step::Store(StoreStep::WriteFailover(version, text.into()));
    assert_eq!(w.step(), written);
}
