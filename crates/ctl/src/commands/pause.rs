use primacy_client::long_operation::{Kind, LongOperation, pause_advice};
use primacy_client::operations::Status;
use primacy_client::operations::claim;
use primacy_client::operations::pause::{CLOSED_STORE_REMEDY, closed_store, require_resumable};
use primacy_client::{Remote, Target, global_config};
use primacy_config::SynchronousMode;
use primacy_model::{Cluster, ReplicationState};

use super::strict;
use crate::Failure;
use crate::context::Context;
use crate::error::refuse;
use crate::procedures::pause::{set, wait_for};
use crate::procedures::successor;

pub(super) async fn run(context: &mut Context, pause: bool) -> Result<(), Failure> {
    let target = context.target_of_own_group()?;
    let remote = context.connect()?;
    if !pause && let Some(name) = context.options.text("abandon").map(String::from) {
        return abandon(context, &remote, &target, &name).await;
    }
    let cluster = remote.read(&target).await?;
    match (global_config(&cluster).pause, pause) {
        (is_paused, _) if is_paused == pause && context.is_strict && cluster.config.is_some() => {
            // That pause would end during the caller's maintenance.
            if let Some(operation) = LongOperation::pausing(&cluster).filter(|_| pause) {
                refuse!("Cluster is already paused: {}", operation.advice());
            }
            strict::require_applied(context, &remote, &target, pause).await?;
            let state = if pause { "already" } else { "not" };
            return context.print(format!("Cluster is {state} paused. Nothing changed."));
        }
        (true, true) => refuse!("Cluster is already paused"),
        (false, false) => refuse!("Cluster is not paused"),
        _ => {}
    }
    if pause {
        warn_before_maintenance(context, &remote, &cluster).await;
    } else {
        require_resumable(&remote, &cluster)
            .await
            .map_err(Failure::Refused)?;
    }
    let wait = context.options.is_set("wait");
    if set(context, &remote, &target, &cluster, pause, wait).await? != Status::Done {
        context.fail_if_strict("no member has confirmed the change");
    }
    strict::require_applied(context, &remote, &target, pause).await
}

async fn abandon(
    context: &mut Context,
    remote: &Remote,
    target: &Target,
    name: &str,
) -> Result<(), Failure> {
    let operation = claim::abandon(remote, target, name).await?;
    let cluster = remote.read(target).await?;
    if let Some(obstacle) = closed_store(&cluster) {
        context.fail_if_strict("no failover is possible in this DCS");
        return context.print(format!(
            "The operation is abandoned, but {obstacle}. {CLOSED_STORE_REMEDY}"
        ));
    }
    if global_config(&cluster).pause {
        let advice = pause_advice(&cluster);
        context.fail_if_strict("the cluster is still paused");
        return context.print(format!(
            "The operation is abandoned, but the pause has another cause. {advice}."
        ));
    }
    if context.options.is_set("wait")
        && let Some(late) = wait_for(remote, target, &cluster, false).await?
    {
        context.warn(late);
    }
    if operation.kind == Kind::Restore {
        let host = operation.claim.map(|it| it.host);
        successor::appoint(context, remote, target, host.as_deref()).await?;
    }
    if remote.read(target).await?.sync.is_recovered {
        return context.print(
            "The operation is abandoned. If its primary is not running, no standby is promoted automatically, because the standbys may be \
             missing commits. Then run the failover that `primacy list` names.",
        );
    }
    context.print("The operation is abandoned, and automatic failover is on.")
}

/// Warns if the cluster cannot spare a host. Operators pause it in order to stop one.
async fn warn_before_maintenance(context: &mut Context, remote: &Remote, cluster: &Cluster) {
    if let Some(majority) = remote
        .majority()
        .await
        .filter(|it| it.is_minimal() && it.members.len() > 1)
    {
        context.warn(format!("{} of {} members of the store respond. If one more stops, the cluster can neither resume nor fail over", majority.responding(), majority.members.len()));
    }
    let global = global_config(cluster);
    if global.synchronous_mode == SynchronousMode::Off {
        return;
    }
    let streaming = cluster.members.iter().filter(|it| {
        it.data.replication_state == Some(ReplicationState::Streaming) && !it.data.tags.nosync()
    });
    let consequence = match global.synchronous_mode_strict {
        true => "commits wait",
        false => "commits exist on the primary only",
    };
    match cluster.sync.standbys.as_slice() {
        [] => context.warn(format!(
            "There is no synchronous standby, so {consequence}. In a pause, no agent starts one"
        )),
        [only] if streaming.count() < 2 => context.warn(format!(
            "No member can replace the synchronous standby {only}. If it stops, {consequence}"
        )),
        _ => {}
    }
}
