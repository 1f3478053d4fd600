//! Manages synchronous standbys.
//!
//! Two records list them: `synchronous_standby_names` for PostgreSQL, and `/sync` for failovers. `/sync` must never name a standby that
//! lacks an acknowledged commit. So a standby is *added* to the names first, and to `/sync` only after it has confirmed all earlier
//! commits. It is *removed* from `/sync` first. Each rule derives one step of that order from the current state.

pub(crate) mod confirmation;
mod names;
mod quorum;
pub(crate) mod state;
#[cfg(test)]
mod tests;
mod walsenders;

use std::collections::BTreeSet;
use std::time::Duration;

use primacy_config::{GlobalConfig, SynchronousMode};
use primacy_model::{Cluster, Lsn, Member, MemberName, State, SyncState, WalSender, WalStatus};

use self::confirmation::position;
use self::names::{
    STRICT_PLACEHOLDER, SynchronousStandbys, any_names, listed_name, names, priority_names, quoted,
};
use self::quorum::{Goal, Names, State as QuorumState, Transition, transitions};
use self::walsenders::is_ambiguous;
use crate::decision::{DemotionMode, LocalStep, LogLevel, Step, StoreStep};
use crate::leader::demotion::demote;
use crate::race::votes::promoted_from;
use crate::reasons::Reasons;
use crate::rules::Rule;
use crate::situation::Situation;
use crate::{replay, zones};

/// Time between checks whether an added standby has confirmed.
const CONFIRMATION_INTERVAL: Duration = Duration::from_millis(200);

/// Returns the primary's next change to synchronous replication, if one is needed.
pub(crate) fn maintain(s: &Situation<'_>, cluster: &Cluster, why: &mut Reasons) -> Option<Step> {
    let step = next_change(s, cluster, why)?;
    if matches!(step, Step::Local(LocalStep::SetSynchronousStandbyNames(_)))
        && s.next_names_attempt().is_some()
    {
        // Nothing relies on the names before they are in effect, and the other duties of a primary must not wait for them.
        why.record(
            Rule::SyncNamesFailed,
            "synchronous_standby_names failed and is tried again later",
        );
        return None;
    }
    Some(step)
}

fn next_change(s: &Situation<'_>, cluster: &Cluster, why: &mut Reasons) -> Option<Step> {
    if !s.wants_sync() {
        return switch_off(s, cluster, why);
    }
    let wal = s.wal()?;
    why.summary("adjusting the synchronous standbys");
    if s.global.synchronous_mode == SynchronousMode::Quorum {
        return maintain_quorum(s, cluster, why);
    }
    let sync = &cluster.sync;
    if !sync.has_leader(s.me()) {
        why.record(Rule::SyncClaim, "/sync does not name me");
        return Some(write(s, cluster, BTreeSet::new()));
    }
    let listed = SynchronousStandbys::parse(&wal.synchronous_standby_names);
    let voters: BTreeSet<MemberName> = sync.standbys.iter().cloned().collect();
    let active = wanted(s, cluster);
    let confirmed: BTreeSet<MemberName> = confirmed(s, cluster)
        .into_iter()
        .filter(|name| active.contains(name))
        .collect();

    // Remove from /sync first. Voters of a quorum are not kept, because each may lack commits that the others have.
    let kept: BTreeSet<MemberName> = match sync.quorum {
        0 => voters.intersection(&confirmed).cloned().collect(),
        _ => BTreeSet::new(),
    };
    if active.is_empty() && s.global.synchronous_mode_strict {
        let (doubtful, held): (BTreeSet<_>, BTreeSet<_>) = voters
            .iter()
            .cloned()
            .partition(|name| is_ambiguous(s, wal, name));
        if doubtful.is_empty() {
            return enforce_strict_mode(s, cluster, &voters, 0, why);
        }
        let doubts: Vec<String> = doubtful
            .iter()
            .map(|name| removal_reason(s, cluster, name))
            .collect();
        why.record(Rule::SyncDuplicateName, doubts.join(", "));
        return Some(write(
            s,
            cluster,
            if sync.quorum == 0 { held } else { kept },
        ));
    }
    if kept != voters {
        why.record(
            Rule::SyncRemove,
            voters
                .difference(&kept)
                .map(|name| removal_reason(s, cluster, name))
                .collect::<Vec<_>>()
                .join(", "),
        );
        return Some(write(s, cluster, kept));
    }
    // Add to the names first.
    let value = priority_names(&active);
    if listed.members != active.iter().map(listed_name).collect::<BTreeSet<_>>()
        || listed.count != active.len()
        || listed.any
        || s.memory.sync.managed.as_deref() != Some(value.as_str())
        || !s.names_are_obeyed()
    {
        why.record(
            Rule::SyncNames,
            format!("synchronous_standby_names becomes {value:?}"),
        );
        return Some(Step::Local(LocalStep::SetSynchronousStandbyNames(Some(
            value,
        ))));
    }
    if confirmed != voters {
        why.record(
            Rule::SyncConfirmed,
            format!("{} confirmed", names(confirmed.difference(&voters))),
        );
        return Some(write(s, cluster, confirmed));
    }
    None
}

/// Returns the next change in quorum mode, derived from the state in effect.
fn maintain_quorum(s: &Situation<'_>, cluster: &Cluster, why: &mut Reasons) -> Option<Step> {
    let wal = s.wal()?;
    let sync = &cluster.sync;
    let Some(leader) = &sync.leader else {
        why.record(Rule::SyncClaim, "/sync names no leader");
        return Some(write(s, cluster, BTreeSet::new()));
    };
    let listed = SynchronousStandbys::parse(&wal.synchronous_standby_names);
    if !listed.members.is_empty() && !s.names_are_obeyed() {
        let value = wal.synchronous_standby_names.clone();
        why.record(
            Rule::SyncNotInEffect,
            format!("synchronous_standby_names is {value:?}, and may not be in effect yet"),
        );
        return Some(Step::Local(LocalStep::SetSynchronousStandbyNames(Some(
            value,
        ))));
    }
    let active: Names = wanted(s, cluster).iter().map(listed_name).collect();
    if active.is_empty() && s.global.synchronous_mode_strict && sync.has_leader(s.me()) {
        let voters = sync.standbys.iter().cloned().collect();
        return enforce_strict_mode(s, cluster, &voters, sync.quorum as usize, why);
    }
    let state = QuorumState {
        leader: listed_name(leader),
        quorum: sync.quorum as usize,
        voters: sync.standbys.iter().map(listed_name).collect(),
        count: listed.count.min(listed.members.len()),
        standbys: listed.members.clone(),
    };
    let goal = Goal {
        me: listed_name(s.me()),
        confirmed: quorum_confirmed(s, cluster, &listed, &active),
        wanted: node_count(s),
        active,
    };
    let spelled = |names: &Names| spell(names, cluster);
    match transitions(state, &goal).into_iter().next() {
        Some(Transition::Sync { count, standbys }) => {
            let value = any_names(count, &spelled(&standbys));
            why.record(
                Rule::SyncQuorum,
                format!("synchronous_standby_names becomes {value:?}"),
            );
            Some(Step::Local(LocalStep::SetSynchronousStandbyNames(Some(
                value,
            ))))
        }
        Some(Transition::Quorum { quorum, voters, .. }) => {
            let voters = spelled(&voters);
            why.record(
                Rule::SyncQuorum,
                format!("quorum {quorum} of {}", names(voters.iter())),
            );
            Some(Step::Store(StoreStep::WriteSync(SyncState {
                leader: Some(s.me().clone()),
                promoted_from: sync.promoted_from.filter(|_| !all_stream(wal, &voters)),
                is_recovered: false,
                standbys: voters,
                quorum: u32::try_from(quorum).unwrap_or(u32::MAX),
                version: sync.version,
            })))
        }
        Some(Transition::Restart) | None => {
            let value = any_names(listed.count, &spelled(&listed.members));
            let priority_form = !listed.members.is_empty() && !listed.any;
            if priority_form || s.memory.sync.managed.is_none() {
                why.record(
                    Rule::SyncQuorum,
                    "changing synchronous_standby_names to the quorum syntax",
                );
                return Some(Step::Local(LocalStep::SetSynchronousStandbyNames(Some(
                    value,
                ))));
            }
            if sync.promoted_from.is_none() || !all_stream(wal, &sync.standbys) {
                return None;
            }
            why.record(Rule::SyncQuorum, "all members of /sync stream my timeline");
            Some(Step::Store(StoreStep::WriteSync(SyncState {
                promoted_from: None,
                ..sync.clone()
            })))
        }
    }
}

fn all_stream(wal: &WalStatus, standbys: &[MemberName]) -> bool {
    let streaming = || wal.senders.iter().filter(|it| it.state == "streaming");
    standbys
        .iter()
        .all(|name| streaming().any(|it| name.matches_application_name(&it.application_name)))
}

/// Counts the listed standbys that have confirmed all commits from before the names took effect. Only active standbys count, because the
/// resolver assumes that.
fn quorum_confirmed(
    s: &Situation<'_>,
    cluster: &Cluster,
    listed: &SynchronousStandbys,
    active: &Names,
) -> usize {
    let Some(wal) = s.wal() else {
        return 0;
    };
    let progress = &s.memory.sync;
    if progress.names.as_deref() != Some(wal.synchronous_standby_names.as_str()) {
        return 0;
    }
    let confirmed: Names = wal
        .senders
        .iter()
        .filter(|sender| matches!(sender.sync_state.as_str(), "quorum" | "sync"))
        .map(|sender| sender.application_name.to_lowercase())
        .filter(|name| listed.members.contains(name) && active.contains(name))
        .filter(|name| {
            progress
                .confirmed
                .iter()
                .any(|known| known.matches_application_name(name))
        })
        .collect();
    let members = spell(&confirmed, cluster);
    let members = members.iter().filter(|name| !is_ambiguous(s, wal, name));
    members.count()
}

/// Maps lowercase application names back to member names.
fn spell(lower: &Names, cluster: &Cluster) -> Vec<MemberName> {
    let members = cluster.members.iter().map(|member| &member.name);
    let known: Vec<&MemberName> = members
        .chain(&cluster.sync.standbys)
        .chain(&cluster.sync.leader)
        .collect();
    lower
        .iter()
        .map(|name| {
            let spelled = known
                .iter()
                .find(|known| known.matches_application_name(name));
            spelled.map_or_else(|| MemberName::new(name.clone()), |known| (*known).clone())
        })
        .collect()
}

/// Returns the wait that ends a pass. It is short while a change is incomplete.
pub(crate) fn next_check(s: &Situation<'_>, cluster: &Cluster) -> Step {
    if let Some(at) = s.next_names_attempt() {
        return Step::WaitUntil(at);
    }
    if !s.wants_sync() {
        return Step::Wait;
    }
    let voters: BTreeSet<MemberName> = cluster.sync.standbys.iter().cloned().collect();
    let active: BTreeSet<MemberName> = wanted(s, cluster).into_iter().collect();
    let unsettled = s.global.synchronous_mode == SynchronousMode::Quorum
        && cluster.sync.quorum as usize != active.len().saturating_sub(node_count(s));
    if active.is_empty() && s.global.synchronous_mode_strict {
        // Strict mode keeps `/sync` unchanged until a standby returns.
        return Step::Wait;
    }
    if active != voters || unsettled {
        Step::WaitUntil(s.now + CONFIRMATION_INTERVAL)
    } else {
        Step::Wait
    }
}

/// Returns why `/sync` forbids the promotion of a standby that holds the lock.
///
/// The lock may have been acquired long after the race, or by a previous agent. Another leader may have removed this member from `/sync`
/// since, and acknowledged commits without it. Every leader writes `/sync` first, so there was none if `/sync` still has the version from
/// the race or names this member as the primary. An operator's choice is visible in the request until the lock is won, and in pause until
/// the promotion.
pub(crate) fn outdated_race(s: &Situation<'_>, cluster: &Cluster) -> Option<String> {
    let sync = &cluster.sync;
    if !s.sync_is_active(cluster) || sync.has_leader(s.me()) {
        return None;
    }
    let judged = s.memory.race.sync_version.is_some() && s.memory.race.sync_version == sync.version;
    let request = cluster.failover.as_ref();
    let chosen = request.is_some_and(|request| {
        !request.is_switchover() && request.candidate.as_ref() == Some(s.me())
    });
    if judged || chosen {
        return None;
    }
    let members = names(sync.leader.iter().chain(&sync.standbys));
    if s.needs_votes(cluster) {
        // The members reported their positions under a different /sync.
        return Some(format!(
            "/sync has changed since the votes were counted, to quorum {} of {members}",
            sync.quorum
        ));
    }
    let member = sync.has_member(s.me());
    (!member).then(|| format!("synchronous mode, and I am not in /sync: {members}"))
}

/// Prepares a promotion. First, `/sync` names this member as the primary, with the former primary and its synchronous standbys as standbys.
/// Then `synchronous_standby_names` lists the same members. No commit is acknowledged in between, so any of them can lead if a crash or
/// `pre_promote` prevents the promotion.
pub(crate) fn before_promotion(
    s: &Situation<'_>,
    cluster: &Cluster,
    why: &mut Reasons,
) -> Option<Step> {
    if !s.wants_sync() {
        // Commits will not wait for standbys, so a stale /sync could elect a member without them when the mode is switched on again.
        return unpublish(cluster, why);
    }
    if s.global.synchronous_mode == SynchronousMode::Quorum && cluster.sync.is_active() {
        return before_quorum_promotion(s, cluster, why);
    }
    if !cluster.sync.has_leader(s.me()) || cluster.sync.quorum > 0 {
        // Where a quorum was enough, no standby alone is known to have every commit.
        let complete = cluster.sync.quorum == 0;
        let members = cluster.sync.standbys.iter().chain(&cluster.sync.leader);
        let standbys = members
            .filter(|name| complete && *name != s.me())
            .cloned()
            .collect();
        why.record(
            Rule::SyncBeforePromotion,
            "publishing myself in /sync before the promotion",
        );
        why.summary("publishing the synchronous state before the promotion");
        return Some(write(s, cluster, standbys));
    }
    names_before_promotion(s, cluster, why)
}

/// The commits of the new primary wait for the standbys in `/sync` from the first one on.
///
/// If the names cannot be put into effect, for example because a configuration file has an error, `/sync` names this member
/// alone before the promotion. Then no member can take over that may lack a commit. Strict mode permits no commits that only
/// one member has, so the lock is released.
fn names_before_promotion(s: &Situation<'_>, cluster: &Cluster, why: &mut Reasons) -> Option<Step> {
    let value = names_by_sync(s.global, s.me(), cluster);
    if s.memory.sync.obeys(&value) {
        return None;
    }
    if s.next_names_attempt().is_none() {
        why.record(
            Rule::SyncBeforePromotion,
            format!("synchronous_standby_names is {value:?} before the promotion"),
        );
        why.summary("setting synchronous_standby_names before the promotion");
        return Some(Step::Local(LocalStep::SetSynchronousStandbyNames(Some(
            value,
        ))));
    }
    if s.global.synchronous_mode_strict {
        why.record(
            Rule::SyncNamesFailed,
            "synchronous_standby_names cannot be put into effect, and strict mode needs it",
        );
        if s.is_being_promoted() {
            why.summary("demoting self because synchronous_standby_names has no effect");
            return Some(demote(s, DemotionMode::Immediate));
        }
        why.summary("released leader key because synchronous_standby_names has no effect");
        return Some(Step::Store(StoreStep::ReleaseLeader { optime: None }));
    }
    if cluster.sync.standbys.is_empty() {
        return None;
    }
    why.record_and_log(
        Rule::SyncNamesFailed,
        LogLevel::Warning,
        "synchronous_standby_names cannot be put into effect: promoting without synchronous standbys",
    );
    why.summary("removing the synchronous standbys from /sync before the promotion");
    Some(write(s, cluster, BTreeSet::new()))
}

/// Derives `synchronous_standby_names` from `/sync` alone: before a promotion, or before the start of a primary whose earlier value is
/// unknown.
pub(crate) fn names_by_sync(global: &GlobalConfig, me: &MemberName, cluster: &Cluster) -> String {
    let sync = &cluster.sync;
    let members: Vec<&MemberName> = sync.standbys.iter().chain(&sync.leader).collect();
    let others: Vec<MemberName> = members
        .iter()
        .filter(|name| **name != me)
        .map(|name| (*name).clone())
        .collect();
    if global.synchronous_mode_strict
        && (others.is_empty() || !zones::admits_all(global, cluster, me, &others))
    {
        return quoted(STRICT_PLACEHOLDER);
    }
    if global.synchronous_mode != SynchronousMode::Quorum && sync.quorum == 0 {
        return priority_names(&others);
    }
    let least = usize::from(global.synchronous_mode_strict);
    let all = others.len() + 1;
    let count = all
        .saturating_sub(sync.quorum as usize + 1)
        .max(least)
        .min(others.len());
    any_names(count, &others)
}

/// Prepares a promotion in quorum mode. The members and the quorum in `/sync` stay until the new primary has observed its standbys, and
/// commits wait for enough of those members. Only the leader changes: the leader in `/sync` may win without votes, and the former one will
/// lack the new commits.
fn before_quorum_promotion(
    s: &Situation<'_>,
    cluster: &Cluster,
    why: &mut Reasons,
) -> Option<Step> {
    let sync = &cluster.sync;
    if !sync.has_leader(s.me()) {
        let members: BTreeSet<&MemberName> = sync.standbys.iter().chain(&sync.leader).collect();
        why.record(
            Rule::SyncBeforePromotion,
            "naming myself in /sync before the promotion",
        );
        why.summary("publishing the synchronous state before the promotion");
        return Some(Step::Store(StoreStep::WriteSync(SyncState {
            leader: Some(s.me().clone()),
            standbys: members
                .into_iter()
                .filter(|name| *name != s.me())
                .cloned()
                .collect(),
            quorum: sync.quorum,
            promoted_from: promoted_from(s, cluster),
            is_recovered: false,
            version: sync.version,
        })));
    }
    names_before_promotion(s, cluster, why)
}

/// Switches synchronous mode off: deletes `/sync` first, then resets the names.
fn switch_off(s: &Situation<'_>, cluster: &Cluster, why: &mut Reasons) -> Option<Step> {
    if let Some(step) = unpublish(cluster, why) {
        return Some(step);
    }
    if s.memory.sync.managed.is_some() {
        why.record(
            Rule::SyncOff,
            "synchronous mode is off: the user's own names apply",
        );
        return Some(Step::Local(LocalStep::SetSynchronousStandbyNames(None)));
    }
    None
}

fn unpublish(cluster: &Cluster, why: &mut Reasons) -> Option<Step> {
    let version = cluster.sync.version.filter(|_| cluster.sync.is_active())?;
    why.summary("leaving synchronous mode");
    why.record(
        Rule::SyncOff,
        "synchronous mode is off: clearing /sync first",
    );
    Some(Step::Store(StoreStep::DeleteSync(version)))
}

/// Handles strict mode without an eligible standby. `/sync` stays unchanged, and commits wait for its standbys or for a placeholder.
fn enforce_strict_mode(
    s: &Situation<'_>,
    cluster: &Cluster,
    voters: &BTreeSet<MemberName>,
    quorum: usize,
    why: &mut Reasons,
) -> Option<Step> {
    let wal = s.wal()?;
    let count = voters.len().saturating_sub(quorum).max(1);
    let voters = voters.iter().filter(|name| !is_ambiguous(s, wal, name));
    let voters: Vec<MemberName> = voters.cloned().collect();
    let quorum_mode = s.global.synchronous_mode == SynchronousMode::Quorum;
    let needed = if quorum_mode { count } else { voters.len() };
    // Fewer names could confirm a commit that another member of `/sync` lacks.
    let voters = match zones::admits_all(s.global, cluster, s.me(), &voters) {
        true => voters,
        false => Vec::new(),
    };
    let value = if voters.is_empty() || needed > voters.len() {
        quoted(STRICT_PLACEHOLDER)
    } else if quorum_mode {
        any_names(count, &voters)
    } else {
        priority_names(&voters)
    };
    // A standby that is stopping is no longer a candidate, and confirms commits until its connection ends.
    let confirming = voters.iter().filter(|name| {
        wal.senders.iter().any(|sender| {
            sender.state == "streaming" && name.matches_application_name(&sender.application_name)
        })
    });
    if voters.is_empty() || confirming.count() < needed {
        why.record_and_log(
            Rule::SyncStrict,
            LogLevel::Warning,
            "No active replication connections from Patroni members and synchronous_mode_strict is requested: commits wait",
        );
    } else {
        why.record(
            Rule::SyncStrict,
            "no member may be synchronous, but the standbys in /sync still confirm commits",
        );
    }
    let in_effect = s.wal().map(|wal| wal.synchronous_standby_names.as_str());
    if in_effect != Some(value.as_str())
        || s.memory.sync.managed.as_deref() != Some(value.as_str())
        || !s.names_are_obeyed()
    {
        return Some(Step::Local(LocalStep::SetSynchronousStandbyNames(Some(
            value,
        ))));
    }
    None
}

fn write(s: &Situation<'_>, cluster: &Cluster, standbys: BTreeSet<MemberName>) -> Step {
    Step::Store(StoreStep::WriteSync(SyncState {
        leader: Some(s.me().clone()),
        standbys: standbys.into_iter().collect(),
        quorum: 0,
        promoted_from: None,
        is_recovered: false,
        version: cluster.sync.version,
    }))
}

/// Returns the members that should be synchronous, in order of preference.
fn wanted(s: &Situation<'_>, cluster: &Cluster) -> Vec<MemberName> {
    let Some(wal) = s.wal() else {
        return Vec::new();
    };
    let mut candidates: Vec<(&Member, &WalSender, Lsn)> = wal
        .senders
        .iter()
        .filter(|sender| sender.state == "streaming")
        .filter_map(|sender| {
            let member = s.others(cluster).find(|member| {
                member
                    .name
                    .matches_application_name(&sender.application_name)
            })?;
            Some((member, sender, position(&wal.synchronous_commit, sender)?))
        })
        .filter(|(member, ..)| !member.data.tags.nosync() && !is_ambiguous(s, wal, &member.name))
        .collect();
    // A standby may accept connections only after a transaction has ended. In strict mode, its commit waits for that very standby.
    let is_in = |member: &Member, state| member.data.state == Some(state);
    let is_any_running = candidates
        .iter()
        .any(|(member, ..)| is_in(member, State::Running));
    let state = match s.global.synchronous_mode_strict && !is_any_running {
        true => State::Starting,
        false => State::Running,
    };
    candidates.retain(|(member, ..)| is_in(member, state));
    let eligible: BTreeSet<&str> = candidates.iter().map(|(m, ..)| m.name.as_str()).collect();
    candidates.retain(|(member, ..)| !cascades_from(member, cluster, &eligible));
    let lagging: BTreeSet<&MemberName> = candidates
        .iter()
        .filter(|(member, sender, _)| {
            replay::should_be_replaced(member, sender, &candidates, cluster)
        })
        .map(|(member, ..)| &member.name)
        .collect();
    candidates.sort_by(|(a, sender_a, lsn_a), (b, sender_b, lsn_b)| {
        let key = |member: &Member, sender: &WalSender, lsn: Lsn| {
            (
                member.data.tags.sync_priority(),
                !lagging.contains(&member.name),
                preference(&sender.sync_state),
                lsn,
            )
        };
        key(b, sender_b, *lsn_b)
            .cmp(&key(a, sender_a, *lsn_a))
            .then_with(|| a.name.cmp(&b.name))
    });
    candidates.sort_by_key(|(member, ..)| member.data.tags.nofailover());
    if let Some(limit) = s.global.maximum_lag_on_syncnode {
        let furthest = if candidates.len() == 1 {
            wal.flush_lsn
        } else {
            candidates
                .iter()
                .map(|(.., lsn)| *lsn)
                .max()
                .unwrap_or_default()
        };
        candidates.retain(|(.., lsn)| lsn.behind(furthest) <= limit);
    }
    let count = node_count(s);
    let quorum = s.global.synchronous_mode == SynchronousMode::Quorum;
    let mut members = candidates.into_iter().map(|(member, ..)| member).collect();
    zones::arrange(s, &mut members, count);
    let is_incomplete = (members.iter().take(count)).any(|it| !cluster.sync.has_standby(&it.name));
    members
        .into_iter()
        .enumerate()
        .filter(|(index, member)| {
            // A lagging standby stays until its successor is in `/sync`, so that the cluster always has a candidate.
            let stays = is_incomplete
                && lagging.contains(&member.name)
                && cluster.sync.has_standby(&member.name);
            *index < count || stays || (quorum && !member.data.tags.nofailover())
        })
        .map(|(_, member)| member.name.clone())
        .collect()
}

/// How many standbys a commit should wait for.
fn node_count(s: &Situation<'_>) -> usize {
    let at_least = u32::from(s.global.synchronous_mode_strict);
    s.global.synchronous_node_count.max(at_least) as usize
}

/// Ranks a `sync_state`, so that the current synchronous standbys are preferred.
fn preference(sync_state: &str) -> u8 {
    match sync_state {
        "sync" => 3,
        "quorum" => 2,
        "potential" => 1,
        _ => 0,
    }
}

/// Returns whether the member cascades, directly or indirectly, from an eligible member.
fn cascades_from(member: &Member, cluster: &Cluster, eligible: &BTreeSet<&str>) -> bool {
    let mut at = member;
    for _ in 0..cluster.members.len() {
        let Some(source) = at.replicates_from() else {
            return false;
        };
        if eligible.contains(source) {
            return true;
        }
        match cluster.member(source) {
            Some(next) => at = next,
            None => return false,
        }
    }
    false
}

/// Why a synchronous standby is no longer one.
fn removal_reason(s: &Situation<'_>, cluster: &Cluster, name: &MemberName) -> String {
    let Some(member) = cluster.member(name) else {
        return format!("{name} has no member key");
    };
    if member.data.tags.nosync() {
        return format!("{name} has opted out of synchronous replication");
    }
    let mode = s.global.synchronous_cross_site;
    let is_in_other_site = !mode.prefers(s.local.site.as_deref(), member.data.site.as_deref());
    if s.wal().is_some_and(|wal| is_ambiguous(s, wal, name)) {
        return format!("another server streams as {name}, PostgreSQL cannot tell them apart");
    }
    let senders = s.wal().map_or(&[][..], |wal| &wal.senders);
    let sender = senders
        .iter()
        .find(|sender| name.matches_application_name(&sender.application_name));
    match (member.data.state, sender) {
        (_, None) => format!("{name} does not stream from this server"),
        (Some(State::Running), Some(sender)) if sender.state != "streaming" => {
            format!("{name} does not stream: {}", sender.state)
        }
        (Some(State::Running), Some(_)) if member.data.has_replay_lag => {
            format!("{name} has replay lag")
        }
        (Some(State::Running), Some(_)) if is_in_other_site => {
            format!("synchronous_cross_site prefers another site than that of {name}")
        }
        (Some(State::Running), Some(_)) => {
            let limit = match s.global.maximum_lag_on_syncnode {
                Some(limit) => format!("; maximum_lag_on_syncnode {limit}"),
                None => String::new(),
            };
            format!("other standbys are preferred to {name}{limit}")
        }
        (state, Some(_)) => {
            let state = state.map_or("in no known state", State::as_str);
            format!("{name} is {state}")
        }
    }
}

/// Returns the standbys that have all acknowledged commits. Each is listed in the current names and has `sync_state` "sync". It is also
/// already in `/sync`, or past the position at which the names took effect.
fn confirmed(s: &Situation<'_>, cluster: &Cluster) -> BTreeSet<MemberName> {
    let Some(wal) = s.wal() else {
        return BTreeSet::new();
    };
    let listed = SynchronousStandbys::parse(&wal.synchronous_standby_names);
    let progress = &s.memory.sync;
    s.others(cluster)
        .filter(|member| {
            let sender = wal.senders.iter().find(|sender| {
                member
                    .name
                    .matches_application_name(&sender.application_name)
                    && sender.sync_state == "sync"
            });
            sender.is_some()
                && listed.members.contains(&listed_name(&member.name))
                && ((cluster.sync.quorum == 0 && cluster.sync.has_standby(&member.name))
                    || (progress.names.as_deref() == Some(wal.synchronous_standby_names.as_str())
                        && progress
                            .confirmed
                            .iter()
                            .any(|name| member.name.matches_application_name(name))))
        })
        .map(|member| member.name.clone())
        .collect()
}
