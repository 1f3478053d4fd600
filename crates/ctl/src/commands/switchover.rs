use std::time::{Duration, Instant};

use itertools::Itertools;
use primacy_config::SynchronousMode;
use primacy_dcs::Expected;
use primacy_model::{Cluster, FailoverRequest, Member, MemberData};
use primacy_net::Method;
use serde_json::{Map, Value, json};

use super::{make_synchronous, sessions};
use crate::clusters::Clusters;
use crate::context::{Context, Remote, Target, global_config, store_deadline};
use crate::error::refuse;
use crate::http::{Answer, REQUEST_TIMEOUT};
use crate::members::leader;
use crate::schedule::{iso_8601, parse, precise_timestamp, suggestion};
use crate::{Failure, Program};

/// The leader's refusal of an asynchronous candidate.
const NOT_SYNCHRONOUS: &str = "candidate name does not match with sync_standby";

/// A planned or a forced change of leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Switchover,
    Failover,
}

/// The operator's choices.
struct Plan {
    kind: Kind,
    leader: Option<Member>,
    candidate: Option<Member>,
    /// ISO 8601.
    scheduled_at: Option<String>,
}

impl Kind {
    fn verb(self) -> &'static str {
        match self {
            Kind::Switchover => "switchover",
            Kind::Failover => "failover",
        }
    }
}

pub(super) async fn run(context: &mut Context, kind: Kind) -> Result<(), Failure> {
    if context.options.is_set("dry-run") {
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

    let has_routers = kind == Kind::Switchover
        && context.program == Program::Primacy
        && sessions::announce(context, &remote, &cluster).await?;
    let plan = plan(context, &target, &cluster, kind).await?;
    if context.options.is_set("keep-sessions") && !context.options.is_set("force") {
        // The operator may have taken minutes to answer.
        sessions::announce(context, &remote, &cluster).await?;
    }
    let began = Instant::now();
    if let Some(text) = plan
        .candidate
        .as_ref()
        .and_then(|it| expected_wait(&cluster, it))
    {
        context.warn(text);
    }
    match ask_member(&remote, &cluster, &plan).await {
        Ok(answer)
            if let Some(candidate) = &plan.candidate
                && context.program == Program::Primacy
                && (answer.status, answer.body.as_str()) == (412, NOT_SYNCHRONOUS) =>
        {
            let (leader, name) = (cluster.leader_name(), &candidate.name);
            if !context.options.is_set("make-synchronous") {
                finish(context, &remote, &target, kind, &answer).await?;
                if !make_synchronous::offer(context, &cluster, name).await? {
                    return Ok(());
                }
            }
            let text =
                make_synchronous::switch_over(context, &remote, &target, leader, name).await?;
            context.print(format!("{} {text}", precise_timestamp()))?;
            context.show_members(&target, &remote.read(&target).await?)
        }
        Ok(answer) => finish(context, &remote, &target, kind, &answer).await,
        Err(error) => {
            context.warn(&error);
            write_request(context, &remote, &target, &cluster, &plan).await
        }
    }?;
    if has_routers
        && let Ok(after) = remote.read(&target).await
        && after.leader_name() != cluster.leader_name()
    {
        sessions::report(context, &remote, &after, began).await?;
    }
    Ok(())
}

/// Switches over now, and returns the leader's confirmation.
pub(super) async fn switch_to(
    remote: &Remote,
    cluster: &Cluster,
    candidate: Member,
) -> Result<String, String> {
    let plan = Plan {
        kind: Kind::Switchover,
        leader: leader(cluster),
        candidate: Some(candidate),
        scheduled_at: None,
    };
    match ask_member(remote, cluster, &plan).await {
        Ok(Answer {
            status: 200, body, ..
        }) => Ok(body),
        Ok(Answer { status, body, .. }) => Err(format!(
            "the switchover was not confirmed: {status}, {body}"
        )),
        Err(error) => Err(format!("the result of the switchover is unknown: {error}")),
    }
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
    target: &Target,
    cluster: &Cluster,
    kind: Kind,
) -> Result<Plan, Failure> {
    let scope = &target.scope;
    let leader = leader(cluster);
    if kind == Kind::Switchover {
        choose_leader(context, target, cluster).await?;
    }
    let candidate = choose_candidate(context, scope, cluster, kind).await?;
    if kind == Kind::Failover {
        confirm_asynchronous(context, cluster, candidate.as_ref()).await?;
    }
    let scheduled_at = match kind {
        Kind::Switchover => choose_time(context, cluster).await?,
        Kind::Failover => None,
    };
    for option in ["make-synchronous", "keep-sessions"] {
        if scheduled_at.is_some() && context.options.is_set(option) {
            return Err(context.options.invalid(format!(
                "'--{option}' cannot be used with a scheduled time."
            )));
        }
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
        scheduled_at,
    })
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

/// Sends the request to the leader, or else to the candidate. Falls back to `/failover` for old Patroni versions.
async fn ask_member(remote: &Remote, cluster: &Cluster, plan: &Plan) -> Result<Answer, String> {
    let name = |member: &Option<Member>| {
        member
            .as_ref()
            .map_or(Value::Null, |member| json!(member.name))
    };
    let mut body = Map::new();
    body.insert("candidate".into(), name(&plan.candidate));
    if plan.kind == Kind::Switchover {
        body.insert("leader".into(), name(&plan.leader));
    }
    if let Some(at) = &plan.scheduled_at {
        body.insert("scheduled_at".into(), json!(at));
    }
    let body = Value::Object(body);
    let asked = plan
        .leader
        .as_ref()
        .or(plan.candidate.as_ref())
        .ok_or("the cluster has no leader")?;
    // The member itself waits for the outcome: twice the longer of ten seconds and loop_wait.
    let timeout = global_config(cluster)
        .loop_wait
        .max(Duration::from_secs(10))
        * 2
        + primacy_ha::bridge_delay(cluster)
        + primacy_ha::Drain::longest(global_config(cluster).drain_timeout)
        + REQUEST_TIMEOUT;
    let post = |endpoint| {
        remote
            .members
            .call(asked, Method::POST, endpoint, Some(&body), timeout)
    };
    let answer = post(plan.kind.verb()).await?;
    if answer.status == 501
        && answer
            .body
            .contains("Server does not support this operation")
    {
        return post("failover").await;
    }
    Ok(answer)
}

/// Prints the response, and the member table on success.
async fn finish(
    context: &mut Context,
    remote: &Remote,
    target: &Target,
    kind: Kind,
    answer: &Answer,
) -> Result<(), Failure> {
    let Answer { status, body, .. } = answer;
    if matches!(status, 200 | 202) {
        context.print(format!("{} {body}", precise_timestamp()))?;
        let cluster = remote.read(target).await?;
        return context.show_members(target, &cluster);
    }
    let action = match kind {
        Kind::Switchover => "Switchover",
        Kind::Failover => "Failover",
    };
    let outcome = if body.to_lowercase().contains("status unknown") {
        "result unknown"
    } else {
        "failed"
    };
    context.print(format!("{action} {outcome}, details: {status}, {body}"))?;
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
        plan.scheduled_at.as_deref(),
    );
    remote
        .cluster(target)
        .write_failover(&text, Expected::Anything, store_deadline())
        .await?;
    context.show_members(target, cluster)
}
