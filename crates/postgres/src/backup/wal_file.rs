//! The names of WAL files.

use std::fmt;

use primacy_model::Timeline;

/// The three parts of a name. pgBackRest has a directory for each pair of the first two.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct WalFile {
    pub(super) timeline: Timeline,
    pub(super) high: u32,
    pub(super) low: u32,
}

impl WalFile {
    pub(super) fn parse(name: &str) -> Option<Self> {
        let part = |at| u32::from_str_radix(name.get(at..at + 8)?, 16).ok();
        Some(WalFile {
            timeline: Timeline(part(0).filter(|_| name.len() == 24)?),
            high: part(8)?,
            low: part(16)?,
        })
    }

    /// Reads `NAME-CHECKSUM[.COMPRESSION]`. A partial file, the label of a backup, and an unfinished upload have other forms.
    pub(super) fn of_stored(name: &str) -> Option<Self> {
        let (name, rest) = name.split_once('-')?;
        Self::parse(name).filter(|_| {
            ["", ".gz", ".lz4", ".zst", ".bz2"]
                .map(Some)
                .contains(&rest.get(40..))
        })
    }

    /// Returns the file of the segment with this number. `size` is that of a segment.
    pub(super) fn of_segment(timeline: Timeline, number: u64, size: u64) -> Self {
        let per_directory = (1 << 32) / size;
        WalFile {
            timeline,
            high: (number / per_directory) as u32,
            low: (number % per_directory) as u32,
        }
    }

    pub(super) fn segment(self, size: u64) -> u64 {
        u64::from(self.high) * ((1 << 32) / size) + u64::from(self.low)
    }

    pub(super) fn directory(self) -> String {
        format!("{:08X}{:08X}", self.timeline.0, self.high)
    }
}

impl fmt::Display for WalFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{:08X}", self.directory(), self.low)
    }
}
