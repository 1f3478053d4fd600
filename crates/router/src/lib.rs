//! `primacy router`: relays the sessions of applications, and moves them when the primary changes.

mod handover;
mod lineage;
mod listeners;
mod login;
mod login_check;
mod members;
mod process;
mod routes;
mod server;
mod session;
mod socket;
mod status;
mod topology;
mod wire;
mod workers;

pub use process::{run, validate};

/// The state that all threads of a router share.
pub(crate) struct Router {
    /// The configuration at the start. A reload replaces only credentials.
    pub(crate) config: primacy_config::RouterConfig,
    pub(crate) routes: routes::Routes,
    pub(crate) logins: login::Logins,
    pub(crate) certificate: parking_lot::Mutex<Option<primacy_net::Validity>>,
    pub(crate) sessions: session::Sessions,
}
