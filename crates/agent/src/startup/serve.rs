//! Connects the agent's tasks, and runs them until the machine exits.

use std::collections::BTreeSet;
use std::sync::Arc;

use anyhow::Context;
use jiff::Timestamp;
use primacy_config::WatchdogMode;
use primacy_config::local::{Citus, LocalConfig};
use primacy_ha::{Exit, Machine, SealCounts};
use primacy_model::{CitusGroup, Cluster, JournalRecord, Observation, Role, State};
use primacy_postgres::Server;
use primacy_raft::Observer;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use super::CHECK_TIMEOUT;
use super::join::Joined;
use crate::api::{Api, ApiServer};
use crate::clock::within;
use crate::configuration::Configuration;
use crate::consul_service::Registrar;
use crate::diagnosis::Failures;
use crate::fencing::{FenceSupervisor, Fencing};
use crate::journal::Journal;
use crate::logging::Logging;
use crate::notify::{Courier, Notifier};
use crate::problems::{Monitor, verdict};
use crate::published::StatusSnapshot;
use crate::routers::Routers;
use crate::seal::pulse::SharedContact;
use crate::seal::silent_standbys::SharedStandbys;
use crate::shell::{Parts, Shell, Signals};
use crate::supervisor::SystemdNotifier;
use crate::upgrade::Upgrader;
use crate::votes::Votes;
use crate::watchdog::{self, WatchdogThread};
use crate::{citus, clock, settings};

/// Capacity of the request queue, which the HA loop drains within milliseconds.
const REQUESTS_MAX: usize = 256;

/// What the agent has prepared without the store.
pub(super) struct Host {
    pub(super) configuration: Configuration,
    pub(super) logging: Logging,
    pub(super) server: Server,
    pub(super) version: u32,
    pub(super) fencing: Fencing,
    pub(super) fence_supervisor: Option<FenceSupervisor>,
    pub(super) supervisor: SystemdNotifier,
}

pub(super) struct Stopped {
    pub(super) exit: Exit,
    pub(super) logging: Logging,
    pub(super) is_paused: bool,
}

pub(super) async fn serve(
    host: Host,
    joined: Joined,
    node: Option<Observer>,
    registrar: Registrar,
    signals: Signals,
    votes: Option<&Votes>,
) -> anyhow::Result<Stopped> {
    let Host {
        configuration,
        logging,
        server,
        version,
        fencing,
        fence_supervisor,
        supervisor,
    } = host;
    let Joined {
        scope,
        store,
        cluster,
        peers,
        look,
        has_new_scope,
        is_handed_over,
    } = joined;
    let effective = configuration.effective();
    let config = effective.local.clone();
    let group = config.citus.as_ref().map(|citus| citus.group);
    let journal = Arc::new(Journal::open(&config));
    let (requests, request_queue) = mpsc::channel(REQUESTS_MAX);
    let (published, snapshots) = watch::channel(Arc::new(first_snapshot(&configuration, look)));
    let coordinates = |citus: &&Citus| citus.group == CitusGroup::COORDINATOR;
    let citus = config.citus.as_ref().filter(coordinates);
    let citus = citus.map(|it| citus::start(&scope, &server, &it.databases, &snapshots));
    for database in config.citus.iter().flat_map(|it| it.databases.clone()) {
        tokio::spawn(citus::prepare(server.clone(), database, snapshots.clone()));
    }
    let worker = group.filter(|group| *group != CitusGroup::COORDINATOR);
    let coordinator_group = worker.map(|_| scope.in_group(CitusGroup::COORDINATOR));
    let (contact, standbys) = (SharedContact::default(), SharedStandbys::default());
    let (checks, check_queue) = mpsc::channel(1);
    let routers = Routers::default();
    routers.watch_hba(server.clone());
    if let Some(node) = node.clone() {
        let mut effective = configuration.subscribe();
        effective.mark_changed();
        tokio::spawn(async move {
            while effective.changed().await.is_ok() {
                node.set_site(effective.borrow().local.site.clone());
            }
        });
    }
    let courier = Courier::default();
    let notifier = Notifier {
        courier: courier.clone(),
        store: store.store().clone(),
        status: snapshots.clone(),
        configuration: configuration.subscribe(),
        shell: requests.clone(),
    };
    let monitor = Monitor {
        delivery_problem: courier.problem(),
        own_file: Arc::new(configuration.reader()),
        node,
        routers: routers.clone(),
        server: server.clone(),
        store: store.store().clone(),
        journal: Arc::clone(&journal),
        status: snapshots.clone(),
        configuration: configuration.subscribe(),
        shell: requests.clone(),
    };
    let verdicts = verdict::repeat(
        store.store().clone(),
        snapshots.clone(),
        configuration.subscribe(),
        requests.clone(),
    );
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
    .with_courier(courier)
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
    .with_new_scope(has_new_scope)
    .with_handed_over_data(is_handed_over);
    tracing::info!(
        "primacy {} manages {} as {}",
        env!("CARGO_PKG_VERSION"),
        config.scope,
        config.name
    );
    crate::archive::spawn(&server, &published.subscribe());
    let subscriptions =
        crate::subscriptions::keep_synchronous(server.clone(), published.subscribe());
    tokio::spawn(subscriptions);
    tokio::spawn(crate::router_grants::keep(
        server.clone(),
        published.subscribe(),
    ));
    tokio::spawn(monitor.run(check_queue));
    tokio::spawn(crate::overload::watch_renewals(published.subscribe()));
    tokio::spawn(verdicts);
    tokio::spawn(notifier.run());
    let last_status = published.subscribe();
    let parts = Parts {
        machine,
        store,
        registrar,
        coordinator_group,
        server: server.clone(),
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
    let prepare_stop = async {
        if let Some(votes) = votes {
            votes.prepare_stop(&server).await;
        }
    };
    let (exit, logging) = shell
        .run(events, request_queue, signals, prepare_stop)
        .await;
    let is_paused = last_status.borrow().global.pause;
    Ok(Stopped {
        exit,
        logging,
        is_paused,
    })
}

/// The first entry of this process in the journal.
fn began(config: &LocalConfig, cluster: &Cluster) -> JournalRecord {
    let (version, process) = (env!("CARGO_PKG_VERSION"), std::process::id());
    let text = format!("the agent begins: primacy {version}, process {process}");
    JournalRecord {
        leader: cluster.leader_name().cloned(),
        event: Some(primacy_model::JournalEvent::AgentStarted),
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
        may_have_lost_wal: true,
        is_former_primary: false,
        handovers: 0,
        replay: Default::default(),
        data_problem: None,
        unmanaged_primary: None,
        linked_sites: Vec::new(),
        advice: None,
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
        site: effective.local.site.clone(),
        configured_tags: effective.local.tags.published(),
        dcs_last_seen: 0,
        pending_restart: None,
        scheduled_restart: None,
        job: None,
        watchdog_failed: false,
        pre_promote_failed: false,
        fence: None,
        sealed: None,
        leader_silent_since: None,
        seal_counts: SealCounts::default(),
        expired_slots: Vec::new(),
        diverged_consumers: None,
        upgrade_problem: None,
        next_pass: now,
        failures: Failures::default(),
        diagnosis: Arc::default(),
        verdict: None,
    }
}
