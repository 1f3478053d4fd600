//! What an operator should know before and after a change of leader. Nothing here changes the result.

use std::time::Duration;

use primacy_client::check::{indispensable_hosts, quorum_warning};
use primacy_client::operations::switchover::{Kind, Plan, hang_advice};
use primacy_client::{Remote, global_config};
use primacy_dcs::{Majority, Roster};
use primacy_model::api::StatusDocument;
use primacy_model::{Cluster, Member};

/// Maximum time for the voters of the store to respond. Only a warning depends on them.
const VOTERS_TIMEOUT: Duration = Duration::from_millis(750);
/// Maximum time for the status of the new leader. Only a warning depends on it.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// Time before a second look at its replay. With an archive, the empty rest of the last WAL file looks like a backlog for a moment.
const REPLAY_DELAY: Duration = Duration::from_secs(1);

/// Names the hosts whose loss would stop writes after the switchover.
pub(super) async fn fragile_quorum(
    remote: &Remote,
    cluster: &Cluster,
    candidate: Option<&Member>,
) -> Option<String> {
    let store = Some(&*remote.store).filter(|it| it.kind() == "raft")?;
    let deadline = tokio::time::Instant::now() + VOTERS_TIMEOUT;
    let (majority, roster) =
        tokio::join!(Majority::of(store, deadline), Roster::read(store, deadline));
    let majority = majority?;
    let mut text = quorum_warning(&indispensable_hosts(cluster, &majority))?;
    let is_next =
        |name: &str| candidate.map_or(!cluster.is_led_by(name), |it| it.name.as_str() == name);
    let hosts = roster.map(|it| it.hosts).unwrap_or_default();
    let vote_follows = hosts
        .iter()
        .any(|it| is_next(it.label()) && !it.was_removed);
    if majority.members.len() == 1 && vote_follows && !global_config(cluster).pause {
        let next = candidate.map_or("the new leader", |it| it.name.as_str());
        text += &format!(
            ". The only vote follows the leader within seconds, and writes then depend on {next}"
        );
    }
    Some(text)
}

/// Returns the reasons for which the request may take long.
pub(super) fn delays(cluster: &Cluster, plan: &Plan) -> Vec<String> {
    let candidate = plan.candidate.as_ref();
    let mut texts = Vec::from_iter(candidate.and_then(|it| expected_wait(cluster, it)));
    if plan.kind == Kind::Switchover && plan.scheduled_at.is_none() {
        let name = candidate
            .map(|it| &it.name)
            .or(cluster.sync.standbys.first());
        texts.extend(hang_advice(cluster, name));
    }
    texts
}

/// Returns how long the candidate may wait for the end of a bridge, and why.
fn expected_wait(cluster: &Cluster, candidate: &Member) -> Option<String> {
    let delay = Some(primacy_ha::bridge_delay(cluster)).filter(|it| !it.is_zero())?;
    let (delay, condition) = match cluster.failsafe.contains_key(&candidate.name) {
        true => (
            delay.min(global_config(cluster).ttl),
            "its agent has just started and another member does not respond",
        ),
        false => (delay, "the members in /failsafe do not respond"),
    };
    Some(format!(
        "{} waits up to {} s if {condition}: failsafe_mode is not set, so the last leader may still accept writes without the store \
         [race.failsafe]",
        candidate.name,
        delay.as_secs()
    ))
}

/// Returns a warning if the new leader cannot accept writes yet. A member confirms the request as soon as the lock has moved.
pub(super) async fn lasting_replay(remote: &Remote, cluster: &Cluster) -> Option<String> {
    unfinished_replay(remote, cluster).await?;
    tokio::time::sleep(REPLAY_DELAY).await;
    unfinished_replay(remote, cluster).await
}

async fn unfinished_replay(remote: &Remote, cluster: &Cluster) -> Option<String> {
    let leader = cluster
        .leader_member()
        .filter(|_| global_config(cluster).standby_cluster.is_none())?;
    let response = remote.get(leader, "", STATUS_TIMEOUT).await.ok()?;
    let replay = primacy_ha::PeerReport::of(&StatusDocument::parse(&response.body)?)?.replay;
    replay.may_take_long().then(|| {
        format!(
            "{} is still read-only: it must first replay {replay}",
            leader.name
        )
    })
}
