//! Performs the machine's writes to the store in their order. A later write must not overtake an earlier one.

use std::sync::Arc;
use std::time::Duration;

use primacy_dcs::ClusterStore;
use primacy_ha::citus::CitusEvent;
use primacy_ha::{Event, Step, StepOutcome};
use primacy_model::{MemberData, Role, State};
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use crate::citus::CoordinatorClient;
use crate::consul_service::{Registrar, Registration};
use crate::errors::chain;
use crate::leases::Leases;
use crate::steps::{self, StepContext};

/// The member key and `/status` are not worth waiting for longer.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(5);

/// A write to the store that must not be overtaken by a later one. Bounded by the machine: one step, one
/// member key and one status per pass.
pub(super) enum StoreWrite {
    Step(Box<(Step, StepContext)>, Instant),
    Member {
        data: Box<MemberData>,
        ttl: Duration,
        leads: bool,
        /// As [`Self::Status`], for the leader.
        status: Option<primacy_model::Status>,
        /// Notified when the key first shows a primary that accepts writes.
        coordinator: Option<CoordinatorClient>,
        service: Registration,
    },
    Status(primacy_model::Status),
    Failsafe(std::collections::BTreeMap<primacy_model::MemberName, String>),
    /// Answer when everything before this is done.
    Flush(oneshot::Sender<()>),
}

pub(super) async fn write_in_order(
    mut queue: mpsc::UnboundedReceiver<StoreWrite>,
    store: ClusterStore,
    leases: Arc<Leases>,
    mut registrar: Registrar,
    name: primacy_model::MemberName,
    events: mpsc::UnboundedSender<Event>,
) {
    let mut accepts_writes = false;
    while let Some(write) = queue.recv().await {
        let by = Instant::now() + PUBLISH_TIMEOUT;
        let (what, result) = match write {
            StoreWrite::Step(step, deadline) => {
                let (step, context) = *step;
                let outcome: StepOutcome = steps::perform(step, &context, deadline).await;
                let _ = events.send(Event::StepDone(outcome));
                continue;
            }
            StoreWrite::Flush(done) => {
                let _ = done.send(());
                continue;
            }
            StoreWrite::Member {
                data,
                ttl,
                leads,
                status,
                coordinator,
                service,
            } => {
                let primary = data.role == Some(Role::Primary);
                let accepts = primary && data.state == Some(State::Running);
                let result = match status {
                    Some(status) => leases.publish_with_status(status, *data, ttl, by).await,
                    None => leases.publish(*data, ttl, leads, by).await,
                };
                if result.is_ok()
                    && !std::mem::replace(&mut accepts_writes, accepts)
                    && accepts
                    && let Some(coordinator) = coordinator
                {
                    tokio::spawn(async move { coordinator.tell(CitusEvent::AfterPromote).await });
                }
                registrar.apply(service, by).await;
                ("the member key", result)
            }
            StoreWrite::Status(status) => ("/status", leases.write_status(status, by).await),
            StoreWrite::Failsafe(map) => (
                "/failsafe",
                store.write_failsafe(&name, &map, by).await.map(drop),
            ),
        };
        if let Err(error) = result {
            tracing::warn!("{what} could not be written: {}", chain(&error));
        }
    }
}
