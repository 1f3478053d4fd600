//! Performs the actions of the machine, as the shell of the agent does.

use std::time::Duration;

use primacy_ha::{
    Action, BackgroundStep, DemotionMode, Event, FailsafeLeader, Job, Lease, Machine, PeerReport,
    Peers, StopReason,
};
use primacy_leases::Publication;
use primacy_model::{PrimaryTest, Tags};

use super::{ASK_TIMEOUT, AgentTask, FENCE_ANSWER, REPOINTING, STOP_AFTER_PAUSE, SUPERVISOR};
use crate::failsafe::Answered;
use crate::invariants::{explained, failsafe_return};
use crate::network::End;
use crate::world::{NodeId, World};

impl World {
    pub(super) fn perform(&mut self, task: AgentTask, action: Action) {
        let node = task.node;
        match action {
            Action::ReadCluster {
                deadline,
                followed_within,
            } => {
                let deadline = self.nodes[node].true_time(deadline);
                self.spawn(task, async move |leases| {
                    Some(leases.view(followed_within, deadline).await)
                });
            }
            Action::Observe { sent, deadline, .. } => {
                let budget = self.nodes[node]
                    .true_time(deadline)
                    .saturating_sub(self.now());
                // Observing a hung server takes until the deadline, unless the agent has suspended it.
                let server = &self.servers[node];
                let delay = if server.hung > 0 && !server.is_suspended {
                    budget
                } else {
                    self.millis(1, 20)
                };
                self.agent_after(task, delay, move |world| {
                    let observation = Box::new(world.observe(node));
                    world.step(task, Event::Observed { sent, observation });
                });
            }
            Action::AskServers(servers, test) => self.ask_servers(task, servers, test),
            Action::AskPulses { members } => self.ask_pulses(task, members.into_keys().collect()),
            Action::AskSeals { request, members } => {
                self.ask_seals(task, &request, members.into_keys().collect());
            }
            Action::AnswerSeal { id, answer } => self.answer_seal(node, id, answer),
            Action::AskPeers { members, .. } => self.ask_peers(task, members.into_keys().collect()),
            Action::AskFailsafe {
                sent,
                deadline,
                members,
                leader,
            } => {
                let deadline = self.nodes[node].true_time(deadline);
                let members = members.into_keys().collect();
                self.ask_failsafe(task, sent, deadline, members, &leader);
            }
            Action::AnswerFailsafe { id, answer } => {
                let agent = self.nodes[node].agent.as_mut();
                if let Some(answered) = agent.and_then(|agent| agent.failsafe_questions.remove(&id))
                {
                    answered(self, answer);
                }
            }
            Action::Renew {
                adopting,
                sent,
                deadline,
            } => {
                let ttl = self
                    .machine(node)
                    .map_or(Duration::ZERO, |machine| machine.requested_ttl());
                let deadline = self.nodes[node].true_time(deadline);
                self.spawn(task, async move |leases| {
                    let result = leases.renew(adopting, ttl, deadline).await;
                    Some(Event::Renewed { sent, result })
                });
            }
            Action::Write { step, deadline } => {
                let deadline = self.nodes[node].true_time(deadline);
                self.write_step(task, step, deadline);
            }
            Action::Spawn {
                step: BackgroundStep::Checkpoint,
                ..
            } => self.checkpoint_step(task),
            Action::Spawn {
                step: BackgroundStep::Upgrade(work),
                ..
            } => self.upgrade_task(task, work),
            Action::Perform { step, deadline } => {
                let deadline = self.nodes[node].true_time(deadline);
                self.perform_step(task, step, deadline);
            }
            Action::StartJob(job) => {
                // A graceful demotion is an operator's request, not a violation.
                if let Job::Stop {
                    reason: StopReason::Demotion(mode),
                    ..
                } = &job
                {
                    match mode {
                        DemotionMode::Graceful => {
                            crate::invariants::lossless_switchover::demoted(self, node);
                            crate::invariants::ready_successor::switches_over(self, node)
                        }
                        _ => failsafe_return::demoted(self, node, &format!("demotion, {mode:?}")),
                    }
                }
                self.start_job(task, job);
            }
            Action::CancelJob => {
                if let Some(agent) = self.nodes[node].agent.as_mut() {
                    agent.cancelled = true;
                }
            }
            // The job reads this from the machine.
            Action::WithdrawStop => {}
            Action::Suspend(postmaster) => self.suspend_server(node, postmaster),
            Action::Resume => self.resume_server(node),
            Action::KillNow => {
                let watched = self.nodes[node]
                    .agent
                    .as_ref()
                    .and_then(|agent| agent.watched);
                let running = self.servers[node]
                    .running
                    .as_ref()
                    .map(|running| running.identity);
                if watched.is_some() && watched == running {
                    failsafe_return::demoted(self, node, "killed with its lease");
                    self.kill_server(node, "lease");
                }
            }
            Action::SetFence(order) => {
                if let Some(agent) = self.nodes[node].agent.as_mut() {
                    agent.fence_order = order;
                }
                self.update_fence(node);
                self.agent_after(task, FENCE_ANSWER, move |world| world.fence_answers(task));
            }
            Action::ForgetDivergence => self.servers[node].disk.diverged = false,
            Action::RememberNewerCopy => self.servers[node].disk.newer_copy = true,
            Action::ForgetNewerCopy => self.servers[node].disk.newer_copy = false,
            Action::ForgetFormerPrimary => self.servers[node].disk.former_primary = false,
            // The simulated WAL always matches the other site's, so a lost marker changes nothing.
            Action::RememberDemotedCluster | Action::ForgetDemotedCluster => {}
            Action::PublishMember(data) => {
                let ttl = self
                    .machine(node)
                    .map_or(Duration::ZERO, |machine| machine.global().ttl);
                let leads = self
                    .machine(node)
                    .is_some_and(|machine| machine.lease() != Lease::None);
                let status = self.nodes[node].agent.as_mut().and_then(|agent| {
                    let view = agent.machine.view().filter(|(it, _)| it.is_unlocked());
                    agent.leaderless_doubt = view.map(|_| data.may_have_diverged);
                    agent.status.take_if(|_| leads)
                });
                self.queue(
                    task,
                    Publication::Member {
                        data,
                        status,
                        leads,
                        ttl,
                    },
                );
            }
            Action::WriteStatus(status) => {
                if let Some(agent) = self.nodes[node].agent.as_mut() {
                    agent.status = Some(status);
                }
            }
            Action::WriteFailsafe(map) => self.queue(task, Publication::Failsafe(map)),
            Action::PingWatchdog { timeout, .. } => self.arm_watchdog(node, timeout),
            Action::DisableWatchdog => self.nodes[node].resets_at = None,
            // The model has no slots.
            Action::Spawn { .. } | Action::ForceHotStandbyFeedback(_) => {}
            Action::ApplyDynamic(dynamic) => self.nodes[node].dynamic = dynamic,
            Action::Journal(entry) => {
                explained::journaled(self, node, &entry);
                self.report.journaled(&entry);
                let key = entry.step.len() as u64;
                self.trace(
                    move |_| {
                        let reasons: Vec<&str> = entry
                            .reasons
                            .iter()
                            .map(|reason| reason.text.as_str())
                            .collect();
                        format!(
                            "{} {} [{}] ({})",
                            Self::name(node),
                            entry.outcome,
                            entry.step,
                            reasons.join("; ")
                        )
                    },
                    [22, node as u64, key],
                );
            }
            Action::Exit(exit) => {
                self.trace(
                    move |_| format!("{} agent ends: {}", Self::name(node), exit.reason),
                    [23, node as u64, 0],
                );
                let paused = self
                    .machine(node)
                    .is_some_and(|machine| machine.global().pause);
                if paused || self.servers[node].running.is_none() {
                    self.lose_fence(node);
                }
                self.kill_agent(node);
                self.after(SUPERVISOR, move |world| world.start_agent(node));
            }
            Action::Callback(..) | Action::Reply { .. } | Action::Log(..) => {}
        }
    }

    pub(crate) fn machine(&self, node: NodeId) -> Option<&Machine> {
        self.nodes[node].agent.as_ref().map(|agent| &agent.machine)
    }

    /// Returns whether the current or last agent considers the cluster paused. Such an agent neither demotes nor fences. If it dies or is
    /// cut off before it sees the pause end, nothing stops its server.
    pub(crate) fn takes_for_paused(&self, node: NodeId) -> bool {
        let left_at = self.nodes[node].pause_left_at;
        self.believes_in_pause(node) || self.now() < left_at + STOP_AFTER_PAUSE
    }

    /// A new agent counts as paused like its predecessor until it has observed its server.
    pub(super) fn believes_in_pause(&self, node: NodeId) -> bool {
        let last = self.nodes[node].last_paused;
        self.machine(node).map_or(last, |machine| {
            machine.global().pause || last && machine.outcome().is_empty()
        })
    }

    pub(crate) fn failsafe_is_active(&self, node: NodeId) -> bool {
        let now = self.nodes[node].moment(self.now());
        let until = self.machine(node).and_then(Machine::failsafe_until);
        until.is_some_and(|until| now < until)
    }

    /// Returns why no agent could have kept its server from connecting to `upstream`, which it has followed before that one's promotion.
    pub(crate) fn why_unattended(&self, node: NodeId, upstream: NodeId) -> Option<&'static str> {
        let place = &self.nodes[node];
        let Some(agent) = place.agent.as_ref().filter(|_| !place.still()) else {
            return Some("the agent of a standby is down or frozen");
        };
        let leads = self.store.leader.as_ref().map(|leader| leader.value);
        let knows = agent.leader.is_some_and(|(leader, since)| {
            Some(leader) == leads && (leader == upstream || self.now() > since + REPOINTING)
        });
        // A hung server reads no settings.
        let moves_since = self.servers[node].moves_since;
        let takes_orders = moves_since.is_none_or(|since| self.now() > since + REPOINTING);
        match (knows, takes_orders) {
            (false, _) => Some("the agent of a standby does not know the leader"),
            (_, false) => Some("a standby has hung"),
            _ => None,
        }
    }

    /// Another member's agent asks this one to promise that it does not take over.
    pub(crate) fn failsafe_asked(
        &mut self,
        node: NodeId,
        leader: FailsafeLeader,
        answered: Answered,
    ) {
        let Some(task) = self.task(node) else { return };
        self.for_agent(task, move |world| {
            let Some(agent) = world.nodes[node].agent.as_mut() else {
                return;
            };
            agent.questions += 1;
            let id = agent.questions;
            agent.failsafe_questions.insert(id, answered);
            world.step(task, Event::FailsafeAsked { id, leader });
        });
    }

    /// Models `GET /patroni`.
    pub(crate) fn peer_report(&mut self, peer: NodeId) -> Option<PeerReport> {
        self.observe(peer).wal.map(|wal| PeerReport {
            in_recovery: !wal.is_primary(),
            position: wal.position(),
            is_replaying_local_wal: wal.is_replaying_local_wal
                || self.machine(peer).is_some_and(Machine::may_have_lost_wal),
            replay: primacy_ha::Replay::of(
                &wal,
                self.machine(peer)
                    .and_then(|it| it.memory().replay.current.rates),
            ),
            timeline: wal.timeline_in_use(),
            wal_writer: self
                .machine(peer)
                .and_then(Machine::wal_writer)
                .filter(|(_, timeline)| wal.timeline_in_use() == Some(*timeline))
                .map(|(name, _)| name),
            site: self.machine(peer).and_then(Machine::site).map(Into::into),
            tags: self
                .machine(peer)
                .map_or_else(Tags::default, Machine::effective_tags),
            watchdog_failed: false,
            failsafe_active: self.failsafe_is_active(peer),
            pre_promote_failed: false,
            has_read_request: (self.machine(peer).and_then(Machine::view))
                .is_some_and(|(view, _)| view.has_immediate_request()),
        })
    }

    /// Models `Server::finds_primary`. A server that cannot be reached never counts as a primary.
    fn ask_servers(
        &mut self,
        task: AgentTask,
        mut servers: Vec<primacy_model::ConnUrl>,
        test: PrimaryTest,
    ) {
        self.agent_after(task, Duration::from_millis(500), move |world| {
            let mut unreached = Vec::new();
            servers.retain(|server| {
                Self::node_of(&server.host).is_some_and(|peer| {
                    if !world.network.connects(task.node, peer) {
                        unreached.push(peer);
                        return false;
                    }
                    let server = &world.servers[peer];
                    server.running.is_some()
                        && match server.answers() {
                            true => server.is_primary(),
                            false => test == PrimaryTest::MayWrite,
                        }
                })
            });
            if let Some(agent) = &mut world.nodes[task.node].agent {
                agent.unreached = unreached;
            }
            world.step(task, Event::ServersAnswered(servers));
        });
    }

    /// Models `peers::ask_members`: asks all members in parallel with a timeout. Each makes a new observation.
    fn ask_peers(&mut self, task: AgentTask, members: Vec<primacy_model::MemberName>) {
        use std::cell::RefCell;
        use std::rc::Rc;
        let node = task.node;
        let answers: Rc<RefCell<Peers>> = Rc::new(RefCell::new(
            members.iter().map(|name| (name.clone(), None)).collect(),
        ));
        let left = Rc::new(RefCell::new(members.len()));
        let finish = Rc::new(RefCell::new(Some(Rc::clone(&answers))));
        for name in members {
            let Some(peer) = Self::node_of(&name) else {
                continue;
            };
            let Some(there) = self.request_delay(node, peer) else {
                continue;
            };
            let (look, back) = (self.millis(1, 30), self.delay_between(peer, node));
            let (answers, left, finish) =
                (Rc::clone(&answers), Rc::clone(&left), Rc::clone(&finish));
            self.after(there, move |world| {
                let Some(asked) = world.task(peer) else {
                    return;
                };
                world.agent_after(asked, look, move |world| {
                    let report = world.peer_report(peer);
                    if !world.network.passes(End::Node(peer), End::Node(node)) {
                        return;
                    }
                    world.agent_after(task, back, move |world| {
                        answers.borrow_mut().insert(name, report);
                        *left.borrow_mut() -= 1;
                        if *left.borrow() == 0
                            && let Some(answers) = finish.borrow_mut().take()
                        {
                            let answers = answers.borrow().clone();
                            world.step(task, Event::PeersAnswered(answers));
                        }
                    });
                });
            });
        }
        self.agent_after(task, ASK_TIMEOUT, move |world| {
            if let Some(answers) = finish.borrow_mut().take() {
                let answers = answers.borrow().clone();
                world.step(task, Event::PeersAnswered(answers));
            }
        });
    }
}
