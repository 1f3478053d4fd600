//! Decides whether a primary that stops with its agent is left read-only.
//!
//! If another member leads meanwhile, a start by `pg_ctl` or by a service of the distribution would create a second primary. But
//! `pg_upgrade` and similar programs expect a primary, so the last one of a cluster that is shut down stays as it is.

use primacy_model::{Member, State};

use crate::decision::{LocalStep, LogLevel, Step};
use crate::reasons::Reasons;
use crate::rules::Rule;
use crate::situation::{Situation, StoreView};

/// Returns the step that must come before the agent exits, if any.
pub(crate) fn before_exit(s: &Situation<'_>, why: &mut Reasons) -> Option<Step> {
    let control = s.server.control.as_ref()?;
    let is_stopped_primary = control.state.is_a_primarys() && !s.server.process.is_alive();
    if !is_stopped_primary || s.global.pause || s.memory.start.left_read_only {
        return None;
    }
    let reason = match s.store {
        StoreView::Unreachable => "the store does not respond, so another member may lead".into(),
        StoreView::Seen(cluster) => {
            let may_lead = |member: &&Member| {
                let data = &member.data;
                // A synchronous standby publishes `nosync` as soon as its own agent is asked to stop.
                matches!(data.state, Some(State::Running | State::Starting))
                    && !data.tags.nofailover()
                    && !(s.sync_is_active(cluster) && data.tags.nosync())
            };
            let leader = cluster.leader_name().filter(|name| *name != s.me());
            let candidate = s.others(cluster).find(may_lead).map(|it| &it.name);
            format!("{} may lead", leader.or(candidate)?)
        }
    };
    why.record_and_log(
        Rule::AgentReadOnly,
        LogLevel::Info,
        format!(
            "{reason}: leaving standby.signal in the data directory. Delete it before pg_upgrade, or before you use this server without its agent"
        ),
    );
    Some(Step::Local(LocalStep::LeaveReadOnly))
}
