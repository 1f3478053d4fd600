//! Asks the operator for the arguments that the command line lacks, and validates them.

use itertools::Itertools;
use primacy_client::members::leader;
use primacy_client::operations::switchover::{Kind, Plan};
use primacy_client::operations::{failover, synchronous};
use primacy_client::{Remote, Target, global_config};
use primacy_config::SynchronousMode;
use primacy_model::{Cluster, Member, MemberData, MemberName};

use super::warnings::fragile_quorum;
use crate::context::Context;
use crate::error::refuse;
use crate::schedule::{iso_8601, parse, suggestion};
use crate::{Failure, Program};

/// Prompts for missing arguments and validates them.
pub(super) async fn plan(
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
        if let Some(warning) = failover::split_brain(cluster) {
            context.warn(warning);
        }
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
    let mut demoting = demoting.unwrap_or_default();
    let new_site = candidate.as_ref().map_or(&site, |it| &it.data.site);
    if let (Some(old), Some(new)) = (&cluster.status.current_site, new_site)
        && old != new
    {
        demoting += &format!(" in site {old} and switching to site {new}");
    }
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

pub(super) async fn ask_group(context: &mut Context) -> Result<u32, Failure> {
    loop {
        let text = context.console.prompt("Citus group", None).await?;
        match text.trim().parse() {
            Ok(group) => return Ok(group),
            Err(_) => context.print(format!("Error: '{text}' is not a valid integer."))?,
        }
    }
}

/// Returns `--site`, if a member there may lead.
pub(crate) fn requested_site(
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

pub(super) async fn choose_candidate(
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

/// Asks whether the candidate should become synchronous. A script, which has `--force` or no further input, declines.
pub(super) async fn offer(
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
