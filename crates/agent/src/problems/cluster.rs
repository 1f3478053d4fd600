//! Problems of the member's place in the cluster. The status that the HA loop publishes shows them.

use jiff::Timestamp;
use primacy_config::{LocalConfig, SynchronousMode};
use primacy_dcs::Majority;
use primacy_ha::{
    Forecast, PeerReport, Peers, SilenceTimeout, SiteLoss, is_unknown_slot,
    members_without_short_lease,
};
use primacy_model::{
    Cluster, ConnUrl, Member, Problem, ProblemKind, ReplicationSlot, ReplicationState, Role,
    SlotKind, State, WalStatus, shared_addresses,
};
use tokio::time::Instant;

use crate::published::StatusSnapshot;

pub(super) fn problems(status: &StatusSnapshot, config: &LocalConfig) -> Vec<Problem> {
    let (name, scope) = (&status.name, &status.scope);
    let mut found = Vec::new();
    let mut report =
        |kind, member: &str, text: String| found.push(Problem::new(kind, member, text));
    if commits_wait(status) && !status.global.synchronous_mode_strict {
        report(ProblemKind::CommitsWait, name, "commits wait: the synchronous standby is gone, and cannot be replaced without the store".into());
    } else if commits_wait(status) {
        let text = "commits wait: no synchronous standby is connected and synchronous_mode_strict is on. Start a standby, or accept \
            commits without one: `primacy edit-config -s synchronous_mode_strict=false`";
        report(ProblemKind::CommitsWait, name, text.into());
    }
    if status.fence == Some("failed") {
        report(
            ProblemKind::Unfenced,
            name,
            format!(
                "the fence on {name} does not run: if the agent is killed or frozen, an old primary may keep accepting writes. See the log"
            ),
        );
    }
    if status.watchdog_failed {
        report(
            ProblemKind::Unfenced,
            name,
            format!(
                "{name} cannot use its watchdog device, and does not lead without it. Check watchdog.device"
            ),
        );
    }
    if let Some(stalled) = status.observation.probes.stalled_transfer {
        let text = format!(
            "the copy or rewind of {name} has received no data for {} s. Check its source, or run `primacy reinit {} {name} --force`",
            stalled.as_secs(),
            status.scope
        );
        report(ProblemKind::CopyStalled, name, text);
    }
    if let Some(error) = &status.failures.copy {
        report(
            ProblemKind::CopyFailed,
            name,
            format!("{name} could not copy the data: {error}"),
        );
    }
    let Some(cluster) = status.view(Instant::now()) else {
        return found;
    };
    for shared in shared_addresses(cluster) {
        if *name == *shared.member {
            report(ProblemKind::Address, name, shared.text);
        }
    }
    let notifies = |it: &&Member| it.name != *name && it.data.notified.is_some();
    if let (None, Some(other)) = (&config.notify, cluster.members.iter().find(notifies)) {
        let text = format!(
            "{name} has no notify.command, so it could not report the failure of the other members. Copy the section notify from the local \
             configuration file of {}, and run `primacy reload`",
            other.name
        );
        report(ProblemKind::NotifyUnset, name, text);
    }
    let exists =
        status.role != Role::Uninitialized || cluster.initialize.system_identifier().is_some();
    // A primary that has lost the DCS may still accept writes, because this member has promised not to take over.
    let is_promised = status.promise_end(Instant::now()).is_some();
    if let Some(ConnUrl { host, port, .. }) = &status.unmanaged_primary {
        let text = format!(
            "the last primary still runs at {host}:{port} without the leader lock, so no standby is promoted. Start the agent on that host, \
             or stop its PostgreSQL. A forced failover would create a second primary, unless an unrelated server now has that address"
        );
        report(ProblemKind::UnmanagedPrimary, scope, text);
    } else if cluster.is_unlocked() && exists && !status.global.pause && !is_promised {
        let mut text = "the cluster has no leader. `primacy why` prints the reason".to_owned();
        if let Some(advice) = &status.advice {
            text = format!("{text}. {}", advice.text(scope));
        } else if let Some(advice) = primacy_ha::Advice::of(cluster, &status.global) {
            let remedy = match advice.candidate() {
                Some(name) => format!(
                    ", run `primacy failover {scope} --candidate {name}`. {name} has the most WAL of the running members, but the failover \
                     loses all commits that it has not received, and their number is unknown"
                ),
                None => format!(", force a failover. {}", advice.text(scope)),
            };
            text = format!(
                "{text}. The DCS knows of no earlier leader, so first check that `scope`, `namespace`, and the DCS's hosts are right: \
                 otherwise a failover creates a second primary. Then start all members, and wait for `ttl`. Only if \
                 the last primary has failed for good{remedy}"
            );
        }
        report(ProblemKind::NoLeader, scope, text);
    }
    if cluster.is_led_by(name)
        && let Some(alarm) = SilenceTimeout::false_alarm(&status.global, cluster, Timestamp::now())
    {
        let seconds = alarm.timeout.as_secs_f64();
        let text = format!(
            "a primary that was only silent for a short time was replaced, so the standbys wait {seconds} s for now. \
             To keep that: `primacy edit-config -s primary_silence_timeout={seconds}`"
        );
        report(ProblemKind::FalseAlarm, scope, text);
    }
    if let Some((kind, text)) = &status.data_problem {
        report(*kind, name, text.clone());
    } else if status.may_have_diverged && status.job.is_none() && !cluster.is_unlocked() {
        let reinit = format!(
            "`primacy reinit {scope} {name}`, which saves them as files, and replaces the data"
        );
        let awaited = cluster
            .leader_member()
            .filter(|it| it.data.checkpoint_pending);
        let state = match (config.postgresql.use_pg_rewind, awaited) {
            (true, Some(Member { name: leader, .. })) => format!(
                "its rewind waits for the first checkpoint of {leader}. If that lasts, read PostgreSQL's log on {leader}"
            ),
            (true, None) => format!(
                "is not repaired yet (pg_rewind has failed, or waits for replay or for the leader). If that lasts, run {reinit}"
            ),
            (false, _) => format!("cannot be repaired (use_pg_rewind is off). Run {reinit}"),
        };
        let text = format!("{name} may have rows that the leader does not have, and {state}");
        report(ProblemKind::Diverged, name, text);
    }
    if status.global.leader_ttl.is_some() && cluster.is_led_by(name) {
        for Member { name, .. } in members_without_short_lease(cluster) {
            let text = format!(
                "leader_ttl has no effect because of {name}. Update {name} if it runs Patroni or an earlier Primacy. Otherwise its \
                 watchdog is not active, or needs a watchdog.safety_margin of less than half of leader_ttl"
            );
            report(ProblemKind::LeaderTtl, name, text);
        }
    }
    let citus = config.citus.as_ref().map_or(&[][..], |it| &it.databases);
    // With `use_slots` off, the operator manages the slots. A standby drops those that it does not need.
    let manages_slots = status.global.use_slots && cluster.is_led_by(name);
    for slot in observed_slots(status) {
        if (manages_slots || status.observation.foreign_slots.contains(&slot.name))
            && cluster.config.is_some()
            && is_unknown_slot(slot, cluster, &status.global, citus)
        {
            let text = format!(
                "slot {} on {name} belongs to no member, and a failover loses it. Unless its consumer is gone permanently, add it to ignore_slots, or keep it: {}",
                slot.name,
                keeping_command(scope, slot)
            );
            report(ProblemKind::SlotUnknown, name, text);
        }
    }
    found
}

/// Only the leader reports these problems, because only its role is that of the site.
pub(super) fn of_linked_sites(status: &StatusSnapshot) -> impl Iterator<Item = &Problem> {
    let leads = status.lease_until.is_some() || status.role == Role::Primary;
    let reports = status.linked_sites.iter().filter(move |_| leads);
    reports.filter_map(|it| it.problem.as_ref())
}

pub(super) fn observed_slots(status: &StatusSnapshot) -> &[ReplicationSlot] {
    let wal = status.observation.wal.as_ref();
    wal.and_then(|it| it.slots.as_deref()).unwrap_or_default()
}

/// Returns the command that makes a slot permanent.
fn keeping_command(scope: &str, slot: &ReplicationSlot) -> String {
    // The shell and YAML both read the value. Other names are left to the editor.
    let is_plain = |it: &str| {
        it.starts_with(|it: char| it.is_ascii_alphabetic())
            && (it.chars()).all(|it| it.is_ascii_alphanumeric() || "_-".contains(it))
    };
    let set = format!("-s slots.{}", slot.name);
    match &slot.kind {
        SlotKind::Physical => format!("`primacy edit-config {scope} {set}.type=physical`"),
        SlotKind::Logical { database, plugin } if is_plain(database) && is_plain(plugin) => {
            format!(
                "`primacy edit-config {scope} {set}.type=logical {set}.database={database} {set}.plugin={plugin}`"
            )
        }
        SlotKind::Logical { .. } => format!("add it to slots with `primacy edit-config {scope}`"),
    }
}

pub(super) fn commits_wait(status: &StatusSnapshot) -> bool {
    let has_no_standby = |wal: &WalStatus| {
        !wal.senders
            .iter()
            .any(|it| matches!(it.sync_state.as_str(), "sync" | "quorum"))
    };
    status.global.synchronous_mode != SynchronousMode::Off
        && status.observation.wal.as_ref().is_some_and(|wal| {
            // Only a leader that can change `/sync` gives up a standby.
            let is_stuck =
                status.failures.store.is_some() && !wal.synchronous_standby_names.is_empty();
            (status.global.synchronous_mode_strict || is_stuck)
                && wal.is_primary()
                && has_no_standby(wal)
        })
}

/// Returns whether this member is a standby that should stream, and does not.
pub(super) fn lacks_wal(status: &StatusSnapshot) -> bool {
    let has_upstream = match status.role {
        Role::Replica => status
            .view(Instant::now())
            .and_then(Cluster::leader_name)
            .is_some_and(|it| *it != status.name),
        Role::StandbyLeader => status
            .global
            .standby_cluster
            .as_ref()
            .is_some_and(|it| it.host.is_some()),
        _ => false,
    };
    let is_idle = |wal: &WalStatus| wal.replication_state() != Some(ReplicationState::Streaming);
    has_upstream
        && !status.tags.nostream()
        && !status.may_have_diverged
        && status.observation.wal.as_ref().is_some_and(is_idle)
}

/// Returns the replay that keeps a standby from connecting to its upstream.
pub(super) fn unfinished_replay(status: &StatusSnapshot) -> Option<String> {
    let wal = status
        .observation
        .wal
        .as_ref()
        .filter(|it| !it.replay_awaits_wal)?;
    let cause = match &wal.apply_delay {
        Some(delay) => format!("its WAL, which recovery_min_apply_delay = {delay} delays"),
        None if status.replay.is_lagging => status.replay.current.to_string(),
        None => return None,
    };
    Some(format!(
        "PostgreSQL connects only after it has replayed {cause}"
    ))
}

/// Predicts the leader race from the member keys, without a request. Returns `None` unless this member is a running leader.
pub(super) fn forecast(status: &StatusSnapshot) -> Option<Forecast> {
    let (cluster, reports) = reports(status)?;
    Some(Forecast::new(cluster, &status.global, &reports, None))
}

/// Predicts the loss of each site in the same way.
pub(super) fn site_problems(status: &StatusSnapshot, store: Option<&Majority>) -> Vec<Problem> {
    let Some((cluster, reports)) = reports(status) else {
        return Vec::new();
    };
    let of_store = store.map(Majority::indispensable_sites).unwrap_or_default();
    let losses = SiteLoss::all(cluster, &status.global, &reports, &of_store);
    Vec::from_iter(losses.iter().filter_map(|it| it.problem(&status.global)))
}

/// Returns what each member would report in a leader race.
fn reports(status: &StatusSnapshot) -> Option<(&Cluster, Peers)> {
    let now = Instant::now();
    let cluster = status
        .view(now)
        .filter(|_| status.holds_lock(now) && !status.global.pause)?;
    let wal = status.observation.wal.as_ref()?;
    let report = |member: &Member| {
        let data = &member.data;
        // A member key is up to `loop_wait` old, which would look like lag on a busy cluster.
        let is_cascaded = member.replicates_from().is_some()
            && data.replication_state == Some(ReplicationState::Streaming);
        let senders = wal
            .senders
            .iter()
            .filter(|it| is_cascaded || member.name.matches_application_name(&it.application_name));
        let position = senders
            .filter_map(|it| it.flush_lsn)
            .chain(data.xlog_location)
            .max()?;
        (data.state == Some(State::Running) && data.hang.is_empty()).then(|| PeerReport {
            is_replaying_local_wal: false,
            in_recovery: data.role != Some(Role::Primary),
            position,
            timeline: data.timeline,
            replay: Default::default(),
            wal_writer: None,
            site: data.site.clone(),
            tags: data.tags.clone(),
            watchdog_failed: false,
            failsafe_active: false,
            pre_promote_failed: false,
            has_read_request: false,
        })
    };
    let reports = cluster
        .members
        .iter()
        .map(|it| (it.name.clone(), report(it)));
    Some((cluster, reports.collect()))
}

pub(super) fn expired_slots(status: &StatusSnapshot) -> Vec<Problem> {
    let manages_slots = status.holds_lock(Instant::now()) && status.global.use_slots;
    let Some(ttl) = status.global.member_slots_ttl.filter(|_| manages_slots) else {
        return Vec::new();
    };
    let problem = |slot| {
        let text = format!(
            "dropped the slot of {slot}, which has been absent for {} s (member_slots_ttl). It may need a new copy when it returns",
            ttl.as_secs()
        );
        Problem::new(ProblemKind::SlotExpired, &status.name, text)
    };
    status.expired_slots.iter().map(problem).collect()
}
