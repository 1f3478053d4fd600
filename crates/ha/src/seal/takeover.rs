//! Decides when a sealed voter replaces the leader. The steps refer to the argument in `mod.rs`.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use primacy_model::{Cluster, Lsn, MemberName, ReplicationState, SyncState};

use super::rules::{HAS_CONTACT, REQUEST_INTERVAL, SEAL_TIMEOUT, other_members, report, request};
use super::{Seal, SealReport, TakeOver};
use crate::decision::{LocalStep, Step, StoreStep, Upstream};
use crate::race::votes::promoted_from;
use crate::reasons::Reasons;
use crate::rules::Rule;
use crate::situation::Situation;

/// Time that the preferred member has before the others act, from the moment when they refused WAL. It has to end its own stream,
/// and to hear from the others.
const PREFERENCE_DELAY: Duration = Duration::from_millis(600);

/// Maximum time from the seal to wait for a member that can follow. A busy host needs a third of it to end its stream.
const FOLLOWER_TIMEOUT: Duration = Duration::from_millis(1500);

/// Maximum time to wait for a follower in strict mode, after `primary_silence_timeout`. No commit succeeds without one, and a rewind takes
/// longer.
const STRICT_FOLLOWER_TIMEOUT: Duration = Duration::from_secs(5);

/// The responses of the other members to the request for a seal.
type Seals = BTreeMap<MemberName, Result<SealReport, String>>;

/// Of two candidates, the one of the higher rank takes over.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank<'a> {
    flushed: Lsn,
    is_in_leaders_site: bool,
    priority: i64,
    name: Reverse<&'a MemberName>,
}

/// Returns the next step of an eligible voter that has ended its stream.
pub(super) fn decide(
    s: &Situation<'_>,
    cluster: &Cluster,
    seal: &Seal,
    why: &mut Reasons,
) -> Option<Step> {
    let leader = cluster.leader_name()?;
    let members = other_members(s, cluster, leader);
    let none = Seals::new();
    let seals = match &s.answers.seals {
        Some(seals) => seals,
        None if members.is_empty() => &none,
        None => {
            let request = request(cluster)?;
            return Some(Step::AskSeals { request, members });
        }
    };
    let ask_again = |age: Duration| {
        let at = (seal.since + age).min(s.now + REQUEST_INTERVAL);
        Some(Step::WaitUntil(at))
    };
    let age = s.now.since(seal.since);
    let mine = report(s, cluster, seal)?;
    if mine.followed.is_none() {
        let reason = format!("this server has not streamed from {leader} since it started");
        why.record(Rule::SealCount, reason);
        return ask_again(SEAL_TIMEOUT);
    }
    let has_contact = |refusal: &String| refusal.trim_end().ends_with(HAS_CONTACT);
    if let Some((name, _)) = seals
        .iter()
        .find(|(_, it)| it.as_ref().is_err_and(has_contact))
    {
        why.record(
            Rule::SealUnconfirmed,
            format!("{leader} responds to {name}"),
        );
        return ask_again(SEAL_TIMEOUT);
    }
    if let Some((name, delay)) = preferred_candidate(s, cluster, seals, &mine)
        && age < delay
    {
        why.record(Rule::SealPreference, format!("{name} should take over"));
        return ask_again(delay);
    }
    if !seal.has_copied
        && let Some((source, end)) = longer_wal(cluster, seals, &mine)
    {
        let reason = format!(
            "{source} has WAL up to {end}, and this member up to {}",
            mine.flushed
        );
        why.record(Rule::SealCopy, reason);
        why.summary(format!("copying the last WAL of {leader} from {source}"));
        return Some(Step::Local(LocalStep::CopyWal { source, end }));
    }
    // Step 1: after this many seals, the leader acknowledges nothing that their givers lack.
    let needed = cluster.sync.quorum as usize + 1;
    let counted = count_seals(cluster, seals, &mine);
    if counted < needed {
        let reason = format!("{counted} of {needed} necessary standbys refuse WAL from {leader}");
        why.record(Rule::SealCount, reason);
        return ask_again(SEAL_TIMEOUT);
    }
    if (age < FOLLOWER_TIMEOUT || needs_follower(s))
        && let Some(name) = awaited_follower(cluster, seals, &mine)
    {
        let reason =
            format!("{name} may still get WAL from {leader}, and no other member could follow");
        why.record(Rule::SealFollower, reason);
        return ask_again(if needs_follower(s) {
            SEAL_TIMEOUT
        } else {
            FOLLOWER_TIMEOUT
        });
    }
    why.record(
        Rule::SealTakeover,
        format!("enough synchronous standbys ({counted}) refuse WAL from {leader}, and none is ahead of {}", mine.flushed),
    );
    why.summary(format!("taking over from {leader}, which does not respond"));
    take_over(s, cluster, leader)
}

/// Returns whether strict mode justifies a longer wait for a follower, if necessary in a second seal.
fn needs_follower(s: &Situation<'_>) -> bool {
    let limit = s.global.primary_silence_timeout + STRICT_FOLLOWER_TIMEOUT;
    let silence = s.memory.seal.silence.as_ref();
    s.global.synchronous_mode_strict && silence.is_some_and(|it| s.now.since(it.since) < limit)
}

fn reports(seals: &Seals) -> impl Iterator<Item = (&MemberName, &SealReport)> {
    let seals = seals.iter();
    seals.filter_map(|(name, seal)| Some((name, seal.as_ref().ok()?)))
}

/// Returns whether the WAL of one member is a prefix of the other's, because both have it from the same leader.
fn is_comparable(theirs: &SealReport, mine: &SealReport) -> bool {
    theirs.version == mine.version
        && theirs.followed.is_some()
        && theirs.followed == mine.followed
        && theirs.timeline == mine.timeline
}

/// Step 2: the seal of a voter counts if this member has all of its WAL. The result includes this member's own seal.
fn count_seals(cluster: &Cluster, seals: &Seals, mine: &SealReport) -> usize {
    let counts = |(name, theirs): &(&MemberName, &SealReport)| {
        cluster.sync.has_standby(name)
            && is_comparable(theirs, mine)
            && theirs.flushed <= mine.flushed
    };
    1 + reports(seals).filter(counts).count()
}

/// Returns a voter that should take over instead of this member, and the time that it gets.
fn preferred_candidate<'a>(
    s: &Situation<'_>,
    cluster: &Cluster,
    seals: &'a Seals,
    mine: &SealReport,
) -> Option<(&'a MemberName, Duration)> {
    let own = rank(cluster, s.me(), mine.flushed);
    let delay = |name, seal: &Result<SealReport, String>| match seal {
        Ok(seal) if !seal.is_eligible => None,
        // This member would have to copy its WAL, and could not respond to it meanwhile.
        Ok(seal) if is_comparable(seal, mine) && seal.flushed > mine.flushed => {
            Some(FOLLOWER_TIMEOUT)
        }
        // Operators use the priority to keep the primary in one site, so a busy host gets as long as a follower.
        Ok(seal) => match rank(cluster, name, seal.flushed) {
            theirs if theirs <= own => None,
            theirs if theirs.priority > own.priority => Some(FOLLOWER_TIMEOUT),
            _ => Some(PREFERENCE_DELAY),
        },
        // It may respond yet. Its site is no reason to wait, because it may be lost with the leader.
        Err(_) => {
            let theirs = rank(cluster, name, mine.flushed);
            (theirs > own && theirs.priority > own.priority).then_some(PREFERENCE_DELAY)
        }
    };
    let voters = seals
        .iter()
        .filter(|(name, _)| cluster.sync.has_standby(name));
    let better = voters.filter_map(|(name, seal)| Some((name, delay(name, seal)?)));
    better.max_by_key(|(_, delay)| *delay)
}

fn rank<'a>(cluster: &Cluster, name: &'a MemberName, flushed: Lsn) -> Rank<'a> {
    let member = cluster.member(name);
    let site = member.and_then(|member| member.data.site.as_ref());
    Rank {
        flushed,
        is_in_leaders_site: site.is_some() && site == cluster.status.current_site.as_ref(),
        priority: member.map_or(0, |member| member.data.tags.failover_priority()),
        name: Reverse(name),
    }
}

/// Returns the sealed member with the longest WAL and its position, if it is ahead of this member.
fn longer_wal(cluster: &Cluster, seals: &Seals, mine: &SealReport) -> Option<(Upstream, Lsn)> {
    let (name, longest) = reports(seals)
        .filter(|(_, theirs)| is_comparable(theirs, mine) && theirs.flushed > mine.flushed)
        .max_by_key(|(_, theirs)| theirs.flushed)?;
    let source = Upstream::Member {
        name: name.clone(),
        connection: cluster.member(name)?.data.connection()?,
    };
    Some((source, longest.flushed))
}

/// Returns a streaming member that has not sealed yet, unless another one is certain to follow this member without a repair.
fn awaited_follower<'a>(
    cluster: &Cluster,
    seals: &'a Seals,
    mine: &SealReport,
) -> Option<&'a MemberName> {
    let can_follow = |(_, theirs): (&MemberName, &SealReport)| {
        theirs.timeline == mine.timeline && theirs.flushed <= mine.flushed
    };
    if reports(seals).any(can_follow) {
        return None;
    }
    let streams = |name: &MemberName| {
        let member = cluster.member(name);
        member.is_some_and(|it| it.data.replication_state == Some(ReplicationState::Streaming))
    };
    let mut unsealed = seals.iter().filter(|(_, seal)| seal.is_err());
    unsealed
        .find(|(name, _)| streams(name))
        .map(|(name, _)| name)
}

fn take_over(s: &Situation<'_>, cluster: &Cluster, leader: &MemberName) -> Option<Step> {
    let sync = &cluster.sync;
    let mut standbys: Vec<MemberName> = sync.standbys.iter().chain([leader]).cloned().collect();
    standbys.retain(|name| name != s.me());
    standbys.sort();
    Some(Step::Store(StoreStep::TakeOver(TakeOver {
        deposed: leader.clone(),
        leader: cluster.leader.as_ref()?.version,
        config: cluster.config.as_ref().map(|config| config.version),
        sync: SyncState {
            leader: Some(s.me().clone()),
            standbys,
            quorum: sync.quorum,
            promoted_from: promoted_from(s, cluster),
            is_recovered: false,
            version: sync.version,
        },
    })))
}
