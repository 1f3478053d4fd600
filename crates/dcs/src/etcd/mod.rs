//! Code shared by both etcd APIs: settings, endpoints, and failover between endpoints.

mod config;
mod discovery;
mod endpoints;
mod members;
mod pool;
mod section;

pub use config::{EtcdConfig, EtcdError};
pub use discovery::Discovery;
pub(crate) use endpoints::{Freshness, Header};
pub(crate) use members::number;
pub(crate) use pool::{Api, Identity, Pool, versions};
