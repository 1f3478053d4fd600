//! A silent leader: when its synchronous standbys refuse its WAL, and which of them takes over.

use std::assert_matches;
use std::collections::BTreeMap;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use primacy_config::SynchronousMode;
use primacy_model::{
    ControlState, DataDirectory, FalseAlarm, Lsn, ReplicationState, SyncState, TakeoverMethod,
    Timeline, Version, WalReceiver,
};
use serde_json::json;

use crate::tests::driver::{TTL, step_of, synchronous};
use crate::tests::world::{NOW, POSITION, POSTMASTER, World};
use crate::{
    Action, Event, FailsafeLeader, FailsafePromise, FollowedLeader, Job, LocalStep, Pulse,
    RewindState, Rule, Seal, SealReport, SealRequest, Silence, SilenceTimeout, Step, StoreStep,
    Upstream,
};

/// Version of `/sync` in these worlds.
const SYNC: Version = Version(5);

/// pg1 leads and has been silent for `millis`. pg2 and pg3 are synchronous.
fn silent(me: &str, millis: u64) -> World {
    World::of(me).sync("pg1", &["pg2", "pg3"]).with(|w| {
        for member in &mut w.cluster.members {
            member.data.seals = true;
        }
        w.memory.seal.silence = Some(Silence {
            was_renewed: false,
            leader: "pg1".into(),
            since: NOW - Duration::from_millis(millis),
            is_suspicious: millis >= 1000,
        });
        w.memory.seal.followed = Some(FollowedLeader {
            name: "pg1".into(),
            timeline: Timeline(1),
            server: POSTMASTER,
        });
        let wal = w.wal();
        wal.receive_lsn = POSITION;
        wal.receiver = Some(WalReceiver {
            status: "streaming".into(),
            timeline: Some(Timeline(1)),
            ..WalReceiver::default()
        });
    })
}

fn confirmed_by(name: &str, millis: u64) -> impl FnOnce(&mut World) {
    let pulse = Pulse {
        leader: Some("pg1".into()),
        silence: Duration::from_millis(millis),
    };
    let pulses = BTreeMap::from([(name.into(), Some(pulse))]);
    |w| w.answers.pulses = Some(pulses)
}

/// The member has refused WAL for `millis`.
fn sealed(me: &str, millis: u64) -> World {
    silent(me, 2000).with(|w| {
        w.memory.seal.promise = Some(Seal {
            version: SYNC,
            since: NOW - Duration::from_millis(millis),
            leader: Some("pg1".into()),
            is_effective: true,
            has_copied: false,
        });
    })
}

fn report(flushed: Lsn) -> SealReport {
    SealReport {
        version: SYNC,
        timeline: Some(Timeline(1)),
        flushed,
        followed: Some("pg1".into()),
        is_eligible: true,
    }
}

fn answered(name: &str, report: Result<SealReport, &str>) -> impl FnOnce(&mut World) {
    let seals = BTreeMap::from([(name.into(), report.map_err(str::to_owned))]);
    |w| w.answers.seals = Some(seals)
}

fn quorum(w: &mut World) {
    w.global.synchronous_mode = SynchronousMode::Quorum;
    w.cluster.sync.quorum = 1;
}

#[test]
fn seal_silence_is_confirmed_by_other_members() {
    assert!(matches!(silent("pg2", 900).step(), Step::Wait));
    assert!(matches!(silent("pg2", 1000).step(), Step::AskPulses(members) if members.len() == 1));
    let confirmed = silent("pg2", 1000).with(confirmed_by("pg3", 600));
    assert_eq!(
        confirmed.because(Rule::SealSilence),
        Step::Local(LocalStep::Seal(SYNC))
    );
}

#[test]
fn seal_closed_while_a_known_writer_waits_for_no_standby() {
    let subscribes = |w: &mut World| w.wal().asynchronous_writers = vec![Default::default()];
    let standby = silent("pg2", 1000).with(subscribes);
    assert_eq!(standby.because(Rule::SealClosed), Step::Wait);
    // Standbys of earlier releases obey the leader's key.
    let w = World::of("pg1").sync("pg1", &["pg2"]).with(subscribes);
    let data = crate::member::data(&w.local, &w.global, &w.memory, &w.server, None);
    assert!(!data.seals && data.has_asynchronous_writers);
}

#[test]
fn seal_replay_must_be_nearly_complete() {
    let behind = |megabytes| {
        move |w: &mut World| w.memory.replay.current = crate::tests::world::slow_replay(megabytes)
    };
    for world in [silent("pg2", 1000), sealed("pg2", 10)] {
        let step = world.with(behind(5)).because(Rule::SealReplay);
        assert!(matches!(step, Step::WaitUntil(_)));
    }
    assert!(matches!(
        silent("pg2", 1000).with(behind(0)).step(),
        Step::AskPulses(_)
    ));
    // Another candidate needs the seal.
    let asked = silent("pg2", 1000)
        .with(behind(5))
        .with(|w| w.memory.seal.requested = super::rules::request(&w.cluster));
    assert_eq!(asked.step(), Step::Local(LocalStep::Seal(SYNC)));
}

#[test]
fn seal_follower_gets_more_time_in_strict_mode() {
    for (is_strict, silence, waits) in [(false, 3, false), (true, 3, true), (true, 60, false)] {
        let world = sealed("pg2", 2000)
            .with(answered("pg3", Err("timeout")))
            .with(|w| {
                w.global.synchronous_mode_strict = is_strict;
                w.cluster.members[2].data.replication_state =
                    Some(primacy_model::ReplicationState::Streaming);
                w.memory.seal.silence.as_mut().unwrap().since = NOW - Duration::from_secs(silence);
            });
        assert_eq!(matches!(world.step(), Step::WaitUntil(_)), waits);
    }
}

#[test]
fn seal_unconfirmed_while_members_disagree_or_do_not_respond() {
    let contradicted = silent("pg2", 1000).with(confirmed_by("pg3", 100));
    assert!(matches!(
        contradicted.because(Rule::SealUnconfirmed),
        Step::WaitUntil(_)
    ));
    let alone =
        silent("pg2", 1000).with(|w| w.answers.pulses = Some([("pg3".into(), None)].into()));
    assert!(matches!(
        alone.because(Rule::SealUnconfirmed),
        Step::WaitUntil(_)
    ));
}

#[test]
fn seal_closed_where_seals_cannot_depose_the_leader() {
    type Change = fn(&mut World);
    let changes: [(&str, Change); 9] = [
        (
            "a leader that would not ask this member in failsafe mode",
            |w| {
                w.cluster.failsafe = [("pg1".into(), "http://pg1:8008/patroni".into())].into();
            },
        ),
        ("pause", |w| w.global.pause = true),
        ("asynchronous", |w| {
            w.global.synchronous_mode = SynchronousMode::Off;
        }),
        ("switched off", |w| {
            w.global.primary_silence_timeout = Duration::ZERO;
        }),
        ("a member with Patroni", |w| {
            w.cluster.members[2].data.seals = false;
        }),
        ("a store without transactions", |w| {
            w.local.takeover_method = TakeoverMethod::Unsupported;
        }),
        ("/sync of another leader", |w| {
            w.cluster.sync.leader = Some("pg3".into());
        }),
        ("a promise that a new agent may have forgotten", |w| {
            w.cluster.failsafe = [("pg2".into(), "http://pg2:8008/patroni".into())].into();
            w.memory.began = NOW - Duration::from_secs(29);
        }),
        ("a promise in failsafe mode", |w| {
            w.memory.failsafe.promise = Some(FailsafePromise {
                leader: FailsafeLeader {
                    name: "pg1".into(),
                    conn_url: String::new(),
                    api_url: String::new(),
                    slots: None,
                    ttl: None,
                    is_bridging: false,
                },
                until: NOW + Duration::from_secs(1),
            });
        }),
    ];
    for (name, change) in changes {
        let world = silent("pg2", 5000).with(confirmed_by("pg3", 600));
        let step = world.with(change).because(Rule::SealClosed);
        assert!(
            !matches!(step, Step::Local(LocalStep::Seal(_))),
            "{name}: {step:?}"
        );
    }
}

#[test]
fn seal_preference_of_the_longest_wal() {
    let behind = Lsn(POSITION.0 - 1);
    let ahead = Lsn(POSITION.0 + 1);
    assert!(matches!(
        sealed("pg2", 10).step(),
        Step::AskSeals {
            request: SealRequest { version: SYNC, .. },
            ..
        }
    ));
    let takes_over = |world: World| matches!(world.step(), Step::Store(StoreStep::TakeOver(_)));
    assert!(takes_over(
        sealed("pg2", 10).with(answered("pg3", Ok(report(behind))))
    ));
    assert!(!takes_over(
        sealed("pg2", 10).with(answered("pg3", Ok(report(ahead))))
    ));
    let waiting = sealed("pg2", 1400).with(answered("pg3", Ok(report(ahead))));
    assert!(matches!(
        waiting.because(Rule::SealPreference),
        Step::WaitUntil(_)
    ));
    // One seal is enough in this mode, pg3 has had its time, and its WAL could not be copied.
    assert!(takes_over(
        sealed("pg2", 1500)
            .with(has_copied)
            .with(answered("pg3", Ok(report(ahead))))
    ));
}

#[test]
fn seal_preference_of_a_higher_priority_outlasts_a_busy_host() {
    for (millis, waits) in [(700, true), (1400, true), (1500, false)] {
        let world = sealed("pg2", millis)
            .with(answered("pg3", Ok(report(POSITION))))
            .with(|w| {
                w.cluster.members[2].data.tags =
                    primacy_model::Tags::from_json(&serde_json::json!({"failover_priority": 2}));
            });
        assert_eq!(
            matches!(world.step(), Step::WaitUntil(_)),
            waits,
            "{millis}"
        );
    }
}

fn has_copied(w: &mut World) {
    w.memory.seal.promise.as_mut().unwrap().has_copied = true;
}

fn pg3_is_asynchronous(w: &mut World) {
    w.cluster.sync.standbys = vec!["pg2".into()];
    w.cluster.members[2].data.replication_state = Some(ReplicationState::Streaming);
}

#[test]
fn seal_copy_of_the_wal_that_another_member_has() {
    let ahead = Lsn(POSITION.0 + 1);
    let candidate = |report| {
        sealed("pg2", 10)
            .with(pg3_is_asynchronous)
            .with(answered("pg3", Ok(report)))
    };
    let step = candidate(report(ahead)).because(Rule::SealCopy);
    assert_matches!(&step, Step::Local(LocalStep::CopyWal { source: Upstream::Member { name, .. }, end }) if *name == *"pg3" && *end == ahead);
    let stranger = SealReport {
        followed: None,
        ..report(ahead)
    };
    assert!(matches!(
        candidate(stranger).step(),
        Step::Store(StoreStep::TakeOver(_))
    ));
}

#[test]
fn seal_follower_stops_its_stream_before_the_takeover() {
    let asked = silent("pg3", 600).with(pg3_is_asynchronous).with(|w| {
        w.memory.seal.requested = Some(SealRequest {
            leader: "pg1".into(),
            version: SYNC,
        });
    });
    assert_eq!(asked.step(), Step::Local(LocalStep::Seal(SYNC)));
    let follower = sealed("pg3", 700).with(pg3_is_asynchronous);
    assert!(matches!(
        follower.because(Rule::SealFollower),
        Step::WaitUntil(_)
    ));

    let candidate = |millis, answer| {
        sealed("pg2", millis)
            .with(pg3_is_asynchronous)
            .with(answered("pg3", answer))
    };
    let takes_over = |world: World| matches!(world.step(), Step::Store(StoreStep::TakeOver(_)));
    assert!(!takes_over(candidate(1400, Err("no response"))));
    assert!(takes_over(candidate(1500, Err("no response"))));
    assert!(!takes_over(candidate(
        2900,
        Err("pg1 responds to this member")
    )));
    assert!(takes_over(candidate(10, Ok(report(POSITION)))));
    assert!(takes_over(
        candidate(10, Err("stopped")).with(|w| w.cluster.members[2].data.replication_state = None)
    ));
    // Its seal does not count.
    assert!(!takes_over(
        candidate(10, Ok(report(POSITION))).with(quorum)
    ));
}

#[test]
fn a_voter_starts_sealed_unless_it_streams_from_the_leader() {
    for (sender, is_sealed) in [("pg1", false), ("pg3", true)] {
        let world = World::of("pg2").sync("pg1", &["pg2", "pg3"]);
        let mut driver = synchronous(world.streaming_from(sender));
        driver.rest();
        let releases =
            |action: &Action| matches!(step_of(action), Some(Step::Store(StoreStep::TouchSync(_))));
        assert_eq!(driver.saw(releases), is_sealed, "{sender}");
    }
}

/// Otherwise two candidates wait for each other, and the one with less WAL may take over.
#[test]
fn seal_preference_is_known_to_candidates_that_ask_each_other() {
    let mut driver = synchronous(silent("pg2", 0).streaming_from("pg1"));
    driver.pass_time(2 * TTL, |_| false);
    let silence = Event::LeaderSilent(Silence {
        was_renewed: false,
        leader: "pg1".into(),
        since: driver.now - Duration::from_secs(1),
        is_suspicious: true,
    });
    let pulses = silent("pg2", 1000)
        .with(confirmed_by("pg3", 1000))
        .answers
        .pulses;
    for event in [silence, Event::PulsesAnswered(pulses.unwrap())] {
        let actions = driver.step(event);
        driver.finish(actions);
    }
    assert!(driver.saw(|action| matches!(action, Action::AskSeals { .. })));
    let request = SealRequest {
        leader: "pg1".into(),
        version: SYNC,
    };
    let actions = driver.step(Event::SealAsked { id: 1, request });
    assert_matches!(
        actions[..],
        [Action::AnswerSeal {
            id: 1,
            answer: Ok(_)
        }]
    );
}

/// A cached view costs a renewal, and the failover would then read the store all the same.
#[test]
fn no_pass_tries_a_cached_view_while_the_leader_is_silent() {
    let mut driver = synchronous(World::of("pg2").streaming_from("pg1"));
    let is_cached = |action: &Action| matches!(action, Action::ReadCluster { followed_within, .. } if followed_within.is_some());
    assert!(driver.pass_time(TTL, is_cached));
    let actions = driver.step(Event::LeaderSilent(Silence {
        was_renewed: false,
        leader: "pg1".into(),
        since: driver.now,
        is_suspicious: true,
    }));
    driver.finish(actions);
    assert!(!driver.pass_time(TTL, is_cached));
}

#[test]
fn seal_silence_ends_a_switchover_until_its_handover() {
    let lost = || silent("pg2", 1000).with(confirmed_by("pg3", 600));
    let switchover = || lost().failover(Some("pg1"), Some("pg3"));
    assert_eq!(switchover().step(), Step::Local(LocalStep::Seal(SYNC)));
    let handed_over =
        switchover().with(|w| w.cluster.failover.as_mut().unwrap().handed_over_at = Some(Lsn(9)));
    for world in [handed_over, lost().failover(None, Some("pg3"))] {
        assert!(!matches!(
            world.because(Rule::SealClosed),
            Step::Local(LocalStep::Seal(_))
        ));
    }
}

#[test]
fn seal_silence_after_a_restart_of_this_agent() {
    let restarted = silent("pg2", 1000)
        .with(confirmed_by("pg3", 600))
        .with(|w| {
            w.memory.began = NOW;
            w.cluster.failsafe = [("pg2".into(), "http://pg2:8008/patroni".into())].into();
            w.memory.seal.silence.as_mut().unwrap().was_renewed = true;
        });
    assert_eq!(restarted.step(), Step::Local(LocalStep::Seal(SYNC)));
}

#[test]
fn the_timeout_is_longer_after_a_false_alarm_and_without_a_repair() {
    let wall = Timestamp::UNIX_EPOCH;
    let alarm = |setting, minutes| {
        move |w: &mut World| {
            w.cluster.members[2].data.false_alarm = Some(FalseAlarm {
                setting: Duration::from_secs(setting),
                timeout: Duration::from_secs(3),
                until: wall + SignedDuration::from_mins(minutes),
            });
        }
    };
    let seconds = |w: World| {
        SilenceTimeout::of(&w.global, &w.cluster, wall)
            .effective
            .as_secs()
    };
    let world = || World::of("pg2");
    assert_eq!(seconds(world()), 1);
    assert_eq!(seconds(world().with(alarm(1, 60))), 3);
    assert_eq!(seconds(world().with(alarm(1, -1))), 1, "it has ended");
    assert_eq!(seconds(world().with(alarm(1, 600))), 1, "a wrong clock");
    assert_eq!(
        seconds(world().with(alarm(2, 60))),
        1,
        "the setting has changed"
    );
    let unrepairable = || world().with(|w| w.cluster.members[0].data.lacks_repair = true);
    assert_eq!(seconds(unrepairable()), 5);
    assert_eq!(
        seconds(unrepairable().with(|w| w.global.has_primary_silence_timeout = true)),
        1
    );
}

#[test]
fn a_primary_that_wakes_during_a_takeover_raises_the_timeout() {
    for has_key in [true, false] {
        let mut driver = synchronous(World::of("pg1").sync("pg1", &["pg2"]).with(|w| {
            w.local.takeover_method = TakeoverMethod::TwoWrites;
            for member in &mut w.cluster.members {
                member.data.seals = true;
            }
        }));
        driver.rest();
        assert_eq!(driver.machine.memory().seal.false_alarm, None);
        driver.cluster.sync.leader = Some("pg2".into());
        if has_key {
            driver.cluster.leader.as_mut().unwrap().name = "pg2".into();
        }
        let alarm = |action: &Action| matches!(action, Action::PublishMember(data) if data.false_alarm.is_some());
        assert!(driver.pass_time(TTL, alarm), "{has_key}");
        let alarm = driver.machine.memory().seal.false_alarm.unwrap();
        assert_eq!(alarm.timeout, Duration::from_secs(3));
    }
}

#[test]
fn seal_count_depends_on_the_quorum() {
    let behind = Lsn(POSITION.0 - 1);
    let ahead = Lsn(POSITION.0 + 1);
    let takes_over = |world: World| matches!(world.step(), Step::Store(StoreStep::TakeOver(_)));
    let in_quorum = |report| {
        let world = sealed("pg2", 700).with(quorum);
        takes_over(world.with(answered("pg3", report)))
    };
    assert!(in_quorum(Ok(report(POSITION))));
    assert!(!in_quorum(Ok(report(ahead))));
    assert!(!in_quorum(Err("no response")));
    let stranger = SealReport {
        followed: None,
        ..report(behind)
    };
    assert!(!in_quorum(Ok(stranger)));
    let restarted = sealed("pg2", 700).with(|w| w.memory.seal.followed = None);
    assert!(!takes_over(
        restarted.with(answered("pg3", Ok(report(behind))))
    ));
}

#[test]
fn seal_takeover_replaces_the_versions_that_were_read() {
    let world = sealed("pg2", 10).with(quorum);
    let Step::Store(StoreStep::TakeOver(takeover)) =
        world.with(answered("pg3", Ok(report(POSITION)))).step()
    else {
        panic!("no takeover");
    };
    assert_eq!(
        takeover.sync,
        SyncState {
            leader: Some("pg2".into()),
            standbys: vec!["pg1".into(), "pg3".into()],
            quorum: 1,
            promoted_from: Some(Timeline(1)),
            is_recovered: false,
            version: Some(SYNC),
        }
    );
    assert_eq!(takeover.config, Some(Version(1)));
}

#[test]
fn a_sealed_member_gets_no_upstream_before_sync_has_changed() {
    let stopped = sealed("pg2", 10)
        .stopped(ControlState::ShutDownInRecovery)
        .with(|w| w.memory.divergence.set(RewindState::NotNeeded));
    let starts_with = |world: &World| match world.step() {
        Step::StartJob(Job::Start { upstream }) => Some(upstream),
        _ => None,
    };
    assert_eq!(starts_with(&stopped), Some(Upstream::Nobody));
    let changed = stopped.with(|w| w.cluster.sync.version = Some(Version(6)));
    assert!(matches!(
        starts_with(&changed),
        Some(Upstream::Member { .. })
    ));
}

#[test]
fn seal_end_without_a_takeover_writes_sync() {
    let touches = |world: World| {
        matches!(
            world.because(Rule::SealEnd),
            Step::Store(StoreStep::TouchSync(_))
        )
    };
    assert!(touches(sealed("pg2", 3000)));
    assert!(touches(
        sealed("pg2", 10).with(|w| w.memory.seal.silence = None)
    ));
    // Otherwise it could not copy the leader.
    let without_data = sealed("pg2", 3000).stopped(ControlState::ShutDownInRecovery);
    assert!(touches(without_data.with(|w| {
        w.server.data_directory = DataDirectory::Empty;
        w.server.control = None;
    })));
}

#[test]
fn seal_ineligible_member_does_not_take_over() {
    let tagged = sealed("pg2", 10)
        .tags(json!({"nofailover": true}))
        .with(answered("pg3", Ok(report(POSITION))));
    let step = tagged.because(Rule::SealIneligible);
    assert_matches!(step, Step::WaitUntil(_));
}

/// pg2 has replaced `/sync`, and the leader key still names pg1.
fn between_two_writes(me: &str) -> World {
    World::of(me)
        .sync("pg2", &["pg1", "pg3"])
        .with(|w| w.local.takeover_method = TakeoverMethod::TwoWrites)
}

#[test]
fn seal_deposed_leader_leaves_sync_alone() {
    let step = between_two_writes("pg1").because(Rule::SealDeposed);
    assert_matches!(step, Step::StartJob(Job::Stop { .. }));
    let paused = between_two_writes("pg1").with(|w| w.global.pause = true);
    assert_eq!(
        paused.because(Rule::SealDeposed),
        Step::Store(StoreStep::ReleaseLeader { optime: None })
    );
    let winner = between_two_writes("pg1").with(|w| w.memory.seal.may_claim_sync = true);
    assert!(matches!(
        winner.because(Rule::SyncClaim),
        Step::Store(StoreStep::WriteSync(_))
    ));
}

#[test]
fn seal_deposed_leader_gets_no_standby_back() {
    let standby = || between_two_writes("pg3").with(|w| w.memory.follow.configured = None);
    assert!(matches!(standby().step(), Step::WaitUntil(_)));
    let agreed = standby().sync("pg1", &["pg3"]);
    assert!(matches!(agreed.step(), Step::Local(LocalStep::Follow(_))));
}

#[test]
fn race_lag_ignores_wal_of_a_deposed_leader() {
    let behind = |leader, standby| {
        World::unlocked("pg2").sync(leader, &[standby]).with(|w| {
            w.memory.seal.followed = silent("pg2", 0).memory.seal.followed;
            w.cluster.status.optime = Lsn(POSITION.0 + (8 << 20));
        })
    };
    let races = |world: World| {
        matches!(
            world.step(),
            Step::Store(StoreStep::AcquireLeader { .. }) | Step::AskPeers(_)
        )
    };
    assert!(races(behind("pg2", "pg1")));
    assert!(!races(behind("pg1", "pg2")));
}
