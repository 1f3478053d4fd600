//! Performs the steps that the rules have decided on.

use std::time::Duration;

use primacy_ha::{Event, InitializePrecondition, Step, StepOutcome};
use primacy_model::{Status, Version};

use super::{AgentTask, Write, upstream_of};
use crate::store::{Expected, Unknown};
use crate::world::{Instant, NodeId, World};

impl World {
    pub(super) fn perform_step(&mut self, task: AgentTask, step: Step, deadline: Instant) {
        let node = task.node;
        match step {
            Step::AcquireLeader { .. }
            | Step::ReleaseLeader { .. }
            | Step::ClaimInitialize
            | Step::WriteInitialize { .. }
            | Step::WriteConfig(_)
            | Step::ClearFailover(_)
            | Step::WriteSync(_)
            | Step::TouchSync(_)
            | Step::TakeOver(_)
            | Step::DeleteSync(_)
            | Step::CancelBootstrap => {
                if step == Step::CancelBootstrap {
                    self.abandon_bootstrap(node);
                }
                self.enqueue(task, Write::Step(Box::new(step), deadline));
            }
            Step::AbandonBootstrap => {
                self.abandon_bootstrap(node);
                self.agent_after(task, Duration::from_millis(50), move |world| {
                    world.step(task, Event::StepDone(StepOutcome::Done));
                });
            }
            Step::ForgetBootstrap => {
                self.servers[node].disk.unfinished = false;
                self.agent_after(task, Duration::from_millis(1), move |world| {
                    world.step(task, Event::StepDone(StepOutcome::Done));
                });
            }
            Step::SetSynchronousStandbyNames(value) => {
                self.set_names(task, value.unwrap_or_default(), deadline)
            }
            Step::Seal(_) => self.seal_step(task, deadline),
            Step::Checkpoint => {
                let delay = self.millis(50, 8_000);
                self.agent_after(task, delay, move |world| {
                    let possible = world.servers[node].writable();
                    if possible {
                        world.checkpoint(node);
                    }
                    let result = if possible {
                        Ok(())
                    } else {
                        Err("the server does not answer".into())
                    };
                    world.step(task, Event::CheckpointDone(result));
                });
            }
            Step::WriteHistory(_) => self.write_history_step(task, deadline),
            Step::Follow(upstream) => {
                let delay = self.millis(5, 100);
                self.agent_after(task, delay, move |world| {
                    let outcome = if !world.servers[node].answers() {
                        StepOutcome::Failed("the server does not answer".into())
                    } else if !world.has_standby_signal(node) {
                        StepOutcome::NeedsRestart
                    } else {
                        world.follow(node, upstream_of(&upstream));
                        StepOutcome::Done
                    };
                    world.step(task, Event::StepDone(outcome));
                });
            }
            Step::Reconnect => {
                let delay = self.millis(1, 20);
                self.agent_after(task, delay, move |world| {
                    world.connect(node);
                    world.step(task, Event::StepDone(StepOutcome::Done));
                });
            }
            Step::ChangeSlots(_)
            | Step::ChangeLogicalSlots { .. }
            | Step::CompareLogicalSlots { .. }
            | Step::ActivateWatchdog { .. }
            | Step::ResumeReplay => {
                let delay = self.millis(1, 20);
                self.agent_after(task, delay, move |world| {
                    world.step(task, Event::StepDone(StepOutcome::Done))
                });
            }
            // Performed by the machine itself.
            Step::Wait
            | Step::WaitUntil(_)
            | Step::AskPeers(_)
            | Step::AskPulses(_)
            | Step::AskSeals { .. }
            | Step::AdoptLease
            | Step::WithdrawFromSync
            | Step::StartJob(_)
            | Step::CancelJob
            | Step::Exit(_) => {}
        }
    }

    /// Models `steps::set_names`: writes the value, reloads, and waits until it is in effect.
    fn set_names(&mut self, task: AgentTask, value: String, deadline: Instant) {
        let node = task.node;
        let delay = self.millis(2, 30);
        self.agent_after(task, delay, move |world| {
            world.trace(
                |_| format!("{} names are {value:?}", World::name(node)),
                [24, node as u64, 0],
            );
            world.servers[node].disk.names = value;
            world.reload(node);
            world.await_names(task, deadline);
        });
    }

    fn await_names(&mut self, task: AgentTask, deadline: Instant) {
        let node = task.node;
        if self.servers[node].answers() && self.names_in_force(node) {
            return self.step(task, Event::StepDone(StepOutcome::Done));
        }
        if self.now() >= deadline || self.servers[node].running.is_none() {
            let outcome = StepOutcome::Failed("not in force in time".into());
            return self.step(task, Event::StepDone(outcome));
        }
        self.agent_after(task, Duration::from_millis(50), move |world| {
            world.await_names(task, deadline)
        });
    }

    fn write_history_step(&mut self, task: AgentTask, deadline: Instant) {
        let node = task.node;
        let branch = self.branch_of(node);
        let lines: Vec<_> = self
            .history
            .lines(branch)
            .into_iter()
            .map(|(timeline, at)| {
                (
                    timeline,
                    primacy_model::Lsn(at),
                    "no recovery target specified".to_owned(),
                )
            })
            .collect();
        self.ask_store(
            task,
            deadline,
            |world| world.stored_history(),
            move |world, stored| {
                let Ok(stored) = stored else {
                    return world.step(
                        task,
                        Event::StepDone(StepOutcome::Failed("no answer".into())),
                    );
                };
                let name = World::name(node);
                let history = primacy_ha::merge_history(
                    &lines,
                    "2027-01-15T08:00:00+00:00",
                    &name,
                    stored.as_ref(),
                    0,
                );
                world.ask_store(
                    task,
                    deadline,
                    move |world| world.write_history(node, history),
                    move |world, answer| {
                        world.step_written(task, answer);
                    },
                );
            },
        );
    }

    fn step_written(&mut self, task: AgentTask, answer: Result<bool, Unknown>) {
        let outcome = match answer {
            Ok(true) => StepOutcome::Done,
            Ok(false) => StepOutcome::Refused,
            Err(Unknown) => StepOutcome::Failed("no answer".into()),
        };
        self.step(task, Event::StepDone(outcome));
    }

    pub(super) fn write_step(&mut self, task: AgentTask, step: Step, deadline: Instant) {
        let node = task.node;
        let ended = move |world: &mut World, answer: Result<bool, Unknown>| {
            world.step_written(task, answer);
            world.next_write(task);
        };
        match step {
            Step::AcquireLeader { failover } => {
                if let Some(agent) = self.nodes[node].agent.as_mut() {
                    agent.leaderless.races();
                }
                let ttl = self
                    .machine(node)
                    .map_or(Duration::ZERO, |machine| machine.global().ttl);
                self.with_lease(task, move |world| {
                    world.acquire(task, ttl, failover, deadline)
                });
            }
            Step::ReleaseLeader { optime } => {
                self.with_lease(task, move |world| {
                    world.release_leader(task, optime, deadline)
                });
            }
            Step::ClaimInitialize => self.claim_initialize(task, deadline),
            Step::WriteInitialize { identifier, over } => {
                let claim = self.nodes[node].agent.as_mut().and_then(|agent| {
                    agent
                        .claim
                        .take_if(|_| over == InitializePrecondition::OwnClaim)
                });
                let expected = match (over, claim) {
                    (InitializePrecondition::Absent, _) => Expected::Absent,
                    (InitializePrecondition::OwnClaim, Some((_, version))) => {
                        Expected::Version(version)
                    }
                    (InitializePrecondition::OwnClaim, None) => return ended(self, Ok(false)),
                    (InitializePrecondition::Any, _) => Expected::Anything,
                };
                self.ask_store(
                    task,
                    deadline,
                    move |world| world.write_initialize(identifier.to_string(), expected),
                    move |world, answer| {
                        if let (Err(Unknown), Some(agent)) =
                            (&answer, world.nodes[node].agent.as_mut())
                        {
                            agent.claim = claim;
                        }
                        ended(world, answer);
                    },
                );
            }
            Step::WriteConfig(version) => {
                let dynamic = self.nodes[node].dynamic.clone();
                let write = move |world: &mut World| world.write_config_at(version, dynamic);
                self.ask_store(task, deadline, write, ended);
            }
            Step::ClearFailover(version) => {
                self.ask_store(
                    task,
                    deadline,
                    move |world| world.write_failover("{}", Some(version)),
                    ended,
                );
            }
            Step::WriteSync(sync) => self.ask_store(
                task,
                deadline,
                move |world| world.write_sync(node, sync),
                ended,
            ),
            Step::TouchSync(sync) => self.ask_store(
                task,
                deadline,
                move |world| world.write_sync(node, sync),
                ended,
            ),
            Step::TakeOver(takeover) => {
                let ttl = self
                    .machine(node)
                    .map_or(Duration::ZERO, |machine| machine.global().ttl);
                self.with_lease(task, move |world| {
                    world.take_over(task, ttl, takeover, deadline)
                });
            }
            Step::DeleteSync(version) => self.ask_store(
                task,
                deadline,
                move |world| world.delete_sync(version),
                ended,
            ),
            _ => match self.nodes[node]
                .agent
                .as_mut()
                .and_then(|agent| agent.claim.take())
            {
                None => ended(self, Ok(true)),
                Some((lease, version)) => {
                    let cancel = move |world: &mut World| {
                        world.cancel_initialize(version);
                        world.revoke(lease);
                        true
                    };
                    self.ask_store(task, deadline, cancel, ended);
                }
            },
        }
    }

    /// `Leases::claim_initialize`.
    fn claim_initialize(&mut self, task: AgentTask, deadline: Instant) {
        let ttl = self
            .machine(task.node)
            .map_or(Duration::ZERO, |machine| machine.global().ttl);
        self.ask_store(
            task,
            deadline,
            move |world| world.grant(ttl),
            move |world, granted| {
                let Ok(lease) = granted else {
                    world.step_written(task, Err(Unknown));
                    return world.next_write(task);
                };
                world.ask_store(
                    task,
                    deadline,
                    move |world| world.create_claim(lease),
                    move |world, claimed| {
                        let answer = match claimed {
                            Ok(version) => {
                                if let (Some(version), Some(agent)) =
                                    (version, world.nodes[task.node].agent.as_mut())
                                {
                                    agent.claim = Some((lease, version));
                                }
                                Ok(version.is_some())
                            }
                            Err(Unknown) => Err(Unknown),
                        };
                        world.step_written(task, answer);
                        world.next_write(task);
                    },
                );
            },
        );
    }

    /// `abandon` of the shell.
    fn abandon_bootstrap(&mut self, node: NodeId) {
        self.stop_server(node, false);
        self.wipe(node);
        self.servers[node].disk.unfinished = false;
    }

    /// Models `Leases::acquire` and the update of `/failover` that follows it.
    fn acquire(
        &mut self,
        task: AgentTask,
        ttl: Duration,
        failover: Option<(Version, String)>,
        deadline: Instant,
    ) {
        let node = task.node;
        self.ask_store(
            task,
            deadline,
            move |world| world.grant(ttl),
            move |world, granted| {
                let Ok(lease) = granted else {
                    return world.acquired(task, Err(Unknown));
                };
                world.set_leader_lease(task, Some((lease, ttl)));
                world.ask_store(
                    task,
                    deadline,
                    move |world| world.create_leader(node, lease),
                    move |world, created| match created {
                        Ok(Some(true)) => match failover {
                            Some((version, text)) => {
                                let write = move |world: &mut World| {
                                    world.write_failover(&text, Some(version))
                                };
                                world.ask_store(task, deadline, write, move |world, _| {
                                    world.acquired(task, Ok(true))
                                });
                            }
                            None => world.acquired(task, Ok(true)),
                        },
                        Ok(Some(false)) => {
                            world.set_leader_lease(task, None);
                            let revoke = move |world: &mut World| world.revoke(lease);
                            world.ask_store(task, deadline, revoke, move |world, _| {
                                world.acquired(task, Ok(false))
                            });
                        }
                        Ok(None) | Err(Unknown) => world.acquired(task, Err(Unknown)),
                    },
                );
            },
        );
    }

    pub(crate) fn acquired(&mut self, task: AgentTask, answer: Result<bool, Unknown>) {
        self.lease_done(task);
        self.step_written(task, answer);
        self.next_write(task);
    }

    /// `Leases::release`.
    fn release_leader(
        &mut self,
        task: AgentTask,
        optime: Option<primacy_model::Lsn>,
        deadline: Instant,
    ) {
        let node = task.node;
        let status = self.nodes[node]
            .agent
            .as_ref()
            .map(|agent| agent.status.clone())
            .unwrap_or_default();
        let told = optime.map(|optime| Status { optime, ..status });
        let tell = move |world: &mut World| {
            if let Some(status) = told {
                world.write_status(node, status);
            }
        };
        self.ask_store(task, deadline, tell, move |world, _| {
            world.ask_store(
                task,
                deadline,
                move |world| world.delete_leader(node),
                move |world, deleted| {
                    let Ok(()) = deleted else {
                        return world.acquired(task, Err(Unknown));
                    };
                    let lease = world.nodes[node].agent.as_mut().and_then(|agent| {
                        let leaders = agent.leader_lease.take();
                        leaders.filter(|(lease, _)| {
                            agent.member_lease.is_none_or(|(own, _)| own != *lease)
                        })
                    });
                    match lease {
                        Some((lease, _)) => {
                            let revoke = move |world: &mut World| world.revoke(lease);
                            world.ask_store(task, deadline, revoke, move |world, _| {
                                world.acquired(task, Ok(true))
                            });
                        }
                        None => world.acquired(task, Ok(true)),
                    }
                },
            );
        });
    }
}
