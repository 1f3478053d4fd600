use std::time::Duration;

use futures_util::future::join_all;
use jiff::Timestamp;
use primacy_model::{Cluster, Member, MemberName};
use primacy_net::Method;
use serde_json::Value;

use crate::Failure;
use crate::check::{Facts, Report, judge};
use crate::context::{Context, Remote, Target, global_config, store_deadline};

/// Maximum time for one member. A failover would not wait longer for it either.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);

/// `check`: whether a failover would work now. It changes nothing. Patroni has no such command.
pub(super) async fn run(context: &mut Context) -> Result<(), Failure> {
    let untested = |failure: Failure| Failure::Untested(failure.to_string());
    let target = context.target_of_own_group()?;
    let remote = context.connect().map_err(untested)?;
    let cluster = remote.read(&target).await.map_err(untested)?;
    if cluster.members.is_empty() {
        return Err(Failure::Untested(format!(
            "cluster {} has no members in the store",
            target.scope
        )));
    }
    let report = examine(&remote, &target, &cluster, None).await;
    let text = match context.options.is_set("json") {
        true => format!("{}\n", report.json()),
        false => report.text(),
    };
    context.console.write(&text)?;
    match report.status() {
        0 => Ok(()),
        status => Err(Failure::Reported(status)),
    }
}

async fn status(remote: &Remote, member: &Member) -> Result<Value, String> {
    let response = remote
        .members
        .call(member, Method::GET, "", None, RESPONSE_TIMEOUT)
        .await?;
    serde_json::from_str(&response.body)
        .map_err(|_| format!("status code {} without JSON", response.status))
}

/// Tests whether a failover would work now.
pub(super) async fn examine(
    remote: &Remote,
    target: &Target,
    cluster: &Cluster,
    _candidate: Option<&MemberName>,
) -> Report {
    let members = cluster.members.iter();
    let members = members.filter(|member| member.data.api_url.is_some());
    let statuses = members.map(|member| async {
        let status = status(remote, member).await;
        (member.name.clone(), status)
    });
    let facts = Facts {
        cluster,
        global: &global_config(cluster),
        statuses: join_all(statuses).await.into_iter().collect(),
        // A store that cannot show its members has responded to the read all the same.
        store: remote
            .store
            .members(store_deadline())
            .await
            .unwrap_or_default(),
        now: Timestamp::now(),
    };
    judge(&target.scope, &facts)
}
