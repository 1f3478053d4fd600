//! Keeps readers from taking the connections and the locks that writers need on the primary.
//!
//! The server's own count decides, so the writers of other routers and direct clients are protected too. While a limit is nearly reached,
//! each reader under it ends its backend at its next boundary. For their requests, the readers take turns with half of the free
//! connections, so that reads get slower instead of stopping. When no connection is free, readers with longer transactions are closed.

mod eviction;
mod limit;
mod turns;

pub(super) use turns::ReaderQueue;
