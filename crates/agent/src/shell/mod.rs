//! The shell around the machine: waits for events, hands them to [`Machine::step`], performs the actions, and
//! publishes what came of them. It never waits for an action: every one runs in a task of its own and reports
//! through the event channel, so the machine is stepped within microseconds of every event, whatever a disk or
//! a network does.

mod actions;
mod announcements;
mod requests;
mod server_settings;
mod snapshot;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use jiff::Timestamp;
use primacy_config::ConfigError;
use primacy_dcs::{ClusterStore, Subject, WatchEvent};
use primacy_ha::{Event, Exit, JobProgress, JobReport, Lease, Machine, StoreKey};
use primacy_leases::{Leases, Publication};
use primacy_model::{MemberData, Observation, PostmasterIdentity, Process, Role};
use primacy_net::HttpClient;
use primacy_postgres::{Callback, CallbackRunner, Server, postmaster_death};
use tokio::signal::unix::Signal;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use self::announcements::{Announcement, announce};
use self::requests::Reply;
use crate::api::ApiServer;
use crate::configuration::Configuration;
use crate::consul_service::Registrar;
use crate::diagnosis::{Diagnosis, Failures};
use crate::failing_steps::FailingSteps;
use crate::fencing::{FenceSupervisor, Fencing};
use crate::journal::Journal;
use crate::logging::Logging;
use crate::other_sites::SiteWatch;
use crate::parameter_trial::ParameterTrial;
use crate::problems::warn_of_lost_standby;
use crate::published::StatusSnapshot;
use crate::request::Request;
use crate::routers::Routers;
use crate::seal::doubt::{SharedDoubt, Verifier};
use crate::seal::pulse::SharedContact;
use crate::seal::silent_standbys::SharedStandbys;
use crate::seal::{pulse, silent_standbys};
use crate::store_keys::StoreKeys;
use crate::supervisor::SystemdNotifier;
use crate::upgrade::{FoundPrograms, Upgrader};
use crate::watchdog::WatchdogThread;
use crate::{clock, pending_restarts, reconfigure, settings};

/// The one parameter that the agent manages itself.
const SYNCHRONOUS_STANDBY_NAMES: &str = "synchronous_standby_names";
/// Maximum time for an observation that the REST API requested.
const OBSERVATION_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum time for each of the last writes before the process exits.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(3);

pub(crate) struct Shell {
    machine: Machine,
    configuration: Configuration,
    store: StoreAccess,
    postgres: LocalServer,
    guards: Guards,
    outputs: Outputs,
    peers: HttpClient,
    /// Only for the first attempt of a failsafe request. See [`crate::overload::keep_connections`].
    kept_peers: HttpClient,
    events: mpsc::UnboundedSender<Event>,
    /// The role after the last step.
    role: Role,
    failures: Failures,
    failing_steps: FailingSteps,
    diagnosis: Arc<Diagnosis>,
    verdict: Option<Arc<primacy_model::Verdict>>,
    notified: Option<primacy_model::Notified>,
    observations: Observations,
    replies: Replies,
    reloads: Reloads,
    exit: Option<Exit>,
}

struct StoreAccess {
    client: ClusterStore,
    /// In a worker group of a Citus cluster.
    coordinator_group: Option<ClusterStore>,
    leases: Arc<Leases<StoreKeys>>,
    /// Written with the member key, if that follows in the same step.
    status: Option<primacy_model::Status>,
    /// Unix time of the last cluster view.
    last_seen: i64,
}

struct LocalServer {
    server: Server,
    version: u32,
    /// The postmaster whose end is awaited.
    watched: Option<PostmasterIdentity>,
    address: ServerAddress,
    pending: PendingSettings,
    /// Whether a step is changing `synchronous_standby_names`. Until it ends, the machine remembers the previous value.
    is_changing_names: bool,
    cancel_job: CancellationToken,
    withdraw_stop: CancellationToken,
    upgrader: Arc<Upgrader>,
    /// The channel for the programs of another major version.
    programs: mpsc::UnboundedSender<FoundPrograms>,
    found_programs: mpsc::UnboundedReceiver<FoundPrograms>,
    /// At most one runs.
    trials: JoinSet<ParameterTrial>,
}

/// The mechanisms that stop a primary whose lease has expired.
struct Guards {
    fencing: Fencing,
    watchdog: WatchdogThread,
    lease: watch::Sender<Lease>,
}

/// The receivers of the agent's state and decisions.
struct Outputs {
    journal: Arc<Journal>,
    logging: Logging,
    published: watch::Sender<Arc<StatusSnapshot>>,
    /// These wake the tasks that only synchronous replication needs. Waiting for `published` would wake them after every event.
    pulses_needed: Arc<Notify>,
    standby_watch_needed: Arc<Notify>,
    /// The same for the task that only linked sites need.
    site_watch_needed: Arc<Notify>,
    doubt: SharedDoubt,
    routers: Routers,
    supervisor: SystemdNotifier,
    announcements: mpsc::UnboundedSender<Announcement>,
    callbacks: CallbackRunner,
}

/// The changes of the configuration that have not reached the server.
struct PendingSettings {
    /// The configuration, or which part of it holds, changed since it was last brought to the server.
    parameters: bool,
    /// The access rules in the server's files may be older than the configuration.
    access_rules: bool,
    /// The server is to read its files again even if none changes.
    reload: bool,
    /// The dynamic configuration has changed settings that the machine has not received.
    machine: bool,
    /// Set by an attempt that has failed, when the next one is due.
    retry: Arc<AtomicBool>,
}

/// The observations of the server, and the requests that wait for one.
#[derive(Default)]
struct Observations {
    last: Arc<Observation>,
    running: u32,
    /// Requests that wait for the running observation, which began after them.
    waiters: Vec<oneshot::Sender<Arc<Observation>>>,
    /// Requests that arrived during an observation, and need one that begins later.
    next_waiters: Vec<oneshot::Sender<Arc<Observation>>>,
}

/// The requests that wait for an answer of the machine.
#[derive(Default)]
struct Replies {
    waiting: HashMap<u64, Reply>,
    next_id: u64,
}

/// The address under which the server is published.
struct ServerAddress {
    /// The address of PostgreSQL that the machine received last, and whether another one waits for a restart.
    conn_url: String,
    awaits_restart: bool,
}

struct Reloads {
    /// For log and API, which are reconfigured beside the loop.
    commands: mpsc::UnboundedSender<reconfigure::Command>,
    /// The read of the latest reload, until it has finished.
    read: JoinSet<Reread>,
}

/// The components that the start of the agent has prepared.
pub(crate) struct Parts {
    pub(crate) machine: Machine,
    pub(crate) configuration: Configuration,
    pub(crate) store: ClusterStore,
    pub(crate) registrar: Registrar,
    pub(crate) coordinator_group: Option<ClusterStore>,
    pub(crate) server: Server,
    pub(crate) version: u32,
    pub(crate) peers: HttpClient,
    pub(crate) contact: SharedContact,
    pub(crate) standbys: SharedStandbys,
    pub(crate) routers: Routers,
    pub(crate) journal: Arc<Journal>,
    pub(crate) logging: Logging,
    pub(crate) published: watch::Sender<Arc<StatusSnapshot>>,
    pub(crate) fencing: Fencing,
    pub(crate) fence_supervisor: Option<FenceSupervisor>,
    pub(crate) watchdog: WatchdogThread,
    pub(crate) supervisor: SystemdNotifier,
    pub(crate) upgrader: Arc<Upgrader>,
}

/// The signals that the process listens to.
pub(crate) struct Signals {
    pub(crate) terminate: Signal,
    pub(crate) interrupt: Signal,
    pub(crate) hangup: Signal,
}

/// The local configuration, as a reload found it.
type Reread = Result<serde_json::Value, ConfigError>;

impl Shell {
    pub(crate) fn new(parts: Parts) -> (Self, mpsc::UnboundedReceiver<Event>) {
        let (events, receiver) = mpsc::unbounded_channel();
        let (announcements, queue) = mpsc::unbounded_channel();
        let (programs, found_programs) = mpsc::unbounded_channel();
        let name = parts.configuration.effective().local.name.clone();
        let leases = StoreKeys::leases(parts.store.clone(), name);
        tokio::spawn(announce(queue, parts.registrar));
        if let Some(fence_supervisor) = parts.fence_supervisor {
            tokio::spawn(fence_supervisor.run(events.clone()));
        }
        tokio::spawn(pending_restarts::watch(
            parts.server.clone(),
            parts.published.subscribe(),
            events.clone(),
        ));
        tokio::spawn(crate::member_addresses::keep_resolved(
            parts.published.subscribe(),
        ));
        let site_watch_needed = Arc::default();
        let sites = SiteWatch {
            server: parts.server.clone(),
            store: parts.store.clone(),
            events: events.clone(),
        };
        tokio::spawn(sites.run(parts.published.subscribe(), Arc::clone(&site_watch_needed)));
        let doubt = parts.standbys.doubt.clone();
        let verifier = Verifier {
            doubt: doubt.clone(),
            store: parts.store.clone(),
            server: parts.server.clone(),
            peers: parts.peers.urgent(),
            published: parts.published.subscribe(),
            events: events.clone(),
        };
        tokio::spawn(verifier.run());
        let (pulses_needed, standby_watch_needed) = (Arc::default(), Arc::default());
        tokio::spawn(silent_standbys::watch(
            parts.server.clone(),
            parts.peers.clone(),
            parts.standbys,
            parts.published.subscribe(),
            Arc::clone(&standby_watch_needed),
            events.clone(),
        ));
        tokio::spawn(pulse::watch(
            parts.server.clone(),
            parts.peers.urgent(),
            parts.contact,
            parts.published.subscribe(),
            Arc::clone(&pulses_needed),
            events.clone(),
        ));
        let takeover_method = parts.store.store().takeover_method();
        let conn_url =
            settings::local(parts.configuration.effective(), false, takeover_method).conn_url;
        let kept_peers = crate::settings::peer_client(&parts.configuration.effective().local);
        let shell = Shell {
            role: parts.machine.memory().role,
            machine: parts.machine,
            configuration: parts.configuration,
            store: StoreAccess {
                client: parts.store,
                coordinator_group: parts.coordinator_group,
                leases,
                status: None,
                last_seen: 0,
            },
            postgres: LocalServer {
                server: parts.server,
                version: parts.version,
                watched: None,
                address: ServerAddress {
                    conn_url,
                    awaits_restart: false,
                },
                pending: PendingSettings {
                    parameters: true,
                    access_rules: true,
                    reload: false,
                    machine: false,
                    retry: Arc::default(),
                },
                is_changing_names: false,
                cancel_job: CancellationToken::new(),
                withdraw_stop: CancellationToken::new(),
                upgrader: parts.upgrader,
                programs,
                found_programs,
                trials: JoinSet::new(),
            },
            guards: Guards {
                fencing: parts.fencing,
                watchdog: parts.watchdog,
                lease: watch::Sender::new(Lease::None),
            },
            outputs: Outputs {
                journal: parts.journal,
                logging: parts.logging,
                published: parts.published,
                pulses_needed,
                standby_watch_needed,
                site_watch_needed,
                doubt,
                routers: parts.routers,
                supervisor: parts.supervisor,
                announcements,
                callbacks: CallbackRunner::new(),
            },
            peers: parts.peers,
            kept_peers,
            events,
            failures: Failures::default(),
            failing_steps: FailingSteps::default(),
            diagnosis: Arc::default(),
            verdict: None,
            notified: None,
            observations: Observations::default(),
            replies: Replies::default(),
            reloads: Reloads {
                commands: mpsc::unbounded_channel().0,
                read: JoinSet::new(),
            },
            exit: None,
        };
        (shell, receiver)
    }

    /// The API is served from now on.
    pub(crate) fn serve(&mut self, api: ApiServer) {
        let (reconfigure, commands) = mpsc::unbounded_channel();
        self.reloads.commands = reconfigure;
        tokio::spawn(reconfigure::run(
            commands,
            api,
            self.outputs.logging.handle(),
        ));
    }

    /// Runs until the machine decides to exit. `prepare_stop` runs beside the loop, between a signal to stop and the shutdown.
    pub(crate) async fn run(
        mut self,
        mut events: mpsc::UnboundedReceiver<Event>,
        mut requests: mpsc::Receiver<Request>,
        mut signals: Signals,
        prepare_stop: impl Future<Output = ()>,
    ) -> (Exit, Logging) {
        let stop = async {
            tokio::select! {
                _ = signals.terminate.recv() => {}
                _ = signals.interrupt.recv() => {}
            }
            prepare_stop.await;
        };
        let mut stop = std::pin::pin!(futures_util::FutureExt::fuse(stop));
        let mut watch = self.store.client.watch();
        let mut lease_limit = self.store.client.store().lease_limit();
        let mut reloads = self.postgres.server.reloads();
        let (server, changed) = (self.postgres.server.clone(), self.events.clone());
        tokio::spawn(async move {
            server
                .probe(move || drop(changed.send(Event::PostmasterChanged)))
                .await;
        });
        self.outputs.supervisor.ready();
        loop {
            let ping = self.outputs.supervisor.due();
            let wake = self.machine.wake_at().map(clock::instant);
            let event = tokio::select! {
                Some(event) = events.recv() => Some(event),
                Some(request) = requests.recv() => self.take_request(request),
                Some(event) = watch.recv() => self.take_watch(event),
                Ok(()) = lease_limit.changed() => None,
                Ok(()) = reloads.changed() => { self.reloaded(); None }
                () = clock::until(wake) => Some(Event::Tick),
                Some(Ok(tree)) = self.reloads.read.join_next() => { self.take_reread(tree); None }
                Some(found) = self.postgres.found_programs.recv() => { self.take_programs(found); None }
                Some(Ok(trial)) = self.postgres.trials.join_next() => { self.take_trial(trial); None }
                () = clock::until(ping) => { self.outputs.supervisor.tick(self.is_on_time()); None }
                () = &mut stop => Some(Event::Terminate),
                _ = signals.hangup.recv() => { self.reload(); None }
            };
            // The event may be the result of a renewal that the store has shortened.
            let limit = *lease_limit.borrow();
            if limit != self.machine.global().lease_limit() {
                self.step(Event::LeaseLimited(limit));
            }
            if let Some(event) = event {
                if matches!(event, Event::Terminate) {
                    warn_of_lost_standby(&self.outputs.published.borrow());
                    self.outputs.supervisor.stopping();
                }
                let has_server_changed = matches!(event, Event::PostmasterChanged);
                self.step(event);
                // The next pass may wait for the retry of a failed step, and health checks must not pass until then.
                if has_server_changed {
                    let (reply, _) = oneshot::channel();
                    self.take_request(Request::Observe { reply });
                }
            }
            if let Some(exit) = self.exit.take() {
                // Without the loop, requests would wait for their timeout. Candidates for the lock ask for the status just now.
                drop(requests);
                self.observations.waiters.clear();
                self.observations.next_waiters.clear();
                self.outputs.supervisor.stopping();
                let (done, flushed) = oneshot::channel();
                let _ = self.outputs.announcements.send(Announcement::Flush(done));
                let flushed = futures_util::future::join(self.store.leases.turn(), flushed);
                let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, flushed).await;
                let journal = Arc::clone(&self.outputs.journal);
                let _ = tokio::task::spawn_blocking(move || journal.flush(SHUTDOWN_TIMEOUT)).await;
                self.guards
                    .watchdog
                    .flush(Instant::now() + SHUTDOWN_TIMEOUT)
                    .await;
                let (done, stopped) = oneshot::channel();
                let _ = self.reloads.commands.send(reconfigure::Command::Stop(done));
                let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, stopped).await;
                // A server that runs on as a primary keeps its fence.
                if self.machine.global().pause || !self.observations.last.process.is_alive() {
                    self.guards
                        .fencing
                        .quit(Instant::now() + SHUTDOWN_TIMEOUT)
                        .await;
                }
                return (exit, self.outputs.logging);
            }
        }
    }

    /// Returns whether the HA loop runs. A pass has fewer than three waits, each of at most `retry_timeout`.
    fn is_on_time(&self) -> bool {
        const SLACK: Duration = Duration::from_secs(30);
        let longest = 3 * self.machine.global().retry_timeout + SLACK;
        clock::now() < self.machine.next_regular_pass() + longest
    }

    fn step(&mut self, event: Event) {
        self.failures.record(&event, &self.machine);
        match &event {
            // The parameters that waited for the restart must be found again.
            Event::JobDone(JobReport::RestartRefused(_)) => {
                (
                    self.postgres.pending.parameters,
                    self.postgres.pending.reload,
                ) = (true, true)
            }
            Event::Observed { observation, .. } => {
                self.record_observation(observation);
                self.follow_address();
            }
            Event::StepDone(_) => self.postgres.is_changing_names = false,
            Event::JobProgress(JobProgress::Spawned(identity)) => self.watch(*identity),
            Event::ClusterRead(Ok(_)) | Event::ClusterFollowed(_) | Event::ClusterUnchanged => {
                self.store.last_seen = Timestamp::now().as_second();
            }
            _ => {}
        }
        let is_observation = matches!(event, Event::Observed { .. });
        let actions = self.machine.step(event, clock::now(), Timestamp::now());
        self.guards.lease.send_replace(self.machine.lease());
        self.follow_role();
        crate::transient::follow(&self.machine, &self.postgres.server, &self.failing_steps);
        for action in actions {
            self.perform(action);
        }
        if let Some(status) = self.store.status.take() {
            self.queue(Publication::Status(status));
        }
        self.publish();
        if is_observation {
            let pending = &mut self.postgres.pending;
            pending.parameters |= pending.retry.swap(false, Ordering::Relaxed);
            // The managed settings are unknown before the first read of the store. Without `hot_standby_feedback`, for example,
            // the primary could remove rows that this standby needs.
            let behind = match self.observations.last.wal {
                Some(_) => self.postgres.pending.parameters,
                None => self.postgres.pending.access_rules && self.may_refuse_agent(),
            };
            if behind && self.machine.memory().store_seen && self.machine.job().is_none() {
                self.apply_configuration();
            }
            self.observations.running -= 1;
            for reply in std::mem::take(&mut self.observations.waiters) {
                let _ = reply.send(Arc::clone(&self.observations.last));
            }
            if self.observations.running == 0 && !self.observations.next_waiters.is_empty() {
                self.observations.waiters = std::mem::take(&mut self.observations.next_waiters);
                self.observe(clock::now(), Instant::now() + OBSERVATION_TIMEOUT, true);
            }
        }
        // This is another step of the machine, so it must follow all actions of this one.
        if std::mem::take(&mut self.postgres.pending.machine) {
            self.configure_machine();
        }
    }

    /// Records an observation, and watches its postmaster.
    fn record_observation(&mut self, observation: &Observation) {
        self.observations.last = Arc::new(observation.clone());
        if let Some(wal) = &observation.wal {
            // Another minor release may have other parameters.
            self.postgres.pending.parameters |= self.postgres.version != wal.server_version;
            self.postgres.version = wal.server_version;
        }
        if let Process::Running(identity) = observation.process {
            self.watch(identity);
        }
    }

    /// Registers a postmaster with the fence, and reports its end to the machine.
    fn watch(&mut self, identity: PostmasterIdentity) {
        if self.postgres.watched == Some(identity) {
            return;
        }
        self.postgres.watched = Some(identity);
        self.guards.fencing.register(identity);
        let events = self.events.clone();
        tokio::spawn(async move {
            postmaster_death(identity).await;
            let _ = events.send(Event::PostmasterChanged);
        });
        let (server, events) = (self.postgres.server.clone(), self.events.clone());
        tokio::spawn(async move {
            let changed = move || drop(events.send(Event::PostmasterChanged));
            server.watch_crashes(identity, changed).await;
        });
    }

    /// Runs `on_reload`, except during a bootstrap.
    fn reloaded(&self) {
        let memory = self.machine.memory();
        if memory.bootstrapping.is_none() {
            let role = memory.role.for_callbacks();
            self.outputs
                .callbacks
                .call(&self.postgres.server, Callback::OnReload, role.as_str());
        }
    }

    fn take_watch(&self, event: WatchEvent) -> Option<Event> {
        let value = match &event {
            WatchEvent::Put(entry) => Some(String::from_utf8_lossy(&entry.value).into_owned()),
            WatchEvent::Delete { .. } | WatchEvent::Reached(_) | WatchEvent::Resync => None,
        };
        let subject = self.store.client.subject(&event);
        self.store.leases.keys().watched(event);
        let key = match subject {
            Subject::Leader => StoreKey::Leader(value),
            Subject::Config => StoreKey::Config,
            Subject::Upgrade => StoreKey::Upgrade,
            Subject::Failover => StoreKey::Failover,
            Subject::Sync => StoreKey::Sync,
            Subject::Initialize => StoreKey::Initialize,
            Subject::Member(name) => {
                if value.is_none() && name == self.configuration.effective().local.name {
                    self.forget_member_key();
                }
                let data = value.map(|text| Box::new(MemberData::from_json(&text)));
                StoreKey::Member(name.to_string(), data)
            }
            Subject::Everything => {
                // A recovered store may have an older version of the key.
                self.forget_member_key();
                StoreKey::Unknown
            }
            _ => return None,
        };
        Some(Event::StoreChanged(key))
    }

    fn forget_member_key(&self) {
        let leases = Arc::clone(&self.store.leases);
        tokio::spawn(async move { leases.forget_member().await });
    }
}
