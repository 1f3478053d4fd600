//! The data types for a cluster's members, its keys in the store, and observations of PostgreSQL, with their JSON formats.
//!
//! This crate uses no I/O, clocks, or random numbers. Any version of Primacy or Patroni may have written a value in the store, so an
//! invalid value never makes a read fail. It is treated as absent wherever Patroni does so.

mod addresses;
pub mod api;
mod backup;
mod cluster;
mod commands;
mod document;
mod errors;
mod evidence;
mod failover;
mod group;
mod history;
mod journal;
pub mod link;
mod lsn;
mod member;
mod name;
mod notified;
mod probes;
mod problem;
mod profile;
mod role;
pub mod routing;
mod salvage;
mod secret;
mod server;
mod slot;
mod status;
mod sync;
mod synchronous_standbys;
mod tags;
mod time;
mod upgrade;
mod verdict;
mod writer;

pub use addresses::shared_addresses;
pub use backup::{BackupResults, FailedRun, Period, RestoreTest};
pub use cluster::{Cluster, DynamicConfig, Initialize, Leader, Session, Version};
pub use commands::{Callbacks, CustomBootstrap, NO_ARCHIVE, ReplicaMethod, ToolOptions};
pub use document::{cluster_document, json_line};
pub use errors::chain;
pub use evidence::Evidence;
pub use failover::{FailoverRequest, ScheduledAt, SwitchoverWait};
pub use group::CitusGroup;
pub use history::{History, HistoryEntry};
pub use journal::{JournalEvent, JournalKind, JournalPeer, JournalReason, JournalRecord};
pub use lsn::{Lsn, ParseLsnError};
pub use member::{
    ConnUrl, FalseAlarm, Member, MemberData, PendingRestart, PendingRestartReasons, RESTORE_FORMAT,
    ReplicationState, ScheduledRestart,
};
pub use name::{MemberName, SystemIdentifier, Timeline};
pub use notified::{Notified, NotifiedLeader, NotifiedProblem, NotifiedState};
pub use probes::{Probes, RefusedLogins};
pub use problem::{Problem, ProblemKind, Severity, readable_size};
pub use profile::{
    AccessRule, ArchivedFile, PeerContact, Profile, ProfileSetting, StoreView, SubscriptionTrial,
};
pub use role::{Role, State};
pub use salvage::{LostCommits, Promotion, SalvageLimits, Saved};
pub use secret::Secret;
pub use server::{
    ChangedFile, ControlData, ControlState, DataDirectory, FileChange, ForeignStart, Observation,
    PostmasterIdentity, PrimaryTest, Process, Readiness, ReplicationSlot, SlotKind,
    StandbyConnection, WalReceiver, WalSender, WalStatus, parse_server_version,
};
pub use slot::slot_name;
pub use status::{ArchivedWal, FlushedWal, Status};
pub use sync::{SyncState, TakeoverMethod};
pub use synchronous_standbys::{STRICT_PLACEHOLDER, SynchronousStandbys};
pub use tags::{Tags, truthy};
pub use time::parse_time;
pub use upgrade::{
    MemberUpgrade, UPGRADE_FORMAT, UnreadableUpgrade, UpgradeConversion, UpgradeFiles, UpgradeKey,
    UpgradeMarker, UpgradePhase, UpgradeRecord, UpgradeState, UpgradeStep,
};
pub use verdict::Verdict;
pub use writer::AsynchronousWriter;

/// The release of Patroni with which this build is compatible. Member keys have it as their version, so it consists of digits and dots.
pub const PATRONI_VERSION: &str = "5.0.0";
