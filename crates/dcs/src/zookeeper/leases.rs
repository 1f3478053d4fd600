//! Leases, each implemented as a separate session without pings.
//!
//! ZooKeeper's leader expires a session that has been silent for its timeout. Other servers answer pings themselves and report them to the
//! leader later, or never if they are partitioned. A renewal therefore does two things:
//! 1. It commits a transaction through a quorum, on a connection that is older than the renewal. This proves that the leader had not been
//!    deposed when the renewal began. A leader elected later restarts the timeouts of all sessions.
//! 2. It resumes the session on a new connection. The server validates the session with its leader, which restarts the timeout. A server
//!    that follows an earlier leader refuses the connection, so the two connections may reach different servers behind a load balancer.
//!
//! The session thus lasts for its full timeout after the renewal began, whatever happens to the responding server.
//!
//! If no new connection can be opened, the renewal uses the session's own connection, and takes longer: see [`Leases::touch`].
//!
//! Each server limits the timeout by its own `maxSessionTimeout`, also when it resumes a session. A new leader restores the timeout of the
//! session's creation. Only the shortest timeout that a session has ever had is therefore certain.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::{Either, select};
use parking_lot::Mutex;
use primacy_model::Session;
use tokio::sync::{OwnedMutexGuard, watch};
use tokio::time::{Instant, sleep, timeout_at};

use super::client::{Client, Failure, SHARED_SESSION_TIMEOUT, confirm};
use super::connection::{Connection, Limit, SessionKey};
use super::wire::operation;
use crate::minimum::Minimum;
use crate::{Renewal, StoreError};

/// Time for which a renewal only waits for its new connection. It is far more than a healthy server needs.
const TOUCH_DELAY: Duration = Duration::from_millis(500);

struct Lease {
    session: SessionKey,
    /// The requested time to live.
    ttl: Duration,
    /// The shortest timeout that a server has granted, and at most `ttl`.
    granted: Mutex<Duration>,
    used_at: Mutex<Instant>,
    /// The connection for writes. `None`: the session must be resumed first.
    connection: Arc<tokio::sync::Mutex<Option<Connection>>>,
}

pub(super) struct Leases {
    client: Arc<Client>,
    all: Mutex<HashMap<Session, Arc<Lease>>>,
    /// See [`crate::Store::lease_limit`].
    pub(super) shortest: watch::Sender<Option<Duration>>,
    pub(super) minimum: Minimum,
    warned_of_connections: AtomicBool,
}

impl Leases {
    pub(super) fn new(client: Arc<Client>) -> Self {
        Leases {
            client,
            all: Mutex::default(),
            shortest: watch::Sender::default(),
            minimum: Minimum::default(),
            warned_of_connections: AtomicBool::new(false),
        }
    }

    pub(super) async fn grant(
        &self,
        ttl: Duration,
        deadline: Instant,
    ) -> Result<Session, StoreError> {
        let attempt = |limit| self.client.open_lease(None, None, ttl, limit);
        let connection = self.client.retry(deadline, attempt).await?;
        let timeout = connection.timeout;
        let option = "minSessionTimeout on all ZooKeeper servers";
        if self.minimum.record(ttl, timeout, option) {
            let (wanted, granted) = (ttl.as_secs_f64(), timeout.as_secs_f64());
            tracing::warn!(
                "ZooKeeper ends sessions after {granted} s at the earliest, not after {wanted} s as requested, so a failover \
                 takes longer than ttl. Raise ttl, or lower minSessionTimeout on all servers"
            );
        }
        let session = connection.session.clone();
        let id = Session(session.id.to_string());
        let lease = Arc::new(Lease {
            session,
            ttl,
            granted: Mutex::new(ttl),
            used_at: Mutex::new(Instant::now()),
            connection: Arc::new(tokio::sync::Mutex::new(Some(connection))),
        });
        self.all.lock().insert(id.clone(), Arc::clone(&lease));
        self.record(&lease, timeout);
        Ok(id)
    }

    /// Records that a lease is in use and lasts for `timeout` at most, and publishes the limit of all leases.
    fn record(&self, lease: &Lease, timeout: Duration) {
        let all = self.all.lock();
        let granted = timeout.min(*lease.granted.lock());
        *lease.granted.lock() = granted;
        *lease.used_at.lock() = Instant::now();
        // The caller no longer relies on a lease that it has not used for its whole `ttl`.
        let used = all
            .values()
            .filter(|it| it.used_at.lock().elapsed() <= it.ttl);
        let times = used.map(|it| (*it.granted.lock(), it.ttl));
        let shortest = times.filter(|(granted, ttl)| granted < ttl).min();
        let limit = shortest.map(|(granted, _)| granted);
        let is_new = self
            .shortest
            .send_if_modified(|known| std::mem::replace(known, limit) != limit);
        if is_new && let Some((granted, wanted)) = shortest {
            let (granted, wanted) = (granted.as_secs_f64(), wanted.as_secs_f64());
            tracing::warn!(
                "ZooKeeper ends sessions after {granted} s at the latest, not after {wanted} s as requested, so the lease is shorter \
                 than ttl. Lower ttl, or raise maxSessionTimeout on all servers and restart the agent"
            );
        }
    }

    pub(super) async fn renew(
        &self,
        id: &Session,
        deadline: Instant,
    ) -> Result<Renewal, StoreError> {
        let Some(lease) = self.lease(id) else {
            return Ok(Renewal::Expired);
        };
        self.record(&lease, lease.ttl);
        let attempt = |limit| self.renew_once(&lease, limit);
        match self.client.retry(deadline, attempt).await {
            Ok(()) => Ok(Renewal::Renewed { revision: None }),
            Err(StoreError::LeaseExpired { .. }) => {
                self.all.lock().remove(id);
                Ok(Renewal::Expired)
            }
            Err(error) => Err(error),
        }
    }

    async fn renew_once(&self, lease: &Lease, limit: Limit) -> Result<(), Failure> {
        // A write that hangs does not hold up the renewal for long. It loses its connection.
        let lock_deadline = Instant::now() + limit.silence / 2;
        let slot = timeout_at(lock_deadline, lease.connection.lock())
            .await
            .ok();
        let own = slot.as_deref().and_then(Option::as_ref);
        let own = own.filter(|it| it.is_open());
        let resumed = {
            let resuming = pin!(self.resume(lease, own.is_some(), limit));
            let touching = pin!(self.touch(own, limit));
            match select(resuming, touching).await {
                Either::Left((Err(failure @ Failure::NotDone(_)), touching)) => {
                    touching.await.map(|()| None).ok_or(failure)
                }
                Either::Left((resumed, _)) => resumed.map(Some),
                Either::Right((Some(()), _)) => Ok(None),
                Either::Right((None, resuming)) => resuming.await.map(Some),
            }
        };
        let (connection, result) = match resumed {
            Ok(None) => {
                if !self.warned_of_connections.swap(true, Ordering::Relaxed) {
                    tracing::warn!(
                        "ZooKeeper accepts no new connection, so leases are renewed on the open ones. If these break, the leases \
                         expire. Check maxClientCnxns, firewalls, and the client certificate"
                    );
                }
                return Ok(());
            }
            Ok(connection) => {
                self.warned_of_connections.store(false, Ordering::Relaxed);
                (connection, Ok(()))
            }
            // Closing the old connection may make room for a new one.
            Err(failure) => (None, Err(failure)),
        };
        if let Some(mut slot) = slot {
            *slot = connection;
        }
        result
    }

    /// Renews a session on its own connection. `None`: that has failed, or there is no time for it.
    ///
    /// The server reports active sessions when the leader pings it, twice per `tickTime`. ZooKeeper requires session timeouts of at least
    /// two ticks, so a ping arrives within a third of any granted timeout. A write after that time reaches the leader behind the report.
    async fn touch(&self, own: Option<&Connection>, limit: Limit) -> Option<()> {
        let connection = own?;
        let shortest = self.client.watch_timeout.lock().unwrap_or(Duration::MAX);
        let report_delay = connection.timeout.min(shortest) / 3;
        if Instant::now() + TOUCH_DELAY + report_delay >= limit.deadline {
            return None;
        }
        sleep(TOUCH_DELAY).await;
        confirm(connection, limit).await.ok()?;
        sleep(report_delay).await;
        confirm(connection, limit).await.ok().map(drop)
    }

    /// Continues the session of a lease on a new connection, which renews the lease. If the server refuses the connection, the next attempt
    /// goes to another one, unless `stays` is set.
    async fn resume(
        &self,
        lease: &Lease,
        stays: bool,
        limit: Limit,
    ) -> Result<Connection, Failure> {
        let shared = self.client.connection(limit).await?;
        if shared.epoch_start.get().is_none() {
            let confirmed = confirm(&shared, limit).await;
            self.client.finish(&shared, confirmed).await?;
        }
        // The server shortens the session even if its response is lost, so the caller must learn of the limit first.
        if shared.timeout < SHARED_SESSION_TIMEOUT {
            self.record(lease, shared.timeout);
        }
        let mut session = lease.session.clone();
        session.required_transaction = shared.epoch_start.get().copied().unwrap_or_default();
        let timeout = *lease.granted.lock();
        let opening = self
            .client
            .open_lease(Some(&session), Some(&shared.address), timeout, limit);
        let (opened, confirmed) = tokio::join!(opening, confirm(&shared, limit));
        if let Ok(connection) = &opened {
            self.record(lease, connection.timeout);
        }
        self.client.finish(&shared, confirmed).await?;
        match opened {
            Err(Failure::Expired) => {
                // A leader that was deposed meanwhile may report a live session as expired. The shared connection is older than that
                // response, so if it reaches a quorum now, the response came from the current leader.
                let confirmed = confirm(&shared, limit).await;
                self.client.finish(&shared, confirmed).await?;
                Err(Failure::Expired)
            }
            Err(failure @ Failure::NotDone(_)) if !stays => {
                self.client.leave(&shared).await;
                Err(failure)
            }
            result => result,
        }
    }

    pub(super) async fn revoke(&self, id: &Session, deadline: Instant) -> Result<(), StoreError> {
        let attempt = |limit| self.revoke_once(id, limit);
        match self.client.retry(deadline, attempt).await {
            Ok(()) | Err(StoreError::LeaseExpired { .. }) => {
                self.all.lock().remove(id);
                Ok(())
            }
            Err(error) => Err(error),
        }
    }

    async fn revoke_once(&self, id: &Session, limit: Limit) -> Result<(), Failure> {
        let mut slot = self.connection(id, limit).await?;
        let connection = slot.take().ok_or(Failure::Expired)?;
        let closed = connection
            .call(operation::CLOSE_SESSION, Vec::new(), limit)
            .await;
        if closed.is_err() {
            self.client.avoid(&connection.address);
        }
        match closed?.error {
            0 => Ok(()),
            code => Err(Failure::of_code(code, &connection.address, "the session")),
        }
    }

    /// Returns an open connection with the session of a lease.
    pub(super) async fn connection(
        &self,
        id: &Session,
        limit: Limit,
    ) -> Result<OwnedMutexGuard<Option<Connection>>, Failure> {
        let lease = self.lease(id).ok_or(Failure::Expired)?;
        let locked = Arc::clone(&lease.connection).lock_owned();
        let late = |_| Failure::NotDone("another request on the same lease is not answered".into());
        let mut slot = timeout_at(limit.response(), locked).await.map_err(late)?;
        if !slot.as_ref().is_some_and(Connection::is_open) {
            *slot = Some(self.resume(&lease, false, limit).await?);
        }
        Ok(slot)
    }

    fn lease(&self, id: &Session) -> Option<Arc<Lease>> {
        self.all.lock().get(id).cloned()
    }
}
