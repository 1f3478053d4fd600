//! Shares the stateful routines and the unlogged tables of each database among its sessions. One session reads them for all.
//!
//! A server can fall silent during a comparison, so a session waits only for a comparison on its own server. Comparisons on different
//! servers can therefore overlap, and end in any order.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;

use super::link::{Broken, Conversation};
use super::routines::Routines;
use super::unlogged::UnloggedTables;
use crate::routes::{Port, Server};

/// Time between two comparisons of the fingerprint in a database with active sessions.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The number of databases above which those without a session are forgotten.
const MAX_DATABASES: usize = 1000;

/// A port and the name of a database. Each port has its own entries, because a replica may lack new routines.
type Key = (Port, Vec<u8>);

#[derive(Default)]
pub(super) struct Databases(Mutex<HashMap<Key, Arc<Database>>>);

impl Databases {
    pub(super) fn get(&self, port: Port, name: &[u8]) -> Arc<Database> {
        let mut databases = self.0.lock();
        if databases.len() > MAX_DATABASES {
            databases.retain(|_, database| Arc::strong_count(database) > 1);
        }
        let new = || {
            Arc::new(Database {
                name: String::from_utf8_lossy(name).into_owned(),
                ..Database::default()
            })
        };
        databases
            .entry((port, name.to_vec()))
            .or_insert_with(new)
            .clone()
    }
}

#[derive(Default)]
pub(super) struct Database {
    name: String,
    routines: Mutex<Arc<Routines>>,
    pub(super) unlogged: Mutex<UnloggedTables>,
    /// The number of times that the routines have been read.
    version: AtomicU64,
    /// The number of successful comparisons, each of which began after the end of the one before.
    comparisons: AtomicU64,
    /// The time of the next comparison, in the milliseconds of the registry.
    due: AtomicU64,
    /// The beginning of the comparison that has confirmed the routines.
    verified: Mutex<Option<Instant>>,
    /// A lock for each member's name, which is held during a comparison on that member.
    comparing: Mutex<HashMap<String, Arc<tokio::sync::Mutex<()>>>>,
}

impl Database {
    pub(super) fn version(&self) -> u64 {
        self.version.load(Relaxed)
    }

    pub(super) fn comparisons(&self) -> u64 {
        self.comparisons.load(Acquire)
    }

    pub(super) fn routines(&self) -> Arc<Routines> {
        self.routines.lock().clone()
    }

    pub(super) fn is_due(&self, now: u64) -> bool {
        now >= self.due.load(Relaxed)
    }

    /// Makes the next comparison due at once.
    pub(super) fn expire(&self) {
        self.due.store(0, Relaxed);
    }

    /// Returns whether the caller is the one session that makes the comparison that is due.
    pub(super) fn claim(&self, now: u64) -> bool {
        let next = |due| (now >= due).then_some(now + CHECK_INTERVAL.as_millis() as u64);
        self.due.try_update(Relaxed, Relaxed, next).is_ok()
    }

    /// Waits for a comparison that another session is making on this server. No other one begins there while the result exists.
    pub(super) async fn turn(&self, server: &Server) -> OwnedMutexGuard<()> {
        let name = server.name.clone();
        let lock = self.comparing.lock().entry(name).or_default().clone();
        lock.lock_owned().await
    }

    /// Makes sure that the routines and the unlogged tables are at least as new as `since`. The inner error is the server's.
    pub(super) async fn verify(
        &self,
        since: Instant,
        conversation: &mut Conversation<'_>,
    ) -> Result<Result<(), String>, Broken> {
        let _turn = self.turn(&conversation.link.server).await;
        if *self.verified.lock() >= Some(since) {
            return Ok(Ok(()));
        }
        let (earlier, began) = (self.comparisons(), Instant::now());
        let generation = conversation.link.server.commits.generation();
        let mut routines = self.routines();
        for with_definitions in [false, true] {
            let (unlogged, fingerprint, definitions) = match Routines::read(
                conversation.ask(Routines::script(with_definitions)).await?,
            ) {
                Ok(read) => read,
                Err(error) => {
                    tracing::warn!(
                        "could not read the routines of database {:?}: {error}. Until that succeeds, its sessions cannot move",
                        self.name
                    );
                    return Ok(Err(error));
                }
            };
            self.unlogged.lock().record(generation, began, &unlogged);
            if fingerprint == routines.fingerprint {
                break;
            }
            if with_definitions {
                let analysis = tokio::task::spawn_blocking(move || {
                    Routines::analyze(fingerprint, &definitions)
                });
                routines = Arc::new(analysis.await.map_err(|_| Broken::Lost)?);
            }
        }
        let mut verified = self.verified.lock();
        if *verified < Some(began) {
            *verified = Some(began);
            self.replace(routines);
        }
        let _ = (self.comparisons).compare_exchange(earlier, earlier + 1, Release, Relaxed);
        Ok(Ok(()))
    }

    fn replace(&self, routines: Arc<Routines>) {
        let known = self.routines();
        if routines.fingerprint == known.fingerprint {
            return;
        }
        if routines.implicit != known.implicit && routines.implicit.is_stateful() {
            tracing::warn!(
                "in database {:?}, a default, policy, or operator can change the session through {:?}. Busy sessions will not survive the loss of a server",
                self.name,
                routines.implicit_causes
            );
        }
        *self.routines.lock() = routines;
        self.version.fetch_add(1, Relaxed);
    }
}
