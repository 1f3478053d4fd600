//! A silent leader, as the members see it, and what synchronous standbys do about it (`pulse.rs` of the agent).

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use primacy_config::SynchronousMode;
use primacy_ha::{Contact, Event, Pulse, SealReport, SealRequest, StepOutcome};
use primacy_model::{MemberName, Version};

use crate::invariants::{false_alarm, sealed};
use crate::network::End;
use crate::node::AgentTask;
use crate::world::{Instant, NodeId, World};

/// Time between checks while there is no leader to send messages to.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum time for the other members to respond.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(300);

/// The callback for the response to a seal request.
pub(crate) type SealAnswered = Box<dyn FnOnce(&mut World, Result<SealReport, String>)>;

/// The responses collected so far.
struct Collected<T> {
    answers: BTreeMap<MemberName, T>,
    missing: usize,
    done: bool,
}

impl World {
    /// Sends one message to the leader, and the next one later.
    pub(crate) fn send_pulse(&mut self, task: AgentTask) {
        let Some(machine) = self.machine(task.node) else {
            return;
        };
        let global = machine.global();
        let (timeout, ttl) = (global.primary_silence_timeout, global.ttl);
        let wanted = global.synchronous_mode != SynchronousMode::Off && !global.pause;
        let leader = machine
            .view()
            .and_then(|(view, _)| view.leader_member())
            .filter(|leader| wanted && leader.data.seals)
            .map(|leader| leader.name.clone())
            .filter(|name| Self::node_of(name) != Some(task.node));
        let Some((name, leader)) =
            leader.and_then(|name| Some((name.clone(), Self::node_of(&name)?)))
        else {
            let agent = self.nodes[task.node].agent.as_mut();
            if let Some(event) = agent.and_then(|agent| agent.contact.suspend()) {
                self.step(task, event);
            }
            return self.agent_after(task, IDLE_INTERVAL, move |world| world.send_pulse(task));
        };
        let interval = Contact::interval(timeout);
        let sent = self.nodes[task.node].moment(self.now());
        let opening = self.connection_delay(task.node, leader).unwrap_or(interval);
        let delay = opening + self.round_trip(task.node, leader);
        if delay >= interval {
            self.pulse_late_at = self.now();
        } else {
            self.receive_pulse(leader, task.node);
        }
        let responds = delay < interval && self.responds(task.node, leader);
        // The model records a response only with the next pulse. That must stay below half of the timeout on a fast clock too.
        self.agent_after(task, interval - interval / 250, move |world| {
            let now = world.nodes[task.node].moment(world.now());
            let Some(agent) = world.nodes[task.node].agent.as_mut() else {
                return;
            };
            let response = responds.then_some(sent);
            let change = agent
                .contact
                .record(Some(&name), response, timeout, ttl, now);
            if let Some(event) = change {
                world.step(task, event);
            }
            world.send_pulse(task);
        });
    }

    /// The agent of the leader, or its PostgreSQL, responds to a member.
    fn responds(&self, node: NodeId, leader: NodeId) -> bool {
        let server =
            self.nodes[leader].suspended == 0 && self.servers[leader].accepts_connections();
        self.agent_responds(node, leader) || server && self.network.connects(node, leader)
    }

    pub(crate) fn agent_responds(&self, node: NodeId, peer: NodeId) -> bool {
        let place = &self.nodes[peer];
        place.agent.is_some()
            && !place.still()
            && self.network.reaches_api(node, peer)
            && self.network.connects(node, peer)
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
            let Some(there) = self.request_delay(task.node, peer) else {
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
                    let now = world.nodes[peer].moment(world.now());
                    let Some(agent) = &world.nodes[peer].agent else {
                        return;
                    };
                    let view = agent.machine.view();
                    let leader = view.and_then(|(view, _)| view.leader_name()).cloned();
                    let leads = leader.as_ref().and_then(|name| Self::node_of(name)) == Some(peer);
                    let silence = match leads {
                        true => Duration::ZERO,
                        false => agent.contact.silence(now),
                    };
                    answered(world, Some(Pulse { leader, silence }));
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
            let Some(there) = self.request_delay(task.node, peer) else {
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

    /// `Server::refuse_wal`.
    pub(crate) fn seal_step(&mut self, task: AgentTask, version: Version, deadline: Instant) {
        let node = task.node;
        false_alarm::seals(self, node, version);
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
