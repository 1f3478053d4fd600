//! The store in memory, and the view of a cluster on top of it.

mod cluster;
mod contract;
