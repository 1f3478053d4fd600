//! The postmaster and other programs: their start, their end, and crashes.

pub(crate) mod activity;
pub(crate) mod arguments;
pub(crate) mod callbacks;
pub(crate) mod command;
pub(crate) mod crash;
pub(crate) mod crash_recovery;
pub(crate) mod foreign_start;
pub(crate) mod isolation;
pub(crate) mod postmaster;
pub(crate) mod priority;
pub(crate) mod server_log;
pub(crate) mod stale_lock;
pub(crate) mod start;
pub(crate) mod stop;
pub(crate) mod suspension;
pub(crate) mod trial_start;
