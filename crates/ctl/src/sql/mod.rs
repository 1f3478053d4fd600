//! Sessions with PostgreSQL, for `query` and the procedures.

pub(crate) mod connection;
pub(crate) mod libpq;
pub(crate) mod value;
