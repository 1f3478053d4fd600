//! `primacy router`: relays the sessions of applications, and moves them when the primary changes.

mod login;
mod members;
mod process;
mod routes;
mod session;
mod socket;
mod status;
mod topology;
mod wire;

pub use process::run;

/// The state that all threads of a router share.
pub(crate) struct Router {
    pub(crate) routes: routes::Routes,
    pub(crate) logins: login::Logins,
    pub(crate) sessions: session::Sessions,
}
