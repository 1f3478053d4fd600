//! Finds out whether a leader without contact to its standbys still leads. [`Doubt`] decides when to ask, and what a response proves.
//!
//! The requests are sent beside the HA loop, so that a slow step or observation does not cause a doubt.

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use primacy_dcs::ClusterStore;
use primacy_ha::{Doubt, Event, Leadership, Machine, Moment, Pulse, StoreKey};
use primacy_model::{MemberName, StandbyConnection};
use primacy_net::HttpClient;
use primacy_postgres::Server;
use serde_json::Value;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use crate::clock;
use crate::peers::route;
use crate::published::StatusSnapshot;
use crate::seal::silent_standbys::QUERY_TIMEOUT;

/// Maximum time that a health check waits for the end of a new doubt. Load balancers give up after a second or more.
const CHECK_TIMEOUT: Duration = Duration::from_millis(500);

/// Time between two queries for confirmations. Several fit into half of `primary_silence_timeout`.
const CONFIRMATION_INTERVAL: Duration = Duration::from_millis(80);

/// The agent's [`Doubt`]. Health checks compare its deadline with the clock, so they fail also before a frozen agent has noticed anything.
#[derive(Clone, Default)]
pub(crate) struct SharedDoubt(watch::Sender<Doubt>);

impl SharedDoubt {
    /// Applies the state after a step of the machine. The snapshot must be published first, so that a lost lease is known before the
    /// doubt ends.
    pub(crate) fn follow(&self, machine: &Machine, name: &MemberName) {
        let now = clock::now();
        let state = Leadership {
            name,
            role: machine.memory().role,
            has_lease: machine.lease().is_held(now),
            view: machine.view().map(|(view, _)| view),
            written_sync: machine.written_sync(),
            global: machine.global(),
            silence_timeout: machine.silence_timeout(Timestamp::now()),
            promised_until: machine.failsafe_until(),
        };
        self.0.send_if_modified(|it| it.follow(&state, now));
    }

    pub(crate) fn record_contact(&self, sender: &str) {
        self.0
            .send_modify(|it| it.record_contact(sender, clock::now()));
    }

    pub(crate) fn is_doubted(&self) -> bool {
        self.0.borrow().is_doubted(clock::now())
    }

    /// Waits for the outcome of a new doubt, and returns whether it remains. So a short freeze fails no health check.
    pub(crate) async fn remains(&self) -> bool {
        if !self.is_doubted() {
            return false;
        }
        let mut changes = self.0.subscribe();
        let outcome = changes.wait_for(|it| it.has_released() || !it.is_doubted(clock::now()));
        let _ = timeout(CHECK_TIMEOUT, outcome).await;
        self.is_doubted()
    }
}

/// Sends the requests of a leader that lacks contact.
pub(crate) struct Verifier {
    pub(crate) doubt: SharedDoubt,
    pub(crate) store: ClusterStore,
    pub(crate) server: Server,
    pub(crate) peers: HttpClient,
    pub(crate) published: watch::Receiver<Arc<StatusSnapshot>>,
    pub(crate) events: mpsc::UnboundedSender<Event>,
}

impl Verifier {
    pub(crate) async fn run(self) {
        let this = Arc::new(self);
        let mut changes = this.doubt.0.subscribe();
        let mut read: Option<JoinHandle<()>> = None;
        loop {
            let (now, mut due) = (clock::now(), (None, None));
            this.doubt.0.send_if_modified(|it| {
                due = (it.ask(now), it.change(now));
                due.1.is_some()
            });
            if let Some(releases) = due.1 {
                let _ = this.events.send(Event::Doubted(releases));
            }
            if let Some((members, time)) = due.0 {
                // A store that is slow gets no further load.
                if read.as_ref().is_none_or(JoinHandle::is_finished) {
                    read = Some(tokio::spawn(Arc::clone(&this).read_store(now)));
                }
                let deadline = clock::within(time);
                for (name, api_url) in members {
                    tokio::spawn(Arc::clone(&this).ask_member(name, api_url, now, deadline));
                }
                tokio::spawn(Arc::clone(&this).watch_confirmations(deadline));
            }
            // Each pulse sets the timer again, so that an idle agent does not wake up for it.
            let wake = this.doubt.0.borrow().wake_at().map(clock::instant);
            tokio::select! {
                _ = changes.changed() => {}
                () = clock::until(wake) => {}
            }
        }
    }

    async fn read_store(self: Arc<Self>, sent: Moment) {
        let status = Arc::clone(&self.published.borrow());
        let deadline = clock::within(status.global.retry_timeout);
        // The HA loop reports a store that fails.
        let Ok(cluster) = self.store.read(deadline).await else {
            return;
        };
        if Doubt::has_successor(&status.name, &cluster) {
            let _ = self.events.send(Event::StoreChanged(StoreKey::Unknown));
        } else {
            self.doubt
                .0
                .send_modify(|it| it.record_read(sent, clock::now()));
        }
    }

    async fn ask_member(
        self: Arc<Self>,
        name: MemberName,
        api_url: String,
        sent: Moment,
        deadline: Instant,
    ) -> Option<()> {
        let response = self.peers.get(&route(&api_url, "pulse")?, deadline).await;
        let pulse = pulse_of_standby(&name, &response.ok()?.body)?;
        let me = self.published.borrow().name.clone();
        let record = |it: &mut Doubt| it.record_response(&me, name, &pulse, sent, clock::now());
        self.doubt.0.send_modify(record);
        Some(())
    }

    /// Records standbys that confirm new WAL although their agents are silent. Sends no query if a response has come first.
    async fn watch_confirmations(self: Arc<Self>, deadline: Instant) {
        let mut before: Vec<StandbyConnection> = Vec::new();
        loop {
            sleep(CONFIRMATION_INTERVAL).await;
            if !self.doubt.0.borrow().is_near(clock::now()) || Instant::now() >= deadline {
                return;
            }
            let limit = clock::within(QUERY_TIMEOUT);
            let Ok(connections) = self.server.standby_connections(limit).await else {
                return;
            };
            for new in &connections {
                if before
                    .iter()
                    .any(|old| old.pid == new.pid && old.flushed < new.flushed)
                {
                    self.doubt.record_contact(&new.application_name);
                }
            }
            // An idle primary would otherwise be suspended although its standbys reach it, and only that would make them replace it.
            if before.is_empty() && !connections.is_empty() {
                let _ = self.server.write_empty_commit(limit).await;
            }
            before = connections;
        }
    }
}

/// Reads the response to `GET /pulse`, unless it comes from another member or from a primary. Only a primary reports a timeline.
fn pulse_of_standby(name: &MemberName, body: &[u8]) -> Option<Pulse> {
    let value: Value = serde_json::from_slice(body).ok()?;
    let is_standby = value["name"] == name.as_str() && value["timeline"].is_null();
    crate::seal::requests::read_pulse(body).filter(|_| is_standby)
}
