//! The events that the caller reports to the machine.

use std::collections::BTreeMap;
use std::time::Duration;

use primacy_model::{
    Cluster, ConnUrl, MemberData, MemberName, Observation, PendingRestart, PostmasterIdentity,
    ScheduledRestart, SystemIdentifier,
};

use crate::failsafe::state::{FailsafeLeader, FailsafeReply};
use crate::lease::state::FenceState;
use crate::race::state::Peers;
use crate::seal::{Pulse, SealReport, SealRequest, Silence};
use crate::server::final_wal::FinalWal;
use crate::situation::Local;
use crate::time::Moment;

/// An input of the machine.
#[derive(Clone, Debug)]
pub enum Event {
    /// Time has passed.
    Tick,
    /// The cluster was read, or could not be read.
    ClusterRead(Result<Cluster, String>),
    /// The store confirms that the last cluster view is current. Valid only if the read had `followed_within`.
    ClusterUnchanged,
    /// The cluster view from an up-to-date watch. Only member keys and `/status` may differ from the last view. Valid only if the read had
    /// `followed_within`.
    ClusterFollowed(Cluster),
    /// The server was observed.
    Observed {
        /// When the observation was requested.
        sent: Moment,
        observation: Box<Observation>,
    },
    /// The other members reported their status.
    PeersAnswered(Peers),
    /// Those of the asked servers that may be running as primaries.
    ServersAnswered(Vec<ConnUrl>),
    /// The linked sites were asked. The list is empty if this member has stopped asking.
    SitesAnswered(Vec<primacy_model::link::SiteReport>),
    /// The members reported how they see the leader.
    PulsesAnswered(BTreeMap<MemberName, Option<Pulse>>),
    /// The synchronous standbys were asked to seal.
    SealsAnswered(BTreeMap<MemberName, Result<SealReport, String>>),
    /// The leader does not respond ([`crate::Contact`]).
    LeaderSilent(Silence),
    /// The leader responds again.
    LeaderResponds,
    /// Another member asks this one to seal.
    SealAsked {
        id: u64,
        request: SealRequest,
    },
    /// A renewal attempt has finished.
    Renewed {
        /// When the request was sent.
        sent: Moment,
        result: RenewalResult,
    },
    /// The store grants leases of at most this time. The event must precede the result of the grant or renewal that showed it.
    LeaseLimited(Option<Duration>),
    /// The members were asked to accept this leader.
    FailsafeAnswered {
        /// When the requests were sent.
        sent: Moment,
        answers: BTreeMap<MemberName, FailsafeReply>,
    },
    /// A leader without a store asks this member to accept it.
    FailsafeAsked {
        id: u64,
        leader: FailsafeLeader,
    },
    /// The step was performed.
    StepDone(StepOutcome),
    /// The checkpoint in the background ended.
    CheckpointDone(Result<(), String>),
    /// The work on the logical slots of a database ended.
    LogicalSlotsChanged {
        database: String,
        /// The error, if a change failed.
        failed: Option<String>,
        /// Slots whose WAL is gone.
        stuck: Vec<String>,
    },
    /// The `catalog_xmin` values were read from the primary.
    LogicalSlotsCompared(Result<PrimarySlots, String>),
    /// The task of a major upgrade ended. Only a completion has a result: the work that remains for the operator.
    UpgradeTaskDone(Result<Vec<String>, String>),
    JobProgress(JobProgress),
    /// The job ended.
    JobDone(JobReport),
    /// The postmaster died, was started externally, stopped responding, or responds again.
    PostmasterChanged,
    /// The connection to a standby has ended. `held_up_commits`: the agent has ended it, because commits waited for it in vain.
    StandbyDisconnected {
        held_up_commits: bool,
    },
    /// This leader may have been deposed ([`crate::Doubt`]), or that doubt has ended.
    Doubted(bool),
    /// The state of the fence has changed.
    Fence(FenceState),
    /// A key of the cluster changed.
    StoreChanged(StoreKey),
    /// The local configuration has changed, or the dynamic one has changed how this member starts or repairs its server.
    Configured(Box<Local>),
    /// PostgreSQL's parameters were compared with its files.
    PendingRestart {
        /// The server that was asked. Another one may run by now.
        postmaster: Option<PostmasterIdentity>,
        /// Parameters that a restart changes.
        pending: Option<PendingRestart>,
    },
    Operator(OperatorRequest),
    /// The process received a signal to exit.
    Terminate,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RenewalResult {
    /// This member holds the key for another `ttl`, counted from when the request was sent.
    Renewed,
    /// This member no longer holds the key.
    Expired,
    /// The outcome is unknown.
    Failed(String),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StepOutcome {
    Done,
    /// The step was definitely not applied, because a precondition did not hold.
    Refused,
    /// The change of upstream needs a restart.
    NeedsRestart,
    /// The step failed, or its outcome is unknown.
    Failed(String),
}

/// The `catalog_xmin` of slots on the primary, `None` for a slot that has none.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct PrimarySlots {
    /// The value of this standby's physical slot. Also `None` if that slot does not exist.
    pub physical: Option<u64>,
    /// The values of the existing logical slots, by name.
    pub logical: BTreeMap<String, Option<u64>>,
    pub findings: crate::slots::state::SlotFindings,
}

/// A progress report of the running job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JobProgress {
    /// The postmaster is running but not ready yet.
    Spawned(PostmasterIdentity),
    /// The shutdown checkpoint is written, but the postmaster is still running.
    ShutdownCheckpoint(FinalWal),
    /// No client backend is left that could acknowledge a commit.
    NoBackends,
    /// A progress message for operators.
    Text(String),
}

/// How a job ended.
#[derive(Clone, Debug, PartialEq)]
pub enum JobReport {
    Done,
    /// PostgreSQL was started.
    Started {
        /// The server accepts connections.
        ready: bool,
        /// Parameters that had to be raised for the start.
        pending_restart: Option<PendingRestart>,
    },
    /// PostgreSQL was stopped.
    Stopped {
        /// Where the WAL ends, if that is known.
        final_wal: Option<FinalWal>,
    },
    /// A stop has not signaled the server, because it was withdrawn, or because its successor has fallen behind or is lost.
    StopPostponed,
    /// The local WAL was compared with the leader's.
    Compared(Comparison),
    /// All WAL in the files of a standby that accepts no connections is the leader's, also what it has not replayed.
    SameToEnd,
    /// The source of a comparison or a rewind has this system identifier, which is not the local one.
    OtherSystem(SystemIdentifier),
    /// pg_rewind could not be run now.
    RewindLater(String),
    /// pg_rewind failed permanently.
    RewindFailed(String),
    /// PostgreSQL cannot start with its new settings, so it was not stopped.
    RestartRefused(String),
    /// The `pre_promote` hook forbade the promotion.
    PrePromoteFailed,
    Failed(String),
    Cancelled,
}

/// Which key changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StoreKey {
    /// `/leader`, with its new value.
    Leader(Option<String>),
    /// `/config`.
    Config,
    /// `/failover`.
    Failover,
    /// `/sync`.
    Sync,
    /// `/initialize`.
    Initialize,
    /// `/upgrade`.
    Upgrade,
    /// `members/<name>`, with its new value.
    Member(String, Option<Box<MemberData>>),
    /// The watch may have missed a change.
    Unknown,
    /// A key whose change needs no action.
    Other,
}

/// An operator's request to this member.
#[derive(Clone, Debug, PartialEq)]
pub enum OperatorRequest {
    /// Start a pass now.
    WakeUp,
    /// Restart PostgreSQL.
    Restart {
        id: u64,
        /// Only in this role.
        role: Option<String>,
        /// Only below this version, as `server_version_num`.
        below_version: Option<u32>,
        /// Only if a restart is pending.
        pending: bool,
        /// How long the start may take.
        timeout: Option<Duration>,
    },
    /// Replace the data directory with a new copy.
    Reinitialize {
        id: u64,
        /// Cancel the running job.
        force: bool,
        /// Only from the leader.
        from_leader: bool,
    },
    ScheduleRestart {
        id: u64,
        restart: ScheduledRestart,
    },
    /// Forget the scheduled restart.
    DeleteScheduledRestart {
        id: u64,
    },
}

/// The result of a comparison of the local WAL with the leader's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Comparison {
    Diverged,
    /// The WAL that the server has replayed is part of the leader's history.
    Same,
    /// The timelines fit, but no record could be compared, because this member or the leader and its archive lack the WAL.
    Unverifiable,
    /// The histories differ, but a rewind would be premature. The source is a standby that may only lag behind a change of timeline, or
    /// this member has not replayed up to the fork yet.
    Contradicted,
    /// The comparison was not possible.
    Undecided,
}
