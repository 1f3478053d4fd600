//! Table tests of the major upgrade. The simulator runs the whole protocol.

use std::time::Duration;

use primacy_model::{
    ControlState, DataDirectory, Initialize, Lsn, MemberUpgrade, ProblemKind, Process,
    ReplicationState, SystemIdentifier, UPGRADE_FORMAT, UpgradeConversion, UpgradeFiles,
    UpgradeKey, UpgradeMarker, UpgradePhase as Phase, UpgradeRecord, UpgradeState,
    UpgradeStep as Files, Version,
};

use super::state::{UpgradeJob, UpgradeTask};
use super::{spawn, start};
use crate::tests::driver::Driver;
use crate::tests::world::{NOW, POSITION, POSTMASTER, World, held, leader, member, system};
use crate::{
    Action, Answer, Demotion, DemotionMode, Event, Job, Lease, OperatorRequest, PendingOperation,
    Rule, Silence, Step, StopMode, StopReason, StoreStep,
};

const RELEASE: Step = Step::Store(StoreStep::ReleaseLeader { optime: None });
const ACQUIRE: Step = Step::Store(StoreStep::AcquireLeader { failover: None });

fn conversion() -> UpgradeConversion {
    UpgradeConversion {
        checkpoint: POSITION,
        new_identifier: SystemIdentifier::parse("7710395762296189999").expect("an identifier"),
        manifest_sha256: "00".into(),
        old_timeline: None,
        work: Vec::new(),
    }
}

fn exchange() -> Step {
    start(UpgradeJob::Exchange { id: "u".into() })
}

/// An upgrade that `pg1` has begun, seen by `me`.
fn upgrade(me: &str, phase: Phase) -> World {
    let record = UpgradeRecord {
        format: UPGRADE_FORMAT,
        id: "u".into(),
        phase,
        from: 15,
        to: 17,
        leader: "pg1".into(),
        members: ["pg1", "pg2", "pg3"].map(Into::into).into(),
        keep: None,
        max_outage: 60,
        old_identifier: system(),
        settings: Default::default(),
        previous_settings: Default::default(),
        recreate_slots: Vec::new(),
        conversion: (!matches!(phase, Phase::Preparing | Phase::Converting)).then(conversion),
        archive_ready: false,
        converting_at: None,
        committed_at: None,
        remaining_work: Vec::new(),
        error: None,
    };
    World::of(me).with(|w| {
        w.cluster.upgrade = Some(UpgradeKey::parse(&record.to_json(), Version(7)));
        w.memory.upgrade.phase.since = NOW;
        w.memory.upgrade.converting_since = Some(("u".into(), NOW));
    })
}

impl World {
    fn record(mut self, change: impl FnOnce(&mut UpgradeRecord)) -> World {
        let key = self.cluster.upgrade.as_mut().expect("a key");
        change(key.record.as_mut().expect("a record"));
        self
    }

    fn keeps(self, name: &str) -> World {
        self.record(|record| record.keep = Some(name.into()))
    }

    fn marked(mut self, step: Files) -> World {
        let is_staged = matches!(step, Files::Staged | Files::Exchanging | Files::Exchanged);
        self.server.upgrade = UpgradeFiles::Marked(UpgradeMarker {
            id: "u".into(),
            old_identifier: system(),
            step,
            conversion: is_staged.then(conversion),
        });
        if step == Files::Exchanged {
            self.server.system_identifier = Some(conversion().new_identifier);
            self.server.major_version = Some(17);
        }
        self
    }

    /// The leader after `pg_upgrade`, which renames the control file.
    fn converted(self) -> World {
        let mut world = self.stopped(ControlState::ShutDown).marked(Files::Staged);
        world.server.data_directory = DataDirectory::Foreign("no control file".into());
        (world.server.control, world.server.system_identifier) = (None, None);
        world
    }

    fn stopped_standby(self) -> World {
        self.stopped(ControlState::ShutDownInRecovery)
            .with(|w| w.server.recovery_signal = true)
    }

    fn switched(mut self) -> World {
        self.cluster.initialize = Initialize::Done(conversion().new_identifier);
        self
    }

    fn holding(mut self) -> World {
        (self.cluster.leader, self.lease) = (Some(leader(&self.local.name)), held());
        self
    }

    fn free(mut self) -> World {
        (self.cluster.leader, self.lease) = (None, Lease::None);
        self
    }

    fn failed(mut self) -> World {
        self.memory.upgrade.phase.failure = Some(("no space left".into(), NOW));
        self
    }

    fn reinitializing(mut self) -> World {
        self.memory.operation = Some(PendingOperation::Reinitialize {
            from_leader: false,
            force: false,
        });
        self
    }

    fn publish(mut self, names: &[&str], state: UpgradeState) -> World {
        let members = self.cluster.members.iter_mut();
        for member in members.filter(|it| names.contains(&it.name.as_str())) {
            member.data.replication_state = Some(ReplicationState::Streaming);
            member.data.upgrade = Some(MemberUpgrade {
                id: "u".into(),
                state,
                detail: None,
            });
        }
        self
    }

    /// Returns the record that the decision writes.
    fn written(&self) -> Option<UpgradeRecord> {
        match self.step() {
            Step::Store(StoreStep::WriteUpgrade { record, version }) => {
                assert_eq!(version, Version(7));
                Some(*record)
            }
            _ => None,
        }
    }

    fn next_phase(&self) -> Option<Phase> {
        self.written().map(|record| record.phase)
    }

    fn stops(&self, rule: Rule) -> Option<StopMode> {
        match self.because(rule) {
            Step::StartJob(Job::Stop {
                mode,
                reason: StopReason::Upgrade,
                ..
            }) => Some(mode),
            _ => None,
        }
    }

    fn starts_primary(&self) -> bool {
        matches!(self.step(), Step::StartJob(Job::StartPrimary { .. }))
    }
}

fn prepared(names: &[&str]) -> World {
    upgrade("pg1", Phase::Preparing)
        .names("", &[("pg2", "async"), ("pg3", "async")])
        .with(|w| w.memory.upgrade.phase.is_prepared = true)
        .publish(names, UpgradeState::Prepared)
}

fn staging(names: &[&str]) -> World {
    let world = upgrade("pg1", Phase::Staging).converted();
    world.publish(names, UpgradeState::Staged)
}

#[test]
fn upgrade_prepare_waits_for_all_members_and_their_replay() {
    for me in ["pg1", "pg2"] {
        let step = upgrade(me, Phase::Preparing).because(Rule::UpgradePrepare);
        assert_eq!(step.to_string(), "prepare the major upgrade");
    }
    let all = || prepared(&["pg2", "pg3"]);
    assert_eq!(all().next_phase(), Some(Phase::Converting));
    for world in [
        prepared(&["pg2"]),
        all().record(|record| record.id = "later".into()),
        all().with(|w| w.wal().flush_lsn = Lsn(POSITION.0 + (16 << 20))),
        all().with(|w| drop(w.wal().senders.pop())),
        all().with(|w| w.wal().senders[0].replay_lsn = Some(Lsn(POSITION.0 - 1))),
        all().with(consumer(Lsn(POSITION.0 - 1))),
    ] {
        assert_eq!(world.next_phase(), None);
    }
    let busy = all().with(consumer(POSITION)).with(|w| {
        w.memory.upgrade.phase.position = Some(POSITION);
        w.wal().flush_lsn = Lsn(POSITION.0 + 1);
    });
    assert_eq!(busy.next_phase(), Some(Phase::Converting));
}

fn consumer(confirmed: Lsn) -> impl FnOnce(&mut World) {
    let slot = primacy_model::ReplicationSlot {
        name: "feed".into(),
        kind: primacy_model::SlotKind::Logical {
            database: "shop".into(),
            plugin: "pgoutput".into(),
        },
        active: true,
        restart_lsn: Some(confirmed),
        confirmed_flush_lsn: Some(confirmed),
        has_xmin: false,
        catalog_xmin: None,
        lost: false,
        failover: false,
        synced: false,
    };
    |w| w.wal().slots = Some(vec![slot])
}

#[test]
fn upgrade_convert_needs_a_clean_shutdown() {
    let converting = || upgrade("pg1", Phase::Converting).marked(Files::Prepared);
    assert_eq!(
        converting().stops(Rule::UpgradeConvert),
        Some(StopMode::Fast)
    );
    let step = converting().stopped(ControlState::ShutDown).step();
    assert_eq!(step.to_string(), "start: major upgrade: pg_upgrade");
    let crashed = converting().stopped(ControlState::InProduction);
    assert_eq!(crashed.next_phase(), Some(Phase::Aborted));
    let record = converting().converted().written().expect("a write");
    assert_eq!(
        (record.phase, record.conversion),
        (Phase::Staging, Some(conversion()))
    );
}

#[test]
fn upgrade_stage_gives_way_to_a_failover() {
    let standby = || upgrade("pg2", Phase::Staging);
    let Step::StartJob(job) = standby().because(Rule::UpgradeStage) else {
        panic!("no job");
    };
    assert_eq!(standby().marked(Files::Staged).step(), Step::Wait);
    assert_eq!(standby().failed().step(), Step::Wait);
    assert_eq!(standby().job(job.clone()).step(), Step::Wait);
    let silent = standby().with(|w| {
        w.memory.seal.silence = Some(Silence {
            was_renewed: false,
            leader: "pg1".into(),
            since: NOW,
            is_suspicious: true,
        });
    });
    for world in [silent, standby().free(), upgrade("pg2", Phase::Aborted)] {
        assert_eq!(world.job(job.clone()).step(), Step::CancelJob);
    }
    assert_eq!(
        standby().marked(Files::Staged).free().silence().step(),
        ACQUIRE
    );
}

#[test]
fn upgrade_commit_needs_every_member() {
    assert_eq!(staging(&["pg2"]).because(Rule::UpgradeCommit), Step::Wait);
    assert_eq!(staging(&["pg2"]).keeps("pg3").step(), Step::Wait);
    assert_eq!(
        staging(&["pg2", "pg3"]).marked(Files::Building).step(),
        Step::Wait
    );
    assert_eq!(
        staging(&["pg2", "pg3"]).next_phase(),
        Some(Phase::Committed)
    );
    let paused = staging(&["pg2", "pg3"]).with(|w| w.global.pause = true);
    assert_eq!(paused.next_phase(), Some(Phase::Committed));
}

#[test]
fn upgrade_abort_names_its_cause() {
    let all = || staging(&["pg2", "pg3"]);
    let long_ago = NOW - Duration::from_secs(900);
    let late = |w: &mut World| w.memory.upgrade.converting_since = Some(("u".into(), long_ago));
    let job = Job::Upgrade(UpgradeJob::Undo);
    for (world, cause) in [
        (all().free(), "pg1 has lost the leader lock"),
        (all().failed(), "pg1: no space left"),
        (
            all().with(|w| w.memory.upgrade.converting_since = None),
            "has restarted",
        ),
        (
            all().publish(&["pg3"], UpgradeState::Failed),
            "pg3: a step has failed",
        ),
        (
            all().with(|w| drop(w.cluster.members.pop())),
            "pg3 has left",
        ),
        (
            all().with(|w| w.cluster.members.push(member("pg4"))),
            "pg4 has joined",
        ),
        (staging(&["pg2"]).with(late), "60 s, pg3 has not staged"),
        (
            upgrade("pg1", Phase::Converting).with(late).job(job),
            "has not converted",
        ),
        (
            prepared(&["pg2"]).with(|w| w.memory.upgrade.phase.since = long_ago),
            "pg3 is not prepared",
        ),
        (
            prepared(&[]).stopped(ControlState::InProduction),
            "not running as the primary",
        ),
    ] {
        world.because(Rule::UpgradeAbort);
        let error = world.written().and_then(|record| record.error);
        assert!(
            error.as_ref().is_some_and(|it| it.contains(cause)),
            "{cause}: {error:?}"
        );
    }
}

#[test]
fn upgrade_abort_precedes_the_promotion_of_another_member() {
    for phase in [Phase::Preparing, Phase::Converting, Phase::Staging] {
        for me in ["pg2", "pg4"] {
            assert_eq!(
                upgrade(me, phase).holding().next_phase(),
                Some(Phase::Aborted)
            );
        }
    }
    let step = |phase| upgrade("pg2", phase).holding().marked(Files::Staged).step();
    assert_eq!(step(Phase::Committed), exchange());
    assert_eq!(step(Phase::Aborted), start(UpgradeJob::Undo));
    assert_eq!(
        upgrade("pg2", Phase::Aborted).holding().step(),
        Step::StartJob(Job::Promote)
    );
}

#[test]
fn upgrade_undo_that_fails_holds_up_only_converted_data() {
    let leader = || upgrade("pg1", Phase::Aborted).converted();
    assert_eq!(leader().because(Rule::UpgradeUndo), start(UpgradeJob::Undo));
    assert_eq!(leader().failed().step(), RELEASE);
    let leftover = upgrade("pg1", Phase::Aborted)
        .stopped(ControlState::InProduction)
        .marked(Files::Building)
        .with(|w| w.server.process = Process::SingleUser(POSTMASTER));
    assert_eq!(leftover.step(), start(UpgradeJob::Undo));
    let standby = upgrade("pg2", Phase::Aborted).marked(Files::Undoing);
    assert_eq!(
        standby.holding().failed().step(),
        Step::StartJob(Job::Promote)
    );
}

#[test]
fn upgrade_exchange_continues_whatever_the_store_has() {
    let committed = || upgrade("pg1", Phase::Committed).converted();
    assert_eq!(committed().because(Rule::UpgradeExchange), exchange());
    assert_eq!(committed().failed().step(), RELEASE);
    let late = || {
        upgrade("pg2", Phase::Finished)
            .switched()
            .marked(Files::Staged)
    };
    assert_eq!(late().step(), exchange());
    assert_eq!(
        late()
            .failed()
            .reinitializing()
            .with(|w| {
                w.memory.upgrade.phase.failure =
                    Some((String::new(), NOW - Duration::from_secs(9)));
            })
            .step(),
        start(UpgradeJob::Undo)
    );
    let interrupted = committed().marked(Files::Exchanging).with(|w| {
        (w.server.data_directory, w.cluster.upgrade) = (DataDirectory::Empty, None);
    });
    assert_eq!(interrupted.step(), exchange());
}

#[test]
fn upgrade_switch_keys_precedes_every_start() {
    for me in ["pg1", "pg2"] {
        let world = upgrade(me, Phase::Committed).stopped(ControlState::ShutDown);
        let step = world
            .marked(Files::Exchanged)
            .because(Rule::UpgradeSwitchKeys);
        assert!(matches!(step, Step::Store(StoreStep::SwitchKeys(_))));
    }
}

#[test]
fn upgrade_start_primary_needs_the_lock() {
    let stopped = |phase| upgrade("pg1", phase).stopped(ControlState::ShutDown);
    let exchanged = || {
        stopped(Phase::Committed)
            .marked(Files::Exchanged)
            .switched()
    };
    let undone = || stopped(Phase::Aborted).with(|w| w.memory.upgrade.may_resume = true);
    for world in [
        exchanged(),
        undone(),
        undone().with(|w| w.global.pause = true),
    ] {
        world.because(Rule::UpgradeStartPrimary);
        assert!(world.starts_primary());
    }
    for world in [
        stopped(Phase::Aborted),
        undone().free(),
        undone().sync("pg2", &["pg1"]),
        exchanged().free(),
        exchanged().with(|w| w.server.recovery_signal = true),
        exchanged().with(|w| w.memory.start.failed_at = Some(NOW)),
    ] {
        assert!(!world.starts_primary());
    }
}

fn new_primary() -> World {
    upgrade("pg1", Phase::Committed)
        .marked(Files::Exchanged)
        .switched()
}

#[test]
fn upgrade_complete_is_repeated_until_it_succeeds() {
    let task = spawn(UpgradeTask::Complete {
        from: 15,
        to: 17,
        is_revert: false,
    });
    let after = |result, seconds| {
        let at = NOW - Duration::from_secs(seconds);
        new_primary().with(|w| w.memory.upgrade.phase.completion = Some((result, at)))
    };
    assert_eq!(new_primary().because(Rule::UpgradeComplete), task);
    assert_eq!(after(Err("no stanza".into()), 29).step(), Step::Wait);
    assert_eq!(after(Err("no stanza".into()), 30).step(), task);
    let record = after(Ok(vec!["make a backup".into()]), 0)
        .written()
        .expect("a write");
    assert!(record.archive_ready && record.remaining_work.len() == 1);
}

#[test]
fn upgrade_finish_deletes_nothing_before_all_members_run() {
    let ready = |names: &[&str]| {
        let world = new_primary().record(|record| record.archive_ready = true);
        world.publish(names, UpgradeState::Exchanged)
    };
    assert_eq!(ready(&["pg2"]).step(), Step::Wait);
    assert_eq!(ready(&["pg2", "pg3"]).keeps("pg3").step(), Step::Wait);
    assert_eq!(ready(&["pg2", "pg3"]).next_phase(), Some(Phase::Finished));
    let finished = || {
        upgrade("pg2", Phase::Finished)
            .switched()
            .marked(Files::Exchanged)
    };
    assert_eq!(
        finished().because(Rule::UpgradeFinish),
        spawn(UpgradeTask::CleanUp)
    );
    assert_ne!(
        finished().stopped_standby().step(),
        spawn(UpgradeTask::CleanUp)
    );
}

fn kept(phase: Phase) -> World {
    upgrade("pg3", phase).keeps("pg3").switched()
}

#[test]
fn upgrade_keep_stays_stopped_and_refuses_a_new_copy() {
    let kept = || kept(Phase::Committed).marked(Files::Staged);
    assert_eq!(kept().stops(Rule::UpgradeKeep), Some(StopMode::Fast));
    assert_eq!(kept().stopped_standby().free().step(), Step::Wait);
    assert_eq!(kept().stopped_standby().holding().step(), RELEASE);
    assert_eq!(
        kept().record(|record| record.keep = None).step(),
        exchange()
    );

    let mut driver = Driver::starting(kept().stopped_standby());
    driver.rest();
    let problem = driver.machine.upgrade_problem().map(|(kind, _)| kind);
    assert_eq!(problem, Some(ProblemKind::UpgradeKept));
    let request = OperatorRequest::Reinitialize {
        id: 1,
        force: true,
        from_leader: false,
    };
    let answer = Answer::Busy("major upgrade".into());
    assert!(
        driver
            .step(Event::Operator(request))
            .contains(&Action::Reply { id: 1, answer })
    );
}

#[test]
fn upgrade_revert_waits_until_the_new_version_accepts_no_writes() {
    let undone = || kept(Phase::Reverted).stopped_standby();
    assert_eq!(
        undone().marked(Files::Staged).step(),
        start(UpgradeJob::Undo)
    );
    assert_eq!(undone().free().because(Rule::UpgradeRevert), ACQUIRE);
    let paused = || undone().free().with(|w| w.global.pause = true);
    let early = undone()
        .free()
        .with(|w| w.cluster.lease_holder = Some("pg1".into()));
    for world in [undone(), paused(), early] {
        assert!(matches!(world.step(), Step::WaitUntil(_)));
    }
    assert_eq!(
        paused()
            .publish(&["pg1", "pg2"], UpgradeState::LeftBehind)
            .step(),
        ACQUIRE
    );

    let step = undone().holding().sync("pg1", &["pg2"]).step();
    assert_eq!(
        step.to_string(),
        r#"write /sync {"leader":"pg3","quorum":0,"sync_standby":null}"#
    );
    undone()
        .holding()
        .sync("pg3", &[])
        .because(Rule::UpgradeSwitchKeys);
    let other = upgrade("pg2", Phase::Reverted).keeps("pg3").switched();
    assert_eq!(other.stopped_standby().free().step(), Step::Wait);
}

#[test]
fn upgrade_other_version_stays_stopped_until_reinit() {
    let reverted = || new_primary().record(|record| record.phase = Phase::Reverted);
    assert_eq!(
        reverted().stops(Rule::UpgradeOtherVersion),
        Some(StopMode::Fast)
    );
    assert_eq!(
        reverted().free().stops(Rule::UpgradeOtherVersion),
        Some(StopMode::Immediate)
    );
    assert_eq!(reverted().stopped(ControlState::ShutDown).step(), RELEASE);

    let missed = || upgrade("pg2", Phase::Finished).switched().stopped_standby();
    assert_eq!(missed().because(Rule::UpgradeOtherVersion), Step::Wait);
    let step = missed().reinitializing().step();
    assert!(matches!(
        step,
        Step::StartJob(Job::CreateReplica {
            reinitialize: true,
            ..
        })
    ));
    let marked = upgrade("pg2", Phase::Reverted)
        .stopped_standby()
        .marked(Files::Exchanged);
    assert_eq!(marked.reinitializing().step(), spawn(UpgradeTask::CleanUp));
    // An operator has restored a backup of the old version, and `/initialize` has its identifier.
    let restored = upgrade("pg1", Phase::Finished);
    assert_eq!(restored.step(), World::of("pg1").step());
}

#[test]
fn upgrade_other_version_ends_a_pending_restart() {
    let missed = upgrade("pg2", Phase::Finished).switched();
    let mut driver = Driver::starting(missed.stopped_standby());
    driver.machine.memory.operation = Some(PendingOperation::Restart { timeout: None });
    driver.machine.restart_reply = Some(1);
    driver.rest();
    let answer = Answer::Failed;
    assert!(driver.seen.contains(&Action::Reply { id: 1, answer }));
    assert_eq!(driver.machine.memory.operation, None);
}

#[test]
fn upgrade_unknown_outcome_permits_no_guess() {
    let with_key = |me, text: &str| {
        World::of(me).with(|w| w.cluster.upgrade = Some(UpgradeKey::parse(text, Version(7))))
    };
    let later = |me| with_key(me, r#"{"format":2,"phase":"staging"}"#);
    assert_eq!(later("pg1").step(), World::of("pg1").step());
    assert_eq!(later("pg2").step(), World::of("pg2").step());
    let lost = || World::of("pg2").stopped_standby().marked(Files::Staged);
    let damaged = |w: &mut World| w.server.upgrade = UpgradeFiles::Unreadable("damaged".into());
    for world in [
        later("pg2").free().silence(),
        later("pg2").stopped_standby().marked(Files::Staged),
        lost().with(|w| w.cluster.initialize = Initialize::Absent),
        World::of("pg2").stopped_standby().with(damaged),
    ] {
        assert_eq!(world.because(Rule::UpgradeUnknownOutcome), Step::Wait);
    }
    assert_eq!(later("pg1").converted().step(), RELEASE);
    assert_eq!(lost().step(), start(UpgradeJob::Undo));
    assert_eq!(lost().switched().step(), exchange());
    for text in [r#"{"format":2,"phase":"finished"}"#, "a note"] {
        assert_eq!(with_key("pg2", text).free().silence().step(), ACQUIRE);
    }
}

#[test]
fn converted_data_does_not_start_without_the_store() {
    let world = upgrade("pg1", Phase::Staging).converted().free().with(|w| {
        w.reachable = false;
        w.memory.demotion = Some(Demotion {
            mode: DemotionMode::Offline,
            stopped: true,
            final_wal: None,
            released_at: Some(NOW),
        });
    });
    assert_eq!(world.step(), Step::Wait);
}
