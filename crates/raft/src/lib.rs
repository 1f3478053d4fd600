//! The embedded store: a Raft group inside the agents.
//!
//! Every member keeps the whole store, a few hundred keys, in memory (`machine`), and the log and a snapshot on disk (`disk`). The leader
//! serves all requests. A write completes when a majority has it on disk and the leader has applied it. A read completes when a majority
//! has confirmed the leadership. Programs outside the group use [`RaftClient`].
//!
//! # Time
//!
//! A lease must not expire until its TTL has passed since the start of its last renewal, and must expire soon after that. Clocks differ,
//! jump, and stop, yet all members must reach the same state. These hazards are handled:
//!
//! 1. *Members apply an entry at different times, and could disagree on whether a lease has expired.* Applying never reads a clock. Every
//!    command carries the time `at` which the leader proposed it. Leases expire by *group time*, which is the latest `at` applied.
//! 2. *The wall clock is set.* The leader uses the boot-time clock, which cannot be set and also advances during suspension. Only
//!    differences on one host are used (`clock`).
//! 3. *A new leader has a different clock.* Its first entry (`Lead`) begins a *leader epoch*. Group time resumes from its last value at the
//!    new leader's rate. Every lease gets its full TTL again, because the time between the leaders is unknown. A lease may thus outlast its
//!    TTL, but never expires early.
//! 4. *A former leader resumes and proposes a time from its own epoch, which could expire leases early.* Every command names its epoch (the
//!    log index of `Lead`), and has no effect in another one.
//! 5. *A lease expires while its renewal waits in the socket of a stalled leader.* The owner got no response. It measures the TTL from
//!    before each request, so it has stopped relying on the lease by then.
//! 6. *Rounding.* Times are rounded down to milliseconds, TTLs are rounded up, and a lease expires strictly after its deadline.
//!
//! # Retries
//!
//! If a leader fails before it responds, the client sends the request to the next leader with the same id. The state keeps the results of
//! open requests, so the request is applied once, and the retry gets the original result.
//!
//! If the deadline passes first, the outcome is unknown. Every later request names the client's oldest open request. From then on, a
//! delayed copy of an abandoned request has no effect.
//!
//! # Lost files
//!
//! `join` describes how a member rejoins without its file, or with an old one.

mod backup;
mod client;
mod clock;
mod command;
mod config;
mod contacts;
mod core;
mod detour;
mod disk;
mod elections;
mod error;
mod faults;
mod frame;
mod given_up;
mod handshake;
mod integrity;
mod invalidation;
mod join;
mod level;
mod lineage;
mod log;
mod machine;
mod members;
mod message;
mod network;
mod node;
mod overview;
mod peers;
mod probes;
mod proposals;
mod recovery;
mod reign;
mod remote_watch;
mod replica;
mod reports;
mod routes;
mod server;
mod sole_voter;
mod store;
mod tls;
mod types;
mod votes;
mod watch;

pub use backup::{Backup, Restored};
pub use client::RaftClient;
pub use config::{RaftConfig, node_id};
pub use error::RaftError;
pub use integrity::is_checking_file;
pub use members::MemberChange;
pub use node::{NodeStatus, RaftNode};
pub use overview::{Observer, Overview};
pub use recovery::Remains;

#[cfg(test)]
mod tests;
