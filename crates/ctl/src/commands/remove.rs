use primacy_client::store_deadline;

use crate::Failure;
use crate::context::Context;
use crate::error::refuse;
use crate::render::View;

pub(super) async fn run(context: &mut Context) -> Result<(), Failure> {
    let format = context.options.format()?;
    let target = context.target()?;
    if target.group.is_none() && context.configured_group().is_some() {
        refuse!("For Citus clusters the --group must me specified");
    }
    let remote = context.connect()?;
    let cluster = remote.read(&target).await?;
    context.show(&target, View::of(&target, &cluster), format)?;

    let scope = &target.scope;
    if context
        .console
        .prompt("Please confirm the cluster name to remove", None)
        .await?
        != *scope
    {
        refuse!("Cluster names specified do not match");
    }
    const AWARE: &str = "Yes I am aware";
    let question = format!(
        "You are about to remove all information in DCS for {scope}, please type: \"{AWARE}\""
    );
    if context.console.prompt(&question, None).await? != AWARE {
        refuse!("You did not exactly type \"{AWARE}\"");
    }
    if let Some(leader) = cluster.leader_name() {
        let question =
            "This cluster currently is healthy. Please specify the leader name to continue";
        if *leader != *context.console.prompt(question, None).await? {
            refuse!("You did not specify the current leader of the cluster");
        }
    }
    Ok(remote
        .cluster(&target)
        .delete_cluster(store_deadline())
        .await?)
}
