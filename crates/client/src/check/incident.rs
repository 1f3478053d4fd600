//! The first line during an incident: whether writes work, what is happening, and what to do.

use std::collections::BTreeMap;
use std::fmt;

use itertools::Itertools;
use primacy_model::{Cluster, MemberName, Problem, ProblemKind, ScheduledAt, slot_name};
use serde_json::Value;

use crate::global_config;

const WAIT: &str = "Wait. If it lasts, `primacy why` prints the reason.";

/// The response to `GET /patroni` of each member that was asked. A member that does not respond has none.
type Documents<'a> = BTreeMap<&'a MemberName, Option<&'a Value>>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Writes {
    On(MemberName),
    Stopped,
    Unknown,
    /// The cluster follows another one.
    Elsewhere,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Incident {
    pub writes: Writes,
    happening: String,
    pub remedy: &'static str,
}

impl Incident {
    /// Returns `None` on a calm day. There is no `cluster` while the store does not respond.
    pub fn of(cluster: Option<&Cluster>, documents: &Documents<'_>) -> Option<Self> {
        let mut primaries = documents
            .iter()
            .filter_map(|(name, it)| Some((name, it.filter(|it| is_primary(it))?)));
        let primary = primaries
            .next()
            .map(|(name, document)| match obstacle(document) {
                Some(_) => Writes::Stopped,
                None if has_silent_standbys(document, documents) => Writes::Unknown,
                None => Writes::On((*name).clone()),
            });
        let (writes, happening, remedy) = match cluster {
            Some(cluster) => with_store(cluster, documents, primary)?,
            None => (
                primary.unwrap_or(Writes::Unknown),
                "the store does not respond, so no failover is possible".into(),
                "Start the store's members: `primacy store status` names the missing ones.",
            ),
        };
        let is_standby = cluster.is_some_and(|it| global_config(it).standby_cluster.is_some());
        Some(Incident {
            writes: if is_standby {
                Writes::Elsewhere
            } else {
                writes
            },
            happening,
            remedy,
        })
    }

    pub fn headline(&self) -> String {
        let happening = &self.happening;
        match &self.writes {
            Writes::On(name) => format!("Writes work on {name}, but {happening}."),
            Writes::Stopped => format!("Writes have stopped: {happening}."),
            Writes::Unknown => format!("Writes may have stopped: {happening}."),
            Writes::Elsewhere => format!("In this standby cluster, {happening}."),
        }
    }
}

impl fmt::Display for Incident {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.headline(), self.remedy)
    }
}

fn with_store(
    cluster: &Cluster,
    documents: &Documents<'_>,
    primary: Option<Writes>,
) -> Option<(Writes, String, &'static str)> {
    let global = global_config(cluster);
    let is_requested = cluster.failover.as_ref().is_some_and(|it| !matches!(it.scheduled_at, Some(ScheduledAt::At { timestamp, .. }) if timestamp > jiff::Timestamp::now()));
    let wait = if global.pause {
        "The cluster is paused: `primacy resume` lets the agents act."
    } else {
        WAIT
    };
    let stopped = |happening: String| {
        Some(
            match cluster.upgrade_record().filter(|it| !it.phase.is_over()) {
                Some(_) => (
                    Writes::Stopped,
                    "a major upgrade is in progress".into(),
                    WAIT,
                ),
                None if is_requested => {
                    (Writes::Stopped, "a switchover is in progress".into(), WAIT)
                }
                None => (Writes::Stopped, happening, wait),
            },
        )
    };
    let Some(leader) = cluster.leader_name() else {
        return match primary {
            Some(writes) => Some((writes, "no member holds the leader lock".into(), wait)),
            None if global.pause => stopped("no member leads".into()),
            None if cluster
                .problems()
                .iter()
                .any(|it| it.is(ProblemKind::NoLeader)) =>
            {
                Some((
                    Writes::Stopped,
                    "no member has taken over".into(),
                    "`primacy why` prints what each member waits for.",
                ))
            }
            None => stopped("a failover is in progress".into()),
        };
    };
    let Some(document) = documents.get(leader)? else {
        return Some(match documents.values().any(Option::is_some) {
            true if !global.pause => (
                Writes::Unknown,
                format!("the leader {leader} does not respond"),
                "If its host is lost, a failover follows by itself.",
            ),
            true => (
                Writes::Unknown,
                format!("the leader {leader} does not respond"),
                wait,
            ),
            false => (
                Writes::Unknown,
                "no agent responds to this host".into(),
                "Check the agents, the network, and the section `ctl`.",
            ),
        });
    };
    if let Some(kind) = obstacle(document) {
        let happening = match kind {
            ProblemKind::Hang => format!("PostgreSQL on {leader} does not respond"),
            _ => "commits wait for a synchronous standby".into(),
        };
        return Some((Writes::Stopped, happening, kind.remedy()));
    }
    match document["state"].as_str()? {
        "running" if is_primary(document) || global.standby_cluster.is_some() => {}
        "running" if document["role"].is_null() => return None,
        "running" => return stopped(format!("{leader} is being promoted")),
        "unknown" => {
            return Some((
                Writes::Unknown,
                format!("PostgreSQL on {leader} does not respond to its agent"),
                wait,
            ));
        }
        state => {
            return stopped(format!(
                "PostgreSQL on the leader {leader} has the state '{state}'"
            ));
        }
    }
    let silent = documents
        .iter()
        .filter(|(_, it)| it.is_none())
        .map(|(name, _)| name.as_str());
    let lost = silent
        .chain(cluster.absent_members())
        .unique_by(|it| slot_name(it))
        .collect_vec();
    let happening = format!(
        "{} {} missing",
        lost.join(" and "),
        if lost.len() == 1 { "is" } else { "are" }
    );
    (!lost.is_empty()).then(|| {
        (
            Writes::On(leader.clone()),
            happening,
            "Start the host, or replace it.",
        )
    })
}

fn is_primary(document: &Value) -> bool {
    document["state"] == "running"
        && matches!(document["role"].as_str(), Some("primary" | "master"))
}

/// Returns whether a primary's synchronous standbys are all silent. Their connections outlast a lost host.
fn has_silent_standbys(primary: &Value, documents: &Documents<'_>) -> bool {
    let senders = primary["replication"].as_array().into_iter().flatten();
    let mut names = senders
        .filter(|it| it["sync_state"] == "sync" || it["sync_state"] == "quorum")
        .filter_map(|it| it["application_name"].as_str())
        .peekable();
    names.peek().is_some()
        && names.all(|standby| {
            documents
                .iter()
                .any(|(name, it)| it.is_none() && name.matches_application_name(standby))
        })
}

/// Returns the problem for which a running primary acknowledges no commit.
fn obstacle(document: &Value) -> Option<ProblemKind> {
    let problems = Problem::list_from_json(&document["problems"]);
    [ProblemKind::Hang, ProblemKind::CommitsWait]
        .into_iter()
        .find(|kind| problems.iter().any(|it| it.is(*kind)))
}
