//! A store in Kubernetes objects, with Patroni's layout: annotations on ConfigMaps or Endpoints, and one pod per member.
//!
//! Hazards:
//! 1. The API server does not expire leases. See [`leases`].
//! 2. Several keys share an object. Every write names the object version against which its condition was checked, and is retried if only
//!    another key has changed.
//! 3. The control plane removes Endpoints that have no Service, so Endpoints that hold state get one. See [`services`].
//!
//! Only the leader key and the bootstrap claim have leases. A member key exists as long as its pod. A read is a consistent snapshot of all
//! keys except the member keys.
//!
//! There are no transactions, so `write_all` fails. The leader key, `/sync`, and `/config` are in three objects. Other clients can see the
//! first of two writes alone, and it remains if the writer fails in between.

mod access;
mod api;
mod leases;
mod objects;
mod pods;
mod servers;
mod services;
mod watch;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use primacy_config::local::{KubernetesSection, dcs_path};
use primacy_model::{Session, TakeoverMethod, Version};
use primacy_net::StatusCode;
use serde_json::{Map, Value, json};
use tokio::sync::mpsc;
use tokio::time::Instant;

pub use self::access::Access;
use self::api::{Answer, Api, Request, Verb, refused, unknown};
use self::leases::{Held, Leases, Record};
use self::objects::{Layout, Place, Slot, resource_version, version};
use self::pods::{OwnPod, as_copy, without_mark};
use self::services::Services;
use crate::migration::is_substitute;
use crate::{
    Change, Condition, Entry, Outcome, Renewal, Snapshot, Store, StoreError, WatchEvent, Write,
};

const KIND: &str = "kubernetes";

/// An annotation set to a random value when a write changes nothing else. Otherwise Kubernetes would keep the object's version.
const REWRITTEN: &str = "rewritten";

/// The annotation of the leader's object with the name and the member key of a leader that has no pod. It stands for the primary while
/// the cluster moves to another store.
const SUBSTITUTE: &str = "substitute";

/// Why the store cannot be created.
#[derive(Debug, thiserror::Error)]
pub enum KubernetesError {
    /// There is neither a service account nor a kubeconfig file.
    #[error(
        "no access to Kubernetes: this is no pod with a service account, and the kubeconfig file {0} cannot be read: {1}; name another file in the variable KUBECONFIG"
    )]
    NoAccess(String, String),
    /// The kubeconfig file cannot be used.
    #[error("cannot use the kubeconfig file {0}: {1}")]
    Kubeconfig(String, String),
}

pub struct Kubernetes {
    shared: Arc<Shared>,
}

struct Shared {
    api: Api,
    layout: Layout,
    leases: Leases,
    pod: OwnPod,
    services: Services,
}

/// The result of changing one object.
enum Commit {
    /// The object as it is now.
    Done(Value),
    /// The object has another version, or exists already.
    Conflict {
        /// Whether an earlier attempt may have caused the conflict.
        is_repeated: bool,
    },
}

impl Kubernetes {
    /// Creates the store without connecting. `root` is the namespace of the cluster's keys, which Kubernetes does not see. `member` is
    /// the name of this member and its pod, or `None` for another client.
    ///
    /// # Errors
    /// There is no access to an API server.
    pub fn new(
        section: &KubernetesSection,
        access: &Access,
        root: &str,
        member: Option<String>,
    ) -> Result<Self, KubernetesError> {
        let api = Api::new(
            access.log_in(section.cacert.as_deref().map(Path::new))?,
            section.namespace.clone(),
            section.bypass_api_service && member.is_some(),
            section.retriable_http_codes.clone(),
        );
        let shared = Arc::new(Shared {
            api,
            layout: Layout {
                root: format!("{}/", dcs_path(root, "")),
                use_endpoints: section.use_endpoints,
                labels: section.labels.clone(),
                scope_label: section.scope_label.clone(),
            },
            leases: Leases::default(),
            pod: OwnPod::new(member, section),
            services: Services::default(),
        });
        Ok(Kubernetes { shared })
    }
}

impl Shared {
    fn resource(&self) -> &'static str {
        match self.layout.use_endpoints {
            true => "endpoints",
            false => "configmaps",
        }
    }

    fn place(&self, key: &str) -> Result<Place, StoreError> {
        let place = self.layout.place(key);
        place.ok_or_else(|| refused(format!("no object of the cluster has a place for {key}")))
    }

    /// Lists the objects of a resource that belong to the cluster, or the group, below a prefix.
    async fn list(
        &self,
        resource: &'static str,
        prefix: &str,
        deadline: Instant,
    ) -> Result<Value, StoreError> {
        let query = [("labelSelector", &*self.selector(prefix)?)];
        let request = Request::selecting(Verb::List, resource, &query);
        let Answer { status, body, .. } = self.api.call(&request, deadline).await?;
        match status.is_success() {
            true => Ok(body),
            false => Err(self.api.unexpected(&request, status)),
        }
    }

    fn selector(&self, prefix: &str) -> Result<String, StoreError> {
        let selector = self.layout.selector(prefix);
        selector.ok_or_else(|| refused(format!("{prefix} is no cluster")))
    }

    async fn get(
        &self,
        resource: &'static str,
        name: &str,
        deadline: Instant,
    ) -> Result<Option<Value>, StoreError> {
        let request = Request::new(Verb::Get, resource, Some(name), Value::Null);
        let Answer { status, body, .. } = self.api.call(&request, deadline).await?;
        match status {
            StatusCode::NOT_FOUND => Ok(None),
            status if status.is_success() => Ok(Some(body)),
            status => Err(self.api.unexpected(&request, status)),
        }
    }

    /// Returns the object that holds a key, or null if there is none.
    async fn object(&self, place: &Place, deadline: Instant) -> Result<Value, StoreError> {
        let object = self.get(self.resource(), &place.object, deadline).await?;
        Ok(object.unwrap_or_default())
    }

    fn metadata(&self, place: &Place) -> Value {
        let labels = self.layout.labels(&place.owner);
        json!({"name": place.object, "namespace": self.api.namespace(), "labels": labels})
    }

    /// Changes an object of this version, or creates it if there is no version.
    async fn commit(
        &self,
        place: &Place,
        annotations: Map<String, Value>,
        subsets: Option<Value>,
        version: Option<&str>,
        deadline: Instant,
    ) -> Result<Commit, StoreError> {
        let mut body = json!({"metadata": self.metadata(place)});
        body["metadata"]["annotations"] = annotations.into();
        if let Some(subsets) = subsets {
            body["subsets"] = subsets;
        }
        let request = match version {
            Some(version) => {
                body["metadata"]["resourceVersion"] = json!(version);
                Request::new(Verb::Patch, self.resource(), Some(&place.object), body)
            }
            None => {
                if let Some(annotations) = body["metadata"]["annotations"].as_object_mut() {
                    annotations.retain(|_, value| !value.is_null());
                }
                if self.layout.use_endpoints && place.slot.needs_service() {
                    self.create_service(place, deadline).await;
                }
                Request::new(Verb::Create, self.resource(), None, body)
            }
        };
        let answer = self.api.call(&request, deadline).await?;
        let is_repeated = answer.is_repeated;
        match answer.status {
            StatusCode::NOT_FOUND if version.is_none() => Err(refused(format!(
                "the namespace {} does not exist",
                self.api.namespace()
            ))),
            status if status.is_success() => {
                self.leases.update(&answer.body);
                Ok(Commit::Done(answer.body))
            }
            _ => Ok(Commit::Conflict { is_repeated }),
        }
    }

    /// Returns the value of a key in an object, unless its lease has expired.
    fn value(&self, place: &Place, object: &Value) -> Option<String> {
        let record = Record::of(place.slot, object);
        let is_leased = place.slot == Slot::Leader || record.value.is_some();
        let is_expired = is_leased && self.leases.observe(&place.key, &record).is_none();
        place.slot.value(object).filter(|_| !is_expired)
    }

    /// Whether a condition holds for an object that was just read.
    async fn holds(
        &self,
        write: &Write,
        place: &Place,
        object: &Value,
        deadline: Instant,
    ) -> Result<bool, StoreError> {
        let value = self.value(place, object);
        Ok(match &write.condition {
            Condition::Always => true,
            Condition::Absent => value.is_none(),
            Condition::Version(expected) => {
                value.is_some() && key_version(place, object) == *expected
            }
            Condition::Value(expected) => value.is_some_and(|it| it.as_bytes() == expected),
            Condition::Holds { key, value } => {
                let holder = self.place(key)?;
                let held = match holder.object == place.object {
                    true => self.value(&holder, object),
                    false => self.value(&holder, &self.object(&holder, deadline).await?),
                };
                held.is_some_and(|it| it.as_bytes() == value)
            }
        })
    }

    /// Returns the leader's object if this process holds the key that the condition names, and the write changes the same object.
    /// It need not be read then.
    fn held_object(&self, write: &Write, place: &Place) -> Option<Value> {
        let Condition::Holds { key, value } = &write.condition else {
            return None;
        };
        let holder = self.layout.place(key)?;
        let name = std::str::from_utf8(value).ok()?;
        let held = self.leases.held_by(&holder, name)?;
        (holder.object == place.object).then_some(held.current)
    }

    /// Changes the annotations of one key, which has no lease afterwards.
    async fn write(
        &self,
        write: &Write,
        place: &Place,
        deadline: Instant,
    ) -> Result<Outcome, StoreError> {
        let value = text_of(&write.change)?;
        let mut known = self.held_object(write, place);
        loop {
            let object = match known.take() {
                Some(object) => object,
                None => {
                    let object = self.object(place, deadline).await?;
                    if !self.holds(write, place, &object, deadline).await? {
                        return Ok(Outcome::ConditionFailed);
                    }
                    object
                }
            };
            let mut annotations = match (place.slot, value) {
                (Slot::Leader, Some(leader)) => Record::of(place.slot, &object)
                    .permanent_successor(leader)
                    .annotations(place.slot),
                _ => place.slot.annotations(value),
            };
            let current = &object["metadata"]["annotations"];
            let is_same = annotations
                .iter()
                .all(|(name, value)| current[name] == *value);
            if is_same && value.is_none() {
                return Ok(Outcome::Done(version(&object)));
            }
            if is_same && object.is_object() {
                let any = rand::random::<u32>().to_string();
                annotations.insert(REWRITTEN.to_owned(), json!(any));
            }
            let releases =
                place.slot == Slot::Leader && value.is_none() && object["subsets"].is_array();
            let committed = self.commit(
                place,
                annotations,
                releases.then(|| json!([])),
                resource_version(&object),
                deadline,
            );
            match committed.await? {
                Commit::Done(object) => {
                    self.leases.released(place);
                    return Ok(Outcome::Done(version(&object)));
                }
                Commit::Conflict { is_repeated: true } => {
                    return Err(unknown(format!(
                        "{} was changed, possibly by this request",
                        place.object
                    )));
                }
                Commit::Conflict { .. } => {}
            }
        }
    }

    /// Writes a key with the record of its lease.
    async fn write_leased(
        &self,
        write: &Write,
        place: &Place,
        lease: &Session,
        deadline: Instant,
    ) -> Result<Outcome, StoreError> {
        let value = text_of(&write.change)?.unwrap_or_default();
        if self.layout.use_endpoints && self.pod.is(value) && !self.pod.is_known() {
            let pod = self.get("pods", value, deadline).await?;
            self.pod.update(&pod.unwrap_or_default());
        }
        let mut may_be_written = false;
        loop {
            let read = self.object(place, deadline).await;
            let object = read.map_err(|error| match may_be_written {
                true => unknown(error.to_string()),
                false => error,
            })?;
            let before = Record::of(place.slot, &object);
            if may_be_written && self.leases.is_written_under(lease, place, &before) {
                self.leases.confirm(lease, place, &before, &object);
                return Ok(Outcome::Done(key_version(place, &object)));
            }
            if !self.holds(write, place, &object, deadline).await? {
                return Ok(Outcome::ConditionFailed);
            }
            let Some(ttl) = self.leases.next_ttl(lease, place, &before, value) else {
                return Err(StoreError::lease_expired(KIND, "the lease has expired"));
            };
            let record = before.successor(place.slot, value, lease, ttl);
            let written = self.write_record(lease, place, &record, &object, deadline);
            match written.await? {
                Commit::Done(object) => return Ok(Outcome::Done(key_version(place, &object))),
                Commit::Conflict { is_repeated } => may_be_written |= is_repeated,
            }
        }
    }

    async fn write_record(
        &self,
        lease: &Session,
        place: &Place,
        record: &Record,
        object: &Value,
        deadline: Instant,
    ) -> Result<Commit, StoreError> {
        let is_own = record
            .value
            .as_deref()
            .is_some_and(|name| self.pod.is(name));
        let subsets = match self.layout.use_endpoints && is_own {
            true => self.pod.subsets(&object["subsets"], self.api.namespace()),
            false => None,
        };
        let version = resource_version(object);
        let annotations = record.annotations(place.slot);
        self.leases.sending(lease, place, record);
        let commit = self.commit(place, annotations, subsets, version, deadline);
        let commit = commit.await?;
        if let Commit::Done(object) = &commit {
            self.leases.observe(&place.key, record);
            self.leases.confirm(lease, place, record, object);
        }
        Ok(commit)
    }

    async fn renew(&self, lease: &Session, deadline: Instant) -> Result<Renewal, StoreError> {
        let begun = Instant::now();
        if !self.leases.is_alive(lease) {
            return Ok(Renewal::Expired);
        }
        for held in self.leases.held(lease) {
            if !self.renew_key(lease, held, deadline).await? {
                self.leases.revoke(lease);
                return Ok(Renewal::Expired);
            }
        }
        self.leases.renewed(lease, begun);
        Ok(Renewal::Renewed { revision: None })
    }

    /// Writes the next record of a key. Returns false if the key has another holder, or the lease has expired.
    async fn renew_key(
        &self,
        lease: &Session,
        held: Held,
        deadline: Instant,
    ) -> Result<bool, StoreError> {
        let Held {
            place,
            current: mut object,
            ..
        } = held;
        loop {
            if object.is_null() {
                object = self.object(&place, deadline).await?;
            }
            let before = Record::of(place.slot, &object);
            let Some(value) = &before.value else {
                // Another client has deleted the key. The lease continues.
                self.leases.released(&place);
                return Ok(true);
            };
            if !self.leases.is_written_under(lease, &place, &before) {
                return Ok(false);
            }
            let Some(ttl) = self.leases.next_ttl(lease, &place, &before, value) else {
                return Ok(false);
            };
            let record = before.successor(place.slot, value, lease, ttl);
            let written = self.write_record(lease, &place, &record, &object, deadline);
            match written.await? {
                Commit::Done(_) => return Ok(true),
                // Read who has changed the object. It may be this renewal's own first attempt.
                Commit::Conflict { .. } => object = Value::Null,
            }
        }
    }

    /// Publishes a member in its pod, or removes what it has published.
    async fn write_member(
        &self,
        write: &Write,
        place: &Place,
        deadline: Instant,
    ) -> Result<Outcome, StoreError> {
        let value = text_of(&write.change)?;
        let data: Value = value
            .and_then(|value| serde_json::from_str(value).ok())
            .unwrap_or_default();
        if is_substitute(&data) {
            return self.write_substitute(place, Some(&data), deadline).await;
        }
        let is_copy = matches!(write.change, Change::Put { lease: None, .. });
        let text = value.map(|value| {
            if is_copy {
                as_copy(value)
            } else {
                value.into()
            }
        });
        let mut metadata = json!({"annotations": place.slot.annotations(text.as_deref())});
        if write.condition != Condition::Always {
            let pod = self.get("pods", &place.object, deadline).await?;
            if pod.is_none() && value.is_none() {
                return self.write_substitute(place, None, deadline).await;
            }
            let pod = pod.unwrap_or_default();
            if !self.holds(write, place, &pod, deadline).await? {
                return Ok(Outcome::ConditionFailed);
            }
            metadata["resourceVersion"] = json!(resource_version(&pod));
        }
        if self.pod.is(&place.object) {
            metadata["labels"] = json!(self.pod.labels(&data, self.leads(place)));
        }
        let Answer {
            status,
            body: pod,
            is_repeated,
        } = self.patch_pod(&place.object, metadata, deadline).await?;
        match status {
            StatusCode::NOT_FOUND if value.is_none() => {
                return self.write_substitute(place, None, deadline).await;
            }
            StatusCode::NOT_FOUND => {
                return Err(refused(format!(
                    "there is no pod {} in the namespace {}: the name of a member must be that of its pod",
                    place.object,
                    self.api.namespace()
                )));
            }
            status if status.is_success() => {}
            _ if is_repeated || write.condition == Condition::Always => {
                return Err(unknown(format!(
                    "the pod {} was changed, possibly by this request",
                    place.object
                )));
            }
            _ => return Ok(Outcome::ConditionFailed),
        }
        if self.pod.is(&place.object) {
            self.pod.published(data);
            self.pod.update(&pod);
        }
        Ok(Outcome::Done(version(&pod)))
    }

    /// Stores the member key of a substitute, which has no pod, beside the leader key. Without data, the key is removed.
    async fn write_substitute(
        &self,
        member: &Place,
        data: Option<&Value>,
        deadline: Instant,
    ) -> Result<Outcome, StoreError> {
        let place = self.layout.leader(&member.owner);
        loop {
            let object = self.object(&place, deadline).await?;
            let is_there = substitute(&object).is_some_and(|(name, _)| name == member.object);
            if data.is_none() && !is_there {
                return Ok(Outcome::Done(version(&Value::Null)));
            }
            let text = data.map(|data| json!([member.object, data]).to_string());
            let annotations = [(SUBSTITUTE.to_owned(), json!(text))].into_iter().collect();
            let known = resource_version(&object);
            match self
                .commit(&place, annotations, None, known, deadline)
                .await?
            {
                Commit::Done(object) => return Ok(Outcome::Done(version(&object))),
                // Writing the same value again is harmless.
                Commit::Conflict { .. } => {}
            }
        }
    }

    /// Whether the member holds the leader key of its group.
    fn leads(&self, member: &Place) -> bool {
        let leader = self.layout.leader(&member.owner);
        self.leases.held_by(&leader, &member.object).is_some()
    }

    async fn patch_pod(
        &self,
        name: &str,
        metadata: Value,
        deadline: Instant,
    ) -> Result<Answer, StoreError> {
        let body = json!({"metadata": metadata});
        let request = Request::new(Verb::Patch, "pods", Some(name), body);
        self.api.call(&request, deadline).await
    }

    /// Returns the keys of an object.
    fn entries(&self, object: &Value) -> Vec<Entry> {
        let entry = |place: Place| {
            let value = self.value(&place, object)?;
            let record = Record::of(place.slot, object);
            let lease = record.is_leased();
            Some(Entry {
                value: value.into_bytes(),
                version: key_version(&place, object),
                lease: lease.then(|| self.leases.session_of(&place, &record)),
                key: place.key,
            })
        };
        let substitute = substitute(object).map(|(name, data)| Entry {
            key: self.layout.member_key(object, &name),
            value: data.to_string().into_bytes(),
            version: version(object),
            lease: None,
        });
        let entries = self.layout.places(object).filter_map(entry);
        entries.chain(substitute).collect()
    }

    /// Returns the member key of a pod.
    fn member(&self, pod: &Value) -> Option<Entry> {
        let value = Slot::Member.value(pod)?;
        let copied = without_mark(&value);
        let pod_id = pod["metadata"]["uid"].as_str().unwrap_or_default();
        Some(Entry {
            lease: copied.is_none().then(|| Session(pod_id.to_owned())),
            value: copied.unwrap_or(value).into_bytes(),
            key: self.layout.member(pod).key,
            version: version(pod),
        })
    }

    /// Corrects the labels of this member's pod after a change of the leader, or if another client has changed them.
    fn check_labels(self: &Arc<Self>, pod: &Value, deadline: Instant) {
        self.pod.update(pod);
        let place = self.layout.member(pod);
        let Some(labels) = self.pod.missing_labels(pod, self.leads(&place)) else {
            return;
        };
        let name = place.object;
        let shared = Arc::clone(self);
        tokio::spawn(async move {
            let metadata = json!({"labels": labels});
            if let Err(error) = shared.patch_pod(&name, metadata, deadline).await {
                tracing::warn!("cannot change the labels of the pod {name}: {error}");
            }
        });
    }
}

#[async_trait]
impl Store for Kubernetes {
    async fn read(&self, prefix: &str, deadline: Instant) -> Result<Snapshot, StoreError> {
        let shared = &self.shared;
        let mut entries = Vec::new();
        match shared.layout.place(prefix) {
            Some(place) if place.slot != Slot::Member => {
                let object = shared
                    .get(shared.resource(), &place.object, deadline)
                    .await?;
                entries.extend(object.iter().flat_map(|object| shared.entries(object)));
            }
            _ => {
                let (objects, pods) = tokio::try_join!(
                    shared.list(shared.resource(), prefix, deadline),
                    shared.list("pods", prefix, deadline)
                )?;
                let items = |list: &Value| list["items"].as_array().cloned().unwrap_or_default();
                let objects = items(&objects);
                entries.extend(objects.iter().flat_map(|object| shared.entries(object)));
                shared.keep_objects(prefix, &objects);
                for pod in items(&pods) {
                    entries.extend(shared.member(&pod));
                    if shared.pod.is(objects::name(&pod)) {
                        shared.check_labels(&pod, deadline);
                    }
                }
            }
        }
        entries.retain(|entry| entry.key.starts_with(prefix));
        Ok(Snapshot::new(entries, None))
    }

    async fn write(&self, write: Write, deadline: Instant) -> Result<Outcome, StoreError> {
        let shared = &self.shared;
        let place = shared.place(&write.key)?;
        match (place.slot, &write.change) {
            (Slot::Member, _) => shared.write_member(&write, &place, deadline).await,
            (slot, Change::Put { value, .. }) if let Some(lease) = write.change.lease() => {
                if slot != Slot::Leader && (slot != Slot::INITIALIZE || !value.is_empty()) {
                    return Err(refused(format!("{} can have no lease", place.key)));
                }
                shared.write_leased(&write, &place, lease, deadline).await
            }
            _ => shared.write(&write, &place, deadline).await,
        }
    }

    async fn grant_lease(&self, ttl: Duration, _deadline: Instant) -> Result<Session, StoreError> {
        Ok(self.shared.leases.grant(ttl))
    }

    async fn renew_lease(&self, lease: &Session, deadline: Instant) -> Result<Renewal, StoreError> {
        self.shared.renew(lease, deadline).await
    }

    async fn revoke_lease(&self, lease: &Session, deadline: Instant) -> Result<(), StoreError> {
        let shared = &self.shared;
        for Held { place, .. } in shared.leases.held(lease) {
            let record = Record::of(place.slot, &shared.object(&place, deadline).await?);
            if shared.leases.is_written_under(lease, &place, &record) {
                let held = Condition::Value(record.value.unwrap_or_default().into());
                let deletion = Write::new(place.key, Change::Delete, held);
                self.write(deletion, deadline).await?;
            }
        }
        shared.leases.revoke(lease);
        Ok(())
    }

    async fn delete_prefix(&self, prefix: &str, deadline: Instant) -> Result<(), StoreError> {
        let shared = &self.shared;
        let query = [("labelSelector", &*shared.selector(prefix)?)];
        let request = Request::selecting(Verb::DeleteCollection, shared.resource(), &query);
        shared.api.call(&request, deadline).await.map(drop)
    }

    fn watch(&self, prefix: &str) -> mpsc::Receiver<WatchEvent> {
        crate::watch::spawn(|events| watch::run(Arc::clone(&self.shared), prefix.into(), events))
    }

    fn takeover_method(&self) -> TakeoverMethod {
        TakeoverMethod::TwoWrites
    }

    fn member_keys_expire(&self) -> bool {
        false
    }

    fn kind(&self) -> &'static str {
        KIND
    }
}

/// Returns the name and the member key of a leader without a pod.
fn substitute(object: &Value) -> Option<(String, Value)> {
    let text = object["metadata"]["annotations"][SUBSTITUTE].as_str()?;
    serde_json::from_str(text).ok()
}

/// Returns the version of a key: that of its object, except for a claim.
fn key_version(place: &Place, object: &Value) -> Version {
    let claim = match place.slot {
        Slot::INITIALIZE => Record::of(place.slot, object).claim_version(),
        _ => None,
    };
    claim.unwrap_or_else(|| version(object))
}

/// Returns the text that is written. `None` stands for a deletion.
fn text_of(change: &Change) -> Result<Option<&str>, StoreError> {
    match change {
        Change::Delete => Ok(None),
        Change::Put { value, .. } => match std::str::from_utf8(value) {
            Ok(text) => Ok(Some(text)),
            Err(_) => Err(refused("annotations are text, and the value is not".into())),
        },
    }
}
