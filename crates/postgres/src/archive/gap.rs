//! Remembers the WAL files that the archive will never get.

use tokio::time::Instant;

use crate::Server;

impl Server {
    pub(super) fn report_lost(&self, files: &[String], reason: &str) {
        tracing::error!(
            "{} WAL files will never be archived ({reason}): {}. Point-in-time recovery ends before them: take a new base backup now",
            files.len(),
            files.join(", ")
        );
        self.memory(|memory| memory.archive_gap = Some((Instant::now(), files.to_vec())));
    }

    /// Returns when this agent last lost WAL files for the archive, and their names.
    pub fn archive_gap(&self) -> Option<(Instant, Vec<String>)> {
        self.memory(|memory| memory.archive_gap.clone())
    }
}
