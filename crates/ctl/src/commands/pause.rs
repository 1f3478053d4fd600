use std::time::Duration;

use primacy_client::members::leader_first;
use primacy_client::operations::{self, Status};
use primacy_client::{Remote, Target, global_config};
use primacy_config::SynchronousMode;
use primacy_model::{Cluster, Member, ReplicationState};

use tokio::time::{Instant, sleep};

use crate::Failure;
use crate::context::Context;
use crate::error::refuse;

pub(super) async fn run(context: &mut Context, pause: bool) -> Result<(), Failure> {
    let target = context.target_of_own_group()?;
    let remote = context.connect()?;
    let cluster = remote.read(&target).await?;
    match (global_config(&cluster).pause, pause) {
        (true, true) => refuse!("Cluster is already paused"),
        (false, false) => refuse!("Cluster is not paused"),
        _ => {}
    }
    if pause {
        warn_before_maintenance(context, &remote, &cluster).await;
    }
    let wait = context.options.is_set("wait");
    set(context, &remote, &target, &cluster, pause, wait).await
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

/// Sends the request to the first member that responds.
pub(super) async fn set(
    context: &mut Context,
    remote: &Remote,
    target: &Target,
    cluster: &Cluster,
    pause: bool,
    wait: bool,
) -> Result<(), Failure> {
    let verb = if pause { "pause" } else { "resume" };

    for member in leader_first(cluster) {
        let answer = operations::pause(remote, &member, pause).await;
        match answer.code {
            _ if answer.status == Status::Done => {
                if wait {
                    context.print(format!(
                        "'{verb}' request sent, waiting until it is recognized by all nodes"
                    ))?;
                    if let Some(late) = wait_for(remote, target, cluster, pause).await? {
                        return context.print(&late);
                    }
                }

                return context.print(format!("Success: {}", answer.text));
            }
            Some(code) => {
                return context.print(format!(
                    "Failed: {verb} cluster management status code={}, ({})",
                    code, answer.text
                ));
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
async fn wait_for(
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
