//! Errors that prevent a member from starting.

use std::path::PathBuf;

#[derive(Debug, thiserror::Error)]
pub enum RaftError {
    /// The configuration contradicts itself.
    #[error("raft configuration: {what}")]
    Config { what: String },
    /// The directory cannot be made or written.
    #[error(
        "raft data_dir {path} cannot be written: {error}. It must be a writable directory of the agent's user"
    )]
    DataDir {
        path: PathBuf,
        error: std::io::Error,
    },
    /// The file is locked.
    #[error(
        "another process has {path} open: is a second agent or witness running with this data_dir?"
    )]
    InUse { path: PathBuf },
    /// The file was written by another release, or is not a store file.
    #[error(
        "{path} has format {found}, this release reads format {expected}: install the release that wrote it, and keep the file. \
             An older release cannot rejoin an upgraded store, with or without a file"
    )]
    Format {
        path: PathBuf,
        found: String,
        expected: u64,
    },
    /// The file belongs to another member or another set of members.
    #[error(
        "{path} belongs to {found}, the configuration says {expected}: correct self_addr and partner_addrs. \
         To change the members of the store, use `primacy store members`"
    )]
    Foreign {
        path: PathBuf,
        found: String,
        expected: String,
    },
    /// The file is truncated or damaged.
    #[error(
        "{path} is damaged and was not changed: {reason}. If the other members of the store work, move the file away, and this \
             member copies their data. If this was the only member, restore the file from a copy"
    )]
    Damaged { path: PathBuf, reason: String },
    /// The file cannot be read or written.
    #[error("{path}: {reason}")]
    Disk { path: PathBuf, reason: String },
    /// The address cannot be listened on.
    #[error("cannot listen on {addr} for the raft group")]
    Bind {
        addr: String,
        #[source]
        source: std::io::Error,
    },
    /// The data in the file must not be used again.
    #[error("{reason}")]
    Obsolete { reason: &'static str },
    /// The consensus core did not start or has died.
    #[error("the raft core stopped: {reason}")]
    Core { reason: String },
}
