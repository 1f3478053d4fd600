//! Learns the version and the parameters of PostgreSQL again after an upgrade or a copy has changed the major version of the data.

use primacy_model::Role;
use primacy_postgres::{Error, Server};
use tokio::sync::{mpsc, oneshot};

use super::QUICK_TIMEOUT;
use crate::clock::within;

/// The programs that match the data directory.
pub(crate) struct FoundPrograms {
    /// As `server_version_num`.
    pub(crate) release: u32,
    pub(crate) known_parameters: Vec<String>,
    /// The role in which the waiting job starts the server.
    pub(crate) role: Option<Role>,
    pub(crate) applied: oneshot::Sender<()>,
}

/// Finds the programs, and waits until the shell has rebuilt the server's settings for them.
pub(crate) async fn find_programs(
    server: &Server,
    role: Option<Role>,
    shell: &mpsc::UnboundedSender<FoundPrograms>,
) -> Result<(), Error> {
    let deadline = within(QUICK_TIMEOUT);
    let (release, known) = tokio::join!(server.check(deadline), server.known_parameters(deadline));
    let (applied, done) = oneshot::channel();
    let _ = shell.send(FoundPrograms {
        release: release?,
        known_parameters: known?,
        role,
        applied,
    });
    let _ = done.await;
    Ok(())
}
