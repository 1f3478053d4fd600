//! Conditions that hold after every event. Builds with debug assertions check them: the tests and the simulator.

use super::{Action, KILL_MARGIN, Machine, Pass};
use crate::decision::{Job, LocalStep, Step, Upstream};
use crate::lease::state::Lease;
use crate::time::Moment;

impl Machine {
    /// Panics if the state and the actions of one step contradict each other. `before` is the lease before the step.
    pub(super) fn check(&self, before: Lease, now: Moment, actions: &[Action]) {
        debug_assert!(
            !(self.refuses_wal() && actions.iter().any(follows_upstream)),
            "a sealed member follows an upstream: {actions:?}"
        );
        debug_assert!(
            !is_due(self.lease, now),
            "the lease is kept although it is about to expire"
        );
        debug_assert!(
            !self.must_kill(before, now) || actions.contains(&Action::KillNow),
            "the lease has ended, and a server that may accept writes is not killed"
        );
        debug_assert!(
            self.will_continue(),
            "no timer and no request continues the pass: {:?}",
            self.pass
        );
    }

    fn refuses_wal(&self) -> bool {
        let seal = self.memory.seal.promise.as_ref();
        seal.is_some_and(|seal| seal.is_effective)
    }

    /// If a read shows that the leader key is lost, the rules stop the server instead, and the fence keeps its deadline.
    fn must_kill(&self, before: Lease, now: Moment) -> bool {
        let view = self.view.as_ref();
        is_due(before, now)
            && self.lease == Lease::None
            && view.is_none_or(|view| view.is_led_by(&self.local.name))
            && !matches!(self.pass, Pass::Acting(Step::Store(_)))
            && self.may_accept_writes()
            && !self.global.pause
    }

    fn will_continue(&self) -> bool {
        match &self.pass {
            Pass::Idle => self.wake_at().is_some() && !self.passes.rerun_requested,
            Pass::Gathering { cluster: false, .. } => self.read.is_pending,
            Pass::Gathering { server, .. } => !server,
            Pass::Acting(Step::AdoptLease) => self.heartbeat.renewing,
            // The machine keeps no other record of these requests.
            Pass::Asking | Pass::Acting(_) => true,
        }
    }
}

fn is_due(lease: Lease, now: Moment) -> bool {
    matches!(lease, Lease::Held { until, .. } if now + KILL_MARGIN >= until)
}

fn follows_upstream(action: &Action) -> bool {
    match action {
        Action::Perform {
            step: LocalStep::Follow(upstream),
            ..
        }
        | Action::StartJob(
            Job::Start { upstream }
            | Job::Restart {
                upstream: Some(upstream),
                ..
            },
        ) => *upstream != Upstream::Nobody,
        Action::StartJob(Job::CreateReplica { .. } | Job::Rewind { .. }) => true,
        _ => false,
    }
}
