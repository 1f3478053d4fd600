//! The tasks that keep the snapshot current: one for the store, and one for each member.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use primacy_model::{Member, MemberName, chain};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};

use super::poll::{MemberPoller, RESPONSE_TIMEOUT};
use super::snapshot::Snapshot;
use crate::{Remote, Target};

/// The tasks end when this is dropped.
pub struct Monitor {
    snapshot: watch::Receiver<Snapshot>,
    _tasks: JoinSet<()>,
}

#[derive(Clone)]
struct Shared {
    remote: Arc<Remote>,
    snapshot: watch::Sender<Snapshot>,
    start: Instant,
    interval: Duration,
}

impl Monitor {
    /// Starts polling. `fallback` is shown if the first read of the store fails.
    pub fn start(
        remote: Arc<Remote>,
        target: Target,
        fallback: impl IntoIterator<Item = Member>,
        interval: Duration,
    ) -> Self {
        let (sender, snapshot) = watch::channel(Snapshot::default());
        let shared = Shared {
            remote,
            snapshot: sender,
            start: Instant::now(),
            interval,
        };
        let mut tasks = JoinSet::new();
        tasks.spawn(shared.follow_store(target, Vec::from_iter(fallback)));
        Monitor {
            snapshot,
            _tasks: tasks,
        }
    }

    pub fn snapshot(&self) -> watch::Ref<'_, Snapshot> {
        self.snapshot.borrow()
    }
}

impl Shared {
    async fn follow_store(self, target: Target, fallback: Vec<Member>) {
        let store = self.remote.cluster(&target);
        let (mut followed, mut tasks) = (BTreeSet::new(), JoinSet::new());
        let mut ticks = self.ticks();
        loop {
            ticks.tick().await;
            let read = store.read(Instant::now() + RESPONSE_TIMEOUT).await;
            self.snapshot.send_modify(|snapshot| {
                snapshot.update_store(read.map_err(|error| chain(&error)));
                if snapshot.cluster.is_none() {
                    fallback.iter().for_each(|it| snapshot.add_member(it));
                }
            });
            while let Some(Ok(name)) = tasks.try_join_next() {
                followed.remove(&name);
            }
            for name in self.snapshot.borrow().members.keys() {
                if followed.insert(name.clone()) {
                    tasks.spawn(self.clone().follow_member(name.clone()));
                }
            }
        }
    }

    /// Returns the name when the member is no longer in the snapshot.
    async fn follow_member(self, name: MemberName) -> MemberName {
        let mut poller = MemberPoller::default();
        let mut ticks = self.ticks();
        loop {
            ticks.tick().await;
            let member = self
                .snapshot
                .borrow()
                .members
                .get(&name)
                .map(|it| it.member.clone());
            let Some(member) = member else { return name };
            let response = poller.poll(&self.remote.members, &member).await;
            self.snapshot
                .send_modify(|snapshot| snapshot.update_member(&name, response));
        }
    }

    /// All tasks tick at the same moments, because the lag compares the WAL positions of two responses.
    fn ticks(&self) -> Interval {
        let mut ticks = interval_at(self.start, self.interval);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        ticks
    }
}
