//! What the members do about a silent leader (`seal/requests.rs` and `steps.rs` of the agent).

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use primacy_ha::{Event, SealReport, SealRequest, StepOutcome};
use primacy_model::{Lsn, MemberName};

use crate::invariants::sealed;
use crate::network::End;
use crate::node::AgentTask;
use crate::world::{Instant, NodeId, World};

/// Maximum time for the other members to respond.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(300);
/// Maximum time to copy WAL before a takeover.
const COPY_TIMEOUT: Duration = Duration::from_secs(1);
/// Time between checks whether the copy is complete.
const COPY_INTERVAL: Duration = Duration::from_millis(10);

/// The callback for the response to a seal request.
pub(crate) type SealAnswered = Box<dyn FnOnce(&mut World, Result<SealReport, String>)>;

/// The responses collected so far.
struct Collected<T> {
    answers: BTreeMap<MemberName, T>,
    missing: usize,
    done: bool,
}

impl World {
    pub(crate) fn agent_responds(&self, node: NodeId, peer: NodeId) -> bool {
        let place = &self.nodes[peer];
        place.agent.is_some()
            && !place.still()
            && self.network.reaches_api(node, peer)
            && self.network.connects(node, peer)
    }

    /// Like [`World::request_delay`], but to the last known address.
    fn urgent_request_delay(&mut self, node: NodeId, peer: NodeId) -> Option<Duration> {
        if !self.knows_addresses(node) || !self.network.reaches_api(node, peer) {
            return None;
        }
        Some(self.handshake_delay(node, peer)? + self.delay_between(node, peer))
    }

    pub(crate) fn ask_pulses(&mut self, task: AgentTask, members: Vec<MemberName>) {
        let collected = self.collect(
            task,
            members.iter().map(|name| (name.clone(), None)),
            Event::PulsesAnswered,
        );
        for name in members {
            let Some(peer) = Self::node_of(&name) else {
                continue;
            };
            let Some(there) = self.urgent_request_delay(task.node, peer) else {
                continue;
            };
            let answered =
                self.answer_to(task, peer, there, name, Rc::clone(&collected), |answers| {
                    Event::PulsesAnswered(answers)
                });
            self.after(there, move |world| {
                let Some(asked) = world.nodes[peer].agent.as_ref().map(|agent| agent.task()) else {
                    return;
                };
                world.for_agent(asked, move |world| {
                    let pulse = world.pulse_document(peer);
                    answered(world, pulse);
                });
            });
        }
    }

    pub(crate) fn ask_seals(
        &mut self,
        task: AgentTask,
        request: &SealRequest,
        members: Vec<MemberName>,
    ) {
        let silent = |name: &MemberName| (name.clone(), Err("no response".to_owned()));
        let collected = self.collect(task, members.iter().map(silent), Event::SealsAnswered);
        for name in members {
            let Some(peer) = Self::node_of(&name) else {
                continue;
            };
            let Some(there) = self.urgent_request_delay(task.node, peer) else {
                continue;
            };
            let answered = self.answer_to(
                task,
                peer,
                there,
                name,
                Rc::clone(&collected),
                Event::SealsAnswered,
            );
            let request = request.clone();
            self.after(there, move |world| {
                let Some(asked) = world.nodes[peer].agent.as_ref().map(|agent| agent.task()) else {
                    return;
                };
                world.for_agent(asked, move |world| {
                    let Some(agent) = world.nodes[peer].agent.as_mut() else {
                        return;
                    };
                    let id = agent.ask(Box::new(answered));
                    world.step(asked, Event::SealAsked { id, request });
                });
            });
        }
    }

    /// Collects responses, and passes them to the machine when all have arrived or the timeout expires.
    fn collect<T: Clone + 'static>(
        &mut self,
        task: AgentTask,
        answers: impl Iterator<Item = (MemberName, T)>,
        event: impl Fn(BTreeMap<MemberName, T>) -> Event + 'static,
    ) -> Rc<RefCell<Collected<T>>> {
        let answers: BTreeMap<MemberName, T> = answers.collect();
        let collected = Rc::new(RefCell::new(Collected {
            missing: answers.len(),
            answers,
            done: false,
        }));
        let late = Rc::clone(&collected);
        self.agent_after(task, RESPONSE_TIMEOUT, move |world| {
            let answers = {
                let mut late = late.borrow_mut();
                (!std::mem::replace(&mut late.done, true)).then(|| late.answers.clone())
            };
            if let Some(answers) = answers {
                world.step(task, event(answers));
            }
        });
        collected
    }

    /// Returns a callback that delivers one response to the requesting member.
    fn answer_to<T: Clone + 'static>(
        &mut self,
        task: AgentTask,
        peer: NodeId,
        there: Duration,
        name: MemberName,
        collected: Rc<RefCell<Collected<T>>>,
        event: impl Fn(BTreeMap<MemberName, T>) -> Event + 'static,
    ) -> impl FnOnce(&mut World, T) + 'static {
        let back = self.delay_between(peer, task.node);
        if there + back >= RESPONSE_TIMEOUT / 2 {
            self.request_late_at = self.now();
        }
        move |world: &mut World, answer: T| {
            if !world.network.passes(End::Node(peer), End::Node(task.node)) {
                return;
            }
            world.agent_after(task, back, move |world| {
                let answers = {
                    let mut collected = collected.borrow_mut();
                    if collected.done {
                        return;
                    }
                    collected.answers.insert(name, answer);
                    collected.missing -= 1;
                    collected.done = collected.missing == 0;
                    collected.done.then(|| collected.answers.clone())
                };
                if let Some(answers) = answers {
                    world.step(task, event(answers));
                }
            });
        }
    }

    pub(crate) fn answer_seal(
        &mut self,
        node: NodeId,
        id: u64,
        answer: Result<SealReport, String>,
    ) {
        if let Ok(report) = &answer {
            sealed::promised(self, node, report.version);
        }
        let agent = self.nodes[node].agent.as_mut();
        if let Some(answered) = agent.and_then(|agent| agent.answered(id)) {
            answered(self, answer);
        }
    }

    /// `Server::stream_until`, and then `Server::refuse_wal`.
    pub(crate) fn copy_step(
        &mut self,
        task: AgentTask,
        source: Option<NodeId>,
        end: Lsn,
        deadline: Instant,
    ) {
        let limit = self.now() + COPY_TIMEOUT;
        let delay = self.millis(5, 100);
        self.agent_after(task, delay, move |world| {
            if world.servers[task.node].answers() {
                world.nodes[task.node].copies_from = source;
                world.follow(task.node, source);
            }
            world.await_copy(task, end, limit, deadline);
        });
    }

    fn await_copy(&mut self, task: AgentTask, end: Lsn, limit: Instant, deadline: Instant) {
        if self.servers[task.node].disk.flushed >= end.0 || self.now() >= limit {
            return self.seal_step(task, deadline);
        }
        self.agent_after(task, COPY_INTERVAL, move |world| {
            world.await_copy(task, end, limit, deadline)
        });
    }

    /// `Server::refuse_wal`.
    pub(crate) fn seal_step(&mut self, task: AgentTask, deadline: Instant) {
        let node = task.node;
        let delay = self.millis(20, 150);
        self.agent_after(task, delay, move |world| {
            let outcome = match world.servers[node].answers() && world.now() < deadline {
                true => {
                    world.refuse_wal(node);
                    StepOutcome::Done
                }
                false => StepOutcome::Failed("the server does not answer".into()),
            };
            world.step(task, Event::StepDone(outcome));
        });
    }
}
