//! The I/O of the fast failover, beside the HA loop. `ha/src/seal` has its decisions.

pub(crate) mod doubt;
pub(crate) mod pulse;
pub(crate) mod requests;
pub(crate) mod silent_standbys;
