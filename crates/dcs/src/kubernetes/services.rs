//! Protects the Endpoints that hold state. When the controller manager starts, it deletes all Endpoints without a Service of the same name.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::Shared;
use super::api::{Request, Verb};
use super::objects::{Place, name};

/// Maximum time for the creation of a Service, which is not vital.
const SERVICE_TIMEOUT: Duration = Duration::from_secs(2);

/// Time between two attempts of the leader to create a Service. The Role does not permit reading them, so most attempts find it in place.
const CREATION_INTERVAL: Duration = Duration::from_secs(300);

/// What this process remembers, by the names of the Endpoints.
#[derive(Default)]
pub(super) struct Services {
    attempted: Mutex<HashMap<String, Instant>>,
    warned: Mutex<HashSet<String>>,
    /// The time of the switchover that each object held when it was last read.
    schedules: Mutex<HashMap<String, String>>,
}

impl Shared {
    /// Creates a Service that keeps the Endpoints of the same name.
    pub(super) async fn create_service(&self, place: &Place, deadline: Instant) {
        let body = json!({"metadata": self.metadata(place), "spec": {"clusterIP": "None"}});
        let request = Request::new(Verb::Create, "services", None, body);
        let limit = deadline.min(Instant::now() + SERVICE_TIMEOUT);
        if let Err(error) = self.api.call(&request, limit).await
            && self.services.warned.lock().insert(place.object.clone())
        {
            tracing::warn!(
                "cannot create the service {}, without which Kubernetes may remove the Endpoints of the same name: {error}",
                place.object
            );
        }
    }

    /// Takes all objects below a prefix. The leader creates their Services, because Patroni creates only that of `config`, and an earlier
    /// attempt may have failed. It also reports a scheduled switchover that was deleted with its object.
    pub(super) fn keep_objects(self: &Arc<Self>, prefix: &str, objects: &[Value]) {
        let (Some(member), Some(failover)) = (
            &self.pod.name,
            self.layout.place(&format!("{prefix}failover")),
        ) else {
            return;
        };
        let request = objects.iter().find(|it| name(it) == failover.object);
        let time = request.and_then(|it| it["metadata"]["annotations"]["scheduled_at"].as_str());
        let previous = {
            let mut schedules = self.services.schedules.lock();
            match time {
                Some(time) => schedules.insert(failover.object.clone(), time.to_owned()),
                None => schedules.remove(&failover.object),
            }
        };
        let leader = self.layout.leader(&failover.owner);
        if self.leases.held_by(&leader, member).is_none() {
            return;
        }
        if let (None, Some(time)) = (request, previous) {
            tracing::warn!(
                "the switchover that was scheduled for {time} will not happen, because the object {} was deleted: schedule it again",
                failover.object
            );
        }
        let places = objects.iter().flat_map(|it| self.layout.places(it));
        for place in places.filter(|it| self.layout.use_endpoints && it.slot.needs_service()) {
            let now = Instant::now();
            let mut attempted = self.services.attempted.lock();
            let last = attempted.get(&place.object);
            if last.is_none_or(|last| now - *last >= CREATION_INTERVAL) {
                attempted.insert(place.object.clone(), now);
                let shared = Arc::clone(self);
                let deadline = now + SERVICE_TIMEOUT;
                tokio::spawn(async move { shared.create_service(&place, deadline).await });
            }
        }
    }
}
