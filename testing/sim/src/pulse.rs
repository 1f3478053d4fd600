//! Looks for signs of life of the leader, as `pulse.rs` of the agent does.

use std::time::Duration;

use primacy_config::SynchronousMode;
use primacy_ha::{Contact, Event, Moment, Pulse, SilenceTimeout};
use primacy_model::{Cluster, MemberName};

use crate::node::AgentTask;
use crate::world::{Instant, NodeId, World};

/// Time between checks while there is no leader to send messages to.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// Time between two lookups while the names are unknown.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum time for which an unused connection is kept.
const IDLE_MAX_AGE: Duration = Duration::from_secs(30);
/// Maximum number of unused connections.
const IDLE_MAX: usize = 2;
/// Resolution of the agent's timers.
const TICK: Duration = Duration::from_millis(1);
/// A response that takes less is recorded at once. That saves two thirds of all events.
const NEGLIGIBLE: Duration = Duration::from_millis(5);

/// The addresses and connections that an agent keeps for its pulses.
#[derive(Debug, Default)]
pub(crate) struct PulseClient {
    /// When the first successful lookup of the members' names has ended, or will end.
    resolved_at: Option<Instant>,
    lookup_due: Instant,
    /// Unused connections, each with the agent at its other end and the time of its last use.
    idle: Vec<(AgentTask, Instant)>,
}

/// One round of messages to the leader.
#[derive(Clone)]
struct Round {
    task: AgentTask,
    leader: NodeId,
    name: MemberName,
    timeout: SilenceTimeout,
    sent: Moment,
    deadline: Instant,
}

impl World {
    /// Sends one round of messages to the leader, and the next one later.
    pub(crate) fn send_pulse(&mut self, task: AgentTask) {
        self.resolve_ahead(task.node);
        let round = self.next_round(task);
        let Some(round) = round.filter(|_| self.knows_addresses(task.node)) else {
            self.report_contact(task, |contact, _| contact.suspend());
            return self.agent_after(task, IDLE_INTERVAL, move |world| world.send_pulse(task));
        };
        let agent = self.nodes[task.node].agent.as_ref();
        let is_overdue = agent.is_some_and(|it| it.contact.is_overdue(&round.timeout, round.sent));
        let arrived = self.servers[task.node].last_message_from(round.leader);
        let arrived = arrived
            .filter(|_| is_overdue)
            .map(|at| self.nodes[task.node].moment(at));
        self.report_contact(task, |contact, now| {
            if let Some(arrived) = arrived {
                contact.record_wal(&round.name, arrived);
            }
            contact.check(&round.name, &round.timeout, now)
        });
        let interval = Contact::interval(round.timeout.setting);
        if is_overdue {
            self.probe_server(round.clone());
        }
        self.request_pulse(round);
        self.agent_after(task, interval + TICK, move |world| world.send_pulse(task));
    }

    /// Returns the leader if this member may have to replace it.
    fn watched_leader(&self, node: NodeId) -> Option<(&Cluster, &MemberName)> {
        let machine = self.machine(node)?;
        let (global, (view, _)) = (machine.global(), machine.view()?);
        let leader = view.leader_member()?;
        let is_needed = global.synchronous_mode != SynchronousMode::Off
            && !global.primary_silence_timeout.is_zero()
            && !global.pause
            && Self::node_of(&leader.name) != Some(node)
            && leader.data.seals;
        is_needed.then_some((view, &leader.name))
    }

    /// Returns the limits of the leader's silence, if the member watches one.
    fn silence_timeout(&self, node: NodeId) -> Option<SilenceTimeout> {
        let (view, _) = self.watched_leader(node)?;
        Some(SilenceTimeout::of(
            self.machine(node)?.global(),
            view,
            self.wall_of(node),
        ))
    }

    fn next_round(&self, task: AgentTask) -> Option<Round> {
        let (_, name) = self.watched_leader(task.node)?;
        let timeout = self.silence_timeout(task.node)?;
        Some(Round {
            task,
            leader: Self::node_of(name)?,
            name: name.clone(),
            timeout,
            sent: self.nodes[task.node].moment(self.now()),
            deadline: self.now() + 2 * timeout.setting,
        })
    }

    /// Addresses never change, so only the first successful lookup of an agent matters.
    fn resolve_ahead(&mut self, node: NodeId) {
        let now = self.now();
        let client = self.pulse_client(node);
        if client.is_some_and(|it| it.resolved_at.is_none() && it.lookup_due <= now) {
            let resolved_at = self.lookup_delay(node).map(|delay| now + delay);
            if let Some(client) = self.pulse_client(node) {
                (client.resolved_at, client.lookup_due) = (resolved_at, now + LOOKUP_INTERVAL);
            }
        }
    }

    pub(crate) fn knows_addresses(&self, node: NodeId) -> bool {
        let agent = self.nodes[node].agent.as_ref();
        let resolved_at = agent.and_then(|agent| agent.pulses.resolved_at);
        resolved_at.is_some_and(|at| at <= self.now())
    }

    fn pulse_client(&mut self, node: NodeId) -> Option<&mut PulseClient> {
        Some(&mut self.nodes[node].agent.as_mut()?.pulses)
    }

    /// `GET /pulse`. A frozen agent responds when it resumes, and only a response in time keeps the connection.
    fn request_pulse(&mut self, round: Round) -> Option<()> {
        let (node, leader, now) = (round.task.node, round.leader, self.now());
        let asked = self.nodes[leader].agent.as_ref()?.task();
        let idle = &mut self.pulse_client(node)?.idle;
        idle.retain(|(peer, used)| *peer == asked && now < *used + IDLE_MAX_AGE);
        let opening = match idle.pop() {
            Some(_) => Duration::ZERO,
            None => self.handshake_delay(node, leader)?,
        };
        if !self.network.reaches_api(node, leader) || !self.network.connects(node, leader) {
            return None;
        }
        let there = opening + self.delay_between(node, leader);
        let back = self.delay_between(leader, node);
        if there + back >= Contact::interval(round.timeout.setting) {
            self.pulse_late_at = now;
        }
        let task = round.task;
        let is_renewed = self.machine(leader)?.is_lease_renewed();
        let arrives = move |world: &mut World| {
            if is_renewed && let Some(agent) = &mut world.nodes[node].agent {
                agent.contact.record_renewal(&round.name);
            }
            let now = world.now();
            if now < round.deadline
                && let Some(client) = world.pulse_client(node)
                && client.idle.len() < IDLE_MAX
            {
                client.idle.push((asked, now));
            }
            world.responded(&round);
        };
        if there + back < NEGLIGIBLE && !self.nodes[leader].still() {
            self.receive_pulse(leader, node);
            arrives(self);
            return Some(());
        }
        self.agent_after(asked, there, move |world| {
            world.receive_pulse(leader, node);
            if world.network.connects(node, leader) {
                world.agent_after(task, back, arrives);
            }
        });
        Some(())
    }

    /// `responds_to_connections`, which needs a new connection.
    fn probe_server(&mut self, round: Round) {
        let (node, leader) = (round.task.node, round.leader);
        if self.servers[leader].accepts_connections()
            && self.network.ignores_connections[leader] == 0
            && self.network.connects(node, leader)
        {
            let delay = self.round_trip(node, leader) + self.round_trip(node, leader);
            self.agent_after(round.task, delay, move |world| world.responded(&round));
        }
    }

    fn responded(&mut self, round: &Round) {
        if self.now() < round.deadline {
            self.report_contact(round.task, |contact, now| {
                contact.record_response(&round.name, round.sent, now);
                contact.end_of_silence(&round.timeout, now)
            });
        }
    }

    fn report_contact(
        &mut self,
        task: AgentTask,
        change: impl FnOnce(&mut Contact, Moment) -> Option<Event>,
    ) {
        let now = self.nodes[task.node].moment(self.now());
        let agent = self.nodes[task.node].agent.as_mut();
        if let Some(event) = agent.and_then(|agent| change(&mut agent.contact, now)) {
            self.step(task, event);
        }
    }

    /// Returns the response to `GET /pulse`, or `None` if it says nothing about the leader.
    pub(crate) fn pulse_document(&self, node: NodeId) -> Option<Pulse> {
        let agent = self.nodes[node].agent.as_ref()?;
        let silence = match self.watched_leader(node) {
            Some((_, leader)) => agent
                .contact
                .silence(leader, self.nodes[node].moment(self.now()))?,
            None => Duration::ZERO,
        };
        let view = agent.machine.view();
        let leader = view.and_then(|(view, _)| view.leader_name()).cloned();
        Some(Pulse { leader, silence })
    }
}
