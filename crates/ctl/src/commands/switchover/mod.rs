//! `switchover` and `failover`: sends the request, and reports its result.

mod questions;
mod warnings;

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use primacy_client::operations::switchover::{Plan, confirmation, request};
use primacy_client::operations::{Outcome, Status, failover, synchronous};
use primacy_client::{Remote, Target, store_deadline};
use primacy_dcs::Expected;
use primacy_model::api::replies;
use primacy_model::{Cluster, FailoverRequest, MemberName};

pub(super) use self::questions::requested_site;
use self::questions::{ask_group, choose_candidate, offer, plan};
use super::{sessions, strict};
use crate::clusters::Clusters;
use crate::console::ErrorStream;
use crate::context::Context;
use crate::error::refuse;
use crate::schedule::precise_timestamp;
use crate::signals::termination;
use crate::{Failure, Program};
pub(super) use primacy_client::operations::switchover::Kind;

/// The leader's refusal of an asynchronous candidate.
const NOT_SYNCHRONOUS: &str = "candidate name does not match with sync_standby";

pub(super) async fn run(context: &mut Context, kind: Kind) -> Result<(), Failure> {
    let is_given = |option| context.options.text(option).is_some();
    if context.program == Program::Patronictl && is_given("candidate") && is_given("site") {
        refuse!("--candidate and --site are mutually exclusive options");
    }
    if kind == Kind::Switchover && context.options.is_set("dry-run") {
        return super::check::dry_run(context).await;
    }
    let mut target = context.target()?;
    let remote = context.connect()?;
    let cluster = show_topology(context, &remote, &mut target).await?;
    if let Some(name) = strict::leading_candidate(context, &cluster) {
        strict::require_promotion(context, &remote, &target, &name).await?;
        return context.print(format!("{name} is already the leader. Nothing changed."));
    }
    if context.options.is_set("dry-run") {
        return describe_failover(context, &remote, &target, &cluster).await;
    }

    let has_routers = kind == Kind::Switchover
        && context.program == Program::Primacy
        && sessions::announce(context, &remote, &cluster).await?;
    let plan = plan(context, &remote, &target, &cluster, kind).await?;
    if context.options.is_set("keep-sessions") && !context.options.is_set("force") {
        // The operator may have taken minutes to answer.
        sessions::announce(context, &remote, &cluster).await?;
    }
    require_downtime(context, &remote, &target, &cluster, &plan).await?;
    let began = Instant::now();
    for text in warnings::delays(&cluster, &plan) {
        context.warn(text);
    }
    let answer = request_or_cancel(context, &remote, &target, &cluster, &plan).await?;
    match answer.code {
        Some(412)
            if let Some(candidate) = &plan.candidate
                && context.program == Program::Primacy
                && answer.text == NOT_SYNCHRONOUS =>
        {
            if !context.options.is_set("make-synchronous") {
                finish(context, &remote, &target, kind, &answer).await?;
                if !offer(context, &cluster, &candidate.name).await? {
                    return Ok(());
                }
                // The second attempt decides.
                context.shortfalls.clear();
            }
            make_synchronous(
                context,
                &remote,
                &target,
                &cluster,
                &candidate.name,
                plan.max_downtime,
            )
            .await?
        }
        Some(_) => finish(context, &remote, &target, kind, &answer).await?,
        None => {
            context.warn(&answer.text);
            write_request(context, &remote, &target, &cluster, &plan).await?
        }
    }
    if context.program == Program::Primacy
        && let Ok(after) = remote.read(&target).await
        && after.leader_name() != cluster.leader_name()
    {
        match warnings::lasting_replay(&remote, &after).await {
            Some(text) => context.warn(text),
            None if has_routers => sessions::report(context, &remote, &after, began).await?,
            None => {}
        }
    }
    strict::require_new_leader(context, &remote, &target, &plan).await
}

/// Prints the members, and returns the cluster to change. With Citus, that completes `target` with a group.
async fn show_topology(
    context: &mut Context,
    remote: &Remote,
    target: &mut Target,
) -> Result<Cluster, Failure> {
    let clusters = Clusters::read(context, remote, target).await?;
    context.print("Current cluster topology")?;
    context.show_all(target, &clusters)?;
    if target.group.is_none() && context.configured_group().is_some() {
        if context.options.is_set("force") {
            refuse!("For Citus clusters the --group must me specified");
        }
        target.group = Some(ask_group(context).await?);
    }
    Ok(match clusters {
        Clusters::One(cluster) => *cluster,
        Clusters::Groups(_) => remote.read(target).await?,
    })
}

/// Switches over to an asynchronous standby, which becomes synchronous for that time.
async fn make_synchronous(
    context: &mut Context,
    remote: &Remote,
    target: &Target,
    cluster: &Cluster,
    candidate: &MemberName,
    max_downtime: Option<Duration>,
) -> Result<(), Failure> {
    let mut errors = ErrorStream::of(&context.console);
    let progress = |text: &str| errors.write(&format!("{text}\n"));
    let signal = termination()?;
    context.console.set_terminal_in_use(true);
    let outcome = synchronous::switch_over(
        remote,
        target,
        cluster.leader_name(),
        candidate,
        max_downtime,
        progress,
        signal,
    )
    .await;
    let text = confirmation(outcome).map_err(Failure::Refused)?;
    context.print(format!("{} {text}", precise_timestamp()))?;
    context.show_members(target, &remote.read(target).await?)
}

/// Requests the change. Ctrl-C cancels the request until the primary stops, and a second one only ends the command.
async fn request_or_cancel(
    context: &mut Context,
    remote: &Remote,
    target: &Target,
    cluster: &Cluster,
    plan: &Plan,
) -> Result<Outcome, Failure> {
    let mut errors = ErrorStream::of(&context.console);
    let handles_interrupt = context.console.terminal_in_use();
    let (mut has_waited, mut is_cancelled) = (false, false);
    let progress = |text: &str| {
        has_waited = true;
        errors.write(&format!("{text}\n"));
    };
    let cancel = async {
        handles_interrupt.store(true, Ordering::Relaxed);
        if tokio::signal::ctrl_c().await.is_err() {
            std::future::pending::<()>().await;
        }
        is_cancelled = true;
        // The listener for all commands must not take this signal for the second one.
        tokio::task::yield_now().await;
        handles_interrupt.store(false, Ordering::Relaxed);
    };
    let answer = request(remote, target, cluster, plan, progress, cancel).await;
    context.console.set_terminal_in_use(false);
    let is_replaced = answer.code.is_none()
        && plan
            .leader
            .as_ref()
            .is_some_and(|it| it.data.awaits_candidates)
        && plan.kind == Kind::Switchover
        && remote
            .read(target)
            .await
            .is_ok_and(|it| it.leader_name().is_some_and(|new| !cluster.is_led_by(new)));
    match answer.code {
        // The store has had the request, so it must not be written again.
        None if has_waited || is_replaced => refuse!(
            "The result of the switchover is unknown: {}. `primacy list` shows the leader, and whether the switchover still waits",
            answer.text
        ),
        Some(_) if is_cancelled && answer.status == Status::Refused => {
            refuse!("The switchover was cancelled")
        }
        _ => Ok(answer),
    }
}

/// Refuses a switchover whose forecast exceeds `--max-downtime`.
async fn require_downtime(
    context: &Context,
    remote: &Remote,
    target: &Target,
    cluster: &Cluster,
    plan: &Plan,
) -> Result<(), Failure> {
    if plan.max_downtime.is_none() {
        return Ok(());
    }
    let (mut cluster, chosen) = (
        cluster.clone(),
        plan.candidate.as_ref().map(|it| it.name.clone()),
    );
    if let Some(name) = chosen
        .as_ref()
        .filter(|it| context.options.is_set("make-synchronous") && !cluster.sync.has_standby(it))
    {
        cluster.sync.standbys.push(name.clone());
    }
    let report =
        super::check::judge_switchover(remote, target, &cluster, chosen, plan.site.clone()).await;
    let result = report.require_downtime(plan.max_downtime);
    result.map_err(|reason| Failure::refused(format!("{reason}. Nothing was changed")))
}

/// `failover --dry-run`.
async fn describe_failover(
    context: &mut Context,
    remote: &Remote,
    target: &Target,
    cluster: &Cluster,
) -> Result<(), Failure> {
    if let Some(candidate) =
        choose_candidate(context, &target.scope, cluster, Kind::Failover).await?
    {
        let demoting = cluster.leader_name().map(|it| format!("demote {it}, and "));
        context.print(format!(
            "The command would ask the cluster to {}promote {}.",
            demoting.unwrap_or_default(),
            candidate.name
        ))?;
        if let Some(warning) = failover::split_brain(cluster) {
            context.print(format!("Warning: {warning}"))?;
        }
        match failover::loss(remote, cluster, &candidate).await {
            Some(loss) => context.print(format!("Warning: {loss}"))?,
            None => {
                context.print("Commits that have not reached that member by then would be lost.")?
            }
        }
    }
    context.print("Nothing was changed.")
}

/// Prints the response, and the member table on success.
async fn finish(
    context: &mut Context,
    remote: &Remote,
    target: &Target,
    kind: Kind,
    answer: &Outcome,
) -> Result<(), Failure> {
    let (status, body) = (answer.code.unwrap_or_default(), &answer.text);
    if matches!(answer.status, Status::Done | Status::Requested) {
        context.print(format!("{} {body}", precise_timestamp()))?;
        let cluster = remote.read(target).await?;
        return context.show_members(target, &cluster);
    }
    let action = match kind {
        Kind::Switchover => "Switchover",
        Kind::Failover => "Failover",
    };
    let outcome = if answer.status == Status::Unknown {
        "result unknown"
    } else {
        "failed"
    };
    context.print(format!("{action} {outcome}, details: {status}, {body}"))?;
    context.fail_if_strict(format!("{} {outcome}", kind.verb()));
    if context.program == Program::Primacy && body.contains(replies::NOT_SYNCHRONOUS) {
        let standbys = remote.read(target).await?.sync.standbys;
        let names: Vec<&str> = standbys.iter().map(|it| it.as_str()).collect();
        let names = if names.is_empty() {
            "none".into()
        } else {
            names.join(", ")
        };
        context.print(format!("synchronous standbys now: {names}"))?;
    }
    Ok(())
}

/// Writes the request to the store if the REST API is unreachable. This bypasses the API's checks.
async fn write_request(
    context: &mut Context,
    remote: &Remote,
    target: &Target,
    cluster: &Cluster,
    plan: &Plan,
) -> Result<(), Failure> {
    let verb = plan.kind.verb();
    context.warn("Failing over to DCS");
    context.warn(format!(
        "No member has checked whether this {verb} is possible"
    ));
    context.print(format!(
        "{} Could not {verb} using Patroni api, falling back to DCS",
        precise_timestamp()
    ))?;
    let leader = plan
        .leader
        .as_ref()
        .filter(|_| plan.kind == Kind::Switchover);
    let text = FailoverRequest::to_json(
        leader.map(|member| member.name.as_str()),
        plan.candidate.as_ref().map(|member| member.name.as_str()),
        plan.site.as_deref(),
        plan.scheduled_at.as_deref(),
    );
    let text = FailoverRequest::with_max_downtime(text, plan.max_downtime);
    remote
        .cluster(target)
        .write_failover(&text, Expected::Anything, store_deadline())
        .await?;
    context.show_members(target, cluster)
}
