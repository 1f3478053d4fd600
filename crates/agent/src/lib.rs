//! The agent: the I/O shell around the HA state machine. It performs actions and reports results. Decisions belong in `primacy-ha`.

pub mod api;
mod archive;
mod citus;
mod clock;
mod command_line;
mod config_commands;
mod configuration;
mod consul_service;
pub mod diagnosis;
mod doubt;

mod failing_steps;
mod failsafe;
mod fencing;
mod jobs;
pub mod journal;
pub mod logging;
mod member_addresses;
mod panics;
pub mod peers;
pub mod pending_restarts;
mod problems;
mod published;
mod pulse;
mod reconfigure;
pub mod request;
mod routers;
mod salvage;
mod seal_requests;
mod settings;
mod shell;
mod silent_standbys;
mod slots;
mod startup;
mod steps;
pub mod store_keys;
mod stores;
mod supervisor;
mod transient;
mod upgrade;
mod upstream;
mod watchdog;
mod witness;

pub use command_line::{AgentArgs, run};
pub use primacy_model::PATRONI_VERSION;
pub use witness::run as run_witness;
