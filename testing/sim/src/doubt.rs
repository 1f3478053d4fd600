//! Performs what [`Doubt`] decides, as `seal/doubt.rs` of the agent does.

use std::time::Duration;

use primacy_ha::{Doubt, Event, Leadership, Moment, StoreKey};
use primacy_model::{MemberName, StandbyConnection};

use crate::node::AgentTask;
use crate::world::{Instant, NodeId, World};

/// Time between two queries for confirmations.
const CONFIRMATION_INTERVAL: Duration = Duration::from_millis(80);

/// An agent's doubt, and the state of the task that sends its requests.
#[derive(Debug, Default)]
pub(crate) struct Verifier {
    doubt: Doubt,
    /// The earliest timer that is set. A pulse only postpones the next request, so it needs no new timer.
    wakes_at: Option<Instant>,
    is_reading: bool,
    /// The timeout of the last view, which the doubt keeps while the store cannot be read.
    pub(crate) silence_timeout: Duration,
}

impl World {
    /// Applies the state after a step of the machine.
    pub(crate) fn follow_doubt(&mut self, task: AgentTask) {
        let (now, wall) = (self.moment_of(task.node), self.wall_of(task.node));
        let agent = self.nodes[task.node].agent.as_mut();
        let Some(agent) = agent.filter(|it| it.task() == task) else {
            return;
        };
        let machine = &agent.machine;
        let state = Leadership {
            name: &agent.name,
            role: machine.memory().role,
            has_lease: machine.lease().is_held(now),
            view: machine.view().map(|(view, _)| view),
            written_sync: machine.written_sync(),
            global: machine.global(),
            silence_timeout: machine.silence_timeout(wall),
            promised_until: machine.failsafe_until(),
        };
        if state.view.is_some() {
            agent.verifier.silence_timeout = state.silence_timeout;
        }
        if agent.verifier.doubt.follow(&state, now) {
            self.verify(task);
        }
    }

    /// Records a pulse, or a confirmation of new WAL.
    pub(crate) fn record_contact(&mut self, task: AgentTask, sender: &str) {
        self.record(task, |doubt, now| doubt.record_contact(sender, now));
    }

    fn record(&mut self, task: AgentTask, change: impl FnOnce(&mut Doubt, Moment)) {
        let now = self.moment_of(task.node);
        if let Some(verifier) = self.verifier(task) {
            change(&mut verifier.doubt, now);
            self.verify(task);
        }
    }

    /// Runs the loop of `Verifier::run` once.
    fn verify(&mut self, task: AgentTask) -> Option<()> {
        let now = self.moment_of(task.node);
        let doubt = &mut self.verifier(task)?.doubt;
        let (request, change, wake) = (doubt.ask(now), doubt.change(now), doubt.wake_at());
        if let Some(releases) = change {
            self.agent_after(task, Duration::ZERO, move |world| {
                world.step(task, Event::Doubted(releases))
            });
        }
        if let Some((members, time)) = request {
            let deadline = self.now() + time;
            self.read_store(task, now);
            for name in members.into_keys() {
                self.ask_member(task, name, now, deadline);
            }
            self.watch_confirmations(task, None, deadline);
        }
        let at = self.nodes[task.node].true_time(wake?).max(self.now());
        let wakes_at = &mut self.verifier(task)?.wakes_at;
        if wakes_at.is_none_or(|set| at < set) {
            *wakes_at = Some(at);
            self.agent_after(task, at - self.now(), move |world| {
                let verifier = world.verifier(task);
                if verifier.is_some_and(|it| it.wakes_at.take_if(|set| *set == at).is_some()) {
                    world.verify(task);
                }
            });
        }
        Some(())
    }

    fn read_store(&mut self, task: AgentTask, sent: Moment) -> Option<()> {
        if std::mem::replace(&mut self.verifier(task)?.is_reading, true) {
            return None;
        }
        let deadline = self.now() + self.machine(task.node)?.global().retry_timeout;
        let me = MemberName::from(Self::name(task.node));
        let read = move |world: &mut World| Doubt::has_successor(&me, &world.store.read());
        self.ask_store(task, deadline, read, move |world, has_successor| {
            if let Some(verifier) = world.verifier(task) {
                verifier.is_reading = false;
            }
            match has_successor {
                Ok(true) => world.step(task, Event::StoreChanged(StoreKey::Unknown)),
                Ok(false) => world.record(task, |doubt, now| doubt.record_read(sent, now)),
                Err(_) => {}
            }
        });
        Some(())
    }

    fn ask_member(
        &mut self,
        task: AgentTask,
        name: MemberName,
        sent: Moment,
        deadline: Instant,
    ) -> Option<()> {
        let (node, peer) = (task.node, Self::node_of(&name)?);
        let asked = self.nodes[peer].agent.as_ref()?.task();
        let there = self.request_delay(node, peer)?;
        self.agent_after(asked, there, move |world| {
            let is_primary = world.machine(peer).map(|it| it.memory().role);
            let is_primary = is_primary.is_some_and(|role| role.accepts_writes());
            let Some(pulse) = world.pulse_document(peer).filter(|_| !is_primary) else {
                return;
            };
            let back = world.delay_between(peer, node);
            if world.network.connects(node, peer) && world.now() + back < deadline {
                let me = MemberName::from(Self::name(node));
                world.agent_after(task, back, move |world| {
                    world.record(task, |doubt, now| {
                        doubt.record_response(&me, name, &pulse, sent, now)
                    })
                });
            }
        });
        Some(())
    }

    fn watch_confirmations(
        &mut self,
        task: AgentTask,
        before: Option<Vec<StandbyConnection>>,
        deadline: Instant,
    ) {
        self.agent_after(task, CONFIRMATION_INTERVAL, move |world| {
            let now = world.moment_of(task.node);
            let is_near = world.verifier(task).is_some_and(|it| it.doubt.is_near(now));
            if !is_near || world.now() >= deadline || !world.servers[task.node].answers() {
                return;
            }
            let connections = world.standby_connections(task.node);
            for new in &connections {
                let mut earlier = before.iter().flatten();
                if earlier.any(|old| old.pid == new.pid && old.flushed < new.flushed) {
                    world.record_contact(task, &new.application_name);
                }
            }
            let connections = Some(connections).filter(|it| !it.is_empty());
            if before.is_none() && connections.is_some() {
                world.write_empty_commit(task.node);
            }
            world.watch_confirmations(task, connections, deadline);
        });
    }

    fn verifier(&mut self, task: AgentTask) -> Option<&mut Verifier> {
        let agent = self.nodes[task.node].agent.as_mut()?;
        (agent.task() == task).then_some(&mut agent.verifier)
    }

    fn moment_of(&self, node: NodeId) -> Moment {
        self.nodes[node].moment(self.now())
    }
}
