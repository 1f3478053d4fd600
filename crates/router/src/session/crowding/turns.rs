//! Lets readers log in on the primary in turns, and writers wait for them, while a connection limit is nearly reached.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::{Mutex, Semaphore, oneshot};
use tokio::time::{sleep, timeout};
use tokio_postgres::{Client, Error};

use super::limit::Limit;
use crate::login::Identity;
use crate::routes::{Order, Port, Server};
use crate::session::Sessions;

/// Time between two counts for the first reader in the queue. It is short, because all other readers wait behind that one.
const TURN_INTERVAL: Duration = Duration::from_millis(20);

/// Maximum number of readers that log in on the primary at a time. Each has counted the free connections without the others.
const MAX_READER_LOGINS: usize = 4;

/// Maximum time for which a reader's login holds up the others. It may be waiting for a lock on its database.
const TURN_TIMEOUT: Duration = Duration::from_secs(1);

/// Time after a refusal for which a writer counts as waiting. It tries again within half of that.
const WRITER_RETRY_TIMEOUT: Duration = Duration::from_secs(1);

/// A role and a database.
type Login = (Vec<u8>, Vec<u8>);

/// The readers that wait to log in on the primary, in the order of their arrival, and the writers that come before them.
pub(in crate::session) struct ReaderQueue {
    logins: Arc<Semaphore>,
    front: Arc<Mutex<()>>,
    refused_writers: parking_lot::Mutex<HashMap<Login, Instant>>,
}

impl Default for ReaderQueue {
    fn default() -> Self {
        Self {
            logins: Arc::new(Semaphore::new(MAX_READER_LOGINS)),
            front: Arc::default(),
            refused_writers: parking_lot::Mutex::default(),
        }
    }
}

/// A reader's right to log in on the primary. It must last until the login has ended.
pub(crate) struct ReaderTurn {
    _login: oneshot::Sender<()>,
}

impl ReaderTurn {
    /// Keeps `guards` until the turn is dropped, but at most for [`TURN_TIMEOUT`].
    fn holding(guards: impl Send + 'static) -> Self {
        let (login, ended) = oneshot::channel();
        tokio::spawn(async move {
            let _ = timeout(TURN_TIMEOUT, ended).await;
            drop(guards);
        });
        Self { _login: login }
    }
}

impl Sessions {
    /// Waits for a reader's turn to log in on the primary. Returns the name of a limit instead if waiting in the queue would not help.
    pub(crate) async fn reader_turn(
        &self,
        server: &Server,
        control: &Client,
        reader: &Identity,
    ) -> Result<Result<ReaderTurn, &'static str>, Error> {
        let login = self.readers.logins.clone().acquire_owned().await.ok();
        let front = self.readers.front.clone().lock_owned().await;
        loop {
            let mut limits = Limit::read_all(control).await?;
            // A long queue of counts must not make the server seem silent.
            server.note_contact();
            limits.retain(|it| it.applies_to(&reader.user, &reader.database) && self.is_needed(it));
            // The last free connection is left to a writer, which would lose the race with the queue.
            let is_used_up = |it: &&Limit| self.readers_under(it, server) + 1 >= it.free;
            match limits.iter().rfind(is_used_up) {
                None => {
                    // Near a limit, the next reader's count must include this login.
                    let front = (!limits.is_empty()).then_some(front);
                    return Ok(Ok(ReaderTurn::holding((login, front))));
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

    /// Records whether a limit of connections has refused a writer's login.
    pub(crate) fn note_writer(&self, writer: &Identity, is_refused: bool) {
        let mut writers = self.readers.refused_writers.lock();
        writers.retain(|(user, database), at| {
            at.elapsed() < WRITER_RETRY_TIMEOUT
                && (*user != *writer.user || *database != *writer.database)
        });
        if is_refused {
            let login = (writer.user.to_vec(), writer.database.to_vec());
            writers.insert(login, Instant::now());
        }
    }

    /// Returns whether writers need the rest of a limit. That of a role or a database may be just large enough for all of its pools,
    /// so it takes a writer that waits.
    pub(super) fn is_needed(&self, limit: &Limit) -> bool {
        let writers = self.readers.refused_writers.lock();
        limit.is_of_server()
            || writers.iter().any(|((user, database), at)| {
                at.elapsed() < WRITER_RETRY_TIMEOUT && limit.applies_to(user, database)
            })
    }

    fn readers_under(&self, limit: &Limit, server: &Server) -> usize {
        let entries = self.entries.lock();
        (entries.values().filter(|it| limit.has_reader(it, server))).count()
    }
}
