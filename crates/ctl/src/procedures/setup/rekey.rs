//! `rekey`, and the installation of new keys. They never pass through the store, which a stolen host can read.

mod choice;

use std::time::Duration;

use primacy_client::global_config;
use primacy_client::long_operation::Kind;
use primacy_client::operations::config::{self, IfUnchanged};
use primacy_client::operations::{claim, pause};
use primacy_model::{Cluster, ConnUrl, Member};
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

use self::choice::Root;
use super::files::replication_mapping;
use super::invitation::{Invitation, Role};
use super::keys::{Authorities, Lasting, requested_lifetime};
use super::layout::Layout;
use super::record::{Record, Stage};
use super::{requirements, second_site};
use crate::Failure;
use crate::context::Context;
use crate::error::refuse;
use crate::host::{AGENT_TIMEOUT, LocalMember, cached_settings, value};
use crate::procedures::steps::{Probe, Progress};

/// Maximum time for an agent to save a pause that was just requested.
const PAUSE_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum time to record the round in a store that may have no majority. It is longer than an election.
const RECORD_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum time to wait for the end of the former sessions. The agent is stopped meanwhile.
const SESSIONS_TIMEOUT: Duration = Duration::from_secs(5);
/// Time between two signals to these sessions. It is short, because clients are waiting.
const SIGNAL_INTERVAL: Duration = Duration::from_millis(50);

const END_SESSIONS: &str = "\
SELECT count(pg_terminate_backend(pid)) FROM pg_stat_ssl JOIN pg_stat_activity USING (pid)
WHERE issuer_dn LIKE '/CN=primacy-%' AND backend_start < (SELECT backend_start FROM pg_stat_activity WHERE pid = pg_backend_pid())";

const NEXT_STEPS: &str = "\
First append this host's new all.pem to the CA files of HAProxy, Prometheus, and other clients of the REST API, and reload them.
Otherwise their health checks fail, and HAProxy admits no client.
Then run `primacy invite --address HOST | ssh HOST primacy join --rekey` from this host, in this order:
1. for the other standbys, and with --witness for witnesses;
2. for the leader;
3. at once, with --router for the routers. Their clients wait from step 2 until then.
When `primacy list` shows the leader again, run `primacy resume`.";
const SAME_ROOT: &str = "Applications keep their all.pem. If a member's keys were stolen, they also need the new root of `primacy rekey --compromised`.";
const NEW_ROOT: &str = "\
Give the applications the new all.pem.
After a theft, also change their passwords and the credentials of the backup repository.";
const SAME_LINK: &str = "The link to the other site stays, so the former key for replication can still read all data. Only --compromised replaces it.";
const NEW_LINK: &str = "\
The other site gets no WAL until it has the new root. Pause it, and begin its own round of new keys on one of its standbys:
`primacy invite --standby-cluster NAME --rekey --address HOST | ssh HOST primacy join --rekey`";

pub(crate) async fn run(context: &mut Context) -> Result<(), Failure> {
    let layout = Layout::new(&context.options, Role::Member)?;
    let _lock = layout.lock()?;
    let mut record = Record::of_member(&layout)?;
    let is_compromised = context.options.is_set("compromised");
    if choice::needs_keys(record.stage, is_compromised, record.has_new_root) {
        let cluster = require_standby(context, &layout, &mut record).await?;
        let settings = cached_settings(LocalMember::of(context)?.data_dir());
        let is_linked = second_site::is_linked(&settings);
        if is_compromised
            && settings
                .get("standby_cluster")
                .is_some_and(primacy_model::truthy)
        {
            refuse!(
                "both sites share the root, so run this command on the primary site first. It prints how this site follows"
            );
        }
        let present = &record.invitation.keys;
        let has_lasting_keys =
            present.lasting().is_some() || prepare_lasting_keys(context, cluster.as_ref()).await?;
        let authorities = present.authorities.as_ref();
        let kept = authorities.map(|it| it.kept(is_linked)).transpose()?;
        let left = kept.as_ref().map(Lasting::time_left);
        let root = choice::root(has_lasting_keys, is_compromised, left);
        record.has_new_root = root != Root::Kept;
        let lasting = match root {
            Root::Kept => kept,
            Root::New => Some(Lasting::new()?),
            Root::Absent => None,
        };
        issue(context, &layout, &mut record, lasting)?;
    }
    install(context, &layout, &mut record).await?;
    context.print(NEXT_STEPS)?;
    let has_same_root = record.invitation.keys.server.is_some() && !record.has_new_root;
    context.print(if has_same_root { SAME_ROOT } else { NEW_ROOT })?;
    if record.invitation.keys.server.is_some()
        && second_site::is_linked(&cached_settings(LocalMember::of(context)?.data_dir()))
    {
        context.print(if has_same_root { SAME_LINK } else { NEW_LINK })?;
    }
    Ok(())
}

/// Like `rekey`, with the lasting keys that the other site has created.
pub(super) async fn follow(
    context: &mut Context,
    layout: &Layout,
    mut record: Record,
    lasting: Lasting,
) -> Result<(), Failure> {
    if record.invitation.keys.lasting() != Some(&lasting) {
        require_standby(context, layout, &mut record).await?;
        record.has_new_root = true;
        issue(context, layout, &mut record, Some(lasting))?;
    }
    install(context, layout, &mut record).await?;
    context.print(format!("{NEXT_STEPS}\n{NEW_ROOT}"))
}

/// Returns the cluster, unless the store does not respond because the certificates have expired.
async fn require_standby(
    context: &mut Context,
    layout: &Layout,
    record: &mut Record,
) -> Result<Option<Cluster>, Failure> {
    require_pause(context, layout).await?;
    let member = LocalMember::of(context)?;
    let Ok(cluster) = member.read().await else {
        return Ok(None);
    };
    if cluster.is_led_by(&record.name) && cluster.members.len() > 1 {
        refuse!(
            "run this command on a standby. Clients wait from the leader's turn until that of their router"
        );
    }
    claim::require_free(&cluster, Kind::Rekey, &record.name)?;
    if global_config(&cluster).pause {
        claim::take(&member.remote, &member.target, Kind::Rekey, &record.name).await?;
    }
    let hosts = cluster
        .members
        .iter()
        .filter_map(|it| Some(it.data.connection()?.host));
    record.invitation.contacts = hosts.collect();
    if let Some(leader) = cluster
        .leader_member()
        .filter(|_| global_config(&cluster).pause)
    {
        let patch = pause::before_rekey(leader, member.remote.members.authority().await.as_deref());
        member.patch_config(patch).await?;
    }
    Ok(Some(cluster))
}

/// Records the leader if the round continues in another pause than that of `rekey`. Otherwise, an early `resume` could make a second primary.
///
/// A failure is normal: the hosts with the former keys lose the store's majority during each round.
pub(super) async fn protect_pause(context: &mut Context, layout: &Layout) -> Result<(), Failure> {
    if layout.role == Role::Router || !layout.config().exists() {
        return Ok(());
    }
    layout.load(context)?;
    if layout.role == Role::Member
        && pause::is_for_rekey(&cached_settings(LocalMember::of(context)?.data_dir()))
    {
        return Ok(());
    }
    let record = async {
        let (remote, target) = (context.connect().ok()?, context.target().ok()?);
        let cluster = remote.read(&target).await.ok()?;
        let leader = cluster.leader_member().filter(|_| {
            global_config(&cluster).pause && pause::rekeyed_leader(&cluster).is_none()
        })?;
        let patch = pause::before_rekey(leader, remote.members.authority().await.as_deref());
        let patch = patch.as_object()?;
        config::edit(&remote, &target, IfUnchanged::Skip, |it| {
            it.extend(patch.clone())
        })
        .await
        .ok()
    };
    let _ = timeout(RECORD_TIMEOUT, record).await;
    Ok(())
}

/// Gives the replication role of a cluster of release 0.3.0 what the lasting keys need. Returns false if that is not possible now.
async fn prepare_lasting_keys(
    context: &Context,
    cluster: Option<&Cluster>,
) -> Result<bool, Failure> {
    let is_capable = |it: &Member| choice::knows_lasting_keys(it.data.release.as_deref());
    let cluster = cluster.filter(|it| it.members.iter().all(is_capable));
    let Some((leader, config)) =
        cluster.and_then(|it| Some((it.leader_member()?, it.config.as_ref()?)))
    else {
        return Ok(false);
    };
    let section = config.value.get("postgresql");
    let Some(mut mappings) = section.and_then(|it| it["pg_ident"].as_array().cloned()) else {
        return Ok(false);
    };
    let member = LocalMember::of(context)?;
    value(
        &member.session(leader).await?,
        &primacy_postgres::rewind_grants("replicator", "postgres"),
    )
    .await?;
    let mapping = replication_mapping("replicator").into();
    if !mappings.contains(&mapping) {
        mappings.push(mapping);
        member
            .patch_config(json!({"postgresql": {"pg_ident": mappings}}))
            .await?;
    }
    Ok(true)
}

fn issue(
    context: &Context,
    layout: &Layout,
    record: &mut Record,
    lasting: Option<Lasting>,
) -> Result<(), Failure> {
    let Invitation {
        cluster,
        keys,
        address,
        client_names,
        ..
    } = &mut record.invitation;
    if let Some(inherited) = cluster.adoption.as_mut().filter(|_| record.has_new_root) {
        (inherited.server_root, inherited.lacks_address) = (String::new(), false);
    }
    *client_names = requirements::client_names(
        &context.options,
        &cached_settings(LocalMember::of(context)?.data_dir()),
    )?;
    *keys = Authorities::new(keys.generation + 1, lasting)?.issue(
        Role::Member,
        address,
        client_names,
        requested_lifetime(&context.options)?,
    )?;
    record.save(layout, Stage::Rekeying)
}

/// Outside a pause, the restart of the agent would stop PostgreSQL. The store may have no majority, so the agent's own copy counts.
pub(super) async fn require_pause(context: &mut Context, layout: &Layout) -> Result<(), Failure> {
    if layout.role != Role::Member {
        return Ok(());
    }
    layout.load(context)?;
    let member = LocalMember::of(context)?;
    // Not part of the wait: a primary that loses its lease stops for a moment, and then starts again.
    if !member.pg_ctl(&["status"]).await? {
        return Ok(());
    }
    Progress::of(context)
        .wait(Some(PAUSE_TIMEOUT), async || {
            let is_paused = cached_settings(member.data_dir())
                .get("pause")
                .and_then(primacy_config::scalar::parse_bool)
                == Some(true);
            Ok(Probe::ready_if(
                is_paused,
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
    for path in layout.write_keys(record)? {
        Progress::of(context).step(format!(
            "The CAs that were added to {} stay trusted.",
            path.display()
        ));
    }
    layout.adapt_config_to_keys(record, &Progress::of(context))?;
    layout.load(context)?;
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
    // This login succeeds only after the reload. So a later session has the new keys.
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
    // After one signal, the walsender of a lost standby can hang while it sends its error, and commits then wait for it without a timeout.
    let deadline = Instant::now() + SESSIONS_TIMEOUT;
    while value(&session, END_SESSIONS).await? != "0" && Instant::now() < deadline {
        sleep(SIGNAL_INTERVAL).await;
    }
    Ok(())
}
