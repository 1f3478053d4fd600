use std::collections::BTreeMap;
use std::time::Duration;

use primacy_client::Remote;
use primacy_client::http::REQUEST_TIMEOUT;
use primacy_client::members::names;
use primacy_client::observe::facts::{RESPONSE_TIMEOUT, request_tests};
use primacy_client::operations::{self, Status};
use primacy_model::api::{CheckBody, StatusDocument, TrialResults, replies};
use primacy_model::{Member, MemberName, ProblemKind, State};

use serde_json::json;
use tokio::time::{Instant, sleep};

use super::all_answered;
use crate::Failure;
use crate::choice::{Purpose, choose, confirm};
use crate::clusters::Clusters;
use crate::context::Context;
use crate::error::refuse;

/// Time between two status requests.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum time for a member to stop its server and start copying. A member that is not copying after this time counts as done.
const COPY_START_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum time from the end of a copy until the member's problems show its result.
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum total wait. It exceeds the time for a base backup of many terabytes.
const REINIT_TIMEOUT: Duration = Duration::from_secs(48 * 3600);

pub(super) async fn run(context: &mut Context) -> Result<(), Failure> {
    let target = context.target()?;
    let wait = context.options.is_set("wait");
    let remote = context.connect()?;
    let clusters = Clusters::read(context, &remote, &target).await?;
    // The leader of a standby cluster copies the other site, if that is linked, or if its own WAL may have diverged.
    let global = primacy_client::global_config(clusters.main());
    let leader = clusters.main().leader_member();
    let includes_leader = global.upstream_site().is_some()
        || global.standby_cluster.is_some() && leader.is_some_and(|it| it.data.may_have_diverged);
    let purpose = Purpose {
        action: "reinitialize",
        role: if includes_leader { "member" } else { "replica" },
        ask: true,
    };
    let members = choose(context, &target, &clusters, purpose).await?;
    if members.is_empty() {
        context.fail_if_strict("name the member to reinitialize");
        return Ok(());
    }
    if context.options.is_set("dry-run") {
        if let Some(leader) = leader {
            let body = CheckBody::BaseBackup { base_backup: true };
            let tested = request_tests::<TrialResults>(&remote, leader, &body, RESPONSE_TIMEOUT);
            if let Some(obstacle) = tested.await.ok().flatten().and_then(|it| it.obstacle) {
                context.warn(obstacle);
            }
        }
        return context.print(format!(
            "The command would delete the data of {}, and copy it again. Nothing was changed.",
            names(&members)
        ));
    }
    confirm(context, "reinitialize", &members).await?;
    let (mut waiting, mut silent) = (Vec::new(), Vec::new());
    for member in &members {
        let before = if wait {
            fetch_status(&remote, member).await
        } else {
            None
        };
        match reinitialize(context, &remote, member).await? {
            Reply::Accepted if wait => {
                waiting.push((member.clone(), before.unwrap_or_default()));
            }
            Reply::Accepted => {}
            Reply::Refused => {
                context.fail_if_strict(format!("{} has refused to reinitialize", member.name))
            }
            Reply::None => silent.push(&member.name),
        }
    }
    wait_for(context, &remote, waiting).await?;
    all_answered(&silent)
}

/// A member's response to the request.
enum Reply {
    Accepted,
    Refused,
    None,
}

async fn reinitialize(
    context: &mut Context,
    remote: &Remote,
    member: &Member,
) -> Result<Reply, Failure> {
    let name = &member.name;
    let mut force = context.options.is_set("force");
    loop {
        let body = json!({"force": force, "from_leader": context.options.is_set("from-leader")});
        let answer = operations::reinitialize(remote, member, &body).await;
        let Some(code) = answer.code else {
            context.print(format!(
                "Failed: reinitialize for member {name}, ({})",
                answer.text
            ))?;
            return Ok(Reply::None);
        };
        if answer.status == Status::Requested {
            context.print(format!("Success: reinitialize for member {name}"))?;
            return Ok(Reply::Accepted);
        }
        let line = format!(
            "Failed: reinitialize for member {name}, status code={}, ({})",
            code, answer.text
        );
        context.print(&line)?;
        let question = "Do you want to cancel it and reinitialize anyway?";
        if force
            || !answer.text.ends_with(replies::IN_PROGRESS)
            || !context.console.confirm(question).await?
        {
            return Ok(Reply::Refused);
        }
        force = true;
    }
}

async fn fetch_status(remote: &Remote, member: &Member) -> Option<StatusDocument> {
    let answer = remote.get(member, "patroni", REQUEST_TIMEOUT).await.ok()?;
    StatusDocument::parse(answer.body).filter(|it| it.state.is_some())
}

/// Waits until each member has stopped copying or runs a new postmaster. Keeps waiting for members that do not respond.
async fn wait_for(
    context: &mut Context,
    remote: &Remote,
    mut waiting: Vec<(Member, StatusDocument)>,
) -> Result<(), Failure> {
    let begin = Instant::now();
    let mut copying: BTreeMap<MemberName, bool> = BTreeMap::new();
    let (mut reported_count, mut ended_at) = (0, BTreeMap::new());
    while !waiting.is_empty() {
        let members: Vec<Member> = waiting.iter().map(|(member, _)| member.clone()).collect();
        if reported_count != waiting.len() {
            context.print(format!(
                "Waiting for reinitialize to complete on: {}",
                names(&members)
            ))?;
            reported_count = waiting.len();
        }
        if begin.elapsed() > REINIT_TIMEOUT {
            refuse!(
                "{} did not complete within {} hours: look at their logs",
                names(&members),
                REINIT_TIMEOUT.as_secs() / 3600
            );
        }
        sleep(POLL_INTERVAL).await;
        for member in members {
            let Some(status) = fetch_status(remote, &member).await else {
                continue;
            };
            let seen = copying.entry(member.name.clone()).or_default();
            let is_copying = status.known_state() == Some(State::CreatingReplica);
            *seen |= is_copying;
            let before = waiting.iter().find(|(other, _)| other.name == member.name);
            // The postmaster's start time changes when the new copy starts.
            let started = &status.postmaster_start_time;
            let replaced = started.is_some()
                && before.is_some_and(|(_, it)| *started != it.postmaster_start_time);
            // An empty member keeps trying, so its state does not show the failure.
            let earlier = before.and_then(|(_, it)| it.problem(ProblemKind::CopyFailed));
            let failure = status.problem(ProblemKind::CopyFailed);
            if let Some(failure) = failure
                && earlier.is_none_or(|it| it.since != failure.since)
            {
                refuse!("{}", failure.text);
            }
            if !is_copying && (*seen || replaced || begin.elapsed() > COPY_START_TIMEOUT) {
                let end = ended_at
                    .entry(member.name.clone())
                    .or_insert_with(Instant::now);
                if !replaced && end.elapsed() < REPORT_TIMEOUT {
                    continue;
                }
                if let Some(failure) = failure.filter(|_| !replaced) {
                    refuse!("{}", failure.text);
                }
                if !*seen && !replaced {
                    context.fail_if_strict(format!(
                        "{} has shown no new copy. `primacy why` has the reason",
                        member.name
                    ));
                }
                context.print(format!("Reinitialize is completed on: {}", member.name))?;
                waiting.retain(|(other, _)| other.name != member.name);
            }
        }
    }
    Ok(())
}
