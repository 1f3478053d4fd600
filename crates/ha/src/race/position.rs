//! Compares the WAL positions of members.

use primacy_model::{Lsn, Timeline, WalStatus};

use super::state::PeerReport;

/// The end of a member's WAL. The LSN alone is not enough: a deposed primary may have any amount of WAL that no other member has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct WalPosition {
    pub(super) timeline: Option<Timeline>,
    pub(crate) position: Lsn,
}

impl WalPosition {
    pub(crate) fn of(wal: &WalStatus) -> Self {
        WalPosition {
            timeline: wal.timeline_in_use(),
            position: wal.position(),
        }
    }

    pub(crate) fn of_peer(peer: &PeerReport) -> Self {
        WalPosition {
            timeline: peer.timeline,
            position: peer.position,
        }
    }

    pub(crate) fn new(timeline: Option<Timeline>, position: Lsn) -> Self {
        WalPosition { timeline, position }
    }

    /// Compares timelines first, like terms in Raft, because a new timeline starts with all WAL of its leader. The LSN decides if the
    /// timelines are equal or one is unknown.
    pub(crate) fn is_ahead_of(self, other: WalPosition) -> bool {
        match (self.timeline, other.timeline) {
            (Some(mine), Some(theirs)) if mine != theirs => mine > theirs,
            _ => self.position > other.position,
        }
    }

    /// Neither is ahead of the other.
    pub(crate) fn equals(self, other: WalPosition) -> bool {
        !self.is_ahead_of(other) && !other.is_ahead_of(self)
    }

    /// Formats the comparison for operators, with the timelines if they decide it.
    pub(crate) fn compared_with(self, other: WalPosition) -> String {
        let relation = match self.is_ahead_of(other) {
            true => ">",
            false => "<=",
        };
        match (self.timeline, other.timeline) {
            (Some(mine), Some(theirs)) if mine != theirs => {
                format!("timeline {mine} {relation} {theirs}")
            }
            _ => format!("{} {relation} {}", self.position, other.position),
        }
    }
}
