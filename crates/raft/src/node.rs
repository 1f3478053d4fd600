//! A member of the group.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use openraft::rt::WatchReceiver;
use openraft::{Config, ServerState, SnapshotPolicy, StepDownPolicy};
use parking_lot::{Mutex, RwLock};
use primacy_config::local::RaftTimings;
use primacy_dcs::Store;
use tokio::net::TcpListener;
use tokio::sync::Notify;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::config::{canonical, node_id};
use crate::contacts::{self, Contacts};
use crate::core::{Core, Incarnation};
use crate::disk::{Disk, DiskError};
use crate::faults::Faults;
use crate::handshake::Identity;
use crate::join;
use crate::log::Log;
use crate::members::everyone;
use crate::network::Network;
use crate::overview::Observer;
use crate::peers::Peers;
use crate::recovery::Successor;
use crate::reign;
use crate::remote_watch;
use crate::replica::Replica;
use crate::reports::ProblemLog;
use crate::routes::Routes;
use crate::server;
use crate::store::RaftStore;
use crate::tls::Tls;
use crate::types::Raft;
use crate::{RaftConfig, RaftError};

/// Entries between snapshots: about an hour of an idle cluster, or one to two megabytes.
const SNAPSHOT_AFTER: u64 = 1000;

/// Entries kept after a snapshot covers them, for members that were briefly offline.
const KEEP_ENTRIES: u64 = 100;

/// Maximum entries per message. They fit in a frame even with the largest values.
const ENTRIES_AT_ONCE: u64 = 16;

/// Time between attempts to reopen the file after a failure. Space may be freed at any time, but each attempt reads the whole file.
const REOPEN_INTERVAL: Duration = Duration::from_secs(1);

/// Time for which a disk must work after a failure. A file on a full disk has room for a few entries after it was opened.
const DISK_TRIAL_DELAY: Duration = Duration::from_secs(5);

/// Time between two readings of the certificates, which are renewed long before they expire.
const CERTIFICATE_INTERVAL: Duration = Duration::from_secs(60);

/// Maximum time to wait for the member to stop.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// A member of the group, in an agent or in a witness without PostgreSQL.
///
/// If it is dropped without [`RaftNode::shutdown`], it stops in the background.
pub struct RaftNode {
    core: Arc<Core>,
}

/// A member's view of its group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeStatus {
    pub addr: String,
    pub members: Vec<String>,
    /// The leader's address, when known.
    pub leader: Option<String>,
    pub term: u64,
    /// The last log index applied here.
    pub applied: u64,
    /// `joining`, `recovering`, `learner`, `follower`, `candidate`, `leader`, `stopped`.
    pub state: &'static str,
    /// Why the member does not participate.
    pub obstacle: Option<String>,
}

impl RaftNode {
    /// Opens the file, listens, and joins the group in the background. Does not wait for a leader.
    ///
    /// # Errors
    /// The configuration, the data directory, or the listen address cannot be used.
    pub async fn start(config: RaftConfig) -> Result<RaftNode, RaftError> {
        let addr = own_address(&config)?;
        let needs_certificate = config.tls.as_ref().is_some_and(|it| !it.allow_unencrypted);
        if config.password().is_empty() && !needs_certificate && !config.partner_addrs.is_empty() {
            tracing::warn!(
                "raft: no password is set: anyone who can connect to {addr} can read and change the cluster state"
            );
        }
        let members = config.members();
        let tls = config.tls.as_ref().map(Tls::new).transpose()?.map(Arc::new);
        let disk = Arc::new(Disk::open(&config.data_dir, &addr, &members)?);
        let replica = Replica::load(disk.clone()).map_err(|error| unreadable(&disk, &error))?;
        let incarnation =
            Incarnation::new(disk.clone(), replica).map_err(|error| unreadable(&disk, &error))?;
        let bind = config.bind_addr.clone().unwrap_or_else(|| addr.clone());
        let listener = TcpListener::bind(&bind)
            .await
            .map_err(|source| RaftError::Bind { addr: bind, source })?;
        let stop = CancellationToken::new();
        let identity = Arc::new(Identity::new(&config, Some(&addr)).with_tls(tls.clone()));
        let faults = Arc::new(Faults::default());
        let contacts = Contacts::read(&config);
        let peers = Arc::new(Peers::new(identity.clone(), stop.clone(), faults.clone()));
        let core = Arc::new(Core {
            addr,
            site: Mutex::default(),
            configured: members,
            learned: Mutex::new(contacts.clone()),
            may_create: config.create,
            had_store: config.had_store,
            given_up: Mutex::new(disk.given_up().map_err(|error| unreadable(&disk, &error))?),
            probes: Arc::default(),
            outside: Mutex::default(),
            identity: identity.clone(),
            incarnation: RwLock::new(incarnation),
            proposals: Default::default(),
            routes: Routes::new(peers.clone()),
            peers,
            epoch: Mutex::new(None),
            recovering: AtomicBool::new(false),
            has_failed: AtomicBool::new(false),
            disk_failure: Mutex::default(),
            obstacle: Mutex::new(None),
            successor: Mutex::default(),
            succession: Notify::new(),
            behind: Mutex::default(),
            stop,
            tasks: TaskTracker::new(),
            faults,
            problems: ProblemLog::default(),
        });
        core.tasks
            .spawn(server::serve(core.clone(), identity, listener));
        if let Some(tls) = tls {
            core.tasks.spawn(renew_certificates(core.clone(), tls));
        }
        core.tasks
            .spawn(contacts::keep(core.clone(), config.clone(), contacts));
        core.tasks.spawn(run(core.clone(), config));
        Ok(RaftNode { core })
    }

    /// Writes the file of a new store whose only member is this one. A file with data stays as it is. Blocks.
    ///
    /// # Errors
    /// The configuration or the data directory cannot be used.
    pub fn create_store(config: &RaftConfig) -> Result<(), RaftError> {
        let disk = Disk::open(&config.data_dir, &own_address(config)?, &config.members())?;
        let create = || match disk.standing()?.is_fresh() {
            true => disk.create_group(&crate::lineage::new_name(), None),
            false => Ok(()),
        };
        create().map_err(|error| unreadable(&disk, &error))
    }

    pub fn observer(&self) -> Observer {
        Observer(self.core.clone())
    }

    /// The store, as seen from this member.
    pub fn store(&self) -> Arc<dyn Store> {
        Arc::new(RaftStore::new(self.core.clone()))
    }

    pub fn status(&self) -> NodeStatus {
        let core = &self.core;
        let metrics = core.metrics();
        let state = match &metrics {
            None => "joining",
            Some(metrics) if metrics.running_state.is_err() => "stopped",
            Some(_) if core.recovering.load(Ordering::Relaxed) => "recovering",
            Some(metrics) => match metrics.state {
                ServerState::Learner => "learner",
                ServerState::Follower => "follower",
                ServerState::Candidate => "candidate",
                ServerState::Leader => "leader",
                ServerState::Shutdown => "stopped",
            },
        };
        NodeStatus {
            addr: core.addr.clone(),
            members: core
                .membership()
                .map_or_else(|| core.configured.clone(), |it| everyone(&it)),
            leader: core.leader(),
            term: metrics.as_ref().map_or(0, |metrics| metrics.current_term),
            applied: metrics
                .and_then(|metrics| metrics.last_applied)
                .map_or(0, |log| log.index),
            state,
            obstacle: core.obstacle(),
        }
    }

    /// Stops the member, and waits until the file and the port are released.
    pub async fn shutdown(self) {
        self.core.stop.cancel();
        if timeout(SHUTDOWN_TIMEOUT, self.core.tasks.wait())
            .await
            .is_err()
        {
            tracing::warn!(
                "raft: {} did not stop within {SHUTDOWN_TIMEOUT:?}",
                self.core.addr
            );
        }
    }

    #[cfg(test)]
    pub(crate) fn core(&self) -> &Arc<Core> {
        &self.core
    }
}

impl Drop for RaftNode {
    fn drop(&mut self) {
        self.core.stop.cancel();
    }
}

/// Reloads the certificates periodically.
async fn renew_certificates(core: Arc<Core>, tls: Arc<Tls>) {
    let renewing = async {
        loop {
            sleep(CERTIFICATE_INTERVAL).await;
            let tls = tls.clone();
            match spawn_blocking(move || tls.reload()).await {
                Ok(Ok(())) => core.problems.resolve("certificates", || {
                    "raft: the certificates can be used again".into()
                }),
                Ok(Err(error)) => core.problems.report(
                    "certificates",
                    format!("raft: the former certificates stay in use: {error}"),
                ),
                Err(_) => {}
            }
        }
    };
    core.stop.run_until_cancelled(renewing).await;
}

/// Runs one incarnation after another until the member is stopped.
async fn run(core: Arc<Core>, config: RaftConfig) {
    let incarnations = async {
        loop {
            let failure = tokio::select! {
                failure = take_part(&core, config.timings) => {
                    core.has_failed.store(true, Ordering::Relaxed);
                    failure
                }
                () = core.succession.notified() => RaftError::Core {
                    reason: "an operator requested a new group on this member".into(),
                },
            };
            *core.lock_epoch() = None;
            let reason = format!("raft: {} cannot take part: {failure}", core.addr);
            core.problems.report("own", reason);
            core.set_obstacle(Some(failure.to_string()));
            let is_obsolete = matches!(failure, RaftError::Obsolete { .. })
                || core.lock_successor().as_ref().is_some_and(|it| it.is_empty);
            *core.disk_failure.lock() = core.incarnation().disk.failure();
            end_incarnation(&core).await;
            reopen(&core, &config, is_obsolete).await;
            if !is_obsolete {
                // The file is open meanwhile, so that the member can report its failure.
                sleep(REOPEN_INTERVAL).await;
            }
        }
    };
    core.stop.run_until_cancelled(incarnations).await;
    *core.lock_epoch() = None;
    end_incarnation(&core).await;
    core.tasks.close();
}

/// Joins the group and participates until a failure, which it returns.
async fn take_part(core: &Arc<Core>, timings: RaftTimings) -> RaftError {
    let raft = match join(core.clone(), timings).await {
        Ok(raft) => raft,
        Err(error) => return error,
    };
    core.set_obstacle(None);
    core.has_failed.store(false, Ordering::Relaxed);
    core.problems
        .resolve("own", || format!("raft: {} takes part again", core.addr));
    let part = async {
        tokio::join!(
            reign::lead(core.clone(), raft.clone()),
            join::recover(core.clone(), raft.clone()),
            confirm_disk(core, &raft)
        );
        std::future::pending().await
    };
    let old_file = join::wait_until_file_is_old(core);
    let mut metrics = raft.metrics();
    let stopped = async {
        let last = metrics.wait_until(|metrics| metrics.running_state.is_err());
        match last.await.as_ref().map(|metrics| &metrics.running_state) {
            Ok(Err(fatal)) => core.cause_of(fatal),
            _ => "it ended".into(),
        }
    };
    let reason = tokio::select! {
        reason = stopped => reason,
        reason = part => reason,
        reason = old_file => reason,
    };
    RaftError::Core { reason }
}

/// Withdraws the report of a failed disk when the member has stored a new entry, and has not failed again.
async fn confirm_disk(core: &Core, raft: &Raft) {
    let stored = core.incarnation().disk.last_log().ok().flatten();
    let mut metrics = raft.data_metrics();
    if metrics
        .wait_until(|it| it.last_applied > stored)
        .await
        .is_ok()
    {
        sleep(DISK_TRIAL_DELAY).await;
        core.disk_failure.lock().take();
    }
}

/// Stops openraft and closes the file.
async fn end_incarnation(core: &Core) {
    let incarnation = core.incarnation();
    if let Some(raft) = incarnation.raft.get()
        && timeout(SHUTDOWN_TIMEOUT, raft.shutdown()).await.is_err()
    {
        tracing::warn!(
            "raft: the core of {} did not stop within {SHUTDOWN_TIMEOUT:?}",
            core.addr
        );
    }
    incarnation.disk.close();
}

/// Reopens the file, and retries until it succeeds. Obsolete data is set aside first.
async fn reopen(core: &Core, config: &RaftConfig, is_obsolete: bool) {
    loop {
        let (config, addr, members) = (config.clone(), core.addr.clone(), core.configured.clone());
        let former = core.incarnation().replica.clone();
        let successor = core.lock_successor().clone();
        let given_up = core.given_up.lock().clone();
        let opened = spawn_blocking(move || {
            let disk = Arc::new(Disk::open(&config.data_dir, &addr, &members)?);
            if is_obsolete {
                disk.set_aside(&given_up)
                    .map_err(|error| unreadable(&disk, &error))?;
            }
            if let Some(Successor { group, former, .. }) = successor {
                let founded = disk.create_group(&group, former.as_deref());
                founded.map_err(|error| unreadable(&disk, &error))?;
            }
            let replica = former.load_again(disk.clone());
            let replica = replica.map_err(|error| unreadable(&disk, &error))?;
            Incarnation::new(disk.clone(), replica).map_err(|error| unreadable(&disk, &error))
        });
        match opened.await {
            Ok(Ok(incarnation)) => {
                core.recovering.store(false, Ordering::Relaxed);
                core.given_up
                    .lock()
                    .extend(incarnation.disk.given_up().unwrap_or_default());
                core.lock_successor().take();
                core.begin(incarnation);
                return;
            }
            Ok(Err(error)) => {
                let reason = format!("raft: {} cannot open its file: {error}", core.addr);
                core.problems.report("file", reason);
                core.set_obstacle(Some(error.to_string()));
            }
            Err(error) => core.set_obstacle(Some(error.to_string())),
        }
        sleep(REOPEN_INTERVAL).await;
    }
}

fn own_address(config: &RaftConfig) -> Result<String, RaftError> {
    config
        .self_addr
        .as_deref()
        .map(canonical)
        .ok_or_else(|| RaftError::Config {
            what: "a member needs self_addr".into(),
        })
}

fn unreadable(disk: &Disk, error: &DiskError) -> RaftError {
    RaftError::Disk {
        path: disk.path().into(),
        reason: error.to_string(),
    }
}

async fn join(core: Arc<Core>, timings: RaftTimings) -> Result<Raft, RaftError> {
    let may_create = tokio::select! {
        result = join::consult(&core) => result?,
        never = remote_watch::relay(&core) => match never {},
    };
    let incarnation = core.incarnation();
    let fatal = |error: &dyn std::error::Error| RaftError::Core {
        reason: error.to_string(),
    };
    let config = library_config(timings)?;
    let disk = &incarnation.disk;
    let is_founder = may_create
        && !core.recovering.load(Ordering::Relaxed)
        && disk
            .standing()
            .map_err(|error| unreadable(disk, &error))?
            .is_fresh();
    if is_founder {
        disk.write_first_entry(&core.configured)
            .map_err(|error| unreadable(disk, &error))?;
    }
    let network = Network {
        peers: core.peers.clone(),
        replica: incarnation.replica.clone(),
        elections: incarnation.elections.clone(),
    };
    let log = Log::new(incarnation.disk.clone(), incarnation.elections.clone());
    let raft = Raft::new(
        node_id(&core.addr),
        Arc::new(config),
        network,
        log,
        incarnation.replica.clone(),
    )
    .await
    .map_err(|error| fatal(&error))?;
    incarnation.raft.get_or_init(|| raft.clone());
    incarnation.elections.attach(&raft);
    if !core.recovering.load(Ordering::Relaxed) {
        incarnation.elections.allow();
    }
    if is_founder {
        raft.trigger()
            .elect(false)
            .await
            .map_err(|error| fatal(&error))?;
    }
    Ok(raft)
}

/// Before an election, openraft waits for a lease of `election_timeout_max` plus a random election timeout. Halving the configured values
/// puts the total between their mean and `max_timeout`.
pub(crate) fn library_config(timings: RaftTimings) -> Result<Config, RaftError> {
    let millis = |duration: Duration| duration.as_millis() as u64;
    Config {
        cluster_name: "primacy".into(),
        heartbeat_interval: millis(timings.append_entries_period),
        election_timeout_min: millis(timings.min_timeout / 2),
        election_timeout_max: millis(timings.max_timeout / 2),
        max_payload_entries: ENTRIES_AT_ONCE,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(SNAPSHOT_AFTER),
        max_in_snapshot_log_to_keep: KEEP_ENTRIES,
        replication_lag_threshold: SNAPSHOT_AFTER,
        install_snapshot_timeout: 10_000,
        // A member may return with a lost or old file; see `crate::join`.
        allow_log_reversion: Some(true),
        // Members of earlier releases know no transfer of the leadership, so a delay would only postpone the election.
        removed_leader_step_down: StepDownPolicy::After(0),
        // Otherwise, a member with a slow disk sends no response as long as further requests are waiting.
        broadcast_submitted_on_append: Some(true),
        // See `Elections`.
        enable_elect: false,
        ..Config::default()
    }
    .validate()
    .map_err(|error| RaftError::Config {
        what: error.to_string(),
    })
}
