//! Runs the agent's own code for leases and writes. Its futures are polled in a fixed order, so a seed remains one run.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use primacy_ha::Event;
use primacy_leases::{Leases, Publication};

use super::AgentTask;
use super::keys::SimulatedKeys;
use crate::world::World;

/// A future that may end with an event for the machine.
pub(super) struct Task {
    future: Pin<Box<dyn Future<Output = Option<Event>>>>,
    woken: Arc<Woken>,
}

struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl World {
    pub(super) fn spawn<F>(
        &mut self,
        task: AgentTask,
        begin: impl FnOnce(Arc<Leases<SimulatedKeys>>) -> F,
    ) where
        F: Future<Output = Option<Event>> + 'static,
    {
        if let Some(agent) = self.nodes[task.node].agent.as_mut() {
            let future = Box::pin(begin(Arc::clone(&agent.leases)));
            let woken = Arc::new(Woken(AtomicBool::new(true)));
            agent.tasks.push(Task { future, woken });
            self.poll_tasks(task);
        }
    }

    pub(super) fn queue(&mut self, task: AgentTask, publication: Publication) {
        self.spawn(task, async |leases| {
            leases.queue(publication).await;
            None
        });
    }

    /// Polls the agent's futures until all of them wait, and sends their requests.
    pub(super) fn poll_tasks(&mut self, task: AgentTask) {
        let now = self.now();
        let Some(agent) = self.nodes[task.node].agent.as_mut() else {
            return;
        };
        agent.leases.keys().now.set(now);
        let mut events = Vec::new();
        let is_woken = |task: &Task| task.woken.0.swap(false, Ordering::Relaxed);
        while let Some(index) = agent.tasks.iter().position(is_woken) {
            let Task { future, woken } = &mut agent.tasks[index];
            let waker = Waker::from(Arc::clone(woken));
            if let Poll::Ready(event) = future.as_mut().poll(&mut Context::from_waker(&waker)) {
                agent.tasks.remove(index);
                events.extend(event);
            }
        }
        for request in agent.leases.keys().requests.take() {
            request(self);
        }
        for event in events {
            self.agent_after(task, Duration::ZERO, move |world| world.step(task, event));
        }
    }
}
