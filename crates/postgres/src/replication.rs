//! A standby's upstream, a primary's standbys, and replication slots.

pub(crate) mod asynchronous_writers;
pub(crate) mod failing_archive;
pub(crate) mod follow;
pub(crate) mod other_site;
pub(crate) mod refuse_wal;
pub(crate) mod slot_claim;
pub(crate) mod slot_files;
pub(crate) mod slots;
pub(crate) mod standbys;
pub(crate) mod synchronous;
mod timeline_switch;
pub(crate) mod wal_receiver;
