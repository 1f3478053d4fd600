//! Finds what a forced failover would lose.

use std::time::Duration;

use futures_util::future::join_all;
use primacy_ha::{Choice, PeerReport};
use primacy_model::api::StatusDocument;
use primacy_model::{Cluster, Member};
use primacy_net::Method;
use tokio::time::{sleep, timeout};

use super::pause::has_unmanaged_primary;
use crate::observe::poll::RESPONSE_TIMEOUT;
use crate::{Remote, global_config};

/// Maximum time for a standby to receive what its running leader has now. One that streams needs milliseconds.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// Time between two requests for its position. An agent shares an observation for that long.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns a warning if the last primary may run without its agent, so that nothing would stop it. In maintenance mode, no standby asks
/// that server.
pub fn split_brain(cluster: &Cluster) -> Option<String> {
    let is_suspected = global_config(cluster).pause && has_unmanaged_primary(cluster);
    let suspicion = "no member leads, but the standbys still report streaming. Make sure that PostgreSQL has stopped on the last primary, \
        because a failover would otherwise create a second primary";
    let reported = cluster.unmanaged_primary().map(|it| it.text);
    reported.or_else(|| is_suspected.then(|| suspicion.into()))
}

/// Returns what a failover to `candidate` gives up, or `None` if no loss is known.
pub async fn loss(remote: &Remote, cluster: &Cluster, candidate: &Member) -> Option<Choice> {
    // The positions in the keys are up to `loop_wait` old, and a key outlasts its member.
    let reports = join_all(cluster.members.iter().map(|it| report(remote, it))).await;
    let mut current = cluster.clone();
    for (member, report) in current.members.iter_mut().zip(reports) {
        let Some(report) = report else { continue };
        // A running leader is always ahead. Its shutdown sends the rest, but only to a standby that keeps up.
        if cluster.is_led_by(&member.name) && catches_up(remote, candidate, &report).await {
            return None;
        }
        member.data.xlog_location = Some(report.position);
        member.data.timeline = report.timeline.or(member.data.timeline);
    }
    Some(Choice::of(&current, &candidate.name)).filter(Choice::shows_loss)
}

async fn catches_up(remote: &Remote, standby: &Member, leader: &PeerReport) -> bool {
    let has_all = |it: PeerReport| {
        it.position >= leader.position && it.timeline.is_none_or(|own| Some(own) >= leader.timeline)
    };
    let reached = async {
        while !report(remote, standby).await.is_some_and(has_all) {
            sleep(POLL_INTERVAL).await;
        }
    };
    timeout(CATCH_UP_TIMEOUT, reached).await.is_ok()
}

async fn report(remote: &Remote, member: &Member) -> Option<PeerReport> {
    let answer = (remote.members)
        .call(member, Method::GET, "", None, RESPONSE_TIMEOUT)
        .await;
    PeerReport::of(&StatusDocument::parse(&answer.ok()?.body)?)
}
