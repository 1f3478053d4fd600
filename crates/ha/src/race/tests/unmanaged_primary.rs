use primacy_model::{ConnUrl, FlushedWal, PrimaryTest, Timeline};

use crate::tests::driver::Driver;
use crate::tests::world::{self, World};
use crate::{Action, Rule, Step, StoreStep};

const OLD: &str = "postgres://pg1:5432/postgres";

fn old_primary() -> Vec<ConnUrl> {
    Vec::from_iter(ConnUrl::parse(OLD))
}

fn after_maintenance() -> World {
    (World::unlocked("pg2").silence()).with(|w| w.memory.race.was_leader_managed = false)
}

fn acquires(world: World) -> bool {
    matches!(world.step(), Step::Store(StoreStep::AcquireLeader { .. }))
}

#[test]
fn race_unmanaged_primary_waits_only_while_that_server_answers() {
    let answered = |primaries| after_maintenance().with(|w| w.answers.primaries = Some(primaries));
    assert_eq!(
        after_maintenance().step(),
        Step::AskServers(old_primary(), PrimaryTest::MayWrite)
    );
    let step = answered(old_primary()).because(Rule::RaceUnmanagedPrimary);
    assert!(matches!(step, Step::WaitUntil(_)), "{step:?}");
    assert!(acquires(answered(Vec::new())));
    assert!(acquires(
        answered(old_primary()).with(|w| w.memory.race.is_operator_candidate = true)
    ));
    assert!(
        acquires(World::unlocked("pg2").silence()),
        "an ordinary failover asks no server"
    );
}

#[test]
fn race_unmanaged_primary_asks_after_a_change_of_the_configuration_that_it_has_missed() {
    let world = World::unlocked("pg2").silence().with(|w| {
        let config = w.cluster.config.as_mut().expect("a configuration");
        config.version.0 += 2;
    });
    assert_eq!(
        world.step(),
        Step::AskServers(old_primary(), PrimaryTest::MayWrite)
    );
}

#[test]
fn a_new_agent_trusts_the_fence_of_a_leader_only_after_its_key_has_changed() {
    let asks = |fence: Option<&str>, has_published: bool| {
        let cycle = std::time::Duration::from_secs(11);
        let mut driver = Driver::starting(World::of("pg2"));
        driver.cluster.members[0].data.fence = fence.map(str::to_owned);
        driver.rest();
        driver.cluster.members[0].version.0 += u64::from(has_published);
        driver.pass_time(cycle, |_| false);
        driver.cluster.leader = None;
        driver.cluster.members.remove(0);
        let question = Action::AskServers(old_primary(), PrimaryTest::Writes);
        driver.pass_time(cycle, |it| *it == question)
    };
    assert!(asks(Some("armed"), false));
    assert!(!asks(Some("armed"), true));
    assert!(!asks(None, false));
}

#[test]
fn a_server_that_its_agent_has_demoted_is_not_asked() {
    let role = Some(primacy_model::Role::Replica);
    assert!(acquires(
        after_maintenance().with(|w| w.cluster.members[0].data.role = role)
    ));
}

#[test]
fn a_new_agent_finds_the_last_primary_in_the_status_key() {
    let world = after_maintenance().with(|w| {
        w.cluster.members.remove(0);
        w.last_healthy = Some(w.cluster.clone());
        w.cluster.status.flushed = Some(FlushedWal {
            system: world::system(),
            primary: "pg1".into(),
            conn_url: Some(OLD.into()),
            timeline: Timeline(1),
            members: Default::default(),
            followers: Default::default(),
        });
    });
    assert_eq!(
        world.step(),
        Step::AskServers(old_primary(), PrimaryTest::MayWrite)
    );
}

#[test]
fn a_leader_is_managed_only_after_it_has_left_maintenance_mode_itself() {
    let mut machine = Driver::starting(World::of("pg2")).machine;
    // Each row has the cluster's pause, the version and the pause of the leader's member key, and the result.
    for (is_paused, published, is_managed) in [
        (false, Some((1, false)), true),
        (false, None, true),
        (true, Some((1, false)), false),
        (false, None, false),
        (false, Some((1, false)), false),
        (false, Some((2, true)), false),
        (false, Some((3, false)), true),
    ] {
        let mut cluster = World::of("pg2").cluster;
        match published {
            Some((version, pause)) => {
                cluster.members[0].version = primacy_model::Version(version);
                cluster.members[0].data.pause = pause;
            }
            None => drop(cluster.members.remove(0)),
        }
        machine.global.pause = is_paused;
        machine.note_management(&cluster);
        let result = machine.memory.race.was_leader_managed;
        assert_eq!(result, is_managed, "{is_paused} {published:?}");
    }
}

#[test]
fn race_unmanaged_primary_is_learned_from_another_member() {
    let url = old_primary()[0].to_string();
    let mut driver = Driver::starting(World::unlocked("pg2").silence());
    driver.cluster.members.retain(|it| it.name != "pg1");
    let other = driver.cluster.members.last_mut().expect("pg3");
    other.data.unmanaged_primary = Some(url);
    driver.rest();
    let question = Action::AskServers(old_primary(), PrimaryTest::MayWrite);
    assert!(driver.saw(|it| *it == question));
}
