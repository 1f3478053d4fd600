//! Cancel requests. A client's key names its session in a router, so it stays valid after a move.

use std::net::SocketAddr;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_postgres::types::Type;

use super::registry::Phase;
use crate::routes::Server;
use crate::{Router, login};

/// Maximum time to deliver a cancel request. The client waits for it.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum time to find out what a backend waits for. The cancel is then delivered.
const WAIT_EVENT_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of unknown keys that are passed to other routers at a time. Anybody can send one.
pub(super) const MAX_PASSED_CANCELS: usize = 64;

/// Returns when the request has arrived, so that it cannot hit the client's next statement.
pub(super) async fn deliver(router: &Router, key: &[u8], is_passed: bool) {
    let delivery = async {
        let Some(entry) = router.sessions.find(key) else {
            if !is_passed && let Ok(_permit) = router.sessions.passed_cancels.try_acquire() {
                join_all(
                    router
                        .routes
                        .other_routers()
                        .into_iter()
                        .map(|other| pass(other, key)),
                )
                .await;
            }
            return;
        };
        let backend = entry.backend.lock().clone();
        match (entry.phase(), backend) {
            _ if entry.ignores_cancels.load(Relaxed) => {}
            (Phase::Held, _) => entry.cancel.notify_waiters(),
            (Phase::Busy | Phase::InTransaction | Phase::Opaque, Some((server, key))) => {
                if router.config.confirm_commits
                    && awaits_standby(&server, &key).await == Some(true)
                {
                    router.sessions.dropped_cancels.fetch_add(1, Relaxed);
                } else {
                    drop(login::cancel(&server, &key).await);
                }
            }
            // No request of the client is open, and the cancel could hit a probe.
            _ => {}
        }
    };
    let _ = tokio::time::timeout(CANCEL_TIMEOUT, delivery).await;
}

/// Returns whether the backend waits for a standby. A cancel would then make its commit visible, although a failover can still remove it.
async fn awaits_standby(server: &Server, key: &[u8]) -> Option<bool> {
    let (control, process) = (server.control()?, i32::from_be_bytes(*key.first_chunk()?));
    let query = async {
        control
            .query_typed(
                "SELECT FROM pg_stat_get_activity($1) WHERE wait_event = 'SyncRep'",
                &[(&process, Type::INT4)],
            )
            .await
    };
    let rows = tokio::time::timeout(WAIT_EVENT_TIMEOUT, query)
        .await
        .ok()?
        .ok()?;
    Some(!rows.is_empty())
}

async fn pass(router: SocketAddr, key: &[u8]) -> std::io::Result<usize> {
    let mut stream = TcpStream::connect(router).await?;
    let length = 8 + key.len() as u32;
    stream
        .write_all(
            &[
                &length.to_be_bytes()[..],
                &login::PASSED_CANCEL_CODE.to_be_bytes(),
                key,
            ]
            .concat(),
        )
        .await?;
    stream.read(&mut [0]).await
}
