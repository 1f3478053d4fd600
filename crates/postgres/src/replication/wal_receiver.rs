//! Watches the WAL receiver where SQL does not show it: before the standby accepts connections, and before the receiver has connected.
//!
//! PostgreSQL has no timeout for the receiver's login. If the upstream's host accepts the connection and is then reset, the receiver waits
//! for the first TCP keepalive, two hours later.

use std::time::Duration;

use primacy_model::PostmasterIdentity;
use procfs::net::TcpState;
use procfs::process::{FDTarget, Process};
use rustix::process::Signal;
use rustix::time::{ClockId, clock_gettime};
use tokio::time::{Instant, sleep, timeout_at};

use crate::process::postmaster;
use crate::sql::host_order::HostOrder;
use crate::{Error, Server};

/// The wait event was renamed in version 17.
const CONNECTING: &str = "SELECT pid FROM pg_catalog.pg_stat_activity \
     WHERE backend_type = 'walreceiver' AND pg_catalog.lower(wait_event) = 'libpqwalreceiverconnect'";

/// A receiver that gets WAL has a live upstream, even if that accepts no new connection.
const IDLE_UPSTREAM: &str = "SELECT pid, sender_host, sender_port FROM pg_catalog.pg_stat_wal_receiver \
     WHERE last_msg_receipt_time < pg_catalog.now() - interval '1 s'";

/// Age at which a receiver that waits for a host is ended, if the silent hosts are last in its list. A round trip takes far less.
const SILENT_HOST_TIMEOUT: Duration = Duration::from_millis(500);
/// Time for the startup process to notice the end of the receiver. An earlier reload would not shorten its next wait.
const EXIT_DELAY: Duration = Duration::from_millis(100);

impl Server {
    /// Returns whether WAL may be arriving. An idle receiver has reached the end of a timeline, and may stay indefinitely.
    pub(crate) fn receives_wal(&self, postmaster: PostmasterIdentity) -> bool {
        postmaster::wal_receiver(postmaster.pid, &self.settings())
            .is_some_and(|(_, activity)| activity != "idle")
    }

    /// Ends a receiver whose upstream is a lost host of a list. It would wait for `wal_receiver_timeout`.
    pub(super) async fn leave_lost_host(&self, deadline: Instant) -> Result<(), Error> {
        let lost = self.memory(|memory| memory.host_order.as_ref().map(HostOrder::lost_hosts));
        let Some(lost) = lost.filter(|it| !it.is_empty()) else {
            return Ok(());
        };
        let rows = self.query(IDLE_UPSTREAM, deadline).await?;
        let receiver = rows.first().and_then(|row| {
            let upstream = (row.get(1)?.to_owned(), row.get(2)?.parse().ok()?);
            row.get(0)?
                .parse()
                .ok()
                .filter(|_| lost.contains(&upstream))
        });
        receiver.map_or(Ok(()), end_receiver)
    }

    /// Makes the standby connect to its upstream now. First ends a receiver that has not logged in within `timeout`.
    pub async fn reconnect(&self, timeout: Duration, deadline: Instant) -> Result<(), Error> {
        self.claim_slot();
        let rows = self.query(CONNECTING, deadline).await?;
        let receiver = rows
            .first()
            .and_then(|row| identity(row.get(0)?.parse().ok()?));
        if let Some(receiver) = receiver
            && age(receiver) >= timeout
            && !awaits_host(receiver.pid)
        {
            tracing::warn!(
                "the WAL receiver (process {}) has waited {} s for its upstream to accept the login: ending it, so that PostgreSQL connects again",
                receiver.pid,
                age(receiver).as_secs()
            );
            end_receiver(receiver.pid)?;
        } else if let Some(receiver) = receiver
            && self.memory(|memory| {
                memory
                    .host_order
                    .as_ref()
                    .is_some_and(|it| it.has_silent_host())
            })
            && age(receiver) >= SILENT_HOST_TIMEOUT
            && awaits_host(receiver.pid)
        {
            // The receiver has passed the hosts that respond. One of them may have been promoted since.
            end_receiver(receiver.pid)?;
            let _ = timeout_at(deadline, postmaster::postmaster_death(receiver)).await;
            sleep(EXIT_DELAY).await;
        }
        self.wake(deadline).await
    }
}

/// Ends the WAL receiver. The startup process starts another one if the standby has an upstream.
pub(crate) fn end_receiver(pid: i32) -> Result<(), Error> {
    let Some(receiver) = identity(pid) else {
        return Ok(());
    };
    postmaster::signal(receiver, Signal::TERM)
        .map(drop)
        .map_err(|error| Error::NotPossible(format!("cannot end the WAL receiver {pid}: {error}")))
}

fn identity(pid: i32) -> Option<PostmasterIdentity> {
    let start_ticks = postmaster::start_ticks(pid)?;
    Some(PostmasterIdentity { pid, start_ticks })
}

fn age(process: PostmasterIdentity) -> Duration {
    let now = Duration::try_from(clock_gettime(ClockId::Boottime)).unwrap_or_default();
    let started = process.start_ticks * 1000 / procfs::ticks_per_second();
    now.saturating_sub(Duration::from_millis(started))
}

/// Returns whether the process waits for a host to accept a TCP connection. The kernel ends that wait, and libpq then tries the upstream's
/// next address. A new receiver would begin with the first one again.
fn awaits_host(pid: i32) -> bool {
    let Ok(process) = Process::new(pid) else {
        return false;
    };
    let is_own = |inode: u64| {
        let mut files = process.fd().into_iter().flatten().flatten();
        files.any(|file| matches!(file.target, FDTarget::Socket(own) if own == inode))
    };
    let mut sockets = [process.tcp(), process.tcp6()]
        .into_iter()
        .flatten()
        .flatten();
    sockets.any(|socket| socket.state == TcpState::SynSent && is_own(socket.inode))
}
