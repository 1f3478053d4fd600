//! The process that kills PostgreSQL when the lease expires.

use primacy_ha::{Event, FenceOrder, FenceState};

use super::{AgentTask, FENCE_MARGIN};
use crate::invariants::failsafe_return;
use crate::world::{NodeId, World};

impl World {
    pub(super) fn update_fence(&mut self, node: NodeId) {
        let place = &mut self.nodes[node];
        place.fence.number += 1;
        let agent = place.agent.as_ref();
        let watched = agent.and_then(|agent| agent.watched);
        let order = agent.map_or(FenceOrder::Disarm, |agent| agent.fence_order);
        place.fence.armed = match (order, watched) {
            (FenceOrder::Until(deadline), Some(target)) => Some((deadline - FENCE_MARGIN, target)),
            (FenceOrder::AtMost(deadline), Some(target)) => {
                let deadline = deadline - FENCE_MARGIN;
                let held = place.fence.armed.filter(|(_, armed)| *armed == target);
                Some((
                    held.map_or(deadline, |(held, _)| held.min(deadline)),
                    target,
                ))
            }
            (FenceOrder::Disarm, _) | (_, None) => None,
        };
        if let Some((at, _)) = place.fence.armed {
            let number = place.fence.number;
            let wait = place.true_time(at).saturating_sub(self.now());
            self.after(wait, move |world| {
                if world.nodes[node].fence.number == number && world.nodes[node].suspended == 0 {
                    world.check_fence(node);
                }
            });
        }
    }

    pub(super) fn fence_answers(&mut self, task: AgentTask) {
        let agent = self.nodes[task.node].agent.as_ref();
        let state = match agent.map(|agent| agent.fence_order) {
            Some(FenceOrder::Until(_) | FenceOrder::AtMost(_)) => FenceState::Armed,
            Some(FenceOrder::Disarm) | None => FenceState::Disarmed,
        };
        if self
            .machine(task.node)
            .is_some_and(|machine| machine.memory().fence != state)
        {
            self.step(task, Event::Fence(state));
        }
    }

    pub(super) fn check_fence(&mut self, node: NodeId) {
        let now = self.nodes[node].moment(self.now());
        if let Some((at, target)) = self.nodes[node].fence.armed
            && now >= at
        {
            self.nodes[node].fence.armed = None;
            let hit = self.servers[node]
                .running
                .as_ref()
                .is_some_and(|running| running.identity == target);
            if hit {
                self.report.fenced += 1;
                failsafe_return::demoted(self, node, "fenced");
                self.kill_server(node, "fence");
            }
        }
    }

    /// Disarms the fence, for example because its host is lost.
    pub(crate) fn lose_fence(&mut self, node: NodeId) {
        self.nodes[node].fence.armed = None;
        self.nodes[node].fence.number += 1;
    }
}
