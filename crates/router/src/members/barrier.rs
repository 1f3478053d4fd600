//! Waits until the synchronous standbys have everything that a primary has committed.
//!
//! A barrier is a commit of the router's own. Standbys confirm WAL in order, so its confirmation covers each earlier commit.

use std::future::poll_fn;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio_postgres::AsyncMessage;

use crate::routes::Server;

/// A transaction that only takes an id waits for no standby. This one does, and needs no privilege.
const BARRIER: &str = "SET synchronous_commit = on; SET client_min_messages = warning; SELECT pg_logical_emit_message(true, 'primacy', '')";
/// Time between two attempts, each of which costs a login.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Returns whether a warning says that a commit has stopped waiting for its standbys. Its text depends on the language.
pub(crate) fn is_unconfirmed_commit(code: &[u8], routine: &[u8]) -> bool {
    code == b"01000" && routine == b"SyncRepWaitForLSN"
}

impl Server {
    /// Waits for a barrier that begins after this call, and returns `false` if the server is gone first. Callers share barriers.
    pub(crate) async fn barrier(self: &Arc<Self>) -> bool {
        let (server, needed) = (self.clone(), Instant::now());
        // A backend that waits for a standby outlives its connection. So a caller that gives up must not make room for another one.
        let task = tokio::spawn(async move {
            let confirm = async {
                let mut last = server.last_barrier.lock().await;
                while *last < Some(needed) {
                    let began = Instant::now();
                    match server.commit_barrier().await {
                        Some(()) => *last = Some(began),
                        None => tokio::time::sleep(RETRY_INTERVAL).await,
                    }
                }
            };
            tokio::select! { biased; () = server.gone() => false, () = confirm => true }
        });
        task.await.unwrap_or(false)
    }

    async fn commit_barrier(&self) -> Option<()> {
        let control = self.control()?;
        let (client, mut connection) = self.connector.log_in(&self.host, self.port).await.ok()?;
        let failure = async {
            while let Some(Ok(message)) = poll_fn(|cx| connection.poll_message(cx)).await {
                if let AsyncMessage::Notice(notice) = message
                    && is_unconfirmed_commit(
                        notice.code().code().as_bytes(),
                        notice.routine().unwrap_or_default().as_bytes(),
                    )
                {
                    return;
                }
            }
        };
        tokio::select! {
            biased;
            () = failure => return None,
            result = client.batch_execute(BARRIER) => result.ok()?,
        }
        // The older connection shows that the new one has reached the same run of the server.
        control.check_connection().await.ok()
    }
}
