//! Loads, merges, and validates the configuration. Its layers are the environment, YAML 1.1 files, the dynamic configuration, and defaults.
//!
//! Only loading and validation perform I/O. Values keep their original type until a typed section is built, because comparisons, generated
//! files, and messages use them as they were written.
//!
//! [`layers::load`] returns the local tree. [`Effective::build`] merges it with the dynamic configuration into [`LocalConfig`] and
//! [`GlobalConfig`]. [`parameters::server_parameters`] computes the parameters for PostgreSQL.

mod address;
mod backup;
mod command_line;
mod console;
mod effective;
mod environment;
mod error;
mod global;
mod guc_map;
mod invisible;
mod mistyped;
mod pitfalls;
mod relative_path;
mod router;

mod section;
mod timing;
mod tree;
mod warning;
mod witness;

pub mod file;
pub mod generate;
pub mod layers;
pub mod local;
pub mod own_roles;
pub mod parameters;
pub mod problems;
pub mod scalar;
pub mod settings;
pub mod validate;
pub mod yaml;

pub use address::{HostPort, Listen};
pub use backup::BackupConfig;
pub use console::ConsoleConfig;
pub use effective::{ClientConfig, Effective};
pub use environment::{Environment, from_environment};
pub use error::ConfigError;
pub use global::{
    ClusterType, CrossSite, GlobalConfig, PermanentSlot, SlotMatcher, StandbyCluster,
    SynchronousMode,
};
pub use guc_map::GucMap;
pub use local::{DcsSection, LocalConfig, Watchdog, WatchdogMode};

pub use primacy_model::Secret;
pub use router::RouterConfig;
pub use timing::{LeaseLimit, TimingLimits, renewal_interval};
pub use warning::Warning;
pub use witness::WitnessConfig;

/// A mapping of configuration keys, in the order written.
pub type Map = serde_json::Map<String, serde_json::Value>;
