//! Rules for a switchover or failover that an operator requests.

pub(crate) mod candidates;
pub(crate) mod catch_up;
pub(crate) mod handover;
pub(crate) mod machine;
pub(crate) mod successor;
#[cfg(test)]
mod tests;

use std::time::Duration;

use jiff::Timestamp;
use primacy_model::{Cluster, FailoverRequest, Readiness, ScheduledAt};

use self::candidates::possible_for;
use self::catch_up::{Postponements, Verdict};
use crate::decision::{DemotionMode, Step, StoreStep};
use crate::leader::demotion::demote;
use crate::reasons::{Reasons, RuleResult};
use crate::rules::Rule;
use crate::server::hang;
use crate::server::in_flight::only_candidates;
use crate::situation::Situation;

pub(crate) use candidates::{anybody_can_take_over, failover_is_possible, has_substitute, refusal};

/// Time between checks while a switchover waits for a hung server.
const HANG_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum time after a promotion in which a request waits for a candidate on the former timeline. The REST API waits twice as long.
const TIMELINE_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the leader's reaction to the request in `/failover`.
pub(crate) fn leader_side(
    s: &Situation<'_>,
    cluster: &Cluster,
    why: &mut Reasons,
) -> RuleResult<Option<Step>> {
    let Some(request) = &cluster.failover else {
        return Ok(None);
    };
    let clear = |why: &mut Reasons, text: String| {
        why.record(Rule::SwitchoverInvalid, text);
        why.summary("clearing the failover request");
        Ok(Some(Step::Store(StoreStep::ClearFailover(request.version))))
    };
    match due(s, request) {
        Due::NotYet => return Ok(None),
        Due::Unusable(text) => return clear(why, text),
        Due::Now => {}
    }
    if let Some(leader) = &request.leader
        && leader != s.me()
    {
        return clear(
            why,
            format!("the request is for {leader}, and I am the leader"),
        );
    }
    if request.candidate.as_ref() == Some(s.me()) {
        return clear(why, "I am the candidate, and lead already".into());
    }
    if request.candidate.is_none() && s.global.pause {
        return clear(why, "paused: only a named candidate can take over".into());
    }
    if let Some(step) = refuse_during_recovery(s, cluster, why) {
        return Ok(Some(step));
    }
    let catch_up = s.memory.catch_up.as_ref();
    let is_possible = possible_for(s, cluster, Some(request), None, None, why);
    if !is_possible.map_err(|members| only_candidates(s, cluster, members))? {
        if catch_up.is_some_and(|it| it.expects_candidate(s.now)) || awaits_timeline(s, why) {
            return Ok(None);
        }
        return clear(why, "no member can take over now".into());
    }
    // The probes need some seconds to confirm a hang.
    let is_silent = s.wal().is_none() && s.server.readiness == Readiness::NoAnswer;
    let silence = is_silent.then(|| "PostgreSQL has not answered the last query".to_owned());
    if let Some(hang) = hang::failover_limitation(s).or(silence) {
        // A hung server would not shut down cleanly, if at all.
        why.record(Rule::SwitchoverNotResponding, hang);
        if request.is_switchover() {
            why.summary("the switchover waits: PostgreSQL hangs; a failover would not wait");
            return Ok(Some(Step::WaitUntil(s.now + HANG_INTERVAL)));
        }
        why.summary("manual failover: demoting myself");
        return Ok(Some(hang::give_up()));
    }
    // Only a primary writes a shutdown checkpoint, so the promotion comes first.
    if request.is_switchover() && !s.is_primary() && s.global.standby_cluster.is_none() {
        return Ok(None);
    }
    match catch_up.map(|it| &it.verdict) {
        Some(Verdict::Wait(wait)) => {
            why.record(
                Rule::SwitchoverCatchUp,
                format!("the switchover waits: {wait}"),
            );
            return Ok(None);
        }
        Some(Verdict::Unread(name)) => {
            why.record(
                Rule::SwitchoverCatchUp,
                format!("the switchover waits: {name} has not read the request"),
            );
            // The members have read a scheduled request long ago. Only a new value shows which of them still reach the store.
            return Ok(request.scheduled_at.is_some().then(|| {
                why.summary("switchover: the scheduled time has come");
                let text = request.immediate_json();
                Step::Store(StoreStep::WriteFailover(request.version, text))
            }));
        }
        Some(Verdict::Refuse(text)) => {
            // The command prints the reasons, and the tests that the candidate has passed would only confuse.
            why.reasons.clear();
            why.record(Rule::SwitchoverCatchUp, text.clone());
            return clear(why, "the candidate is not ready".into());
        }
        Some(Verdict::Futile(text)) => why.record(Rule::SwitchoverCatchUp, text.clone()),
        Some(Verdict::Ready) | None => {}
    }
    why.summary(if request.is_switchover() {
        "switchover: demoting myself"
    } else {
        "manual failover: demoting myself"
    });
    Ok(Some(demote(s, DemotionMode::Graceful)))
}

/// Removes a due switchover while an asynchronous primary recovers from a crash. The stop would interrupt the recovery, and if the
/// successor then lacked WAL, the recovery would begin again.
pub(crate) fn refuse_during_recovery(
    s: &Situation<'_>,
    cluster: &Cluster,
    why: &mut Reasons,
) -> Option<Step> {
    let request = cluster.failover.as_ref()?;
    let is_due = request.is_switchover() && !lies_ahead(s, request);
    if !is_due || s.server.wal_to_recover.is_none() || s.sync_is_active(cluster) {
        return None;
    }
    let candidate = request
        .candidate
        .as_ref()
        .map_or("MEMBER", |it| it.as_str());
    why.record(
        Rule::SwitchoverInvalid,
        format!(
            "PostgreSQL on {} is in crash recovery, and a switchover needs a clean shutdown. Wait for the recovery, or run \
             `primacy failover --candidate {candidate}`, which loses the commits that the candidate has not received",
            s.me()
        ),
    );
    why.summary("clearing the failover request");
    Some(Step::Store(StoreStep::ClearFailover(request.version)))
}

/// Returns whether an operator has requested a failover that can take place now. A leader without a running primary then stops trying
/// to start one.
pub(crate) fn failover_ends_start(
    s: &Situation<'_>,
    cluster: &Cluster,
    why: &mut Reasons,
) -> RuleResult<bool> {
    let is_requested = (cluster.failover.as_ref()).is_some_and(|it| !it.is_switchover());
    let ends = is_requested
        && failover_is_possible(s, cluster, None, why)
            .map_err(|members| only_candidates(s, cluster, members))?;
    if ends {
        why.record(Rule::StartFailover, "an operator has requested a failover");
        why.summary("manual failover: demoting myself");
    }
    Ok(ends)
}

/// Returns whether `why` has refused a candidate for its timeline, although it has had no time to follow this leader.
fn awaits_timeline(s: &Situation<'_>, why: &Reasons) -> bool {
    let leader_since = s.memory.seal.leader_since.as_ref();
    leader_since.is_some_and(|(_, at)| s.now.since(*at) < TIMELINE_TIMEOUT)
        && why
            .reasons
            .iter()
            .any(|it| it.rule == Rule::SwitchoverTimeline)
}

enum Due {
    Now,
    /// The machine wakes up at the scheduled time.
    NotYet,
    Unusable(String),
}

fn due(s: &Situation<'_>, request: &FailoverRequest) -> Due {
    let timestamp = match &request.scheduled_at {
        None => return Due::Now,
        Some(ScheduledAt::Unusable(text)) => {
            return Due::Unusable(format!("the scheduled time {text:?} is not a timestamp"));
        }
        Some(ScheduledAt::At { timestamp, .. }) => *timestamp,
    };
    if s.global.pause {
        return Due::NotYet;
    }
    let late = s.wall.duration_since(timestamp);
    if late.is_negative() {
        return Due::NotYet;
    }
    let stale = Duration::from_secs(s.global.loop_wait.as_secs() * 3 / 2);
    let has_begun = s
        .memory
        .catch_up
        .as_ref()
        .is_some_and(|it| it.is_for(request))
        || Postponements::of(s.memory, request) > 0;
    if late.unsigned_abs() > stale && !has_begun {
        return Due::Unusable(format!(
            "the scheduled time {timestamp} passed {:.0} s ago while no leader could act on it, more than {} s",
            late.as_secs_f64(),
            stale.as_secs()
        ));
    }
    Due::Now
}

/// Returns whether the request is scheduled for the future.
pub(crate) fn lies_ahead(s: &Situation<'_>, request: &FailoverRequest) -> bool {
    request.scheduled_at.is_some() && matches!(due(s, request), Due::NotYet)
}

/// Returns the time of the scheduled switchover.
pub(crate) fn next_schedule(cluster: &Cluster) -> Option<Timestamp> {
    match cluster.failover.as_ref()?.scheduled_at.as_ref()? {
        ScheduledAt::At { timestamp, .. } => Some(*timestamp),
        ScheduledAt::Unusable(_) => None,
    }
}
