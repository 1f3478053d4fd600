//! The agent's process: its start, its end, and the events that reach its machine.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use primacy_config::{GlobalConfig, TimingLimits};
use primacy_ha::{
    Contact, Event, FenceOrder, JobProgress, Machine, OperatorRequest, StandbyWatch, StoreKey,
};
use primacy_leases::{Leases, Publication};
use primacy_model::{Cluster, Observation, Process};

use super::keys::SimulatedKeys;
use super::{Agent, AgentTask};
use crate::doubt::Verifier;
use crate::invariants::explained::Leaderless;
use crate::invariants::{Invariant, explained, failsafe_return};
use crate::pulse::PulseClient;
use crate::world::{NodeId, World};

impl World {
    pub(crate) fn start_agent(&mut self, node: NodeId) {
        let now = self.now();
        let place = &mut self.nodes[node];
        if place.agent.is_some() || place.out > 0 {
            return;
        }
        place.agents += 1;
        let task = AgentTask {
            node,
            number: place.agents,
        };
        let (global, _) = GlobalConfig::from_dynamic(&place.dynamic, TimingLimits::EMBEDDED);
        let machine = Machine::new(
            place.local(),
            global,
            TimingLimits::EMBEDDED,
            place.moment(now),
        );
        place.agent = Some(Agent {
            task,
            name: Self::name(node).into(),
            machine,
            leaderless: Leaderless::default(),
            tick_at: None,
            leases: Leases::new(SimulatedKeys::new(task, self.plan.two_writes)).into(),
            tasks: Vec::new(),
            status: None,
            leaderless_doubt: None,
            watched: None,
            fence_order: FenceOrder::Disarm,
            cancelled: false,
            job_number: 0,
            since: now,
            leader: None,
            questions: 0,
            failsafe_questions: BTreeMap::new(),
            seal_questions: BTreeMap::new(),
            contact: Contact::default(),
            pulses: PulseClient::default(),
            standbys: StandbyWatch::default(),
            verifier: Verifier::default(),
            joined_at: None,
            unreached: Vec::new(),
        });
        self.trace(
            |_| format!("{} agent starts", Self::name(node)),
            [20, node as u64, 0],
        );
        self.for_agent(task, move |world| world.step(task, Event::Tick));
        self.agent_after(task, Duration::ZERO, move |world| world.send_pulse(task));
        self.agent_after(task, Duration::ZERO, move |world| {
            world.watch_standbys(task)
        });
    }

    /// Kills the agent with SIGKILL. The fence and the server keep running.
    pub(crate) fn kill_agent(&mut self, node: NodeId) {
        let paused = self.believes_in_pause(node);
        if self.nodes[node].agent.take().is_some() {
            self.nodes[node].last_paused = paused;
            self.nodes[node].inbox.clear();
            self.trace(
                |_| format!("{} agent is gone", Self::name(node)),
                [21, node as u64, 0],
            );
        }
    }

    /// SIGTERM.
    pub(crate) fn terminate_agent(&mut self, node: NodeId) {
        if let Some(task) = self.task(node) {
            self.for_agent(task, move |world| world.step(task, Event::Terminate));
        }
    }

    pub(super) fn task(&self, node: NodeId) -> Option<AgentTask> {
        self.nodes[node].agent.as_ref().map(|agent| agent.task)
    }

    /// Runs `what` in the agent: now, after it resumes, or never if it is gone.
    pub(crate) fn for_agent(&mut self, task: AgentTask, what: impl FnOnce(&mut World) + 'static) {
        if self.task(task.node) != Some(task) {
            return;
        }
        if self.nodes[task.node].still() {
            self.nodes[task.node]
                .inbox
                .push_back((task, Box::new(what)));
        } else {
            what(self);
        }
    }

    pub(crate) fn agent_after(
        &mut self,
        task: AgentTask,
        delay: Duration,
        what: impl FnOnce(&mut World) + 'static,
    ) {
        self.after(delay, move |world| world.for_agent(task, what));
    }

    /// Resumes the host or its agent. The fence comes first, because its alarm is a kernel timer.
    pub(crate) fn thaw(&mut self, node: NodeId) {
        if self.nodes[node].suspended == 0 {
            self.check_fence(node);
        }
        if self.nodes[node].still() {
            return;
        }
        if let Some(agent) = self.nodes[node].agent.as_mut() {
            agent.leaderless.interrupted();
        }
        let number = self.nodes[node].agents;
        let waiting = std::mem::take(&mut self.nodes[node].inbox);
        // Pending events and timers arrive in no particular order.
        self.tick(AgentTask { node, number });
        for (task, what) in waiting {
            self.for_agent(task, what);
        }
    }

    pub(crate) fn step(&mut self, task: AgentTask, event: Event) {
        let now = self.now();
        let wall = self.wall_of(task.node);
        let node = &mut self.nodes[task.node];
        let moment = node.moment(now);
        if let Event::Observed { observation, .. } = &event {
            self.saw(task, observation);
        }
        if self.task(task.node) == Some(task) {
            explained::heard(self, task.node, &event);
            failsafe_return::heard(self, task.node, &event);
        }
        if matches!(event, Event::ClusterRead(Ok(_))) {
            self.join(task);
        }
        let paused = self.believes_in_pause(task.node);
        let Some(agent) = self.nodes[task.node]
            .agent
            .as_mut()
            .filter(|agent| agent.task == task)
        else {
            return;
        };
        if let Event::ClusterRead(cluster) = &event {
            let leads = cluster.as_ref().ok().and_then(Cluster::leader_name);
            let leads = leads.and_then(|name| World::node_of(name));
            if leads != agent.leader.map(|(leader, _)| leader) {
                agent.leader = leads.map(|leader| (leader, now));
                agent.unreached.clear();
            }
        }

        // As a violation, a failed assertion has a seed and can be minimized.
        let actions = catch_unwind(AssertUnwindSafe(|| agent.machine.step(event, moment, wall)));
        self.judged(Invariant::MachineState);
        let Ok(actions) = actions else {
            let text = format!("the machine of {} has panicked", Self::name(task.node));
            return self.violate(Invariant::MachineState, text);
        };
        if paused && !self.believes_in_pause(task.node) {
            self.nodes[task.node].pause_left_at = now;
        }
        for action in actions {
            if self.task(task.node) != Some(task) {
                return;
            }
            self.perform(task, action);
        }
        if let Some(status) = self.nodes[task.node]
            .agent
            .as_mut()
            .and_then(|agent| agent.status.take())
        {
            self.queue(task, Publication::Status(status));
        }
        self.schedule_tick(task);
        self.follow_doubt(task);
    }

    /// Models `Server::resume_abandoned` after an agent's first read of the store.
    fn join(&mut self, task: AgentTask) {
        let now = self.now();
        if let Some(agent) = &mut self.nodes[task.node].agent
            && agent.task == task
            && agent.joined_at.is_none()
        {
            agent.joined_at = Some(now);
            self.resume_server(task.node);
        }
    }

    fn schedule_tick(&mut self, task: AgentTask) {
        let now = self.now();
        let node = &mut self.nodes[task.node];
        let Some(agent) = node.agent.as_ref() else {
            return;
        };
        let Some(wake_at) = agent.machine.wake_at() else {
            return;
        };
        let at = node.true_time(wake_at).max(now);
        if agent
            .tick_at
            .is_some_and(|scheduled| scheduled <= at && scheduled >= now)
        {
            return;
        }
        if let Some(agent) = node.agent.as_mut() {
            agent.tick_at = Some(at);
        }
        self.after(at - now, move |world| {
            let current = world.nodes[task.node]
                .agent
                .as_ref()
                .is_some_and(|agent| agent.task == task && agent.tick_at == Some(at));
            if current {
                world.for_agent(task, move |world| world.tick(task));
            }
        });
    }

    fn tick(&mut self, task: AgentTask) {
        let Some(agent) = self.nodes[task.node]
            .agent
            .as_mut()
            .filter(|agent| agent.task == task)
        else {
            return;
        };
        agent.tick_at = None;
        self.step(task, Event::Tick);
    }

    /// Models `Shell::saw`: watches the observed postmaster and registers it with the fence.
    fn saw(&mut self, task: AgentTask, observation: &Observation) {
        let Some(agent) = self.nodes[task.node].agent.as_mut() else {
            return;
        };
        if let Process::Running(identity) = observation.process
            && agent.watched != Some(identity)
        {
            agent.watched = Some(identity);
            if agent.fence_order != FenceOrder::Disarm {
                self.update_fence(task.node);
            }
            // The postmaster may have died since the observation.
            let alive = self.servers[task.node]
                .running
                .as_ref()
                .is_some_and(|running| running.identity == identity);
            if !alive {
                self.agent_after(task, Duration::from_millis(1), move |world| {
                    world.step(task, Event::PostmasterChanged)
                });
            }
        }
    }

    /// Models `Shell::watch`: reports the new postmaster and registers it with the fence.
    pub(crate) fn spawned(&mut self, node: NodeId) {
        let running = self.servers[node].running.as_ref();
        let identity = running.map(|running| running.identity);
        if let (Some(identity), Some(agent)) = (identity, self.nodes[node].agent.as_mut()) {
            agent.watched = Some(identity);
            let task = agent.task;
            if agent.fence_order != FenceOrder::Disarm {
                self.update_fence(node);
            }
            let event = Event::JobProgress(JobProgress::Spawned(identity));
            self.agent_after(task, Duration::ZERO, move |world| world.step(task, event));
        }
    }

    /// Notifies the agent that the postmaster has exited.
    pub(crate) fn postmaster_gone(&mut self, node: NodeId, pid: i32) {
        let watched = self.nodes[node]
            .agent
            .as_ref()
            .and_then(|agent| Some((agent.task, agent.watched?)));
        if let Some((task, identity)) = watched
            && identity.pid == pid
        {
            self.agent_after(task, Duration::from_millis(1), move |world| {
                world.step(task, Event::PostmasterChanged)
            });
        }
    }

    /// A watch event arrives.
    pub(crate) fn watched(&mut self, node: NodeId, key: StoreKey) {
        let Some(task) = self.task(node) else { return };
        self.for_agent(task, move |world| {
            if let Some(agent) = world.nodes[node].agent.as_mut() {
                if !matches!(key, StoreKey::Member(..)) {
                    agent.leases.keys().mirror.take();
                }
                let may_concern_own_key = match &key {
                    StoreKey::Member(name, None) => World::node_of(name) == Some(node),
                    key => *key == StoreKey::Unknown,
                };
                if may_concern_own_key {
                    world.spawn(task, async |leases| {
                        leases.forget_member().await;
                        None
                    });
                }
            }
            world.step(task, Event::StoreChanged(key));
        });
    }

    /// Edits the member's file, and reloads it.
    pub(crate) fn remove_tags(&mut self, node: NodeId) {
        self.nodes[node].tags = Default::default();
        let event = Event::Configured(self.nodes[node].local().into());
        if let Some(task) = self.task(node) {
            self.for_agent(task, move |world| world.step(task, event));
        }
    }

    pub(crate) fn operate(&mut self, node: NodeId, request: OperatorRequest) {
        if let Some(task) = self.task(node) {
            self.for_agent(task, move |world| {
                world.step(task, Event::Operator(request))
            });
        }
    }
}
