//! Scratch PostgreSQL servers, stores and agents for tests; never a normal dependency.
//!
//! Tests run real servers, stores, and agents. This crate guarantees the following:
//!
//! 1. No process outlives its test. Every process is marked with its scratch directory
//!    ([`processes`]), which kills it on drop ([`scratch`]).
//! 2. Tests can run concurrently, because ports are leased machine-wide ([`ports`]).
//! 3. Every wait has a condition and a deadline, and reports the last state on timeout ([`wait`]).

pub mod account;
pub mod agent;
pub mod certificates;
mod citus;
pub mod client;
pub mod clock;
pub mod cluster;
pub mod consul;
mod daemon;
pub mod disk;
pub mod etcd;
pub mod haproxy;
mod health;
pub mod hosts;
pub mod http;
pub mod kubernetes;
pub mod ledger;
mod logs;
pub mod network;
pub mod openapi;
pub mod patroni;
pub mod pool;
pub mod ports;
mod priority;
pub mod processes;
pub mod programs;
pub mod relay;
pub mod router;
pub mod sample;
pub mod scratch;
pub mod servers;
pub mod settings;
pub mod sites;
pub mod sql;
pub mod store;
pub mod transactions;
pub mod wait;
pub mod watchdog;
pub mod why;
pub mod writer;
pub mod zookeeper;

pub use account::Account;
pub use agent::Agent;
pub use client::Client;
pub use cluster::{ClusterBuilder, Failover, Implementation, StoreKind, TestCluster};
pub use disk::Disk;
pub use haproxy::HaProxy;
pub use ledger::Ledger;
pub use network::Network;
pub use nix::sys::signal::Signal;
pub use nix::unistd::Pid;
pub use router::Router;
pub use sample::Sample;
pub use scratch::Scratch;
pub use wait::wait_until;
pub use watchdog::WatchdogDevice;
pub use writer::{Target, Writer};
