//! Keeps readers from taking the connections and the locks that writers need on the primary.
//!
//! The server's own count decides, so the writers of other routers and direct clients are protected too. While a limit is nearly reached,
//! each reader under it ends its backend at its next boundary. For their requests, the readers take turns with half of the free
//! connections, so that reads get slower instead of stopping. When no connection is free, readers with longer transactions are closed.

use std::time::{Duration, Instant};

use tokio::sync::{Mutex, MutexGuard, Semaphore, SemaphorePermit};
use tokio::time::sleep;
use tokio_postgres::types::Type;
use tokio_postgres::{Client, Error};

use super::registry::{Entry, Phase};
use super::releasing::Purpose;
use super::returning::RESERVED_CONNECTIONS;
use super::transaction::Loss;
use super::{End, Session, Sessions, cancel};
use crate::login::Identity;
use crate::routes::{Order, Port, Routes, Server};

/// Time between two counts while the primary has readers. Several fit into the second for which a new client waits for a free connection.
const COUNT_INTERVAL: Duration = Duration::from_millis(200);

/// Time between two counts for the first reader in the queue. It is short, because all other readers wait behind that one.
const TURN_INTERVAL: Duration = Duration::from_millis(20);

/// Minimum age of a transaction whose reader is closed for the sake of writers. A query, an open portal, or an idle transaction can last for good.
const EVICTION_DELAY: Duration = Duration::from_secs(1);

/// Maximum number of readers that log in on the primary at a time. Each has counted the free connections without the others.
const MAX_READER_LOGINS: usize = 4;

/// Lists the limits that are nearly reached: the role or database, if any, and the connections that an ordinary role can still open.
/// The reserve is `$1` connections of the server, and as many of a role or a database, but at most a quarter of its limit.
/// A role without `pg_read_all_stats` sees no `backend_type`.
const SHORTAGE: &str = "WITH backends AS (SELECT usesysid, datid FROM pg_stat_activity \
        WHERE usesysid IS NOT NULL AND datid IS NOT NULL AND coalesce(backend_type, 'client backend') = 'client backend'), \
    reserved AS (SELECT current_setting('superuser_reserved_connections')::int + coalesce(current_setting('reserved_connections', true)::int, 0) AS n) \
    SELECT convert_to(role::text, 'SQL_ASCII'), convert_to(database::text, 'SQL_ASCII'), free FROM ( \
        SELECT NULL::name, NULL::name, current_setting('max_connections')::int - n - (SELECT count(*) FROM backends), greatest($1 - n, 0) FROM reserved \
        UNION ALL SELECT rolname, NULL, rolconnlimit - (SELECT count(*) FROM backends WHERE usesysid = pg_roles.oid), least($1, rolconnlimit / 4) \
            FROM pg_roles WHERE rolconnlimit > 0 AND NOT rolsuper \
        UNION ALL SELECT NULL, datname, datconnlimit - (SELECT count(*) FROM backends WHERE datid = pg_database.oid), least($1, datconnlimit / 4) \
            FROM pg_database WHERE datconnlimit > 0 \
    ) AS limits (role, database, free, reserve) WHERE free <= reserve";

/// Lists the backends for which a lock on a table waits. The writers of that table queue up behind such a lock.
const BLOCKERS: &str = "SELECT unnest(pg_blocking_pids(pid)) FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND wait_event = 'relation'";

/// A limit of connections that is nearly reached. Without a role and a database, it is `max_connections`.
struct Limit {
    role: Option<Vec<u8>>,
    database: Option<Vec<u8>>,
    free: usize,
}

impl Limit {
    async fn read_all(control: &Client) -> Result<Vec<Self>, Error> {
        let rows = control
            .query_typed(SHORTAGE, &[(&RESERVED_CONNECTIONS, Type::INT4)])
            .await?;
        let limit = |row: &tokio_postgres::Row| {
            Ok(Limit {
                role: row.try_get(0)?,
                database: row.try_get(1)?,
                free: usize::try_from(row.try_get::<_, i64>(2)?).unwrap_or(0),
            })
        };
        rows.iter().map(limit).collect()
    }

    fn is_of_server(&self) -> bool {
        self.role.is_none() && self.database.is_none()
    }

    fn applies_to(&self, user: &[u8], database: &[u8]) -> bool {
        self.role.as_ref().is_none_or(|it| it == user)
            && self.database.as_ref().is_none_or(|it| it == database)
    }

    fn has_session(&self, entry: &Entry, port: Port) -> bool {
        let key = &entry.program.key;
        key.port == port && self.applies_to(&key.user, &key.database)
    }

    fn has_reader(&self, entry: &Entry, server: &Server) -> bool {
        self.has_session(entry, Port::Read) && entry.is_on(server)
    }

    fn name(&self) -> &'static str {
        match (&self.role, &self.database) {
            (Some(_), _) => "the role's CONNECTION LIMIT",
            (_, Some(_)) => "the database's CONNECTION LIMIT",
            _ => "max_connections",
        }
    }
}

/// The readers that wait to log in on the primary, in the order of their arrival.
pub(super) struct ReaderQueue {
    logins: Semaphore,
    front: Mutex<()>,
}

impl Default for ReaderQueue {
    fn default() -> Self {
        Self {
            logins: Semaphore::new(MAX_READER_LOGINS),
            front: Mutex::default(),
        }
    }
}

/// A reader's right to log in on the primary. It must last until the login has ended.
pub(crate) struct ReaderTurn<'a> {
    _login: Option<SemaphorePermit<'a>>,
    /// Near a limit, the next reader's count must include this login.
    _front: Option<MutexGuard<'a, ()>>,
}

impl Sessions {
    /// Waits for a reader's turn to log in on the primary. Returns the name of a limit instead if waiting in the queue would not help.
    pub(crate) async fn reader_turn(
        &self,
        server: &Server,
        control: &Client,
        reader: &Identity,
    ) -> Result<Result<ReaderTurn<'_>, &'static str>, Error> {
        let login = self.readers.logins.acquire().await.ok();
        let front = self.readers.front.lock().await;
        loop {
            let mut limits = Limit::read_all(control).await?;
            // A long queue of counts must not make the server seem silent.
            server.note_contact();
            limits.retain(|it| it.applies_to(&reader.user, &reader.database));
            // The last free connection is left to a writer, which would lose the race with the queue.
            let is_used_up = |it: &&Limit| self.readers_under(it, server) + 1 >= it.free;
            match limits.iter().rfind(is_used_up) {
                None => {
                    return Ok(Ok(ReaderTurn {
                        _login: login,
                        _front: (!limits.is_empty()).then_some(front),
                    }));
                }
                // Other readers are about to give way. The limit of one role or database must not hold up the queue of all.
                Some(it)
                    if it.is_of_server()
                        && it.free > 0
                        && self.readers_under(it, server) > 0
                        && server.order(Port::Read) == Order::Relay =>
                {
                    sleep(TURN_INTERVAL).await;
                }
                Some(limit) => return Ok(Err(limit.name())),
            }
        }
    }

    /// Returns whether a writer finds no free connection only because readers have yet to end their transactions.
    pub(crate) async fn awaits_readers(&self, server: &Server, client: &Identity) -> bool {
        let (Port::Primary, Some(control)) = (client.port, server.control()) else {
            return false;
        };
        let mut limits = Limit::read_all(&control).await.unwrap_or_default();
        limits.retain(|it| it.applies_to(&client.user, &client.database));
        let has_readers = |it: &Limit| self.readers_under(it, server) > 0;
        limits.iter().any(has_readers) && limits.iter().all(|it| it.free > 0 || has_readers(it))
    }

    fn readers_under(&self, limit: &Limit, server: &Server) -> usize {
        let entries = self.entries.lock();
        (entries.values().filter(|it| limit.has_reader(it, server))).count()
    }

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
            {
                self.evict_if_slow(entry);
            }
        }
    }

    fn evict_if_slow(&self, entry: &Entry) {
        if entry.age(self.millis(Instant::now())) >= Some(EVICTION_DELAY) {
            entry.evicted.notify_waiters();
        }
    }

    /// Makes the readers on a server give way to writers whenever it is the primary. It never returns.
    pub(crate) async fn protect_writers<T>(
        &self,
        routes: &Routes,
        server: &Server,
        control: &Client,
    ) -> T {
        // A request to a session expires with the next count.
        let mut requests = Vec::new();
        loop {
            sleep(COUNT_INTERVAL).await;
            requests.clear();
            if !server.has_sessions_of(Port::Read) || !routes.is_primary(server) {
                continue;
            }
            self.evict_blockers(server, control).await;
            if let Ok(limits) = Limit::read_all(control).await
                && !limits.is_empty()
            {
                let (entries, now) = (self.entries.lock(), Instant::now());
                let readers = (entries.values())
                    .filter(|entry| limits.iter().any(|it| it.has_reader(entry, server)));
                // A role that only reads may use all of its own connections.
                let has_writers = |limit: &Limit| {
                    limit.is_of_server()
                        || entries
                            .values()
                            .any(|it| limit.has_session(it, Port::Primary))
                };
                let reached: Vec<_> =
                    (limits.iter().filter(|it| it.free == 0 && has_writers(it))).collect();
                for entry in readers {
                    let closes = reached.iter().any(|it| it.has_reader(entry, server));
                    requests.push(entry.request_visit(now, Purpose::GiveWay { closes }));
                    if closes {
                        self.evict_if_slow(entry);
                    }
                }
            }
        }
    }
}

impl Session {
    /// Cancels the open request of a reader that is leaving the primary. Its backend would keep a connection until the query ends.
    pub(super) async fn cancel_read(&mut self, server: &Server) {
        if self.port == Port::Read
            && self.entry.phase() == Phase::Busy
            && self.router.routes.is_primary(server)
        {
            cancel::deliver(&self.router, &self.entry.key, true).await;
        }
    }

    /// Ends a reader in its transaction, so that writers get its connection and its locks.
    pub(super) async fn evict(&mut self, server: &Server) -> End {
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
