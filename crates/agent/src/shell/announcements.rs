//! Notifies Consul's service catalog and the Citus coordinator after each publication of the member key.

use std::time::Duration;

use primacy_ha::citus::CitusEvent;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::citus::CoordinatorClient;
use crate::consul_service::{Registrar, Registration};

/// Maximum time for a registration. The next pass repeats it.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) enum Announcement {
    Member {
        /// Ends with the publication, and returns whether it has succeeded.
        published: JoinHandle<bool>,
        accepts_writes: bool,
        /// Notified when the key first shows a primary that accepts writes.
        coordinator: Option<CoordinatorClient>,
        service: Box<Registration>,
    },
    /// Requests a response when all earlier announcements are made.
    Flush(oneshot::Sender<()>),
}

pub(super) async fn announce(
    mut queue: mpsc::UnboundedReceiver<Announcement>,
    mut registrar: Registrar,
) {
    let mut accepted_writes = false;
    while let Some(announcement) = queue.recv().await {
        match announcement {
            Announcement::Flush(done) => _ = done.send(()),
            Announcement::Member {
                published,
                accepts_writes,
                coordinator,
                service,
            } => {
                if published.await.unwrap_or(false)
                    && !std::mem::replace(&mut accepted_writes, accepts_writes)
                    && accepts_writes
                    && let Some(coordinator) = coordinator
                {
                    tokio::spawn(async move { coordinator.notify(CitusEvent::AfterPromote).await });
                }
                let deadline = Instant::now() + REGISTRATION_TIMEOUT;
                registrar.apply(*service, deadline).await;
            }
        }
    }
}
