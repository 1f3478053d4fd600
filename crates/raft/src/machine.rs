//! The replicated state: a pure function of the log.
//!
//! No clock, no randomness and no hash order in here: two members that applied the same entries are equal,
//! byte for byte.

use std::collections::{BTreeMap, BTreeSet};

use itertools::Itertools;
use serde::{Deserialize, Serialize};

use crate::command::{Action, Answer, Blob, Change, Command, Condition, Millis, Op, RequestId};
use crate::level::is_zero;

/// Maximum size of one key with its value. It bounds the size of frames.
pub(crate) const MAX_ITEM_BYTES: usize = 1 << 20;

/// Maximum size of all keys and values, because a snapshot must fit in one frame.
pub(crate) const MAX_TOTAL_BYTES: usize = 16 << 20;

/// How many answers are kept for one client that leaves requests open.
const MAX_OPEN_ANSWERS: usize = 1024;

/// Maximum group time for which an idle client is remembered. It far exceeds the lifetime of a request, so no duplicate can arrive later.
const CLIENT_MAX_AGE: Millis = 3_600_000;

/// Everything that the members agree on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct State {
    /// The group's name, chosen by its first leader.
    pub(crate) group: Option<String>,
    /// Log index of the entry that began the current leader epoch.
    pub(crate) reign: u64,
    /// The latest time that a leader proposed.
    pub(crate) now: Millis,
    pub(crate) keys: BTreeMap<String, Item>,
    pub(crate) leases: BTreeMap<String, Lease>,
    clients: BTreeMap<String, Client>,
    /// The feature level that all members support; see [`crate::level`].
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(crate) level: u32,
    /// The former groups that this one has replaced: see [`crate::recovery`].
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) replaced: BTreeSet<String>,
}

/// A key's value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Item {
    pub(crate) value: Blob,
    /// The log index of the write.
    pub(crate) version: u64,
    pub(crate) lease: Option<String>,
}

/// A lease, which expires when group time passes its deadline.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Lease {
    pub(crate) ttl: Millis,
    pub(crate) deadline: Millis,
}

/// Per-client state that prevents a request from being applied twice.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Client {
    settled: u64,
    seen: Millis,
    answers: BTreeMap<u64, Answer>,
}

/// A change that a command made.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Event {
    Put(String, Item),
    Delete(String),
}

impl State {
    /// Applies the command at this log index, and appends the changes to `events`.
    pub(crate) fn apply(
        &mut self,
        index: u64,
        command: Command,
        events: &mut Vec<Event>,
    ) -> Answer {
        match command.action {
            Action::Lead { group } => return self.begin_epoch(index, group),
            Action::Replace { group } => {
                self.replaced.extend(self.group.replace(group));
                self.level = self.level.max(command.level);
                return Answer::Noted;
            }
            Action::Tick | Action::Serve { .. } => {}
        }
        if command.reign != self.reign {
            return Answer::Superseded;
        }
        self.pass_time(command.at, events);
        self.level = self.level.max(command.level);
        match command.action {
            Action::Lead { .. } | Action::Replace { .. } | Action::Tick => Answer::Noted,
            Action::Serve { id, op } => self.serve_once(index, id, op, events),
        }
    }

    /// Returns the earliest lease deadline.
    pub(crate) fn next_deadline(&self) -> Option<Millis> {
        self.leases.values().map(|lease| lease.deadline).min()
    }

    /// Restarts every lease, because a new leader cannot know how much of it has elapsed. Group time does not advance between epochs.
    fn begin_epoch(&mut self, index: u64, group: String) -> Answer {
        self.group.get_or_insert(group);
        self.reign = index;
        for lease in self.leases.values_mut() {
            lease.deadline = self.now.saturating_add(lease.ttl);
        }
        Answer::Led {
            reign: index,
            now: self.now,
        }
    }

    /// Advances group time and removes expired leases. The comparison is strict: times are rounded down, so a lease whose deadline equals
    /// `now` may have up to a millisecond left.
    fn pass_time(&mut self, at: Millis, events: &mut Vec<Event>) {
        self.now = self.now.max(at);
        let now = self.now;
        let expired: Vec<String> = self
            .leases
            .iter()
            .filter(|(_, lease)| lease.deadline < now)
            .map(|(id, _)| id.clone())
            .collect();
        for id in expired {
            self.end_lease(&id, events);
        }
        self.clients
            .retain(|_, client| client.seen.saturating_add(CLIENT_MAX_AGE) >= now);
    }

    fn end_lease(&mut self, id: &str, events: &mut Vec<Event>) {
        self.leases.remove(id);
        self.remove_keys(events, |_, item| item.lease.as_deref() == Some(id));
    }

    fn remove_keys(
        &mut self,
        events: &mut Vec<Event>,
        should_remove: impl Fn(&str, &Item) -> bool,
    ) {
        self.keys.retain(|key, item| {
            let is_removed = should_remove(key, item);
            if is_removed {
                events.push(Event::Delete(key.clone()));
            }
            !is_removed
        });
    }

    fn serve_once(&mut self, index: u64, id: RequestId, op: Op, events: &mut Vec<Event>) -> Answer {
        let client = self.clients.entry(id.client.clone()).or_default();
        client.seen = self.now;
        if id.seq < client.settled {
            return Answer::Forgotten;
        }
        if let Some(answer) = client.answers.get(&id.seq) {
            return answer.clone();
        }
        if id.settled > client.settled {
            client.settled = id.settled;
            client.answers = client.answers.split_off(&id.settled);
        }
        if client.answers.len() >= MAX_OPEN_ANSWERS {
            return Answer::Refused {
                reason: format!("{MAX_OPEN_ANSWERS} requests of one client are open"),
            };
        }
        let answer = self.serve(index, op, events);
        if let Some(client) = self.clients.get_mut(&id.client) {
            client.answers.insert(id.seq, answer.clone());
        }
        answer
    }

    fn serve(&mut self, index: u64, op: Op, events: &mut Vec<Event>) -> Answer {
        match op {
            Op::Put {
                key,
                value,
                lease,
                condition,
            } => {
                if !self.holds(&key, &condition) {
                    return Answer::ConditionFailed;
                }
                if lease
                    .as_ref()
                    .is_some_and(|id| !self.leases.contains_key(id))
                {
                    return Answer::NoSuchLease;
                }
                if let Some(reason) = self.too_big(&[(&key, &value)]) {
                    return Answer::Refused { reason };
                }
                self.make(index, Change::Put { key, value, lease }, events);
                Answer::Done { version: index }
            }
            Op::Delete { key, condition } => {
                if !self.holds(&key, &condition) {
                    return Answer::ConditionFailed;
                }
                self.make(index, Change::Delete { key }, events);
                Answer::Done { version: index }
            }
            Op::WriteAll {
                conditions,
                changes,
            } => self.write_all(index, &conditions, changes, events),
            Op::ReplaceGroup { group } => {
                if self.group.as_ref() != Some(&group) {
                    self.replaced.insert(group);
                }
                Answer::Done { version: index }
            }
            Op::GrantLease { ttl } => {
                let lease = format!("{index:016x}");
                self.leases.insert(
                    lease.clone(),
                    Lease {
                        ttl,
                        deadline: self.now.saturating_add(ttl),
                    },
                );
                Answer::Granted { lease }
            }
            Op::RenewLease { lease } => match self.leases.get_mut(&lease) {
                Some(lease) => {
                    lease.deadline = self.now.saturating_add(lease.ttl);
                    Answer::Renewed
                }
                None => Answer::Expired,
            },
            Op::RevokeLease { lease } => {
                self.end_lease(&lease, events);
                Answer::Done { version: index }
            }
            Op::DeletePrefix { prefix } => {
                self.remove_keys(events, |key, _| key.starts_with(&prefix));
                Answer::Done { version: index }
            }
        }
    }

    fn write_all(
        &mut self,
        index: u64,
        conditions: &[(String, Option<u64>)],
        changes: Vec<Change>,
        events: &mut Vec<Event>,
    ) -> Answer {
        let version = |key: &String| self.keys.get(key).map(|item| item.version);
        if conditions.iter().any(|(key, read)| version(key) != *read) {
            return Answer::ConditionFailed;
        }
        let mut puts = Vec::new();
        for change in &changes {
            if let Change::Put { key, value, lease } = change {
                puts.push((key.as_str(), value));
                if lease
                    .as_ref()
                    .is_some_and(|id| !self.leases.contains_key(id))
                {
                    return Answer::NoSuchLease;
                }
            }
        }
        if let Some(reason) = self.too_big(&puts) {
            return Answer::Refused { reason };
        }
        for change in changes {
            self.make(index, change, events);
        }
        Answer::Done { version: index }
    }

    fn make(&mut self, index: u64, change: Change, events: &mut Vec<Event>) {
        match change {
            Change::Put { key, value, lease } => {
                let item = Item {
                    value,
                    version: index,
                    lease,
                };
                events.push(Event::Put(key.clone(), item.clone()));
                self.keys.insert(key, item);
            }
            Change::Delete { key } => {
                if self.keys.remove(&key).is_some() {
                    events.push(Event::Delete(key));
                }
            }
        }
    }

    fn holds(&self, key: &str, condition: &Condition) -> bool {
        let value_of = |key: &str| self.keys.get(key).map(|item| &item.value);
        match condition {
            Condition::Always => true,
            Condition::Absent => !self.keys.contains_key(key),
            Condition::Version(version) => self
                .keys
                .get(key)
                .is_some_and(|item| item.version == *version),
            Condition::Value(value) => value_of(key) == Some(value),
            Condition::Holds { key, value } => value_of(key) == Some(value),
        }
    }

    /// Returns a reason if the puts of one log entry exceed a size limit.
    fn too_big(&self, puts: &[(&str, &Blob)]) -> Option<String> {
        if let Some(reason) = oversized(puts) {
            return Some(reason);
        }
        let others: usize = self
            .keys
            .iter()
            .filter(|(other, _)| puts.iter().all(|(key, _)| other != key))
            .map(|(other, item)| other.len() + item.value.0.len())
            .sum();
        (others + size(puts) > MAX_TOTAL_BYTES).then(|| {
            format!("the store is full: all keys and values may have {MAX_TOTAL_BYTES} bytes")
        })
    }
}

impl Op {
    /// Returns a reason if no state could accept this operation's values. Check it before a proposal: replicating them delays heartbeats.
    pub(crate) fn oversized(&self) -> Option<String> {
        match self {
            Op::Put { key, value, .. } => oversized(&[(key, value)]),
            Op::WriteAll { changes, .. } => {
                let puts = changes.iter().filter_map(|change| match change {
                    Change::Put { key, value, .. } => Some((key.as_str(), value)),
                    Change::Delete { .. } => None,
                });
                oversized(&puts.collect_vec())
            }
            _ => None,
        }
    }
}

fn oversized(puts: &[(&str, &Blob)]) -> Option<String> {
    let size = size(puts);
    (size > MAX_ITEM_BYTES).then(|| {
        let keys = puts.iter().map(|(key, _)| *key).join(", ");
        format!("{keys} with its value has {size} bytes, more than {MAX_ITEM_BYTES}")
    })
}

fn size(puts: &[(&str, &Blob)]) -> usize {
    let sizes = puts.iter().map(|(key, value)| key.len() + value.0.len());
    sizes.sum()
}
