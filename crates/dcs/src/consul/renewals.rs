//! The key `renewal`, which shows how long a leader may rely on its lease after its session has ended.
//!
//! Consul ends a session before its time if a check fails, if its node leaves or is removed, or on request. Other members cannot tell that
//! from an expiry, and Consul's lock delay would prolong both. So the leader writes a record without a session: together with the leader
//! key, and before each renewal. A release deletes the record. If the leader key is gone, reads show the record for `ttl` after its last
//! change. After an ordinary expiry, that time is already over.
//!
//! A member counts that time from the moment when its watch reported the change, which is later than the start of the lease. Only a member
//! that has missed the change compares its clock with the leader's.

use std::collections::HashMap;
use std::time::Duration;

use jiff::Timestamp;
use parking_lot::Mutex;
use primacy_model::{Session, Version};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep_until};

use super::transaction::{Guard, Transaction};
use crate::{Change, Entry};

const LEADER: &str = "leader";
const RECORD: &str = "renewal";

/// Maximum time for which a read waits until a record ends. A record can outlast an ordinary expiry by the delay of the watch, and the next
/// read would follow only a second later.
const END_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(super) struct Renewals(Mutex<State>);

#[derive(Default)]
struct State {
    /// The time to live of the last lease that was granted.
    ttl: Duration,
    /// The leader key that this process has written, or tried to.
    held: Option<Held>,
    /// The version of each record, and when the lease that it stands for ends.
    ends: HashMap<String, (Version, Instant)>,
}

struct Held {
    cluster: String,
    name: String,
    session: Session,
}

impl Renewals {
    pub(super) fn granting(&self, ttl: Duration) {
        self.0.lock().ttl = ttl;
    }

    /// Adds a change to a transaction. A change of a leader key also changes its record.
    pub(super) fn add(&self, transaction: &mut Transaction, key: &str, change: &Change) {
        transaction.add(key, change);
        let Some(cluster) = cluster_of(key, LEADER) else {
            return;
        };
        let Change::Put {
            value,
            lease: Some(session),
        } = change
        else {
            return transaction.add(&format!("{cluster}/{RECORD}"), &Change::Delete);
        };
        let mut state = self.0.lock();
        let held = Held {
            cluster: cluster.to_owned(),
            name: String::from_utf8_lossy(value).into_owned(),
            session: session.clone(),
        };
        held.add_record(transaction, state.ttl);
        state.held = Some(held);
    }

    /// Records that a key was deleted by this process.
    pub(super) fn deleted(&self, key: &str) {
        let is_held = |held: &mut Held| cluster_of(key, LEADER) == Some(&held.cluster);
        self.0.lock().held.take_if(is_held);
    }

    /// Returns the transaction that must precede a renewal, if the session may hold a leader key.
    pub(super) fn before_renewal(&self, session: &Session) -> Option<Transaction> {
        let state = self.0.lock();
        let held = state.held.as_ref().filter(|it| it.session == *session)?;
        let guard = Guard::Session(format!("{}/{LEADER}", held.cluster), session.clone());
        let mut transaction = Transaction::guarded(&guard);
        held.add_record(&mut transaction, state.ttl);
        Some(transaction)
    }

    /// Records that the watch has reported a change of a record without delay.
    pub(super) fn changed(&self, record: &Entry) {
        if let Some((_, ttl, _)) = parse(record) {
            let end = (record.version, Instant::now() + ttl);
            self.0.lock().ends.insert(record.key.clone(), end);
        }
    }

    /// Removes the records from a read, except those of leaders that have lost their key and may still rely on it. Their value is then the
    /// leader's name.
    pub(super) async fn filter(&self, entries: Vec<Entry>, deadline: Instant) -> Vec<Entry> {
        let is_a_record = |entry: &Entry| is_record(&entry.key);
        let (records, mut entries): (Vec<_>, Vec<_>) = entries.into_iter().partition(is_a_record);
        for record in records {
            let cluster = cluster_of(&record.key, RECORD);
            let is_led = |entry: &Entry| cluster_of(&entry.key, LEADER) == cluster;
            if entries.iter().any(is_led) {
                continue;
            }
            let Some((name, end)) = self.lease_of(&record) else {
                continue;
            };
            let now = Instant::now();
            if end > deadline.min(now + END_TIMEOUT).max(now) {
                let value = name.into_bytes();
                entries.push(Entry { value, ..record });
            } else if end > now {
                sleep_until(end).await;
            }
        }
        entries
    }

    /// Returns the leader that wrote a record, and the end of its lease.
    fn lease_of(&self, record: &Entry) -> Option<(String, Instant)> {
        let (name, ttl, written) = parse(record)?;
        let ends = &mut self.0.lock().ends;
        let end = match ends.get(&record.key) {
            Some((version, end)) if *version == record.version => *end,
            _ => {
                let age = Duration::try_from(Timestamp::now().duration_since(written));
                Instant::now() + ttl.saturating_sub(age.unwrap_or_default())
            }
        };
        ends.insert(record.key.clone(), (record.version, end));
        Some((name, end))
    }
}

impl Held {
    fn add_record(&self, transaction: &mut Transaction, ttl: Duration) {
        let time = Timestamp::now().to_string();
        let record = json!({"leader": self.name, "ttl": ttl.as_secs(), "time": time});
        let key = format!("{}/{RECORD}", self.cluster);
        transaction.add(&key, &Change::put(record.to_string(), None));
    }
}

pub(super) fn is_record(key: &str) -> bool {
    cluster_of(key, RECORD).is_some()
}

/// Returns the path of the cluster if `key` is its key of this name. A member may have the same name.
fn cluster_of<'a>(key: &'a str, name: &str) -> Option<&'a str> {
    let (cluster, last) = key.rsplit_once('/')?;
    (last == name && !cluster.ends_with("/members")).then_some(cluster)
}

/// Returns the leader, the time to live, and the leader's time.
fn parse(record: &Entry) -> Option<(String, Duration, Timestamp)> {
    let record: Value = serde_json::from_slice(&record.value).ok()?;
    let ttl = u32::try_from(record["ttl"].as_u64()?).ok()?;
    Some((
        record["leader"].as_str()?.to_owned(),
        Duration::from_secs(ttl.into()),
        record["time"].as_str()?.parse().ok()?,
    ))
}

#[cfg(test)]
mod tests {
    use jiff::SignedDuration;

    use super::*;

    fn entry(key: &str, value: String) -> Entry {
        Entry {
            key: format!("/service/demo/{key}"),
            value: value.into(),
            version: Version(7),
            lease: None,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn clocks_count_only_if_the_watch_has_missed_the_change() {
        for (age, is_watched, seconds) in [
            (10, false, 20),
            (3600, false, 0),
            (-3600, false, 30),
            (3600, true, 30),
        ] {
            let time = (Timestamp::now() - SignedDuration::from_secs(age)).to_string();
            let record = json!({"leader": "pg1", "ttl": 30, "time": time});
            let record = entry("renewal", record.to_string());
            let renewals = Renewals::default();
            if is_watched {
                renewals.changed(&record);
            }
            let deadline = Instant::now() + Duration::from_secs(100);
            let others = ["leader", "members/renewal"].map(|key| entry(key, "pg1".into()));
            let led = others.iter().chain([&record]).cloned().collect();
            assert_eq!(renewals.filter(led, deadline).await, others);
            for _ in 0..seconds {
                let shown = renewals.filter(vec![record.clone()], deadline).await;
                assert_eq!(shown, [entry("renewal", "pg1".into())], "{age}");
                tokio::time::advance(Duration::from_secs(1)).await;
            }
            assert_eq!(renewals.filter(vec![record], deadline).await, [], "{age}");
        }
    }
}
