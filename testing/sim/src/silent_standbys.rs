//! Performs what [`primacy_ha::StandbyWatch`] decides, as `silent_standbys.rs` of the agent does.

use std::time::Duration;

use primacy_ha::{Event, StandbyWatch};

use crate::node::{Agent, AgentTask};
use crate::world::{NodeId, World};

/// Resolution of the agent's timers.
const TICK: Duration = Duration::from_millis(1);

impl World {
    /// Observes the connections to the standbys for as long as the agent runs.
    pub(crate) fn watch_standbys(&mut self, task: AgentTask) {
        let now = self.nodes[task.node].moment(self.now());
        let due = |world: &World| {
            let agent = world.nodes[task.node].agent.as_ref()?;
            Some(agent.standbys.next_observation())
        };
        if due(self).is_some_and(|due| due <= now)
            && self.end_silent_connections(task).is_none()
            && let Some(agent) = self.nodes[task.node].agent.as_mut()
        {
            agent.standbys.reset(now);
        }
        if let Some(due) = due(self) {
            self.agent_after(task, due.since(now) + TICK, move |world| {
                world.watch_standbys(task);
            });
        }
    }

    /// Delivers the pulse of a standby to the leader's agent.
    pub(crate) fn receive_pulse(&mut self, leader: NodeId, sender: NodeId) {
        let now = self.nodes[leader].moment(self.now());
        if self.agent_responds(sender, leader)
            && let Some(agent) = self.nodes[leader].agent.as_mut()
        {
            let (task, sender) = (agent.task(), Self::name(sender).as_str().into());
            agent
                .standbys
                .record_pulse(&sender, agent.machine.global(), now);
            self.record_contact(task, &sender);
        }
    }

    /// Returns `None` unless the node is a primary with synchronous standbys.
    fn end_silent_connections(&mut self, task: AgentTask) -> Option<()> {
        let node = task.node;
        let now = self.nodes[node].moment(self.now());
        let connections = self.standby_connections(node);
        let Agent {
            machine, standbys, ..
        } = self.nodes[node].agent.as_mut()?;
        let (cluster, _) = machine.view()?;
        let leads = machine.lease().is_held(now) && self.servers[node].answers();
        if !leads || !StandbyWatch::is_needed(cluster, machine.server().0) {
            return None;
        }
        let has_ended = standbys.record(connections, now);
        for standby in standbys.silent(cluster, machine.global(), now) {
            if standby.last_chance.is_some()
                && self.agent_responds(node, Self::node_of(&standby.member.name)?)
            {
                continue;
            }
            self.agent_after(
                task,
                standby.last_chance.unwrap_or_default(),
                move |world| {
                    if world.servers[node].answers() {
                        world.end_standby_connection(node, &standby.connection);
                        let held_up_commits = standby.connection.holds_up_commits;
                        world.step(task, Event::StandbyDisconnected { held_up_commits });
                    }
                },
            );
        }
        if has_ended {
            self.step(
                task,
                Event::StandbyDisconnected {
                    held_up_commits: false,
                },
            );
        }
        Some(())
    }
}
