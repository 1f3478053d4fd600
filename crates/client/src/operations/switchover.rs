//! Asks a member to change the leader.

use std::time::Duration;

use primacy_model::{Cluster, Member};
use primacy_net::Method;
use serde_json::{Map, Value, json};

use super::{Outcome, Status};
use crate::http::REQUEST_TIMEOUT;
use crate::members::leader;
use crate::{Remote, global_config};

/// A planned or a forced change of leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Switchover,
    Failover,
}

/// The operator's choices.
pub struct Plan {
    pub kind: Kind,
    pub leader: Option<Member>,
    pub candidate: Option<Member>,
    /// The site of the next leader, if there is no candidate.
    pub site: Option<String>,
    /// ISO 8601.
    pub scheduled_at: Option<String>,
}

impl Kind {
    pub fn verb(self) -> &'static str {
        match self {
            Kind::Switchover => "switchover",
            Kind::Failover => "failover",
        }
    }
}

/// Returns the maximum time for a request. The member itself waits for the outcome: twice the longer of ten seconds and `loop_wait`.
pub fn request_timeout(cluster: &Cluster) -> Duration {
    let global = global_config(cluster);
    global.loop_wait.max(Duration::from_secs(10)) * 2
        + primacy_ha::bridge_delay(cluster)
        + primacy_ha::Drain::longest(global.drain_timeout)
        + REQUEST_TIMEOUT
}

/// Sends the request to the leader, or else to the candidate. Falls back to `/failover` for old Patroni versions.
pub async fn request(remote: &Remote, cluster: &Cluster, plan: &Plan) -> Outcome {
    let name = |member: &Option<Member>| {
        member
            .as_ref()
            .map_or(Value::Null, |member| json!(member.name))
    };
    let mut body = Map::new();
    body.insert("candidate".into(), name(&plan.candidate));
    if plan.kind == Kind::Switchover {
        body.insert("leader".into(), name(&plan.leader));
    }
    if let Some(site) = &plan.site {
        body.insert("site".into(), json!(site));
    }
    if let Some(at) = &plan.scheduled_at {
        body.insert("scheduled_at".into(), json!(at));
    }
    let body = Value::Object(body);
    let Some(asked) = plan.leader.as_ref().or(plan.candidate.as_ref()) else {
        return Outcome::new(Status::Refused, "the cluster has no leader");
    };
    let timeout = request_timeout(cluster);
    let post = |endpoint| {
        remote
            .members
            .send(asked, Method::POST, endpoint, Some(&body), timeout)
    };
    let answer = Outcome::of(post(plan.kind.verb()).await);
    if answer.code == Some(501)
        && answer
            .text
            .contains("Server does not support this operation")
    {
        return Outcome::of(post("failover").await);
    }
    answer
}

/// Switches over now. The leader refuses if it is not that of `cluster`.
pub async fn switch_to(remote: &Remote, cluster: &Cluster, candidate: Member) -> Outcome {
    let plan = Plan {
        kind: Kind::Switchover,
        leader: leader(cluster),
        candidate: Some(candidate),
        site: None,
        scheduled_at: None,
    };
    request(remote, cluster, &plan).await
}

/// Returns the leader's confirmation, or why there is none.
pub fn confirmation(Outcome { status, text, .. }: Outcome) -> Result<String, String> {
    match status {
        Status::Done => Ok(text),
        Status::Refused => Err(format!("the switchover has failed: {text}")),
        _ => Err(format!("the result of the switchover is unknown: {text}")),
    }
}
