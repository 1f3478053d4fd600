//! Another program has started PostgreSQL with other files.

use primacy_model::ForeignStart;

use crate::tests::world::World;
use crate::{Job, Rule, Step, StopReason};

fn started(world: World, was_managed: bool) -> World {
    world.with(|w| {
        w.server.foreign_start = Some(ForeignStart {
            config_file: "/etc/postgresql/15/main/postgresql.conf".into(),
            was_managed,
        })
    })
}

#[test]
fn start_foreign_stops_the_server_without_a_demotion() {
    for member in ["pg1", "pg2"] {
        let step = started(World::of(member), true).because(Rule::StartForeign);
        let Step::StartJob(Job::Stop { reason, .. }) = step else {
            panic!("{step:?}")
        };
        assert_eq!(reason, StopReason::ForeignStart);
    }
}

#[test]
fn start_foreign_spares_a_first_takeover_a_pause_and_a_primary_in_the_race() {
    let first = || World::of("pg1");
    assert_eq!(started(first(), false).step(), first().step());
    let paused = || first().with(|w| w.global.pause = true);
    assert_eq!(started(paused(), true).step(), paused().step());
    let racing = || first().with(|w| w.cluster.leader = None);
    assert_eq!(started(racing(), true).step(), racing().step());
}
