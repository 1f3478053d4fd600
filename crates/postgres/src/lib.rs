//! Manages one local PostgreSQL server, versions 12 to 19: observation, start and stop, configuration files, replica creation, and rewind.
//!
//! This crate makes no HA decisions. The agent requests each operation and passes the policy as parameters. An operation returns by its
//! deadline even if the disk, the network, or the server hangs. After an interruption, [`Server::observe`] shows the resulting state.
//!
//! PostgreSQL outlives the process that started it. A [`Server`] in another process can adopt it without disturbing it.

mod archive;
pub mod backup;
mod bootstrap;
mod checksum;
mod citus;
mod config;
mod data;
mod error;
#[cfg(test)]
mod fuzz;
mod health;
mod process;
mod promoting;
mod replica;
mod replication;
mod restore;
mod rewind;
mod salvage;
mod server;
pub mod services;
mod settings;
mod sql;
mod upgrade;
mod version;
mod wal;

pub use archive::ArchiveGap;
pub use bootstrap::{Initialized, rewind_grants, router_grants};
pub use citus::{CitusNode, CitusSession};
pub use config::hba_quotes::{HbaCheck, HbaToken, hba_fields};
pub use config::recovery::{RecoveryTarget, is_recovery_guc, quote as quote_setting};
pub use config::replace_file::replace as replace_file;
pub use config::text_file::read_lossy;
pub use config::transient::TransientSettings;
pub use config::working_settings::start_error;
pub use data::control::{ControlFile, parse_controldata};
pub use data::flush::{SYNC_METHOD, can_recover_with_syncfs};
pub use data::volumes;
pub use data::wal_marker::WalMarker;
pub use error::Error;
pub use health::observe::ObserveOptions;
pub use health::probe::responds_to_connections;
pub use health::profile::{DatabaseScan, MissingFile};
pub use health::survey::{
    AlteredParameter, Archiver, DiskSpace, InvalidLine, OutdatedCheckpoint, ReplayBlocker,
    RetainedWal, Survey,
};
pub use health::trials::is_archived_name;
pub use health::writes::{DiskError, DiskFault, DiskUse, Transactions, WriteTrials};
pub use process::arguments::RaisedParameter;
pub use process::callbacks::{Callback, CallbackRunner};
pub use process::command::{CommandError, OperationLimit, withhold};
pub use process::foreign_start::last_config_file;
pub use process::postmaster::{kill_leftovers, kill_now, postmaster_death};
pub use process::priority::{limit_permits_priority, may_raise_priority, raise_priority};
pub use process::server_log::{relay_server_log, relay_server_log_by};
pub use process::start::{Spawning, StartRequest, Started, StartedState, Starter};
pub use process::stop::{StopEvent, StopMode, StopPolicy, StopRequest, Stopped, Successors};
pub use replica::{BackupProgress, ReplicaRequest};
pub use replication::follow::FollowChange;
pub use replication::slot_files::{SlotFile, SlotXmin};
pub use replication::slots::{LogicalSlotSession, SlotError};
pub use rewind::{RewindOutcome, RewindSource};
pub use salvage::{SalvageRequest, Salvaged};
pub use server::Server;
pub use settings::{
    CitusSettings, Credentials, LocalAddress, LoginRole, MAX_MAJOR, MIN_MAJOR, Settings,
};
pub use sql::conninfo::{Conninfo, ConninfoError};
pub use sql::describe::{Description, describe};
pub use sql::session::{LoginError, LoginFailure, SettingRow};
pub use sql::walsender_client::{SystemIdentity, WalsenderClient};
pub use upgrade::{
    CheckScope, Finding, FindingLevel, Programs, UpgradeMarker, UpgradePlan, UpgradeReport,
};
pub use wal::divergence::{Divergence, LocalPosition};
pub use wal::history::{HistoryLine, HistoryParseError, parse_history};
