//! `forget`: ends the retention of an absent member's slot before `member_slots_ttl`.

use std::time::Duration;

use primacy_client::global_config;
use primacy_client::http::REQUEST_TIMEOUT;
use primacy_client::observe::facts::request_tests;
use primacy_client::operations::overrides::{Overrides, Setting};
use primacy_model::slot_name;
use serde_json::json;
use tokio::time::{sleep, timeout};

use crate::Failure;
use crate::context::Context;
use crate::error::refuse;
use crate::signals::termination;

/// Time between two reads of the store.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub(crate) async fn run(context: &mut Context) -> Result<(), Failure> {
    let (target, remote) = (context.target_of_own_group()?, context.connect()?);
    let name = context
        .options
        .text("MEMBER_NAME")
        .unwrap_or_default()
        .to_owned();
    let (slot, cluster) = (slot_name(&name), remote.read(&target).await?);
    let global = global_config(&cluster);
    if cluster.member(&name).is_some() {
        refuse!(
            "{name} is still a member. Stop its agent, and wait up to {} s until `primacy list` no longer shows it",
            global.ttl.as_secs()
        );
    }
    if cluster.absent_members().all(|it| it != slot) {
        return context.print(format!(
            "Cluster {} retains no slot for {name}.",
            target.scope
        ));
    }
    let Some(leader) = cluster.leader_member().filter(|_| !global.pause) else {
        refuse!("only the leader of a cluster that is not paused drops slots");
    };
    context
        .confirm(
            &format!("If {name} returns, it may need a new copy. Drop its slot?"),
            "Aborted",
        )
        .await?;
    let signal = termination()?;
    context.console.set_terminal_in_use(true);
    let mut overrides = Overrides::new(&remote, &target);
    let dropped = async {
        while !remote
            .read(&target)
            .await
            .is_ok_and(|it| !it.status.retain_slots.contains(&slot))
        {
            sleep(POLL_INTERVAL).await;
        }
        // The leader must look for problems while it knows that the slot has not just expired.
        sleep(global.loop_wait).await;
        let _ = request_tests(&remote, leader, &json!({"routine": true}), REQUEST_TIMEOUT).await;
    };
    let limit = global.ttl + REQUEST_TIMEOUT;
    let outcome = match overrides
        .set(Setting::ForgottenMember, json!(slot), limit)
        .await
    {
        Ok(change) => {
            context.console.error(&format!("{change}\n"));
            tokio::select! {
                result = timeout(limit, dropped) => {
                    result.map_err(|_| format!("{} still retains the slot. The leader needs Primacy 0.3.0 or later", leader.name))
                }
                () = signal => Err("interrupted".to_owned()),
            }
        }
        Err(error) => Err(error),
    };
    overrides
        .restore()
        .await
        .and(outcome)
        .map_err(Failure::Refused)?;
    context.print(format!(
        "{name} is forgotten, and the members drop its slot."
    ))?;
    if context.has_own_authorities() {
        context.print("Its host can still log in as the superuser. Delete /etc/primacy/tls and pgbackrest.conf there, or run `primacy rekey`.")?;
    }
    Ok(())
}
