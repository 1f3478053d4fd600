//! Keeps readers from taking the connections and the locks that writers need on the primary.
//!
//! The server's own count decides, so readers also give way to the writers of other routers, and to direct clients. While a limit is nearly
//! reached, each reader under it ends its backend at its next boundary. For their requests, the readers take turns with half of the free
//! connections, so that reads get slower instead of stopping. When no connection is free, readers with longer transactions are closed.
//!
//! Under a role's limit, a long query is not ended for the writers of other routers, which are refused until that query ends.

mod eviction;
mod limit;
mod turns;

pub(super) use turns::ReaderQueue;
