//! Renews the lease of the leader key, and reads the store.

use std::time::Duration;

use primacy_ha::{Event, Moment, RenewalResult};
use primacy_model::{Cluster, Version};

use super::{AgentTask, Heard};
use crate::store::{LeaseId, Unknown};
use crate::world::{Instant, NodeId, World};

impl World {
    /// Runs `what` under the mutex of the leader lease. `what` must eventually call [`World::lease_done`].
    pub(super) fn with_lease(&mut self, task: AgentTask, what: impl FnOnce(&mut World) + 'static) {
        let Some(agent) = self.nodes[task.node].agent.as_mut() else {
            return;
        };
        if agent.lease_busy {
            agent.lease_queue.push_back(Box::new(what));
        } else {
            agent.lease_busy = true;
            what(self);
        }
    }

    pub(super) fn lease_done(&mut self, task: AgentTask) {
        let Some(agent) = self.nodes[task.node]
            .agent
            .as_mut()
            .filter(|agent| agent.task == task)
        else {
            return;
        };
        match agent.lease_queue.pop_front() {
            Some(next) => next(self),
            None => agent.lease_busy = false,
        }
    }

    pub(crate) fn set_leader_lease(&mut self, task: AgentTask, lease: Option<(LeaseId, Duration)>) {
        if let Some(agent) = self.nodes[task.node]
            .agent
            .as_mut()
            .filter(|agent| agent.task == task)
        {
            agent.leader_lease = lease;
        }
    }

    /// `Leases::look_at_cluster`.
    pub(super) fn read_cluster(
        &mut self,
        task: AgentTask,
        within: Option<Duration>,
        deadline: Instant,
    ) {
        let (node, now) = (task.node, self.now());
        let Some(agent) = self.nodes[node].agent.as_ref() else {
            return;
        };
        let (Some(read), Some(within)) = (agent.read, within) else {
            return self.read_anew(task, deadline);
        };
        if let (Some(_), Some(heard)) = (agent.leader_lease, agent.heard.clone())
            && heard.at + within >= now
        {
            return self.agent_after(task, Duration::ZERO, move |world| {
                world.told_revision(task, read, heard.revision, heard.view, deadline);
            });
        }
        let Some((lease, _)) = agent
            .member_lease
            .filter(|own| agent.leader_lease.is_none_or(|leaders| leaders.0 != own.0))
        else {
            return self.read_anew(task, deadline);
        };
        self.ask_store(
            task,
            deadline,
            move |world| {
                let heard = world.heard_revision();
                let view = world.followed(read, heard);
                world.keep_alive(lease).then_some((heard, view))
            },
            move |world, answer| {
                let Some(agent) = world.nodes[node].agent.as_mut() else {
                    return;
                };
                match answer {
                    Ok(Some((heard, view))) => {
                        world.told_revision(task, read, heard, view, deadline)
                    }
                    Ok(None) => {
                        agent.member_lease = None;
                        world.read_anew(task, deadline);
                    }
                    Err(Unknown) => {
                        let answer = Err("no answer".to_owned());
                        world.step(task, Event::ClusterRead(answer));
                    }
                }
            },
        );
    }

    /// Handles the revision that the store reported. Skips the read if the watch has delivered all changes since the last one.
    fn told_revision(
        &mut self,
        task: AgentTask,
        read: u64,
        heard: u64,
        view: Option<Cluster>,
        deadline: Instant,
    ) {
        let place = &mut self.nodes[task.node];
        let (deaf, Some(agent)) = (place.deaf > 0, place.agent.as_mut()) else {
            return;
        };
        match view {
            _ if agent.read != Some(read) => self.read_anew(task, deadline),
            _ if heard == read => self.step(task, Event::ClusterUnchanged),
            Some(view) if !deaf && heard > read => {
                agent.read = Some(heard);
                self.step(task, Event::ClusterFollowed(view));
            }
            _ => self.read_anew(task, deadline),
        }
    }

    fn read_anew(&mut self, task: AgentTask, deadline: Instant) {
        self.ask_store(
            task,
            deadline,
            |world| (world.store.read(), world.store.revision()),
            move |world, answer| {
                let answer = answer.map_err(|Unknown| "no answer".to_owned());
                let answer = answer.map(|(cluster, revision)| {
                    if let Some(agent) = world.nodes[task.node].agent.as_mut() {
                        agent.read = Some(revision);
                    }
                    cluster
                });
                world.step(task, Event::ClusterRead(answer));
            },
        );
    }

    /// `Leases::renew`.
    pub(super) fn renew(
        &mut self,
        task: AgentTask,
        adopting: bool,
        sent: Moment,
        ttl: Duration,
        deadline: Instant,
    ) {
        let held = self.nodes[task.node]
            .agent
            .as_ref()
            .and_then(|agent| agent.leader_lease);
        match held.filter(|(_, of)| *of == ttl) {
            Some((lease, _)) => self.renew_with(task, adopting, sent, lease, deadline),
            None => self.ask_store(
                task,
                deadline,
                move |world| world.grant(ttl),
                move |world, granted| match granted {
                    Ok(lease) => {
                        world.set_leader_lease(task, Some((lease, ttl)));
                        world.renew_with(task, adopting, sent, lease, deadline);
                    }
                    Err(Unknown) => {
                        world.renewed(task, sent, RenewalResult::Failed("no answer".into()))
                    }
                },
            ),
        }
    }

    fn renew_with(
        &mut self,
        task: AgentTask,
        adopting: bool,
        sent: Moment,
        lease: LeaseId,
        deadline: Instant,
    ) {
        let (node, asked) = (task.node, self.now());
        self.ask_store(
            task,
            deadline,
            move |world| {
                let revision = world.heard_revision();
                let read = world.nodes[node]
                    .agent
                    .as_ref()
                    .and_then(|agent| agent.read);
                let view = read.and_then(|read| world.followed(read, revision));
                let heard = Heard {
                    revision,
                    at: asked,
                    view,
                };
                let known_sync = world.known_sync(node);
                world
                    .renew_leader(node, lease, adopting, known_sync)
                    .then_some(heard)
            },
            move |world, answer| {
                let result = match answer {
                    Ok(Some(heard)) => {
                        if let Some(agent) = world.nodes[node].agent.as_mut() {
                            agent.heard = Some(heard);
                        }
                        RenewalResult::Renewed
                    }
                    Ok(None) => {
                        world.set_leader_lease(task, None);
                        RenewalResult::Lapsed
                    }
                    Err(Unknown) => RenewalResult::Failed("no answer".into()),
                };
                world.renewed(task, sent, result);
            },
        );
    }

    /// Version of `/sync` in the last view of an agent.
    fn known_sync(&self, node: NodeId) -> Option<Version> {
        let (view, _) = self.machine(node)?.view()?;
        view.sync.version
    }

    fn renewed(&mut self, task: AgentTask, sent: Moment, result: RenewalResult) {
        self.lease_done(task);
        self.step(task, Event::Renewed { sent, result });
    }
}
