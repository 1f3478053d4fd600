//! Continues the switchover of an agent that has crashed during or after its stop of PostgreSQL.

use jiff::Timestamp;
use primacy_model::{ControlState, Member};

use super::handover::Handover;
use super::{Due, due};
use crate::decision::{DemotionMode, Job, Step, StopMode, StopReason};
use crate::leader::state::Demotion;
use crate::machine::Machine;
use crate::reasons::Reasons;
use crate::rules::Rule;
use crate::server::final_wal::FinalWal;
use crate::situation::{Situation, StoreView};
use crate::time::Moment;

impl Machine {
    /// Gives a new agent the memory that the previous one had of its switchover.
    pub(crate) fn resume_handover(&mut self, now: Moment, wall: Timestamp) {
        let Some(handover) = interrupted_handover(&self.situation(None, now, wall)) else {
            return;
        };
        self.memory.handover = Some(handover);
        if let Some(control) = &self.server.control
            && !self.server.process.is_alive()
        {
            let (start, optime) = (control.checkpoint_lsn, control.checkpoint_lsn);
            self.begin_demotion(DemotionMode::Graceful);
            self.memory.demotion = Some(Demotion {
                mode: DemotionMode::Graceful,
                stopped: true,
                final_wal: Some(FinalWal::Checkpoint { start, optime }),
                released_at: None,
            });
        }
    }
}

/// Returns the stop of a primary that is still shutting down for a switchover. Without that job, the walsender of a lost standby would
/// prolong the shutdown for `wal_sender_timeout`.
pub(crate) fn resume_stop(s: &Situation<'_>, why: &mut Reasons) -> Option<Step> {
    interrupted_handover(s)?;
    why.record(
        Rule::SwitchoverResumed,
        "the previous agent has begun to stop PostgreSQL for this switchover",
    );
    why.summary("switchover: demoting myself");
    Some(Step::StartJob(Job::Stop {
        mode: StopMode::Fast,
        checkpoint: false,
        timeout: s.global.primary_stop_timeout.filter(|_| s.wants_sync()),
        reason: StopReason::Demotion(DemotionMode::Graceful),
    }))
}

/// Returns the handover that a new agent finds: it holds the lock, `/failover` asks it to step down, and its primary is shutting down or
/// has stopped cleanly.
fn interrupted_handover(s: &Situation<'_>) -> Option<Handover> {
    let StoreView::Seen(cluster) = s.store else {
        return None;
    };
    let (request, control) = (cluster.failover.as_ref()?, s.server.control.as_ref()?);
    let is_due = request.leader.as_ref() == Some(s.me()) && matches!(due(s, request), Due::Now);
    let is_new = !s.memory.joined && s.memory.demotion.is_none() && s.job.is_none();
    let is_clean = match s.server.process.is_alive() {
        true => s.server.is_stopping && control.state.is_a_primarys(),
        false => control.state == ControlState::ShutDown,
    };
    let has_stopped = is_clean && !s.server.recovery_signal && s.memory.own_wal.lost().is_none();
    let leads = cluster.is_led_by(s.me()) && s.lease.is_held(s.now);
    if !is_due || !is_new || !has_stopped || !leads || cluster.upgrade.is_some() {
        return None;
    }
    let is_eligible = |it: &&Member| {
        !it.data.tags.nofailover()
            && (!s.sync_is_active(cluster) || cluster.sync.has_standby(&it.name))
    };
    let any = s.others(cluster).find(is_eligible);
    let successor = request.candidate.as_ref().or(any.map(|it| &it.name))?;
    Some(Handover {
        successor: successor.clone(),
        is_provisional: true,
        checkpoint_at: None,
        stopped_at: None,
    })
}
