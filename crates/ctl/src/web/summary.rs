//! What the keys of a cluster say about it. Agents of Patroni publish no problems, so some are derived from the members' states.

use itertools::Itertools;
use jiff::Timestamp;
use primacy_client::check::causes::{HOST, absent, grouped, is_lost_host, published};
use primacy_client::global_config;
use primacy_config::SynchronousMode;
use primacy_model::{
    Cluster, Member, MemberData, Problem, ProblemKind, Role, Severity, State, cluster_document,
    slot_name,
};
use serde_json::Value;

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
    pub(super) fn of(findings: &[Problem], is_paused: bool) -> Self {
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

    pub(super) fn of_verdict(works: Option<bool>) -> Self {
        match works {
            Some(true) => Health::Healthy,
            Some(false) => Health::Critical,
            None => Health::Unknown,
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
    pub(super) findings: Vec<Problem>,
    /// When a failover was last checked, and whether it would have worked.
    pub(super) checked: Option<(Timestamp, bool)>,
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

        let last = cluster.own_history().last();
        let mut findings = published(cluster);
        add_conditions(&mut findings, name, cluster);
        let mut summary = Summary {
            is_paused: global.pause,
            leader: cluster.leader_name().map(ToString::to_string),
            members: cluster.members.clone(),
            running: (0, members().count() + cluster.absent_members().count()),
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
            findings: Vec::new(),
            checked: cluster.verdict().map(|it| (it.at, it.works)),
            last_change: last.and_then(|it| it.timestamp.as_ref()?.parse().ok()),
        };
        summary.set_findings(&findings);
        summary
    }

    pub(super) fn set_findings(&mut self, findings: &[Problem]) {
        let is_lost = |member: &Member| {
            findings
                .iter()
                .any(|it| member.name == *it.member && is_lost_host(it))
        };
        self.running.0 = self
            .members
            .iter()
            .filter(|it| it.data.state == Some(State::Running) && !is_lost(it))
            .count();
        let causes = grouped(findings).into_iter().map(|it| it.problem);
        self.findings = causes
            .filter(|it| it.severity != Severity::Acknowledged)
            .collect();
    }
}

/// Adds what the keys show and no finding explains yet, and sorts by urgency.
pub(super) fn add_conditions(findings: &mut Vec<Problem>, name: &str, cluster: &Cluster) {
    // Polling remembers a member whose key is gone, and finds it silent. `check` and the notifications call it stopped.
    let is_absent = |name: &str| cluster.absent_members().any(|it| it == slot_name(name));
    findings.retain(|it| !(is_lost_host(it) && is_absent(&it.member)));
    findings.extend(cluster.triage(cluster.absent_members().map(absent).collect()));
    let mut conditions = Vec::new();
    for Member { name, data, .. } in &cluster.members {
        let follows = !cluster.is_led_by(name) && !cluster.is_unlocked();
        // Patroni publishes `replication_state` from 3.0.4 on.
        let is_idle = data.replication_state.is_none()
            && data.version.as_deref() >= Some("3.0.4")
            && !data.tags.nostream();
        let mut problem = match data.state {
            // The key of a lost leader outlasts a fast failover.
            Some(State::Running) if follows && data.role == Some(Role::Primary) => Problem::new(
                ProblemKind::Unreachable,
                name,
                format!(
                    "{name} was replaced as the primary, and has not stepped down in the store"
                ),
            )
            .about(HOST),
            Some(State::Running) if follows && is_idle && data.release.is_none() => Problem::new(
                ProblemKind::NotStreaming,
                name,
                format!("{name} receives no WAL"),
            ),
            Some(State::Running) | None => continue,
            Some(state) => Problem::new(
                ProblemKind::Stopped,
                name,
                format!("{name} reports the state \"{state}\""),
            ),
        };
        if cluster.is_led_by(name) {
            problem.severity = Severity::Critical;
        }
        conditions.push(problem);
    }
    conditions.retain(|new| {
        findings
            .iter()
            .all(|it| slot_name(&it.member) != slot_name(&new.member))
    });
    findings.extend(conditions);
    let no_leader = ProblemKind::NoLeader;
    if cluster.is_unlocked() && !findings.iter().any(|it| it.is(no_leader)) {
        let text = "No member holds the leader lock.";
        findings.insert(0, Problem::new(no_leader, name, text));
    }
    // Every cluster of a store has that store's problems.
    findings.sort_by_key(|it| (it.severity, it.member == Problem::STORE));
}

/// Returns the program that a member runs. Release 0.1.0 publishes only the version of Patroni, and its fence.
pub(super) fn agent(data: &MemberData) -> Option<String> {
    Some(match &data.release {
        Some(release) => format!("Primacy {release}"),
        None if data.fence.is_some() => "Primacy".to_owned(),
        None => format!("Patroni {}", data.version.as_ref()?),
    })
}
