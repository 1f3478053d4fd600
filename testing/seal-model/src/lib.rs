//! A model of the seal protocol (`crates/ha/src/seal/mod.rs`) and of the votes in a leader race (`crates/ha/src/race/votes.rs`).
//!
//! The search visits, breadth first, every order of the protocol's steps in a small cluster: late or lost messages, old views, crashes,
//! competing candidates, expired leases, and changes of `synchronous_standby_names` (the *names*) and `/sync`. It checks in every state
//! that the member promoted by the newest `/sync` has every acknowledged commit, and that no version of `/sync` promoted two members.
//!
//! Change the model before you change one of those rules, and add a [`config::Mistake`] that shows why the rule is necessary. `make test`
//! finds a counterexample for each mistake. `make seal-model` runs the complete searches of the correct protocol. To try other sizes, add
//! a test to `tests.rs`.
//!
//! The model leaves out:
//!
//! - Clocks and timeouts. Any member may suspect the leader at any time. A lease expires only when its owner is no longer a primary, so
//!   fencing always works.
//! - `/config`, old reads at the start of an agent, and a separate check and write when a leader recreates its key.
//! - How PostgreSQL ends a stream, WAL without commits, and cascading standbys except for the copy between sealed members.
//! - Cancelled waits, `synchronous_commit` off or local, pause, and failsafe mode.

pub mod config;
mod primary;
mod race;
pub mod search;
mod standby;
pub mod state;
mod steps;
#[cfg(test)]
mod tests;
