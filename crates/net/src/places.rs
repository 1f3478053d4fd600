//! Limits the connections of a listener, without letting idle clients lock others out.

use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Minimum idle time of a connection that is closed for another one. In a burst, a new connection's request may not have been read yet.
const CLOSE_DELAY: Duration = Duration::from_millis(100);
/// Time between two searches for a place while no connection can be closed.
const RETRY_INTERVAL: Duration = Duration::from_millis(5);
/// Minimum time between two warnings about the limit.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The places for the connections of one listener.
pub struct Places {
    /// The listener's name in the log.
    name: &'static str,
    limit: usize,
    taken: Vec<Weak<Place>>,
    warned_at: Option<Instant>,
}

/// The place of one connection. Dropping it frees the place.
pub struct Place {
    client: SocketAddr,
    /// Since when the connection has waited for its client; `None` while the server works for it.
    idle_since: Mutex<Option<Instant>>,
    lost: CancellationToken,
}

impl Places {
    pub fn new(name: &'static str, limit: usize) -> Self {
        Places {
            name,
            limit,
            taken: Vec::new(),
            warned_at: None,
        }
    }

    /// Returns a place for a new, idle connection. At the limit, it closes the connection that has been idle longest, or waits for one.
    pub async fn admit(&mut self, client: SocketAddr) -> Arc<Place> {
        while self.is_full() {
            match self.close_longest_idle() {
                // Let the connection's task close its socket, or file descriptors could run out.
                true => tokio::task::yield_now().await,
                false => tokio::time::sleep(RETRY_INTERVAL).await,
            }
        }
        let place = Arc::new(Place {
            client,
            idle_since: Mutex::new(Some(Instant::now())),
            lost: CancellationToken::new(),
        });
        self.taken.push(Arc::downgrade(&place));
        place
    }

    fn is_full(&mut self) -> bool {
        if self.taken.len() >= self.limit {
            self.taken.retain(|place| place.strong_count() > 0);
        }
        self.taken.len() >= self.limit
    }

    /// Returns false if no connection has been idle for long enough.
    fn close_longest_idle(&mut self) -> bool {
        let idle = self.taken.iter().enumerate().filter_map(|(index, place)| {
            let since = (*place.upgrade()?.idle_since.lock())?;
            Some((since, index))
        });
        let longest = idle.min();
        let Some((_, index)) = longest.filter(|(since, _)| since.elapsed() >= CLOSE_DELAY) else {
            return false;
        };
        if let Some(place) = self.taken.swap_remove(index).upgrade() {
            place.lost.cancel();
            self.warn(place.client);
        }
        true
    }

    fn warn(&mut self, client: SocketAddr) {
        if self
            .warned_at
            .is_none_or(|at| at.elapsed() >= WARNING_INTERVAL)
        {
            self.warned_at = Some(Instant::now());
            tracing::warn!(
                "{} has reached its limit of {} connections: closing idle ones, first one from {}",
                self.name,
                self.limit,
                client.ip().to_canonical()
            );
        }
    }
}

impl Place {
    /// Runs the connection. Drops it and returns `None` if another connection gets the place.
    pub async fn hold<T>(&self, connection: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            () = self.lost.cancelled() => None,
            result = connection => Some(result),
        }
    }

    /// Marks the connection as waiting for its client, so that it may lose its place.
    pub fn set_idle(&self) {
        *self.idle_since.lock() = Some(Instant::now());
    }

    /// Protects the connection until [`Place::set_idle`] is called.
    pub fn set_busy(&self) {
        *self.idle_since.lock() = None;
    }
}
