//! Builds this member's key.

use primacy_config::{GlobalConfig, SynchronousMode};
use primacy_model::{
    MemberData, Observation, PATRONI_VERSION, RESTORE_FORMAT, Role, State, Tags, TakeoverMethod,
    UPGRADE_FORMAT, WalStatus,
};

use crate::decision::Job;
use crate::rules::Rule;
use crate::server::state::JobInFlight;
use crate::situation::{Local, Memory};

/// Returns the configured tags with temporary overrides. A member that leaves synchronous replication for a planned stop may not be
/// synchronous. A disqualified member, such as a diverged one, may not fail over.
pub(crate) fn tags(local: &Local, memory: &Memory) -> Tags {
    let mut tags = local.tags.published();
    if memory.sync_withdrawn_at.is_some() {
        tags = tags.without_sync();
    }
    if memory.disqualification().is_some() {
        tags = tags.without_failover();
    }
    tags
}

/// Whether the member follows all rules of `seal`. Commits that wait for no standby could be lost by a wrong suspicion.
fn seals(local: &Local, server: &Observation) -> bool {
    let wal = server.wal.as_ref();
    let waits = |wal: &WalStatus| !matches!(wal.synchronous_commit.as_str(), "off" | "local");
    local.takeover_method != TakeoverMethod::Unsupported
        && server.major_version.is_some_and(|major| major >= 13)
        && wal.is_none_or(waits)
        // The catalogs of a delayed standby may show a writer long after its correction.
        && wal.is_none_or(|wal| !wal.is_primary() || wal.all_commits_wait())
}

/// The member key's value.
pub(crate) fn data(
    local: &Local,
    global: &GlobalConfig,
    memory: &Memory,
    server: &Observation,
    job: Option<&JobInFlight>,
) -> MemberData {
    let mut data = MemberData {
        conn_url: Some(local.conn_url.clone()),
        api_url: Some(local.api_url.clone()),
        proxy_url: local.proxy_url.clone(),
        state: Some(memory.state),
        role: Some(memory.role),
        version: Some(PATRONI_VERSION.to_owned()),
        release: Some(env!("CARGO_PKG_VERSION").to_owned()),
        site: local.site.clone(),
        tags: tags(local, memory),
        pending_restart: memory.pending_restart.clone(),
        scheduled_restart: memory.scheduled_restart.clone(),
        pause: global.pause,
        fence: memory.fence.published_name().map(str::to_owned),
        hang: server
            .probes
            .unanswered()
            .map(|(name, _)| name.to_owned())
            .collect(),
        refused_logins: server
            .probes
            .refused_logins
            .all()
            .into_iter()
            .filter_map(|(role, reason)| reason.map(|_| role.to_owned()))
            .collect(),
        withdrawn: memory
            .disqualification()
            .filter(|_| !local.tags.nofailover())
            .map(|(_, why)| why),
        unmanaged_primary: (memory.race.unmanaged_primary.as_ref())
            .filter(|_| server.process.is_alive())
            .map(ToString::to_string),
        may_have_diverged: memory
            .divergence
            .suspicion()
            .is_some_and(|(rule, _)| rule == Rule::RaceDiverged)
            || memory.divergence.was_found()
            || global.standby_cluster.is_some() && memory.divergence.is_unverified()
            || memory.own_wal.may_be_overwritten(),
        is_restore: server.restore && !memory.start.copied && global.standby_cluster.is_none(),
        seals: seals(local, server),
        has_asynchronous_writers: global.synchronous_mode != SynchronousMode::Off
            && (server.wal.as_ref()).is_some_and(|wal| wal.is_primary() && !wal.all_commits_wait()),
        lacks_repair: global.synchronous_mode != SynchronousMode::Off
            && !(local.use_pg_rewind || local.remove_on_divergence),
        false_alarm: memory.seal.false_alarm,
        bridges: true,
        awaits_candidates: memory.role == Role::Primary,
        switchover_wait: (memory.catch_up.as_ref().filter(|_| job.is_none()))
            .and_then(|it| it.wait().cloned()),
        restore_format: Some(RESTORE_FORMAT),
        upgrade_format: Some(UPGRADE_FORMAT),
        ..MemberData::default()
    };
    let publishes_positions = job.is_none_or(|job| job.job == Job::Promote)
        && matches!(
            memory.state,
            State::Running | State::Restarting | State::Starting
        );
    if let Some(wal) = server.wal.as_ref().filter(|_| publishes_positions) {
        data.xlog_location = wal.position().known();
        if let Some(timeline) = wal.timeline {
            data.timeline = Some(timeline);
            // The flag is cleared only when the control file has the new timeline.
            data.checkpoint_pending = memory.promotion.checkpoint_done != Some(timeline)
                && wal.checkpoint_timeline != Some(timeline);
        } else {
            // A standby leader that reads an archive has no receiver, so its timeline comes from the control file.
            let restored = wal
                .checkpoint_timeline
                .filter(|_| memory.role == Role::StandbyLeader);
            data.timeline = wal.timeline_in_use().or(restored).or(memory.last_timeline);
            data.is_replaying_local_wal = wal.is_replaying_local_wal;
            data.has_replay_lag = memory.replay.is_lagging;
            data.receive_lsn = wal.receive_lsn.known();
            data.replay_lsn = wal.replay_lsn.known();
            data.replication_state = wal.replication_state();
        }
    }
    data
}
