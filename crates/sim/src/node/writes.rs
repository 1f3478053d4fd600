//! Sends the writes of an agent to the store, one after the other.

use std::time::Duration;

use primacy_model::MemberData;

use super::{AgentTask, PUBLISH_BUDGET, Write};
use crate::store::{LeaseId, Unknown};
use crate::world::{Instant, World};

impl World {
    pub(super) fn enqueue(&mut self, task: AgentTask, write: Write) {
        let Some(agent) = self.nodes[task.node].agent.as_mut() else {
            return;
        };
        agent.writes.push_back(write);
        if !agent.writing {
            agent.writing = true;
            self.next_write(task);
        }
    }

    pub(super) fn next_write(&mut self, task: AgentTask) {
        let Some(agent) = self.nodes[task.node]
            .agent
            .as_mut()
            .filter(|agent| agent.task == task)
        else {
            return;
        };
        let Some(write) = agent.writes.pop_front() else {
            agent.writing = false;
            return;
        };
        let node = task.node;
        let by = self.now() + PUBLISH_BUDGET;
        match write {
            Write::Step(step, deadline) => self.write_step(task, *step, deadline),
            Write::Member(data, ttl, leads) => self.publish_member(task, *data, ttl, leads, by),
            Write::Status(status) => {
                let told = status.clone();
                self.ask_store(
                    task,
                    by,
                    move |world| world.write_status(node, told),
                    move |world, answer| {
                        if answer.is_ok()
                            && let Some(agent) = world.nodes[node].agent.as_mut()
                        {
                            agent.status = status;
                        }
                        world.next_write(task);
                    },
                );
            }
            Write::Failsafe(map) => {
                self.ask_store(
                    task,
                    by,
                    move |world| world.write_failsafe(node, map),
                    move |world, _| world.next_write(task),
                );
            }
        }
    }

    /// `Leases::publish`.
    fn publish_member(
        &mut self,
        task: AgentTask,
        data: MemberData,
        ttl: Duration,
        leads: bool,
        by: Instant,
    ) {
        let Some(agent) = self.nodes[task.node].agent.as_mut() else {
            return;
        };
        let leaders = agent.leader_lease;
        let on_leaders = leaders.is_some_and(|(leaders, _)| {
            agent
                .member_lease
                .is_some_and(|(lease, _)| lease == leaders)
        });
        if let (Some(lease), true) = (leaders, leads) {
            if !on_leaders {
                agent.member_lease = Some(lease);
                agent.member_told = None;
            }
            return self.put(task, data, lease, by, true);
        }
        let held = agent
            .member_lease
            .filter(|(_, of)| *of == ttl && !on_leaders);
        let Some(lease) = held else {
            return self.publish_anew(task, data, ttl, by);
        };
        let claim = agent.claim;
        let keep = move |world: &mut World| {
            if let Some((claim, _)) = claim {
                world.keep_alive(claim);
            }
            world.keep_alive(lease.0)
        };
        self.ask_store(task, by, keep, move |world, alive| match alive {
            Ok(true) => world.put(task, data, lease, by, true),
            Ok(false) => world.publish_anew(task, data, ttl, by),
            Err(Unknown) => world.next_write(task),
        });
    }

    fn publish_anew(&mut self, task: AgentTask, data: MemberData, ttl: Duration, by: Instant) {
        self.ask_store(
            task,
            by,
            move |world| world.grant(ttl),
            move |world, granted| match granted {
                Ok(lease) => {
                    if let Some(agent) = world.nodes[task.node].agent.as_mut() {
                        agent.member_lease = Some((lease, ttl));
                        agent.member_told = None;
                    }
                    world.put(task, data, (lease, ttl), by, false);
                }
                Err(Unknown) => world.next_write(task),
            },
        );
    }

    fn put(
        &mut self,
        task: AgentTask,
        data: MemberData,
        (lease, ttl): (LeaseId, Duration),
        by: Instant,
        again: bool,
    ) {
        let node = task.node;
        let Some(agent) = self.nodes[node].agent.as_mut() else {
            return;
        };
        if agent.member_told.as_ref() == Some(&data) {
            return self.next_write(task);
        }
        agent.member_told = None;
        let told = data.clone();
        self.ask_store(
            task,
            by,
            move |world| world.put_member(node, told, lease),
            move |world, answer| {
                match (answer, world.nodes[node].agent.as_mut()) {
                    (Ok(true), Some(agent)) => agent.member_told = Some(data),
                    (Ok(false), _) if again => return world.publish_anew(task, data, ttl, by),
                    _ => {}
                }
                world.next_write(task);
            },
        );
    }
}
