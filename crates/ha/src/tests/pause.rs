//! Maintenance.

use std::assert_matches;

use primacy_model::{
    ControlState, DataDirectory, History, Initialize, Lsn, Readiness, ReplicationSlot, Role,
    ScheduledAt, SlotKind, State, SystemIdentifier, Timeline, Version,
};

use crate::tests::world::{NOW, POSITION, World, held, leader};
use crate::{
    Demotion, DemotionMode, Job, Lease, LocalStep, PendingOperation, RewindState, Rule, Shutdown,
    SlotChange, Step, StoreStep, Upstream,
};

fn paused(world: World) -> World {
    world.with(|w| w.global.pause = true)
}

#[test]
fn follow_paused_second_primary_continues() {
    let world = paused(World::of("pg1").with(|w| {
        w.cluster.leader = Some(leader("pg2"));
        w.lease = Lease::None;
    }));
    let decision = world.decide();
    assert_eq!(decision.step, Step::Wait);
    assert_eq!(
        decision.summary,
        "PAUSE: continue to run as primary without lock"
    );
}

#[test]
fn leader_paused_releases_the_lock_unless_it_was_chosen() {
    let owner = || {
        paused(World::of("pg2").with(|w| {
            w.cluster.leader = Some(leader("pg2"));
            w.lease = held();
        }))
    };
    assert_eq!(
        owner().because(Rule::LeaderPaused),
        Step::Store(StoreStep::ReleaseLeader { optime: None })
    );
    let chosen = owner().failover(None, Some("pg2"));
    assert!(matches!(chosen.step(), Step::StartJob(crate::Job::Promote)));
}

#[test]
fn leader_paused_keeps_the_lock_during_a_promotion() {
    let owner = || {
        paused(World::of("pg2").with(|w| {
            w.cluster.leader = Some(leader("pg2"));
            w.lease = held();
        }))
    };
    // The server hangs during a promotion that the previous agent requested.
    let silent = owner().with(|w| {
        w.server.wal = None;
        w.server.recovery_signal = true;
    });
    let asked = owner().with(|w| w.memory.role = Role::Promoted);
    for world in [silent, asked] {
        let step = world.step();
        assert_matches!(step, Step::WaitUntil(_));
    }
}

#[test]
fn switchover_other_chosen_in_a_paused_cluster() {
    let chosen = paused(World::unlocked("pg2").failover(Some("pg1"), Some("pg2")));
    let step = chosen.step();
    assert_eq!(
        step,
        Step::Store(StoreStep::AcquireLeader {
            failover: Some((Version(9), r#"{"member":"pg2"}"#.into()))
        })
    );
    let other = paused(World::unlocked("pg3").failover(Some("pg1"), Some("pg2")));
    assert!(!matches!(
        other.because(Rule::SwitchoverOtherChosen),
        Step::Store(StoreStep::AcquireLeader { .. })
    ));
}

#[test]
fn replay_is_not_resumed() {
    let world = paused(World::of("pg2").with(|w| w.wal().replay_paused = true));
    assert_eq!(world.step(), Step::Wait);
}

fn takes_the_lock(step: &Step) -> bool {
    matches!(step, Step::Store(StoreStep::AcquireLeader { .. }))
}

fn starts(step: &Step) -> bool {
    matches!(
        step,
        Step::StartJob(
            Job::Start { .. }
                | Job::StartPrimary { .. }
                | Job::CrashRecovery
                | Job::CheckDivergence { .. }
        )
    )
}

#[test]
fn data_missing_stays_missing_in_a_paused_cluster() {
    let world = paused(World::of("pg2").stopped(ControlState::ShutDown).with(|w| {
        w.server.data_directory = DataDirectory::Empty;
        w.server.control = None;
    }));
    assert_eq!(world.step(), Step::Wait);
}

#[test]
fn data_system_identifier_is_tolerated_in_a_paused_cluster() {
    let foreign = |me: &str| {
        paused(World::of(me).with(|w| {
            let other = SystemIdentifier::parse("7710395762296180000").expect("an identifier");
            w.cluster.initialize = Initialize::Done(other);
        }))
    };
    assert_eq!(
        foreign("pg1").because(Rule::DataSystemIdentifier),
        Step::Store(StoreStep::ReleaseLeader { optime: None })
    );
    assert_eq!(
        foreign("pg2").because(Rule::DataSystemIdentifier),
        Step::Wait
    );
    let unlocked = foreign("pg1").with(|w| {
        w.cluster.leader = None;
        w.lease = Lease::None;
    });
    let step = unlocked.step();
    assert!(!takes_the_lock(&step), "row 4: {step:?}");
}

#[test]
fn pause_stopped_releases_the_lock() {
    let owner = paused(World::of("pg1").stopped(ControlState::ShutDown));
    assert_eq!(
        owner.because(Rule::PauseStopped),
        Step::Store(StoreStep::ReleaseLeader { optime: None })
    );
    for rewind in [
        RewindState::Initial,
        RewindState::NotNeeded,
        RewindState::Failed,
        RewindState::Check { undecided: None },
    ] {
        let other = paused(
            World::of("pg2")
                .stopped(ControlState::ShutDownInRecovery)
                .with(|w| w.memory.divergence.set(rewind)),
        );
        assert_eq!(other.because(Rule::PauseStopped), Step::Wait, "{rewind:?}");
    }
}

#[test]
fn pause_stopped_by_agent_is_started_again() {
    let stopped = || {
        paused(World::of("pg1").stopped(ControlState::ShutDown).with(|w| {
            w.cluster.leader = Some(leader("pg2"));
            w.cluster.members[1].data.role = Some(Role::Primary);
            w.lease = Lease::None;
            w.memory.role = Role::Demoted;
        }))
    };
    assert_eq!(stopped().because(Rule::PauseStopped), Step::Wait);
    let handed_over = stopped().with(|w| {
        w.memory.demotion = Some(Demotion {
            mode: DemotionMode::Graceful,
            stopped: true,
            final_wal: Some(crate::tests::world::final_wal(POSITION)),
            released_at: Some(NOW),
        });
    });
    assert!(starts(&handed_over.because(Rule::PauseStoppedByAgent)));
    for rewind in [
        RewindState::Succeeded,
        RewindState::Needed,
        RewindState::Check { undecided: None },
    ] {
        let step = stopped()
            .with(|w| w.memory.divergence.set(rewind))
            .because(Rule::PauseStoppedByAgent);
        let acts = starts(&step) || matches!(step, Step::StartJob(Job::Rewind { .. }));
        assert!(acts, "{rewind:?}: {step:?}");
    }
    // A start that fails is not tried again at once.
    let failed = handed_over.with(|w| w.memory.start.failed_at = Some(NOW));
    assert!(matches!(
        failed.because(Rule::StartFailed),
        Step::WaitUntil(_)
    ));
}

#[test]
fn start_timeout_does_not_apply_in_a_paused_cluster() {
    let world = paused(World::of("pg1").with(|w| {
        w.server.wal = None;
        w.server.readiness = Readiness::Rejecting;
        w.memory.state = State::Starting;
        w.memory.start.since = Some(NOW - 10 * w.global.primary_start_timeout);
    }));
    assert_eq!(world.silence().step(), Step::Wait);
}

#[test]
fn leader_paused_does_not_apply_to_a_standby_leader() {
    let world = paused(World::of("pg2").with(|w| {
        w.cluster.leader = Some(leader("pg2"));
        w.lease = held();
        w.memory.role = Role::StandbyLeader;
        let section = serde_json::json!({"standby_cluster": {"host": "10.0.0.9"}});
        let (global, _) = primacy_config::GlobalConfig::from_dynamic(
            section.as_object().expect("an object"),
            primacy_config::TimingLimits::PATRONI,
        );
        w.global.standby_cluster = global.standby_cluster;
    }));
    let step = world.step();
    assert!(
        !matches!(
            step,
            Step::Store(StoreStep::ReleaseLeader { .. }) | Step::StartJob(_)
        ),
        "{step:?}"
    );
}

#[test]
fn follow_upstream_in_a_paused_cluster() {
    let unlocked = paused(World::unlocked("pg2"));
    assert_eq!(unlocked.step(), Step::Wait);
    let moved = paused(World::of("pg2").with(|w| {
        w.cluster.leader = Some(leader("pg3"));
        w.cluster.members[2].data.role = Some(Role::Primary);
    }));
    assert!(matches!(
        moved.step(),
        Step::Local(LocalStep::Follow(Upstream::Member { name, .. })) if name == *"pg3"
    ));
}

#[test]
fn switchover_chosen_in_a_paused_cluster() {
    let chosen = || paused(World::unlocked("pg2").failover(Some("pg1"), Some("pg2")));
    assert!(takes_the_lock(&chosen().because(Rule::SwitchoverChosen)));
    let tagged = chosen().tags(serde_json::json!({"nofailover": true}));
    assert!(!takes_the_lock(&tagged.because(Rule::RacePaused)));
    let later = chosen().with(|w| {
        let request = w.cluster.failover.as_mut().expect("a request");
        request.scheduled_at = Some(ScheduledAt::Unusable("later".into()));
    });
    assert!(!takes_the_lock(&later.because(Rule::RacePaused)));
}

#[test]
fn race_paused_primary_takes_the_free_lock() {
    assert!(takes_the_lock(&paused(World::unlocked("pg1")).step()));
    let fresh = paused(World::unlocked("pg1").with(|w| w.cluster.initialize = Initialize::Absent));
    assert!(takes_the_lock(&fresh.step()));
}

#[test]
fn race_old_primary_leads_in_a_paused_cluster_only_if_chosen() {
    let stale = || {
        paused(World::unlocked("pg1").with(|w| {
            w.cluster.history = History::from_json(r#"[[1,5,"r","t","pg2"]]"#);
        }))
    };
    assert_eq!(stale().because(Rule::RaceOldPrimary), Step::Wait);
    let chosen = stale().failover(None, Some("pg1"));
    assert!(takes_the_lock(&chosen.because(Rule::SwitchoverChosen)));
}

#[test]
fn race_replaced_primary_leads_in_a_paused_cluster_only_if_chosen() {
    let before = || paused(World::unlocked("pg1").sync("pg2", &[]));
    assert_eq!(before().because(Rule::RaceReplacedPrimary), Step::Wait);
    let chosen = before().failover(None, Some("pg1"));
    assert!(takes_the_lock(&chosen.because(Rule::SwitchoverChosen)));
    let promoted_by_hand = before().with(|w| w.wal().timeline = Some(Timeline(2)));
    assert!(takes_the_lock(&promoted_by_hand.step()));
}

/// `/sync` names the leader by the `name` that it had before its agent was restarted.
#[test]
fn a_renamed_leader_keeps_its_role() {
    let renamed = |quorum: u32| {
        let world = World::unlocked("pg1").sync("old", &["pg2", "pg3"]);
        paused(world.with(|w| w.cluster.sync.quorum = quorum))
    };
    let old = || {
        let mut member = crate::tests::world::member("pg1");
        member.name = "old".into();
        member
    };
    assert_eq!(renamed(0).because(Rule::RaceReplacedPrimary), Step::Wait);
    for quorum in [0, 1] {
        let seen = renamed(quorum).with(|w| {
            w.last_healthy.as_mut().expect("a view").members.push(old());
        });
        assert!(takes_the_lock(&seen.step()), "its address is the same");
    }
    let followed = |quorum, names: &[(&str, &str)]| renamed(quorum).names("", names);
    let [one, two] = [&[("pg2", "sync")][..], &[("PG2", "sync"), ("pg3", "sync")]];
    assert!(takes_the_lock(&followed(0, one).step()));
    assert!(!takes_the_lock(&followed(1, one).step()));
    assert!(takes_the_lock(&followed(1, two).step()));
    assert!(!takes_the_lock(&followed(0, &[("pg4", "async")]).step()));
    let other_member = followed(1, two).with(|w| {
        let mut other = old();
        other.data.conn_url = Some("postgres://elsewhere:5432/postgres".into());
        w.cluster.members.push(other);
    });
    assert!(!takes_the_lock(&other_member.step()));
}

#[test]
fn race_paused_replicas_do_not_race() {
    let world = paused(World::unlocked("pg2")).peers(&[("pg3", Some(1))]);
    assert!(!takes_the_lock(&world.because(Rule::RacePaused)));
}

#[test]
fn switchover_no_candidate_in_a_paused_cluster() {
    let world = paused(World::unlocked("pg2").failover(Some("pg1"), None));
    assert!(!takes_the_lock(&world.because(Rule::SwitchoverNoCandidate)));
}

#[test]
fn switchover_invalid_in_a_paused_cluster() {
    let asked = || paused(World::of("pg1").failover(Some("pg1"), Some("pg2")));
    let step = asked().peers(&[("pg2", Some(POSITION.0))]).step();
    assert_matches!(step, Step::StartJob(Job::Stop { .. }));
    let scheduled = asked().with(|w| {
        let request = w.cluster.failover.as_mut().expect("a request");
        request.scheduled_at = Some(ScheduledAt::parse(
            "1970-01-01T00:00:00+00:00",
            &jiff::tz::TimeZone::UTC,
        ));
    });
    assert_eq!(scheduled.step(), Step::Wait);
}

#[test]
fn slots_change_drops_nothing_in_a_paused_cluster() {
    let world = |pause: bool| {
        World::of("pg1").with(|w| {
            w.global.use_slots = true;
            w.global.pause = pause;
            w.wal().slots = Some(vec![ReplicationSlot {
                name: "stray".into(),
                kind: SlotKind::Physical,
                active: false,
                restart_lsn: Some(Lsn(1)),
                confirmed_flush_lsn: None,
                has_xmin: false,
                catalog_xmin: None,
                lost: false,
                failover: false,
                synced: false,
            }]);
        })
    };
    let drops = |step: Step| match step {
        Step::Local(LocalStep::ChangeSlots(changes)) => changes
            .iter()
            .any(|change| matches!(change, SlotChange::Drop { name } if name == "stray")),
        _ => false,
    };
    assert!(drops(world(false).step()));
    assert!(!drops(world(true).step()));
}

#[test]
fn operator_restart_keeps_a_paused_primary() {
    let asked = |world: World| {
        paused(world.with(|w| {
            w.cluster.leader = Some(leader("pg2"));
            w.lease = Lease::None;
            w.memory.operation = Some(PendingOperation::Restart { timeout: None });
        }))
    };
    let as_primary =
        |step: &Step| matches!(step, Step::StartJob(Job::Restart { upstream: None, .. }));
    assert!(as_primary(&asked(World::of("pg1")).step()));
    let stopped = || asked(World::of("pg1").stopped(ControlState::ShutDown));
    assert!(!as_primary(&stopped().step()), "another member leads");
    let alone = || stopped().with(|w| w.cluster.leader = None);
    assert!(as_primary(&alone().step()));
    let stopped = alone;
    let standby = stopped().with(|w| w.server.recovery_signal = true);
    assert!(!as_primary(&standby.step()));
    let replaced = stopped().with(|w| {
        w.cluster.history = History::from_json(r#"[[1,100,"r","t","pg2"]]"#);
    });
    assert!(!as_primary(&replaced.step()), "another member led");
    let unpublished = stopped().with(|w| {
        w.last_healthy.as_mut().unwrap().leader = Some(leader("pg2"));
    });
    assert!(!as_primary(&unpublished.step()), "pg2 has held the lock");
    let unpublished = stopped().with(|w| w.cluster.sync.leader = Some("pg2".into()));
    assert!(!as_primary(&unpublished.step()), "pg2 has written /sync");
    let demoted = stopped().with(|w| {
        w.memory.demotion = Some(Demotion {
            mode: DemotionMode::Offline,
            stopped: true,
            final_wal: None,
            released_at: Some(crate::tests::world::NOW),
        });
    });
    assert!(!as_primary(&demoted.step()));
}

#[test]
fn operator_reinitialize_in_a_paused_cluster() {
    let asked = |change: fn(&mut World)| {
        paused(
            World::of("pg2")
                .stopped(ControlState::ShutDownInRecovery)
                .with(|w| {
                    w.memory.operation = Some(PendingOperation::Reinitialize {
                        from_leader: false,
                        force: false,
                    });
                    change(w);
                }),
        )
    };
    let copies = |step: &Step| matches!(step, Step::StartJob(Job::CreateReplica { .. }));
    assert!(copies(&asked(|_| ()).step()));
    assert!(copies(
        &asked(|w| w.server.data_directory = DataDirectory::Empty).step()
    ));
    assert!(
        copies(&asked(|w| w.server.system_identifier = None).step()),
        "needs to be reinitialized"
    );
    let foreign = asked(|w| {
        w.server.data_directory = DataDirectory::Foreign("holds photographs".into());
        w.server.major_version = None;
    });
    assert_eq!(foreign.because(Rule::DataNotPostgresql), Step::Wait);
    for damaged in [DataDirectory::Foreign, DataDirectory::Unreadable] {
        let mut world = asked(|w| w.server.major_version = Some(17));
        world.server.data_directory = damaged("no usable control file".into());
        assert!(copies(&world.step()));
    }
    let copied = paused(
        World::of("pg2")
            .stopped(ControlState::InProduction)
            .with(|w| {
                w.server.backup_label = true;
                w.memory.start.copied = true;
                w.memory.divergence.set(RewindState::NotNeeded);
            }),
    );
    assert!(starts(&copied.because(Rule::PauseStoppedByAgent)));
}

#[test]
fn pause_shutdown_leaves_the_server_running() {
    let ending = || {
        paused(World::of("pg1").with(|w| {
            w.memory.shutdown = Some(Shutdown {
                since: NOW,
                has_stopped: false,
                final_wal: None,
                stop_failed: false,
                leave_server: None,
            });
        }))
    };
    assert!(matches!(
        ending().because(Rule::PauseShutdown),
        Step::Exit(exit) if exit.code == 0
    ));
    let busy = ending().job(Job::Restart {
        upstream: None,
        timeout: std::time::Duration::from_secs(60),
    });
    assert_eq!(busy.because(Rule::AgentShutdown), Step::CancelJob);
}
