use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use itertools::Itertools;
use primacy_client::check::{indispensable_hosts, quorum_warning};
use primacy_client::members::leader;
use primacy_client::operations::switchover::{Plan, confirmation, hang_advice, request};
use primacy_client::operations::{Outcome, Status, failover, synchronous};
use primacy_client::{Remote, Target, global_config, store_deadline};
use primacy_config::SynchronousMode;
use primacy_dcs::{Expected, Majority, Roster};
use primacy_model::{Cluster, FailoverRequest, Member, MemberData, MemberName};

use super::{sessions, strict};
use crate::clusters::Clusters;
use crate::console::ErrorStream;
use crate::context::Context;
use crate::error::refuse;
use crate::schedule::{iso_8601, parse, precise_timestamp, suggestion};
use crate::signals::termination;
use crate::{Failure, Program};
pub(super) use primacy_client::operations::switchover::Kind;

/// The leader's refusal of an asynchronous candidate.
const NOT_SYNCHRONOUS: &str = "candidate name does not match with sync_standby";

/// Maximum time for the voters of the store to respond. Only a warning depends on them.
const VOTERS_TIMEOUT: Duration = Duration::from_millis(750);

/// Maximum time for the status of the new leader. Only a warning depends on it.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// Time before a second look at its replay. With an archive, the empty rest of the last WAL file looks like a backlog for a moment.
const REPLAY_DELAY: Duration = Duration::from_secs(1);

pub(super) async fn run(context: &mut Context, kind: Kind) -> Result<(), Failure> {
    if kind == Kind::Switchover && context.options.is_set("dry-run") {
        return super::check::dry_run(context).await;
    }
    let mut target = context.target()?;
    let remote = context.connect()?;
    let clusters = Clusters::read(context, &remote, &target).await?;
    context.print("Current cluster topology")?;
    context.show_all(&target, &clusters)?;
    if target.group.is_none() && context.configured_group().is_some() {
        if context.options.is_set("force") {
            refuse!("For Citus clusters the --group must me specified");
        }
        target.group = Some(ask_group(context).await?);
    }
    let cluster = match clusters {
        Clusters::One(cluster) => *cluster,
        Clusters::Groups(_) => remote.read(&target).await?,
    };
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
    if let Some(text) = plan
        .candidate
        .as_ref()
        .and_then(|it| expected_wait(&cluster, it))
    {
        context.warn(text);
    }
    let candidate = plan.candidate.as_ref().map(|it| &it.name);
    if kind == Kind::Switchover
        && plan.scheduled_at.is_none()
        && let Some(text) = hang_advice(&cluster, candidate.or(cluster.sync.standbys.first()))
    {
        context.warn(text);
    }
    let mut errors = ErrorStream::of(&context.console);
    let progress = |text: &str| errors.write(&format!("{text}\n"));
    let answer = request_or_cancel(context, &remote, &target, &cluster, &plan).await?;
    match answer.code {
        Some(412)
            if let Some(candidate) = &plan.candidate
                && context.program == Program::Primacy
                && answer.text == NOT_SYNCHRONOUS =>
        {
            let (leader, name) = (cluster.leader_name(), &candidate.name);
            if !context.options.is_set("make-synchronous") {
                finish(context, &remote, &target, kind, &answer).await?;
                if !offer(context, &cluster, name).await? {
                    return Ok(());
                }
                // The second attempt decides.
                context.shortfalls.clear();
            }
            let signal = termination()?;
            context.console.set_terminal_in_use(true);
            let outcome = synchronous::switch_over(
                &remote,
                &target,
                leader,
                name,
                plan.max_downtime,
                progress,
                signal,
            )
            .await;
            let text = confirmation(outcome).map_err(Failure::Refused)?;
            context.print(format!("{} {text}", precise_timestamp()))?;
            context.show_members(&target, &remote.read(&target).await?)
        }
        Some(_) => finish(context, &remote, &target, kind, &answer).await,
        None => {
            context.warn(&answer.text);
            write_request(context, &remote, &target, &cluster, &plan).await
        }
    }?;
    if context.program == Program::Primacy
        && let Ok(after) = remote.read(&target).await
        && after.leader_name() != cluster.leader_name()
    {
        if unfinished_replay(&remote, &after).await.is_some() {
            tokio::time::sleep(REPLAY_DELAY).await;
            if let Some(text) = unfinished_replay(&remote, &after).await {
                context.warn(text);
                return strict::require_new_leader(context, &remote, &target, &plan).await;
            }
        }
        if has_routers {
            sessions::report(context, &remote, &after, began).await?;
        }
    }
    strict::require_new_leader(context, &remote, &target, &plan).await
}

/// Requests the change. Ctrl-C cancels the request when the leader waits for the candidate, and a second one only ends the command.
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

/// Returns a warning if the new leader cannot accept writes yet. A member confirms the request as soon as the lock has moved.
async fn unfinished_replay(remote: &Remote, cluster: &Cluster) -> Option<String> {
    let leader = cluster
        .leader_member()
        .filter(|_| global_config(cluster).standby_cluster.is_none())?;
    let response = remote.get(leader, "", STATUS_TIMEOUT).await.ok()?;
    let replay =
        primacy_ha::PeerReport::from_json(&serde_json::from_str(&response.body).ok()?)?.replay;
    replay.may_take_long().then(|| {
        format!(
            "{} is still read-only: it must first replay {replay}",
            leader.name
        )
    })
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
        match failover::loss(remote, cluster, &candidate).await {
            Some(loss) => context.print(format!("Warning: {loss}"))?,
            None => {
                context.print("Commits that have not reached that member by then would be lost.")?
            }
        }
    }
    context.print("Nothing was changed.")
}

/// Asks whether the candidate should become synchronous. A script, which has `--force` or no further input, declines.
async fn offer(
    context: &mut Context,
    cluster: &Cluster,
    candidate: &MemberName,
) -> Result<bool, Failure> {
    if let Err(reason) = synchronous::require_possible(cluster, candidate) {
        context.console.error(&format!("{reason}\n"));
        return Ok(false);
    }
    if context.options.is_set("force") {
        let text = format!(
            "With --make-synchronous, all standbys become synchronous until {candidate} leads.\n"
        );
        context.console.error(&text);
        return Ok(false);
    }
    let question = format!(
        "Make all standbys synchronous until {candidate} leads, and switch over? Commits wait for the slowest one meanwhile"
    );
    match context.console.confirm(&question).await {
        Err(Failure::Aborted) => context.print("").map(|()| false),
        answer => answer,
    }
}

/// Names the hosts whose loss would stop writes after the switchover.
async fn fragile_quorum(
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

async fn ask_group(context: &mut Context) -> Result<u32, Failure> {
    loop {
        let text = context.console.prompt("Citus group", None).await?;
        match text.trim().parse() {
            Ok(group) => return Ok(group),
            Err(_) => context.print(format!("Error: '{text}' is not a valid integer."))?,
        }
    }
}

/// Prompts for missing arguments and validates them.
async fn plan(
    context: &mut Context,
    remote: &Remote,
    target: &Target,
    cluster: &Cluster,
    kind: Kind,
) -> Result<Plan, Failure> {
    let scope = &target.scope;
    let max_downtime = context.options.seconds("max-downtime")?;
    let leader = leader(cluster);
    if kind == Kind::Switchover {
        choose_leader(context, target, cluster).await?;
    }
    let site = match kind {
        Kind::Switchover => requested_site(context, cluster)?,
        // As in Patroni, a failover needs a candidate, and `--site` only limits the choice.
        Kind::Failover => None,
    };
    let candidate = match site {
        Some(_) => None,
        None => choose_candidate(context, scope, cluster, kind).await?,
    };
    if kind == Kind::Failover {
        if let Some(candidate) = &candidate
            && let Some(loss) = failover::loss(remote, cluster, candidate).await
        {
            context.warn(loss.to_string());
        }
        confirm_asynchronous(context, cluster, candidate.as_ref()).await?;
    }
    let scheduled_at = match kind {
        Kind::Switchover => choose_time(context, cluster).await?,
        Kind::Failover => None,
    };
    for option in ["make-synchronous", "keep-sessions", "max-downtime"] {
        let is_given = context.options.is_set(option) || context.options.text(option).is_some();
        if scheduled_at.is_some() && is_given {
            return Err(context.options.invalid(format!(
                "'--{option}' cannot be used with a scheduled time."
            )));
        }
    }

    if kind == Kind::Switchover
        && context.program == Program::Primacy
        && let Some(text) = fragile_quorum(remote, cluster, candidate.as_ref()).await
    {
        context.warn(text);
    }
    let demoting = leader
        .as_ref()
        .map(|leader| format!(", demoting current leader {}", leader.name));
    let demoting = demoting.unwrap_or_default();
    let verb = kind.verb();
    let (question, refusal) = match (&scheduled_at, kind) {
        (Some(at), _) => (
            format!(
                "Are you sure you want to schedule switchover of cluster {scope} at {at}{demoting}?"
            ),
            "Aborting scheduled switchover",
        ),
        (None, _) => (
            format!("Are you sure you want to {verb} cluster {scope}{demoting}?"),
            &*format!("Aborting {verb}"),
        ),
    };
    context.confirm(&question, refusal).await?;
    Ok(Plan {
        kind,
        leader,
        candidate,
        site,
        scheduled_at,
        max_downtime,
    })
}

/// Returns `--site`, if a member there may lead.
pub(super) fn requested_site(
    context: &Context,
    cluster: &Cluster,
) -> Result<Option<String>, Failure> {
    let Some(site) = context.options.text("site") else {
        return Ok(None);
    };
    for option in ["candidate", "make-synchronous"] {
        if context.options.text(option).is_some() || context.options.is_set(option) {
            return Err(context
                .options
                .invalid(format!("'--site' cannot be used with '--{option}'.")));
        }
    }
    // Patroni 4.1 and earlier releases would choose any member.
    if let Some(leader) = cluster.leader_member().filter(|it| it.data.site.is_none()) {
        refuse!(
            "The leader {} has no site. Name a member with --candidate",
            leader.name
        );
    }
    let may_lead = |it: &Member| !cluster.is_led_by(&it.name) && !it.data.tags.nofailover();
    let mut members = cluster.members.iter();
    if !members.any(|it| it.data.site.as_deref() == Some(site) && may_lead(it)) {
        refuse!("Site {site} has no replica that may lead. `primacy list` shows the sites");
    }
    Ok(Some(site.to_owned()))
}

async fn choose_leader(
    context: &mut Context,
    target: &Target,
    cluster: &Cluster,
) -> Result<(), Failure> {
    let Some(current) = cluster.leader_name() else {
        refuse!("This cluster has no leader");
    };
    let standby = global_config(cluster).standby_cluster.is_some();
    let title = if standby { "Standby Leader" } else { "Primary" };
    let named = context.option_or_prompt("leader", title, current).await?;
    if *current != *named {
        refuse!(
            "Member {named} is not the leader of cluster {}",
            target.scope
        );
    }
    Ok(())
}

async fn choose_candidate(
    context: &mut Context,
    scope: &str,
    cluster: &Cluster,
    kind: Kind,
) -> Result<Option<Member>, Failure> {
    // Without a leader, the operator may choose a member that has withdrawn itself.
    let by_hand = kind == Kind::Failover && cluster.is_unlocked();
    let is_candidate = |data: &MemberData| match by_hand {
        true => data.may_be_chosen(),
        false => !data.tags.nofailover(),
    };
    let mut candidates: Vec<&Member> = cluster
        .members
        .iter()
        .filter(|member| !cluster.is_led_by(&member.name) && is_candidate(&member.data))
        .collect();
    let site = context.options.text("site").map(str::to_owned);
    candidates.retain(|it| site.is_none() || it.data.site == site);
    candidates.sort_by(|a, b| a.name.cmp(&b.name));
    if candidates.is_empty() {
        refuse!("No candidates found to {} to", kind.verb());
    }
    let mut names = candidates.iter().map(|member| format!("'{}'", member.name));
    let question = format!("Candidate [{}]", names.join(", "));
    let named = context.option_or_prompt("candidate", &question, "").await?;
    if named.is_empty() {
        return match kind {
            Kind::Switchover => Ok(None),
            Kind::Failover => Err(Failure::refused(
                "Failover could be performed only to a specific candidate",
            )),
        };
    }
    if cluster.is_led_by(&named) {
        refuse!("Member {named} is already the leader of cluster {scope}");
    }
    if let Some(site) = site.filter(|site| {
        cluster
            .member(&named)
            .is_some_and(|it| it.data.site.as_ref() != Some(site))
    }) {
        refuse!("Member {named} is not in site {site}");
    }
    match candidates.into_iter().find(|member| member.name == *named) {
        Some(member) => Ok(Some(member.clone())),
        None => Err(Failure::refused(format!(
            "Member {named} does not exist in cluster {scope} or is tagged as nofailover"
        ))),
    }
}

async fn confirm_asynchronous(
    context: &mut Context,
    cluster: &Cluster,
    candidate: Option<&Member>,
) -> Result<(), Failure> {
    let synchronous = global_config(cluster).synchronous_mode != SynchronousMode::Off;
    let Some(candidate) = candidate.filter(|member| {
        synchronous && cluster.sync.is_active() && !cluster.sync.has_member(&member.name)
    }) else {
        return Ok(());
    };
    let question = format!(
        "Are you sure you want to failover to the asynchronous node {}?",
        candidate.name
    );
    context.confirm(&question, "Aborting failover").await
}

async fn choose_time(context: &mut Context, cluster: &Cluster) -> Result<Option<String>, Failure> {
    let question = format!(
        "When should the switchover take place (e.g. {} ) ",
        suggestion()
    );
    let text = context.option_or_prompt("scheduled", &question, "now");
    let Some(at) = parse(&text.await?)? else {
        return Ok(None);
    };
    if global_config(cluster).pause {
        refuse!("Can't schedule switchover in the paused state");
    }
    let pending = cluster
        .failover
        .as_ref()
        .and_then(|request| request.scheduled_at.as_ref());
    if let Some(pending) = pending {
        context.warn(format!(
            "This replaces the switchover that is scheduled at {}",
            pending.text()
        ));
    }
    Ok(Some(iso_8601(&at, 'T')))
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
    if context.program == Program::Primacy && body.contains("sync_standby") {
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
