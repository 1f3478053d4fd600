//! Warns about what the cluster loses with an agent that stops. The agent stops all the same: its supervisor would kill it.

use primacy_config::SynchronousMode;
use primacy_config::local::RaftSection;
use primacy_model::{Member, ReplicationState};
use tokio::time::Instant;

use super::store::embedded_majority;
use crate::published::StatusSnapshot;

/// Warns if the embedded store needs this member for its majority. The member must still run.
pub(crate) async fn warn_of_lost_majority(section: &RaftSection, is_paused: bool) {
    let Some(own) = section.self_addr.as_ref().map(ToString::to_string) else {
        return;
    };
    let Some(majority) = embedded_majority(section).await else {
        return;
    };
    if majority.members.len() > 1
        && majority.is_minimal()
        && majority.voters().any(|it| it.address == own)
    {
        let consequence = match is_paused {
            true => "the cluster can neither resume nor fail over",
            false => "the primary will stop accepting writes",
        };
        tracing::warn!(
            "stopping this agent leaves {} of {} store members, so {consequence}. Start another member first",
            majority.responding() - 1,
            majority.members.len()
        );
    }
}

/// Warns if no other member can replace this synchronous standby. In a pause, PostgreSQL keeps running.
pub(crate) fn warn_of_lost_standby(status: &StatusSnapshot) {
    let global = &status.global;
    let Some(cluster) = status.view(Instant::now()) else {
        return;
    };
    let is_replacement = |member: &Member| {
        let data = &member.data;
        member.name != status.name
            && data.replication_state == Some(ReplicationState::Streaming)
            && !data.tags.nosync()
    };
    let is_synchronous =
        global.synchronous_mode != SynchronousMode::Off && cluster.sync.has_standby(&status.name);
    if is_synchronous && !global.pause && !cluster.members.iter().any(is_replacement) {
        let consequence = match global.synchronous_mode_strict {
            true => "commits will wait",
            false => "no member can take over if the primary fails",
        };
        tracing::warn!(
            "stopping this agent leaves no synchronous standby, so {consequence}. Start another standby first"
        );
    }
}
