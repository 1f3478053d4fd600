use std::io;
use std::path::PathBuf;

use primacy_model::SystemIdentifier;

use crate::process::command::CommandError;

/// Why an operation on the server failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The binaries or the data directory have an unsupported version.
    #[error(
        "PostgreSQL {found} in {place} is not supported; Primacy manages {} to {}",
        crate::MIN_MAJOR,
        crate::MAX_MAJOR
    )]
    UnsupportedVersion {
        /// The version as PostgreSQL prints it.
        found: String,
        /// Binary or data directory.
        place: PathBuf,
    },
    /// A command could not be run, or failed.
    #[error(transparent)]
    Command(#[from] CommandError),
    /// A file could not be read or written.
    #[error("cannot {action} {path}")]
    File {
        /// A verb such as `read`, `write`, or `remove`.
        action: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// A file has invalid content.
    #[error("{path}: {problem}")]
    BadFile { path: PathBuf, problem: String },
    /// PostgreSQL refuses to run as root, and so does the agent.
    #[error("PostgreSQL does not run as root; start the agent as the user who owns {data_dir}")]
    RunningAsRoot { data_dir: PathBuf },
    /// The connection failed or was lost. The outcome of the request is unknown.
    #[error("cannot talk to PostgreSQL at {address}: {problem}")]
    Unreachable { address: String, problem: String },
    /// A connection attempt or a query timed out. The outcome of the request is unknown.
    #[error("PostgreSQL at {address} did not answer in time")]
    NoAnswer { address: String },
    /// The server refused a statement.
    #[error("PostgreSQL at {address} refused: {problem}")]
    Refused {
        address: String,
        /// SQLSTATE.
        code: String,
        problem: String,
    },
    /// The deadline passed. The operation may still be running.
    #[error("{what} did not end in time")]
    Deadline { what: String },
    #[error("{what} was cancelled")]
    Cancelled { what: String },
    #[error("the next primary has not replayed the last WAL")]
    SuccessorLags,
    #[error("the stop was withdrawn")]
    Withdrawn,
    /// The postmaster exited while the agent waited for it.
    #[error("PostgreSQL exited: {detail}")]
    Exited {
        /// Last lines of its log.
        detail: String,
    },
    /// The server runs, and did not accept connections before its deadline.
    #[error("PostgreSQL did not accept connections in time: {detail}")]
    NotReady {
        /// Last lines of its log.
        detail: String,
    },
    /// The other server's data was created by another `initdb` or by a major upgrade.
    #[error(
        "PostgreSQL at {address} has the system identifier {identifier}, and so belongs to another cluster"
    )]
    OtherSystem {
        address: String,
        identifier: SystemIdentifier,
    },
    /// The operation would remove WAL that neither the archive nor another member has.
    #[error("{0}")]
    OnlyCopyOfWal(String),
    /// The state of the server or its files does not allow the operation.
    #[error("{0}")]
    NotPossible(String),
    /// A part of the configuration cannot be used.
    #[error("{0}")]
    Configuration(String),
}

impl Error {
    pub(crate) fn file(
        action: &'static str,
        path: impl Into<PathBuf>,
    ) -> impl FnOnce(io::Error) -> Error {
        let path = path.into();
        move |source| Error::File {
            action,
            path,
            source,
        }
    }

    pub(crate) fn unreachable(address: &str, problem: impl ToString) -> Self {
        let (address, problem) = (address.to_owned(), problem.to_string());
        Error::Unreachable { address, problem }
    }

    pub(crate) fn deadline(what: impl Into<String>) -> Self {
        Error::Deadline { what: what.into() }
    }
}
