//! Requests of a candidate to the other members: whether the leader is silent for them too, and to refuse its WAL.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use primacy_ha::{Pulse, SealReport, SealRequest};
use primacy_model::{Lsn, MemberName, Timeline, Version};
use primacy_net::{Bytes, HttpClient};
use serde_json::{Map, Value, json};
use tokio::time::Instant;

use crate::peers::route;

/// Maximum time for the other members to respond. A sealed member has ended its stream by then.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(300);

/// Asks the members how they see the leader.
pub(crate) async fn ask_pulses(
    peers: &HttpClient,
    members: BTreeMap<MemberName, String>,
) -> BTreeMap<MemberName, Option<Pulse>> {
    let (peers, deadline) = (&peers.urgent(), Instant::now() + RESPONSE_TIMEOUT);
    let pulses = members.into_iter().map(|(name, api_url)| async move {
        let ask = async {
            let url = route(&api_url, "pulse")?;
            read_pulse(&peers.get(&url, deadline).await.ok()?.body)
        };
        (name, ask.await)
    });
    join_all(pulses).await.into_iter().collect()
}

pub(crate) fn read_pulse(body: &[u8]) -> Option<Pulse> {
    let value: Value = serde_json::from_slice(body).ok()?;
    Some(Pulse {
        leader: value.get("leader")?.as_str().map(Into::into),
        silence: Duration::from_millis(value.get("silence")?.as_u64()?),
    })
}

/// Asks the members to refuse the leader's WAL.
pub(crate) async fn ask_seals(
    peers: &HttpClient,
    members: BTreeMap<MemberName, String>,
    request: &SealRequest,
) -> BTreeMap<MemberName, Result<SealReport, String>> {
    let (peers, deadline) = (&peers.urgent(), Instant::now() + RESPONSE_TIMEOUT);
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
