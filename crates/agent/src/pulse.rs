//! Messages between the members about a silent leader (`crates/ha/src/seal`).
//!
//! Every member except the leader exchanges a message with the leader's agent four times per `primary_silence_timeout`. The
//! agent may be down while its PostgreSQL works. So PostgreSQL is asked as well once the agent has not responded for half of
//! the timeout. The message also shows the leader that its sender is alive (`silent_standbys.rs`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::{Mutex, MutexGuard};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use primacy_config::SynchronousMode;
use primacy_ha::{Contact, Event, Pulse, SealReport, SealRequest};
use primacy_model::{Lsn, Member, MemberName, Timeline, Version};
use primacy_net::{Bytes, HttpClient};
use primacy_postgres::responds_to_connections;
use serde_json::{Map, Value, json};
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::{Instant, sleep_until};

use crate::clock;
use crate::peers::{responds, route};
use crate::published::StatusSnapshot;

/// Maximum time for the other members to respond. A sealed member has ended its stream by then.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(300);

/// The agent's record of the leader's responses.
#[derive(Clone, Default)]
pub(crate) struct SharedContact(Arc<Mutex<Contact>>);

impl SharedContact {
    fn lock(&self) -> MutexGuard<'_, Contact> {
        self.0.lock()
    }

    /// Returns the body of `GET /pulse`.
    pub(crate) fn document(&self, published: &StatusSnapshot) -> Value {
        let view = published.view(Instant::now());
        let leader = view.and_then(|view| view.leader_name());
        let silence = match leader == Some(&published.name) {
            true => Duration::ZERO,
            false => self.lock().silence(clock::now()),
        };
        let wal = published.observation.wal.as_ref();
        json!({
            "name": published.name,
            "leader": leader,
            "sync": view.and_then(|view| view.sync.version).map(|version| version.0),
            "timeline": wal.and_then(|wal| wal.timeline),
            "silence": u64::try_from(silence.as_millis()).unwrap_or(u64::MAX),
        })
    }
}

/// Runs beside the HA loop and reports when the leader does not respond. Without a [`leader`], it waits for `needed`.
pub(crate) async fn watch(
    peers: HttpClient,
    contact: SharedContact,
    published: watch::Receiver<Arc<StatusSnapshot>>,
    needed: Arc<Notify>,
    events: mpsc::UnboundedSender<Event>,
) {
    loop {
        let status = Arc::clone(&published.borrow());
        let timeout = status.global.primary_silence_timeout;
        let Some(leader) = leader(&status) else {
            let change = contact.lock().suspend();
            if change.is_some_and(|event| events.send(event).is_err()) {
                return;
            }
            needed.notified().await;
            continue;
        };
        let interval = Contact::interval(timeout);
        let (began, sent) = (Instant::now(), clock::now());
        let deadline = began + interval;
        let is_silent = contact.lock().silence(sent) >= timeout / 2;
        let responds = match is_silent {
            false => agent_responds(&peers, &status.name, leader, deadline).await,
            true => {
                let (agent, server) = tokio::join!(
                    agent_responds(&peers, &status.name, leader, deadline),
                    server_responds(leader, deadline)
                );
                agent || server
            }
        };
        let change = contact.lock().record(
            Some(&leader.name),
            responds.then_some(sent),
            timeout,
            status.global.ttl,
            clock::now(),
        );
        if let Some(event) = change
            && events.send(event).is_err()
        {
            return;
        }
        sleep_until(deadline).await;
    }
}

/// Returns the leader if this member may have to replace it.
pub(crate) fn leader(status: &StatusSnapshot) -> Option<&Member> {
    let view = status.view.as_deref()?;
    let leader = view.leader_member()?;
    let is_needed = status.global.synchronous_mode != SynchronousMode::Off
        && !status.global.primary_silence_timeout.is_zero()
        && !status.global.pause
        && leader.name != status.name
        && leader.data.seals;
    is_needed.then_some(leader)
}

async fn agent_responds(
    peers: &HttpClient,
    me: &MemberName,
    leader: &Member,
    deadline: Instant,
) -> bool {
    let me = utf8_percent_encode(me.as_str(), NON_ALPHANUMERIC);
    let url = leader.data.api_url.as_deref();
    let url = url.and_then(|url| route(url, &format!("pulse?from={me}")));
    responds(peers, url.as_deref(), deadline).await
}

async fn server_responds(leader: &Member, deadline: Instant) -> bool {
    let Some(address) = leader.data.connection() else {
        return false;
    };
    responds_to_connections(&address.host, address.port, deadline).await
}

/// Asks the members how they see the leader.
pub(crate) async fn ask_pulses(
    peers: &HttpClient,
    members: BTreeMap<MemberName, String>,
) -> BTreeMap<MemberName, Option<Pulse>> {
    let deadline = Instant::now() + RESPONSE_TIMEOUT;
    let pulses = members.into_iter().map(|(name, api_url)| async move {
        let ask = async {
            let url = route(&api_url, "pulse")?;
            read_pulse(&peers.get(&url, deadline).await.ok()?.body)
        };
        (name, ask.await)
    });
    join_all(pulses).await.into_iter().collect()
}

fn read_pulse(body: &[u8]) -> Option<Pulse> {
    let value: Value = serde_json::from_slice(body).ok()?;
    Some(Pulse {
        leader: value.get("leader")?.as_str().map(Into::into),
        silence: Duration::from_millis(value.get("silence")?.as_u64()?),
    })
}

/// Asks the synchronous standbys to refuse the leader's WAL.
pub(crate) async fn ask_seals(
    peers: &HttpClient,
    members: BTreeMap<MemberName, String>,
    request: &SealRequest,
) -> BTreeMap<MemberName, Result<SealReport, String>> {
    let deadline = Instant::now() + RESPONSE_TIMEOUT;
    let body = json!({"leader": request.leader, "sync": request.version.0}).to_string();
    let body = Bytes::from(body);
    let seals = members.into_iter().map(|(name, api_url)| {
        let body = body.clone();
        async move { (name, ask_seal(peers, &api_url, body, deadline).await) }
    });
    join_all(seals).await.into_iter().collect()
}

async fn ask_seal(
    peers: &HttpClient,
    api_url: &str,
    body: Bytes,
    deadline: Instant,
) -> Result<SealReport, String> {
    let url = route(api_url, "seal").ok_or("its api_url is invalid")?;
    let response = peers.post(&url, body, deadline).await;
    let response = response.map_err(|error| error.to_string())?;
    let text = || String::from_utf8_lossy(&response.body).into_owned();
    if response.status.as_u16() != 200 {
        return Err(text());
    }
    read_report(&response.body).ok_or_else(text)
}

/// Reads the body of `POST /seal`.
pub(crate) fn read_request(body: &Map<String, Value>) -> Option<SealRequest> {
    Some(SealRequest {
        leader: body.get("leader")?.as_str()?.into(),
        version: Version(body.get("sync")?.as_u64()?),
    })
}

/// Returns the response to `POST /seal`.
pub(crate) fn report_document(report: &SealReport) -> Value {
    json!({
        "sync": report.version.0,
        "timeline": report.timeline,
        "flushed": report.flushed.0,
        "followed": report.followed,
        "eligible": report.is_eligible,
    })
}

fn read_report(body: &[u8]) -> Option<SealReport> {
    let value: Value = serde_json::from_slice(body).ok()?;
    Some(SealReport {
        version: Version(value.get("sync")?.as_u64()?),
        timeline: value.get("timeline")?.as_u64().and_then(Timeline::known),
        flushed: Lsn(value.get("flushed")?.as_u64()?),
        followed: value.get("followed")?.as_str().map(Into::into),
        is_eligible: value.get("eligible")?.as_bool()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_is_read_as_it_was_written() {
        let report = SealReport {
            version: Version(u64::MAX),
            timeline: Timeline::known(7),
            flushed: Lsn(0x0300_0060),
            followed: Some("pg1".into()),
            is_eligible: true,
        };
        let text = report_document(&report).to_string();
        assert_eq!(read_report(text.as_bytes()), Some(report));
        assert_eq!(read_report(b"{}"), None);
    }
}
