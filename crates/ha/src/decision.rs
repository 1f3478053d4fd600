use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use primacy_model::{
    ConnUrl, Lsn, MemberName, PrimaryTest, SyncState, SystemIdentifier, Timeline, UpgradeRecord,
    Version,
};

use crate::rules::Rule;
use crate::seal::{SealRequest, TakeOver};
use crate::slots::change::{LogicalSlot, LogicalSlotChange, SlotChange};
use crate::time::Moment;
use crate::upgrade::state::{UpgradeJob, UpgradeTask};

/// The next step and its reasons.
#[derive(Clone, Debug, PartialEq)]
pub struct Decision {
    pub step: Step,
    /// The rules that led here, with the values they compared, in the order in which they were applied.
    pub reasons: Vec<Reason>,
    /// A one-sentence summary of the pass. It uses Patroni's text where one exists, because scripts match log lines.
    pub summary: String,
    /// Additional log lines. They use Patroni's texts, which alerts match.
    pub log_lines: Vec<(LogLevel, String)>,
}

/// A rule that contributed to a decision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reason {
    pub rule: Rule,
    /// The values that the rule compared, and the result.
    pub text: String,
}

/// One small action. After it is performed, the machine observes and decides again.
#[derive(Clone, Debug, PartialEq)]
pub enum Step {
    /// Do nothing until the next pass.
    Wait,
    /// Start the next pass at this time or earlier.
    WaitUntil(Moment),
    /// Ask these members for their status (name to API address), then decide again.
    AskPeers(BTreeMap<MemberName, String>),
    /// Ask these PostgreSQL servers whether they are primaries, then decide again.
    AskServers(Vec<ConnUrl>, PrimaryTest),
    /// Ask these members how they see the leader, then decide again.
    AskPulses(BTreeMap<MemberName, String>),
    /// Ask these synchronous standbys to seal, then decide again.
    AskSeals {
        request: SealRequest,
        /// Name to API address.
        members: BTreeMap<MemberName, String>,
    },
    /// Attach the leader key to a new lease. The key names this member, which holds no lease.
    AdoptLease,
    /// Publish that this member wants to leave synchronous replication.
    WithdrawFromSync,
    Store(StoreStep),
    Local(LocalStep),
    Background(BackgroundStep),
    StartJob(Job),
    CancelJob,
    /// End the running stop, unless PostgreSQL has received its stop signal.
    WithdrawStop,
    Exit(Exit),
}

/// A write to the store. The pass waits for its outcome.
#[derive(Clone, Debug, PartialEq)]
pub enum StoreStep {
    /// Write `/sync` again without a change, which ends all seals.
    TouchSync(SyncState),
    /// Replace a silent leader.
    TakeOver(TakeOver),
    /// Create the leader key; if that succeeds, change `/failover`.
    AcquireLeader {
        /// The version that `/failover` must still have, and its new value.
        failover: Option<(Version, String)>,
    },
    /// Delete the leader key, after writing this position to `/status`.
    ReleaseLeader {
        /// The final WAL position.
        optime: Option<Lsn>,
    },
    /// Create an empty `/initialize`.
    ClaimInitialize,
    /// Write `/initialize`.
    WriteInitialize {
        identifier: SystemIdentifier,
        over: InitializePrecondition,
    },
    /// After a failed bootstrap, release the claim in `/initialize`, move the data directory aside, and exit.
    CancelBootstrap,
    /// Write this member's dynamic configuration to `/config` if the key still has this version, or is absent for `None`.
    WriteConfig(Option<Version>),
    /// Write the empty request to `/failover` if it still has this version.
    ClearFailover(Version),
    /// Write this request to `/failover` if it still has this version.
    WriteFailover(Version, String),
    /// Write `/sync` if the key still has the value's `version`, or is absent for `None`.
    WriteSync(SyncState),
    /// Delete `/sync` if it still has this version.
    DeleteSync(Version),
    /// Write `/upgrade` if it still has this version.
    WriteUpgrade {
        record: Box<UpgradeRecord>,
        version: Version,
    },
    /// After the commit or the revert of this upgrade, change the keys that describe the data, `/initialize` last.
    SwitchKeys(Box<UpgradeRecord>),
}

/// A short operation that needs the local server or host. The pass waits for its outcome.
#[derive(Clone, Debug, PartialEq)]
pub enum LocalStep {
    /// Receive no WAL from any server before `/sync` has a later version than this.
    Seal(Version),
    /// On a sealed member: stream from another sealed member up to this position, and refuse WAL again.
    CopyWal { source: Upstream, end: Lsn },
    /// Stop the server of a previous agent's unfinished bootstrap, and move its data directory aside.
    AbandonBootstrap,
    /// The bootstrap is over: remove its marker.
    ForgetBootstrap,
    /// Set `synchronous_standby_names`, and wait until it is in effect. `None` restores the operator's value.
    SetSynchronousStandbyNames(Option<String>),
    /// Update `/history` to the current timeline.
    WriteHistory(Timeline),
    /// Create, drop and advance replication slots.
    ChangeSlots(Vec<SlotChange>),
    /// Change the upstream of the running standby.
    Follow(Upstream),
    /// Have the standby connect to its upstream now, and end an attempt that has taken `retry_timeout`.
    Reconnect,
    /// Make the next start of the stopped primary read-only, unless an agent performs it.
    LeaveReadOnly,
    /// Turn a smart shutdown of this postmaster into a fast one.
    HastenStop(primacy_model::PostmasterIdentity),
    /// Put back what the agent has written into these files.
    RepairFiles(Vec<std::path::PathBuf>),
    /// Resume a replay that PostgreSQL paused.
    ResumeReplay,
    /// Open the watchdog device, with this timeout.
    ActivateWatchdog {
        /// Whole seconds.
        timeout: Duration,
    },
}

/// An operation that runs beside the passes, and reports its result in an event of its own.
#[derive(Clone, Debug, PartialEq)]
pub enum BackgroundStep {
    /// Create or advance logical slots of one database in the background. There is no timeout while the session lasts.
    ChangeLogicalSlots {
        database: String,
        changes: Vec<LogicalSlotChange>,
    },
    /// Read the `catalog_xmin` of these slots from the primary in the background.
    CompareLogicalSlots {
        source: Source,
        /// The physical slot on the primary through which this member's WAL arrives.
        physical: String,
        logical: Vec<String>,
    },
    /// Run a checkpoint in the background. Other members may rewind only after it.
    Checkpoint,
    Upgrade(UpgradeTask),
}

impl Step {
    /// The decision is made again with the responses of other members.
    pub(crate) fn asks_members(&self) -> bool {
        matches!(
            self,
            Step::AskPeers(_) | Step::AskServers(..) | Step::AskPulses(_) | Step::AskSeals { .. }
        )
    }
}

/// The value of `/initialize` that a write may replace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InitializePrecondition {
    /// The key must be absent, because another member may be writing a different identifier.
    Absent,
    /// This member's claim to the bootstrap.
    OwnClaim,
    Any,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Exit {
    pub code: i32,
    /// The text of the last log line.
    pub reason: String,
}

/// A long operation that runs beside the loop. At most one job runs at a time.
#[derive(Clone, Debug, PartialEq)]
pub enum Job {
    /// initdb or a custom bootstrap, and the first start.
    Bootstrap,
    /// Copy the remote primary and follow it: the first member of a new standby cluster.
    BootstrapStandbyLeader {
        upstream: Upstream,
    },
    /// Create the roles and run the hook after the first start of a new cluster.
    PostBootstrap,
    /// Fill the empty data directory from a member, or by a method that needs none.
    CreateReplica {
        /// The server to copy. With `None`, only methods that need no source are tried.
        source: Option<Source>,
        /// Stop PostgreSQL and delete the data first, because an operator requested it or the data cannot follow the leader.
        reinitialize: bool,
        /// Only `basebackup`.
        basebackup_only: bool,
    },
    /// Start as a standby.
    Start {
        upstream: Upstream,
    },
    /// Start as a primary, without a new timeline.
    StartPrimary {
        /// Maximum time for the start before another member takes over.
        timeout: Duration,
    },
    /// Let PostgreSQL recover in single-user mode.
    CrashRecovery,
    /// Check whether the local WAL has diverged from the leader's, and record a divergence for later agents.
    CheckDivergence {
        /// The primary to compare with.
        source: Source,
    },
    /// pg_rewind.
    Rewind {
        /// The primary to rewind to.
        source: Source,
        /// The source publishes that its first checkpoint after the promotion is complete.
        checkpoint_confirmed: bool,
    },
    /// Copy logical slots from the primary: their files can be put in place only while the server is stopped.
    CopyLogicalSlots {
        /// The primary.
        source: Source,
        slots: Vec<LogicalSlot>,
        /// The upstream after the restart.
        upstream: Box<Upstream>,
    },
    /// Stop and start.
    Restart {
        /// `None` restarts the server as a primary.
        upstream: Option<Upstream>,
        /// How long the start may take.
        timeout: Duration,
    },
    Promote,
    Stop {
        mode: StopMode,
        /// CHECKPOINT first.
        checkpoint: bool,
        /// Time after which the stop escalates to a more forceful mode.
        timeout: Option<Duration>,
        reason: StopReason,
    },
    Upgrade(UpgradeJob),
}

impl Job {
    /// Returns the name for REST responses: `<name> already in progress`.
    pub fn name(&self) -> String {
        match self {
            Job::Bootstrap => "bootstrap".into(),
            Job::BootstrapStandbyLeader { .. } => "bootstrap_standby_leader".into(),
            Job::PostBootstrap => "post_bootstrap".into(),
            Job::CreateReplica {
                reinitialize: true, ..
            } => "reinitialize".into(),
            Job::CreateReplica {
                source: Some(source),
                ..
            } => format!("bootstrap from {source}"),
            Job::CreateReplica { source: None, .. } => "bootstrap without leader".into(),
            Job::Start { .. } => "restarting after failure".into(),
            Job::StartPrimary { .. } => "starting primary after failure".into(),
            Job::CrashRecovery => "doing crash recovery in a single user mode".into(),
            Job::CheckDivergence { .. } => "checking for divergence".into(),
            Job::Rewind { source, .. } => format!("running pg_rewind from {source}"),
            Job::CopyLogicalSlots { .. } => "copy_logical_slots".into(),
            Job::Restart { .. } => "restart".into(),
            Job::Promote => "promote".into(),
            Job::Stop { reason, .. } => match reason {
                StopReason::Demotion(DemotionMode::Graceful) => "switchover: demote".into(),
                StopReason::Demotion(DemotionMode::DemoteCluster) => {
                    "demoting to a standby cluster".into()
                }
                StopReason::Demotion(_) => "demote".into(),
                StopReason::Shutdown => "shutdown".into(),
                StopReason::StaleData | StopReason::ForeignStart => "stop".into(),
                StopReason::Upgrade => "major upgrade: stop".into(),
            },
            Job::Upgrade(job) => job.name().into(),
        }
    }
}

/// The server from which a standby receives WAL.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub enum Upstream {
    /// No server: the standby reads only the archive, or no member leads.
    #[default]
    Nobody,
    Member {
        name: MemberName,
        connection: ConnUrl,
    },
    /// The primary of another cluster, which this standby cluster follows.
    Remote(Remote),
}

/// The libpq address of a server that may be outside the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Address {
    /// Host, or several of them, separated by commas.
    pub host: String,
    /// One port for all hosts, or one for each, separated by commas.
    pub port: String,
    pub database: Option<String>,
}

impl From<ConnUrl> for Address {
    fn from(url: ConnUrl) -> Self {
        Address {
            host: url.host,
            port: url.port.to_string(),
            database: url.database,
        }
    }
}

/// The server outside the cluster that a standby cluster follows.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Remote {
    /// One or more hosts, or `None` if only the archive is read.
    pub connection: Option<Address>,
    /// The name of the replication slot on the remote server.
    pub slot: Option<String>,
    /// `recovery_min_apply_delay`.
    pub apply_delay: Option<String>,
}

impl fmt::Display for Upstream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Upstream::Nobody => f.write_str("no upstream"),
            Upstream::Member { name, .. } => name.fmt(f),
            Upstream::Remote(Remote {
                connection: Some(connection),
                ..
            }) => write!(f, "the remote {}:{}", connection.host, connection.port),
            Upstream::Remote(_) => f.write_str("the archive"),
        }
    }
}

/// Another server, to copy or to compare with.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Source {
    /// The name in the log and in REST responses: `leader 'pg1'`.
    pub name: String,
    pub connection: Address,
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)
    }
}

/// PostgreSQL's shutdown modes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopMode {
    /// Sessions end, the shutdown checkpoint is written, standbys get all WAL.
    Fast,
    /// All processes exit immediately. The next start runs crash recovery.
    Immediate,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopReason {
    Demotion(DemotionMode),
    /// The agent exits.
    Shutdown,
    /// The data directory is gone or unreadable under the running server.
    StaleData,
    /// Another program has started the server with other configuration files.
    ForeignStart,
    /// A major upgrade converts the data, or the server has another version than the cluster.
    Upgrade,
}

/// The kind of demotion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DemotionMode {
    /// A switchover: the candidates receive all WAL, then the leader key is released.
    Graceful,
    /// This member cannot remain the leader. It releases the key so that another member can take it now.
    Immediate,
    /// The key is lost already.
    ImmediateNoLock,
    /// The store is unreachable, so nothing can be published.
    Offline,
    /// The cluster becomes a standby cluster. This member keeps the key and continues as the standby leader.
    DemoteCluster,
}

impl DemotionMode {
    pub fn stop_mode(self) -> StopMode {
        match self {
            DemotionMode::Graceful | DemotionMode::Offline | DemotionMode::DemoteCluster => {
                StopMode::Fast
            }
            DemotionMode::Immediate | DemotionMode::ImmediateNoLock => StopMode::Immediate,
        }
    }

    /// Whether the leader key is deleted once PostgreSQL has stopped.
    pub fn releases(self) -> bool {
        matches!(self, DemotionMode::Graceful | DemotionMode::Immediate)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogLevel {
    /// An operator must investigate.
    Error,
    /// The service is degraded.
    Warning,
    /// A role change or a decision.
    Info,
    Debug,
}
