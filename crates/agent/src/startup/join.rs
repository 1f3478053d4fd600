//! Waits for the store, and checks that this agent and its data may join the cluster.

use std::sync::Arc;
use std::time::Duration;

use anyhow::bail;
use primacy_config::{DcsSection, LocalConfig};
use primacy_dcs::{ClusterStore, Host, Store, StoreError};
use primacy_ha::{becomes_primary, rival};
use primacy_model::api::StatusDocument;
use primacy_model::{Cluster, ControlState, Initialize, Observation, chain};
use primacy_net::HttpClient;
use primacy_postgres::{ObserveOptions, Server, Starter};
use tokio::time::Instant;

use super::CHECK_TIMEOUT;
use crate::clock::within;
use crate::configuration::Configuration;
use crate::peers::route;
use crate::shell::Signals;
use crate::supervisor::SystemdNotifier;
use crate::{problems, settings};

/// Time between two attempts to reach the store at startup.
const STORE_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Maximum time to wait for another agent with the same name. If it responds, this agent does not start.
const DUPLICATE_NAME_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) struct Joined {
    /// The keys of all Citus groups, and those of this member's cluster.
    pub(super) scope: ClusterStore,
    pub(super) store: ClusterStore,
    pub(super) cluster: Cluster,
    pub(super) peers: HttpClient,
    pub(super) look: Observation,
    /// The data last ran in a cluster of another name.
    pub(super) has_new_scope: bool,
    /// Another program has run the data as a primary, and has stopped it.
    pub(super) is_handed_over: bool,
}

/// Returns `None` if a signal has ended the wait.
pub(super) async fn join(
    client: Arc<dyn Store>,
    configuration: &Configuration,
    server: &Server,
    signals: &mut Signals,
    supervisor: &mut SystemdNotifier,
) -> anyhow::Result<Option<Joined>> {
    let effective = configuration.effective();
    let config = &effective.local;
    let scope = ClusterStore::new(client, &config.namespace, &config.scope);
    let group = config.citus.as_ref().map(|citus| citus.group);
    let store = group.map_or_else(|| scope.clone(), |group| scope.in_group(group));
    let budget = effective.global.retry_timeout;
    let mut read = async |store: &ClusterStore, accepts_refusal| {
        first_view(store, config, budget, accepts_refusal, signals, supervisor).await
    };
    let Some(cluster) = read(&store, false).await else {
        return Ok(None);
    };
    // Without the store, the doubt of the previous agent has not ended, and this agent could not stop a deposed primary.
    if let Err(error) = server.resume_abandoned(within(CHECK_TIMEOUT)).await {
        tracing::warn!("{}", primacy_model::chain(&error));
    }
    let peers = settings::peer_client(config);
    refuse_namesake(&cluster, config, &peers).await?;

    let look = server
        .observe(
            ObserveOptions { slots: false },
            within(effective.global.retry_timeout),
        )
        .await;
    if let Some(error) = server.replica_program_error(within(CHECK_TIMEOUT)).await {
        tracing::warn!("this member could not make a new copy of the data: {error}");
    }
    let starter = server.last_starter(within(CHECK_TIMEOUT)).await;
    let other_scope = match &starter {
        Starter::Agent(last)
            if *last != config.scope && cluster.initialize == Initialize::Absent =>
        {
            Some(last)
        }
        _ => None,
    };
    if let Some(last) = other_scope {
        let stored = cluster.config.as_ref();
        let stored = stored.map(|it| {
            effective
                .global
                .followed_by(&it.value, configuration.limits())
                .0
        });
        let global = stored.as_ref().unwrap_or(&effective.global);
        let previous = if becomes_primary(&look, global) {
            let other = ClusterStore::new(store.store().clone(), &config.namespace, last);
            let other = group.map_or_else(|| other.clone(), |group| other.in_group(group));
            let Some(previous) = read(&other, true).await else {
                return Ok(None);
            };
            previous
        } else {
            Cluster::default()
        };
        let uses_cache = stored.is_none() && global.standby_cluster.is_none();
        check_other_scope(config, last, &previous, &look, uses_cache)?;
    }
    if let Some(stored) = &cluster.config {
        configuration.warn_of_bootstrap_values(&stored.value);
    }
    // A look at a deposed primary with `pg_ctl start` leaves a standby's data, and the marker of its agent.
    let was_primary = (look.control.as_ref()).is_some_and(|it| it.state == ControlState::ShutDown);
    let is_handed_over = starter == Starter::OtherProgram && was_primary && !look.former_primary;
    Ok(Some(Joined {
        scope,
        store,
        cluster,
        peers,
        look,
        has_new_scope: other_scope.is_some(),
        is_handed_over,
    }))
}

/// Returns the host to which `join` has given this member's name. While that host is off, this one would lock it out, with its vote.
async fn replacement(
    store: &ClusterStore,
    config: &LocalConfig,
    deadline: Instant,
) -> Result<Option<Host>, StoreError> {
    if let DcsSection::Raft(section) = &config.dcs
        && section.is_generated()
        && let Some(address) = &section.self_addr
    {
        let address = address.to_string().to_lowercase();
        return Host::replacement(&**store.store(), &address, &config.name, deadline).await;
    }
    Ok(None)
}

/// Fails if an agent with this member's name responds.
async fn refuse_namesake(
    cluster: &Cluster,
    config: &LocalConfig,
    peers: &HttpClient,
) -> anyhow::Result<()> {
    if let Some(namesake) = cluster.member(&config.name)
        && let Some(url) = &namesake.data.api_url
        && let Some(liveness) = route(url, "liveness")
        && (peers.get(&liveness, within(DUPLICATE_NAME_TIMEOUT)).await).is_ok()
        && !is_another_member(peers, url, config).await
    {
        let text = format!(
            "Can't start; there is already a node named '{}' running",
            config.name
        );
        crate::critical!("{text}");
        bail!("{text}: it answers at {url}");
    }
    Ok(())
}

/// Returns whether the agent at `url` has another name or scope. This member has then published a wrong address before.
async fn is_another_member(peers: &HttpClient, url: &str, config: &LocalConfig) -> bool {
    let Ok(response) = peers.get(url, within(DUPLICATE_NAME_TIMEOUT)).await else {
        return false;
    };
    let agent = StatusDocument::from_json(&response.json()).agent;
    agent.name.is_some_and(|it| it != *config.name)
        || agent.scope.is_some_and(|it| it != config.scope)
}

/// Fails if data that last ran in the cluster `last` would be a second primary beside `previous`. With `uses_cache`, the configuration
/// in the data directory keeps this member from being part of a standby cluster.
fn check_other_scope(
    config: &LocalConfig,
    last: &str,
    previous: &Cluster,
    observation: &Observation,
    uses_cache: bool,
) -> anyhow::Result<()> {
    let (scope, data_dir) = (&config.scope, &config.postgresql.data_dir);
    let text = format!("this data belongs to cluster {last}, but scope is {scope}");
    let dynamic = config.bootstrap.as_ref().map(|bootstrap| &bootstrap.dcs);
    let hint = match uses_cache && dynamic.is_some_and(|it| it.contains_key("standby_cluster")) {
        true => format!(
            ". To begin the standby cluster of bootstrap.dcs, delete only {}",
            data_dir.join("patroni.dynamic.json").display()
        ),
        false => String::new(),
    };
    if previous.initialize.system_identifier() == observation.system_identifier.as_ref()
        && let Some(rival) = rival(previous, &config.name)
    {
        bail!(
            "{text}. Correct scope: this server would be a second primary, because {rival} leads {last} or would take over. To rename \
             the cluster, pause it or stop all its members first. To make a new cluster from a copy, delete {} first{hint}",
            data_dir.join("postmaster.opts").display()
        );
    }
    tracing::warn!("{text}: it joins {scope}{hint}");
    Ok(())
}

/// Waits for the store without a time limit. Returns `None` on SIGTERM or SIGINT. With `accepts_refusal`, a cluster that the agent may
/// not read counts as empty.
async fn first_view(
    store: &ClusterStore,
    config: &LocalConfig,
    budget: Duration,
    accepts_refusal: bool,
    signals: &mut Signals,
    supervisor: &mut SystemdNotifier,
) -> Option<Cluster> {
    let mut waits = false;
    loop {
        let began = Instant::now();
        let read = async {
            let deadline = began + budget.max(STORE_RETRY_INTERVAL);
            Ok((
                store.read(deadline).await?,
                replacement(store, config, deadline).await?,
            ))
        };
        let result = tokio::select! {
            result = supervisor.keep_alive_during(read) => result,
            _ = signals.terminate.recv() => return None,
            _ = signals.interrupt.recv() => return None,
        };
        match result {
            Ok((cluster, None)) => return Some(cluster),
            Ok((_, Some(Host { address, .. }))) => tracing::warn!(
                "this host was replaced by {address}, and does not start PostgreSQL. Disable this agent, or run `primacy forget {address}` if that host is gone"
            ),
            Err(StoreError::Refused { .. }) if accepts_refusal => return Some(Cluster::default()),
            Err(error) => {
                let error = chain(&error);
                let reason =
                    problems::unreachable_store(&config.dcs, store.store().as_ref(), &error);
                let reason = supervisor.keep_alive_during(reason).await;
                tracing::warn!("waiting for the store: {reason}");
            }
        }
        // Report readiness now: the store may need other members, which a deployment starts only after this one is ready.
        if !std::mem::replace(&mut waits, true) {
            supervisor.ready();
            supervisor.status("waiting for the store");
        }
        tokio::select! {
            () = supervisor.keep_alive_during(tokio::time::sleep_until(began + STORE_RETRY_INTERVAL)) => {}
            _ = signals.terminate.recv() => return None,
            _ = signals.interrupt.recv() => return None,
        }
    }
}
