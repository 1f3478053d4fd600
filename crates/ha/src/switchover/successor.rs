//! Chooses the successor in a switchover. The leader, `--dry-run`, rolling restarts, and drills all use this order.

use std::cmp::Reverse;
use std::time::Duration;

use primacy_model::{Cluster, FailoverRequest, Lsn, MemberName, ReplicationState};

use super::candidates::possible_for;
use crate::race::state::PeerReport;
use crate::reasons::Reasons;
use crate::situation::Situation;

/// The reasons against a member, the weightiest first. WAL positions are not among them: the shutdown sends the rest, and under load they
/// would change the choice from one moment to the next.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Objections {
    receives_no_wal: bool,
    leaves_site: bool,
    priority: Reverse<i64>,
    /// A promotion would end the delay.
    is_delayed: bool,
    is_blocked: bool,
    replay_time: Duration,
    /// Replay is behind by more than `maximum_lag_on_failover`. Patroni reports no rate, so its `replay_time` is a guess.
    has_backlog: bool,
    has_promised: bool,
    is_cascaded: bool,
}

/// Returns the members that `request` permits and that can take over, with their reports.
pub(crate) fn able<'a>(
    s: &Situation<'a>,
    cluster: &Cluster,
    request: &FailoverRequest,
) -> Vec<(&'a MemberName, &'a PeerReport)> {
    able_at(s, cluster, request, None)
}

/// Like [`able`]. After the leader's stop, `position` is the end of its WAL.
fn able_at<'a>(
    s: &Situation<'a>,
    cluster: &Cluster,
    request: &FailoverRequest,
    position: Option<Lsn>,
) -> Vec<(&'a MemberName, &'a PeerReport)> {
    let is_possible = |request: &FailoverRequest| {
        possible_for(
            s,
            cluster,
            Some(request),
            None,
            position,
            &mut Reasons::default(),
        )
        .unwrap_or(false)
    };
    let reports = s
        .peers
        .filter(|_| is_possible(request))
        .into_iter()
        .flatten();
    reports
        .filter(|(name, _)| request.candidate.as_ref().is_none_or(|it| it == *name))
        .filter(|(name, _)| {
            is_possible(&FailoverRequest {
                candidate: Some((*name).clone()),
                ..request.clone()
            })
        })
        .filter_map(|(name, report)| Some((name, report.as_ref()?)))
        .collect()
}

/// Returns the best of the [`able`] members that have reached `position`.
pub(super) fn with_position<'a>(
    s: &Situation<'a>,
    cluster: &Cluster,
    request: &FailoverRequest,
    position: Lsn,
) -> Option<&'a MemberName> {
    let mut able = able_at(s, cluster, request, Some(position));
    rank(s, cluster, &mut able, |_| false);
    able.first().map(|(name, _)| *name)
}

/// Returns whether a standby lacks WAL that the leader had published before the report, and has received none since its own last
/// publication. It may still count as streaming, if packets are dropped or its upstream in a cascade is cut off.
pub fn stands_still(cluster: &Cluster, name: &MemberName, report: &PeerReport) -> bool {
    let published = cluster.member(name).and_then(|it| it.data.xlog_location);
    report.position < cluster.status.optime && published == Some(report.position)
}

/// Sorts the [`able`] members, the successor first. `is_stalled` names those that were seen to confirm no WAL.
pub(crate) fn rank(
    s: &Situation<'_>,
    cluster: &Cluster,
    able: &mut [(&MemberName, &PeerReport)],
    is_stalled: impl Fn(&MemberName) -> bool,
) {
    let site = &cluster.status.current_site;
    able.sort_by_key(|(name, report)| {
        let state = cluster
            .member(name)
            .and_then(|it| it.data.replication_state);
        Objections {
            receives_no_wal: is_stalled(name)
                || stands_still(cluster, name, report)
                || state != Some(ReplicationState::Streaming),
            leaves_site: site.is_some() && report.site != *site,
            priority: Reverse(report.tags.failover_priority()),
            is_delayed: report.replay.is_delayed,
            is_blocked: report.replay.is_blocked(),
            replay_time: report.replay.time(),
            has_backlog: report.replay.backlog > s.global.maximum_lag_on_failover,
            has_promised: report.failsafe_active,
            is_cascaded: report
                .tags
                .replicatefrom()
                .is_some_and(|it| !cluster.is_led_by(it)),
        }
    });
}
