//! Manages one local PostgreSQL server, versions 12 to 19: observation, start and stop, configuration files, replica creation, and rewind.
//!
//! This crate makes no HA decisions. The agent requests each operation and passes the policy as parameters. An operation returns by its
//! deadline even if the disk, the network, or the server hangs. After an interruption, [`Server::observe`] shows the resulting state.
//!
//! PostgreSQL outlives the process that started it. A [`Server`] in another process can adopt it without disturbing it.

mod activity;
mod archive;
mod arguments;
mod asynchronous_writers;
pub mod backup;
mod backup_label;
mod bootstrap;
mod callbacks;
mod citus;
mod command;
mod connection;
mod conninfo;
mod control;
mod copy_marker;
mod crash;
mod crash_recovery;
mod describe;
mod directories;
mod divergence;
mod dsn;
mod error;
mod failing_archive;
mod files;
mod follow;
mod foreign_start;
mod foreign_timeline;
#[cfg(test)]
mod fuzz;
mod hba_quotes;
mod history;
mod host_order;
mod last_wal;
mod listening;
mod observe;
mod other_site;
mod pgpass;
mod postmaster;
mod priority;
mod probe;
mod profile;
mod promoting;
mod read_only;
mod recovery;
mod refuse_wal;
mod replace_file;
mod replica;
mod restore;
mod rewind;
mod salvage;
mod same_wal;
mod server;
mod server_log;
pub mod services;
mod session;
mod settings;
mod slot_claim;
mod slot_files;
mod slots;
mod stale_lock;
mod standbys;
mod start;
mod stop;
mod survey;
mod synchronous;
mod text_file;
mod transfer;
mod transient;
mod trial_start;
mod trials;
mod unfinished;
mod unlisted;
mod upgrade;
mod version;
mod wal;
mod wal_marker;
mod wal_receiver;
mod walsender_client;
mod wipe;
mod working_settings;
mod writes;

pub use archive::ArchiveGap;
pub use arguments::RaisedParameter;
pub use bootstrap::{Initialized, rewind_grants, router_grants};
pub use callbacks::{Callback, CallbackRunner};
pub use citus::{CitusNode, CitusSession};
pub use command::{CommandError, OperationLimit, withhold};
pub use conninfo::{Conninfo, ConninfoError};
pub use control::{ControlFile, parse_controldata};
pub use describe::{Description, describe};
pub use divergence::{Divergence, LocalPosition, divergence};
pub use error::Error;
pub use follow::FollowChange;
pub use foreign_start::last_config_file;
pub use hba_quotes::HbaCheck;
pub use history::{HistoryLine, HistoryParseError, parse_history};
pub use observe::ObserveOptions;
pub use postmaster::{kill_leftovers, kill_now, postmaster_death};
pub use priority::raise_priority;
pub use probe::responds_to_connections;
pub use profile::MissingFile;
pub use recovery::{RecoveryTarget, is_recovery_guc, quote as quote_setting};
pub use replace_file::replace as replace_file;
pub use replica::{BackupProgress, ReplicaRequest};
pub use rewind::{RewindOutcome, RewindSource};
pub use salvage::{SalvageRequest, Salvaged};
pub use server::Server;
pub use server_log::{relay_server_log, relay_server_log_by};
pub use session::{LoginError, LoginFailure, SettingRow};
pub use settings::{
    CitusDatabase, Credentials, LocalAddress, LoginRole, MAX_MAJOR, MIN_MAJOR, Settings,
};
pub use slot_files::{SlotFile, SlotXmin};
pub use slots::{LogicalSlotSession, SlotError};
pub use start::{Spawning, StartRequest, Started, StartedState, Starter};
pub use stop::{StopEvent, StopMode, StopPolicy, StopRequest, Stopped, Successors};
pub use survey::{
    AlteredParameter, Archiver, DiskSpace, InvalidLine, OutdatedCheckpoint, ReplayBlocker,
    RetainedWal, Survey,
};
pub use text_file::read_lossy;
pub use transient::TransientSettings;
pub use trials::is_archived_name;
pub use upgrade::{
    CheckScope, Finding, FindingLevel, Programs, UpgradeMarker, UpgradePlan, UpgradeReport,
};

pub use wal_marker::WalMarker;
pub use walsender_client::{SystemIdentity, WalsenderClient};
pub use working_settings::start_error;
pub use writes::{DiskError, DiskFault, DiskUse, Transactions, WriteTrials};
