use jiff::ZonedDateTime;
use primacy_client::members::names;
use primacy_client::operations::{self, Status};
use primacy_client::{Remote, global_config};
use primacy_model::{Member, Role, parse_server_version};

use rand::seq::IndexedRandom;
use serde_json::{Map, Value, json};

use super::all_answered;
use super::flush::discard_restart;
use crate::Failure;
use crate::choice::{Purpose, choose};
use crate::clusters::Clusters;
use crate::context::Context;
use crate::error::refuse;
use crate::procedures::planned::rolling;
use crate::procedures::restart::Printed;
use crate::schedule::{iso_8601, parse, suggestion};

/// The response of a member that needs no restart, according to `--pending` or `--pg-version`.
const NOT_NEEDED: &str = "restart conditions are not satisfied";

pub(super) async fn run(context: &mut Context) -> Result<(), Failure> {
    rolling::validate(&context.options)?;
    if context.options.is_set("rolling") {
        return rolling::run(context).await;
    }
    let target = context.target()?;
    let role = context.options.role()?.unwrap_or("any").to_owned();
    let remote = context.connect()?;
    let clusters = Clusters::read(context, &remote, &target).await?;
    let purpose = Purpose {
        action: "restart",
        role: &role,
        ask: false,
    };
    let mut members = choose(context, &target, &clusters, purpose).await?;

    let scheduled = choose_time(context).await?;
    let pending = context.options.is_set("pending");
    if pending && scheduled.is_none() {
        members.retain(|member| member.data.pending_restart.is_some());
    }
    if context.options.is_set("any") {
        members = members
            .choose(&mut rand::rng())
            .cloned()
            .into_iter()
            .collect();
    }
    confirm(context, &members, scheduled.as_ref(), pending).await?;
    let version = choose_version(context).await?;
    if scheduled.is_some() && global_config(clusters.main()).pause {
        refuse!("Can't schedule restart in the paused state");
    }

    let body = body(context, scheduled.as_ref(), version, pending);
    // Members reject a time in the past, so do not cancel their existing schedule for it.
    let moves = context.options.is_set("force")
        && scheduled
            .as_ref()
            .is_some_and(|at| *at > ZonedDateTime::now());
    // PostgreSQL may refuse to start with its new settings. Then the leader must still run with the old ones.
    members.sort_by_key(leads);
    let mut silent = Vec::new();
    for (index, member) in members.iter().enumerate() {
        let outcome = restart(context, &remote, member, &body, moves).await?;
        if !outcome.answered {
            silent.push(&member.name);
        }
        context.print(&outcome.text)?;
        let left = &members[index + 1..];
        if outcome.start_failed && !left.is_empty() {
            let text = format!("Stopped after the failure. Not restarted: {}", names(left));
            context.print(&text)?;
            break;
        }
    }
    all_answered(&silent)
}

fn leads(member: &Member) -> bool {
    let role = member.data.role;
    role.is_some_and(|role| role.accepts_writes() || role == Role::StandbyLeader)
}

async fn choose_time(context: &mut Context) -> Result<Option<ZonedDateTime>, Failure> {
    let question = format!(
        "When should the restart take place (e.g. {}) ",
        suggestion()
    );
    let text = context.option_or_prompt("scheduled", &question, "now");
    parse(&text.await?)
}

async fn confirm(
    context: &mut Context,
    members: &[Member],
    scheduled: Option<&ZonedDateTime>,
    pending: bool,
) -> Result<(), Failure> {
    let names = names(members);
    let (question, refusal) = match scheduled {
        None => (format!("Are you sure you want to restart members {names}?"), "Aborted restart"),
        Some(_) if pending => (
            "The nodes needing a restart will be identified at the scheduled time, and might be different from the ones showing pending restart right now. Is this fine?".to_owned(),
            "Aborted scheduled restart",
        ),
        Some(at) => (
            format!("Are you sure you want to schedule restart of members {names} at {}?", iso_8601(at, ' ')),
            "Aborted scheduled restart",
        ),
    };
    context.confirm(&question, refusal).await
}

async fn choose_version(context: &mut Context) -> Result<Option<String>, Failure> {
    let question = "Restart if the PostgreSQL version is less than provided (e.g. 9.5.2) ";
    let text = context.option_or_prompt("pg-version", question, "").await?;
    if text.is_empty() {
        return Ok(None);
    }
    parse_server_version(&text).map_err(Failure::Refused)?;
    Ok(Some(text))
}

fn body(
    context: &Context,
    scheduled: Option<&ZonedDateTime>,
    version: Option<String>,
    pending: bool,
) -> Value {
    let mut body = Map::new();
    if pending {
        body.insert("restart_pending".into(), json!(true));
    }
    if let Some(version) = version {
        body.insert("postgres_version".into(), json!(version));
    }
    if let Some(at) = scheduled {
        body.insert("schedule".into(), json!(iso_8601(at, 'T')));
    }
    if let Some(timeout) = context.options.text("timeout") {
        body.insert("timeout".into(), json!(timeout));
    }
    Value::Object(body)
}

/// Requests the restart of one member. With `moves`, it replaces a restart that is already scheduled.
async fn restart(
    context: &mut Context,
    remote: &Remote,
    member: &Member,
    body: &Value,
    moves: bool,
) -> Result<Printed, Failure> {
    let moved = moves && member.data.scheduled_restart.is_some();
    if moved && let Err(line) = discard_restart(remote, member).await {
        context.print(&line)?;
    }
    let answer = operations::restart(remote, member, body).await;
    if !matches!(answer.status, Status::Done | Status::Requested) && answer.text != NOT_NEEDED {
        context.fail_if_strict(format!("{} has not confirmed the restart", member.name));
    }
    Ok(Printed::of(&member.name, answer))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn versions() {
        let refusal = |text: &str| parse_server_version(text).err();
        for text in ["9.5.2", "15.18", "10.0", "15.1.1"] {
            assert_eq!(refusal(text), None, "{text}");
        }
        for text in ["9.1", "15", "9.5.2.1"] {
            let expected =
                format!("Invalid PostgreSQL version format: X.Y or X.Y.Z is accepted: {text}");
            assert_eq!(refusal(text), Some(expected));
        }
        assert_eq!(
            refusal("a.b"),
            Some("Invalid PostgreSQL version: a.b".into())
        );
    }

    proptest! {
        #[test]
        fn any_version_is_accepted_or_refused(text: String) {
            let _ = parse_server_version(&text);
        }
    }
}
