//! Callbacks from the start of an agent on, as Patroni 4.1 calls them.

use std::time::Duration;

use CallbackEvent::{OnRoleChange, OnStart};
use Role::{Primary, Replica, StandbyLeader};
use primacy_model::{ControlState, Role};

use crate::tests::driver::Driver;
use crate::tests::world::{self, World};
use crate::{Action, CallbackEvent};

const CYCLE: Duration = Duration::from_secs(11);

fn standby_cluster(mut world: World) -> World {
    let config = world.cluster.config.as_mut().expect("a configuration");
    let remote = serde_json::json!({"host": "10.0.0.1"});
    config.value.insert("standby_cluster".into(), remote);
    world
}

fn leads(mut world: World) -> World {
    world.cluster.leader = Some(world::leader("pg2"));
    world
}

#[test]
fn callbacks_after_every_kind_of_start() {
    let at_rest = |world: World| world.stopped(ControlState::ShutDownInRecovery);
    let unlocked = || World::unlocked("pg2").silence();
    for (situation, world, expected) in [
        (
            "a running primary",
            World::of("pg1"),
            &[(OnStart, Primary)][..],
        ),
        ("a running replica", World::of("pg2"), &[(OnStart, Replica)]),
        (
            "a stopped replica",
            at_rest(World::of("pg2")),
            &[(OnStart, Replica)],
        ),
        (
            "a stopped replica that takes over",
            at_rest(unlocked()),
            &[(OnStart, Replica), (OnRoleChange, Primary)],
        ),
        (
            "a running standby leader",
            leads(standby_cluster(World::of("pg2"))),
            &[(OnRoleChange, StandbyLeader)],
        ),
        (
            "a stopped standby leader whose lock has expired",
            at_rest(standby_cluster(unlocked())),
            &[(OnStart, Replica), (OnRoleChange, StandbyLeader)],
        ),
        (
            "a replica of a standby cluster",
            at_rest(standby_cluster(World::of("pg2"))),
            &[(OnStart, Replica)],
        ),
    ] {
        let mut driver = Driver::starting(world);
        driver.pass_time(3 * CYCLE, |_| false);
        let call = |action: &Action| match action {
            Action::Callback(event, role) => Some((*event, *role)),
            _ => None,
        };
        let called: Vec<_> = driver.seen.iter().filter_map(call).collect();
        assert_eq!(called, expected, "{situation}");
    }
}
