//! The body of `POST /failsafe`, and the client that sends it.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use primacy_ha::{FailsafeLeader, FailsafeReply};
use primacy_model::{Lsn, MemberName};
use primacy_net::{Bytes, HttpAnswer, HttpClient};
use serde_json::{Map, Value, json};
use tokio::time::Instant;

use crate::peers::route;

/// Maximum time for each of the two attempts.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// The exact response body of a failsafe promise.
pub(crate) const ACCEPTED: &str = "Accepted";
/// The header with the accepting member's WAL position, as a decimal number.
pub(crate) const LSN: &str = "lsn";

/// The body. Patroni reads the first four fields and ignores the last.
pub(crate) fn body(leader: &FailsafeLeader) -> Value {
    let mut body = json!({
        "name": leader.name,
        "conn_url": leader.conn_url,
        "api_url": leader.api_url,
    });
    if let Some(slots) = &leader.slots {
        let slots = slots
            .iter()
            .map(|(name, position)| (name.clone(), json!(position.0)));
        body["slots"] = Value::Object(slots.collect());
    }
    if let Some(ttl) = leader.ttl {
        body["ttl"] = json!(ttl.as_secs());
    }
    if leader.is_bridging {
        body["bridge"] = json!(true);
    }
    body
}

/// Parses the body. Returns `None` if a required field is missing.
pub(crate) fn leader(body: &Map<String, Value>) -> Option<FailsafeLeader> {
    let text = |key: &str| body.get(key).and_then(Value::as_str);
    let slots = body.get("slots").and_then(Value::as_object).map(|slots| {
        slots
            .iter()
            .filter_map(|(name, position)| Some((name.clone(), Lsn(position.as_u64()?))))
            .collect()
    });
    Some(FailsafeLeader {
        name: text("name")?.into(),
        conn_url: text("conn_url")?.to_owned(),
        api_url: text("api_url")?.to_owned(),
        slots,
        ttl: body
            .get("ttl")
            .and_then(Value::as_u64)
            .map(Duration::from_secs),
        is_bridging: body.get("bridge") == Some(&json!(true)),
    })
}

/// Asks all members at once, each by its `api_url`, until `deadline`. Each attempt has its own client.
pub(crate) async fn ask(
    clients: &[HttpClient; 2],
    members: BTreeMap<MemberName, String>,
    leader: &FailsafeLeader,
    deadline: Instant,
) -> BTreeMap<MemberName, FailsafeReply> {
    let body = Bytes::from(body(leader).to_string());
    join_all(members.into_iter().map(|(name, api_url)| {
        let body = body.clone();
        async move {
            let reply = ask_one(clients, &name, &api_url, body, deadline).await;
            (name, reply)
        }
    }))
    .await
    .into_iter()
    .collect()
}

async fn ask_one(
    clients: &[HttpClient; 2],
    name: &str,
    api_url: &str,
    body: Bytes,
    deadline: Instant,
) -> FailsafeReply {
    let Some(url) = route(api_url, "failsafe") else {
        return FailsafeReply::Silent(format!("its api_url {api_url:?} is no URL"));
    };

    let mut last = None;
    for client in clients {
        let by = deadline.min(Instant::now() + ATTEMPT_TIMEOUT);
        match client.post(&url, body.clone(), by).await {
            Ok(answer) => {
                let reply = read(&answer);
                let text = match &reply {
                    FailsafeReply::Accepted(Some(position)) => format!("{ACCEPTED} at {position}"),
                    FailsafeReply::Accepted(None) => ACCEPTED.into(),
                    FailsafeReply::Refused(text) | FailsafeReply::Silent(text) => text.clone(),
                };
                tracing::info!("Got response from {name} {url}: {text}");
                return reply;
            }
            Err(error) => {
                tracing::warn!("Request failed to {name}: POST {url} ({error})");
                last = Some(error.to_string());
            }
        }
        if Instant::now() >= deadline {
            break;
        }
    }
    FailsafeReply::Silent(last.unwrap_or_default())
}

fn read(answer: &HttpAnswer) -> FailsafeReply {
    let text = String::from_utf8_lossy(&answer.body);
    if answer.status.as_u16() != 200 || text != ACCEPTED {
        let text = text.lines().next().unwrap_or_default();
        let advice = match text {
            "Access is denied" => {
                " (add the address from which this member connects to restapi.allowlist there)"
            }
            _ => "",
        };
        return FailsafeReply::Refused(format!("{} {text:.100}{advice}", answer.status.as_u16()));
    }
    let position = answer
        .headers
        .get(LSN)
        .and_then(|value| value.to_str().ok()?.parse().ok())
        .map(Lsn);
    FailsafeReply::Accepted(position)
}

#[cfg(test)]
mod tests {
    use primacy_net::StatusCode;

    use super::*;

    /// A response from another service at the same address is not a promise.
    #[test]
    fn only_the_word_itself_is_an_acceptance() {
        let read = |status, body: &str, lsn: Option<&str>| {
            let lsn = lsn.map(|lsn| (LSN.parse().unwrap(), lsn.parse().unwrap()));
            read(&HttpAnswer {
                status: StatusCode::from_u16(status).unwrap(),
                headers: lsn.into_iter().collect(),
                body: Bytes::from(body.to_owned()),
            })
        };
        let accepted = |lsn: Option<u64>| FailsafeReply::Accepted(lsn.map(Lsn));
        assert_eq!(read(200, "Accepted", None), accepted(None));
        assert_eq!(read(200, "Accepted", Some("77")), accepted(Some(77)));
        assert_eq!(read(200, "Accepted", Some("0/4D")), accepted(None));
        for (status, body) in [
            (200, ""),
            (200, "OK"),
            (200, "accepted"),
            (200, "Accepted\n"),
            (202, "Accepted"),
            (500, "Accepted"),
            (500, "Running as a leader"),
        ] {
            let refused = FailsafeReply::Refused(format!("{status} {}", body.trim_end()));
            assert_eq!(read(status, body, Some("77")), refused);
        }
    }

    #[test]
    fn the_body_is_the_documented_one_and_its_own_inverse() {
        let mut asking = FailsafeLeader {
            name: "pg0".into(),
            conn_url: "postgres://10.0.0.11:5432/postgres".into(),
            api_url: "http://10.0.0.11:8008/patroni".into(),
            slots: Some([("pg1".to_owned(), Lsn(7))].into()),
            ttl: None,
            is_bridging: false,
        };
        assert_eq!(
            body(&asking),
            json!({"name": "pg0", "conn_url": "postgres://10.0.0.11:5432/postgres",
                   "api_url": "http://10.0.0.11:8008/patroni", "slots": {"pg1": 7}})
        );
        assert_eq!(
            leader(body(&asking).as_object().unwrap()),
            Some(asking.clone())
        );
        asking.slots = None;
        asking.is_bridging = true;
        asking.ttl = Some(Duration::from_secs(30));
        assert_eq!(leader(body(&asking).as_object().unwrap()), Some(asking));
        assert_eq!(leader(json!({"name": "pg0"}).as_object().unwrap()), None);
    }
}
