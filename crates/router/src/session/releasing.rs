//! Reads the state of idle sessions and ends their backends before a planned stop, while no request is held yet.
//!
//! A released session is in the middle of an ordinary move. With its next request, or if the stop is cancelled, it logs in on the same
//! server again. So a session keeps its backend unless it can both move and return. Only a reader that gives way to writers need not
//! be sure of its return.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::{StreamExt, stream};
use primacy_model::routing::{DrainNotice, DrainPhase};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_postgres::types::Type;

use super::link::Link;
use super::registry::{Entry, Phase};
use super::returning::RESERVED_CONNECTIONS;
use super::{Halt, Session, Sessions};
use crate::Router;
use crate::routes::{Order, Server};

/// Time without a request after which a session counts as idle. A session that is used more often would only log in again.
const RELEASE_DELAY: Duration = Duration::from_millis(500);
/// Time between two sweeps, while the drain waits for a long transaction or another router.
pub(super) const SWEEP_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum number of sessions that are visited at a time. The server still has its usual load.
const MAX_VISITS: usize = 4;
/// Maximum time for which a sweep waits for one session, which may just have become busy.
const VISIT_TIMEOUT: Duration = Duration::from_secs(1);

/// The backends whose role may open another connection to their database. Under a limit, another client could take a free place.
const REPLACEABLE: &str = "WITH backends AS (SELECT pid, usesysid, datid FROM pg_stat_activity WHERE usesysid IS NOT NULL AND datid IS NOT NULL) \
    SELECT pid FROM backends JOIN pg_roles ON pg_roles.oid = usesysid JOIN pg_database ON pg_database.oid = datid \
    WHERE rolcanlogin AND datallowconn AND has_database_privilege(usesysid, datid, 'CONNECT') AND rolconnlimit = -1 AND datconnlimit = -1 \
        AND (SELECT count(*) FROM backends) + $1 < current_setting('max_connections')::int";

/// A sweep's request to one session.
pub(super) struct Visit {
    sweep_began: Instant,
    purpose: Purpose,
    /// The sweep continues when this is dropped. It is closed when the sweep no longer waits.
    done: oneshot::Sender<()>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// Read the unlogged tables of the database, for the list of sessions.
    Survey,
    /// Read the state before a planned stop.
    Read,
    /// Also end the backend, if the session can return.
    Release,
    /// End a reader's backend, because writers may need its connection. With `closes`, a session that cannot move is closed.
    GiveWay { closes: bool },
}

impl Entry {
    /// Asks the session for a visit at its next boundary. The result completes when the visit has ended.
    pub(super) fn request_visit(
        &self,
        sweep_began: Instant,
        purpose: Purpose,
    ) -> oneshot::Receiver<()> {
        let (done, ended) = oneshot::channel();
        *self.visit.lock() = Some(Visit {
            sweep_began,
            purpose,
            done,
        });
        self.visited.notify_one();
        ended
    }
}

/// The sweeps over one server's sessions before one hold. They end when this is dropped.
pub(crate) struct Sweeps {
    notice: DrainNotice,
    has_swept: watch::Receiver<bool>,
    _task: JoinSet<()>,
}

impl Sweeps {
    /// Starts, continues, or ends the sweeps, as the server's drain requires.
    pub(crate) fn follow(
        running: Option<Self>,
        router: &Arc<Router>,
        server: Arc<Server>,
    ) -> Option<Self> {
        let notice = waiting_drain(&server)?;
        if let Some(running) = running.filter(|it| it.notice == notice) {
            return Some(running);
        }
        let (sender, has_swept) = watch::channel(false);
        let (router, mut task) = (router.clone(), JoinSet::new());
        task.spawn(async move {
            loop {
                router.sessions.sweep(&server).await;
                sender.send_replace(true);
                sleep(SWEEP_INTERVAL).await;
            }
        });
        Some(Self {
            notice,
            has_swept,
            _task: task,
        })
    }

    /// Waits for the end of the first sweep.
    pub(crate) async fn swept(&mut self) {
        let _ = self.has_swept.wait_for(|it| *it).await;
    }
}

fn waiting_drain(server: &Server) -> Option<DrainNotice> {
    server.drain().filter(|it| it.phase == DrainPhase::Wait)
}

async fn replaceable_backends(server: &Server) -> Option<BTreeSet<u32>> {
    let control = server.control()?;
    let rows = control
        .query_typed(REPLACEABLE, &[(&RESERVED_CONNECTIONS, Type::INT4)])
        .await;
    rows.ok()?
        .iter()
        .map(|row| row.try_get(0).ok().map(i32::cast_unsigned))
        .collect()
}

impl Sessions {
    /// Reads the unlogged tables of each database in which a session may have committed since their last survey. One idle session does that.
    pub(crate) async fn survey(&self) {
        let began = Instant::now();
        let (mut outdated, mut idle) = (BTreeSet::new(), HashMap::new());
        for entry in self.entries.lock().values() {
            let Some(mark) = *entry.mark.lock() else {
                continue;
            };
            let name = &entry.program.key.database;
            if entry.database.unlogged.lock().surveyed_at() < Some(mark.at) {
                // Without an idle session, the next one that ends a transaction reads the tables.
                entry.database.expire();
                outdated.insert(name.clone());
            }
            if entry.phase() == Phase::Idle {
                idle.insert(name.clone(), entry.clone());
            }
        }
        idle.retain(|name, _| outdated.contains(name));
        let visits = stream::iter(idle.into_values().collect::<Vec<_>>()).for_each_concurrent(
            MAX_VISITS,
            |entry| async move {
                let _ = entry.request_visit(began, Purpose::Survey).await;
            },
        );
        let _ = timeout(VISIT_TIMEOUT, visits).await;
    }

    /// Reads all states first, which takes most of the time. The later the backends end, the fewer sessions return before the hold.
    async fn sweep(&self, server: &Server) {
        let began = Instant::now();
        self.visit_idle(server, began, &BTreeSet::new()).await;
        if let Ok(Some(backends)) = timeout(VISIT_TIMEOUT, replaceable_backends(server)).await {
            self.visit_idle(server, began, &backends).await;
        }
    }

    /// `ending` has the process ids of the backends that may end.
    async fn visit_idle(&self, server: &Server, sweep_began: Instant, ending: &BTreeSet<u32>) {
        let entries: Vec<_> = self.entries.lock().values().cloned().collect();
        stream::iter(entries)
            .for_each_concurrent(MAX_VISITS, |entry| async move {
                if entry.is_on(server)
                    && server.order(entry.program.key.port) == Order::Relay
                    && entry.idle_time(self.micros(Instant::now())) >= RELEASE_DELAY
                {
                    let purpose = match entry.process_id() {
                        Some(id) if ending.contains(&id) => Purpose::Release,
                        _ => Purpose::Read,
                    };
                    let ended = entry.request_visit(sweep_began, purpose);
                    let _ = timeout(VISIT_TIMEOUT, ended).await;
                }
            })
            .await;
    }
}

impl Session {
    /// Does what a sweep requests at a boundary, and returns whether the session leaves its server. The request may be outdated.
    pub(super) async fn receive(&mut self, link: &mut Link, visit: &Visit) -> Result<bool, Halt> {
        let is_current = match visit.purpose {
            Purpose::Survey => return self.settle(link, Order::Relay, visit.sweep_began).await,
            Purpose::GiveWay { .. } => !visit.done.is_closed(),
            Purpose::Read | Purpose::Release => {
                waiting_drain(&link.server).is_some() && self.idle_since.elapsed() >= RELEASE_DELAY
            }
        };
        if !is_current || !self.requests.kept.is_empty() {
            return Ok(false);
        }
        // One comparison of the routines serves all sessions that have run nothing since.
        let since = visit.sweep_began.max(self.idle_since);
        let can_move = self
            .settle(link, Order::Leave { lags: false }, since)
            .await?;
        let (state, program) = (&self.tracker.exchange.state, &self.entry.program);
        if let Purpose::GiveWay { closes } = visit.purpose {
            return match state.obstacle().filter(|_| closes) {
                Some(obstacle) => {
                    let name = &link.server.name;
                    let place = format!(
                        "from the primary {name}, which has no connection left for writers"
                    );
                    Err(Halt::End(self.obstructed(&place, obstacle)))
                }
                None => Ok(can_move),
            };
        }
        let must_stay = state.is_active
            || state.awaits_id
            || program.has_holder()
            || program.lost_locks() > self.lost_locks;
        let user = self.first_user.as_deref().unwrap_or_default();
        let is_plain = state
            .snapshot
            .is_plain(user, &link.server.extension_settings);
        if visit.purpose == Purpose::Read || !is_plain || !can_move || must_stay {
            return Ok(false);
        }
        let can_return = self.identity.can_return(&self.router, &link.server);
        Ok(timeout(VISIT_TIMEOUT, can_return).await.unwrap_or(false))
    }
}
