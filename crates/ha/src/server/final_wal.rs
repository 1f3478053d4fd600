//! Where the WAL of a primary ends after its stop.

use primacy_model::Lsn;

/// The last WAL of a primary that has written its shutdown checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FinalWal {
    /// The start of the checkpoint record.
    pub checkpoint: Lsn,
    /// The position to publish, from which the lag of the standbys counts. With archiving, a switch to a new segment precedes the
    /// checkpoint, and this position omits the padding of up to a whole segment.
    pub optime: Lsn,
}

impl FinalWal {
    /// Returns the position that the successor must have received. If it were promoted before the checkpoint record, the former leader
    /// and each standby that has this record would diverge.
    pub fn end(self) -> Lsn {
        Lsn(self.checkpoint.0 + 1)
    }
}
