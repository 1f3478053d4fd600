use primacy_client::members::responsive_first;
use primacy_client::{Remote, Target, store_deadline};
use primacy_dcs::Expected;
use primacy_model::{Cluster, FailoverRequest, Member};
use primacy_net::Method;

use super::written;
use crate::Failure;
use crate::choice::{Purpose, choose_among, confirm};
use crate::clusters::{COORDINATOR, Clusters};
use crate::context::Context;
use crate::schedule::precise_timestamp;

/// `flush`: what to discard is the last argument.
pub(super) async fn run(context: &mut Context) -> Result<(), Failure> {
    let mut members = context.options.texts("MEMBER_NAMES");
    let subject = members.pop();
    let target = context.target()?;
    match subject.as_deref() {
        Some("restart") => restarts(context, &target, members).await,
        Some("switchover") => switchover(context, &target).await,
        None => Err(context.options.invalid(
            "Missing argument '{restart|switchover}'. Choose from:\n\trestart,\n\tswitchover",
        )),
        Some(other) => Err(context.options.invalid(format!(
            "Invalid value for '{{restart|switchover}}': '{other}' is not one of 'restart', 'switchover'."
        ))),
    }
}

async fn restarts(
    context: &mut Context,
    target: &Target,
    members: Vec<String>,
) -> Result<(), Failure> {
    let role = context.options.role()?.unwrap_or("any").to_owned();
    let remote = context.connect()?;
    let clusters = Clusters::read(context, &remote, target).await?;
    let purpose = Purpose {
        action: "flush",
        role: &role,
        ask: false,
    };
    let members = choose_among(context, target, &clusters, purpose, members).await?;
    confirm(context, "flush", &members).await?;
    for member in &members {
        let line = match member.data.scheduled_restart {
            None => format!("No scheduled restart for member {}", member.name),
            Some(_) => match discard_restart(&remote, member).await {
                Ok(()) => format!(
                    "Success: flush scheduled restart for member {}",
                    member.name
                ),
                Err(line) => {
                    context.fail_if_strict(format!(
                        "the restart of {} may still be scheduled",
                        member.name
                    ));
                    line
                }
            },
        };
        context.print(&line)?;
    }
    Ok(())
}

/// Cancels the member's scheduled restart. The error is the line to print.
pub(super) async fn discard_restart(remote: &Remote, member: &Member) -> Result<(), String> {
    let failed = format!("Failed: flush scheduled restart for member {}", member.name);
    match remote
        .request(member, Method::DELETE, "restart", None)
        .await
    {
        Ok(answer) if answer.status == 200 => Ok(()),
        Ok(answer) => Err(format!(
            "{failed}, status code={}, ({})",
            answer.status, answer.body
        )),
        Err(error) => Err(format!("{failed}, ({error})")),
    }
}

async fn switchover(context: &mut Context, target: &Target) -> Result<(), Failure> {
    // For Citus, default to the coordinator group.
    let target = match (target.group, context.configured_group()) {
        (None, Some(_)) => target.in_group(COORDINATOR),
        _ => target.clone(),
    };
    let remote = context.connect()?;
    let cluster = remote.read(&target).await?;
    super::strict::require_cluster(context, &target, &cluster);
    let Some(request) = cluster.cancellable_switchover() else {
        if context.program == crate::Program::Primacy
            && cluster
                .failover
                .as_ref()
                .is_some_and(|it| it.is_switchover())
        {
            context.warn("a switchover has begun, and cannot be cancelled now");
        }
        return context.print("No pending scheduled switchover");
    };
    if ask_members(context, &remote, &cluster).await? {
        return Ok(());
    }
    context.warn("Failing over to DCS");
    context.print(format!(
        "{} Could not find any accessible member of cluster {}",
        precise_timestamp(),
        target.scope
    ))?;
    let expected = Expected::Version(request.version);
    let outcome = remote
        .cluster(&target)
        .write_failover(FailoverRequest::CLEARED, expected, store_deadline())
        .await;
    written(
        outcome,
        "the scheduled switchover was changed meanwhile: check it with `list`",
    )
}

/// Whether a member gave a final answer.
async fn ask_members(
    context: &mut Context,
    remote: &Remote,
    cluster: &Cluster,
) -> Result<bool, Failure> {
    for member in responsive_first(cluster).await {
        match remote
            .request(&member, Method::DELETE, "switchover", None)
            .await
        {
            Ok(answer) => {
                let (line, last) = match answer.status {
                    200 => ("Success: scheduled switchover deleted".to_owned(), true),
                    404 if answer.body == FailoverRequest::TOO_LATE => {
                        context.fail_if_strict("the switchover continues");
                        (format!("Failed: {}", answer.body), true)
                    }
                    404 => ("Failed: no switchover is scheduled".to_owned(), true),
                    status => {
                        let body = &answer.body;
                        (
                            format!(
                                "Failed: member={}, status_code={status}, ({body})",
                                member.name
                            ),
                            false,
                        )
                    }
                };
                context.print(&line)?;
                if last {
                    return Ok(true);
                }
            }
            Err(error) => {
                context.warn(&error);
                context.warn(format!("Member {} is not accessible", member.name));
            }
        }
    }
    Ok(false)
}
