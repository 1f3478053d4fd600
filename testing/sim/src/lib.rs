//! Runs the real [`primacy_ha::Machine`] in virtual time, with simulated agents, fences, servers, store, network, clients, and faults. A
//! seed determines a run exactly.
//!
//! The machine and `decide` are production code. Everything else is a model: PostgreSQL in `postgres`, the store in `store`, and the
//! agent's shell in `node` and `jobs`. The `invariants` are checked after each relevant event.

mod ceilings;
mod clients;
mod doubt;
mod failsafe;
mod faults;
mod history;
mod invariants;
mod jobs;
mod minimise;
mod modelled;
mod network;
mod node;
mod operator;
mod other_site;
mod postgres;
mod pulse;
mod report;
mod reverts;
mod seal;
mod silent_standbys;
mod sites;
mod store;
mod synchronous;
mod themes;
mod upgrade;
mod world;

pub use ceilings::Shares;
pub use faults::{Fault, Plan, Target, What};
pub use invariants::{Invariant, Violation};
pub use minimise::minimise;
pub use modelled::{ClientAnswer, ModelledServers};
pub use postgres::Level;
pub use report::Report;
pub use sites::site_plans;
pub use themes::{QUIET_SEEDS, UPGRADE_SEEDS, lowest_seed, theme_names};
pub use world::{Outcome, run};
