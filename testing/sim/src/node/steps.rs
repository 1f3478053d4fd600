//! Performs the steps that the rules have decided on.

use std::time::Duration;

use primacy_ha::{Event, LocalStep, StepOutcome, StoreStep};

use super::{AgentTask, upstream_of};
use crate::invariants::{false_alarm, sealed};
use crate::store::Unknown;
use crate::world::{Instant, NodeId, World};

impl World {
    pub(super) fn perform_step(&mut self, task: AgentTask, step: LocalStep, deadline: Instant) {
        let node = task.node;
        match step {
            LocalStep::AbandonBootstrap => {
                self.abandon_bootstrap(node);
                self.agent_after(task, Duration::from_millis(50), move |world| {
                    world.step(task, Event::StepDone(StepOutcome::Done));
                });
            }
            LocalStep::ForgetBootstrap => {
                self.servers[node].disk.unfinished = false;
                self.agent_after(task, Duration::from_millis(1), move |world| {
                    world.step(task, Event::StepDone(StepOutcome::Done));
                });
            }
            LocalStep::SetSynchronousStandbyNames(value) => {
                self.set_names(task, value.unwrap_or_default(), deadline)
            }
            LocalStep::Seal(version) => {
                false_alarm::seals(self, node, version);
                self.seal_step(task, deadline);
            }
            LocalStep::CopyWal { source, end } => {
                self.copy_step(task, upstream_of(&source), end, deadline)
            }
            LocalStep::WriteHistory(_) => self.write_history_step(task, deadline),
            LocalStep::Follow(upstream) => {
                let delay = self.millis(5, 100);
                self.agent_after(task, delay, move |world| {
                    let outcome = if world.servers[node].running.is_none() {
                        StepOutcome::Failed("the server does not run".into())
                    } else if !world.has_standby_signal(node) {
                        StepOutcome::NeedsRestart
                    } else {
                        world.follow(node, upstream_of(&upstream));
                        StepOutcome::Done
                    };
                    world.step(task, Event::StepDone(outcome));
                });
            }
            LocalStep::Reconnect => {
                let delay = self.millis(1, 20);
                self.agent_after(task, delay, move |world| {
                    world.connect(node);
                    world.step(task, Event::StepDone(StepOutcome::Done));
                });
            }
            LocalStep::ActivateWatchdog { timeout } => {
                self.arm_watchdog(node, timeout);
                self.agent_after(task, Duration::from_millis(1), move |world| {
                    world.step(task, Event::StepDone(StepOutcome::Done))
                });
            }
            LocalStep::ChangeSlots(_)
            | LocalStep::LeaveReadOnly
            | LocalStep::HastenStop(_)
            | LocalStep::RepairFiles(_)
            | LocalStep::ResumeReplay => {
                let delay = self.millis(1, 20);
                self.agent_after(task, delay, move |world| {
                    world.step(task, Event::StepDone(StepOutcome::Done))
                });
            }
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

    pub(super) fn checkpoint_step(&mut self, task: AgentTask) {
        let node = task.node;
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

    pub(super) fn write_step(&mut self, task: AgentTask, step: StoreStep, deadline: Instant) {
        let node = task.node;
        let Some(agent) = self.nodes[node].agent.as_mut() else {
            return;
        };
        let ttl = agent.machine.global().ttl;
        match step {
            StoreStep::AcquireLeader { .. } => agent.leaderless.races(),
            StoreStep::ClearFailover(_) => agent.leaderless.clears_request(),
            StoreStep::TakeOver(_) => sealed::takeover_begins(self, node),
            StoreStep::CancelBootstrap => self.abandon_bootstrap(node),
            _ => {}
        }
        let dynamic = self.nodes[node].dynamic.clone();
        self.spawn(task, async move |leases| {
            Some(Event::StepDone(
                leases.queue_step(step, ttl, dynamic, deadline).await,
            ))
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

    /// `abandon` of the shell.
    fn abandon_bootstrap(&mut self, node: NodeId) {
        self.stop_server(node, false);
        self.wipe(node);
        self.servers[node].disk.unfinished = false;
    }
}
