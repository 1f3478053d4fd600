//! Decides whether a running primary may take the lock again, whether others must wait for its lease, and whether a lock without a known
//! race is kept.

use primacy_model::{
    Cluster, DataDirectory, Member, MemberName, Process, Role, Timeline, WalStatus,
};

use super::members::{everybody, in_sync};
use crate::decision::{DemotionMode, Step, StoreStep};
use crate::leader::demotion::demote;
use crate::reasons::{NeedsPeerReports, Reasons, RuleResult};
use crate::rules::Rule;
use crate::situation::Situation;

/// Returns why a running primary may not take the lock. Returns `None` for a standby.
pub(super) fn primary_disqualification(
    s: &Situation<'_>,
    cluster: &Cluster,
    wal: &WalStatus,
) -> Option<(Rule, String)> {
    let timeline = wal.timeline?;
    let published = !s.sync_is_active(cluster) || cluster.sync.has_leader(s.me());
    if s.global.pause {
        if let Some((_, known)) = behind_the_cluster(cluster, wal) {
            // The other members would be rewound, and lose the commits of the later leader. An operator who wants
            // that chooses this member as the candidate of a failover.
            return Some((
                Rule::RaceOldPrimary,
                format!(
                    "paused, and I am a primary on timeline {timeline}, the cluster has reached {known}: I lead again only as the candidate of a failover"
                ),
            ));
        }
        // A server that was promoted by hand is not in /sync either, but has a timeline that the cluster does not know.
        let known = cluster.timeline().unwrap_or(Timeline(1));
        let superseded = !published && timeline <= known && !is_renamed_leader(s, cluster, wal);
        return superseded.then(|| {
            let text = format!(
                "paused, and I am a primary, but the leader in /sync is {}: I lead again only as the candidate of a failover",
                in_sync(cluster)
            );
            (Rule::RaceReplacedPrimary, text)
        });
    }
    if let Some((_, known)) = behind_the_cluster(cluster, wal) {
        return Some((
            Rule::RaceOldPrimary,
            format!("I am a primary on timeline {timeline}, the cluster has reached {known}"),
        ));
    }
    if !published {
        // Another primary wrote `/sync` after this one last led.
        return Some((
            Rule::RaceReplacedPrimary,
            format!(
                "I am a primary, but the leader in /sync is {}",
                in_sync(cluster)
            ),
        ));
    }
    // A new primary may be gone before it wrote /history: its standbys still publish its timeline.
    let (name, theirs) = newer_timeline(s, cluster, timeline)?;
    Some((
        Rule::RaceOldPrimary,
        format!("I am a primary on timeline {timeline}, {name} is on {theirs}"),
    ))
}

/// Returns whether this running primary is the leader in `/sync` under an earlier `name`. That is true if the member of that name had this
/// member's address. It is also true if that member is gone, and so many members of `/sync` stream from here that no other primary can have
/// acknowledged a commit.
fn is_renamed_leader(s: &Situation<'_>, cluster: &Cluster, wal: &WalStatus) -> bool {
    let Some(old_name) = &cluster.sync.leader else {
        return false;
    };
    let has_old_name = |member: &&Member| old_name.matches_application_name(&member.name);
    let views = s.last_healthy.into_iter().chain([cluster]);
    let was_here = views
        .flat_map(|view| &view.members)
        .filter(has_old_name)
        .any(|member| member.data.conn_url.as_ref() == Some(&s.local.conn_url));
    let is_gone = !cluster.members.iter().any(|member| has_old_name(&member));
    let followers = wal.senders.iter().filter(|sender| {
        sender.state == "streaming" && cluster.sync.has_standby(&sender.application_name)
    });
    was_here || is_gone && followers.count() > cluster.sync.quorum as usize
}

/// Returns whether a standby must leave the free lock alone, because the last leader has lost its key early and may still accept writes.
pub(super) fn may_rely_on_lease(
    s: &Situation<'_>,
    cluster: &Cluster,
    why: &mut Reasons,
) -> RuleResult<bool> {
    let holder = cluster.lease_holder.as_ref();
    let Some(holder) = holder.filter(|holder| *holder != s.me() && !s.is_primary()) else {
        return Ok(false);
    };
    let last = s.last_healthy.and_then(|view| view.member(holder));
    // As in a fast failover: with the quorum 0, every commit waits for this standby, so its promotion deposes the primary.
    if s.sync_is_active(cluster)
        && cluster.sync.has_leader(holder)
        && cluster.sync.has_standby(s.me())
        && cluster.sync.quorum == 0
        && !s.global.primary_silence_timeout.is_zero()
        && last.is_some_and(|member| member.data.seals)
    {
        return Ok(false);
    }
    // A leader that had not become a primary yet also reports a standby, and may still be promoted.
    if let Some(member) = last
        && !matches!(member.data.role, Some(Role::Replica | Role::Promoted))
        && let Some(url) = &member.data.api_url
    {
        let Some(peers) = s.peers else {
            let first = [(holder.clone(), url.clone())].into();
            return Err(NeedsPeerReports(everybody(s, cluster, first)));
        };
        if matches!(peers.get(holder), Some(Some(peer)) if peer.in_recovery) {
            return Ok(false);
        }
    }
    why.record(
        Rule::RaceLeaseNotOver,
        format!("the leader key of {holder} has disappeared before its lease was over, and {holder} may still accept writes"),
    );
    Ok(true)
}

/// Releases a lock that names this member without a known race, so that the race is repeated. This happens if an acquisition with an
/// unknown outcome was applied late, or if the store was restored from a backup. Other members may have led in between and made commits
/// that this member lacks. A primary that is not disqualified keeps the lock.
pub(crate) fn recheck_unconfirmed_lock(
    s: &Situation<'_>,
    cluster: &Cluster,
    why: &mut Reasons,
) -> Option<Step> {
    let late = s.memory.race.acquisition_outcome_unknown;
    if s.memory.seal.takeover_outcome_unknown && cluster.sync.has_leader(s.me()) {
        // The takeover was applied: it applies to one version of /sync only, so no other member has led since.
        return None;
    }
    if s.global.standby_cluster.is_some() || !late && !has_only_followed(s) {
        return None;
    }
    if let Some(wal) = s.wal().filter(|wal| wal.is_primary()) {
        let (rule, text) = primary_disqualification(s, cluster, wal)?;
        why.record(rule, text);
        if !s.global.pause && s.job.is_none() {
            why.summary("demoting self because I am not the healthiest node");
            return Some(demote(s, DemotionMode::Immediate));
        }
    }
    let (reason, outcome) = match late {
        true => (
            "the response to the lock request was lost, and another member may have led since; repeating the race",
            "released leader key voluntarily: it was acquired too late, racing for it again",
        ),
        false => (
            "the lock is mine, but this server is a standby and the agent has not acquired the lock: the store may have been \
             restored from a backup",
            "released leader key voluntarily: this member has not acquired it, racing for it",
        ),
    };
    why.record(Rule::RaceUnconfirmedLock, reason);
    why.summary(outcome);
    Some(Step::Store(StoreStep::ReleaseLeader { optime: None }))
}

/// Returns whether the server has only been a standby since its WAL was last compared with a primary's.
fn has_only_followed(s: &Situation<'_>) -> bool {
    let is_known = match s.server.process {
        Process::Absent => s.server.data_directory == DataDirectory::Valid,
        _ => s.wal().is_some(),
    };
    is_known
        && !s.is_primary()
        && !s.memory.divergence.is_former_primary()
        && !s.is_being_promoted()
}

/// Returns this primary's timeline and the latest one in `/history`, if the latter is newer.
fn behind_the_cluster(cluster: &Cluster, wal: &WalStatus) -> Option<(Timeline, Timeline)> {
    let (mine, known) = (wal.timeline?, cluster.timeline()?);
    (mine < known).then_some((mine, known))
}

/// Returns a member that publishes a newer timeline than `mine`.
fn newer_timeline<'a>(
    s: &Situation<'a>,
    cluster: &'a Cluster,
    mine: Timeline,
) -> Option<(&'a MemberName, Timeline)> {
    s.others(cluster)
        .filter_map(|member| Some((&member.name, member.data.timeline?)))
        .find(|(_, theirs)| *theirs > mine)
}
