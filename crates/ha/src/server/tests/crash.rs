//! The choice between crash recovery and a failover.

use std::time::Duration;

use jiff::Timestamp;
use primacy_config::SynchronousMode;
use primacy_model::{ControlState, History, Initialize, Lsn, Process, Readiness, State, Timeline};

use crate::tests::world::{NOW, POSTMASTER, World};
use crate::{DemotionMode, Job, Rule, Step, StopReason};

const MB: u64 = 1 << 20;
const END: u64 = 2000 * MB;

/// The primary has crashed with 1000 MB of WAL to replay.
fn crashed(postmaster_survives: bool) -> World {
    let world = World::of("pg1").sync("pg1", &["pg2"]);
    let world = world.peers(&[("pg2", Some(END)), ("pg3", Some(END))]);
    world.stopped(ControlState::InProduction).with(|w| {
        w.server.wal_to_recover = Some(1000 * MB);
        w.memory.state = State::Crashed;
        w.memory.start.commits_wait = true;
        w.memory.last_timeline = Some(Timeline(1));
        for member in &mut w.cluster.members[1..] {
            member.data.xlog_location = Some(Lsn(END));
            member.data.replay_lsn = Some(Lsn(END));
        }
        if postmaster_survives {
            w.server.process = Process::Running(POSTMASTER);
            w.server.readiness = Readiness::Rejecting;
            w.memory.state = State::Running;
        }
    })
}

fn lag(w: &mut World, member: usize, megabytes: u64) {
    w.cluster.members[member].data.replay_lsn = Some(Lsn(END - megabytes * MB));
}

fn promoted(w: &mut World, seconds_ago: u64) {
    let at = Timestamp::UNIX_EPOCH - Duration::from_secs(seconds_ago);
    w.cluster.history = History::from_json(&format!(r#"[[1,5,"r","{at}","pg1"]]"#));
    // Any real identifier would show that the data is younger than this entry.
    w.cluster.initialize = Initialize::parse(&"9".repeat(21));
    w.server.system_identifier = w.cluster.initialize.system_identifier().cloned();
}

fn quorum(w: &mut World) {
    w.global.synchronous_mode = SynchronousMode::Quorum;
    w.cluster.sync.standbys = ["pg2".into(), "pg3".into()].into_iter().collect();
    w.cluster.sync.quorum = 1;
}

/// Sets the position that a member reports, or `None` for no response.
fn reports(w: &mut World, name: &str, position: Option<u64>) {
    let report = w.peers.as_mut().unwrap().get_mut(name).unwrap();
    match position {
        Some(position) => report.as_mut().unwrap().position = Lsn(position),
        None => *report = None,
    }
}

fn strict(w: &mut World, third: Option<u64>) {
    w.global.synchronous_mode_strict = true;
    reports(w, "pg3", third);
}

#[test]
fn start_long_recovery_is_replaced_only_by_a_safe_and_faster_failover() {
    type Row = (&'static str, bool, fn(&mut World));
    let rows: &[Row] = &[
        ("a long recovery", true, |_| {}),
        ("a short one", false, |w| {
            w.server.wal_to_recover = Some(120 * MB)
        }),
        ("one that is almost over", false, |w| {
            w.memory.start.since = Some(NOW - Duration::from_secs(7))
        }),
        ("no crash", false, |w| w.server.wal_to_recover = None),
        ("primary_start_timeout", false, |w| {
            w.global.has_primary_start_timeout = true
        }),
        ("asynchronous mode", false, |w| {
            w.global.synchronous_mode = SynchronousMode::Off
        }),
        ("synchronous_commit: local", false, |w| {
            w.memory.start.commits_wait = false
        }),
        ("pause", false, |w| w.global.pause = true),
        ("no pg_rewind", false, |w| w.local.use_pg_rewind = false),
        ("no synchronous standby", false, |w| {
            w.cluster.sync.standbys.clear()
        }),
        ("a silent one", false, |w| reports(w, "pg2", None)),
        ("it lags less", true, |w| lag(w, 1, 500)),
        ("it lags as much", false, |w| lag(w, 1, 900)),
        ("another standby lags", true, |w| lag(w, 2, 900)),
        ("an old promotion", true, |w| promoted(w, 601)),
        ("a recent one", false, |w| promoted(w, 599)),
        ("one that /history lacks", false, |w| {
            w.memory.last_timeline = Some(Timeline(2))
        }),
        ("quorum mode", true, quorum),
        ("a voter lags", false, |w| {
            quorum(w);
            lag(w, 2, 900);
        }),
        ("a vote is missing", false, |w| {
            quorum(w);
            reports(w, "pg3", None);
        }),
        ("strict mode", true, |w| strict(w, Some(END))),
        ("with one standby", false, |w| strict(w, None)),
        ("the other is ahead", false, |w| strict(w, Some(END + 8))),
    ];
    for postmaster_survives in [false, true] {
        for (name, expected, change) in rows {
            let decision = crashed(postmaster_survives).with(change).decide();
            let fails_over = matches!(
                decision.step,
                Step::StartJob(Job::Stop {
                    reason: StopReason::Demotion(DemotionMode::Immediate),
                    ..
                })
            );
            assert_eq!(fails_over, *expected, "{name}: {decision:#?}");
        }
    }
}

#[test]
fn start_long_recovery_does_not_delay_a_short_one() {
    let world = crashed(false).with(|w| (w.server.wal_to_recover, w.peers) = (Some(8 * MB), None));
    let step = world.because(Rule::StartLongRecovery);
    assert!(matches!(step, Step::StartJob(Job::StartPrimary { .. })));
}
