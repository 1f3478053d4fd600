//! `primacy router`: relays the sessions of applications, and moves them when the primary changes.

mod login;
mod routes;
mod session;
mod socket;
mod wire;

/// The state that all threads of a router share.
pub(crate) struct Router {
    pub(crate) routes: routes::Routes,
    pub(crate) logins: login::Logins,
    pub(crate) sessions: session::Sessions,
}
