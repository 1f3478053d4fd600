//! Rules for a postmaster that runs but does not accept connections yet.

use primacy_model::{Cluster, Process, Readiness};

use super::crash;
use crate::decision::{DemotionMode, Step};
use crate::leader::demotion::demote;
use crate::reasons::{Reasons, RuleResult};
use crate::rules::Rule;
use crate::situation::Situation;
use crate::switchover;

pub(crate) fn decide(
    s: &Situation<'_>,
    cluster: &Cluster,
    why: &mut Reasons,
) -> RuleResult<Option<Step>> {
    if s.server.process.is_alive()
        && let Some(step) = crash::decide(s, cluster, why)?
    {
        return Ok(Some(step));
    }
    let starting = matches!(s.server.process, Process::Running(_))
        && s.server.wal.is_none()
        && s.server.readiness != Readiness::Accepting
        && s.memory.state == primacy_model::State::Starting;
    if !starting || s.global.pause || !cluster.is_led_by(s.me()) {
        return Ok(None);
    }
    if let Some(step) = switchover::leader_side(s, cluster, why)? {
        return Ok(Some(step));
    }
    let Some(since) = s.memory.start.since else {
        why.summary("PostgreSQL is still starting up, waiting");
        return Ok(Some(Step::Wait));
    };
    let timeout = s.memory.start.timeout;
    let timeout = timeout.unwrap_or(s.global.primary_start_timeout);
    let starting = s.now.since(since);
    let relation = if starting >= timeout { ">=" } else { "<" };
    why.record(
        Rule::StartTimeout,
        format!(
            "starting for {:.0} s {relation} {} {} s",
            starting.as_secs_f64(),
            match s.memory.start.timeout {
                Some(_) => "the timeout of the restart",
                None => "primary_start_timeout",
            },
            timeout.as_secs()
        ),
    );
    if starting >= timeout && switchover::failover_is_possible(s, cluster, None, why)? {
        why.summary("demoting self because postgres is still starting up");
        return Ok(Some(demote(s, DemotionMode::Immediate)));
    }
    why.summary("PostgreSQL is still starting up, waiting");
    Ok(Some(Step::Wait))
}
