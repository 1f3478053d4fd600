//! Finds the problems of this member beside the HA loop. No decision depends on them.
//!
//! [`monitor`] collects facts. [`cluster`] and [`server`] turn them into findings, without I/O. [`list`] decides when a finding has lasted
//! long enough to be a problem. The shell publishes the result in the member key and in the REST API.

mod backups;
mod cluster;
mod expiry;
mod forewarnings;
mod ignored;
mod list;
mod monitor;
mod own_file;
mod salvage;
mod server;
mod shutdown;
mod steps;
mod store;
mod subscriptions;
pub(crate) mod verdict;
mod writes;

pub(crate) use monitor::{CheckRequest, Monitor};
pub(crate) use shutdown::{warn_of_lost_majority, warn_of_lost_standby};
pub(crate) use store::unreachable as unreachable_store;
