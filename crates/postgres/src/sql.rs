//! Connection strings, and sessions with the local server and with others.

pub(crate) mod connection;
pub(crate) mod conninfo;
pub(crate) mod describe;
pub(crate) mod dsn;
pub(crate) mod host_order;
pub(crate) mod session;
pub(crate) mod walsender_client;
