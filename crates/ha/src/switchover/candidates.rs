//! Checks whether another member can take over before the leader gives up its lock.

use std::collections::BTreeMap;

use primacy_model::{Cluster, FailoverRequest, Lsn, MemberName};

use crate::decision::Reason;
use crate::eligibility::excess_lag;
use crate::race::members::{everybody, failover_limitation};
use crate::reasons::{NeedsPeerReports, Reasons, RuleResult};
use crate::rules::Rule;
use crate::situation::Situation;

/// Whether another member could take over now, by the request in `/failover` if there is one.
pub(crate) fn failover_is_possible(
    s: &Situation<'_>,
    cluster: &Cluster,
    min_lsn: Option<Lsn>,
    why: &mut Reasons,
) -> RuleResult<bool> {
    possible_for(s, cluster, cluster.failover.as_ref(), None, min_lsn, why)
}

/// Returns the rule by which the leader refuses the request in `/failover`. The situation must contain the reports of the other members.
pub(crate) fn refusal(s: &Situation<'_>, cluster: &Cluster) -> Option<Reason> {
    let mut why = Reasons::default();
    let is_possible = failover_is_possible(s, cluster, None, &mut why).unwrap_or(false);
    why.reasons.pop().filter(|_| !is_possible)
}

/// Whether any member could take over now, whatever was requested.
pub(crate) fn anybody_can_take_over(
    s: &Situation<'_>,
    cluster: &Cluster,
    why: &mut Reasons,
) -> RuleResult<bool> {
    possible_for(s, cluster, None, None, None, why)
}

/// Whether a member could take over in place of the request's candidate, without losing WAL that was handed over.
pub(crate) fn has_substitute(
    s: &Situation<'_>,
    cluster: &Cluster,
    request: &FailoverRequest,
    why: &mut Reasons,
) -> RuleResult<bool> {
    let position = request.handed_over_at.filter(|it| *it > Lsn::ZERO);
    possible_for(s, cluster, None, request.candidate.as_ref(), position, why)
}

pub(super) fn possible_for(
    s: &Situation<'_>,
    cluster: &Cluster,
    request: Option<&FailoverRequest>,
    excluded: Option<&MemberName>,
    min_lsn: Option<Lsn>,
    why: &mut Reasons,
) -> RuleResult<bool> {
    let candidate = request.and_then(|request| request.candidate.as_ref());
    let by_hand = request.is_some_and(|request| !request.is_switchover());
    let candidates: BTreeMap<MemberName, String> = s
        .others(cluster)
        .filter(|member| !member.data.tags.nofailover())
        .filter(|member| candidate.is_none_or(|candidate| *candidate == member.name))
        .filter(|member| excluded != Some(&member.name))
        .filter(|member| {
            by_hand || !s.sync_is_active(cluster) || cluster.sync.has_standby(&member.name)
        })
        .filter_map(|member| Some((member.name.clone(), member.data.api_url.clone()?)))
        .collect();
    if candidates.is_empty() {
        why.record(
            Rule::SwitchoverCandidates,
            no_candidate(s, cluster, candidate, excluded, by_hand),
        );
        return Ok(false);
    }
    let Some(peers) = s.peers else {
        return Err(NeedsPeerReports(everybody(s, cluster, candidates)));
    };
    let able = candidates.keys().filter(|name| match peers.get(*name) {
        Some(Some(peer)) => is_able(s, cluster, name, peer, min_lsn, why),
        _ => {
            why.record(
                Rule::SwitchoverPeerUnreachable,
                format!("{name} did not respond and is ignored"),
            );
            false
        }
    });
    let able: Vec<&MemberName> = able.collect();
    if let Some(site) = request.and_then(|request| request.site.as_ref()) {
        let mut members = able.iter().filter_map(|name| cluster.member(name));
        if !members.any(|member| member.data.site.as_ref() == Some(site)) {
            why.record(
                Rule::SwitchoverCandidates,
                format!("there is no candidate in site {site}"),
            );
            return Ok(false);
        }
    }
    let able = able.len();
    if s.needs_votes(cluster) && candidate.is_none() {
        let needed = cluster.sync.quorum as usize + 1;
        why.record(
            Rule::SwitchoverVotes,
            format!("{able} eligible candidates, quorum mode needs {needed}"),
        );
        return Ok(able >= needed);
    }
    Ok(able > 0)
}

/// Why there is no candidate to ask.
fn no_candidate(
    s: &Situation<'_>,
    cluster: &Cluster,
    candidate: Option<&MemberName>,
    excluded: Option<&MemberName>,
    by_hand: bool,
) -> String {
    let sync = !by_hand && s.sync_is_active(cluster);
    let reasons: Vec<String> = s
        .others(cluster)
        .map(|member| {
            let name = &member.name;
            if member.data.tags.nofailover() {
                format!("{name} is tagged nofailover")
            } else if candidate.is_some_and(|candidate| candidate != name) || excluded == Some(name)
            {
                format!("{name} is not the chosen candidate")
            } else if sync && !cluster.sync.has_standby(name) {
                format!("{name} is not in /sync")
            } else {
                format!("{name} publishes no api_url")
            }
        })
        .collect();
    if reasons.is_empty() {
        "there is no candidate: there are no other members".into()
    } else {
        format!("there is no candidate: {}", reasons.join(", "))
    }
}

fn is_able(
    s: &Situation<'_>,
    cluster: &Cluster,
    name: &MemberName,
    peer: &crate::PeerReport,
    min_lsn: Option<Lsn>,
    why: &mut Reasons,
) -> bool {
    if let Some(failover_limitation) = failover_limitation(peer) {
        why.record(
            Rule::SwitchoverPeerIneligible,
            format!("{name} is {failover_limitation}"),
        );
        return false;
    }
    if peer.pre_promote_failed {
        why.record(
            Rule::SwitchoverPeerIneligible,
            format!("pre_promote has failed on {name} less than ttl ago"),
        );
        return false;
    }
    if let (Some(theirs), Some(mine)) = (peer.timeline, s.memory.last_timeline)
        && theirs < mine
    {
        // On an older timeline, even a higher LSN does not mean that the member has this leader's WAL.
        why.record(
            Rule::SwitchoverTimeline,
            format!("{name} is on timeline {theirs}, before mine, {mine}"),
        );
        return false;
    }
    // The leader's stop ends the stream, from which a standby may know its timeline. The position then replaces the remaining tests.
    if let Some(min_lsn) = min_lsn {
        let has_position = peer.position >= min_lsn;
        let relation = if has_position { "not before" } else { "before" };
        why.record(
            Rule::SwitchoverPosition,
            format!("{name} is at {}, {relation} {min_lsn}", peer.position),
        );
        return has_position;
    }
    let lag = peer.position.behind(cluster.status.optime);
    let limit = s.global.maximum_lag_on_failover;
    let is_lagging = excess_lag(peer.position, cluster, s.global).is_some();
    let relation = if is_lagging { ">" } else { "<=" };
    why.record(
        Rule::SwitchoverLag,
        format!("{name} lags {lag} {relation} maximum_lag_on_failover {limit}"),
    );
    if is_lagging {
        return false;
    }
    if s.global.check_timeline
        && let Some(known) = cluster.timeline()
        && peer.timeline.is_none_or(|timeline| timeline < known)
    {
        why.record(
            Rule::SwitchoverTimeline,
            match peer.timeline {
                Some(theirs) => format!(
                    "check_timeline: {name} is on timeline {theirs} < the cluster's {known}"
                ),
                None => format!(
                    "check_timeline: the timeline of {name} is unknown, the cluster's is {known}"
                ),
            },
        );
        return false;
    }
    true
}
