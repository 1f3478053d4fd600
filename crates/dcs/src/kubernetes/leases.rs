//! Emulated leases, because Kubernetes expires nothing. The holder of a key renews a record stored with it. Other clients treat the key as
//! expired if they have seen no change of the record for its TTL.
//!
//! Two agents never both believe that they hold a lease:
//! 1. The holder measures the TTL from before it sent a renewal. The others measure from when they saw it, which is later.
//! 2. The recorded TTL is never shorter than the one that the holder relies on. A shorter TTL is therefore written only after a renewal has
//!    been confirmed to a holder that already uses it.
//! 3. A successor replaces exactly the object version that it considered expired.

use std::collections::HashMap;
use std::time::Duration;

use jiff::Timestamp;
use parking_lot::Mutex;
use primacy_model::{Session, Version};
use serde_json::{Map, Value, json};
use tokio::time::Instant;

use super::objects::{Place, Slot};

/// TTL of a record that specifies none.
const DEFAULT_TTL: Duration = Duration::from_secs(30);

/// Time to live of a leader key without a lease: ten years. Members that run Patroni respect it, too.
const PERMANENT_TTL: Duration = Duration::from_secs(315_360_000);

/// The annotation that is the record of a bootstrap's claim: the lease, its time to live, and the time of the renewal.
const CLAIM: &str = "claim";

/// What the holder of a key writes at each renewal.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Record {
    /// The value of the key. `None`: the key has no holder.
    pub(super) value: Option<String>,
    /// When the leader acquired the key. For a claim, the lease id.
    acquire_time: Option<String>,
    ttl: Option<String>,
    /// Different in each record.
    renew_time: Option<String>,
    /// How often the leader has changed.
    transitions: Option<String>,
}

impl Record {
    pub(super) fn of(slot: Slot, object: &Value) -> Self {
        let annotations = &object["metadata"]["annotations"];
        let text = |name: &str| annotations[name].as_str().map(str::to_owned);
        if slot == Slot::Leader {
            return Record {
                value: text("leader").filter(|leader| !leader.is_empty()),
                acquire_time: text("acquireTime"),
                ttl: text("ttl"),
                renew_time: text("renewTime"),
                transitions: text("transitions"),
            };
        }
        let claim = text(CLAIM).filter(|_| slot == Slot::INITIALIZE);
        let mut fields = claim
            .iter()
            .flat_map(|claim| claim.split(' ').map(str::to_owned));
        Record {
            acquire_time: fields.next(),
            ttl: fields.next(),
            renew_time: fields.next(),
            transitions: None,
            // Patroni writes the identifier of the new cluster and leaves the claim.
            value: text("initialize").filter(|value| claim.is_some() && value.is_empty()),
        }
    }

    /// Returns the record that takes the place of this one when `value` is written under a lease.
    pub(super) fn successor(
        &self,
        slot: Slot,
        value: &str,
        lease: &Session,
        ttl: Duration,
    ) -> Self {
        let now = Timestamp::now()
            .strftime("%Y-%m-%dT%H:%M:%S%.6f+00:00")
            .to_string();
        let is_same = self.value.as_deref() == Some(value);
        let (acquire_time, transitions) = match slot {
            Slot::Leader => {
                let transitions = self.transitions.as_ref().map_or(0, |text| {
                    text.parse::<u64>().unwrap_or(0) + u64::from(!is_same)
                });
                let since = self.acquire_time.clone().filter(|_| is_same);
                let since = since.unwrap_or_else(|| now.clone());
                (since, Some(transitions.to_string()))
            }
            _ => (lease.0.clone(), None),
        };
        Record {
            value: Some(value.to_owned()),
            acquire_time: Some(acquire_time),
            ttl: Some(ttl.as_millis().div_ceil(1000).to_string()),
            renew_time: Some(now),
            transitions,
        }
    }

    /// Returns the record that takes the place of this one when a leader is named without a lease.
    pub(super) fn permanent_successor(&self, value: &str) -> Self {
        let no_lease = Session(String::new());
        self.successor(Slot::Leader, value, &no_lease, PERMANENT_TTL)
    }

    /// Whether the record expires unless it is renewed.
    pub(super) fn is_leased(&self) -> bool {
        self.value.is_some() && self.ttl() < PERMANENT_TTL
    }

    pub(super) fn annotations(&self, slot: Slot) -> Map<String, Value> {
        let fields = match slot {
            Slot::Leader => vec![
                ("leader", self.value.clone()),
                ("ttl", self.ttl.clone()),
                ("renewTime", self.renew_time.clone()),
                ("acquireTime", self.acquire_time.clone()),
                ("transitions", self.transitions.clone()),
            ],
            _ => {
                let fields = [&self.acquire_time, &self.ttl, &self.renew_time];
                let fields = fields.map(|field| field.clone().unwrap_or_default());
                vec![
                    ("initialize", self.value.clone()),
                    (CLAIM, Some(fields.join(" "))),
                ]
            }
        };
        let fields = fields.into_iter();
        fields
            .map(|(name, value)| (name.to_owned(), json!(value)))
            .collect()
    }

    pub(super) fn ttl(&self) -> Duration {
        let seconds = self.ttl.as_ref().and_then(|ttl| ttl.parse().ok());
        seconds
            .filter(|seconds| *seconds > 0)
            .map_or(DEFAULT_TTL, Duration::from_secs)
    }

    /// Returns the version of a claim, which its renewals do not change.
    pub(super) fn claim_version(&self) -> Option<Version> {
        self.value.as_ref()?;
        u64::from_str_radix(self.acquire_time.as_ref()?, 16)
            .ok()
            .map(Version)
    }
}

/// Returns the annotation patch that removes the claim when `initialize` is written without a lease.
pub(super) fn without_claim(slot: Slot) -> Option<(String, Value)> {
    (slot == Slot::INITIALIZE).then(|| (CLAIM.to_owned(), Value::Null))
}

/// This process's leases, and the observed records of other holders.
#[derive(Default)]
pub(super) struct Leases {
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    granted: HashMap<Session, Grant>,
    /// By key: the last record, and when it was seen to have changed.
    seen: HashMap<String, (Record, Instant)>,
}

#[derive(Clone)]
struct Grant {
    ttl: Duration,
    /// When the last successful renewal was begun.
    renewed: Instant,
    held: Vec<Held>,
}

/// A key that is attached to a lease, as far as the holder knows.
#[derive(Clone, Debug)]
pub(super) struct Held {
    pub(super) place: Place,
    /// The records that may be there: the last confirmed one, and those that were sent since.
    records: Vec<Record>,
    /// The object as of the last response.
    pub(super) current: Value,
    is_confirmed: bool,
}

impl Grant {
    fn is_alive(&self) -> bool {
        self.renewed.elapsed() < self.ttl
    }

    fn key(&self, place: &Place) -> Option<&Held> {
        self.held.iter().find(|held| held.place == *place)
    }
}

impl Leases {
    pub(super) fn grant(&self, ttl: Duration) -> Session {
        let session = Session(format!("{:016x}", rand::random::<u64>()));
        let grant = Grant {
            ttl,
            renewed: Instant::now(),
            held: Vec::new(),
        };
        let mut state = self.state.lock();
        state.granted.retain(|_, grant| grant.is_alive());
        state.granted.insert(session.clone(), grant);
        session
    }

    /// Returns the time to live for the next record of a key with this lease. `None`: the lease has expired.
    pub(super) fn next_ttl(
        &self,
        session: &Session,
        place: &Place,
        before: &Record,
        value: &str,
    ) -> Option<Duration> {
        let mut state = self.state.lock();
        let grant = state.granted.get(session)?;
        if !grant.is_alive() {
            state.granted.remove(session);
            return None;
        }
        let is_confirmed = grant.key(place).is_some_and(|held| held.is_confirmed);
        let is_own = before.value.as_deref() == Some(value);
        Some(match is_own && !is_confirmed {
            true => grant.ttl.max(before.ttl()),
            false => grant.ttl,
        })
    }

    /// Returns the keys attached to the lease.
    pub(super) fn held(&self, session: &Session) -> Vec<Held> {
        let state = self.state.lock();
        state
            .granted
            .get(session)
            .map_or(Vec::new(), |grant| grant.held.clone())
    }

    /// Returns a leader key that `name` holds under a lease of this process, as far as is known.
    pub(super) fn held_by(&self, place: &Place, name: &str) -> Option<Held> {
        let state = self.state.lock();
        let (last, _) = state.seen.get(&place.key)?;
        if last.value.as_deref() != Some(name) {
            return None;
        }
        let mut alive = state.granted.values().filter(|grant| grant.is_alive());
        let held = alive.find_map(|grant| grant.key(place).filter(|held| held.is_confirmed));
        held.cloned()
    }

    /// Records that the key was deleted or no longer has a lease.
    pub(super) fn released(&self, place: &Place) {
        for grant in self.state.lock().granted.values_mut() {
            grant.held.retain(|held| held.place != *place);
        }
    }

    /// Remembers a record before it is sent, because it may be stored even if no response arrives.
    pub(super) fn sending(&self, session: &Session, place: &Place, record: &Record) {
        let mut state = self.state.lock();
        let Some(grant) = state.granted.get_mut(session) else {
            return;
        };
        match grant.held.iter_mut().find(|held| held.place == *place) {
            Some(held) => held.records.push(record.clone()),
            None => grant.held.push(Held {
                place: place.clone(),
                records: vec![record.clone()],
                current: Value::Null,
                is_confirmed: false,
            }),
        }
    }

    /// Marks a record as stored, and detaches the key from all other leases.
    pub(super) fn confirm(
        &self,
        session: &Session,
        place: &Place,
        record: &Record,
        object: &Value,
    ) {
        for (lease, grant) in &mut self.state.lock().granted {
            if lease != session {
                grant.held.retain(|held| held.place != *place);
            }
            for held in grant.held.iter_mut().filter(|held| held.place == *place) {
                held.records = vec![record.clone()];
                held.current = object.clone();
                held.is_confirmed = true;
            }
        }
    }

    /// Caches an object that was read or written, so that the next change can name its version.
    pub(super) fn update(&self, object: &Value) {
        let mut state = self.state.lock();
        let held = state.granted.values_mut().flat_map(|grant| &mut grant.held);
        for held in held {
            let is_same = object["metadata"]["name"] == held.place.object;
            if is_same && held.records.first() == Some(&Record::of(held.place.slot, object)) {
                held.current = object.clone();
            }
        }
    }

    /// Whether this process has written the record under the lease.
    pub(super) fn is_written_under(
        &self,
        session: &Session,
        place: &Place,
        record: &Record,
    ) -> bool {
        let state = self.state.lock();
        let grant = state.granted.get(session);
        let held = grant.and_then(|grant| grant.key(place));
        held.is_some_and(|held| held.records.contains(record))
    }

    /// Whether the lease exists and has not expired.
    pub(super) fn is_alive(&self, session: &Session) -> bool {
        self.state
            .lock()
            .granted
            .get(session)
            .is_some_and(Grant::is_alive)
    }

    /// Records that all keys of the lease were renewed.
    pub(super) fn renewed(&self, session: &Session, begun: Instant) {
        if let Some(grant) = self.state.lock().granted.get_mut(session) {
            grant.renewed = begun;
        }
    }

    pub(super) fn revoke(&self, session: &Session) {
        self.state.lock().granted.remove(session);
    }

    /// Returns when a record expires for this observer. `None`: the key has no holder, or the record has expired.
    pub(super) fn observe(&self, key: &str, record: &Record) -> Option<Instant> {
        let now = Instant::now();
        let mut state = self.state.lock();
        let seen = state.seen.entry(key.to_owned());
        let (last, since) = seen.or_insert_with(|| (record.clone(), now));
        if last != record {
            (*last, *since) = (record.clone(), now);
        }
        let until = *since + record.ttl();
        (record.value.is_some() && now < until).then_some(until)
    }

    /// Returns when the record that was seen last expires, or has expired.
    pub(super) fn expiry(&self, key: &str) -> Option<Instant> {
        let state = self.state.lock();
        let (record, since) = state.seen.get(key)?;
        Some(*since + record.ttl())
    }

    /// Returns the lease of a record. For a record of another process, the id is derived from the record.
    pub(super) fn session_of(&self, place: &Place, record: &Record) -> Session {
        let since = record.acquire_time.as_deref().unwrap_or_default();
        if place.slot != Slot::Leader {
            return Session(since.to_owned());
        }
        let state = self.state.lock();
        let own = state.granted.iter().find(|(_, grant)| {
            let held = grant.key(place);
            held.is_some_and(|held| held.records.contains(record))
        });
        own.map_or_else(
            || {
                Session(format!(
                    "{}/{since}",
                    record.value.as_deref().unwrap_or_default()
                ))
            },
            |(session, _)| session.clone(),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TTL: Duration = Duration::from_secs(20);

    fn successor(before: &Record, name: &str) -> Record {
        before.successor(Slot::Leader, name, &Session("1".into()), TTL)
    }

    #[tokio::test(start_paused = true)]
    async fn a_record_expires_if_it_does_not_change() {
        let leases = Leases::default();
        let first = successor(&Record::default(), "pg1");
        assert!(leases.observe("leader", &first).is_some());
        tokio::time::advance(TTL - Duration::from_secs(1)).await;
        assert!(leases.observe("leader", &first).is_some());
        let second = successor(&first, "pg1");
        assert!(leases.observe("leader", &second).is_some());
        tokio::time::advance(TTL - Duration::from_secs(1)).await;
        assert!(leases.observe("leader", &second).is_some());
        tokio::time::advance(Duration::from_secs(1)).await;
        assert!(leases.observe("leader", &second).is_none());
    }

    #[test]
    fn a_record_counts_the_changes_of_the_leader() {
        let first = successor(&Record::default(), "pg1");
        let renewed = successor(&first, "pg1");
        let other = successor(&renewed, "pg2");
        let transitions = |record: &Record| record.transitions.clone().unwrap();
        assert_eq!([&first, &renewed, &other].map(transitions), ["0", "0", "1"]);
        assert_eq!(first.acquire_time, renewed.acquire_time);
        assert_ne!(renewed.acquire_time, other.acquire_time);
    }

    /// Patroni replaces the value and does not know the claim.
    #[test]
    fn a_claim_ends_with_its_value() {
        let lease = Session("00000000000000ff".into());
        let claim = Record::default().successor(Slot::INITIALIZE, "", &lease, TTL);
        let mut annotations = claim.annotations(Slot::INITIALIZE);
        let read = |annotations: &Map<String, Value>| {
            let object = json!({"metadata": {"annotations": annotations}});
            Record::of(Slot::INITIALIZE, &object)
        };
        assert_eq!(read(&annotations), claim);
        assert_eq!(claim.claim_version(), Some(Version(255)));
        annotations.insert("initialize".into(), json!("7000000000000000001"));
        assert_eq!(read(&annotations).value, None);
        annotations.remove(CLAIM);
        annotations.insert("initialize".into(), json!(""));
        assert_eq!(read(&annotations).value, None, "this claim has no lease");
    }

    /// While a renewal with a shorter time to live may be lost, its holder still relies on the longer one.
    #[tokio::test(start_paused = true)]
    async fn a_shorter_ttl_waits_for_a_confirmed_renewal() {
        let leases = Leases::default();
        let place = Place::leader_for_tests();
        let before = successor(&Record::default(), "pg1");
        let session = leases.grant(TTL / 2);
        let ttl = |before: &Record, name| leases.next_ttl(&session, &place, before, name);
        assert_eq!(ttl(&before, "pg1"), Some(TTL));
        let record = successor(&before, "pg1");
        leases.sending(&session, &place, &record);
        leases.confirm(&session, &place, &record, &Value::Null);
        assert_eq!(ttl(&record, "pg1"), Some(TTL / 2));
        assert_eq!(ttl(&record, "pg2"), Some(TTL / 2));
        tokio::time::advance(TTL / 2).await;
        assert_eq!(ttl(&record, "pg1"), None);
    }
}
