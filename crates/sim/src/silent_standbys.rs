//! Performs what [`StandbyWatch`] decides, as `silent_standbys.rs` of the agent does.

use primacy_ha::{Event, StandbyWatch};

use crate::node::AgentTask;
use crate::world::World;

impl World {
    /// Observes the connections to the standbys for as long as the agent runs.
    pub(crate) fn watch_standbys(&mut self, task: AgentTask, watch: StandbyWatch) {
        self.agent_after(task, watch.interval(), move |world| {
            let watch = world.end_silent_connections(task, watch);
            world.watch_standbys(task, watch.unwrap_or_default());
        });
    }

    /// Returns `None` unless the node is a primary with synchronous standbys.
    fn end_silent_connections(
        &mut self,
        task: AgentTask,
        mut watch: StandbyWatch,
    ) -> Option<StandbyWatch> {
        let node = task.node;
        let now = self.nodes[node].moment(self.now());
        let machine = self.machine(node)?;
        let (cluster, _) = machine.view()?;
        let leads = machine.lease().is_held(now) && self.servers[node].answers();
        if !leads || machine.global().pause || cluster.sync.standbys.is_empty() {
            return None;
        }
        let has_ended = watch.record(self.standby_connections(node), now);
        for standby in watch.silent(cluster, machine.global().standby_silence_timeout, now) {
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
                        world.step(task, Event::StandbyDisconnected);
                    }
                },
            );
        }
        if has_ended {
            self.step(task, Event::StandbyDisconnected);
        }
        Some(watch)
    }
}
