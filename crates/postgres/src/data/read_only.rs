//! Keeps a stopped primary read-only until its agent starts it again. Meanwhile another member may lead, and `pg_ctl`, a service
//! of the distribution, or the restart policy of a container would make this server a second primary.
//!
//! The agent leaves a `standby.signal` with a text of its own, which PostgreSQL ignores, so the agent can tell it from the file of
//! a standby.

use std::path::Path;

use tokio::time::Instant;

use crate::config::files;
use crate::data::wal_marker::WalMarker;
use crate::{Error, Server};

const SIGNAL: &str = "standby.signal";
const NOTE: &str = "# Written by Primacy when it stopped this primary: another server may lead the cluster now. Without its agent, \
                    this server is read-only. To use it without Primacy, delete this file while the server is stopped.\n";

impl Server {
    /// Makes the next start read-only if a primary was stopped here. The next start by an agent undoes this.
    pub async fn leave_read_only(&self, deadline: Instant) -> Result<(), Error> {
        let state = self.control_file(deadline).await?.data.state;
        if !state.is_a_primarys() || self.process(deadline).await?.is_alive() {
            return Ok(());
        }
        self.in_data_dir("leaving standby.signal", deadline, move |data_dir| {
            let path = data_dir.join(SIGNAL);
            // A base backup that was never started has the control file of a running primary.
            let others = ["recovery.signal", "backup_label"];
            if path.exists() || others.iter().any(|name| data_dir.join(name).exists()) {
                return Ok(());
            }
            // After a start as a standby, the control file no longer shows that the server was a primary.
            WalMarker::FormerPrimary.set(data_dir)?;
            files::write_if_changed(&path, NOTE, files::data_file_mode(data_dir)).map(drop)
        })
        .await
    }
}

/// Whether `standby.signal` is the agent's, left when it stopped a primary.
pub(crate) fn is_left(data_dir: &Path) -> bool {
    std::fs::read(data_dir.join(SIGNAL)).is_ok_and(|content| content == NOTE.as_bytes())
}
