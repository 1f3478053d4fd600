//! Compares this member's WAL with that of the other candidates.

use std::collections::BTreeMap;

use primacy_model::{Cluster, Lsn, MemberName, Role, State};

use super::members::failover_limitation;
use super::position::WalPosition;
use super::votes::Votes;
use crate::decision::LogLevel;
use crate::eligibility::excess_lag;
use crate::reasons::{NeedsPeerReports, Reasons, RuleResult};
use crate::rules::Rule;
use crate::situation::Situation;
use crate::switchover::handover;
use crate::zones::SiteRank;
use crate::{replay, zones};

pub(super) fn compare_with_peers(
    s: &Situation<'_>,
    cluster: &Cluster,
    candidates: BTreeMap<MemberName, String>,
    check_lag: bool,
    old_leader: Option<&MemberName>,
    why: &mut Reasons,
) -> RuleResult<bool> {
    let Some(wal) = s.wal() else {
        return Ok(false);
    };
    let mine = WalPosition::of(wal);
    // The last leader of a site that has returned may have published WAL that was given up since.
    if check_lag && !crate::link::streams(s) && is_lagging(s, cluster, mine.position, why) {
        return Ok(false);
    }
    if s.global.check_timeline
        && s.global.standby_cluster.is_none()
        && let Some(known) = cluster.timeline()
        && s.memory
            .last_timeline
            .is_none_or(|timeline| timeline < known)
    {
        why.record(
            Rule::RaceTimeline,
            match s.memory.last_timeline {
                Some(mine) => format!("check_timeline: my timeline {mine} < the cluster's {known}"),
                None => format!("check_timeline: my timeline is unknown, the cluster's is {known}"),
            },
        );
        return Ok(false);
    }
    if candidates.is_empty() {
        why.record(Rule::RaceNoPeers, "there is no member to compare with");
        return Ok(Votes::begin(s, cluster).suffice(s, cluster, mine, why));
    }
    let Some(peers) = s.peers else {
        return Err(NeedsPeerReports(candidates));
    };
    let sync_active = s.sync_is_active(cluster);
    let chosen = cluster
        .failover
        .as_ref()
        .and_then(|it| it.candidate.as_ref())
        == Some(s.me());
    let mut votes = Votes::begin(s, cluster);
    for name in candidates.keys() {
        let Some(Some(peer)) = peers.get(name) else {
            if let Some(theirs) = ahead_by_its_key(s, cluster, name, mine) {
                why.record(
                    Rule::RaceAheadButSilent,
                    format!(
                        "{name} does not answer, but it was ahead of my wal position less than ttl ago ({}): it may take \
                         the lock",
                        theirs.compared_with(mine)
                    ),
                );
                return Ok(false);
            }
            if handover::is_returning(s, cluster, name, mine.position) {
                why.record(
                    Rule::SwitchoverPosition,
                    format!("{name} was the last primary, has more WAL, and is starting"),
                );
                return Ok(false);
            }
            why.record(
                Rule::RacePeerUnreachable,
                format!("{name} did not respond and is ignored"),
            );
            continue;
        };
        if let Some(failover_limitation) = failover_limitation(peer) {
            why.record(
                Rule::RacePeerIneligible,
                format!("{name} is no candidate: {failover_limitation}"),
            );
            if s.needs_votes(cluster) && peer.in_recovery {
                votes.add(s, cluster, mine, name, peer, why);
            }
            continue;
        }
        if !peer.in_recovery {
            why.record(
                Rule::RacePeerIsPrimary,
                format!("{name} is a primary and still alive"),
            );
            return Ok(false);
        }
        let theirs = WalPosition::of_peer(peer);
        if theirs.is_ahead_of(mine) {
            if sync_active && cluster.sync.has_leader(name) {
                why.record(
                    Rule::RacePeerAhead,
                    format!("{name} is ahead; it was the synchronous primary"),
                );
                votes.is_peer_ahead = true;
                continue;
            }
            why.record_and_log(
                Rule::RacePeerAhead,
                LogLevel::Info,
                format!(
                    "Wal position of {name} is ahead of my wal position ({})",
                    theirs.compared_with(mine)
                ),
            );
            return Ok(false);
        }
        let exempt = if sync_active {
            cluster.sync.leader.as_ref()
        } else {
            old_leader
        };
        let priority = peer.tags.failover_priority();
        let own = s.local.tags.failover_priority();
        // All other members defer to the operator's candidate, regardless of site and priority.
        let is_tie =
            !chosen && theirs.equals(mine) && mine.position != Lsn::ZERO && exempt != Some(name);
        let [here, there] =
            [&s.local.site, &peer.site].map(|site| SiteRank::of(cluster, site.as_ref()));
        if is_tie && here < there && zones::awaits_better_site(s) {
            let place = match (there, &peer.site) {
                (SiteRank::Preferred, Some(site)) => format!("in the preferred site {site}"),
                _ => "outside the site that the leader is to leave".into(),
            };
            why.record(
                Rule::RacePeerSite,
                format!("{name} has the same WAL position, and is {place}"),
            );
            return Ok(false);
        }
        if is_tie && here <= there && own < priority {
            why.record_and_log(
                Rule::RacePeerPriority,
                LogLevel::Info,
                format!("{name} has equally tolerable WAL position and priority {priority}, while this node has priority {own}"),
            );
            return Ok(false);
        }
        if is_tie && here <= there && own == priority && replay::yields_to(s, peer) {
            let replay = s.memory.replay.current;
            why.record(
                Rule::RacePeerReplay,
                format!("{name} has the same WAL position, and I must first replay {replay}"),
            );
            return Ok(false);
        }
        votes.add(s, cluster, mine, name, peer, why);
    }
    Ok(votes.suffice(s, cluster, mine, why))
}

/// Returns the last published WAL position of an unresponsive standby if it is ahead of `mine`. Member keys live for `ttl` after their last
/// write. That standby gets one `ttl` to take the lock, because its key does not show whether it can.
fn ahead_by_its_key(
    s: &Situation<'_>,
    cluster: &Cluster,
    name: &MemberName,
    mine: WalPosition,
) -> Option<WalPosition> {
    let since = s.memory.race.unlocked_since?;
    if s.now.since(since) >= s.global.ttl {
        return None;
    }
    let data = &cluster.member(name)?.data;
    let may_win = data.state == Some(State::Running)
        && data.role == Some(Role::Replica)
        && !data.tags.nofailover();
    let theirs = WalPosition::new(data.timeline, data.xlog_location?);
    (may_win && theirs.is_ahead_of(mine)).then_some(theirs)
}

fn is_lagging(s: &Situation<'_>, cluster: &Cluster, mine: Lsn, why: &mut Reasons) -> bool {
    let lag = mine.behind(cluster.status.optime);
    let limit = s.global.maximum_lag_on_failover;
    let lagging = excess_lag(mine, cluster, s.global).is_some();
    let relation = if lagging { ">" } else { "<=" };
    why.record(
        Rule::RaceLag,
        format!("lag {lag} {relation} maximum_lag_on_failover {limit}"),
    );
    if lagging && let Some(deposed) = replaced_upstream(s, cluster) {
        why.record(
            Rule::RaceLag,
            format!(
                "the lag does not count: {deposed} may have written that WAL after it was deposed"
            ),
        );
        return false;
    }
    lagging
}

/// Returns the leader that this synchronous standby last streamed from, if another member has taken its place in `/sync`. It may
/// have published WAL that no standby confirmed, and it cannot lead itself. `/sync` still protects every acknowledged commit.
fn replaced_upstream<'a>(s: &Situation<'a>, cluster: &Cluster) -> Option<&'a MemberName> {
    let followed = s.memory.seal.followed.as_ref()?;
    let is_synchronous = s.sync_is_active(cluster) && cluster.sync.has_member(s.me());
    let is_same_server = s.server.process.postmaster() == Some(followed.server);
    (is_synchronous && is_same_server && cluster.sync.has_standby(&followed.name))
        .then_some(&followed.name)
}
