//! Asks a member about servers in another cluster. Only the members have the replication password and the network path.

use std::time::Duration;

use primacy_client::Remote;
use primacy_config::StandbyCluster;
use primacy_model::api::{CheckBody, UpstreamAddress, UpstreamResult, UpstreamResults, lenient};
use primacy_model::{Member, readable_size};
use primacy_net::Method;
use serde_json::{Value, json};

use super::snapshot::{Status, running_status};

/// Maximum time for the response. The member gives up a login after three seconds.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Lets `member` log in at each host and port. Returns `None` if its agent has no such test.
pub(super) async fn test(
    remote: &Remote,
    member: &Member,
    addresses: &[(String, u16)],
) -> Result<Option<Vec<UpstreamResult>>, String> {
    let address = |(host, port)| UpstreamAddress { host, port };
    let upstreams = addresses.iter().cloned().map(address).collect();
    let body = json!(CheckBody::Upstreams { upstreams });
    let members = &remote.members;
    let request = members.call(member, Method::POST, "check", Some(&body), RESPONSE_TIMEOUT);
    let answer = request.await?;
    let document: Value = serde_json::from_str(&answer.body).unwrap_or_default();
    match answer.status {
        200 | 501 => Ok(lenient::<UpstreamResults>(&document).upstreams),
        status => Err(format!("status code {status}")),
    }
}

pub(crate) struct PromotionRisk {
    pub(crate) warning: Option<String>,
    pub(crate) is_upstream_writable: bool,
}

/// Returns the risk of promoting this standby leader now.
pub(crate) async fn promotion_risk(
    remote: &Remote,
    leader: &Member,
    section: &StandbyCluster,
) -> PromotionRisk {
    let addresses = addresses(section);
    let (upstreams, status) = tokio::join!(
        test(remote, leader, &addresses),
        running_status(remote, leader)
    );
    let upstreams = upstreams.ok().flatten().unwrap_or_default();
    PromotionRisk {
        warning: status
            .ok()
            .and_then(|it| risk(&leader.name, &it, &upstreams)),
        is_upstream_writable: upstreams.iter().any(|it| it.accepts_writes == Some(true)),
    }
}

/// Returns whether the standby leader can log in to a writable upstream now.
pub(crate) async fn is_writable(
    remote: &Remote,
    leader: &Member,
    section: &StandbyCluster,
) -> bool {
    let upstreams = test(remote, leader, &addresses(section))
        .await
        .ok()
        .flatten();
    upstreams
        .iter()
        .flatten()
        .any(|it| it.accepts_writes == Some(true))
}

/// Pairs hosts and ports as libpq does.
fn addresses(section: &StandbyCluster) -> Vec<(String, u16)> {
    if section.host.is_none() && section.port.is_none() {
        return Vec::new();
    }
    let hosts = section.host.as_deref().unwrap_or("localhost").split(',');
    let ports = section.port.as_deref().unwrap_or("5432").split(',');
    let pairs = hosts.zip(ports.cycle());
    let parse = |(host, port): (&str, &str)| Some((host.trim().into(), port.trim().parse().ok()?));
    pairs.filter_map(parse).collect()
}

fn risk(name: &str, status: &Status, upstreams: &[UpstreamResult]) -> Option<String> {
    const REMEDY: &str = "Use `primacy switchover-site`, or run `demote-cluster` there first";
    let reached = upstreams.iter().filter(|it| it.error.is_none());
    let Some(upstream) = reached.max_by_key(|it| (it.accepts_writes == Some(true), it.location))
    else {
        return Some(match status.streams {
            // A receiver keeps its state for a minute after the loss of its upstream.
            true if !upstreams.is_empty() => format!(
                "{name} cannot log in to the other site: commits that it has not received are lost. Make sure that the other site \
                 accepts no writes"
            ),
            true => format!(
                "{name} streams from the other site. If that accepts writes, both sites will. {REMEDY}"
            ),
            false => format!(
                "{name} does not stream from the other site: commits that it has not received are lost. Make sure that the other \
                 site accepts no writes"
            ),
        });
    };
    let (address, missing) = (
        &upstream.address,
        status
            .position
            .behind(upstream.location.unwrap_or_default()),
    );
    if upstream.accepts_writes == Some(true) {
        Some(format!(
            "the upstream {address} still accepts writes: after the promotion, both sites will. {REMEDY}. Between linked sites, \
             this promotion counts as a test: if the other site is lost afterwards, repeat `promote-cluster` to replace it"
        ))
    } else if missing > 0 {
        Some(format!(
            "{name} lacks {} of the WAL of its upstream {address}: the commits in it are lost. Repair the replication, or promote \
             the other site instead",
            readable_size(missing)
        ))
    } else {
        status.streams.then(|| {
            format!(
                "the upstream {address} is a standby, and {name} has all its WAL. If it follows a primary, run `demote-cluster` \
                 there first"
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::super::snapshot::tests::assert_obstacle;
    use super::*;
    use primacy_model::Lsn;
    use serde::Deserialize;

    #[test]
    fn risks_of_a_promotion() {
        let standby = |location: u64| json!({"address": "a:1", "location": location});
        let primary = json!({"address": "b:1", "location": 100, "accepts_writes": true});
        let down = json!({"address": "c:1", "error": "refused"});
        for (streams, upstreams, expected) in [
            (
                true,
                json!([down, standby(200), primary]),
                "b:1 still accepts writes",
            ),
            (false, json!([primary]), "b:1 still accepts writes"),
            (false, json!([standby(100), standby(200)]), "w1 lacks 100 "),
            (true, json!([standby(100)]), "a:1 is a standby"),
            (false, json!([down, standby(100)]), ""),
            (false, json!([down]), "does not stream"),
            (false, json!([]), "does not stream"),
            (true, json!([down]), "cannot log in"),
            (true, json!([]), "If that accepts writes"),
        ] {
            let status = Status {
                streams,
                position: Lsn(100),
                ..Status::default()
            };
            let risk = risk("w1", &status, &Vec::deserialize(upstreams).unwrap());
            assert_obstacle(risk.map_or(Ok(()), Err), expected);
        }
    }
}
