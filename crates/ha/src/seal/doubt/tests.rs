//! A leader whose members or store fall silent.

use std::ops::Range;

use super::*;
use crate::tests::driver::Driver;
use crate::tests::world::{self, World};
use crate::{Action, CallbackEvent, Event};

/// The fault begins. All times are in milliseconds.
const FAULT: u64 = 10_000;
const END: u64 = 20_000;

fn at(millis: u64) -> Moment {
    Moment(Duration::from_millis(millis))
}

/// pg1 leads, and pg2 is its synchronous standby.
struct Case {
    world: World,
    /// The members that are cut off during the fault.
    lost: &'static [&'static str],
    /// The other members cannot read the store during the fault, so they send no pulses.
    lack_store: bool,
    /// The time for a read during the fault, if the store responds.
    read_time: Option<u64>,
    fault_until: u64,
    frozen: Range<u64>,
    promoted_at: Option<u64>,
    /// Until then, the leader is a standby that holds the lock.
    recovers_until: u64,
    written_sync: Option<SyncState>,
    promised_until: Option<u64>,
    /// When the store returns, so that the leader no longer relies on the promises.
    relies_until: u64,
}

#[derive(Debug, Default, PartialEq)]
struct Outcome {
    /// When the health checks began to fail, to pass again, and so on.
    checks: Vec<u64>,
    /// When the addresses were released, taken again, and so on.
    callbacks: Vec<u64>,
    requests: usize,
}

fn run(change: impl FnOnce(&mut Case)) -> Outcome {
    let mut case = Case {
        world: World::of("pg1").sync("pg1", &["pg2"]),
        lost: &["pg2", "pg3"],
        lack_store: false,
        read_time: None,
        fault_until: END,
        frozen: 0..0,
        promoted_at: None,
        recovers_until: 0,
        written_sync: None,
        promised_until: None,
        relies_until: END,
    };
    case.world.global.primary_silence_timeout = Duration::from_secs(1);
    for member in &mut case.world.cluster.members {
        member.data.seals = true;
    }
    change(&mut case);
    let (me, unlocked) = (
        MemberName::from("pg1"),
        World::unlocked("pg1").sync("pg3", &["pg2"]).cluster,
    );
    let (mut doubt, mut outcome) = (Doubt::default(), Outcome::default());
    let mut read: Option<(u64, u64)> = None;
    for millis in (0..END).step_by(10).filter(|it| !case.frozen.contains(it)) {
        let (now, is_faulty) = (at(millis), (FAULT + 1..case.fault_until).contains(&millis));
        let leads = case.promoted_at.is_none_or(|at| millis >= at);
        let view = if leads {
            &case.world.cluster
        } else {
            &unlocked
        };
        let state = Leadership {
            name: &me,
            role: if leads && millis >= case.recovers_until {
                Role::Primary
            } else {
                Role::Replica
            },
            has_lease: leads,
            view: (!is_faulty || case.read_time.is_some()).then_some(view),
            written_sync: case.written_sync.as_ref(),
            global: &case.world.global,
            silence_timeout: case.world.global.primary_silence_timeout,
            promised_until: (case.promised_until.map(at)).filter(|_| millis < case.relies_until),
        };
        doubt.follow(&state, now);
        let is_lost = |name: &str| is_faulty && case.lost.contains(&name);
        for name in ["pg2", "pg3"] {
            let sends = millis % 250 == 0 && !is_lost(name) && !(is_faulty && case.lack_store);
            // A host that wakes finds pulses in its sockets.
            if sends || millis == case.frozen.end {
                doubt.record_contact(name, now);
            }
        }
        if let Some((sent, _)) = read.take_if(|(_, done)| millis >= *done) {
            doubt.record_read(at(sent), now);
        }
        let is_due = doubt.wake_at().is_some_and(|at| now >= at);
        if let Some((members, _)) = doubt.ask(now) {
            assert!(is_due);
            outcome.requests += 1;
            read = read.or(case.read_time.map(|time| (millis, millis + time)));
            let pulse = Pulse {
                leader: (!case.lack_store).then(|| me.clone()),
                silence: Duration::ZERO,
            };
            for name in members.into_keys().filter(|name| !is_lost(name.as_str())) {
                doubt.record_response(&me, name, &pulse, now, now);
            }
        }
        if let Some(releases) = doubt.change(now) {
            assert!(is_due || !releases);
            outcome.callbacks.push(millis);
        }
        if doubt.is_doubted(now) != (outcome.checks.len() % 2 == 1) {
            outcome.checks.push(millis);
        }
    }
    outcome
}

fn two_members(case: &mut Case) {
    case.world.cluster.members.pop();
}

fn quorum(case: &mut Case) {
    case.world.global.synchronous_mode = SynchronousMode::Quorum;
    case.world.cluster.sync.standbys.push("pg3".into());
    case.world.cluster.sync.quorum = 1;
}

type Change = fn(&mut Case);

#[test]
fn a_leader_without_members_and_store_doubts_after_the_timeout() {
    #[rustfmt::skip]
    let rows: [(&str, Change, &[u64]); 12] = [
        ("three members", |_| {}, &[11_000]),
        ("two members", two_members, &[11_000]),
        ("quorum mode", quorum, &[11_000]),
        ("an agent does not seal yet", |c| { let it = &mut c.world.cluster.members[2].data; (it.seals, it.release) = (false, Some("0.8.0".into())) }, &[11_000]),
        ("the first standby is written, but not read", |c| { c.written_sync = Some(c.world.cluster.sync.clone()); c.world.cluster.sync.standbys.clear() }, &[11_000]),
        ("a longer timeout", |c| c.world.global.primary_silence_timeout *= 3, &[13_000]),
        ("the voters return", |c| c.fault_until = 14_200, &[11_000, 14_500]),
        ("a new leader", |c| c.promoted_at = Some(9000), &[11_000]),
        ("the promises end", |c| c.promised_until = Some(16_000), &[16_000]),
        ("the promises are those of an earlier outage", |c| (c.promised_until, c.relies_until) = (Some(30_000), 5000), &[11_000]),
        ("a read takes longer than the timeout", |c| c.read_time = Some(1200), &[11_000]),
        ("a freeze ends before the deadline", |c| c.frozen = FAULT..10_500, &[11_500]),
    ];
    for (situation, change, expected) in rows {
        let outcome = run(change);
        assert_eq!(outcome.checks, expected, "{situation}");
        assert_eq!(outcome.callbacks, expected, "{situation}");
    }
}

#[test]
fn a_leader_that_is_cut_off_before_its_promotion_doubts_as_a_primary() {
    assert_eq!(run(|c| c.recovers_until = 13_000).callbacks, [13_000]);
}

#[test]
fn ordinary_disturbances_cause_no_doubt() {
    #[rustfmt::skip]
    let rows: [(&str, Change, usize); 15] = [
        ("nothing happens", |c| c.lost = &[], 0),
        ("the voter is lost, and the store with it", |c| c.lost = &["pg2"], 0),
        ("the other standby is lost", |c| c.lost = &["pg3"], 0),
        ("one voter of a quorum is lost", |c| { quorum(c); c.lost = &["pg3"] }, 0),
        ("all standbys are lost", |c| c.read_time = Some(10), 19),
        ("the only standby is lost, and the store is far", |c| { two_members(c); c.read_time = Some(450) }, 19),
        ("the store is lost", |c| (c.lost, c.lack_store) = (&[], true), 19),
        ("a short interruption", |c| c.fault_until = 10_700, 1),
        ("pause", |c| c.world.global.pause = true, 0),
        ("asynchronous mode", |c| c.world.global.synchronous_mode = SynchronousMode::Off, 0),
        ("no synchronous standby", |c| c.world.cluster.sync.standbys.clear(), 0),
        ("the voter has no member key", |c| drop(c.world.cluster.members.remove(1)), 0),
        ("a member of Patroni", |c| c.world.cluster.members[2].data.seals = false, 0),
        ("the timeout is 0", |c| c.world.global.primary_silence_timeout = Duration::ZERO, 0),
        ("failsafe promises", |c| c.promised_until = Some(30_000), 0),
    ];
    for (situation, change, requests) in rows {
        let expected = Outcome {
            requests,
            ..Outcome::default()
        };
        assert_eq!(run(change), expected, "{situation}");
    }
}

#[test]
fn a_host_that_wakes_doubts_until_it_has_a_response() {
    let wakes = |read_time| run(|c| (c.frozen, c.read_time) = (FAULT..13_000, read_time));
    let (alone, with_store) = (wakes(None), wakes(Some(20)));
    assert_eq!(
        (alone.checks, alone.callbacks),
        (vec![13_000], vec![13_500])
    );
    assert_eq!(with_store.checks, [13_000, 13_020]);
    assert!(with_store.callbacks.is_empty());
}

#[test]
fn a_member_that_cannot_have_been_promoted_ends_no_doubt() {
    let outcome = run(|c| (c.frozen, c.lost) = (FAULT..13_000, &["pg2"]));
    assert_eq!(outcome.checks, [13_000]);
}

#[test]
fn a_member_that_knows_no_leader_ends_no_doubt() {
    let wakes = |promised_until| {
        run(|c| {
            (c.frozen, c.lost, c.lack_store) = (FAULT..13_000, &[], true);
            c.promised_until = promised_until;
        })
    };
    assert_eq!(wakes(None).callbacks, [13_500]);
    assert!(wakes(Some(30_000)).callbacks.is_empty());
}

#[test]
fn a_slow_store_does_not_move_the_addresses_with_every_read() {
    for read_time in (510..2000).step_by(70) {
        let outcome = run(|c| c.read_time = Some(read_time));
        assert_eq!(outcome.callbacks, [11_000], "{read_time}");
    }
}

#[test]
fn a_successor_in_sync_or_in_a_response_ends_no_doubt() {
    let (me, mut doubt) = (MemberName::from("pg1"), Doubt::default());
    for (leader, standby, now) in [("pg1", "pg2", at(0)), ("pg2", "pg1", at(60_000))] {
        let mut world = World::of("pg1").sync(leader, &[standby]);
        let members = world.cluster.members.iter_mut();
        members.for_each(|member| member.data.seals = true);
        let state = Leadership {
            name: &me,
            role: Role::Primary,
            has_lease: true,
            view: Some(&world.cluster),
            written_sync: None,
            global: &world.global,
            silence_timeout: Duration::from_secs(1),
            promised_until: None,
        };
        doubt.follow(&state, now);
    }
    for (leader, silence) in [("pg2", 0), ("pg1", 1000)] {
        let pulse = Pulse {
            leader: Some(leader.into()),
            silence: at(silence).0,
        };
        doubt.record_response(&me, "pg2".into(), &pulse, at(60_000), at(60_000));
        assert!(doubt.is_doubted(at(60_000)));
    }
}

#[test]
fn only_a_primary_that_still_leads_takes_its_addresses_again() {
    let roles = |actions: Vec<Action>| -> Vec<Role> {
        let roles = actions.into_iter().filter_map(|action| match action {
            Action::Callback(CallbackEvent::OnRoleChange, role) => Some(role),
            _ => None,
        });
        roles.collect()
    };
    for (leader, expected) in [("pg1", &[Role::Primary][..]), ("pg2", &[])] {
        let mut driver = Driver::leading();
        assert_eq!(roles(driver.step(Event::Doubted(true))), [Role::Replica]);
        driver.cluster.leader = Some(world::leader(leader));
        driver.step(Event::ClusterRead(Ok(driver.cluster.clone())));
        assert_eq!(roles(driver.step(Event::Doubted(false))), expected);
    }
}

#[test]
fn a_server_that_starts_during_the_doubt_is_suspended_too() {
    let mut driver = Driver::leading();
    driver.machine.memory.fence = crate::FenceState::Armed;
    let suspends = |actions: &[Action], server| {
        let is_it = |it: &Action| matches!(it, Action::Suspend(id) if *id == server);
        actions.iter().any(is_it)
    };
    assert!(suspends(
        &driver.step(Event::Doubted(true)),
        world::POSTMASTER
    ));
    let next = primacy_model::PostmasterIdentity {
        pid: world::POSTMASTER.pid + 1,
        ..world::POSTMASTER
    };
    driver
        .machine
        .saw_process(primacy_model::Process::Running(next));
    assert!(suspends(&driver.step(Event::PostmasterChanged), next));
    assert!(!suspends(&driver.step(Event::PostmasterChanged), next));
}
