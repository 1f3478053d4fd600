//! Agent startup. It reports errors that need an operator, each in one sentence, before it changes anything on disk.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use jiff::Timestamp;
use primacy_config::local::{Citus, LocalConfig};
use primacy_config::parameters::Managed;
use primacy_config::{DcsSection, Environment, WatchdogMode, from_environment};
use primacy_dcs::{ClusterStore, StoreError};
use primacy_ha::{Exit, Machine, SealCounts, becomes_primary, rival};
use primacy_model::{
    CitusGroup, Cluster, Initialize, JournalRecord, Observation, Role, State, chain,
};
use primacy_net::HttpClient;
use primacy_postgres::{ObserveOptions, Server};
use serde_json::Value;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use crate::api::{Api, ApiServer};
use crate::clock::within;
use crate::configuration::Configuration;
use crate::consul_service::Registrar;
use crate::diagnosis::Failures;
use crate::fencing::Fencing;
use crate::journal::Journal;
use crate::logging::{self, Logging};
use crate::peers::route;
use crate::problems::{self, Monitor};
use crate::published::StatusSnapshot;
use crate::pulse::SharedContact;
use crate::routers::Routers;
use crate::shell::{Parts, Shell, Signals};
use crate::silent_standbys::SharedStandbys;
use crate::supervisor::SystemdNotifier;
use crate::upgrade::Upgrader;
use crate::watchdog::{self, WatchdogThread};
use crate::{citus, clock, settings, stores};

/// Time between two attempts to reach the store at startup.
const STORE_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum time to wait for another agent with the same name. If it responds, this agent does not start.
const DUPLICATE_NAME_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum time for a check of the binaries or the data directory.
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);
/// Capacity of the request queue, which the HA loop drains within milliseconds.
const REQUESTS_MAX: usize = 256;

/// Runs the agent, configured from `path` and the environment, until it is stopped.
pub(crate) async fn run(path: Option<PathBuf>) -> ExitCode {
    exit_code(start(path).await)
}

pub(crate) fn exit_code(result: anyhow::Result<u8>) -> ExitCode {
    ExitCode::from(result.unwrap_or_else(|error| {
        // Logging may not be set up yet.
        eprintln!("Error: {error:#}");
        1
    }))
}

async fn start(path: Option<PathBuf>) -> anyhow::Result<u8> {
    primacy_net::install_crypto_provider();
    // Install the handler early, or SIGHUP would end the process. The reload is deferred until the HA loop runs.
    let hangup = signal(SignalKind::hangup())?;
    if rustix::process::geteuid().is_root() {
        bail!(
            "the agent was started as root, and PostgreSQL refuses to run as root: start it as the user who owns the \
             data directory, usually postgres"
        );
    }
    let (environment, umask) = (environment(), umask());
    must_exist(path.as_deref(), &environment)?;
    let mut configuration = Configuration::load(path, environment, umask)
        .context("the configuration cannot be used")?;
    let config = configuration.effective().local.clone();
    watchdog::check(&config.watchdog)?;
    let logging = Logging::install(&config.log, umask)?;
    for warning in &configuration.effective().warnings {
        tracing::warn!("{warning}");
    }

    if let Some(problem) = primacy_config::problems::open_api(&config) {
        tracing::warn!("{problem}");
    }
    let (server, version) = check_host(&mut configuration).await?;

    let effective = configuration.effective();
    let (fencing, fence_supervisor) = Fencing::new(config.fencing, &config.postgresql.data_dir)?;
    let opened = stores::open(&config).await?;
    let scope = ClusterStore::new(opened.store, &config.namespace, &config.scope);
    let group = config.citus.as_ref().map(|citus| citus.group);
    let store = group.map_or_else(|| scope.clone(), |group| scope.in_group(group));
    let mut signals = Signals {
        terminate: signal(SignalKind::terminate())?,
        interrupt: signal(SignalKind::interrupt())?,
        hangup,
    };
    let budget = effective.global.retry_timeout;
    let mut supervisor = SystemdNotifier::of_process();
    let mut read = async |store: &ClusterStore, accepts_refusal| {
        let (signals, supervisor) = (&mut signals, &mut supervisor);
        first_view(
            store,
            &config.dcs,
            budget,
            accepts_refusal,
            signals,
            supervisor,
        )
        .await
    };
    let Some(cluster) = read(&store, false).await else {
        return Ok(0);
    };
    let peers = settings::peer_client(&config);
    refuse_namesake(&cluster, &config, &peers).await?;

    let journal = Arc::new(Journal::open(&config));
    let (requests, request_queue) = mpsc::channel(REQUESTS_MAX);
    let look = server
        .observe(
            ObserveOptions { slots: false },
            within(effective.global.retry_timeout),
        )
        .await;
    let last_scope = server.last_scope(within(CHECK_TIMEOUT)).await;
    let other_scope =
        last_scope.filter(|last| *last != config.scope && cluster.initialize == Initialize::Absent);
    if let Some(last) = &other_scope {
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
                return Ok(0);
            };
            previous
        } else {
            Cluster::default()
        };
        let uses_cache = stored.is_none() && global.standby_cluster.is_none();
        check_other_scope(&config, last, &previous, &look, uses_cache)?;
    }
    if let Some(stored) = &cluster.config {
        configuration.warn_of_bootstrap_values(&stored.value);
    }
    let (published, snapshots) = watch::channel(Arc::new(first_snapshot(&configuration, look)));
    let coordinates = |citus: &&Citus| citus.group == CitusGroup::COORDINATOR;
    let citus = config.citus.as_ref().filter(coordinates).map(|citus| {
        let (server, database) = (server.clone(), citus.database.clone());
        citus::start(scope.clone(), server, database, snapshots.clone())
    });
    let worker = group.filter(|group| *group != CitusGroup::COORDINATOR);
    let coordinator_group = worker.map(|_| scope.in_group(CitusGroup::COORDINATOR));
    let (contact, standbys) = (SharedContact::default(), SharedStandbys::default());
    let (checks, check_queue) = mpsc::channel(1);
    let routers = Routers::default();
    routers.watch_hba(server.clone());
    let monitor = Monitor {
        node: opened.node.as_ref().map(primacy_raft::RaftNode::observer),
        routers: routers.clone(),
        server: server.clone(),
        store: store.store().clone(),
        journal: Arc::clone(&journal),
        status: snapshots.clone(),
        configuration: configuration.subscribe(),
        shell: requests.clone(),
    };
    let upgrader = Upgrader::new(
        server.clone(),
        configuration.subscribe(),
        configuration.limits(),
    );
    let api = Api::new(
        snapshots,
        requests,
        store.clone(),
        configuration.limits(),
        peers.clone(),
        logging.queue(),
    )
    .with_journal(Arc::clone(&journal))
    .with_pulses(contact.clone(), standbys.clone())
    .with_routers(routers.clone(), group.is_some())
    .with_checks(checks)
    .with_configuration(configuration.subscribe())
    .with_server(server.clone())
    .with_upgrader(Arc::clone(&upgrader))
    .with_citus(citus);
    tokio::spawn(api.resolve_members_forever(configuration.subscribe()));
    let api = ApiServer::start(api, &config.restapi).await?;

    if config.watchdog.mode == WatchdogMode::Automatic
        && !watchdog::usable(&config.watchdog, within(CHECK_TIMEOUT)).await
    {
        tracing::info!(
            "{} is not there, or not writable: if this member becomes the leader, it has no watchdog device",
            config.watchdog.device
        );
    }

    // Write to the journal only after all startup checks have passed.
    journal.keep(&began(&config, &cluster));
    let machine = Machine::new(
        settings::local(
            effective,
            fencing.is_required(),
            store.store().takeover_method(),
        ),
        effective.global.clone(),
        configuration.limits(),
        clock::now(),
    )
    .with_first_leader(cluster.leader_name().cloned())
    .with_new_scope(other_scope.is_some());
    tracing::info!(
        "primacy {} manages {} as {}",
        env!("CARGO_PKG_VERSION"),
        config.scope,
        config.name
    );
    tokio::spawn(server.clone().archive_kept_wal_forever());
    tokio::spawn(monitor.run(check_queue));
    let last_status = published.subscribe();
    let parts = Parts {
        machine,
        store,
        registrar: Registrar::new(opened.services),
        coordinator_group,
        server,
        version,
        peers,
        contact,
        standbys,
        routers,
        journal,
        logging,
        published,
        configuration,
        fencing,
        fence_supervisor,
        watchdog: WatchdogThread::start().context("the watchdog's thread cannot be started")?,
        supervisor,
        upgrader,
    };
    let (mut shell, events) = Shell::new(parts);
    shell.serve(api);
    let (exit, logging) = shell.run(events, request_queue, signals).await;
    let is_paused = last_status.borrow().global.pause;
    if let DcsSection::Raft(section) = &config.dcs {
        problems::warn_of_lost_majority(section, is_paused).await;
    }
    if let Some(node) = opened.node {
        node.shutdown().await;
    }
    report_exit(exit, logging)
}

/// Checks PostgreSQL's programs and files. Returns the server, with the settings for its version, and that version.
async fn check_host(configuration: &mut Configuration) -> anyhow::Result<(Server, u32)> {
    let unseen = configuration.server_settings(None, Role::Uninitialized, Managed::default());
    settings::check_pgpass(&unseen)?;
    let server = Server::new(unseen);
    // Each runs `postgres`, which takes much of the time until the REST API responds.
    let deadline = within(CHECK_TIMEOUT);
    let (version, known) = tokio::join!(server.check(deadline), server.known_parameters(deadline));
    let version = version?;
    configuration.know(known?);
    server.replace_settings(configuration.server_settings(
        Some(version),
        Role::Uninitialized,
        Managed::default(),
    ));
    Ok((server, version))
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

/// Logs the reason for the exit, closes the log, and returns the exit code.
fn report_exit(exit: Exit, logging: Logging) -> anyhow::Result<u8> {
    if exit.code == 0 {
        tracing::info!("{}", exit.reason);
    } else {
        crate::critical!("{}", exit.reason);
    }
    let logged = logging.close(Duration::from_secs(2));
    if exit.code != 0 {
        return Err(anyhow!(exit.reason));
    }
    Ok(if logged { 0 } else { logging::BROKEN })
}

/// Returns whether the agent at `url` has another name or scope. This member has then published a wrong address before.
async fn is_another_member(peers: &HttpClient, url: &str, config: &LocalConfig) -> bool {
    let Ok(response) = peers.get(url, within(DUPLICATE_NAME_TIMEOUT)).await else {
        return false;
    };
    let status: Value = serde_json::from_slice(&response.body).unwrap_or_default();
    let differs =
        |key: &str, own: &str| status["patroni"][key].as_str().is_some_and(|it| it != own);
    differs("name", &config.name) || differs("scope", &config.scope)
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

/// Fails if the path does not exist, unless the environment contains a configuration.
pub(crate) fn must_exist(path: Option<&Path>, environment: &Environment) -> anyhow::Result<()> {
    let nothing_else = environment.configuration.is_none() && environment.tree.is_empty();
    if let Some(path) = path.filter(|path| nothing_else && !path.exists()) {
        bail!("the configuration {} does not exist", path.display());
    }
    if let Some(path) = path.filter(|path| environment.configuration.is_some() && path.exists()) {
        eprintln!(
            "Warning: PATRONI_CONFIGURATION has no effect: the configuration is read from {}",
            path.display()
        );
    }
    Ok(())
}

/// Reads the configuration from the environment, and hides the consumed variables from PostgreSQL and scripts.
pub(crate) fn environment() -> Environment {
    let mut texts = Vec::new();
    for (name, value) in std::env::vars_os() {
        match (name.into_string(), value.into_string()) {
            (Ok(name), Ok(value)) => texts.push((name, value)),
            (Ok(name), Err(_)) if name.starts_with("PATRONI_") => {
                eprintln!("Warning: The environment variable {name} is ignored: it is not UTF-8");
            }
            _ => {}
        }
    }
    let environment = from_environment(texts);
    primacy_postgres::withhold(environment.consumed.clone());
    for warning in &environment.warnings {
        eprintln!("Warning: {warning}");
    }
    environment
}

/// Sets the umask to 077 and returns the previous one.
pub(crate) fn umask() -> u32 {
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o077)).bits()
}

/// Waits for the store without a time limit. Returns `None` on SIGTERM or SIGINT. With `accepts_refusal`, a cluster that the agent may
/// not read counts as empty.
async fn first_view(
    store: &ClusterStore,
    section: &DcsSection,
    budget: Duration,
    accepts_refusal: bool,
    signals: &mut Signals,
    supervisor: &mut SystemdNotifier,
) -> Option<Cluster> {
    let mut waits = false;
    loop {
        let began = Instant::now();
        let read = store.read(began + budget.max(STORE_RETRY_INTERVAL));
        let result = tokio::select! {
            result = supervisor.keep_alive_during(read) => result,
            _ = signals.terminate.recv() => return None,
            _ = signals.interrupt.recv() => return None,
        };
        match result {
            Ok(cluster) => return Some(cluster),
            Err(StoreError::Refused { .. }) if accepts_refusal => return Some(Cluster::default()),
            Err(error) => {
                let error = chain(&error);
                let reason = problems::unreachable_store(section, store.store().as_ref(), &error);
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

/// The first entry of this process in the journal.
fn began(config: &LocalConfig, cluster: &Cluster) -> JournalRecord {
    let (version, process) = (env!("CARGO_PKG_VERSION"), std::process::id());
    let text = format!("the agent begins: primacy {version}, process {process}");
    JournalRecord {
        leader: cluster.leader_name().cloned(),
        ..JournalRecord::event(Timestamp::now(), config.name.clone(), text)
    }
}

/// Returns the status to publish before the first pass.
fn first_snapshot(configuration: &Configuration, observation: Observation) -> StatusSnapshot {
    let effective = configuration.effective();
    let now = Instant::now();
    StatusSnapshot {
        scope: effective.local.scope.clone(),
        name: effective.local.name.clone(),
        view: None,
        view_until: now,
        global: Arc::new(effective.global.clone()),
        failsafe_map: None,
        member_urls: BTreeSet::new(),
        api_url: None,
        conn_url: None,
        may_have_diverged: observation.diverged,
        has_lost_wal: false,
        data_problem: None,
        wal_writer: None,
        state: if observation.wal.is_some() {
            State::Running
        } else {
            State::Stopped
        },
        role: Role::Uninitialized,
        postmaster_alive: observation.process.is_alive(),
        observation: Arc::new(observation),
        observed_at: now,
        lease_until: None,
        failsafe_until: None,
        is_lease_renewed: false,
        tags: effective.local.tags.published(),
        configured_tags: effective.local.tags.published(),
        dcs_last_seen: 0,
        pending_restart: None,
        scheduled_restart: None,
        job: None,
        watchdog_failed: false,
        fence: None,
        sealed: None,
        leader_silent_since: None,
        seal_counts: SealCounts::default(),
        diverged_consumers: None,
        upgrade_problem: None,
        next_pass: now,
        failures: Failures::default(),
        diagnosis: Arc::default(),
    }
}
