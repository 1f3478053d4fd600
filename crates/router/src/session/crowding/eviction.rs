//! Ends the backends of readers on the primary whose connections or locks a writer needs.

use std::time::{Duration, Instant};

use tokio::time::sleep;
use tokio_postgres::Client;

use super::limit::Limit;
use crate::routes::{Port, Routes, Server};
use crate::session::registry::{Entry, Phase};
use crate::session::releasing::Purpose;
use crate::session::transaction::Loss;
use crate::session::{End, Session, Sessions, cancel};

/// Time between two counts while the primary has readers. Several fit into the second for which a new client waits for a free connection.
const COUNT_INTERVAL: Duration = Duration::from_millis(200);

/// Minimum age of a transaction whose reader is closed for the sake of writers. A query, an open portal, or an idle transaction can last for good.
const EVICTION_DELAY: Duration = Duration::from_secs(1);

/// Lists the backends for which a lock on a table waits, unless they wait themselves. The writers of that table queue up behind such a
/// lock. `REINDEX CONCURRENTLY` and its like wait for transactions instead, and hold up no writer, so a running query may end.
const BLOCKERS: &str = "WITH waits AS (SELECT unnest(pg_blocking_pids(pid)) AS pid, wait_event AS lock FROM pg_stat_activity \
        WHERE wait_event_type = 'Lock' AND wait_event IN ('relation', 'virtualxid')) \
    SELECT pid FROM waits JOIN pg_stat_activity USING (pid) \
    WHERE wait_event_type IS DISTINCT FROM 'Lock' AND (lock = 'relation' OR state = 'idle in transaction')";

impl Sessions {
    /// Closes the readers that hold up a lock on a table. On a replica, they could not have delayed the primary.
    async fn evict_blockers(&self, server: &Server, control: &Client) {
        let rows = control.query_typed(BLOCKERS, &[]).await.unwrap_or_default();
        let blockers: Vec<u32> = (rows.iter())
            .filter_map(|row| u32::try_from(row.try_get::<_, i32>(0).ok()?).ok())
            .collect();
        if blockers.is_empty() {
            return;
        }
        for entry in self.entries.lock().values() {
            if entry.program.key.port == Port::Read
                && entry.is_on(server)
                && entry.process_id().is_some_and(|it| blockers.contains(&it))
                && self.may_evict(entry)
            {
                entry.evicted.notify_waiters();
            }
        }
    }

    fn is_slow(&self, entry: &Entry) -> bool {
        entry.age(self.millis(Instant::now())) >= Some(EVICTION_DELAY)
    }

    /// Returns whether a lock of this session is old enough. A session that looks idle holds the locks of a `Parse` until its `Sync`.
    pub(in crate::session) fn may_evict(&self, entry: &Entry) -> bool {
        self.is_slow(entry) || entry.idle_time(self.micros(Instant::now())) >= EVICTION_DELAY
    }

    /// Makes the readers on a server give way to writers whenever it is the primary. It never returns.
    pub(crate) async fn protect_writers<T>(
        &self,
        routes: &Routes,
        server: &Server,
        control: &Client,
    ) -> T {
        // A request to a session expires with the next count, or with the request for a tighter limit.
        let mut requests = Vec::new();
        loop {
            sleep(COUNT_INTERVAL).await;
            requests.clear();
            if !server.has_sessions_of(Port::Read) || !routes.is_primary(server) {
                continue;
            }
            self.evict_blockers(server, control).await;
            for limit in Limit::read_all(control).await.unwrap_or_default() {
                let (closes, is_needed) = (limit.free == 0, self.is_needed(&limit));
                if !closes && !is_needed {
                    continue;
                }
                let (entries, now) = (self.entries.lock(), Instant::now());
                let readers = entries.values().filter(|it| limit.has_reader(it, server));
                for entry in readers.clone() {
                    requests.push(entry.request_visit(now, Purpose::GiveWay { closes }));
                }
                // An idle transaction could lock out the writers of another router for good. A query ends by itself, so one connection
                // is freed at a time, and the least work is lost.
                let slow = readers.filter(|it| closes && self.is_slow(it));
                let (idle, busy): (Vec<_>, Vec<_>) =
                    slow.partition(|it| it.phase() == Phase::InTransaction);
                let youngest = busy.into_iter().min_by_key(|it| it.age(self.millis(now)));
                let query = youngest.filter(|_| is_needed && idle.is_empty());
                for entry in idle.into_iter().chain(query) {
                    entry.evicted.notify_waiters();
                }
            }
        }
    }
}

impl Session {
    /// Cancels the open request of a reader that is leaving the primary. Its backend would keep a connection until the query ends.
    pub(in crate::session) async fn cancel_read(&mut self, server: &Server) {
        if self.port == Port::Read
            && self.entry.phase() == Phase::Busy
            && self.router.routes.is_primary(server)
        {
            cancel::deliver(&self.router, &self.entry.key, true).await;
        }
    }

    /// Ends a reader in its transaction, so that writers get its connection and its locks.
    pub(in crate::session) async fn evict(&mut self, server: &Server) -> End {
        self.cancel_read(server).await;
        let code = match self.tracker.lose_server() {
            Loss::Unspeakable => None,
            Loss::Commit(_) | Loss::UnknownOutcome => Some("08007"),
            Loss::Harmless(_) | Loss::Replaceable(_) | Loss::RolledBack => Some("57P01"),
        };
        End::Closed {
            reason: "blocks_writers",
            code,
            message: format!(
                "the session was in a transaction on the primary {}, where writers needed its connection or its locks",
                server.name
            ),
        }
    }
}
