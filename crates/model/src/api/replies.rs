//! The parts of Patroni's replies by which a client tells them apart, because their status codes do not.

/// Follows the name of the operation for which a request was refused.
pub const IN_PROGRESS: &str = " already in progress";
/// A restart has not ended in time, and continues.
pub const STILL_STARTING: &str = "postgres is still starting";
/// A switchover or a failover has not ended in time, and may continue.
pub const STATUS_UNKNOWN: &str = "status unknown";
/// The server does not know the route.
pub const UNSUPPORTED: &str = "Server does not support this operation";
/// The candidate of a switchover is not a synchronous standby.
pub const NOT_SYNCHRONOUS: &str = "sync_standby";
