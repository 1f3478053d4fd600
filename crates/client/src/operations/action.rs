//! An operation that `top` or the console offers, with the question before it.
//!
//! An action is fixed when its question appears. If the leader changes before the answer, the agent refuses a switchover
//! or restart that was meant for the previous roles.

use primacy_config::SynchronousMode;
use primacy_model::{Cluster, Member, State};
use serde_json::json;

use super::{Outcome, switchover, synchronous};
use crate::observe::snapshot::Snapshot;
use crate::{Remote, Target, global_config};

/// An operation that `top` and the console offer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Operation {
    Switchover,
    Restart,
    Reinit,
    Pause,
    Resume,
}

pub struct Action {
    pub operation: Operation,
    /// An imperative, such as "Restart pg2".
    pub title: String,
    pub consequence: String,
    /// The candidate must become synchronous first.
    pub needs_synchrony: bool,
    pub cluster: Cluster,
    member: Member,
}

impl Action {
    /// Returns the action for a member, or why it is not possible.
    pub fn new(operation: Operation, snapshot: &Snapshot, name: &str) -> Result<Self, String> {
        let cluster = snapshot
            .current_cluster()
            .ok_or("Not possible while the store does not respond.")?;
        let status = match operation {
            Operation::Pause | Operation::Resume => snapshot
                .members
                .values()
                .find(|it| it.absent_since.is_none() && it.document.is_some())
                .ok_or("No member responds.")?,
            _ => snapshot
                .members
                .get(name)
                .ok_or("The cluster has no such member.")?,
        };
        let global = global_config(cluster);
        let needs_synchrony = operation == Operation::Switchover
            && global.synchronous_mode == SynchronousMode::On
            && !cluster.sync.has_standby(name);
        let (title, consequence) = match operation {
            _ if status.document.is_none() => Err("The selected member does not respond.")?,
            Operation::Pause if global.pause => Err("The cluster is paused already.")?,
            Operation::Resume if !global.pause => Err("The cluster is not paused.")?,
            Operation::Pause => (
                "Pause the cluster".into(),
                "A failed primary will not be replaced.",
            ),
            Operation::Resume => (
                "Resume the cluster".into(),
                "Automatic failover starts again.",
            ),
            Operation::Restart if status.is_primary() => (
                format!("Restart {name}"),
                "It is the PRIMARY: writes stop until PostgreSQL runs again. Consider a switchover first.",
            ),
            Operation::Restart => (
                format!("Restart {name}"),
                "Direct connections to it are closed.",
            ),
            _ if cluster.is_led_by(name) => Err("The leader is selected. Select a standby.")?,
            Operation::Reinit => (
                format!("Reinitialize {name}"),
                "This DELETES its data, and makes a new copy. A start or a rewind that is in progress is cancelled.",
            ),
            Operation::Switchover => {
                let leader = cluster
                    .leader_name()
                    .ok_or("The cluster has no leader. Use `primacy failover`.")?;
                (
                    format!("Switch over from {leader} to {name}"),
                    "Direct connections to the leader are closed.",
                )
            }
        };
        let mut consequence = consequence.to_owned();
        if operation == Operation::Switchover && cluster.failover.is_some() {
            consequence += " This replaces the pending switchover.";
        }
        if needs_synchrony {
            consequence +=
                " This standby is asynchronous, so all standbys become synchronous until it leads.";
        }
        Ok(Action {
            operation,
            title,
            consequence,
            needs_synchrony,
            cluster: cluster.clone(),
            member: status.member.clone(),
        })
    }

    /// Returns the cluster as it would be when the switchover begins.
    pub fn prepared_cluster(&self) -> Result<Cluster, String> {
        let mut cluster = self.cluster.clone();
        if self.needs_synchrony {
            synchronous::require_possible(&cluster, &self.member.name)?;
            cluster.sync.standbys.push(self.member.name.clone());
        }
        Ok(cluster)
    }

    /// `signal` ends only the waits before a switchover. An action that [needs synchrony](Self::needs_synchrony) then restores its setting.
    pub async fn perform(
        &self,
        remote: &Remote,
        target: &Target,
        progress: impl FnMut(&str),
        signal: impl Future<Output = ()>,
    ) -> Outcome {
        let Action {
            cluster, member, ..
        } = self;
        match self.operation {
            Operation::Switchover if self.needs_synchrony => {
                synchronous::switch_over(
                    remote,
                    target,
                    cluster.leader_name(),
                    &member.name,
                    None,
                    progress,
                    signal,
                )
                .await
            }
            Operation::Switchover => {
                let plan = switchover::Plan::switch_to(cluster, member.clone(), None);
                switchover::request(remote, target, cluster, &plan, progress, signal).await
            }
            Operation::Restart if cluster.is_led_by(&member.name) => {
                super::restart(remote, member, &json!({})).await
            }
            Operation::Restart => super::restart(remote, member, &json!({"role": "replica"})).await,
            Operation::Reinit => {
                // A standby that cannot start is usually in the middle of its next attempt.
                let force = member.data.state != Some(State::CreatingReplica);
                super::reinitialize(remote, member, &json!({"force": force})).await
            }
            Operation::Pause | Operation::Resume => {
                super::pause::set(remote, cluster, member, self.operation == Operation::Pause).await
            }
        }
    }
}
