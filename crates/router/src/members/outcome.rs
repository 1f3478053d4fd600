//! Finds out on the new primary whether a commit that was in flight has happened.
//!
//! The status of the transaction is not enough: a new primary reuses the ids that never reached it, and so does the recovery after a crash.
//! Sightings of the standbys show which ids they had before their promotion.

use std::time::{Duration, Instant};

use tokio_postgres::error::SqlState;
use tokio_postgres::types::Type;
use tokio_postgres::{Client, Error};

use crate::routes::{Order, Port, Routes, Server};

/// Time between two logins on a server that seems to take requests. Each refused one writes a line to its log.
const LOGIN_INTERVAL: Duration = Duration::from_millis(500);

const REPLAYED: &str = "SELECT (pg_last_wal_replay_lsn() - '0/0')::int8";
const XMAX: &str = "SELECT txid_snapshot_xmax(txid_current_snapshot())";
const RECEIVER: &str = "SELECT pid, sender_host, sender_port, received_tli FROM pg_stat_wal_receiver WHERE status = 'streaming'";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Committed,
    RolledBack,
    Unknown,
}

impl Outcome {
    pub(crate) fn id(self) -> &'static str {
        match self {
            Self::Committed => "committed",
            Self::RolledBack => "rolled_back",
            Self::Unknown => "unknown",
        }
    }
}

/// The host, port, and timeline of a primary.
type Source = (String, u16, u32);

/// An observation of a streaming standby.
#[derive(Clone, Debug)]
pub(crate) struct Sighting {
    position: i64,
    /// The standby had not replayed the end of this transaction, or of any later one.
    xmax: i64,
    source: Source,
    /// One WAL receiver is one connection to one run of the primary.
    receiver: i32,
    receiver_seen: Instant,
}

/// Records a sighting of a standby, if it streams.
pub(super) async fn sight(server: &Server, control: &Client) -> Result<(), Error> {
    // The order matters. A single statement would take its snapshot before it reads the position.
    let position = control.query_typed_one(REPLAYED, &[]).await?.try_get(0)?;
    let xmax = control.query_typed_one(XMAX, &[]).await?.try_get(0)?;
    if let Some(row) = control.query_typed(RECEIVER, &[]).await?.first() {
        let receiver = row.try_get(0)?;
        let source = (
            row.try_get(1)?,
            row.try_get::<_, i32>(2)? as u16,
            row.try_get::<_, i32>(3)? as u32,
        );
        let mut last = server.sighting.lock();
        let receiver_seen = last
            .as_ref()
            .filter(|it| it.receiver == receiver)
            .map_or_else(Instant::now, |it| it.receiver_seen);
        *last = Some(Sighting {
            position,
            xmax,
            source,
            receiver,
            receiver_seen,
        });
    }
    Ok(())
}

/// Waits until a server is gone, or takes requests again. A crash with recovery in place may not end its run, because the postmaster stays.
async fn takes_requests_again(server: &Server) -> bool {
    let mut orders = server.orders(Port::Primary);
    loop {
        let is_decisive = |order: &Order| matches!(order, Order::Relay | Order::Gone);
        drop(orders.wait_for(is_decisive).await);
        // The order alone may be older than the loss.
        if server.is_gone() || server.is_running().await {
            return !server.is_gone();
        }
        let _ = tokio::time::timeout(LOGIN_INTERVAL, orders.changed()).await;
    }
}

/// What the new primary knows of a transaction id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Status {
    Committed,
    NotCommitted,
    Forgotten,
}

/// A transaction whose commit the router forwards.
pub(crate) struct Commit {
    pub(crate) xid: i64,
    /// A time before the router asked for the id.
    pub(crate) asked: Instant,
    pub(crate) timeline: u32,
}

impl Commit {
    /// Waits for the successor of `lost`, and asks it. The caller limits the wait.
    pub(crate) async fn outcome(&self, routes: &Routes, lost: &Server) -> Outcome {
        let (xid, old) = (self.xid, &lost.name);
        if takes_requests_again(lost).await {
            tracing::info!(
                "the commit of transaction {xid} on {old} is unknown: {old} still leads"
            );
            return Outcome::Unknown;
        }
        let next = routes.ready_target(Port::Primary).await;
        let new = &next.name;
        let Some((status, recovered)) = self.ask(lost, &next).await else {
            tracing::info!(
                "the commit of transaction {xid} on {old} is unknown: {new} can prove nothing about it"
            );
            return Outcome::Unknown;
        };
        let sighting = next.sighting.lock().clone();
        let outcome = self.judge(
            &(lost.host.clone(), lost.port, self.timeline),
            status,
            sighting.as_ref(),
            recovered,
        );
        let seen = sighting.map_or("never".into(), |it| {
            format!("at {} with xmax {}", it.position, it.xmax)
        });
        let status = if status == Status::Committed {
            "committed"
        } else {
            "not committed"
        };
        tracing::info!(
            "the commit of transaction {xid} on {old} is {}: {new} has that id as {status}, was last seen streaming {seen}, and has recovered to {recovered}",
            outcome.id()
        );
        outcome
    }

    /// Returns the status, and the position at which recovery has ended.
    async fn ask(&self, lost: &Server, next: &std::sync::Arc<Server>) -> Option<(Status, i64)> {
        let control = next.control_since(self.asked)?;
        // The barrier makes the answer final: every later primary has the same history up to it.
        if next.name == lost.name || !next.proves_outcomes() || !next.barrier().await {
            return None;
        }
        let status = match control
            .query_typed_one("SELECT txid_status($1)", &[(&self.xid, Type::INT8)])
            .await
        {
            Err(error) if error.code() == Some(&SqlState::INVALID_PARAMETER_VALUE) => {
                Status::NotCommitted
            }
            row => match row.ok()?.try_get(0).ok()? {
                Some("committed") => Status::Committed,
                Some("aborted" | "in progress") => Status::NotCommitted,
                _ => Status::Forgotten,
            },
        };
        Some((
            status,
            control
                .query_typed_one(REPLAYED, &[])
                .await
                .ok()?
                .try_get(0)
                .ok()?,
        ))
    }

    fn judge(
        &self,
        source: &Source,
        status: Status,
        sighting: Option<&Sighting>,
        recovered: i64,
    ) -> Outcome {
        match (
            status,
            sighting.filter(|it| it.source == *source && it.receiver_seen < self.asked),
        ) {
            (Status::NotCommitted, _) => Outcome::RolledBack,
            // The standby's counter had passed the id, so it cannot have given it out again.
            (Status::Committed, Some(sighting)) if self.xid < sighting.xmax => Outcome::Committed,
            // The commit was not replayed at the sighting, and nothing was replayed later. So the id is another transaction's.
            (Status::Committed, Some(sighting)) if recovered == sighting.position => {
                Outcome::RolledBack
            }
            _ => Outcome::Unknown,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_sighting_of_the_same_run_proves_a_commit() {
        let (before, source) = (Instant::now(), ("pg1".to_owned(), 5432, 3));
        let commit = Commit {
            xid: 100,
            asked: before + Duration::from_secs(1),
            timeline: 3,
        };
        let seen = |xmax| Sighting {
            position: 7000,
            xmax,
            source: source.clone(),
            receiver: 1,
            receiver_seen: before,
        };
        for (status, sighting, recovered, expected) in [
            (Status::NotCommitted, None, 7000, Outcome::RolledBack),
            (Status::Committed, Some(seen(101)), 8000, Outcome::Committed),
            (
                Status::Committed,
                Some(seen(100)),
                7000,
                Outcome::RolledBack,
            ),
            (Status::Committed, Some(seen(100)), 8000, Outcome::Unknown),
            (Status::Committed, None, 7000, Outcome::Unknown),
            (Status::Forgotten, Some(seen(101)), 7000, Outcome::Unknown),
            (
                Status::Committed,
                Some(Sighting {
                    receiver_seen: commit.asked,
                    ..seen(101)
                }),
                7000,
                Outcome::Unknown,
            ),
            (
                Status::Committed,
                Some(Sighting {
                    source: ("pg1".into(), 5432, 4),
                    ..seen(101)
                }),
                7000,
                Outcome::Unknown,
            ),
            (
                Status::Committed,
                Some(Sighting {
                    source: ("pg2".into(), 5432, 3),
                    ..seen(101)
                }),
                7000,
                Outcome::Unknown,
            ),
        ] {
            assert_eq!(
                commit.judge(&source, status, sighting.as_ref(), recovered),
                expected,
                "{status:?}, {sighting:?}"
            );
        }
    }
}
