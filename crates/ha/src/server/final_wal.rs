//! Where the WAL of a primary ends after its stop.

use primacy_model::Lsn;

/// The last WAL of a stopped primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FinalWal {
    Checkpoint {
        /// The start of the shutdown checkpoint's record.
        start: Lsn,
        /// The position to publish, from which the lag of the standbys counts. With archiving, a switch to a new segment precedes the
        /// checkpoint, and this position omits the padding of up to a whole segment.
        optime: Lsn,
    },
    /// The stop was unclean, and no commit in `pg_wal` ends after this position. Only the stop of a switchover looks for it.
    Crash(Lsn),
}

impl FinalWal {
    /// Returns the position that the successor must have received. If it were promoted before the checkpoint record, the former leader
    /// and each standby that has this record would diverge.
    pub fn end(self) -> Lsn {
        match self {
            Self::Checkpoint { start, .. } => Lsn(start.0 + 1),
            Self::Crash(end) => end,
        }
    }

    /// Returns the position to publish, which only a clean shutdown has.
    pub fn optime(self) -> Option<Lsn> {
        match self {
            Self::Checkpoint { optime, .. } => Some(optime),
            Self::Crash(_) => None,
        }
    }
}
