//! Polls the members' REST APIs, as a load balancer would, and the states of their processes.

use std::sync::Arc;
use std::time::Duration;

use primacy_model::api::StatusDocument;
use primacy_net::Method;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval};

use crate::cluster::Cluster;
use crate::process::ProcessState;

/// Time between checks of a member. It is short because it adds to every measured outage.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum time for a health check. A frozen agent accepts connections but never responds.
const CHECK_TIMEOUT: Duration = Duration::from_millis(500);
/// Number of consecutive failed checks that mark a server as down, like HAProxy's `fall`.
const FALL: u32 = 2;

/// One member as last seen.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct MemberStatus {
    pub(crate) name: String,
    pub(crate) agent: ProcessState,
    pub(crate) postmaster: ProcessState,
    /// True if one of the last [`FALL`] requests to `OPTIONS /primary` succeeded.
    pub(crate) primary: bool,
    /// The response to `GET /patroni`, if there was one.
    pub(crate) reported: Option<StatusDocument>,
}

/// Returns the role and state as `list` names them.
pub(crate) fn summary(status: &StatusDocument) -> Option<String> {
    let role = match status.sync_standby {
        true => "sync standby".into(),
        false => status.role.as_ref()?.to_string(),
    };
    Some(format!("{role}, {}", status.shown_state()?))
}

/// Polls all members until the returned set is dropped.
pub(crate) fn follow(cluster: &Arc<Cluster>) -> (watch::Receiver<Vec<MemberStatus>>, JoinSet<()>) {
    let unseen = |name: &str| MemberStatus {
        name: name.to_owned(),
        agent: ProcessState::Alive,
        postmaster: ProcessState::Dead,
        primary: false,
        reported: None,
    };
    let members = cluster.members();
    let (sender, receiver) =
        watch::channel(members.iter().map(|place| unseen(&place.name)).collect());
    let mut tasks = JoinSet::new();
    for member in 0..members.len() {
        tasks.spawn(follow_one(cluster.clone(), member, sender.clone()));
    }
    (receiver, tasks)
}

async fn follow_one(
    cluster: Arc<Cluster>,
    member: usize,
    sender: watch::Sender<Vec<MemberStatus>>,
) {
    let mut ticks = interval(CHECK_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut failures = FALL;
    loop {
        ticks.tick().await;
        let (check, document) = tokio::join!(
            cluster.ask(member, Method::OPTIONS, "/primary", CHECK_TIMEOUT),
            cluster.ask(member, Method::GET, "/patroni", CHECK_TIMEOUT),
        );
        failures = match check {
            Ok(answer) if answer.status.is_success() => 0,
            _ => failures.saturating_add(1),
        };
        let primary = failures < FALL;
        let reported = document
            .ok()
            .and_then(|answer| StatusDocument::parse(&answer.body));
        let status = MemberStatus {
            name: cluster.name(member).to_owned(),
            agent: cluster.agent_state(member),
            postmaster: cluster.postmaster_state(member),
            primary,
            reported,
        };
        sender.send_if_modified(|all| {
            if all[member] == status {
                return false;
            }
            for text in changes(&all[member], &status) {
                cluster.events.add(&status.name, text);
            }
            all[member] = status;
            true
        });
    }
}

/// Describes the changes that belong in the timeline.
fn changes(old: &MemberStatus, new: &MemberStatus) -> Vec<String> {
    let mut texts = Vec::new();
    if old.postmaster != new.postmaster {
        texts.push(
            match new.postmaster {
                ProcessState::Alive => "a postmaster runs",
                ProcessState::Frozen => "the postmaster is frozen",
                ProcessState::Dead => "no postmaster runs",
            }
            .to_owned(),
        );
    }
    if old.primary != new.primary {
        texts.push(
            match new.primary {
                true => "answers 200 to OPTIONS /primary",
                false => "no longer answers 200 to OPTIONS /primary",
            }
            .to_owned(),
        );
    }
    if let (Some(old), Some(new)) = (&old.reported, &new.reported)
        && summary(old) != summary(new)
    {
        texts.extend(summary(new));
    }
    texts
}

/// Returns the first member that passes the health check of a primary.
pub(crate) fn primary(statuses: &[MemberStatus]) -> Option<usize> {
    statuses.iter().position(|status| status.primary)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn status(name: &str, primary: bool, document: Value) -> MemberStatus {
        MemberStatus {
            name: name.into(),
            agent: ProcessState::Alive,
            postmaster: ProcessState::Alive,
            primary,
            reported: Some(StatusDocument::from_json(&document)),
        }
    }

    fn three() -> Vec<MemberStatus> {
        vec![
            status(
                "pg1",
                false,
                json!({"state": "running", "role": "replica", "sync_standby": true, "timeline": 2,
                       "replication_state": "streaming", "xlog": {"received_location": 900, "replayed_location": 800}}),
            ),
            status(
                "pg2",
                true,
                json!({"state": "running", "role": "primary", "timeline": 2, "xlog": {"location": 1000}}),
            ),
            status("pg3", false, json!({"state": "stopped", "role": "replica"})),
        ]
    }

    #[test]
    fn documents_are_read() {
        let statuses = three();
        let summary = |member: usize| summary(statuses[member].reported.as_ref().unwrap()).unwrap();
        assert_eq!(summary(0), "sync standby, streaming");
        assert_eq!(summary(1), "primary, running");
        assert_eq!(summary(2), "replica, stopped");
    }

    #[test]
    fn only_changes_are_printed() {
        let old = three().remove(0);
        assert!(changes(&old, &old).is_empty());
        let new = MemberStatus {
            primary: true,
            postmaster: ProcessState::Dead,
            reported: None,
            ..old.clone()
        };
        assert_eq!(
            changes(&old, &new),
            ["no postmaster runs", "answers 200 to OPTIONS /primary"]
        );
    }
}
