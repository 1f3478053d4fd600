//! Asks a member to change the leader.

use std::pin::pin;
use std::time::Duration;

use jiff::Timestamp;
use primacy_ha::Rule;
use primacy_model::api::replies;
use primacy_model::{Cluster, FailoverRequest, Member, MemberName};
use primacy_net::Method;
use serde_json::{Map, Value, json};
use tokio::time::{Instant, sleep};

use super::{Outcome, Status};
use crate::http::REQUEST_TIMEOUT;
use crate::members::leader;
use crate::observe::journals::journal_of;
use crate::{Remote, Target, global_config};

/// Time between two reads of the store during a request. Most switchovers end before the first one.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Time between two lines about a wait.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum time for a response after the lock has moved. A leader that has handed it over responds at once.
const REPLACED_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time for a response while the leader reports that it waits for the candidate.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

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
    pub max_downtime: Option<Duration>,
}

impl Plan {
    /// Returns the plan to switch over now. The leader refuses if it is not that of `cluster`.
    pub fn switch_to(cluster: &Cluster, candidate: Member, max_downtime: Option<Duration>) -> Self {
        Plan {
            kind: Kind::Switchover,
            leader: leader(cluster),
            candidate: Some(candidate),
            site: None,
            scheduled_at: None,
            max_downtime,
        }
    }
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

/// Returns why a switchover would not begin, and the alternative, if the leader's server hangs.
pub fn hang_advice(cluster: &Cluster, candidate: Option<&MemberName>) -> Option<String> {
    let (leader, candidate) = (
        cluster.hung_leader()?,
        candidate.map_or("MEMBER", MemberName::as_str),
    );
    Some(format!(
        "PostgreSQL on {leader} does not respond, and a switchover waits for it. `primacy failover --candidate {candidate}` does not wait, \
         but loses any commit that the candidate lacks"
    ))
}

/// Requests the change, and reports why the leader waits. `cancel` withdraws a switchover until PostgreSQL gets its stop signal.
pub async fn request(
    remote: &Remote,
    target: &Target,
    cluster: &Cluster,
    plan: &Plan,
    mut progress: impl FnMut(&str),
    cancel: impl Future<Output = ()>,
) -> Outcome {
    let (timeout, mut last_wait) = (request_timeout(cluster), None);
    let leader = plan
        .leader
        .as_ref()
        .filter(|it| plan.kind == Kind::Switchover && it.data.awaits_candidates);
    let Some(leader) = leader else {
        return send(remote, plan, timeout).await;
    };
    let watch = async {
        let (mut cancel, mut is_cancelled) = (pin!(cancel), false);
        let (mut deadline, mut report_at) = (Instant::now() + timeout, Instant::now());
        let mut is_withdrawn = false;
        while Instant::now() < deadline {
            tokio::select! {
                () = sleep(POLL_INTERVAL) => {}
                () = cancel.as_mut(), if !is_cancelled => {
                    is_cancelled = true;
                    progress("Cancelling the switchover. It continues if the primary has already begun to stop.");
                }
            }
            let current = remote.read(target).await.ok();
            let is_cancellable = current
                .as_ref()
                .and_then(Cluster::cancellable_switchover)
                .is_some();
            if is_cancelled && is_cancellable && !is_withdrawn {
                // The response to the first request shows the result.
                let answer = remote
                    .request(leader, Method::DELETE, "switchover", None)
                    .await;
                is_withdrawn =
                    answer.is_ok_and(|it| it.status == 200 || it.body == FailoverRequest::TOO_LATE);
            }
            let holder = current.as_ref().and_then(Cluster::leader_name);
            let is_lost = current
                .as_ref()
                .is_some_and(|it| it.member(&leader.name).is_none());
            if let Some(new) =
                holder.filter(|it| (is_lost || last_wait.is_some()) && **it != leader.name)
            {
                sleep(REPLACED_TIMEOUT).await;
                let text = format!(
                    "{} has stopped responding, and {new} leads now",
                    leader.name
                );
                return Outcome::new(Status::Unknown, text);
            }
            let Some(wait) = current.as_ref().and_then(Cluster::switchover_wait) else {
                continue;
            };
            deadline = Instant::now() + timeout;
            if last_wait.replace(wait.clone()).is_none() {
                let group = target
                    .group
                    .map(|it| format!(" --group {it}"))
                    .unwrap_or_default();
                progress(&format!(
                    "{} remains the primary until the candidate is ready. To cancel: `primacy flush {}{group} switchover`",
                    leader.name, target.scope
                ));
            }
            if Instant::now() >= report_at {
                report_at = Instant::now() + REPORT_INTERVAL;
                progress(&crate::escape::line(&format!("waiting: {wait}")));
            }
        }
        Outcome::new(
            Status::Unknown,
            format!(
                "{} did not respond within {} s",
                leader.name,
                timeout.as_secs()
            ),
        )
    };
    let began = Timestamp::now();
    let mut outcome = tokio::select! {
        outcome = send(remote, plan, CATCH_UP_TIMEOUT) => outcome,
        outcome = watch => outcome,
    };
    if outcome.status == Status::Refused
        && outcome.code == Some(503)
        && let Some(reason) = refusal(remote, leader, began).await
    {
        outcome.text += &format!(": {}", crate::escape::line(&reason));
    } else if let Some(wait) = last_wait.filter(|_| outcome.status == Status::Refused) {
        outcome.text += &format!(
            ": it ended after a wait, whose last report was \"{wait}\". `primacy why` prints the reason"
        );
    } else if plan.max_downtime.is_some() && outcome.status == Status::Refused {
        outcome.text += ". `primacy why` prints the reason";
    }
    outcome
}

/// Returns why the leader has removed a request since then. Its response is Patroni's, which has no reason.
async fn refusal(remote: &Remote, leader: &Member, since: Timestamp) -> Option<String> {
    let journal = journal_of(remote, leader, None).await.ok()?;
    let since = since.checked_add(journal.ahead).ok()?;
    let mut recent = journal.records.iter().filter(|it| it.at >= since);
    let record = recent.find(|record| {
        record
            .reasons
            .iter()
            .any(|it| it.rule == Rule::SwitchoverInvalid.id())
    })?;
    let texts: Vec<&str> = record.reasons.iter().map(|it| it.text.as_str()).collect();
    Some(texts.join("; "))
}

/// Sends the request to the leader, or else to the candidate. Falls back to `/failover` for old Patroni versions.
async fn send(remote: &Remote, plan: &Plan, timeout: Duration) -> Outcome {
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
    if let Some(limit) = plan.max_downtime {
        body.insert("max_downtime".into(), json!(limit.as_secs_f64()));
    }
    let body = Value::Object(body);
    let Some(asked) = plan.leader.as_ref().or(plan.candidate.as_ref()) else {
        return Outcome::new(Status::Refused, "the cluster has no leader");
    };
    let post = |endpoint| {
        remote
            .members
            .send(asked, Method::POST, endpoint, Some(&body), timeout)
    };
    let answer = Outcome::of(post(plan.kind.verb()).await);
    if answer.code == Some(501) && answer.text.contains(replies::UNSUPPORTED) {
        return Outcome::of(post("failover").await);
    }
    answer
}

/// Returns the leader's confirmation that the lock has moved, or why there is none.
pub fn confirmation(Outcome { status, text, .. }: Outcome) -> Result<String, String> {
    match status {
        Status::Done | Status::Requested => Ok(text),
        Status::Refused => Err(format!("the switchover has failed: {text}")),
        Status::Unknown => Err(format!("the result of the switchover is unknown: {text}")),
    }
}
