//! Conditions on the cluster's keys that a drill waits for. Each error says what is still missing.

use primacy_client::{Error, global_config};
use primacy_config::SynchronousMode;
use primacy_model::{Cluster, Member, ReplicationState, Role, State};

/// Returns the leader if it runs as a primary.
pub(super) fn primary(cluster: &Cluster) -> Result<&Member, String> {
    let leader = cluster.leader_member().ok_or("the cluster has no leader")?;
    match (leader.data.role, leader.data.state) {
        (Some(Role::Primary), Some(State::Running)) => Ok(leader),
        _ => Err(format!(
            "the leader {} is not a running primary",
            leader.name
        )),
    }
}

/// Succeeds if all `expected` members follow a primary, and one is synchronous if the mode requires it.
pub(super) fn complete(cluster: &Cluster, expected: &[Member]) -> Result<(), String> {
    let leader = primary(cluster)?;
    for Member { name, .. } in expected.iter().filter(|member| member.name != leader.name) {
        let member = cluster.member(name).ok_or(format!("{name} is absent"))?;
        let streams = member.data.replication_state == Some(ReplicationState::Streaming)
            && member.data.timeline == leader.data.timeline;
        if !streams && !member.data.tags.nostream() {
            let state = state(member);
            return Err(format!(
                "{name} does not stream the WAL of {} (state: {state})",
                leader.name
            ));
        }
    }
    let has_standby = cluster.sync.has_leader(&leader.name) && !cluster.sync.standbys.is_empty();
    if global_config(cluster).synchronous_mode != SynchronousMode::Off && !has_standby {
        return Err("there is no synchronous standby".into());
    }
    Ok(())
}

/// Describes the cluster for the end of a report.
pub(super) fn describe(cluster: &Result<Cluster, Error>) -> String {
    let cluster = match cluster {
        Ok(cluster) => cluster,
        Err(error) => return format!("Unknown, because the store cannot be read: {error}."),
    };
    let mut sentences = vec![match primary(cluster) {
        Ok(leader) => format!("{} is the primary.", leader.name),
        Err(reason) => {
            format!("The store shows no primary: {reason}. Follow the cluster with `primacy top`.")
        }
    }];
    let others = cluster
        .members
        .iter()
        .filter(|it| !cluster.is_led_by(&it.name));
    sentences.extend(others.map(|member| format!("{}: {}.", member.name, state(member))));
    if cluster.failover.is_some() {
        sentences.push("A switchover is pending.".into());
    }
    sentences.join(" ")
}

fn state(member: &Member) -> &'static str {
    match (member.data.replication_state, member.data.state) {
        (Some(replication), _) => replication.as_str(),
        (None, Some(State::Running)) => "running, not streaming",
        (None, state) => state.map_or("unknown", State::as_str),
    }
}
