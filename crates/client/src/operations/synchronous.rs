//! A switchover to an asynchronous standby in synchronous mode.
//!
//! No request makes one particular standby synchronous, so all of them become it for this step. The leader still refuses a candidate
//! that `/sync` does not name, so no acknowledged commit is at risk, wherever this command ends.

use std::time::Duration;

use primacy_config::SynchronousMode;
use primacy_model::{Cluster, MemberName, ReplicationState};
use serde_json::json;
use tokio::time::{sleep, timeout};

use super::overrides::{Overrides, Setting};
use super::switchover::{Plan, request, request_timeout};
use super::{Outcome, Status};
use crate::{Remote, Target, global_config};

/// Maximum time for the candidate to become synchronous. Meanwhile, commits wait for the slowest standby.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(60);
/// Time between two reads of the store.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

const NODE_COUNT: Setting = Setting::SynchronousNodeCount;

/// Raises `synchronous_node_count`, switches over from `leader`, and restores the setting. `signal` gives up before the switchover.
pub async fn switch_over(
    remote: &Remote,
    target: &Target,
    leader: Option<&MemberName>,
    candidate: &MemberName,
    max_downtime: Option<Duration>,
    mut progress: impl FnMut(&str),
    signal: impl Future<Output = ()>,
) -> Outcome {
    let mut overrides = Overrides::new(remote, target);
    let mut signal = std::pin::pin!(signal);
    let steps = async {
        let cluster = remote.read(target).await.map_err(|it| it.to_string())?;
        require_possible(&cluster, candidate)?;
        if let Some(change) = raise(&mut overrides, &cluster, CONFIRMATION_TIMEOUT).await? {
            progress(&change);
        }
        // A signal ends only the wait: a cancelled request would leave its outcome unknown.
        let cluster = tokio::select! {
            result = timeout(CONFIRMATION_TIMEOUT, confirmed(remote, target, leader, candidate)) => result.map_err(|_| {
                let seconds = CONFIRMATION_TIMEOUT.as_secs();
                format!("{candidate} did not become synchronous within {seconds} s. `primacy why` prints the reason")
            })??,
            () = &mut signal => return Err("interrupted before the switchover".to_owned()),
        };
        let member = cluster
            .member(candidate)
            .ok_or_else(|| format!("{candidate} has left the cluster"))?;
        let plan = Plan::switch_to(&cluster, member.clone(), max_downtime);
        Ok(request(remote, target, &cluster, &plan, &mut progress, &mut signal).await)
    };
    let outcome = steps
        .await
        .unwrap_or_else(|reason| Outcome::new(Status::Refused, reason));
    match overrides.restore().await {
        Ok(()) => outcome,
        Err(error) => Outcome::new(Status::Unknown, format!("{}; {error}", outcome.text)),
    }
}

/// Returns whether [`raise`] must precede a switchover to `candidate`. It may be synchronous only because of another command.
pub fn needs_raise(cluster: &Cluster, candidate: &MemberName) -> bool {
    global_config(cluster).synchronous_mode == SynchronousMode::On
        && (!cluster.sync.has_standby(candidate) || NODE_COUNT.is_temporary(cluster))
}

/// Asks for all standbys to become synchronous, for a switchover and at most `waits` besides. Returns the sentence of
/// [`Overrides::set`], unless the operator's own value is high enough.
pub async fn raise(
    overrides: &mut Overrides<'_>,
    cluster: &Cluster,
    waits: Duration,
) -> Result<Option<String>, String> {
    let standbys = cluster.members.len().saturating_sub(1);
    if standbys <= global_config(cluster).synchronous_node_count as usize
        && !NODE_COUNT.is_temporary(cluster)
    {
        return Ok(None);
    }
    let limit = waits + request_timeout(cluster);
    overrides
        .set(NODE_COUNT, json!(standbys), limit)
        .await
        .map(Some)
}

/// Waits until `/sync` names the candidate. A store that does not respond is asked again.
async fn confirmed(
    remote: &Remote,
    target: &Target,
    leader: Option<&MemberName>,
    candidate: &MemberName,
) -> Result<Cluster, String> {
    loop {
        match remote.read(target).await {
            Ok(cluster) if cluster.leader_name() != leader => {
                return Err(
                    "the leader has changed meanwhile, so no switchover was requested".into(),
                );
            }
            Ok(cluster) if cluster.sync.has_standby(candidate) => return Ok(cluster),
            _ => sleep(POLL_INTERVAL).await,
        }
    }
}

pub fn require_possible(cluster: &Cluster, candidate: &MemberName) -> Result<(), String> {
    let mode = global_config(cluster).synchronous_cross_site;
    let site = cluster
        .leader_member()
        .and_then(|it| it.data.site.as_deref());
    let obstacle = match cluster.member(candidate).map(|it| &it.data) {
        None => "it has left the cluster",
        Some(_) if global_config(cluster).pause => "the cluster is paused",
        Some(data) if data.tags.nosync() => "it has the tag nosync",
        Some(data) if !mode.admits(site, data.site.as_deref()) => {
            "synchronous_cross_site excludes its site"
        }
        Some(data) if data.replication_state != Some(ReplicationState::Streaming) => {
            "it does not stream"
        }
        Some(data) => match data.tags.replicatefrom() {
            Some(upstream)
                if cluster.member(upstream).is_some() && !cluster.is_led_by(upstream) =>
            {
                "it streams from another standby (replicatefrom)"
            }
            _ => return Ok(()),
        },
    };
    Err(format!(
        "{candidate} cannot become a synchronous standby, because {obstacle}"
    ))
}
