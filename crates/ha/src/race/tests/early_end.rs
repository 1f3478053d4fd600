//! The leader key has disappeared, and the lease of the last leader is not over.

use std::time::Duration;

use primacy_config::SynchronousMode;
use primacy_model::{MemberData, Role};

use crate::tests::world::{POSITION, World};
use crate::{Rule, Step, StoreStep};

fn lost(me: &str) -> World {
    let world = World::unlocked(me).silence();
    world.with(|w| w.cluster.lease_holder = Some("pg1".into()))
}

fn published(world: World, change: impl FnOnce(&mut MemberData)) -> World {
    world.with(|w| change(&mut w.last_healthy.as_mut().unwrap().members[0].data))
}

#[test]
fn race_lease_not_over_delays_standbys() {
    let demoted = || lost("pg2").peers(&[("pg1", Some(POSITION.0))]);
    let synchronous = || published(lost("pg2").sync("pg1", &["pg2"]), |it| it.seals = true);
    let quorum = synchronous().sync("pg1", &["pg2", "pg3"]).with(|w| {
        w.global.synchronous_mode = SynchronousMode::Quorum;
        w.cluster.sync.quorum = 1;
    });
    let promoting = published(demoted(), |it| it.role = Some(Role::Replica));
    let local_commits = published(synchronous(), |it| it.seals = false);
    let slow = synchronous().with(|w| w.global.primary_silence_timeout = Duration::ZERO);
    let own = lost("pg2").with(|w| w.cluster.lease_holder = Some("pg2".into()));
    let chosen = lost("pg2").failover(None, Some("pg2"));
    for (name, world, waits) in [
        (
            "an expiry or release",
            World::unlocked("pg2").silence(),
            false,
        ),
        ("silent", lost("pg2"), true),
        ("a primary", lost("pg2").peers(&[("pg1", None)]), true),
        ("chosen by an operator", chosen, true),
        (
            "never seen",
            lost("pg2").with(|w| w.last_healthy = None),
            true,
        ),
        ("demoted", demoted(), false),
        ("not promoted yet", promoting, true),
        ("its own lease", own, false),
        ("every commit waits for it", synchronous(), false),
        ("another standby can confirm commits", quorum, true),
        ("synchronous_commit is off", local_commits, true),
        ("fast failovers are off", slow, true),
    ] {
        let step = match waits {
            true => world.because(Rule::RaceLeaseNotOver),
            false => world.step(),
        };
        let acquires = matches!(step, Step::Store(StoreStep::AcquireLeader { .. }));
        assert_eq!(acquires, !waits, "{name}: {step:?}");
    }
}
