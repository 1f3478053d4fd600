//! Models the store: linearizable keys with versions and leases. It never returns wrong data, but it can be slow or unreachable, lose its
//! majority, be full, or lose the response to an applied write.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use primacy_ha::{StoreKey, TakeOver};
use primacy_model::{
    Cluster, DynamicConfig, FailoverRequest, History, Initialize, Leader, Member, MemberData,
    MemberName, Status, SyncState, UpgradeKey, UpgradePhase, UpgradeRecord, Version,
};
use serde_json::{Map, Value};

use crate::faults::{self, Plan, What};
use crate::history::Branch;
use crate::invariants::{self, single_writer::Deposed};
use crate::network::End;
use crate::node::AgentTask;
use crate::world::{Happening, Instant, NodeId, World};

/// The number of a lease.
pub(crate) type LeaseId = u64;

/// A request that waits for a majority this long is dropped by the store.
const PARKED: Duration = Duration::from_secs(8);

/// Maximum staleness, in milliseconds, of the revision that a store server reports.
const LAG: u64 = 1000;
/// The number of revisions kept. All store servers know the older ones.
const REVISIONS: usize = 64;

#[derive(Clone, Debug)]
struct Lease {
    ttl: Duration,
    expires: Instant,
}

/// A key's value with its version.
#[derive(Clone, Debug)]
pub(crate) struct Keyed<T> {
    pub(crate) value: T,
    pub(crate) version: Version,
    lease: Option<LeaseId>,
}

/// The precondition of a write.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Expected {
    Absent,
    Version(Version),
    Anything,
}

/// The keys of the cluster.
#[derive(Debug, Default)]
pub(crate) struct Store {
    initialize: Option<Keyed<String>>,
    pub(crate) config: Option<Keyed<Map<String, Value>>>,
    pub(crate) leader: Option<Keyed<NodeId>>,
    pub(crate) members: BTreeMap<String, Keyed<MemberData>>,
    pub(crate) status: Status,
    /// The branch of the position in `/status`.
    pub(crate) status_of: Branch,
    failover: Option<Keyed<String>>,
    pub(crate) sync: Option<SyncState>,
    history: Option<History>,
    pub(crate) failsafe: BTreeMap<MemberName, String>,
    pub(crate) upgrade: Option<Keyed<UpgradeRecord>>,
    leases: BTreeMap<LeaseId, Lease>,
    next: u64,
    /// The time and revision of each recent change.
    revisions: VecDeque<(Instant, u64)>,
    /// The revision of the last change other than to member keys or `/status`.
    settled: u64,
    /// How many faults took the majority away.
    pub(crate) down: u32,
    /// How many faults make the store refuse new keys, values, and leases. It still reads, renews, and deletes.
    pub(crate) full: u32,
    parked: Vec<(Instant, Parked)>,
}

struct Parked(Happening);

impl std::fmt::Debug for Parked {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("request")
    }
}

/// An unknown outcome: the request had no response and may have been applied.
#[derive(Debug)]
pub(crate) struct Unknown;

impl Store {
    pub(crate) fn new(_plan: &Plan) -> Self {
        Store::default()
    }

    pub(crate) fn last_version(&self) -> Version {
        Version(self.next)
    }

    fn version(&mut self) -> Version {
        self.next += 1;
        Version(self.next)
    }

    /// Returns the current cluster view.
    pub(crate) fn read(&self) -> Cluster {
        Cluster {
            initialize: self
                .initialize
                .as_ref()
                .map_or(Initialize::Absent, |key| Initialize::parse(&key.value)),
            config: self.config.as_ref().map(|config| DynamicConfig {
                value: config.value.clone(),
                version: config.version,
            }),
            unreadable_config: None,
            leader: self.leader.as_ref().map(|leader| Leader {
                name: World::name(leader.value).into(),
                version: leader.version,
                session: None,
            }),
            members: self
                .members
                .iter()
                .map(|(name, member)| Member {
                    name: name.as_str().into(),
                    version: member.version,
                    session: None,
                    data: member.value.clone(),
                })
                .collect(),
            status: self.status.clone(),
            failover: self
                .failover
                .as_ref()
                .and_then(|failover| FailoverRequest::parse(&failover.value, failover.version)),
            empty_failover: (self.failover.as_ref())
                .filter(|it| it.value == FailoverRequest::CLEARED)
                .map(|it| it.version),
            sync: self.sync.clone().unwrap_or_default(),
            history: self.history.clone(),
            failsafe: self.failsafe.clone(),
            has_failsafe: !self.failsafe.is_empty(),
            lease_holder: None,
            upgrade: self.upgrade.as_ref().map(|key| UpgradeKey {
                record: Ok(key.value.clone()),
                version: key.version,
            }),
        }
    }

    pub(crate) fn upgrade_phase(&self) -> Option<UpgradePhase> {
        self.upgrade.as_ref().map(|key| key.value.phase)
    }

    /// Returns whether `/upgrade` has this phase, and `/initialize` still has the identifier of the other version.
    fn awaits_switch(&self, phase: UpgradePhase) -> bool {
        let Some(key) = self.upgrade.as_ref().filter(|key| key.value.phase == phase) else {
            return false;
        };
        let other = match phase {
            UpgradePhase::Committed => Some(&key.value.old_identifier),
            _ => key.value.new_identifier(),
        };
        self.initialize.as_ref().map(|key| key.value.as_str()) == other.map(|it| it.as_str())
    }

    pub(crate) fn is_led_by(&self, node: NodeId) -> bool {
        self.leader
            .as_ref()
            .is_some_and(|leader| leader.value == node)
    }

    /// How often keys were written or removed.
    pub(crate) fn revision(&self) -> u64 {
        self.revisions.back().map_or(0, |(_, revision)| *revision)
    }

    fn alive(&self, lease: LeaseId) -> bool {
        self.leases.contains_key(&lease)
    }
}

impl World {
    /// Returns a duration in `/config`.
    pub(crate) fn seconds(&self, key: &str, default: u64) -> Duration {
        let value = self
            .store
            .config
            .as_ref()
            .and_then(|config| config.value.get(key)?.as_u64());
        Duration::from_secs(value.unwrap_or(default))
    }

    /// Sends a request: `apply` runs in the store, then `answered` in the agent `task`, unless that agent is gone. Without a response by
    /// the deadline, `answered` gets [`Unknown`].
    pub(crate) fn ask_store<R: 'static>(
        &mut self,
        task: AgentTask,
        deadline: Instant,
        apply: impl FnOnce(&mut World) -> R + 'static,
        answered: impl FnOnce(&mut World, Result<R, Unknown>) + 'static,
    ) {
        let node = task.node;
        type Slot<R> = Rc<RefCell<Option<Box<dyn FnOnce(&mut World, Result<R, Unknown>)>>>>;
        let slot: Slot<R> = Rc::new(RefCell::new(Some(Box::new(answered))));
        let late = Rc::clone(&slot);
        let wait = deadline.saturating_sub(self.now());
        self.after(wait, move |world| {
            world.for_agent(task, move |world| {
                if let Some(answered) = late.borrow_mut().take() {
                    world.report.unknown_answers += 1;
                    answered(world, Err(Unknown));
                }
            });
        });
        if !self.network.passes(End::Node(node), End::Store) {
            return;
        }
        let there = self.store_request_delay(node);
        self.after(there, move |world| {
            world.at_store(Box::new(move |world| {
                let answer = apply(world);
                let lost = world.network.lossy_store;
                if world.chance(lost) || !world.network.passes(End::Store, End::Node(node)) {
                    return;
                }
                let back = world.store_answer_delay(node);
                world.after(back, move |world| {
                    world.for_agent(task, move |world| {
                        if let Some(answered) = slot.borrow_mut().take() {
                            answered(world, Ok(answer));
                        }
                    });
                });
            }));
        });
    }

    fn at_store(&mut self, request: Happening) {
        if self.store.down == 0 {
            request(self);
        } else {
            let until = self.now() + PARKED;
            self.store.parked.push((until, Parked(request)));
        }
    }

    /// The majority is back: leases have their full time again, and some of the requests that waited are applied.
    pub(crate) fn store_returns(&mut self) {
        let now = self.now();
        self.renew_all_leases();
        for (until, Parked(request)) in std::mem::take(&mut self.store.parked) {
            if until > now && self.chance(600) {
                request(self);
            }
        }
    }

    /// Copies the keys that name leaders and members. After `age`, the store loses its majority, and is then recovered from that copy.
    pub(crate) fn recover_store(&mut self, age: Duration) {
        let store = &self.store;
        let copy = Store {
            leader: store.leader.clone(),
            members: store.members.clone(),
            status: store.status.clone(),
            status_of: store.status_of,
            sync: store.sync.clone(),
            history: store.history.clone(),
            failsafe: store.failsafe.clone(),
            leases: store.leases.clone(),
            ..Store::default()
        };
        let outage = self.millis(5_000, 90_000);
        if copy.status.flushed.is_none() || self.now() + age + outage >= self.plan.length {
            return;
        }
        self.after(age, move |world| {
            world.after(outage, move |world| world.restore_store(copy));
            faults::inject(world, 0, What::StoreWithoutMajority, outage);
        });
    }

    /// Models `store recover`, which marks `/sync` before any agent reads the keys.
    fn restore_store(&mut self, copy: Store) {
        self.trace(|_| "store: recovered from a copy".into(), [16, 0, 0]);
        let sync = SyncState {
            is_recovered: true,
            version: Some(self.store.version()),
            ..copy.sync.clone().unwrap_or_default()
        };
        let store = &mut self.store;
        *store = Store {
            initialize: store.initialize.take(),
            config: store.config.take(),
            sync: Some(sync),
            next: store.next,
            revisions: std::mem::take(&mut store.revisions),
            down: store.down,
            full: store.full,
            ..copy
        };
        self.half_taken_over = None;
        self.notify(StoreKey::Unknown);
    }

    /// Restarts every lease, because a new leader of the store cannot know how much of it has elapsed.
    pub(crate) fn renew_all_leases(&mut self) {
        let now = self.now();
        let leases: Vec<LeaseId> = self.store.leases.keys().copied().collect();
        for id in leases {
            if let Some(lease) = self.store.leases.get_mut(&id) {
                lease.expires = now + lease.ttl;
                let ttl = lease.ttl;
                self.after(ttl, move |world| world.expire(id));
            }
        }
    }

    pub(crate) fn grant(&mut self, ttl: Duration) -> LeaseId {
        self.store.next += 1;
        let id = self.store.next;
        let expires = self.now() + ttl;
        self.store.leases.insert(id, Lease { ttl, expires });
        self.after(ttl, move |world| world.expire(id));
        id
    }

    /// Renews a lease. Returns false if it is gone.
    pub(crate) fn keep_alive(&mut self, id: LeaseId) -> bool {
        let now = self.now();
        let Some(lease) = self.store.leases.get_mut(&id) else {
            return false;
        };
        lease.expires = now + lease.ttl;
        let ttl = lease.ttl;
        self.after(ttl, move |world| world.expire(id));
        true
    }

    fn expire(&mut self, id: LeaseId) {
        let now = self.now();
        let due = self
            .store
            .leases
            .get(&id)
            .is_some_and(|lease| lease.expires <= now);
        if due && self.store.down == 0 {
            self.revoke(id);
        }
    }

    pub(crate) fn revoke(&mut self, id: LeaseId) {
        self.store.leases.remove(&id);
        if self
            .store
            .leader
            .as_ref()
            .is_some_and(|leader| leader.lease == Some(id))
        {
            self.set_leader(None);
        }
        if self
            .store
            .initialize
            .as_ref()
            .is_some_and(|claim| claim.lease == Some(id))
        {
            self.store.initialize = None;
            self.notify(StoreKey::Initialize);
        }
        let gone: Vec<String> = self
            .store
            .members
            .iter()
            .filter(|(_, member)| member.lease == Some(id))
            .map(|(name, _)| name.clone())
            .collect();
        for name in gone {
            self.store.members.remove(&name);
            self.notify(StoreKey::Member(name, None));
        }
    }

    fn set_leader(&mut self, leader: Option<(NodeId, LeaseId)>) {
        let version = self.store.version();
        if let Some(former) = &self.store.leader {
            self.former_leader = Some((former.value, self.now()));
        }
        self.store.leader = leader.map(|(value, lease)| Keyed {
            value,
            version,
            lease: Some(lease),
        });
        let name = leader.map(|(node, _)| World::name(node));
        let leader_name = name.clone();
        self.trace(
            move |_| format!("store: leader is {leader_name:?}"),
            [10, leader.map_or(99, |(node, _)| node as u64), 0],
        );
        self.notify(StoreKey::Leader(name));
    }

    /// Creates the leader key. `None`: the lease is gone.
    pub(crate) fn create_leader(&mut self, node: NodeId, lease: LeaseId) -> Option<bool> {
        if !self.store.alive(lease) {
            return None;
        }
        if self.store.leader.is_some() {
            return Some(false);
        }
        let record = self.store.upgrade.as_ref().map(|key| &key.value);
        let kept = record.and_then(|record| World::node_of(record.keep.as_ref()?));
        if kept == Some(node) && self.store.awaits_switch(UpgradePhase::Reverted) {
            // A revert gives up the commits of the new version, and no others.
            let branch = self.branch_of(node);
            self.clients.guaranteed.retain(|of, _| *of <= branch);
        } else {
            invariants::lossless_switchover::leader_taken(self, node);
            invariants::bounded_loss::leader_taken(self, node);
        }
        invariants::last_copy::used(self, node, "a leader's");
        invariants::no_lost_commit::leader_taken(self, node);
        invariants::single_writer::leader_taken(self, node, false);
        let is_chosen = self.store.read().failover.is_some() || self.takes_for_paused(node);
        self.reverts
            .unpublished
            .take_if(|it| it.writer != node || is_chosen);
        self.set_leader(Some((node, lease)));
        Some(true)
    }

    /// Renews the leader key, or attaches a key that names the node to this lease. Returns false if the node does not hold the key. With
    /// `adopting`, a missing key is never created. `None`: the store is full.
    pub(crate) fn renew_leader(
        &mut self,
        node: NodeId,
        lease: LeaseId,
        adopting: bool,
        known_sync: Option<Version>,
    ) -> Option<bool> {
        if !self.keep_alive(lease) {
            return Some(false);
        }
        match &self.store.leader {
            Some(leader) if leader.value != node => Some(false),
            Some(leader) if leader.lease == Some(lease) => Some(true),
            None if adopting || !self.may_recreate_leader(node, known_sync) => Some(false),
            _ if self.store.full > 0 => None,
            _ => {
                self.set_leader(Some((node, lease)));
                Some(true)
            }
        }
    }

    /// `takeover::may_recreate` of the store's client.
    fn may_recreate_leader(&self, node: NodeId, known_sync: Option<Version>) -> bool {
        let sync = self.store.sync.as_ref();
        match sync.and_then(|sync| sync.leader.as_ref()) {
            Some(leader) => World::node_of(leader) == Some(node),
            None => sync.and_then(|sync| sync.version) == known_sync,
        }
    }

    /// Replaces the leader key and `/sync` at once, if they and `/config` have not changed.
    pub(crate) fn replace_leader(
        &mut self,
        node: NodeId,
        lease: LeaseId,
        takeover: TakeOver,
    ) -> bool {
        let store = &self.store;
        store.sync.as_ref().and_then(|sync| sync.version) == takeover.sync.version
            && store.config.as_ref().map(|config| config.version) == takeover.config
            && self.replace_leader_key(node, lease, takeover.leader)
            && self.write_sync(node, takeover.sync)
    }

    /// Replaces this version of the leader key.
    pub(crate) fn replace_leader_key(
        &mut self,
        node: NodeId,
        lease: LeaseId,
        version: Version,
    ) -> bool {
        if !self.store.leases.contains_key(&lease)
            || self.store.leader.as_ref().map(|leader| leader.version) != Some(version)
        {
            return false;
        }
        invariants::sealed::taken_over(self, node);
        invariants::false_alarm::taken_over(self, node);
        invariants::ready_successor::taken_over(self, node);
        invariants::last_copy::used(self, node, "a leader's");
        invariants::short_outage::deposed(self, version);
        invariants::single_writer::leader_taken(self, node, true);
        self.report.takeovers += 1;
        self.depose_leader();
        self.set_leader(Some((node, lease)));
        true
    }

    fn depose_leader(&mut self) {
        let Some(leader) = &self.store.leader else {
            return;
        };
        let lease = leader.lease.and_then(|lease| self.store.leases.get(&lease));
        let agent = self.nodes[leader.value].agent.as_ref();
        let timeout = agent.map(|it| it.verifier.silence_timeout);
        let deposed = lease.map(|lease| Deposed {
            node: leader.value,
            at: self.now(),
            silence_timeout: timeout.unwrap_or_default(),
            until: lease.expires,
        });
        self.deposed.extend(deposed.map(|it| (it.node, it)));
    }

    pub(crate) fn delete_leader(&mut self, node: NodeId) {
        if self.store.is_led_by(node) {
            self.set_leader(None);
        }
    }

    pub(crate) fn put_member(&mut self, node: NodeId, data: MemberData, lease: LeaseId) -> bool {
        if !self.store.alive(lease) {
            return false;
        }
        let (name, version) = (World::name(node), self.store.version());
        let change = StoreKey::Member(name.clone(), Some(Box::new(data.clone())));
        self.store.members.insert(
            name,
            Keyed {
                value: data,
                version,
                lease: Some(lease),
            },
        );
        self.notify(change);
        true
    }

    pub(crate) fn write_status(&mut self, node: NodeId, status: Status) {
        if self.store.is_led_by(node) {
            self.store.status = status;
            self.store.status_of = self.branch_of(node);
            self.revise(false);
        }
    }

    pub(crate) fn write_failsafe(&mut self, node: NodeId, map: BTreeMap<MemberName, String>) {
        if self.store.is_led_by(node) {
            self.store.failsafe = map;
            self.revise(true);
        }
    }

    pub(crate) fn write_history(&mut self, node: NodeId, history: History) -> bool {
        let led = self.store.is_led_by(node);
        if led {
            self.store.history = Some(history);
            self.revise(true);
        }
        led
    }

    pub(crate) fn stored_history(&self) -> Option<History> {
        self.store.history.clone()
    }

    /// Claims the bootstrap with an empty `/initialize` on this lease. Returns `None` if the key exists or the lease is gone.
    pub(crate) fn create_claim(&mut self, lease: LeaseId) -> Option<Version> {
        if self.store.initialize.is_some() || !self.store.alive(lease) {
            return None;
        }
        let version = self.store.version();
        self.store.initialize = Some(Keyed {
            value: String::new(),
            version,
            lease: Some(lease),
        });
        self.notify(StoreKey::Initialize);
        Some(version)
    }

    pub(crate) fn write_initialize(&mut self, value: String, expected: Expected) -> bool {
        let present = self.store.initialize.as_ref().map(|key| key.version);
        let met = match expected {
            Expected::Absent => present.is_none(),
            Expected::Version(version) => present == Some(version),
            Expected::Anything => true,
        };
        if met {
            let version = self.store.version();
            self.store.initialize = Some(Keyed {
                value,
                version,
                lease: None,
            });
            self.notify(StoreKey::Initialize);
        }
        met
    }

    /// Deletes the claim of a failed bootstrap.
    pub(crate) fn cancel_initialize(&mut self, claim: Version) {
        if self
            .store
            .initialize
            .as_ref()
            .is_some_and(|key| key.version == claim)
        {
            self.store.initialize = None;
            self.notify(StoreKey::Initialize);
        }
    }

    /// Writes `/config` if it has the expected version, or is absent for `None`.
    pub(crate) fn write_config_at(
        &mut self,
        expected: Option<Version>,
        value: Map<String, Value>,
    ) -> bool {
        let present = self.store.config.as_ref().map(|config| config.version);
        if present == expected {
            self.write_config(value);
        }
        present == expected
    }

    pub(crate) fn write_config(&mut self, value: Map<String, Value>) {
        let version = self.store.version();
        self.store.config = Some(Keyed {
            value,
            version,
            lease: None,
        });
        self.notify(StoreKey::Config);
    }

    pub(crate) fn write_failover(&mut self, text: &str, expected: Option<Version>) -> bool {
        let present = self
            .store
            .failover
            .as_ref()
            .map(|failover| failover.version);
        if expected.is_some() && expected != present {
            return false;
        }
        let version = self.store.version();
        self.store.failover = Some(Keyed {
            value: text.to_owned(),
            version,
            lease: None,
        });
        self.notify(StoreKey::Failover);
        true
    }

    /// Compare-and-set on the version; `None` expects no key.
    pub(crate) fn write_sync(&mut self, node: NodeId, mut sync: SyncState) -> bool {
        let present = self.store.sync.as_ref().and_then(|present| present.version);
        if present != sync.version {
            return false;
        }
        invariants::sealed::sync_replaced(self, node);
        sync.version = Some(self.store.version());
        let text = sync.to_json();
        self.trace(
            move |_| format!("store: /sync by {} is {text}", World::name(node)),
            [11, node as u64, 0],
        );
        self.store.sync = Some(sync);
        invariants::published_first::sync_written(self);
        self.notify(StoreKey::Sync);
        true
    }

    pub(crate) fn delete_sync(&mut self, expected: Version) -> bool {
        let present = self.store.sync.as_ref().and_then(|present| present.version);
        if present != Some(expected) {
            return false;
        }
        self.trace(|_| "store: /sync is deleted".into(), [12, 0, 0]);
        self.store.sync = None;
        // From here on an asynchronous failover is what the operator asked for.
        self.history_of_commits().forget_guarantees();
        self.notify(StoreKey::Sync);
        true
    }

    /// Compare-and-set on the version; `None` expects no key.
    pub(crate) fn write_upgrade(
        &mut self,
        value: UpgradeRecord,
        expected: Option<Version>,
    ) -> bool {
        if self.store.upgrade.as_ref().map(|key| key.version) != expected {
            return false;
        }
        let (before, phase) = (self.store.upgrade_phase(), value.phase);
        let text = format!("store: /upgrade is {}", value.to_json());
        self.trace(move |_| text, [13, phase as u64, 0]);
        self.store.upgrade = Some(Keyed {
            value,
            version: self.store.version(),
            lease: None,
        });
        if before != Some(phase) {
            *self.report.upgrades.entry(phase.as_str()).or_default() += 1;
            if phase == UpgradePhase::Committed {
                invariants::one_version::committed(self);
            }
        }
        self.notify(StoreKey::Upgrade);
        true
    }

    /// Models `ClusterStore::switch_keys` as one write.
    pub(crate) fn switch_keys(&mut self, record: &UpgradeRecord) -> bool {
        let stored = self.store.upgrade.as_ref();
        if stored.is_none_or(|key| key.value.id != record.id)
            || !self.store.awaits_switch(record.phase)
        {
            return false;
        }
        let (identifier, settings) = match (record.phase, record.new_identifier()) {
            (UpgradePhase::Committed, Some(new)) => (new, &record.settings),
            _ => {
                self.store.status = Status::default();
                (&record.old_identifier, &record.previous_settings)
            }
        };
        self.store.history = Some(History::default());
        if let Some(mut config) = self.store.config.as_ref().map(|key| key.value.clone()) {
            primacy_config::scalar::patch(&mut config, settings);
            self.write_config(config);
        }
        self.write_initialize(identifier.to_string(), Expected::Anything)
    }

    /// Returns the possibly stale revision that one store server reports.
    pub(crate) fn heard_revision(&mut self) -> u64 {
        let lag = self.millis(0, LAG);
        let then = self.now().saturating_sub(lag);
        let heard = self.store.revisions.iter().rev();
        heard
            .copied()
            .find_map(|(at, revision)| (at <= then).then_some(revision))
            .unwrap_or(0)
    }

    /// Returns the view that a watch provides if `heard` is current, and only member keys and `/status` have changed since `read`.
    pub(crate) fn followed(&self, read: u64, heard: u64) -> Option<Cluster> {
        let follows = self.store.settled <= read && heard == self.store.revision();
        follows.then(|| self.store.read())
    }

    /// Starts a new revision. `settles` is true for a change other than to member keys or `/status`.
    fn revise(&mut self, settles: bool) {
        let next = self.store.revision() + 1;
        if settles {
            self.store.settled = next;
        }
        let now = self.now();
        self.store.revisions.push_back((now, next));
        if self.store.revisions.len() > REVISIONS {
            self.store.revisions.pop_front();
        }
    }

    /// Sends a watch event to every connected agent, unless a fault drops it.
    fn notify(&mut self, key: StoreKey) {
        self.revise(!matches!(key, StoreKey::Member(..)));
        for node in 0..self.nodes.len() {
            if self.nodes[node].deaf > 0 || !self.network.passes(End::Store, End::Node(node)) {
                continue;
            }
            let (delay, key) = (self.watch_delay(node), key.clone());
            self.after(delay, move |world| world.watched(node, key));
        }
    }
}
