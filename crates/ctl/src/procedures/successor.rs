//! Chooses the leader after a restore was abandoned. The host of that restore must not win, because the other members would then lose
//! the commits after its recovery target.

use std::time::Duration;

use itertools::Itertools;
use primacy_client::{Remote, Target, global_config, store_deadline};
use primacy_dcs::Expected;
use primacy_ha::Choice;
use primacy_model::{Cluster, FailoverRequest, MemberName, Role, chain};

use super::steps::{report, wait_for};
use crate::Failure;
use crate::console::ErrorStream;
use crate::context::Context;

/// Maximum time for the standbys to start and to replay their WAL, and again for the promotion. After it, the operator chooses.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

/// Fails over to the member with the most WAL, unless a primary leads. `host` is the member that ran the restore.
pub(crate) async fn appoint(
    context: &mut Context,
    remote: &Remote,
    target: &Target,
    host: Option<&str>,
) -> Result<(), Failure> {
    let progress = ErrorStream::of(&context.console);
    let read = async || remote.read(target).await.map_err(|error| chain(&error));
    let limit = global_config(&remote.read(target).await?).ttl + STEP_TIMEOUT;
    let chosen = wait_for(&progress, limit, async || choose(read().await?, host)).await;
    let name = match chosen {
        Ok(Some(name)) => name,
        Ok(None) => return Ok(()),
        Err(obstacle) => {
            context.warn(obstacle);
            return Ok(());
        }
    };
    report(
        &progress,
        format!("promoting {name}, which has the most WAL"),
    );
    let request = FailoverRequest::to_json(None, Some(&name), None, None);
    let store = remote.cluster(target);
    (store.write_failover(&request, Expected::Anything, store_deadline())).await?;
    let promoted = wait_for(&progress, STEP_TIMEOUT, async || {
        let cluster = read().await?;
        let leader = cluster.leader_member();
        match leader.is_some_and(|it| it.data.role == Some(Role::Primary))
            && !cluster.sync.is_recovered
        {
            true => Ok(()),
            false => Err(format!("{name} has not been promoted yet")),
        }
    });
    if let Err(obstacle) = promoted.await {
        context.warn(obstacle);
    }
    Ok(())
}

/// Returns the member to promote, `None` if there is nothing for a program to choose, or what to wait for.
fn choose(mut cluster: Cluster, host: Option<&str>) -> Result<Option<MemberName>, String> {
    if !cluster.sync.is_recovered {
        return Ok(None);
    }
    if let Some(leader) = cluster.leader_name() {
        return Err(format!("{leader} still holds the leader lock"));
    }
    let members = &mut cluster.members;
    members
        .retain(|it| Some(it.name.as_str()) != host && it.data.role != Some(Role::Uninitialized));
    let starting = members
        .iter()
        .find(|it| it.data.xlog_location.is_none() || it.data.is_replaying_local_wal);
    if let Some(member) = starting {
        return Err(format!("{} has not replayed all of its WAL", member.name));
    }
    // Some members already have the restored data, and only the operator knows which data the applications need.
    if !members.iter().filter_map(|it| it.data.timeline).all_equal() {
        return Ok(None);
    }
    let candidates = cluster.members.iter().filter(|it| it.data.may_be_chosen());
    let mut names = candidates.map(|it| &it.name);
    Ok(names
        .find(|name| Choice::of(&cluster, name).ahead.is_empty())
        .cloned())
}
