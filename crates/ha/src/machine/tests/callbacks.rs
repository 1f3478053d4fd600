//! The order of the callbacks, which is that of Patroni 4.1 wherever Patroni calls one.

use std::time::Duration;

use CallbackEvent::{OnRoleChange, OnStart, OnStop};
use Role::{Demoted, Primary, Replica, StandbyLeader};
use primacy_model::{ControlState, DataDirectory, MemberData, Role};

use crate::tests::driver::Driver;
use crate::tests::world::{self, World};
use crate::{Action, CallbackEvent, Comparison};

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
        (
            "a former primary that was stopped by hand",
            World::of("pg2")
                .stopped(ControlState::ShutDown)
                .with(|w| w.server.recovery_signal = false),
            &[(OnRoleChange, Demoted), (OnStart, Replica)],
        ),
    ] {
        let mut driver = Driver::starting(world);
        driver.pass_time(3 * CYCLE, |_| false);
        assert_eq!(calls(&driver), expected, "{situation}");
    }
}

/// The leader has run its `on_start`. Then its server is gone, and pg2 takes the lock.
#[test]
fn a_leader_releases_its_address_however_it_loses_server_and_lock() {
    type Change = fn(&mut Driver);
    fn without_data(driver: &mut Driver, data: DataDirectory) {
        driver.die();
        (driver.server.data_directory, driver.server.control) = (data, None);
    }
    fn pause(driver: &mut Driver, is_on: bool) {
        let config = driver.cluster.config.as_mut().expect("a configuration");
        config.value.insert("pause".into(), is_on.into());
        config.version.0 += 1;
        driver.pass_time(CYCLE, |_| false);
    }
    let demoted = &[(OnRoleChange, Demoted), (OnRoleChange, Replica)][..];
    let rows: [(&str, Change, &[_], &[_]); 6] = [
        (
            "a lost control file",
            |it| without_data(it, DataDirectory::Foreign(String::new())),
            &[(OnRoleChange, Replica)],
            &[],
        ),
        (
            "an unreadable directory",
            |it| without_data(it, DataDirectory::Unreadable(String::new())),
            &[(OnRoleChange, Replica)],
            &[],
        ),
        (
            "a server that ends with its lock",
            |it| {
                it.die();
                it.cluster.leader = Some(world::leader("pg2"))
            },
            demoted,
            &[],
        ),
        (
            "a stop by hand",
            |it| {
                pause(it, true);
                it.die()
            },
            &[],
            &demoted[..1],
        ),
        (
            "an ordinary demotion",
            |it| it.cluster.leader = Some(world::leader("pg2")),
            &[(OnStop, Primary), (OnRoleChange, Replica)],
            &[],
        ),
        (
            "a demotion with a rewind",
            |it| {
                it.comparison = Comparison::Diverged;
                it.cluster.leader = Some(world::leader("pg2"))
            },
            &[
                (OnStop, Primary),
                (OnRoleChange, Replica),
                (OnRoleChange, Replica),
            ],
            &[],
        ),
    ];
    for (situation, change, at_once, with_successor) in rows {
        let mut driver = Driver::leading();
        let [first, second, ..] = &mut driver.cluster.members[..] else {
            unreachable!()
        };
        second.data = MemberData {
            api_url: second.data.api_url.take(),
            conn_url: second.data.conn_url.take(),
            ..first.data.clone()
        };
        driver.pass_time(CYCLE, |_| false);
        driver.seen.clear();
        change(&mut driver);
        driver.pass_time(2 * CYCLE, |_| false);
        assert_eq!(calls(&driver), at_once, "{situation}");
        driver.seen.clear();
        driver.cluster.leader = Some(world::leader("pg2"));
        driver.pass_time(2 * CYCLE, |_| false);
        assert_eq!(calls(&driver), with_successor, "{situation}");
    }
}

fn calls(driver: &Driver) -> Vec<(CallbackEvent, Role)> {
    let call = |action: &Action| match action {
        Action::Callback(event, role) => Some((*event, *role)),
        _ => None,
    };
    driver.seen.iter().filter_map(call).collect()
}
