//! Performs the machine's writes in the order of the calls, whenever their futures are polled.
//!
//! Takeovers and writes of `/sync` do not wait for publications, because commits wait for them. They are conditional on versions that
//! no publication changes, and the machine begins a step only after the last one has ended.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use primacy_ha::{InitializePrecondition, StepOutcome, StoreStep};
use primacy_model::{FailoverRequest, MemberData, MemberName, Status};
use serde_json::{Map, Value};
use tokio::sync::oneshot;

use crate::{KeyError, KeyWrite, Keys, Leases};

/// Maximum time for a publication. The next pass repeats it.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(5);

/// A write whose outcome the machine does not wait for.
pub enum Publication {
    /// The arguments of [`Leases::publish`].
    Member {
        data: Box<MemberData>,
        status: Option<Status>,
        leads: bool,
        ttl: Duration,
    },
    Status(Status),
    Failsafe(BTreeMap<MemberName, String>),
}

impl<K: Keys> Leases<K> {
    /// Waits until all writes that were queued before this call have ended. Later ones wait until the result is dropped.
    pub fn turn(&self) -> impl Future<Output = oneshot::Sender<()>> + use<K> {
        let (turn, ended) = oneshot::channel();
        let previous = self.last().write.replace(ended);
        async move {
            if let Some(previous) = previous {
                let _ = previous.await;
            }
            turn
        }
    }

    /// Queues a publication. Returns whether it has succeeded.
    pub fn queue(self: Arc<Self>, publication: Publication) -> impl Future<Output = bool> {
        let turn = self.turn();
        async move {
            let _turn = turn.await;
            let by = self.keys.now() + PUBLISH_TIMEOUT;
            let (what, result) = match publication {
                Publication::Member {
                    data,
                    status,
                    leads,
                    ttl,
                } => (
                    "the member key",
                    self.publish(*data, status, leads, ttl, by).await,
                ),
                Publication::Status(status) => ("/status", self.write_status(status, by).await),
                Publication::Failsafe(map) => (
                    "/failsafe",
                    self.keys.write(KeyWrite::Failsafe(map), by).await.map(drop),
                ),
            };
            result
                .inspect_err(|error| tracing::warn!("{what} could not be written: {error}"))
                .is_ok()
        }
    }

    /// Queues a step. `dynamic` is this member's dynamic configuration.
    pub fn queue_step(
        self: Arc<Self>,
        step: StoreStep,
        ttl: Duration,
        dynamic: Map<String, Value>,
        by: K::Instant,
    ) -> impl Future<Output = StepOutcome> {
        let is_urgent = matches!(step, StoreStep::TakeOver(_) | StoreStep::WriteSync(_));
        let turn = (!is_urgent).then(|| self.turn());
        async move {
            let _turn = match turn {
                Some(turn) => Some(turn.await),
                None => None,
            };
            match self.perform(step, ttl, dynamic, by).await {
                Ok(true) => StepOutcome::Done,
                Ok(false) => StepOutcome::Refused,
                Err(error) => StepOutcome::Failed(error.text),
            }
        }
    }

    /// Returns false if the step's condition did not hold.
    async fn perform(
        &self,
        step: StoreStep,
        ttl: Duration,
        dynamic: Map<String, Value>,
        by: K::Instant,
    ) -> Result<bool, KeyError> {
        let write = match step {
            StoreStep::AcquireLeader { failover } => {
                let acquired = self.acquire(KeyWrite::CreateLeader, ttl, by).await?;
                // A request that was written since remains for the leader.
                if acquired
                    && let Some((version, text)) = failover
                    && let Err(error) = self.keys.write(KeyWrite::Failover(text, version), by).await
                {
                    tracing::warn!("the failover request could not be cleared: {error}");
                }
                return Ok(acquired);
            }
            StoreStep::TakeOver(takeover) => {
                let write = |lease| KeyWrite::TakeOver(takeover, lease);
                return self.acquire(write, ttl, by).await;
            }
            StoreStep::ReleaseLeader { optime } => {
                return self.release(optime, by).await.map(|()| true);
            }
            StoreStep::ClaimInitialize => return self.claim(ttl, by).await,
            StoreStep::CancelBootstrap => return self.cancel_claim(by).await.map(|()| true),
            StoreStep::WriteInitialize { identifier, over } => match over {
                InitializePrecondition::OwnClaim => {
                    return self.complete_claim(identifier, by).await;
                }
                InitializePrecondition::Absent => KeyWrite::Initialize(identifier, None),
                InitializePrecondition::Any => KeyWrite::OverwriteInitialize(identifier),
            },
            StoreStep::WriteConfig(version) => KeyWrite::Config(dynamic, version),
            StoreStep::ClearFailover(version) => {
                KeyWrite::Failover(FailoverRequest::CLEARED.into(), version)
            }
            StoreStep::WriteFailover(version, text) => KeyWrite::Failover(text, version),
            StoreStep::WriteSync(sync) => KeyWrite::Sync(sync),
            StoreStep::TouchSync(sync) => KeyWrite::TouchSync(sync),
            StoreStep::DeleteSync(version) => KeyWrite::DeleteSync(version),
            StoreStep::WriteUpgrade { record, version } => KeyWrite::Upgrade(record, version),
            StoreStep::SwitchKeys(record) => KeyWrite::SwitchKeys(record),
        };
        Ok(self.keys.write(write, by).await?.is_some())
    }
}
