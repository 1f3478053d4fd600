//! Limits the number of unauthenticated clients for whose messages the router waits, and so the memory that they can occupy.
//!
//! Silent connections must not lock out real clients, so a newcomer displaces the client that has kept the router waiting longest.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, SemaphorePermit};
use tokio::time::{Instant, timeout};

use super::refusal::{Reason, Refusal};

const MAX_OPEN_LOGINS: usize = 1024;
/// Maximum time that a connection waits for a place. A burst of real clients passes within it.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for which a client keeps its place in any case. A real client responds within it, even on a busy host.
const DISPLACEMENT_DELAY: Duration = Duration::from_secs(3);
/// Time between two attempts to displace a client.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

pub(super) struct Places {
    free: Semaphore,
    /// When each holder got its place, and the signal that ends its login. The oldest one comes first.
    holders: Mutex<BTreeMap<u64, (Instant, Arc<Notify>)>>,
    next_number: AtomicU64,
}

pub(super) struct Place<'a> {
    places: &'a Places,
    number: u64,
    _permit: SemaphorePermit<'a>,
}

impl Places {
    pub(super) fn new() -> Self {
        Places {
            free: Semaphore::new(MAX_OPEN_LOGINS),
            holders: Mutex::default(),
            next_number: AtomicU64::new(0),
        }
    }

    /// Waits for the right to wait for a client. Logins that wait for a server hold no place, so a hold refuses nobody.
    ///
    /// The caller must drop the place when `displaced` is notified.
    pub(super) async fn take(&self, displaced: &Arc<Notify>) -> Result<Place<'_>, Refusal> {
        let (began, mut acquired) = (Instant::now(), pin!(self.free.acquire()));
        let _permit = loop {
            match timeout(RETRY_INTERVAL, &mut acquired).await {
                Ok(Ok(permit)) => break permit,
                Err(_) if began.elapsed() < QUEUE_TIMEOUT => self.displace_oldest(),
                _ => return Err(overload()),
            }
        };
        let number = self.next_number.fetch_add(1, Ordering::Relaxed);
        (self.holders.lock()).insert(number, (Instant::now(), Arc::clone(displaced)));
        Ok(Place {
            places: self,
            number,
            _permit,
        })
    }

    fn displace_oldest(&self) {
        let mut holders = self.holders.lock();
        if let Some(oldest) = holders.first_entry()
            && oldest.get().0.elapsed() >= DISPLACEMENT_DELAY
        {
            oldest.remove().1.notify_one();
        }
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        self.places.holders.lock().remove(&self.number);
    }
}

pub(super) fn overload() -> Refusal {
    let message =
        format!("the router already waits for {MAX_OPEN_LOGINS} clients to complete their logins");
    Refusal::new(Reason::Overload, "53300", message)
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_client_passes_two_thousand_silent_connections() {
        let places = Places::new();
        let silent = join_all((0..2000).map(|_| async {
            let displaced = Arc::default();
            let _place = places.take(&displaced).await;
            displaced.notified().await;
        }));
        let client = async {
            sleep(Duration::from_secs(1)).await;
            places.take(&Arc::default()).await.is_ok()
        };
        tokio::select! {
            _ = silent => panic!("all connections were displaced"),
            has_place = client => assert!(has_place),
        }
    }
}
