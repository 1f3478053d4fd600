//! What a member knows about differences between its WAL and the leader's.

use primacy_model::{Lsn, MemberName, Timeline};

use crate::time::Moment;

/// Divergence and rewind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum RewindState {
    /// Nothing to look at.
    #[default]
    Initial,
    /// The local WAL must be compared with the leader's; the last look that could not tell was then.
    Check {
        /// When the last comparison could not be made, and how many could not.
        undecided: Option<(Moment, u32)>,
    },
    /// What the control file of a stopped standby tells of is part of the leader's. Its WAL may go further: only replay
    /// tells how far, and until then nobody sends it any.
    FitsSoFar,
    /// It left the leader's.
    Needed,
    /// It did not.
    NotNeeded,
    /// pg_rewind succeeded; the next start shows it.
    Succeeded,
    /// pg_rewind failed for good.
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
