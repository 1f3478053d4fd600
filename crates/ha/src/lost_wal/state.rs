//! What a member knows about the completeness of its own WAL.

use std::fmt;

use primacy_model::{Lsn, MemberName, Timeline};

use crate::time::Moment;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct OwnWal {
    pub(super) lost: Option<LostWal>,
    /// An operator has chosen this data, whatever it lacks. That lasts until the member has published its new position.
    pub(super) is_chosen: bool,
    /// The timeline from which this agent has promoted the server, until it has published the new one.
    pub(super) promoted_from: Option<Timeline>,
    /// When this agent first read the store. After a boot of all hosts, the standbys start no earlier.
    pub(super) first_view_at: Option<Moment>,
    /// This agent has compared the end of the local WAL with the store at least once.
    pub(super) is_compared: bool,
}

impl OwnWal {
    pub(crate) fn lost(&self) -> Option<&LostWal> {
        self.lost.as_ref()
    }

    /// Returns whether the server may have written other WAL in place of the lost one.
    pub(crate) fn may_be_overwritten(&self) -> bool {
        self.lost.as_ref().is_some_and(|lost| lost.was_primary)
    }
}

/// The proof that this member once had more WAL.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct LostWal {
    /// Where the local WAL ended when the loss was found.
    pub(super) end: Lsn,
    pub(super) end_timeline: Timeline,
    pub(super) timeline: Timeline,
    pub(super) position: Lsn,
    /// The standby that has the WAL up to that position. Without one, `/status` has shown it.
    pub(super) standby: Option<MemberName>,
    /// The server ran as a primary after the loss, and so may have written other WAL up to that position.
    pub(super) was_primary: bool,
}

impl fmt::Display for LostWal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "it ends at {} on timeline {}, but ",
            self.end, self.end_timeline
        )?;
        match &self.standby {
            Some(name) => write!(f, "{name} has received {} from here", self.position),
            None => write!(f, "it had reached {}", self.position),
        }?;
        write!(f, " on timeline {}", self.timeline)
    }
}
