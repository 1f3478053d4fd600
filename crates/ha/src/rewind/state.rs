//! What a member knows about differences between its WAL and the leader's.

use primacy_model::{Lsn, MemberName, Timeline};

use crate::time::Moment;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum RewindState {
    /// No comparison has been requested.
    #[default]
    Initial,
    /// The local WAL must be compared with the leader's.
    Check {
        /// The time of the last failed comparison, and the number of failures.
        undecided: Option<(Moment, u32)>,
    },
    /// The position in a stopped standby's control file is part of the leader's history. Only replay shows whether its WAL goes further, so
    /// it must not stream until then.
    AwaitingReplay,
    /// The local WAL has diverged.
    Needed,
    /// The local WAL has not diverged.
    NotNeeded,
    /// pg_rewind succeeded, and the server has not started since.
    Succeeded,
    /// pg_rewind failed, and runs again only after a change of the configuration.
    Failed,
}

/// Evidence that the local WAL may differ from the leader's.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Divergence {
    /// The end of a timeline in `/history`, beyond which the local WAL continues.
    pub left_history: Option<(Timeline, Lsn)>,
    /// A previous agent found a divergence, and the WAL has not been compared since.
    pub found_earlier: bool,
    /// A primary wrote the local WAL. It has neither been compared with a later primary's, nor streamed from one.
    pub former_primary: bool,
    /// In a race with votes: the later primary that `/sync` names, if this member is a former primary.
    pub superseded_by: Option<MemberName>,
    /// When the WAL was last compared with the remote primary of a standby cluster.
    pub remote_compared_at: Option<Moment>,
}
