//! The data directory, its control file, and its markers.

pub(crate) mod backup_label;
pub(crate) mod certificates;
pub(crate) mod control;
pub(crate) mod copy_marker;
pub(crate) mod directories;
pub(crate) mod flush;
pub(crate) mod read_only;
pub(crate) mod transfer;
pub(crate) mod unfinished;
pub mod volumes;
pub(crate) mod wal_marker;
pub(crate) mod wipe;
