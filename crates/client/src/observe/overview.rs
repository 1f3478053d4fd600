//! A copy of what polling shows about a cluster, with the texts for its members.

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use primacy_model::api::StatusDocument;
use primacy_model::routing::RouterStatus;
use primacy_model::{Cluster, Member, Problem};

use super::monitor::Monitor;
use super::rows;
use super::snapshot::{MemberStatus, Snapshot};
use crate::check::{Incident, distinct_routers};
use crate::{Remote, Target};

/// Polls the store and the members of one cluster until it is dropped.
pub struct Observer(Monitor);

pub struct Overview {
    /// The last successful read. It is outdated if `store_silent_since` is set.
    pub cluster: Option<Cluster>,
    pub store_silent_since: Option<Timestamp>,
    /// The store and each member have responded, or have failed to.
    pub is_complete: bool,
    pub members: Vec<MemberOverview>,
    pub findings: Vec<Problem>,
    pub incident: Option<Incident>,
    pub routers: Vec<RouterStatus>,
}

/// A member. The texts are the cells of the table of `top`.
pub struct MemberOverview {
    pub member: Member,
    /// The response to `GET /patroni`.
    pub document: Option<StatusDocument>,
    /// The member holds the leader key. Without the store: it reports that it is a primary.
    pub leads: bool,
    pub is_silent: bool,
    pub role: String,
    pub state: String,
    pub timeline: String,
    pub position: String,
    pub receive_lag: String,
    pub replay_lag: String,
    pub replay_lag_bytes: Option<u64>,
    pub notes: String,
}

impl Observer {
    /// Starts polling. The members in `known` are asked if the first read of the store fails.
    pub fn start(
        remote: Arc<Remote>,
        target: Target,
        known: Vec<Member>,
        interval: Duration,
    ) -> Self {
        Observer(Monitor::start(remote, target, known, interval))
    }

    pub fn overview(&self) -> Overview {
        let snapshot = self.0.snapshot();
        let statuses = || snapshot.members.values();
        Overview {
            cluster: snapshot.cluster.clone(),
            store_silent_since: snapshot.store_silence.as_ref().map(|it| it.since),
            is_complete: (snapshot.cluster.is_some() || snapshot.store_silence.is_some())
                && statuses().all(|it| it.silence.is_some() || it.document.is_some()),
            members: statuses().map(|it| member(&snapshot, it)).collect(),
            findings: rows::problems(&snapshot),
            incident: snapshot.incident(),
            routers: distinct_routers(statuses().flat_map(|it| &it.routers)),
        }
    }

    pub fn snapshot(&self) -> tokio::sync::watch::Ref<'_, Snapshot> {
        self.0.snapshot()
    }
}

impl Overview {
    /// Returns the cluster if the store responds.
    pub fn current_cluster(&self) -> Option<&Cluster> {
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
    let replayed = rows::replayed(status).filter(|_| !leads(status));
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
