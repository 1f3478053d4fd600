//! Describes the sessions for operators: as counts, and one by one.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use primacy_model::routing::{LONG_TRANSACTION_AGE, ListedSession, SessionList, SessionSummary};

use super::obstacle::Obstacle;
use super::registry::{Entry, Phase, Sessions};
use super::releasing::SWEEP_INTERVAL;
use crate::lineage::Proof;
use crate::routes::{Port, Routes};

/// Maximum numbers of open and of closed sessions in a list, which must fit into one request to an agent.
const MAX_LISTED: usize = 1000;
const MAX_CLOSED: usize = 500;

impl Entry {
    fn state(&self) -> &'static str {
        match self.phase() {
            Phase::Idle => "idle",
            Phase::Busy | Phase::InTransaction | Phase::Opaque => "busy",
            Phase::Held => "held",
            Phase::Detached => "detached",
        }
    }

    fn obstacle(&self, forecast: &Proof) -> Option<(Obstacle, String)> {
        let own = self.obstacle.lock().clone();
        own.or_else(|| self.endangered_data(forecast)).or_else(|| {
            self.program
                .has_holder()
                .then(|| (Obstacle::SiblingLock, Obstacle::SiblingLock.to_string()))
        })
    }

    fn member(&self) -> Option<String> {
        (self.backend.lock().as_ref()).map(|(server, _)| server.name.clone())
    }

    fn describe(&self, now: u64, obstacle: Option<(Obstacle, String)>) -> ListedSession {
        let key = &self.program.key;
        let (reason, detail) = obstacle
            .map(|(obstacle, text)| (obstacle.id().to_owned(), text))
            .unzip();
        ListedSession {
            client: self.address.to_string(),
            role: String::from_utf8_lossy(&key.user).into_owned(),
            database: String::from_utf8_lossy(&key.database).into_owned(),
            member: self.member(),
            pid: self.process_id(),
            state: self.state().to_owned(),
            transaction_ms: self.age(now).map(|age| age.as_millis() as u64),
            reason,
            detail,
            closed_ms: None,
        }
    }
}

impl Sessions {
    pub(super) fn note_closed(&self, entry: &Entry, reason: &'static str, message: &str) {
        *self.closed.lock().entry(reason).or_default() += 1;
        self.remember(entry, "closed", reason, message);
    }

    /// Records that a session stays, but has lost its transaction.
    pub(super) fn note_rollback(&self, entry: &Entry, message: &str) {
        self.remember(entry, "rolled back", "transaction", message);
    }

    fn remember(&self, entry: &Entry, state: &str, reason: &str, message: &str) {
        let now = Instant::now();
        let pid = entry.process_ids.lock().last().copied();
        let session = ListedSession {
            pid,
            state: state.into(),
            reason: Some(reason.into()),
            detail: Some(message.into()),
            ..entry.describe(self.millis(now), None)
        };
        let mut closed = self.recently_closed.lock();
        closed.push_front((now, session));
        closed.truncate(MAX_CLOSED);
    }

    /// Lists the sessions that cannot move first, and then the oldest transactions.
    pub(crate) fn list(&self, routes: &Routes) -> SessionList {
        let forecast = routes.read(|state| state.lineage.forecast());
        let now = self.millis(Instant::now());
        let mut open: Vec<_> = self
            .entries
            .lock()
            .values()
            .map(|entry| entry.describe(now, entry.obstacle(&forecast)))
            .collect();
        open.sort_by_cached_key(|it| {
            (
                it.reason.is_none(),
                std::cmp::Reverse(it.transaction_ms),
                it.client.clone(),
            )
        });
        let omitted = open.len().saturating_sub(MAX_LISTED) as u64;
        open.truncate(MAX_LISTED);
        let aged = |(at, session): &(Instant, ListedSession)| ListedSession {
            closed_ms: Some(at.elapsed().as_millis() as u64),
            ..session.clone()
        };
        SessionList {
            open,
            omitted,
            closed: self.recently_closed.lock().iter().map(aged).collect(),
        }
    }

    pub(crate) fn summary(&self, routes: &Routes) -> SessionSummary {
        let primary = routes.primary_name();
        let forecast = routes.read(|state| state.lineage.forecast());
        let mut open = BTreeMap::<_, u64>::new();
        let mut unmovable = BTreeMap::new();
        let (now, mut long_transactions) = (self.millis(Instant::now()), 0);
        let mut resting = 0;
        for entry in self.entries.lock().values() {
            *open
                .entry((entry.program.key.port, entry.state()))
                .or_default() += 1;
            // A change of primary does not disturb the readers of a replica.
            if entry.program.key.port == Port::Read && entry.member() != primary {
                continue;
            }
            long_transactions += u64::from(entry.age(now) >= Some(LONG_TRANSACTION_AGE));
            if let Some((obstacle, _)) = entry.obstacle(&forecast) {
                *unmovable.entry(obstacle.id()).or_default() += 1;
            } else if entry.program.key.port == Port::Primary {
                resting += u64::from(
                    entry.phase() == Phase::Detached
                        || entry.idle_time(now * 1000) >= SWEEP_INTERVAL,
                );
            }
        }
        let owned = |counts: &BTreeMap<&str, u64>| {
            counts
                .iter()
                .map(|(reason, count)| (reason.to_string(), *count))
                .collect()
        };
        let mut summary = SessionSummary {
            open: BTreeMap::new(),
            unmovable: owned(&unmovable),
            closed: owned(&self.closed.lock()),
            long_transactions,
            resting,
            moves: self.moves.load(Relaxed),
            probes: self.probes.load(Relaxed),
            held_ms: self.held_ms.load(Relaxed),
        };
        for ((port, state), count) in open {
            summary
                .open
                .entry(port)
                .or_default()
                .insert(state.into(), count);
        }
        summary
    }
}
