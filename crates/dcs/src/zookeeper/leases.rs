//! Leases, each implemented as a separate session without pings.
//!
//! ZooKeeper's leader expires a session that has been silent for its timeout. Other servers answer pings themselves and report them to the
//! leader later, or never if they are partitioned. A renewal therefore does two things at one server:
//! 1. It resumes the session on a new connection. The server validates the session with the leader, which restarts the timeout.
//! 2. It commits a transaction through a quorum, on a connection that is older than the renewal. This proves that the server's leader had
//!    not been deposed when the renewal began. A leader elected later restarts the timeouts of all sessions.
//!
//! The session thus lasts for its full timeout after the renewal began, whatever happens to the responding server.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use primacy_model::Session;
use tokio::sync::OwnedMutexGuard;
use tokio::time::{Instant, timeout_at};

use super::client::{Client, Failure, confirm};
use super::connection::{Connection, Limit, SessionKey};
use super::wire::operation;
use crate::{Renewal, StoreError};

struct Lease {
    session: SessionKey,
    ttl: Duration,
    /// The connection for writes. `None`: the session must be resumed first.
    connection: Arc<tokio::sync::Mutex<Option<Connection>>>,
}

pub(super) struct Leases {
    client: Arc<Client>,
    all: Mutex<HashMap<Session, Arc<Lease>>>,
    warned_of_ttl: AtomicBool,
}

impl Leases {
    pub(super) fn new(client: Arc<Client>) -> Self {
        Leases {
            client,
            all: Mutex::default(),
            warned_of_ttl: AtomicBool::new(false),
        }
    }

    pub(super) async fn grant(
        &self,
        ttl: Duration,
        deadline: Instant,
    ) -> Result<Session, StoreError> {
        let attempt = |limit| self.client.open_lease(None, None, ttl, limit);
        let connection = self.client.retry(deadline, attempt).await?;
        self.check_timeout(ttl, connection.timeout)?;
        let session = connection.session.clone();
        let id = Session(session.id.to_string());
        let lease = Lease {
            session,
            ttl,
            connection: Arc::new(tokio::sync::Mutex::new(Some(connection))),
        };
        self.all.lock().insert(id.clone(), Arc::new(lease));
        Ok(id)
    }

    fn check_timeout(&self, ttl: Duration, granted: Duration) -> Result<(), StoreError> {
        let (wanted, granted) = (ttl.as_secs_f64(), granted.as_secs_f64());
        if granted < wanted {
            let reason = format!(
                "its sessions end after {granted} s at the latest, which is less than ttl ({wanted} s): lower ttl, or raise \
                 maxSessionTimeout on all servers"
            );
            return Err(self.client.refused(reason));
        }
        if granted > wanted && !self.warned_of_ttl.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                "ZooKeeper ends sessions after {granted} s at the earliest, not after {wanted} s as requested, so a failover \
                 takes longer than ttl. Raise ttl, or lower minSessionTimeout on all servers"
            );
        }
        Ok(())
    }

    pub(super) async fn renew(
        &self,
        id: &Session,
        deadline: Instant,
    ) -> Result<Renewal, StoreError> {
        let Some(lease) = self.lease(id) else {
            return Ok(Renewal::Expired);
        };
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
        let connection = self.resume(lease, limit).await?;
        if let Some(mut slot) = slot {
            *slot = Some(connection);
        }
        Ok(())
    }

    /// Continues the session of a lease on a new connection, which renews the lease.
    async fn resume(&self, lease: &Lease, limit: Limit) -> Result<Connection, Failure> {
        let shared = self.client.connection(limit).await?;
        let (session, server) = (Some(&lease.session), Some(&shared.address));
        let opening = self.client.open_lease(session, server, lease.ttl, limit);
        let (opened, confirmed) = tokio::join!(opening, confirm(&shared, limit));
        self.client.finish(&shared, confirmed).await?;
        match opened {
            Err(Failure::Expired) => {
                // A leader that was deposed meanwhile may report a live session as expired. The shared connection is older than that
                // response, so if it reaches a quorum now, the response came from the current leader.
                let confirmed = confirm(&shared, limit).await;
                self.client.finish(&shared, confirmed).await?;
                Err(Failure::Expired)
            }
            Err(failure @ Failure::NotDone(_)) => {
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
            *slot = Some(self.resume(&lease, limit).await?);
        }
        Ok(slot)
    }

    fn lease(&self, id: &Session) -> Option<Arc<Lease>> {
        self.all.lock().get(id).cloned()
    }
}
