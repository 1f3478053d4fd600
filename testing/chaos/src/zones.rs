//! Spreads the members over availability zones, with priorities that may contradict the preference for the leader's zone.

use anyhow::Result;
use primacy_testkit::{ClusterBuilder, TestCluster};
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde_json::json;

use crate::log;

/// Prepares the cluster. Two of the first three members share a zone, so that a race has candidates inside and outside it.
pub(crate) async fn prepare(mut builder: ClusterBuilder, seed: u64) -> Result<TestCluster> {
    // With dice of their own, the zones do not shift the faults.
    let mut dice = ChaCha8Rng::seed_from_u64(seed);
    dice.set_stream(3);
    let mut sites = ["a", "a", "b", "b", "c", "c", "a"];
    sites[..3].shuffle(&mut dice);
    let priorities = sites.map(|_| dice.random_range(1..=3));
    for (member, priority) in priorities.into_iter().enumerate() {
        builder = builder.tags(member, json!({"failover_priority": priority}));
    }
    let mut cluster = builder.prepare().await?;
    for ((agent, site), priority) in cluster.agents.iter_mut().zip(sites).zip(priorities) {
        agent.set_variable("PATRONI_SITE", site);
        log(&format!(
            "{}: site {site}, failover_priority {priority}",
            agent.name
        ));
    }
    Ok(cluster)
}
