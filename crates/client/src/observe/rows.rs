//! The texts that the view shows for a snapshot. An outdated value is omitted or marked, never shown as current.

use primacy_config::SynchronousMode;
use primacy_model::{Lsn, Problem, ProblemKind, Severity};
use tokio::time::Instant;

use super::snapshot::{MemberStatus, Silence, Snapshot};
use crate::check::causes::HOST;
use crate::global_config;
use crate::status::Status;

pub const COLUMNS: [&str; 8] = [
    "Member",
    "Role",
    "State",
    "TL",
    "LSN",
    "Receive lag",
    "Replay lag",
    "Notes",
];

/// Describes the leader, its lease, and the cluster's modes.
pub fn headline(snapshot: &Snapshot) -> String {
    let mut leases = snapshot
        .members
        .iter()
        .filter_map(|(name, it)| Some((name, it.lease_until?)));
    let lease = |until: Instant| match until.checked_duration_since(Instant::now()) {
        Some(remaining) => format!("lease {:.1} s", remaining.as_secs_f64()),
        None => "lease expired".into(),
    };
    let Some(cluster) = snapshot.current_cluster() else {
        return match (leases.next(), &snapshot.store_silence) {
            (Some((name, until)), _) => format!("NO STORE | {name} reports: {}", lease(until)),
            (None, Some(_)) => "NO STORE | leader unknown".into(),
            (None, None) => "reading the store".into(),
        };
    };
    let global = global_config(cluster);
    let mut parts = Vec::from_iter(global.pause.then(|| "PAUSED".to_owned()));
    let upgrade = cluster.upgrade_record().filter(|it| !it.phase.is_over());
    parts.extend(upgrade.map(|it| format!("UPGRADE to {}: {}", it.to, it.phase.as_str())));
    parts.push(match cluster.leader_name() {
        Some(leader) => {
            let remaining = leases.find(|(name, _)| *name == leader);
            let remaining = remaining.map_or("lease unknown".into(), |(_, until)| lease(until));
            format!(
                "leader {leader} | {remaining}, ttl {} s",
                global.ttl.as_secs()
            )
        }
        None => "NO LEADER".into(),
    });
    parts.push(match global.synchronous_mode {
        _ if global.standby_cluster.is_some() => "standby cluster".into(),
        SynchronousMode::Off => "asynchronous".into(),
        SynchronousMode::On => "synchronous".into(),
        SynchronousMode::Quorum => "quorum".into(),
    });
    parts.extend(
        cluster
            .failover
            .as_ref()
            .map(|request| match &request.scheduled_at {
                Some(at) => format!("switchover at {}", at.text()),
                None => "switchover requested".into(),
            }),
    );
    parts.join(" | ")
}

/// Returns the cells for [`COLUMNS`].
pub fn member(snapshot: &Snapshot, status: &MemberStatus, note: Option<&String>) -> [String; 8] {
    let leader = snapshot
        .members
        .values()
        .find(|it| match snapshot.current_cluster() {
            Some(cluster) => cluster.is_led_by(&it.member.name),
            None => it.is_primary(),
        });
    let leader_end = leader
        .filter(|it| it.member.name != status.member.name)
        .and_then(wal_end);
    let lag = |position: Option<Lsn>| Some(size(position?.behind(leader_end?)));
    [
        Some(status.member.name.to_string()),
        role(snapshot, status),
        Some(status.state()),
        (status.document.as_ref()).and_then(|it| Some(it.timeline?.to_string())),
        wal_end(status).map(|it| it.to_string()),
        lag(wal_end(status)),
        lag(replayed(status)),
        Some(notes(status, note)),
    ]
    .map(|cell| cell.unwrap_or_else(|| "-".into()))
}

/// Returns the role as `list` names it, or the member's own report if the store does not respond.
fn role(snapshot: &Snapshot, status: &MemberStatus) -> Option<String> {
    let name = &status.member.name;
    let Some(cluster) = snapshot.current_cluster() else {
        return status.role();
    };
    let global = global_config(cluster);
    let role = match global.synchronous_mode {
        _ if cluster.is_led_by(name) && global.standby_cluster.is_some() => "Standby Leader",
        _ if cluster.is_led_by(name) => "Leader",
        _ if status.is_primary() => "Primary, no lock",
        _ if status.absent_since.is_some() => "absent",
        SynchronousMode::On if cluster.sync.has_standby(name) => "Sync Standby",
        SynchronousMode::Quorum if cluster.sync.has_standby(name) => "Quorum Standby",
        _ => "Replica",
    };
    Some(role.into())
}

fn notes(status: &MemberStatus, extra: Option<&String>) -> String {
    let data = &status.member.data;
    let flags = [
        (data.pending_restart.is_some(), "pending restart"),
        (data.scheduled_restart.is_some(), "scheduled restart"),
        (data.tags.nofailover(), "nofailover"),
        (data.tags.nosync(), "nosync"),
        (data.tags.noloadbalance(), "noloadbalance"),
    ];
    let flags = flags
        .into_iter()
        .filter_map(|(is_set, text)| is_set.then_some(text));
    Vec::from_iter(extra.map(String::as_str).into_iter().chain(flags)).join(", ")
}

/// Returns the end of the WAL that a standby has replayed.
pub(crate) fn replayed(status: &MemberStatus) -> Option<Lsn> {
    let status = Status::of(status.document.as_ref()?);
    status.replayed.known().filter(|_| !status.is_primary)
}

pub(crate) fn wal_end(status: &MemberStatus) -> Option<Lsn> {
    Status::of(status.document.as_ref()?).position.known()
}

fn size(bytes: u64) -> String {
    let units = [(1 << 30, "GB"), (1 << 20, "MB"), (1 << 10, "kB")];
    match units.into_iter().find(|(factor, _)| bytes >= *factor) {
        Some((factor, unit)) => format!("{:.1} {unit}", bytes as f64 / factor as f64),
        None => format!("{bytes} B"),
    }
}

/// Returns all problems, critical ones first.
pub fn problems(snapshot: &Snapshot) -> Vec<Problem> {
    let silent = |kind, name: &str, silence: &Silence| Problem {
        since: Some(silence.since),
        ..Problem::new(kind, name, format!("does not respond: {}", silence.error))
    };
    let reported = reported_problems(snapshot);
    let store = snapshot
        .store_silence
        .iter()
        .filter(|_| {
            !reported
                .iter()
                .any(|it| it.is(ProblemKind::StoreNoMajority))
        })
        .map(|it| silent(ProblemKind::StoreUnreachable, Problem::STORE, it));
    let members = snapshot.members.iter().filter_map(|(name, status)| {
        let mut problem =
            silent(ProblemKind::Unreachable, name, status.silence.as_ref()?).about(HOST);
        if snapshot
            .current_cluster()
            .is_some_and(|it| it.is_led_by(name))
        {
            problem.severity = Severity::Critical;
        }
        Some(problem)
    });
    Problem::distinct(
        store
            .chain(members)
            .chain(reported.iter().cloned())
            .collect(),
    )
}

/// Prefers the members' responses to their keys: they are newer, and available without the store.
fn reported_problems(snapshot: &Snapshot) -> Vec<Problem> {
    let members = snapshot.members.values();
    let responses = members
        .flat_map(|it| &it.document)
        .flat_map(|it| it.problems.clone());
    let keys = snapshot.current_cluster().map(|cluster| cluster.problems());
    Problem::distinct(responses.chain(keys.unwrap_or_default()).collect())
}
