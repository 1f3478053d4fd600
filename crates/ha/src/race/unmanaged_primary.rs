//! Keeps the standbys from a free leader lock while the last primary runs without its agent.
//!
//! The end of a lease normally proves that the primary has stopped, because its agent or its fence stops it first. In maintenance mode,
//! neither does. So a standby that has not seen the leader outside maintenance mode asks that server itself. A server that cannot be
//! reached delays nothing, because a failed host looks the same.

use std::collections::BTreeSet;

use primacy_model::{Cluster, ConnUrl, PrimaryTest, Role, Version};

use super::state::RACE_INTERVAL;
use crate::decision::{LogLevel, Step};
use crate::follow;
use crate::lease::state::FenceState;
use crate::machine::Machine;
use crate::reasons::Reasons;
use crate::rules::Rule;
use crate::situation::Situation;

/// Returns what this member does instead of racing for the lock, or `None` if it may race.
pub(super) fn defer(s: &Situation<'_>, cluster: &Cluster, why: &mut Reasons) -> Option<Step> {
    let test = primary_test(s, cluster)?;
    if s.memory.race.is_operator_candidate
        || s.global.pause
        || s.global.standby_cluster.is_some()
        || s.is_primary()
    {
        return None;
    }
    let Some(primaries) = &s.answers.primaries else {
        let servers = last_primaries(s, cluster);
        return (!servers.is_empty()).then_some(Step::AskServers(servers, test));
    };
    let ConnUrl { host, port, .. } = primaries.first()?;
    why.record_and_log(
        Rule::RaceUnmanagedPrimary,
        LogLevel::Warning,
        format!("the last primary still runs at {host}:{port}, and nothing would stop it after a failover"),
    );
    Some(match follow::keep_following(s, cluster, why) {
        Step::Wait => {
            why.summary("not racing for the lock: the last primary runs without its agent");
            Step::WaitUntil(s.now + RACE_INTERVAL)
        }
        step => step,
    })
}

/// Returns how to ask the last primary, or `None` if the end of its lease proves that it has stopped.
fn primary_test(s: &Situation<'_>, cluster: &Cluster) -> Option<PrimaryTest> {
    let race = &s.memory.race;
    // Maintenance mode may have begun and ended while this member could not read the store.
    let has_missed_change = s
        .last_healthy
        .is_some_and(|it| config_version(it) != config_version(cluster));
    if !race.was_leader_managed || has_missed_change {
        return Some(PrimaryTest::MayWrite);
    }
    // The last change may have ended a maintenance mode in which the leader's agent disarmed its fence, and died before it published
    // that. An idle leader has such an old key too, so a frozen server must not prevent its failover.
    let leader = s.last_healthy?.leader_member()?;
    let claims_fence = leader.data.fence.as_deref() == FenceState::Armed.published_name();
    (claims_fence && race.leader_version_at_config == Some(leader.version))
        .then_some(PrimaryTest::Writes)
}

fn config_version(cluster: &Cluster) -> Option<Version> {
    cluster.config.as_ref().map(|it| it.version)
}

/// Returns the addresses of the last leader that this agent has seen, of the last one that has written `/status`, and of the primaries for
/// which other members wait. An agent that started after the lock expired knows no leader, and Patroni publishes nothing in `/status`.
/// A server that its agent has demoted is left out, because it refuses logins for as long as its recovery takes.
fn last_primaries(s: &Situation<'_>, cluster: &Cluster) -> Vec<ConnUrl> {
    let seen = s.last_healthy.and_then(Cluster::leader_member);
    let seen = seen.and_then(|it| it.data.conn_url.as_ref());
    let published = (cluster.status.flushed.as_ref()).and_then(|it| it.conn_url.as_ref());
    let is_demoted = |url: &String| {
        let mut members = cluster.members.iter().map(|it| &it.data);
        members.any(|it| {
            it.conn_url.as_ref() == Some(url)
                && matches!(it.role, Some(Role::Replica | Role::Demoted))
        })
    };
    let awaited = s
        .others(cluster)
        .filter_map(|it| it.data.unmanaged_primary.as_ref());
    let urls: BTreeSet<_> = seen.into_iter().chain(published).chain(awaited).collect();
    urls.into_iter()
        .filter(|url| **url != s.local.conn_url && !is_demoted(url))
        .filter_map(|url| ConnUrl::parse(url))
        .collect()
}

impl Machine {
    /// Records whether the leader's agent stops its primary when the lease ends. An agent that has exited in maintenance mode may leave a
    /// member key from before, or none, so only a key that was written since then counts.
    pub(crate) fn note_management(&mut self, cluster: &Cluster) {
        let race = &mut self.memory.race;
        let leader = cluster.leader_member();
        if self.view.as_ref().and_then(config_version) != config_version(cluster) {
            let last = self.last_healthy.as_ref().and_then(Cluster::leader_member);
            race.leader_version_at_config = last.map(|it| it.version);
        }
        if self.global.pause {
            race.was_leader_managed = false;
            race.leader_version_in_pause = leader.map(|it| it.version);
        } else if let Some(leader) = leader {
            race.was_leader_managed =
                !leader.data.pause && race.leader_version_in_pause != Some(leader.version);
        }
        if self.global.pause || !cluster.is_unlocked() {
            race.unmanaged_primary = None;
        }
    }

    /// Returns the address of the primary for which this member's race waits.
    pub fn unmanaged_primary(&self) -> Option<&ConnUrl> {
        let server = self.memory.race.unmanaged_primary.as_ref();
        server.filter(|_| self.server.process.is_alive())
    }
}
