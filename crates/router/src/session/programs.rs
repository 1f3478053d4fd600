//! Groups the sessions that may belong to one program: those with the same port, address, role, and database.
//!
//! A program may hold an advisory lock or a table lock on one connection, and work on another. It relies on losing both together. To take the lock again
//! on the new server would not do, because a direct client or another router could have had it in between.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use crate::login::Identity;
use crate::routes::{Port, Server};

#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct Key {
    pub(super) port: Port,
    address: IpAddr,
    pub(super) user: Vec<u8>,
    pub(super) database: Vec<u8>,
}

#[derive(Default)]
pub(super) struct Programs(Mutex<HashMap<Key, Weak<Program>>>);

impl Programs {
    pub(super) fn get(&self, port: Port, identity: &Identity) -> Arc<Program> {
        let key = Key {
            port,
            address: identity.address.ip(),
            user: identity.user.clone(),
            database: identity.database.clone(),
        };
        let mut programs = self.0.lock();
        programs
            .get(&key)
            .and_then(Weak::upgrade)
            .unwrap_or_else(|| {
                programs.retain(|_, program| program.strong_count() > 0);
                let program = Arc::new(Program {
                    key: key.clone(),
                    locks: Mutex::default(),
                });
                programs.insert(key, Arc::downgrade(&program));
                program
            })
    }
}

pub(super) struct Program {
    pub(super) key: Key,
    locks: Mutex<Locks>,
}

#[derive(Default)]
struct Locks {
    /// The servers of the sessions that may hold a lock, by the sessions' keys.
    holders: HashMap<Vec<u8>, Arc<Server>>,
    lost: usize,
}

impl Program {
    pub(super) fn set_holder(&self, session: &[u8], server: Option<&Arc<Server>>) {
        let holders = &mut self.locks.lock().holders;
        match server {
            Some(server) => holders.insert(session.to_vec(), server.clone()),
            None => holders.remove(session),
        };
    }

    pub(super) fn has_holder(&self) -> bool {
        !self.locks.lock().holders.is_empty()
    }

    /// Records that a session has lost its backend, and returns whether it may have held a lock.
    pub(super) fn lose_lock(&self, session: &[u8]) -> bool {
        let mut locks = self.locks.lock();
        let was_holder = locks.holders.remove(session).is_some();
        locks.lost += usize::from(was_holder);
        was_holder
    }

    /// Counts the lost locks, including those whose sessions have not noticed yet.
    pub(super) fn lost_locks(&self) -> usize {
        let locks = self.locks.lock();
        locks.lost
            + locks
                .holders
                .values()
                .filter(|server| server.is_gone())
                .count()
    }
}
