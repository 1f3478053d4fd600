//! `rekey`, and the installation of new keys. They never pass through the store, which a stolen host can read.

use std::time::Duration;

use primacy_model::ConnUrl;

use super::invitation::{Invitation, Role};
use super::keys::Authorities;
use super::layout::Layout;
use super::record::{Record, Stage};
use crate::Failure;
use crate::context::Context;
use crate::error::refuse;
use crate::host::{AGENT_TIMEOUT, LocalMember, cached_settings, value};
use crate::procedures::steps::{Probe, Progress};

/// Maximum time for an agent to save a pause that was just requested.
const PAUSE_TIMEOUT: Duration = Duration::from_secs(3);

const NEXT_STEPS: &str = "\
Now run `primacy invite --address HOST | ssh HOST primacy join --rekey` from this host, in this order:
1. for the other standbys, and with --witness for witnesses;
2. for the leader;
3. at once, with --router for the routers. Their clients wait from step 2 until then.
Then run `primacy resume` if the cluster is paused, and give the applications the new all.pem.
After a theft, also change the applications' passwords and the credentials of the backup repository.";

pub(crate) async fn run(context: &mut Context) -> Result<(), Failure> {
    let layout = Layout::new(&context.options, Role::Member)?;
    let _lock = layout.lock()?;
    let mut record = Record::of_member(&layout)?;
    if record.stage == Stage::Finished {
        let authorities =
            Authorities::new(&context.options, record.invitation.keys.generation + 1)?;
        require_pause(context, &layout).await?;
        // The store does not respond if the certificates have expired.
        if let Ok(cluster) = LocalMember::of(context)?.read().await {
            if cluster.is_led_by(&record.name) && cluster.members.len() > 1 {
                refuse!(
                    "run this command on a standby. Clients wait from the leader's turn until that of their router"
                );
            }
            record.invitation.contacts = cluster
                .members
                .iter()
                .filter_map(|it| Some(it.data.connection()?.host))
                .collect();
        }
        record.invitation.keys = authorities.issue(Role::Member, &record.invitation.address)?;
        record.save(&layout, Stage::Rekeying)?;
    }
    install(context, &layout, &mut record).await?;
    context.print(NEXT_STEPS)
}

/// Outside a pause, the restart of the agent would stop PostgreSQL. The store may have no majority, so the agent's own copy counts.
pub(super) async fn require_pause(context: &mut Context, layout: &Layout) -> Result<(), Failure> {
    if layout.role != Role::Member {
        return Ok(());
    }
    layout.load(context)?;
    let member = LocalMember::of(context)?;
    Progress::of(context)
        .wait(Some(PAUSE_TIMEOUT), async || {
            let is_paused = cached_settings(member.data_dir())
                .get("pause")
                .and_then(primacy_config::scalar::parse_bool)
                == Some(true);
            let is_harmless = is_paused || !member.pg_ctl(&["status"]).await?;
            Ok(Probe::ready_if(
                is_harmless,
                "this member is not paused. Run `primacy pause --wait`. If the certificates have expired, stop all members instead, the leader last",
            ))
        })
        .await
}

/// A reload is not enough for an agent: a host with the old keys would keep its connections.
pub(super) async fn install(
    context: &mut Context,
    layout: &Layout,
    record: &mut Record,
) -> Result<(), Failure> {
    require_pause(context, layout).await?;
    // Without a majority, the stop takes seconds. It comes first, because clients wait from the reload of the primary on.
    if layout.root.is_none() && layout.role != Role::Router {
        layout.systemctl(&["stop"]).await?;
    }
    layout.write_keys(&record.invitation)?;
    if layout.role == Role::Member {
        renew_sessions(context, &record.invitation).await?;
    }
    match (&layout.root, layout.role) {
        (None, Role::Router) => layout.systemctl(&["reload-or-restart"]).await?,
        // The new process may wait until a majority has the new keys.
        (None, _) => layout.systemctl(&["start", "--no-block"]).await?,
        (Some(_), Role::Router) => context.print("Send SIGHUP to the router now.")?,
        (Some(_), _) => context.print(format!("Restart this now: {}", layout.start_command()))?,
    }
    record.save(layout, Stage::Finished)?;
    context.print(format!(
        "The {} at {} has the new keys.",
        layout.role.name(),
        record.invitation.address
    ))
}

/// Reloads PostgreSQL, and ends the sessions that the old authorities have certified.
async fn renew_sessions(context: &Context, invitation: &Invitation) -> Result<(), Failure> {
    let member = LocalMember::of(context)?;
    if !member.pg_ctl(&["reload"]).await? {
        return Ok(());
    }
    // This login succeeds only after the reload. A host with new keys that has logged in since connects again.
    let address = ConnUrl {
        host: invitation.address.clone(),
        port: invitation.cluster.port,
        database: None,
    };
    let session = Progress::of(context)
        .wait(Some(AGENT_TIMEOUT), async || {
            Ok(member.log_in(&address).await.into())
        })
        .await?;
    value(&session, "SELECT count(pg_terminate_backend(pid)) FROM pg_stat_ssl WHERE issuer_dn IS NOT NULL AND pid <> pg_backend_pid()").await.map(drop)
}
