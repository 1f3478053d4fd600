//! The actions that the machine requests from its caller.

use std::collections::BTreeMap;
use std::time::Duration;

use primacy_model::{
    ConnUrl, MemberData, MemberName, PostmasterIdentity, PrimaryTest, Role, Status,
};
use serde_json::{Map, Value};

use super::journal_entry::JournalEntry;
use crate::decision::{BackgroundStep, Exit, Job, LocalStep, LogLevel, StoreStep};
use crate::failsafe::state::{FailsafeAnswer, FailsafeLeader};
use crate::seal::{SealReport, SealRequest};
use crate::time::Moment;

/// The answer to an operator's request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The operation has completed or started.
    Done,
    /// The conditions do not hold, or there is nothing to do.
    NotMet,
    /// The named job is already running.
    Busy(String),
    /// The request was refused for this reason.
    Refused(String),
    /// The operation started but did not finish in time.
    TimedOut,
    Failed,
}

/// The time at which the fence kills PostgreSQL, unless a later order changes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FenceOrder {
    /// Never.
    Disarm,
    /// At this time, replacing any earlier order.
    Until(Moment),
    /// At this time, or at an earlier deadline that a previous agent set for the same server.
    AtMost(Moment),
}

/// An action that the caller must perform.
#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    /// Read the cluster; answer with [`Event::ClusterRead`].
    ReadCluster {
        deadline: Moment,
        /// If set, [`Event::ClusterUnchanged`] and [`Event::ClusterFollowed`] are also valid answers. The store must confirm that its watch
        /// has delivered all writes since the last read, either now or to a heartbeat within this time.
        followed_within: Option<Duration>,
    },
    /// Observe the server; answer with [`Event::Observed`].
    Observe {
        /// Handed back in the answer.
        sent: Moment,
        deadline: Moment,
        /// Also read the replication slots.
        slots: bool,
    },
    /// Ask the members; answer with [`Event::PeersAnswered`].
    AskPeers {
        /// Name to API address.
        members: BTreeMap<MemberName, String>,
        /// The leader that has lost its lock. It is probably down, so the others do not wait for it as long as for each other.
        former_leader: Option<MemberName>,
    },
    /// Ask these PostgreSQL servers whether they are primaries; answer with [`Event::ServersAnswered`].
    AskServers(Vec<ConnUrl>, PrimaryTest),
    /// Ask the members how they see the leader (`GET /pulse`); answer with [`Event::PulsesAnswered`].
    AskPulses {
        /// Name to API address.
        members: BTreeMap<MemberName, String>,
    },
    /// Ask the synchronous standbys to seal (`POST /seal`); answer with [`Event::SealsAnswered`].
    AskSeals {
        request: SealRequest,
        /// Name to API address.
        members: BTreeMap<MemberName, String>,
    },
    /// Respond to a member that asked this one to seal.
    AnswerSeal {
        id: u64,
        /// The seal, or why there is none.
        answer: Result<SealReport, String>,
    },
    /// Ask the members to accept this leader without a store (`POST /failsafe`), each at most twice; answer with
    /// [`Event::FailsafeAnswered`].
    AskFailsafe {
        /// Handed back in the answer.
        sent: Moment,
        deadline: Moment,
        /// Name to API address.
        members: BTreeMap<MemberName, String>,
        leader: FailsafeLeader,
    },
    /// Respond to a leader's `POST /failsafe`.
    AnswerFailsafe {
        id: u64,
        answer: FailsafeAnswer,
    },
    /// Renew the lease of the leader key; answer with [`Event::Renewed`].
    Renew {
        /// The key names this member, but this agent knows no lease for it. The key must not be recreated if it is gone by now.
        adopting: bool,
        /// Handed back in the answer.
        sent: Moment,
        deadline: Moment,
    },
    /// Write to the store; answer with [`Event::StepDone`].
    Write {
        step: StoreStep,
        deadline: Moment,
    },
    /// Perform a step; answer with [`Event::StepDone`].
    Perform {
        step: LocalStep,
        deadline: Moment,
    },
    /// Begin a step; answer with [`Event::CheckpointDone`], [`Event::LogicalSlotsChanged`], [`Event::LogicalSlotsCompared`], or
    /// [`Event::UpgradeTaskDone`].
    Spawn {
        step: BackgroundStep,
        deadline: Moment,
    },
    /// Begin a job; answer with [`Event::JobProgress`] and once with [`Event::JobDone`].
    StartJob(Job),
    /// Cancel the job; still answer with [`Event::JobDone`].
    CancelJob,
    /// End the running stop with [`crate::JobReport::StopPostponed`], unless PostgreSQL has received its stop signal.
    WithdrawStop,
    /// SIGKILL PostgreSQL's processes at once. The lease is about to end.
    KillNow,
    /// Suspend all processes of this server, so that it serves nobody. A stop of the server ends the suspension.
    Suspend(PostmasterIdentity),
    /// End the suspension, if there is one.
    Resume,
    /// Set the time at which the fence process kills PostgreSQL.
    SetFence(FenceOrder),
    /// Restart the countdown of the active watchdog device.
    PingWatchdog {
        /// Counted from now.
        timeout: Duration,
        /// The expiry of the lease. The countdown must not outlast it, even if the ping is delayed.
        until: Moment,
    },
    /// Close the watchdog device so that it does not reset the host.
    DisableWatchdog,
    /// Remove the record that the local WAL has diverged ([`Job::CheckDivergence`]).
    ForgetDivergence,
    /// Record that the leader has lost WAL which this member has.
    RememberNewerCopy,
    ForgetNewerCopy,
    /// Remove the record that this standby runs on a former primary's data.
    ForgetFormerPrimary,
    /// Record that the local WAL may be a history of this cluster's own, although the cluster follows another one now.
    RememberDemotedCluster,
    ForgetDemotedCluster,
    /// Publish the member key.
    PublishMember(Box<MemberData>),
    /// Write `/status`, if this member still leads.
    WriteStatus(Status),
    /// Write `/failsafe`, if this member still leads.
    WriteFailsafe(BTreeMap<MemberName, String>),
    /// Apply a new dynamic configuration.
    ApplyDynamic(Map<String, Value>),
    /// Force `hot_standby_feedback` on, or restore the configured value.
    ForceHotStandbyFeedback(bool),
    /// Run a callback.
    Callback(CallbackEvent, Role),
    /// Answer an operator.
    Reply {
        id: u64,
        answer: Answer,
    },
    /// Record a journal entry. Steps are also logged.
    Journal(JournalEntry),
    Log(LogLevel, String),
    Exit(Exit),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallbackEvent {
    /// The server became ready.
    OnStart,
    /// The server was stopped.
    OnStop,
    /// The server became ready after a restart.
    OnRestart,
    /// The server was promoted or demoted.
    OnRoleChange,
}
