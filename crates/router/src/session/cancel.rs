//! Cancel requests. A client's key names its session in a router, so it stays valid after a move.

use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::frame;
use super::registry::Phase;
use crate::{Router, login, wire};

/// Maximum time to deliver a cancel request. The client waits for it.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(5);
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
            (Phase::Held, _) => entry.cancel.notify_waiters(),
            (Phase::Busy | Phase::Opaque, Some((server, key))) => {
                drop(login::cancel(router, &server, &key).await)
            }
            // No request of the client is open, and the cancel could hit a probe.
            _ => {}
        }
    };
    let _ = tokio::time::timeout(CANCEL_TIMEOUT, delivery).await;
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

/// Answers the first of the held requests as the server would after a cancel, and returns its length. An incomplete batch stays.
pub(super) fn refuse_held(held: &[u8], out: &mut Vec<u8>) -> usize {
    let mut rest = held;
    while let Some((tag, _, after)) = frame::split(rest) {
        if tag == b'S' || matches!(tag, b'Q' | b'F') && rest.len() == held.len() {
            wire::put_error(
                out,
                "ERROR",
                "57014",
                "canceling statement due to user request",
            );
            wire::put(out, b'Z', &[b"I"]);
            return held.len() - after.len();
        }
        rest = after;
    }
    0
}
