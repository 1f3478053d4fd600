//! Standby clusters.

use std::assert_matches;

use primacy_config::StandbyCluster;
use primacy_model::{ConnUrl, ControlState, Initialize, Role};
use serde_json::json;

use crate::tests::world::{NOW, POSITION, World, held};
use crate::{
    DemotionMode, Job, LocalStep, Remote, RewindState, Rule, Step, StopMode, StopReason, StoreStep,
    Upstream,
};

const REMOTE: &str = "10.0.0.1";

/// This member, in recovery, in a standby cluster that streams from a host.
fn standby(me: &str) -> World {
    World::of(me).with(|w| {
        w.global.standby_cluster = Some(StandbyCluster {
            host: Some(REMOTE.into()),
            primary_slot_name: Some("Site-B".into()),
            ..StandbyCluster::default()
        });
        w.global.use_slots = true;
        w.cluster.members[0].data.role = Some(Role::StandbyLeader);
        if me == "pg1" {
            w.server = World::of("pg2").server;
            w.memory.role = Role::StandbyLeader;
        }
    })
}

/// The lock owner.
fn leading() -> World {
    standby("pg1").with(|w| w.lease = held())
}

fn unlocked(me: &str) -> World {
    standby(me).with(|w| {
        w.cluster.leader = None;
        w.lease = crate::Lease::None;
    })
}

fn target(step: &Step) -> &Upstream {
    match step {
        Step::Local(LocalStep::Follow(upstream))
        | Step::StartJob(Job::Start { upstream } | Job::BootstrapStandbyLeader { upstream }) => {
            upstream
        }
        other => panic!("{other:?}"),
    }
}

fn remote(step: &Step) -> &Remote {
    match target(step) {
        Upstream::Remote(remote) => remote,
        other => panic!("{other:?}"),
    }
}

#[test]
fn follow_upstream_of_a_standby_leader_is_the_remote_primary() {
    let step = leading().because(Rule::FollowUpstream);
    let remote = remote(&step);
    assert_eq!(remote.slot.as_deref(), Some("site_b"));
    let connection = remote.connection.as_ref().expect("a host");
    assert_eq!((&*connection.host, &*connection.port), (REMOTE, "5432"));
}

#[test]
fn standby_cluster_without_a_host_reads_the_archive() {
    let world = leading().with(|w| {
        w.global.standby_cluster = Some(StandbyCluster {
            restore_command: Some("cp /archive/%f %p".into()),
            recovery_min_apply_delay: Some("5min".into()),
            ..StandbyCluster::default()
        });
    });
    let step = world.step();
    assert_eq!(
        remote(&step),
        &Remote {
            connection: None,
            slot: None,
            apply_delay: Some("5min".into())
        }
    );
}

#[test]
fn standby_cluster_leader_is_not_promoted() {
    let world = leading();
    let following = world.step();
    let resting = leading().with(|w| {
        w.memory.follow.configured =
            Some((target(&following).clone(), crate::tests::world::POSTMASTER));
        w.wal().slots = None;
    });
    let decision = resting.decide();
    assert_eq!(decision.step, Step::Wait);
    assert_eq!(
        decision.summary,
        "no action. I am (pg1), the standby leader with the lock"
    );
}

#[test]
fn standby_cluster_members_follow_their_leader() {
    let world = standby("pg2").with(|w| w.memory.follow.configured = None);
    assert!(matches!(target(&world.step()), Upstream::Member { name, .. } if *name == *"pg1"));
    let archive_only = standby("pg2").tags(json!({"nostream": true})).with(|w| {
        w.memory.follow.configured = None;
    });
    assert_eq!(*target(&archive_only.step()), Upstream::Nobody);
}

/// A slot serves one consumer. If a loser of the race used it, the winner could not stream.
#[test]
fn follow_upstream_without_a_standby_leader_uses_no_slot() {
    let world = unlocked("pg2")
        .peers(&[("pg1", Some(POSITION.0)), ("pg3", Some(u64::MAX))])
        .with(|w| w.memory.follow.configured = None);
    assert_eq!(remote(&world.step()).slot, None);
    let paused = world.with(|w| w.global.pause = true);
    assert!(!matches!(
        paused.step(),
        Step::Local(LocalStep::Follow(Upstream::Remote(_)))
    ));
}

#[test]
fn standby_cluster_members_race_for_the_lock() {
    let world = unlocked("pg2").peers(&[("pg3", Some(POSITION.0))]);
    assert_eq!(
        world.step(),
        Step::Store(StoreStep::AcquireLeader { failover: None })
    );
    let behind = unlocked("pg2").peers(&[("pg3", Some(u64::MAX))]);
    assert!(!matches!(
        behind.step(),
        Step::Store(StoreStep::AcquireLeader { .. })
    ));
}

/// The last leader of a demoted cluster may have published WAL that was given up since.
#[test]
fn race_lag_does_not_count_for_a_member_of_a_standby_cluster_that_streams() {
    for streams in [true, false] {
        let mut w = unlocked("pg2").peers(&[("pg3", Some(POSITION.0))]);
        w.cluster.status.optime.0 = POSITION.0 + (1 << 30);
        w.wal().receiver.take_if(|_| !streams);
        let acquires = matches!(w.step(), Step::Store(StoreStep::AcquireLeader { .. }));
        assert_eq!(acquires, streams);
    }
}

#[test]
fn standby_cluster_leader_continues_without_the_lock() {
    for world in [
        standby("pg1").with(|w| w.reachable = false),
        unlocked("pg1").silence(),
    ] {
        let step = world.step();
        assert!(
            !matches!(step, Step::StartJob(Job::Stop { .. })),
            "{step:?}"
        );
    }
}

#[test]
fn standby_cluster_leader_keeps_the_lock_in_a_paused_cluster() {
    let world = leading().with(|w| w.global.pause = true);
    assert!(!matches!(
        world.step(),
        Step::Store(StoreStep::ReleaseLeader { .. })
    ));
}

#[test]
fn standby_cluster_demote_keeps_the_leader_key() {
    let world = World::of("pg1").with(|w| {
        w.global.standby_cluster = standby("pg1").global.standby_cluster;
    });
    let step = world.because(Rule::StandbyClusterDemote);
    let Step::StartJob(Job::Stop {
        mode,
        timeout,
        reason,
        ..
    }) = step
    else {
        panic!("{step:?}");
    };
    assert_eq!((mode, timeout), (StopMode::Fast, None));
    assert_eq!(reason, StopReason::Demotion(DemotionMode::DemoteCluster));
    assert!(!DemotionMode::DemoteCluster.releases());
    let paused = world.with(|w| w.global.pause = true);
    assert_eq!(paused.step(), Step::Wait);
}

/// A primary without the lock must stop immediately.
#[test]
fn follow_demote_a_primary_in_a_standby_cluster() {
    let world = standby("pg2").with(|w| {
        w.server.wal = Some(crate::tests::world::primary_wal());
        w.memory.role = Role::Primary;
    });
    let step = world.step();
    assert_matches!(
        step,
        Step::StartJob(Job::Stop {
            mode: StopMode::Immediate,
            ..
        })
    );
}

#[test]
fn leader_promote_when_a_standby_cluster_becomes_independent() {
    let world = leading().with(|w| {
        w.global.standby_cluster = None;
        w.global.use_slots = false;
    });
    assert_eq!(
        world.because(Rule::LeaderPromote),
        Step::StartJob(Job::Promote)
    );
}

#[test]
fn leader_promote_does_not_wait_for_a_comparison_with_the_remote_primary() {
    let source = super::remote::source(&leading().global).unwrap();
    let world = leading().job(Job::CheckDivergence { source });
    assert_eq!(world.step(), Step::Wait);
    let world = world.with(|w| w.global.standby_cluster = None);
    assert_eq!(world.because(Rule::LeaderPromote), Step::CancelJob);
}

#[test]
fn start_replica_behind_the_remote_primary() {
    let world = leading().stopped(ControlState::ShutDown).with(|w| {
        w.memory.divergence.set(RewindState::NotNeeded);
    });
    assert_eq!(
        remote(&world.because(Rule::StartReplica)).slot.as_deref(),
        Some("site_b")
    );
}

#[test]
fn divergence_compare_with_the_remote_primary() {
    for me in ["pg1", "pg2"] {
        let stopped = || {
            let world = if me == "pg1" { leading() } else { standby(me) };
            world.stopped(ControlState::ShutDown)
        };
        let checked = stopped().step();
        let Step::StartJob(Job::CheckDivergence { source }) = &checked else {
            panic!("{checked:?}");
        };
        assert_eq!(source.connection.host, REMOTE);
        let rewound = stopped()
            .with(|w| w.memory.divergence.set(RewindState::Needed))
            .step();
        let Step::StartJob(Job::Rewind {
            source,
            checkpoint_confirmed,
        }) = rewound
        else {
            panic!("{rewound:?}");
        };
        assert_eq!(source.connection.host, REMOTE);
        assert!(!checkpoint_confirmed, "nobody publishes it");
    }
}

#[test]
fn divergence_compare_before_a_former_primary_connects() {
    let former = |world: World, is_paused| {
        world.with(|w| {
            w.memory.divergence.set_former_primary();
            w.global.pause = is_paused;
        })
    };
    for is_paused in [false, true] {
        let step = former(leading(), is_paused).step();
        assert_eq!(remote(&step).connection, None);
        let step = former(standby("pg2"), is_paused).step();
        assert_eq!(*target(&step), Upstream::Nobody);
        let mut idle = former(leading(), is_paused).with(|w| w.wal().receiver = None);
        let upstream = target(&idle.step()).clone();
        idle.memory.follow.configured = idle.server.process.postmaster().map(|it| (upstream, it));
        assert_matches!(idle.step(), Step::StartJob(Job::CheckDivergence { .. }));
    }
    // Without a server to compare with, the member would wait for ever.
    let archive_only = former(standby("pg2"), false).with(|w| {
        w.global.standby_cluster = Some(StandbyCluster::default());
        w.memory.follow.configured = None;
    });
    assert_matches!(target(&archive_only.step()), Upstream::Member { .. });
}

#[test]
fn divergence_unrepairable_in_a_standby_cluster() {
    let world = standby("pg2").stopped(ControlState::ShutDown).with(|w| {
        w.local.use_pg_rewind = false;
        w.local.remove_on_divergence = true;
        w.memory.divergence.set(RewindState::Needed);
    });
    assert!(!matches!(
        world.step(),
        Step::StartJob(Job::CreateReplica { .. })
    ));
}

/// While two sites swap roles, the remote server is also a standby, so no comparison is possible.
#[test]
fn divergence_start_first_if_the_remote_server_is_not_a_primary() {
    let world = leading().stopped(ControlState::ShutDown).with(|w| {
        w.memory.divergence.set(RewindState::Check {
            undecided: Some((NOW, 1)),
        });
    });
    remote(&world.because(Rule::StartReplica));
}

#[test]
fn bootstrap_without_source_uses_the_methods_of_the_standby_cluster() {
    let empty = |methods: &[&str]| {
        unlocked("pg2").stopped(ControlState::Unknown).with(|w| {
            w.server.data_directory = primacy_model::DataDirectory::Empty;
            w.server.control = None;
            w.cluster.initialize = Initialize::Done(crate::tests::world::system());
            w.local.methods_without_source = ["archive".to_owned()].into();
            w.local.replica_methods = vec!["archive".into()];
            let section = w.global.standby_cluster.as_mut().expect("configured");
            section.create_replica_methods = methods.iter().map(|name| (*name).into()).collect();
        })
    };
    assert!(matches!(
        empty(&["archive"]).because(Rule::BootstrapWithoutSource),
        Step::StartJob(Job::CreateReplica { source: None, .. })
    ));
    assert_eq!(empty(&[]).step(), Step::Wait);
}

#[test]
fn bootstrap_copy_in_a_standby_cluster() {
    let world = standby("pg2").stopped(ControlState::Unknown).with(|w| {
        w.server.data_directory = primacy_model::DataDirectory::Empty;
    });
    let step = world.because(Rule::BootstrapCopy);
    let Step::StartJob(Job::CreateReplica {
        source: Some(source),
        ..
    }) = step
    else {
        panic!("{step:?}");
    };
    let leader = ConnUrl::parse("postgres://pg1:5432/postgres").expect("a URL");
    assert_eq!(source.connection, leader.into());
}

#[test]
fn sync_off_in_a_standby_cluster_spares_only_a_switch_of_sites() {
    for (primary, config, was_cleared, deletes) in [
        ("pg2", json!({"ttl": 30}), false, true),
        ("pg1", json!({"ttl": 30}), false, true),
        ("pg2", json!({"ttl": 30}), true, true),
        ("pg1", json!({"ttl": 30}), true, false),
        ("pg2", json!({"site_switchover": {}}), false, false),
    ] {
        let mut w = leading().sync(primary, &["pg3"]);
        w.global.synchronous_mode = primacy_config::SynchronousMode::Off;
        w.global.use_slots = false;
        w.memory.link.was_sync_cleared = was_cleared;
        w.cluster.config = Some(primacy_model::DynamicConfig {
            value: serde_json::from_value(config).unwrap(),
            version: primacy_model::Version(1),
        });
        let upstream = target(&w.step()).clone();
        w.memory.follow.configured = w.server.process.postmaster().map(|it| (upstream, it));
        let step = w.step();
        assert_eq!(
            matches!(step, Step::Store(StoreStep::DeleteSync(_))),
            deletes,
            "{primary} {was_cleared}: {step:?}"
        );
    }
}

#[test]
fn history_write_forgets_the_timelines_of_a_finished_test() {
    for (end, streams, clears) in [(1, true, true), (1, false, false), (u32::MAX, true, false)] {
        let mut w = leading();
        w.global.use_slots = false;
        let timeline = w.wal().timeline_in_use().unwrap();
        w.cluster.history =
            primacy_model::History::from_json(&format!(r#"[[{timeline},{end},"r","t","pg1"]]"#));
        if !streams {
            w.wal().receiver.as_mut().unwrap().status = "waiting".into();
        }
        let upstream = target(&w.step()).clone();
        w.memory.follow.configured = w.server.process.postmaster().map(|it| (upstream, it));
        let clear = Step::Local(LocalStep::WriteHistory(primacy_model::Timeline(1)));
        assert_eq!(w.step() == clear, clears, "{end} {streams}");
    }
}

/// An agent that starts assumes a seal if `/sync` names its member.
#[test]
fn seal_end_in_a_demoted_site_lets_each_member_stream() {
    for world in [leading(), standby("pg2"), unlocked("pg2")] {
        let world = world.sync("pg3", &["pg1", "pg2"]).with(|w| {
            w.global.synchronous_mode = primacy_config::SynchronousMode::Off;
            w.memory.seal.promise = Some(crate::seal::Seal {
                version: w.cluster.sync.version.unwrap(),
                since: NOW,
                leader: w.cluster.leader_name().cloned(),
                is_effective: false,
                has_copied: false,
            });
        });
        let sync = world.cluster.sync.clone();
        assert_eq!(world.step(), Step::Store(StoreStep::TouchSync(sync)));
    }
}
