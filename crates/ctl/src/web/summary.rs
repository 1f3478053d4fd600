//! What the keys of a cluster say about it. Agents of Patroni publish no problems, so some are derived from the members' states.

use itertools::Itertools;
use jiff::Timestamp;
use primacy_config::SynchronousMode;
use primacy_model::{
    Cluster, Member, MemberData, Problem, ProblemKind, Severity, State, cluster_document, slot_name,
};
use serde_json::Value;

use crate::context::global_config;
use crate::top::overview::Finding;

/// The worst one sorts first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Health {
    Critical,
    #[default]
    Unknown,
    Warning,
    Paused,
    Healthy,
}

impl Health {
    pub(super) fn of(findings: &[Finding], is_paused: bool) -> Self {
        let best = if is_paused {
            Health::Paused
        } else {
            Health::Healthy
        };
        findings
            .iter()
            .map(|it| it.severity.into())
            .fold(best, Health::min)
    }

    /// Reads the first sentence of `check` or of a dry run, so that no symbol contradicts the text beside it.
    pub(super) fn of_verdict(sentence: &str) -> Self {
        match sentence.split(':').next().unwrap_or_default() {
            claim if claim.ends_with(" would work now") => Health::Healthy,
            claim if claim.ends_with(" would fail now") => Health::Critical,
            _ => Health::Unknown,
        }
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Health::Critical => "critical",
            Health::Unknown => "unknown",
            Health::Warning => "warning",
            Health::Paused => "paused",
            Health::Healthy => "healthy",
        }
    }
}

impl From<Severity> for Health {
    fn from(severity: Severity) -> Self {
        let alarms = [
            (Severity::Critical, Health::Critical),
            (Severity::Warning, Health::Warning),
        ];
        let alarm = alarms.into_iter().find(|it| it.0 == severity);
        alarm.map_or(Health::Healthy, |it| it.1)
    }
}

impl From<Problem> for Finding {
    fn from(problem: Problem) -> Self {
        Finding {
            severity: problem.severity,
            kind: ProblemKind::find(&problem.id),
            subject: problem.member,
            text: problem.text,
            since: problem.since,
        }
    }
}

#[derive(Clone, Default)]
pub(super) struct Summary {
    pub(super) is_paused: bool,
    pub(super) leader: Option<String>,
    pub(super) members: Vec<Member>,
    /// The number of members whose PostgreSQL runs, and of all that were seen lately.
    pub(super) running: (usize, usize),
    pub(super) mode: &'static str,
    pub(super) lag: Option<u64>,
    pub(super) agents: String,
    /// The most urgent one first.
    pub(super) findings: Vec<Finding>,
    pub(super) last_change: Option<Timestamp>,
}

impl Summary {
    pub(super) fn of(name: &str, cluster: &Cluster) -> Self {
        let global = global_config(cluster);
        let document = cluster_document(cluster, name);
        let listed = document.get("members").and_then(Value::as_array);
        let lags = listed
            .into_iter()
            .flatten()
            .flat_map(|it| [&it["lag"], &it["replay_lag"]]);
        let members = || cluster.members.iter();
        let running = members().filter(|it| it.data.state == Some(State::Running));
        let last = cluster.own_history().last();
        let mut findings = Vec::from_iter(cluster.problems().into_iter().map(Finding::from));
        add_conditions(&mut findings, name, cluster);
        findings.retain(|it| Health::from(it.severity) != Health::Healthy);
        Summary {
            is_paused: global.pause,
            leader: cluster.leader_name().map(ToString::to_string),
            members: cluster.members.clone(),
            running: (
                running.count(),
                members().count() + missing(cluster).count(),
            ),
            mode: match global.synchronous_mode {
                _ if global.standby_cluster.is_some() => "standby cluster",
                SynchronousMode::Off => "asynchronous",
                SynchronousMode::On => "synchronous",
                SynchronousMode::Quorum => "quorum",
            },
            lag: lags.filter_map(Value::as_u64).max(),
            agents: members()
                .filter_map(|it| agent(&it.data))
                .unique()
                .join(", "),
            findings,
            last_change: last.and_then(|it| it.timestamp.as_ref()?.parse().ok()),
        }
    }
}

/// Adds what the keys show and no finding explains yet, and sorts by urgency.
pub(super) fn add_conditions(findings: &mut Vec<Finding>, name: &str, cluster: &Cluster) {
    let mut conditions = Vec::new();
    for member in &cluster.members {
        let (data, leads) = (&member.data, cluster.is_led_by(&member.name));
        // Patroni publishes `replication_state` from 3.0.4 on.
        let is_idle = data.replication_state.is_none()
            && data.version.as_deref() >= Some("3.0.4")
            && !data.tags.nostream();
        let text = match data.state {
            Some(State::Running)
                if is_idle && !leads && !cluster.is_unlocked() && data.release.is_none() =>
            {
                format!("{} receives no WAL", member.name)
            }
            Some(State::Running) | None => continue,
            Some(state) => format!("{} reports the state \"{state}\"", member.name),
        };
        conditions.push((member.name.as_str(), leads, text));
    }
    conditions.extend(missing(cluster).map(|slot| {
        (
            slot,
            false,
            format!("{slot} was a member lately, and has no key in the store now"),
        )
    }));
    for (subject, leads, text) in conditions {
        if !findings
            .iter()
            .any(|it| slot_name(&it.subject) == slot_name(subject))
        {
            findings.push(Finding {
                severity: if leads {
                    Severity::Critical
                } else {
                    Severity::Warning
                },
                subject: subject.to_owned(),
                text,
                kind: None,
                since: None,
            });
        }
    }
    let no_leader = ProblemKind::NoLeader;
    if cluster.is_unlocked() && !findings.iter().any(|it| it.kind == Some(no_leader)) {
        findings.insert(0, Problem::new(no_leader, name, no_leader.meaning()).into());
    }
    // Every cluster of a store has that store's problems.
    findings.sort_by_key(|it| (it.severity, it.subject == Problem::STORE));
}

/// Returns the slot names of members whose keys have expired. The leader lists them for `member_slots_ttl`.
fn missing(cluster: &Cluster) -> impl Iterator<Item = &str> {
    let slots = cluster.status.retain_slots.iter().map(String::as_str);
    slots.filter(|slot| {
        !cluster
            .members
            .iter()
            .any(|it| slot_name(&it.name) == *slot)
    })
}

/// Returns the program that a member runs. Release 0.1.0 publishes only the version of Patroni, and its fence.
pub(super) fn agent(data: &MemberData) -> Option<String> {
    Some(match &data.release {
        Some(release) => format!("Primacy {release}"),
        None if data.fence.is_some() => "Primacy".to_owned(),
        None => format!("Patroni {}", data.version.as_ref()?),
    })
}
