//! Pauses or resumes a cluster through the first member that responds.

use std::time::Duration;

use primacy_client::members::responsive_first;
use primacy_client::operations::{self, Status};
use primacy_client::{Remote, Target, global_config};
use primacy_model::{Cluster, Member};
use tokio::time::{Instant, sleep};

use crate::Failure;
use crate::context::Context;

/// Sends the request to the first member that responds, and prints the response. As in `patronictl`, a refusal is no error.
pub(crate) async fn set(
    context: &mut Context,
    remote: &Remote,
    target: &Target,
    cluster: &Cluster,
    pause: bool,
    wait: bool,
) -> Result<Status, Failure> {
    let verb = if pause { "pause" } else { "resume" };

    for member in responsive_first(cluster).await {
        let answer = operations::pause::set(remote, cluster, &member, pause).await;
        match answer.code {
            _ if answer.status == Status::Done => {
                let mut late = None;
                if wait {
                    context.print(format!(
                        "'{verb}' request sent, waiting until it is recognized by all nodes"
                    ))?;
                    late = wait_for(remote, target, cluster, pause).await?;
                }
                context.print(late.unwrap_or_else(|| format!("Success: {}", answer.text)))?;
                return Ok(Status::Done);
            }
            Some(code) => {
                context.print(format!(
                    "Failed: {verb} cluster management status code={code}, ({})",
                    answer.text
                ))?;
                return Ok(answer.status);
            }
            None => {
                context.warn(&answer.text);
                context.warn(format!("Member {} is not accessible", member.name));
            }
        }
    }
    Err(Failure::refused("Can not find accessible cluster member"))
}

/// Waits until every member publishes the pause state. After a timeout, it returns a message about members that updated their keys without
/// that state.
pub(crate) async fn wait_for(
    remote: &Remote,
    target: &Target,
    before: &Cluster,
    pause: bool,
) -> Result<Option<String>, Failure> {
    let loop_wait = global_config(before).loop_wait;
    let deadline = Instant::now() + loop_wait + Duration::from_secs(1);
    let addressed: Vec<&Member> = before
        .members
        .iter()
        .filter(|member| member.data.api_url.is_some())
        .collect();
    loop {
        let now = remote.read(target).await?;
        let differing: Vec<(&Member, &Member)> = addressed
            .iter()
            .filter_map(|then| Some((*then, now.member(&then.name)?)))
            .filter(|(_, now)| now.data.pause != pause)
            .collect();
        if differing.is_empty() {
            return Ok(None);
        }
        if Instant::now() >= deadline {
            let spoken = differing
                .iter()
                .filter(|(then, now)| then.version != now.version);
            let names: Vec<&str> = spoken.map(|(_, now)| now.name.as_str()).collect();
            return Ok((!names.is_empty()).then(|| {
                format!(
                    "{} members didn't recognized pause state after {} seconds",
                    names.join(", "),
                    loop_wait.as_secs()
                )
            }));
        }
        sleep(Duration::from_secs(1)).await;
    }
}
