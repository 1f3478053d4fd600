//! The free leader lock of a standby cluster in maintenance mode, for example after the standby leader's agent was restarted.

use std::collections::BTreeSet;

use primacy_model::Cluster;

use crate::situation::Situation;
use crate::standby_cluster::remote;

/// Returns whether this member's server is already set up as the standby leader, so that the lock changes nothing but the health checks.
pub(super) fn is_in_place(s: &Situation<'_>, cluster: &Cluster) -> bool {
    let Some(actual) = s.wal().and_then(|wal| wal.upstream.as_ref()) else {
        return false;
    };
    let system = cluster.initialize.system_identifier();
    // With `nostream`, every member looks like a standby leader that reads only the archive.
    if s.global.standby_cluster.is_none()
        || s.local.tags.nostream()
        || system.is_some() && system != s.server.system_identifier.as_ref()
    {
        return false;
    }
    let Some(remote) = remote::source(s.global).map(|it| it.connection) else {
        return actual.is_empty();
    };
    // The agent moves unresponsive hosts to the end, so the order does not count. One port applies to all hosts.
    let ports = remote.port.split(',').map(|it| it.trim().parse().ok());
    let hosts = remote.host.split(',').map(str::trim);
    let wanted: BTreeSet<(&str, Option<u16>)> = hosts.zip(ports.cycle()).collect();
    wanted
        == actual
            .iter()
            .map(|(host, port)| (host.trim(), Some(*port)))
            .collect()
}

#[cfg(test)]
mod tests {
    use primacy_config::StandbyCluster;
    use primacy_model::Tags;
    use serde_json::json;

    use crate::tests::world::World;
    use crate::{Rule, Step, StoreStep};

    fn paused(hosts: Option<&str>, upstream: &[(&str, u16)]) -> World {
        World::unlocked("pg2").with(|w| {
            w.global.pause = true;
            w.global.standby_cluster = Some(StandbyCluster {
                host: hosts.map(str::to_owned),
                restore_command: Some("cp /archive/%f %p".into()),
                ..StandbyCluster::default()
            });
            let upstream = upstream
                .iter()
                .map(|(host, port)| ((*host).to_owned(), *port));
            w.wal().upstream = Some(upstream.collect());
        })
    }

    fn wins(world: &World) -> bool {
        matches!(world.step(), Step::Store(StoreStep::AcquireLeader { .. }))
    }

    #[test]
    fn race_paused_admits_the_member_that_follows_the_remote_primary() {
        let in_place = || paused(Some("a, b"), &[("b", 5432), ("a", 5432)]);
        in_place().because(Rule::RacePaused);
        assert!(wins(&in_place()) && wins(&paused(None, &[])));
        for (hosts, upstream) in [
            (Some("a"), &[("pg1", 5432)][..]),
            (Some("a"), &[("a", 5433)]),
            (Some("a"), &[]),
            (None, &[("pg1", 5432)]),
        ] {
            assert!(!wins(&paused(hosts, upstream)), "{hosts:?} {upstream:?}");
        }
        let obstacles: [fn(&mut World); 5] = [
            |w| w.global.standby_cluster = None,
            |w| w.wal().upstream = None,
            |w| w.server.system_identifier = None,
            |w| w.local.tags = Tags::from_json(&json!({"nostream": true})),
            |w| w.local.tags = Tags::from_json(&json!({"nofailover": true})),
        ];
        for (index, obstacle) in obstacles.into_iter().enumerate() {
            assert!(!wins(&in_place().with(obstacle)), "{index}");
        }
    }
}
