//! Data that last ran under another `scope`.

use primacy_config::TimingLimits;
use primacy_model::{ControlState, State};
use serde_json::json;

use crate::tests::world::World;
use crate::{becomes_primary, rival};

#[test]
fn only_the_data_of_a_primary_becomes_a_primary() {
    let stopped = |state| World::of("pg1").stopped(state);
    let standby = || stopped(ControlState::ShutDownInRecovery);
    let as_standby_cluster = |w: &mut World| {
        let config = json!({"standby_cluster": {"host": "a"}});
        let config = config.as_object().expect("a mapping");
        w.global = w.global.followed_by(config, TimingLimits::PATRONI).0;
    };
    let backup = stopped(ControlState::InProduction).with(|w| w.server.backup_label = true);
    let rows = [
        (World::of("pg1"), true),
        (stopped(ControlState::ShutDown), true),
        (stopped(ControlState::InProduction), true),
        (standby().with(|w| w.server.former_primary = true), true),
        (standby(), false),
        (World::of("pg2"), false),
        (backup, false),
        (
            stopped(ControlState::ShutDown).with(as_standby_cluster),
            false,
        ),
    ];
    for (row, (world, expected)) in rows.into_iter().enumerate() {
        let found = becomes_primary(&world.server, &world.global);
        assert_eq!(found, expected, "row {row}");
    }
}

#[test]
fn a_rival_leads_the_previous_cluster_or_would_take_over() {
    let pause = |w: &mut World| {
        let config = w.cluster.config.as_mut().expect("a configuration");
        config.value.insert("pause".into(), json!(true));
    };
    let stop = |w: &mut World| {
        for member in &mut w.cluster.members {
            member.data.state = Some(State::Stopped);
        }
    };
    for (world, expected) in [
        (World::of("pg1"), Some("pg2")),
        (World::unlocked("pg1"), Some("pg2")),
        (World::of("pg2").with(pause), Some("pg1")),
        (World::of("pg2").with(stop), Some("pg1")),
        (World::of("pg1").with(pause), None),
        (World::unlocked("pg1").with(stop), None),
    ] {
        let found = rival(&world.cluster, &world.local.name);
        assert_eq!(found.map(|name| name.as_str()), expected);
    }
}
