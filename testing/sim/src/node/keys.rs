//! Sends the requests of the agent's `Leases` to the simulated store.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use primacy_leases::{KeyError, KeyWrite, Keys, MissingLeaderKey, Renewal};
use primacy_model::{Cluster, Version};
use tokio::sync::oneshot;

use super::AgentTask;
use crate::invariants::short_outage;
use crate::store::{Expected, LeaseId};
use crate::world::{Happening, Instant, NodeId, World};

pub(super) struct SimulatedKeys {
    task: AgentTask,
    two_writes: bool,
    pub(super) now: Cell<Instant>,
    /// The requests that the next poll sends.
    pub(super) requests: RefCell<Vec<Happening>>,
    /// The revision of the mirror. `None` after a change that it does not follow.
    pub(super) mirror: Cell<Option<u64>>,
    /// The mirror's content, until it is used.
    followed: Cell<Option<Cluster>>,
}

impl SimulatedKeys {
    pub(super) fn new(task: AgentTask, two_writes: bool) -> Self {
        SimulatedKeys {
            task,
            two_writes,
            now: Cell::default(),
            requests: RefCell::default(),
            mirror: Cell::default(),
            followed: Cell::default(),
        }
    }

    async fn request<R: 'static>(
        &self,
        by: Instant,
        apply: impl FnOnce(&mut World) -> R + 'static,
    ) -> Result<R, KeyError> {
        let ((respond, response), task) = (oneshot::channel(), self.task);
        self.requests.borrow_mut().push(Box::new(move |world| {
            world.ask_store(task, by, apply, move |world, answer| {
                let _ = respond.send(answer);
                world.poll_tasks(task);
            });
        }));
        response
            .await
            .ok()
            .and_then(Result::ok)
            .ok_or_else(|| failure(false))
    }

    /// Sends a renewal. The mirror reaches the revision in the response if the watch has reported every change.
    async fn renewal(
        &self,
        by: Instant,
        renew: impl FnOnce(&mut World) -> Option<bool> + 'static,
    ) -> Result<Renewal, KeyError> {
        let (node, mirror) = (self.task.node, self.mirror.get());
        let response = self.request(by, move |world| {
            let revision = world.heard_revision();
            let behind = mirror.filter(|read| *read < revision && world.nodes[node].deaf == 0);
            let view = behind.and_then(|read| world.followed(read, revision));
            renew(world).map(|is_renewed| is_renewed.then_some((revision, view)))
        });
        let Some((revision, view)) = response.await?.ok_or_else(refusal)? else {
            return Ok(Renewal::Lost);
        };
        if view.is_some() && self.mirror.get() == mirror {
            self.mirror.set(Some(revision));
            self.followed.set(view);
        }
        Ok(Renewal::Renewed(Some(Version(revision))))
    }
}

impl Keys for SimulatedKeys {
    type Instant = Instant;
    type Lease = LeaseId;

    fn now(&self) -> Instant {
        self.now.get()
    }

    async fn read(&self, by: Instant) -> Result<(Cluster, Option<Version>), KeyError> {
        let read = self.request(by, |world| (world.store.read(), world.store.revision()));
        let (cluster, revision) = read.await?;
        self.mirror.set(Some(revision));
        self.followed.take();
        Ok((cluster, Some(Version(revision))))
    }

    fn mirrored_revision(&self) -> Option<Version> {
        self.mirror.get().map(Version)
    }

    fn mirrored_cluster(&self) -> Option<(Cluster, Version)> {
        self.followed.take().zip(self.mirrored_revision())
    }

    async fn grant(&self, ttl: Duration, by: Instant) -> Result<LeaseId, KeyError> {
        let grant = move |world: &mut World| (world.store.full == 0).then(|| world.grant(ttl));
        self.request(by, grant).await?.ok_or_else(refusal)
    }

    async fn renew(&self, &lease: &LeaseId, by: Instant) -> Result<Renewal, KeyError> {
        self.renewal(by, move |world| Some(world.keep_alive(lease)))
            .await
    }

    async fn revoke(&self, &lease: &LeaseId, by: Instant) {
        let _ = self.request(by, move |world| world.revoke(lease)).await;
    }

    async fn renew_leader(
        &self,
        &lease: &LeaseId,
        missing: MissingLeaderKey,
        by: Instant,
    ) -> Result<Renewal, KeyError> {
        let node = self.task.node;
        let (adopting, sync) = match missing {
            MissingLeaderKey::GiveUp => (true, None),
            MissingLeaderKey::Recreate(sync) => (false, sync),
        };
        let renew = move |world: &mut World| world.renew_leader(node, lease, adopting, sync);
        self.renewal(by, renew).await
    }

    async fn write(
        &self,
        write: KeyWrite<LeaseId>,
        by: Instant,
    ) -> Result<Option<Version>, KeyError> {
        let node = self.task.node;
        if self.two_writes
            && let KeyWrite::TakeOver(takeover, _) = &write
        {
            // The read before the two writes is omitted, because anything may happen after it.
            let (sync, leader) = (takeover.sync.clone(), takeover.leader);
            let first = self.request(by, move |world| {
                let done = (world.store.full == 0).then(|| world.write_sync(node, sync));
                if done == Some(true) {
                    world.half_taken_over = Some((node, leader));
                    short_outage::deposed(world, leader);
                }
                done
            });
            if !first.await?.ok_or_else(refusal)? {
                return Ok(None);
            }
        }
        let written = self.request(by, move |world| {
            let deletes = matches!(
                write,
                KeyWrite::DeleteLeader | KeyWrite::DeleteClaim(_) | KeyWrite::DeleteSync(_)
            );
            if world.store.full > 0 && !deletes {
                return Err(refusal());
            }
            let done = apply(world, node, write).ok_or_else(|| failure(true))?;
            Ok(done.then(|| world.store.last_version()))
        });
        written.await?
    }
}

/// Returns whether the write's condition held, or `None` if its lease has expired.
fn apply(world: &mut World, node: NodeId, write: KeyWrite<LeaseId>) -> Option<bool> {
    Some(match write {
        KeyWrite::CreateLeader(lease) => world.create_leader(node, lease)?,
        KeyWrite::TakeOver(takeover, lease) if world.plan.two_writes => {
            world.replace_leader_key(node, lease, takeover.leader)
        }
        KeyWrite::TakeOver(takeover, lease) => world.replace_leader(node, lease, takeover),
        KeyWrite::DeleteLeader => {
            world.delete_leader(node);
            true
        }
        KeyWrite::Member(data, lease, status) => {
            if let Some(status) = status {
                world.write_status(node, status);
            }
            world.put_member(node, *data, lease).then_some(true)?
        }
        KeyWrite::Status(status) => {
            world.write_status(node, status);
            true
        }
        KeyWrite::Failsafe(map) => {
            world.write_failsafe(node, map);
            true
        }
        KeyWrite::CreateClaim(lease) => world.create_claim(lease).is_some(),
        KeyWrite::DeleteClaim(version) => {
            world.cancel_initialize(version);
            true
        }
        KeyWrite::Initialize(id, over) => world.write_initialize(
            id.to_string(),
            over.map_or(Expected::Absent, Expected::Version),
        ),
        KeyWrite::OverwriteInitialize(id) => {
            world.write_initialize(id.to_string(), Expected::Anything)
        }
        KeyWrite::Config(value, over) => world.write_config_at(over, value),
        KeyWrite::Failover(text, over) => world.write_failover(&text, Some(over)),
        KeyWrite::Sync(sync) | KeyWrite::TouchSync(sync) => world.write_sync(node, sync),
        KeyWrite::DeleteSync(version) => world.delete_sync(version),
        KeyWrite::Upgrade(record, version) => world.write_upgrade(*record, Some(version)),
        KeyWrite::SwitchKeys(record) => world.switch_keys(&record),
    })
}

fn refusal() -> KeyError {
    KeyError {
        text: "the store is full".into(),
        lease_expired: false,
    }
}

fn failure(lease_expired: bool) -> KeyError {
    let text = if lease_expired {
        "the lease has expired"
    } else {
        "no answer"
    };
    KeyError {
        text: text.into(),
        lease_expired,
    }
}
