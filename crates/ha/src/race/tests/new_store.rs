//! The store is new, was emptied, or is not the one that the cluster used.

use std::time::Duration;

use primacy_model::{
    Cluster, ControlState, DataDirectory, Initialize, Role, Status, SyncState, SystemIdentifier,
    Version,
};

use crate::tests::world::{NOW, World, system};
use crate::{InitializePrecondition, Job, Rule, Step, StoreStep, Upstream};

const TTL: Duration = Duration::from_secs(30);

/// The agent of this member sees a free lock since `age`, and nothing but member keys.
fn emptied(me: &str, age: Duration) -> World {
    World::unlocked(me).silence().with(|w| {
        let members = std::mem::take(&mut w.cluster.members);
        w.cluster = Cluster {
            members,
            ..Cluster::default()
        };
        w.last_healthy = Some(w.cluster.clone());
        w.memory.race.unlocked_since = Some(NOW - age);
    })
}

fn initialized(world: World) -> World {
    world.with(|w| w.cluster.initialize = Initialize::Done(system()))
}

fn paused(world: World) -> World {
    world.with(|w| w.global.pause = true)
}

fn configured(world: World) -> World {
    world.with(|w| w.cluster.config = World::of("pg1").cluster.config)
}

fn acquires(world: &World) -> bool {
    matches!(world.step(), Step::Store(StoreStep::AcquireLeader { .. }))
}

fn initializes(world: &World) -> bool {
    matches!(
        world.step(),
        Step::Store(StoreStep::WriteInitialize {
            over: InitializePrecondition::Absent,
            ..
        })
    )
}

#[test]
fn new_store_standby_never_leads_by_itself() {
    for joined in [false, true] {
        let standby = || configured(emptied("pg2", 9 * TTL)).with(|w| w.memory.joined = joined);
        for world in [standby(), initialized(standby()), paused(standby())] {
            let decision = world.decide();
            assert_eq!(decision.step, Step::Wait);
            let advice = "First check that `scope`, `namespace`, and the store's hosts are those of the other members: otherwise a \
                          failover creates a second primary. Then start the agent of the last primary. If that server is lost, run \
                          `primacy failover --candidate pg2`";
            assert!(
                decision
                    .log_lines
                    .iter()
                    .any(|(_, text)| text.contains(advice))
            );
        }
        for state in [
            ControlState::ShutDownInRecovery,
            ControlState::InArchiveRecovery,
        ] {
            let upstream = Upstream::Nobody;
            let stopped = standby().stopped(state);
            assert_eq!(stopped.step(), Step::StartJob(Job::Start { upstream }));
        }
    }
}

#[test]
fn new_store_standby_can_be_chosen() {
    let chosen = || {
        let world = emptied("pg2", Duration::ZERO).failover(None, Some("pg2"));
        world.with(|w| w.memory.race.is_operator_candidate = true)
    };
    assert!(initializes(&chosen()));
    assert!(acquires(&initialized(chosen())));
    assert!(acquires(&paused(chosen())));
}

#[test]
fn a_running_primary_leads_at_once() {
    for joined in [false, true] {
        let primary = || emptied("pg1", Duration::ZERO).with(|w| w.memory.joined = joined);
        assert!(initializes(&primary()));
        assert!(acquires(&initialized(primary())));
        assert!(acquires(&paused(primary())));
    }
}

/// Another member may still run as the primary.
#[test]
fn new_store_wait_of_a_stopped_primary() {
    let former = |age| emptied("pg2", age).with(|w| w.memory.divergence.set_former_primary());
    let early = TTL - Duration::from_millis(400);
    assert!(initializes(&former(early)), "no new cluster is created");
    let waiting = initialized(former(early));
    let end = NOW + Duration::from_millis(400);
    assert_eq!(waiting.because(Rule::NewStoreWait), Step::WaitUntil(end));
    assert!(acquires(&configured(initialized(former(TTL)))));
    let standby_cluster = |age| {
        configured(initialized(emptied("pg2", age)))
            .with(|w| w.global.standby_cluster = Some(Default::default()))
    };
    assert!(!acquires(&standby_cluster(early)));
    assert!(acquires(&standby_cluster(TTL)));
    let renamed = |world: World| world.with(|w| w.memory.race.has_new_scope = true);
    assert!(acquires(&renamed(standby_cluster(early))));
    assert!(!acquires(&renamed(configured(initialized(former(early))))));
}

#[test]
fn new_store_wait_of_data_that_ran_without_an_agent() {
    let handed_over =
        |age| initialized(emptied("pg2", age)).with(|w| w.memory.race.is_handed_over = true);
    let former =
        |age| configured(handed_over(age)).with(|w| w.memory.divergence.set_former_primary());
    let loop_wait = former(TTL).global.loop_wait;
    assert!(!acquires(&former(loop_wait / 2)));
    assert!(acquires(&former(loop_wait)));
    assert!(!acquires(&configured(handed_over(TTL))), "a standby's data");
    let standby_cluster =
        former(loop_wait).with(|w| w.global.standby_cluster = Some(Default::default()));
    assert!(!acquires(&standby_cluster));
}

/// With what a leader leaves in the store, the rules of the leader race decide.
#[test]
fn a_store_that_had_a_leader_is_not_new() {
    let traces: [fn(&mut Cluster); 3] = [
        |cluster| {
            cluster.status = Status {
                optime: primacy_model::Lsn(1),
                ..Status::default()
            }
        },
        |cluster| cluster.history = Some(Default::default()),
        |cluster| {
            cluster.sync = SyncState {
                leader: Some("pg1".into()),
                ..SyncState::default()
            }
        },
    ];
    for trace in traces {
        let world = || emptied("pg2", Duration::ZERO).with(|w| trace(&mut w.cluster));
        assert!(acquires(&initialized(world())));
        assert_eq!(world().step(), Step::Wait, "/initialize was deleted");
    }
}

#[test]
fn bootstrap_existing_cluster_prevents_a_new_one() {
    let empty = |role| {
        emptied("pg1", 9 * TTL).with(|w| {
            w.server = Default::default();
            w.server.data_directory = DataDirectory::Empty;
            w.cluster.members.truncate(2);
            w.cluster.members[1].data.role = Some(role);
        })
    };
    assert_eq!(
        empty(Role::Replica).because(Rule::BootstrapExistingCluster),
        Step::Wait
    );
    assert_eq!(
        empty(Role::Uninitialized).step(),
        Step::Store(StoreStep::ClaimInitialize)
    );
}

/// Without `/config`, `resume` would say that the cluster is not paused.
#[test]
fn data_repair_keys_without_a_leader() {
    let remembering = |age| {
        let stopped = emptied("pg2", age).stopped(ControlState::ShutDownInRecovery);
        [emptied("pg2", age), stopped]
    };
    for world in remembering(TTL).into_iter().map(paused) {
        assert_eq!(
            world.because(Rule::DataRepairKeys),
            Step::Store(StoreStep::WriteConfig(None))
        );
        assert_eq!(configured(world).step(), Step::Wait);
    }
    assert_eq!(
        emptied("pg2", TTL).step(),
        Step::Store(StoreStep::WriteConfig(None))
    );
    for world in remembering(TTL - Duration::from_secs(1)) {
        assert_eq!(paused(world).step(), Step::Wait, "a leader's is newer");
    }
    let foreign = paused(emptied("pg2", TTL)).with(|w| {
        let other = SystemIdentifier::parse("7710395762296189999").expect("an identifier");
        w.cluster.initialize = Initialize::Done(other);
    });
    assert_eq!(foreign.step(), Step::Wait);
}

fn recovered(world: World) -> World {
    world
        .sync("pg1", &["pg2"])
        .silence()
        .with(|w| w.cluster.sync.is_recovered = true)
}

#[test]
fn race_recovered_store_leaves_the_lock_only_to_a_running_primary() {
    let clears_mark = |world: World| matches!(world.step(), Step::Store(StoreStep::WriteSync(it)) if !it.is_recovered);
    let stopped = || recovered(World::of("pg1").stopped(ControlState::InProduction));
    assert_eq!(
        stopped().because(Rule::RaceRecoveredStore),
        Step::Store(StoreStep::ReleaseLeader { optime: None })
    );
    assert!(clears_mark(recovered(World::of("pg1"))));
    let asynchronous = |world: World| {
        world.with(|w| {
            (w.cluster.sync.is_recovered, w.cluster.sync.version) = (true, Some(Version(1)))
        })
    };
    assert!(clears_mark(asynchronous(World::of("pg1"))));
    assert_eq!(
        asynchronous(World::of("pg1").stopped(ControlState::InProduction)).step(),
        Step::Store(StoreStep::ReleaseLeader { optime: None })
    );
    // An earlier race does not count. The operator's candidate keeps its lock, whichever version `/sync` has by now.
    let releases = |has_raced| {
        let world = stopped().with(|w| {
            w.memory.race.sync_version = Some(Version(0));
            w.memory.race.has_raced_on_invalid_records = has_raced;
        });
        world.step() == Step::Store(StoreStep::ReleaseLeader { optime: None })
    };
    assert!(releases(false));
    assert!(!releases(true));
}

#[test]
fn race_recovered_store_keeps_no_outdated_standby_eligible() {
    use primacy_config::SynchronousMode::{On, Quorum};
    let candidate = |name| {
        World::unlocked(name).with(|w| {
            w.cluster.leader = Some(crate::tests::world::leader(name));
            w.lease = World::of("pg1").lease;
            w.memory.race.has_raced_on_invalid_records = true;
        })
    };
    for mode in [On, Quorum] {
        for (me, world) in [
            ("pg1", World::of("pg1")),
            ("pg2", candidate("pg2")),
            ("pg3", candidate("pg3")),
        ] {
            let step = recovered(world)
                .with(|w| w.global.synchronous_mode = mode)
                .step();
            let Step::Store(StoreStep::WriteSync(sync)) = step else {
                panic!("{me} in {mode:?}: {step:?}");
            };
            assert!(sync.has_leader(me) && !sync.is_recovered, "{me}: {sync:?}");
            assert!(sync.standbys.is_empty(), "{me}: {sync:?}");
        }
    }
}

#[test]
fn race_recovered_store_promotes_only_the_candidate_of_a_failover() {
    let alone = |mode| {
        recovered(World::unlocked("pg2")).with(|w| {
            w.cluster.members.retain(|it| it.name.as_str() == "pg2");
            w.memory.race.unlocked_since = Some(NOW - 2 * TTL);
            w.global.synchronous_mode = mode;
        })
    };
    for mode in [
        primacy_config::SynchronousMode::On,
        primacy_config::SynchronousMode::Off,
    ] {
        assert_eq!(alone(mode).because(Rule::RaceRecoveredStore), Step::Wait);
        assert!(acquires(
            &alone(mode).with(|w| w.memory.race.is_operator_candidate = true)
        ));
    }
}
