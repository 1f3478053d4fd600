//! What `top` knows and says about a cluster, for the console.

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use primacy_model::routing::RouterStatus;
use primacy_model::{Cluster, JournalRecord, Member, ProblemKind, Severity};
use serde_json::Value;

use super::action::{Action, ActionKind};
use super::monitor::Monitor;
use super::rows;
use super::snapshot::{MemberStatus, Snapshot};
use crate::context::{Remote, Target};
use crate::render::distinct_routers;

/// Polls the store and the members of one cluster until it is dropped.
pub(crate) struct Observer(Monitor);

pub(crate) struct Overview {
    /// The last successful read. It is outdated if `store_silent_since` is set.
    pub(crate) cluster: Option<Cluster>,
    pub(crate) store_silent_since: Option<Timestamp>,
    /// The store and each member have responded, or have failed to.
    pub(crate) is_complete: bool,
    pub(crate) members: Vec<MemberOverview>,
    pub(crate) findings: Vec<Finding>,
    pub(crate) routers: Vec<RouterStatus>,
}

/// A member. The texts are the cells of the table of `top`.
pub(crate) struct MemberOverview {
    pub(crate) member: Member,
    /// The response to `GET /patroni`, or null.
    pub(crate) document: Value,
    /// The member holds the leader key. Without the store: it reports that it is a primary.
    pub(crate) leads: bool,
    pub(crate) is_silent: bool,
    pub(crate) role: String,
    pub(crate) state: String,
    pub(crate) timeline: String,
    pub(crate) position: String,
    pub(crate) receive_lag: String,
    pub(crate) replay_lag: String,
    pub(crate) replay_lag_bytes: Option<u64>,
    pub(crate) notes: String,
}

/// A problem that a member reports, or another condition that an operator must know.
#[derive(Clone, Debug)]
pub(crate) struct Finding {
    pub(crate) severity: Severity,
    pub(crate) subject: String,
    pub(crate) text: String,
    pub(crate) kind: Option<ProblemKind>,
    pub(crate) since: Option<Timestamp>,
}

/// An operation that `top` and the console offer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Operation {
    Switchover,
    Restart,
    Reinit,
    Pause,
    Resume,
}

impl Observer {
    /// Starts polling. The members in `known` are asked if the first read of the store fails.
    pub(crate) fn start(
        remote: Arc<Remote>,
        target: Target,
        known: Vec<Member>,
        interval: Duration,
    ) -> Self {
        Observer(Monitor::start(remote, target, known, interval))
    }

    pub(crate) fn overview(&self) -> Overview {
        let snapshot = self.0.snapshot();
        let statuses = || snapshot.members.values();
        let finding = |row: rows::ProblemRow| {
            let ending = row
                .text
                .strip_suffix(']')
                .and_then(|it| it.rsplit_once(" ["));
            let known = ending.and_then(|(text, id)| Some((text, ProblemKind::find(id)?)));
            Finding {
                severity: row.severity,
                subject: row.subject,
                text: known.map_or(&*row.text, |(text, _)| text).to_owned(),
                kind: known.map(|(_, kind)| kind),
                since: row.since,
            }
        };
        Overview {
            cluster: snapshot.cluster.clone(),
            store_silent_since: snapshot.store_silence.as_ref().map(|it| it.since),
            is_complete: (snapshot.cluster.is_some() || snapshot.store_silence.is_some())
                && statuses().all(|it| it.silence.is_some() || !it.document.is_null()),
            members: statuses().map(|it| member(&snapshot, it)).collect(),
            findings: rows::problems(&snapshot).into_iter().map(finding).collect(),
            routers: distinct_routers(statuses().flat_map(|it| &it.routers)),
        }
    }

    /// Returns the newest entries of the members' journals, without the observations of `top` itself.
    pub(crate) fn journal(&self) -> Vec<JournalRecord> {
        let mut records = self.0.snapshot().journal.clone();
        records.retain(|it| !it.text.starts_with("observed: "));
        records
    }

    /// Returns the title and the consequence of an operation, or why it is not possible.
    pub(crate) fn describe(
        &self,
        operation: Operation,
        member: &str,
    ) -> Result<(String, String), String> {
        let snapshot = self.0.snapshot();
        let named = snapshot.members.get(member);
        let (kind, selected) = match operation {
            Operation::Switchover => (ActionKind::Switchover, named),
            Operation::Restart => (ActionKind::Restart, named),
            Operation::Reinit => (ActionKind::Reinitialize, named),
            Operation::Pause | Operation::Resume => {
                (ActionKind::TogglePause, snapshot.members.values().next())
            }
        };
        let selected = selected.ok_or("The cluster has no such member.")?;
        let action = Action::new(kind, &snapshot, selected)?;
        Ok((action.title, action.consequence.into()))
    }
}

impl Overview {
    /// Returns the cluster if the store responds.
    pub(crate) fn current_cluster(&self) -> Option<&Cluster> {
        let cluster = self.cluster.as_ref();
        cluster.filter(|_| self.store_silent_since.is_none())
    }
}

fn member(snapshot: &Snapshot, status: &MemberStatus) -> MemberOverview {
    let leads = |it: &MemberStatus| match snapshot.current_cluster() {
        Some(cluster) => cluster.is_led_by(&it.member.name),
        None => it.is_primary(),
    };
    let leader = snapshot.members.values().find(|it| leads(it));
    let replayed = rows::position(status, "replayed_location").filter(|_| !leads(status));
    let leader_end = leader.and_then(rows::wal_end);
    let [
        _,
        role,
        state,
        timeline,
        position,
        receive_lag,
        replay_lag,
        notes,
    ] = rows::member(snapshot, status, None);
    MemberOverview {
        member: status.member.clone(),
        document: status.document.clone(),
        leads: leads(status),
        is_silent: status.silence.is_some(),
        role,
        state,
        timeline,
        position,
        receive_lag,
        replay_lag,
        replay_lag_bytes: replayed.zip(leader_end).map(|(own, end)| own.behind(end)),
        notes,
    }
}
