//! The reasons why a session cannot move.

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Obstacle {
    #[error("it listens for notifications")]
    Listen,
    #[error("it holds an advisory lock")]
    AdvisoryLock,
    #[error("its transaction has locked a table with LOCK")]
    TableLock,
    #[error(
        "another session with its address, role, and database held an advisory lock, or had used LOCK"
    )]
    SiblingLock,
    #[error("it has temporary objects")]
    TemporaryObject,
    #[error("its database has unlogged tables whose rows a change of the primary removes")]
    UnloggedTable,
    #[error("its last commits may be missing on a new primary")]
    LostCommits,
    #[error("it has a cursor WITH HOLD")]
    Cursor,
    #[error("it may have loaded a library")]
    Library,
    #[error("it may have set the seed of random()")]
    Seed,
    #[error("it may have opened a dblink connection")]
    Dblink,
    #[error("it may have selected a replication origin")]
    ReplicationOrigin,
    #[error("it may have started a base backup")]
    BaseBackup,
    #[error("it may have changed a setting whose name was computed")]
    ComputedName,
    #[error("it has used more than 256 custom settings")]
    ManyNames,
    #[error("a request of more than 1 MB may have changed its state")]
    LongRequest,
    #[error("one of its prepared statements cannot be prepared again")]
    Statement,
    #[error("it is a replication connection")]
    Replication,
    #[error("the router could not follow its messages")]
    Protocol,
    #[error("its state may have changed since the router last read it")]
    Changed,
}

impl Obstacle {
    /// Returns the label in metrics and reports.
    pub(super) fn id(self) -> &'static str {
        match self {
            Self::Listen => "listen",
            Self::AdvisoryLock => "advisory_lock",
            Self::TableLock => "table_lock",
            Self::SiblingLock => "sibling_lock",
            Self::TemporaryObject => "temporary_object",
            Self::UnloggedTable => "unlogged_table",
            Self::LostCommits => "lost_commits",
            Self::Cursor => "cursor",
            Self::Library => "library",
            Self::Seed => "seed",
            Self::Dblink => "dblink",
            Self::ReplicationOrigin => "replication_origin",
            Self::BaseBackup => "base_backup",
            Self::ComputedName => "computed_name",
            Self::ManyNames => "many_names",
            Self::LongRequest => "long_request",
            Self::Statement => "statement",
            Self::Replication => "replication",
            Self::Protocol => "protocol",
            Self::Changed => "changed",
        }
    }
}
