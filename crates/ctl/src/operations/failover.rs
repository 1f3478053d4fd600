//! Finds what a forced failover would lose.

use futures_util::future::join_all;
use primacy_ha::{Choice, PeerReport};
use primacy_model::{Cluster, Member, MemberName, ReplicationState};
use primacy_net::Method;

use crate::context::Remote;
use crate::observe::poll::RESPONSE_TIMEOUT;

/// Returns what a failover to `candidate` gives up, or `None` if no loss is known.
pub(crate) async fn loss(
    remote: &Remote,
    cluster: &Cluster,
    candidate: &MemberName,
) -> Option<Choice> {
    // The positions in the keys are up to `loop_wait` old, and a key outlasts its member.
    let reports = join_all(cluster.members.iter().map(|it| report(remote, it))).await;
    let mut current = cluster.clone();
    let mut leader_runs = false;
    for (member, report) in current.members.iter_mut().zip(reports) {
        if let Some(report) = report {
            leader_runs |= cluster.is_led_by(&member.name);
            member.data.xlog_location = Some(report.position);
            member.data.timeline = report.timeline.or(member.data.timeline);
        }
    }
    // A running leader shuts down first, and sends all its WAL to the standbys that stream.
    let streams =
        cluster.member(candidate)?.data.replication_state == Some(ReplicationState::Streaming);
    Some(Choice::of(&current, candidate)).filter(|it| it.shows_loss() && !(leader_runs && streams))
}

async fn report(remote: &Remote, member: &Member) -> Option<PeerReport> {
    let answer = (remote.members)
        .call(member, Method::GET, "", None, RESPONSE_TIMEOUT)
        .await;
    PeerReport::from_json(&serde_json::from_str(&answer.ok()?.body).ok()?)
}
