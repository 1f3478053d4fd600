//! Continues the switchover of an agent that has crashed after its stop of PostgreSQL.

use primacy_model::{ControlState, Member};

use super::handover::Handover;
use super::{Due, due};
use crate::decision::DemotionMode;
use crate::leader::state::Demotion;
use crate::machine::Machine;
use crate::server::final_wal::FinalWal;
use crate::situation::{Situation, StoreView};

impl Machine {
    /// Gives a new agent the memory that the stop of a switchover leaves.
    pub(crate) fn resume_handover(&mut self, found: (Handover, FinalWal)) {
        self.begin_demotion(DemotionMode::Graceful);
        self.memory.handover = Some(found.0);
        self.memory.demotion = Some(Demotion {
            mode: DemotionMode::Graceful,
            stopped: true,
            final_wal: Some(found.1),
            released_at: None,
        });
    }
}

/// Returns the handover that a new agent finds: it holds the lock, its primary has stopped cleanly, and `/failover` asks it to step down.
pub(crate) fn interrupted_handover(s: &Situation<'_>) -> Option<(Handover, FinalWal)> {
    let StoreView::Seen(cluster) = s.store else {
        return None;
    };
    let (request, control) = (cluster.failover.as_ref()?, s.server.control.as_ref()?);
    let is_due = request.leader.as_ref() == Some(s.me()) && matches!(due(s, request), Due::Now);
    let is_new = !s.memory.joined && s.memory.demotion.is_none() && s.job.is_none();
    let has_stopped = !s.server.process.is_alive()
        && control.state == ControlState::ShutDown
        && !s.server.recovery_signal
        && s.memory.own_wal.lost().is_none();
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
    let handover = Handover {
        successor: successor.clone(),
        is_provisional: true,
        checkpoint_at: None,
        stopped_at: None,
    };
    let start = control.checkpoint_lsn;
    let optime = start;
    Some((handover, FinalWal::Checkpoint { start, optime }))
}
