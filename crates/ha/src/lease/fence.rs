//! Rules for `fencing.mode: required`: a member may not lead without its fence.

use std::time::Duration;

use super::state::FenceState;
use crate::decision::{DemotionMode, Step, StoreStep};
use crate::leader::demotion::demote;
use crate::reasons::Reasons;
use crate::rules::Rule;
use crate::situation::Situation;

/// Time between checks whether the fence is armed, which takes milliseconds.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Returns the step, if any, that must come before this member becomes or remains the primary.
pub(crate) fn before_leading(s: &Situation<'_>, why: &mut Reasons) -> Option<Step> {
    if !s.local.fence_required || s.global.pause {
        return None;
    }
    if let Some(problem) = failover_limitation(s) {
        why.record(Rule::LeaderFence, problem);
        if s.is_primary() || s.may_be_promoted() {
            why.summary("demoting self because the fence cannot be started");
            return Some(demote(s, DemotionMode::Immediate));
        }
        why.summary("released leader key because the fence cannot be started");
        return Some(Step::Store(StoreStep::ReleaseLeader { optime: None }));
    }
    if s.memory.fence != FenceState::Armed && !s.is_primary() {
        why.record(
            Rule::LeaderFenceInactive,
            "required: the fence does not hold the deadline yet",
        );
        why.summary("waiting for the fence before the promotion");
        return Some(Step::WaitUntil(s.now + CHECK_INTERVAL));
    }
    None
}

/// Returns why the state of the fence forbids this member to lead.
pub(crate) fn failover_limitation(s: &Situation<'_>) -> Option<&'static str> {
    (s.local.fence_required && s.memory.fence == FenceState::Failed)
        .then_some("required: the fence cannot be started or armed")
}
