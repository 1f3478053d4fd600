//! What a member knows about the completeness of its own WAL.

use std::fmt;

use primacy_model::{Lsn, MemberName, Timeline};

#[derive(Clone, Debug, Default, PartialEq)]
pub struct OwnWal {
    pub(super) lost: Option<LostWal>,
    /// An operator has chosen this data, whatever it lacks. That lasts until the member has published its new position.
    pub(super) is_chosen: bool,
    /// The timeline from which this agent has promoted the server, until it has published the new one.
    pub(super) promoted_from: Option<Timeline>,
}

impl OwnWal {
    pub(crate) fn lost(&self) -> Option<&LostWal> {
        self.lost.as_ref()
    }
}

/// The proof that this member once had more WAL.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct LostWal {
    /// Where the local WAL ended when the loss was found.
    pub(super) end: Lsn,
    pub(super) timeline: Timeline,
    pub(super) position: Lsn,
    /// The standby that has the WAL up to that position. Without one, `/status` has shown it.
    pub(super) standby: Option<MemberName>,
    /// The server ran as a primary after the loss, and so may have written other WAL up to that position.
    pub(super) was_primary: bool,
}

impl fmt::Display for LostWal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let LostWal {
            end,
            timeline,
            position,
            ..
        } = self;
        match &self.standby {
            Some(name) => write!(
                f,
                "it ends at {end}, but {name} has received {position} from here"
            ),
            None => write!(f, "it ends at {end}, but it had reached {position}"),
        }?;
        write!(f, " (timeline {timeline})")
    }
}
