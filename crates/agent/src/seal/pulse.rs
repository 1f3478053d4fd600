//! Looks for signs of life of the leader (`crates/ha/src/seal`).
//!
//! Every member except the leader sends a pulse to the leader's agent four times per `primary_silence_timeout`. The pulse also shows the
//! leader that its sender is alive (`silent_standbys.rs`). Nothing but a silent host may look like one:
//!
//! - Pulses keep their connection, and never wait for DNS.
//! - A pulse does not wait for the one before, so a slow link only delays the responses.
//! - The agent may be down while its PostgreSQL works. If responses are overdue, the member checks whether WAL still arrives, and
//!   whether that PostgreSQL accepts connections.

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use parking_lot::{Mutex, MutexGuard};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use primacy_config::SynchronousMode;
use primacy_ha::{Contact, Event, SilenceTimeout};
use primacy_model::{Cluster, Member, MemberName};
use primacy_net::{HttpClient, HttpError, Uri, known_addresses, resolve_ahead};
use primacy_postgres::{Server, responds_to_connections};
use serde_json::{Value, json};
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::{Instant, sleep_until};

use crate::clock;
use crate::peers::route;
use crate::published::StatusSnapshot;

/// Time between two lookups of a leader that does not respond. It may have a new address.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(5);

/// The agent's record of the leader's signs of life.
#[derive(Clone, Default)]
pub(crate) struct SharedContact(Arc<Mutex<Contact>>);

impl SharedContact {
    fn lock(&self) -> MutexGuard<'_, Contact> {
        self.0.lock()
    }

    /// Returns the body of `GET /pulse`.
    pub(crate) fn document(&self, published: &StatusSnapshot) -> Value {
        let view = published.view(Instant::now());
        let silence = match leader(published) {
            Some((_, leader)) => self.lock().silence(&leader.name, clock::now()),
            None => Some(Duration::ZERO),
        };
        let wal = published.observation.wal.as_ref();
        json!({
            "name": published.name,
            // A member that cannot send pulses neither confirms nor contradicts a silence.
            "leader": view.and_then(|view| view.leader_name()).filter(|_| silence.is_some()),
            "sync": view.and_then(|view| view.sync.version).map(|version| version.0),
            "timeline": wal.and_then(|wal| wal.timeline),
            "renewed": published.is_lease_renewed,
            "silence": u64::try_from(silence.unwrap_or_default().as_millis()).unwrap_or(u64::MAX),
        })
    }
}

/// Runs beside the HA loop and reports when the leader is silent. Without a [`leader`], it waits for `needed`.
pub(crate) async fn watch(
    server: Server,
    client: HttpClient,
    contact: SharedContact,
    published: watch::Receiver<Arc<StatusSnapshot>>,
    needed: Arc<Notify>,
    events: mpsc::UnboundedSender<Event>,
) {
    let mut lookup_due = Instant::now();
    while !events.is_closed() {
        let status = Arc::clone(&published.borrow());
        let Some((cluster, leader)) = leader(&status) else {
            report(&contact, &events, Contact::suspend);
            needed.notified().await;
            continue;
        };
        let timeout = SilenceTimeout::of(&status.global, cluster, Timestamp::now());
        let interval = Contact::interval(timeout.setting);
        let (began, sent) = (Instant::now(), clock::now());
        let url = pulse_url(&status.name, leader);
        let is_overdue = contact.lock().is_overdue(&timeout, sent);
        if (is_overdue || url.is_none()) && began >= lookup_due {
            lookup_due = began + LOOKUP_INTERVAL;
            let urls = [&leader.data.api_url, &leader.data.conn_url];
            urls.into_iter()
                .flatten()
                .for_each(|url| resolve_ahead(url));
        }
        let Some(url) = url else {
            // A name that was never resolved says nothing about the leader.
            report(&contact, &events, Contact::suspend);
            sleep_until(began + interval).await;
            continue;
        };
        let responded = {
            let (contact, events, name) = (contact.clone(), events.clone(), leader.name.clone());
            move |is_renewed: bool| {
                report(&contact, &events, |contact| {
                    if is_renewed {
                        contact.record_renewal(&name);
                    }
                    contact.record_response(&name, sent, clock::now());
                    contact.end_of_silence(&timeout, clock::now())
                });
            }
        };
        let deadline = began + 2 * timeout.setting;
        if is_overdue && let Some(address) = leader.data.connection() {
            let responded = responded.clone();
            tokio::spawn(async move {
                if responds_to_connections(&address.host, address.port, deadline).await {
                    responded(false);
                }
            });
        }
        let client = client.clone();
        tokio::spawn(async move {
            if let Some(is_renewed) = ask_agent(&client, &url, deadline).await {
                responded(is_renewed);
            }
        });
        if is_overdue
            && let Some(address) = leader.data.connection()
            && let Some(age) = server.last_message_age(&address, began + interval).await
        {
            contact.lock().record_wal(&leader.name, clock::now() - age);
        }
        report(&contact, &events, |contact| {
            contact.check(&leader.name, &timeout, clock::now())
        });
        sleep_until(began + interval).await;
    }
}

/// Changes the record and sends the result under one lock, so that the machine gets the events in their order.
fn report(
    contact: &SharedContact,
    events: &mpsc::UnboundedSender<Event>,
    change: impl FnOnce(&mut Contact) -> Option<Event>,
) {
    let mut contact = contact.lock();
    if let Some(event) = change(&mut contact) {
        let _ = events.send(event);
    }
}

/// Returns the leader if this member may have to replace it.
pub(crate) fn leader(status: &StatusSnapshot) -> Option<(&Cluster, &Member)> {
    let view = status.view.as_deref()?;
    let leader = view.leader_member()?;
    let is_needed = status.global.synchronous_mode != SynchronousMode::Off
        && !status.global.primary_silence_timeout.is_zero()
        && !status.global.pause
        && leader.name != status.name
        && leader.data.seals;
    is_needed.then_some((view, leader))
}

/// Returns where to send the pulse, if the address of that host is known.
fn pulse_url(me: &MemberName, leader: &Member) -> Option<String> {
    let me = utf8_percent_encode(me.as_str(), NON_ALPHANUMERIC);
    let url = route(leader.data.api_url.as_deref()?, &format!("pulse?from={me}"))?;
    let is_known = !known_addresses(url.parse::<Uri>().ok()?.host()?, 0).is_empty();
    is_known.then_some(url)
}

/// Returns whether the leader's lease is renewed, or `None` without a response.
///
/// An error of TLS counts, because the certificates may have changed. A proxy's report that it cannot reach the agent does not.
async fn ask_agent(client: &HttpClient, url: &str, deadline: Instant) -> Option<bool> {
    match client.get(url, deadline).await {
        Ok(response) => (!(502..=504).contains(&response.status.as_u16()))
            .then(|| response.json()["renewed"] == true),
        Err(error) => matches!(error, HttpError::Tls { .. }).then_some(false),
    }
}
