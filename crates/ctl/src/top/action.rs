//! The requests that keys of the view send to a member.
//!
//! An action is fixed when its question appears. If the leader changes before the answer, the agent refuses a switchover
//! or restart that was meant for the previous roles.

use std::sync::Arc;
use std::time::Duration;

use primacy_config::SynchronousMode;
use primacy_model::{Cluster, Member};
use primacy_net::Method;
use serde_json::{Value, json};

use super::snapshot::{MemberStatus, Snapshot};
use crate::context::{Remote, global_config};

/// Maximum time for a response. A restart responds only after the shutdown checkpoint and the start.
const ACTION_TIMEOUT: Duration = Duration::from_secs(3600);

#[derive(Clone, Copy)]
pub(super) enum ActionKind {
    Switchover,
    TogglePause,
    Restart,
    Reinitialize,
}

pub(super) struct Action {
    /// An imperative, such as "Restart pg2".
    pub(super) title: String,
    pub(super) consequence: &'static str,
    recipient: Member,
    request: (Method, &'static str, Value),
}

impl Action {
    /// Returns the action for the selected member, or why it is not possible.
    pub(super) fn new(
        kind: ActionKind,
        snapshot: &Snapshot,
        selected: &MemberStatus,
    ) -> Result<Self, &'static str> {
        let cluster = snapshot
            .current_cluster()
            .ok_or("Not possible while the store does not respond.")?;
        let name = &selected.member.name;
        match kind {
            ActionKind::TogglePause => Self::toggle_pause(snapshot, cluster),
            _ if selected.document.is_null() => Err("The selected member does not respond."),
            ActionKind::Restart => Ok(Action {
                title: format!("Restart {name}"),
                consequence: match selected.is_primary() {
                    true => "It is the PRIMARY: writes stop until PostgreSQL runs again.",
                    false => "Its sessions are closed.",
                },
                recipient: selected.member.clone(),
                request: (
                    Method::POST,
                    "restart",
                    match selected.document["role"].as_str() {
                        Some("replica") => json!({"role": "replica"}),
                        _ => json!({}),
                    },
                ),
            }),
            _ if cluster.is_led_by(name) => {
                Err("The leader is selected. Select a standby with the arrow keys.")
            }
            ActionKind::Switchover
                if global_config(cluster).synchronous_mode == SynchronousMode::On
                    && !cluster.is_unlocked()
                    && !cluster.sync.has_standby(name) =>
            {
                Err(
                    "This standby is asynchronous. `primacy switchover --candidate NAME` offers to make it synchronous first.",
                )
            }
            ActionKind::Switchover => {
                let leader = cluster
                    .leader_member()
                    .ok_or("The cluster has no leader. Use `primacy failover`.")?;
                Ok(Action {
                    title: format!("Switch over from {} to {name}", leader.name),
                    consequence: match cluster.failover {
                        Some(_) => {
                            "This replaces the pending switchover. Sessions on the leader are closed."
                        }
                        None => "Sessions on the leader are closed.",
                    },
                    recipient: leader.clone(),
                    request: (
                        Method::POST,
                        "switchover",
                        json!({"leader": leader.name, "candidate": name}),
                    ),
                })
            }
            ActionKind::Reinitialize => Ok(Action {
                title: format!("Reinitialize {name}"),
                consequence: "This DELETES its data, and makes a new copy.",
                recipient: selected.member.clone(),
                request: (Method::POST, "reinitialize", json!({"force": false})),
            }),
        }
    }

    fn toggle_pause(snapshot: &Snapshot, cluster: &Cluster) -> Result<Self, &'static str> {
        let mut members = snapshot.members.values();
        let recipient = members.find(|it| it.absent_since.is_none() && !it.document.is_null());
        let (title, consequence, value) = match global_config(cluster).pause {
            true => (
                "Resume the cluster",
                "Automatic failover starts again.",
                Value::Null,
            ),
            false => (
                "Pause the cluster",
                "A failed primary will not be replaced.",
                json!(true),
            ),
        };
        Ok(Action {
            title: title.into(),
            consequence,
            recipient: recipient.ok_or("No member responds.")?.member.clone(),
            request: (Method::PATCH, "config", json!({"pause": value})),
        })
    }

    /// Sends the request, and describes its outcome.
    pub(super) async fn perform(self, remote: Arc<Remote>) -> String {
        let (title, (method, path, body)) = (self.title, self.request);
        match remote
            .members
            .call(&self.recipient, method, path, Some(&body), ACTION_TIMEOUT)
            .await
        {
            // This response is the whole configuration, which may contain passwords.
            Ok(response) if response.status == 200 && path == "config" => format!("{title}: done"),
            Ok(response) if response.status == 200 => format!("{title}: {}", response.body),
            Ok(response) => format!("{title}: error {}: {}", response.status, response.body),
            Err(error) => format!("{title}: the outcome is unknown: {error}"),
        }
    }
}
