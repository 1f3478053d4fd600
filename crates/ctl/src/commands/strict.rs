//! The tests behind strict exit codes. They read the store, because a member's response does not prove the requested state.

use std::time::Duration;

use primacy_client::members::names;
use primacy_client::operations::switchover::Plan;
use primacy_client::{Remote, Target, global_config};
use primacy_model::{Cluster, Role};

use crate::Failure;
use crate::context::Context;
use crate::error::refuse;
use crate::procedures::steps::{Probe, Progress};

/// Maximum time for a new leader to replay its WAL, and to be promoted. It is the default of `primary_start_timeout`.
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(300);

pub(super) fn require_cluster(context: &mut Context, target: &Target, cluster: &Cluster) {
    if cluster.members.is_empty() && cluster.config.is_none() {
        context.fail_if_strict(format!("the store has no cluster {}", target.scope));
    }
}

/// Returns `--candidate` if that member leads, so that a repeated switchover or failover has nothing to do.
pub(super) fn leading_candidate(context: &Context, cluster: &Cluster) -> Option<String> {
    let text = |option| context.options.text(option);
    let name = text("candidate")?;
    let is_done = cluster.is_led_by(name)
        && text("leader") != Some(name)
        && text("scheduled").or(text("site")).is_none();
    (context.is_strict && is_done).then(|| name.to_owned())
}

/// Fails if another member than the requested one has won an accepted switchover or failover, or none has.
pub(super) async fn require_new_leader(
    context: &Context,
    remote: &Remote,
    target: &Target,
    plan: &Plan,
) -> Result<(), Failure> {
    if !context.is_strict || plan.scheduled_at.is_some() || !context.shortfalls.is_empty() {
        return Ok(());
    }
    let (cluster, verb) = (remote.read(target).await?, plan.kind.verb());
    let is_former = |name: &str| plan.leader.as_ref().is_some_and(|it| it.name == *name);
    let Some(leader) = cluster.leader_member().filter(|it| !is_former(&it.name)) else {
        refuse!("there is no new leader yet. The {verb} may still happen: see `primacy list`");
    };
    if plan
        .candidate
        .as_ref()
        .is_some_and(|it| it.name != leader.name)
        || plan.site.is_some() && plan.site != leader.data.site
    {
        refuse!(
            "{} leads, which was not requested. `primacy why` has the reason",
            leader.name
        );
    }
    require_promotion(context, remote, target, &leader.name).await
}

/// Waits until the leader is promoted. If that fails, the former primary may lead again, so a script must not reboot it earlier.
pub(super) async fn require_promotion(
    context: &Context,
    remote: &Remote,
    target: &Target,
    name: &str,
) -> Result<(), Failure> {
    let probe = async || {
        let cluster = match remote.read(target).await {
            Ok(cluster) => cluster,
            Err(error) => return Ok(Probe::Waiting(error.to_string())),
        };
        if !cluster.is_led_by(name) {
            refuse!("{name} no longer leads. `primacy why` has the reason");
        }
        let role = cluster.leader_member().and_then(|it| it.data.role);
        Ok(Probe::ready_if(
            matches!(role, Some(Role::Primary | Role::StandbyLeader)),
            format!("{name} leads, but is not promoted yet"),
        ))
    };
    Progress::of(context)
        .wait(Some(PROMOTION_TIMEOUT), probe)
        .await
}

/// With `--wait`, waits until every member has applied the pause, or its end. The key of a lost member expires meanwhile.
pub(super) async fn require_applied(
    context: &Context,
    remote: &Remote,
    target: &Target,
    pause: bool,
) -> Result<(), Failure> {
    if !context.is_strict || !context.options.is_set("wait") || !context.shortfalls.is_empty() {
        return Ok(());
    }
    let timeout = 2 * global_config(&remote.read(target).await?).ttl;
    let probe = async || {
        let mut late = remote.read(target).await?.members;
        late.retain(|it| it.data.api_url.is_some() && it.data.pause != pause);
        Ok(Probe::ready_if(
            late.is_empty(),
            format!("the change is not in effect on {}", names(&late)),
        ))
    };
    Progress::of(context).wait(Some(timeout), probe).await
}
