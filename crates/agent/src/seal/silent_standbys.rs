//! Frees commits that wait for a synchronous standby whose host was lost. [`StandbyWatch`] decides which connections are ended.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use primacy_config::SynchronousMode;
use primacy_ha::{Event, SilentStandby, StandbyWatch};
use primacy_model::{Cluster, StandbyConnection, State, WalStatus};
use primacy_net::HttpClient;
use primacy_postgres::Server;
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::clock;
use crate::peers::responds;
use crate::published::StatusSnapshot;
use crate::seal::doubt::SharedDoubt;

/// Time between two signals to a walsender that is still listed. Commits wait meanwhile.
const SIGNAL_INTERVAL: Duration = Duration::from_millis(10);

/// Maximum time for a walsender to exit, which normally takes milliseconds. The next observation tries again.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum time for a query.
pub(crate) const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// The agent's record of its standbys. The REST API adds their pulses.
#[derive(Clone, Default)]
pub(crate) struct SharedStandbys {
    watch: watch::Sender<StandbyWatch>,
    pub(crate) doubt: SharedDoubt,
}

impl SharedStandbys {
    /// Records a pulse, if its sender is a member.
    pub(crate) fn record_pulse(&self, sender: &str, status: &StatusSnapshot) {
        self.doubt.record_contact(sender);
        let view = status.view.as_deref();
        if let Some(member) = view.and_then(|view| view.member(sender)) {
            self.watch
                .send_modify(|it| it.record_pulse(&member.name, &status.global, clock::now()));
        }
    }

    /// Waits until an observation is due. Each pulse sets the timer again, so that an idle agent does not wake up for it.
    async fn wait_until_due(&self) {
        let mut changes = self.watch.subscribe();
        loop {
            let due = changes.borrow_and_update().next_observation();
            let time = due.since(clock::now());
            if time.is_zero() {
                return;
            }
            let _ = timeout(time, changes.changed()).await;
        }
    }
}

/// Runs beside the HA loop. Without a [`watched_cluster`], it waits for `needed`.
pub(crate) async fn watch(
    server: Server,
    peers: HttpClient,
    shared: SharedStandbys,
    published: watch::Receiver<Arc<StatusSnapshot>>,
    needed: Arc<Notify>,
    events: mpsc::UnboundedSender<Event>,
) {
    let standbys = &shared.watch;
    loop {
        shared.wait_until_due().await;
        let status = Arc::clone(&published.borrow());
        let Some(cluster) = watched_cluster(&status) else {
            needed.notified().await;
            standbys.send_modify(|it| it.reset(clock::now()));
            continue;
        };
        let deadline = Instant::now() + QUERY_TIMEOUT;
        let Ok(connections) = server.standby_connections(deadline).await else {
            standbys.send_modify(|it| it.record_failure(clock::now()));
            continue;
        };
        let (mut has_ended, now) = (false, clock::now());
        standbys.send_modify(|it| has_ended = it.record(connections, now));
        let silent = standbys.borrow().silent(cluster, &status.global, now);
        let ends = silent
            .iter()
            .map(|it| end_unless_reachable(&server, &peers, it));
        let ended = join_all(ends).await;
        has_ended |= ended.contains(&true);
        let held_up_commits = (silent.iter().zip(ended))
            .any(|(it, is_ended)| is_ended && it.connection.holds_up_commits);
        if has_ended
            && events
                .send(Event::StandbyDisconnected { held_up_commits })
                .is_err()
        {
            return;
        }
    }
}

/// Returns false if the standby has used its last chance, and so keeps its connection.
async fn end_unless_reachable(
    server: &Server,
    peers: &HttpClient,
    standby: &SilentStandby,
) -> bool {
    if let Some(time) = standby.last_chance {
        let deadline = Instant::now() + time;
        let url = standby.member.data.api_url.as_deref();
        if responds(peers, url, deadline).await && !server.is_cut_off(&standby.connection).await {
            return false;
        }
        sleep_until(deadline).await;
    }
    let name = &standby.member.name;
    if standby.connection.holds_up_commits {
        tracing::warn!(
            "no confirmation from synchronous standby {name} for {:.1} s: ending its connection, so that commits need not wait for it",
            clock::now().since(standby.since).as_secs_f64()
        );
    } else {
        tracing::info!(
            "standby {name} is silent too: ending its connection, so that it does not become synchronous"
        );
    }
    if let Err(error) = end(server, &standby.connection).await {
        tracing::warn!("cannot end the connection to {name}: {error}");
    }
    true
}

/// Ends a connection, and waits until PostgreSQL no longer lists it: only then does the HA logic see the change.
async fn end(server: &Server, connection: &StandbyConnection) -> Result<(), String> {
    let deadline = Instant::now() + EXIT_TIMEOUT;
    while Instant::now() < deadline {
        let signal = server.end_standby_connection(connection, clock::within(QUERY_TIMEOUT));
        if !signal.await.map_err(|error| error.to_string())? {
            return Ok(());
        }
        sleep(SIGNAL_INTERVAL).await;
    }
    Err(format!(
        "its walsender (process {}) does not react to signals. Check whether it waits for a disk",
        connection.pid
    ))
}

/// Returns the cluster if this member is a primary that must watch its synchronous standbys.
pub(crate) fn watched_cluster(status: &StatusSnapshot) -> Option<&Cluster> {
    let cluster = status.view(Instant::now())?;
    let serves_until_stop = status.state == State::Stopping
        && (status.observation.wal.as_ref()).is_some_and(WalStatus::is_primary);
    let is_needed = status.holds_lock(Instant::now())
        && (status.state == State::Running || serves_until_stop)
        && status.global.synchronous_mode != SynchronousMode::Off
        && !status.global.standby_silence_timeout.is_zero()
        && StandbyWatch::is_needed(cluster, &status.observation);
    is_needed.then_some(cluster)
}
