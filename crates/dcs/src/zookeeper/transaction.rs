//! Conditional writes as multis.
//!
//! The `Store` contract requires versions that are never reused. A node's `version` restarts at 0 when the node is created, so a key's
//! version is the id of the transaction that wrote its value. Servers cannot compare that id. A write therefore reads the nodes, compares
//! the ids itself, and makes the multi conditional on each node's `version`. In between, a node could be deleted and recreated with the
//! same `version`. To detect that, each creation also writes the parent node, and each write is conditional on the parent's `version`.
//!
//! Patroni does not write the parent when it creates a node. A race remains if a Patroni member deletes and recreates a key in the
//! milliseconds between the read and the multi. `/sync`, `/config`, and `/failover` are safe, because Patroni writes `{}` instead of
//! deleting them.

use std::collections::{BTreeMap, BTreeSet};

use primacy_model::Version;

use super::tree::{Node, split};
use super::wire::Operation;
use crate::{Change, Condition, Unchanged, Write};

/// What must hold for a transaction.
#[derive(Clone, Debug)]
pub(super) enum Requirement {
    Absent(String),
    Version(String, Version),
    Value(String, Vec<u8>),
}

impl Requirement {
    pub(super) fn of_write(write: &Write) -> Option<Self> {
        let key = write.key.clone();
        Some(match &write.condition {
            Condition::Always => return None,
            Condition::Absent => Self::Absent(key),
            Condition::Version(version) => Self::Version(key, *version),
            Condition::Value(value) => Self::Value(key, value.clone()),
            Condition::Holds { key, value } => Self::Value(key.clone(), value.clone()),
        })
    }

    fn key(&self) -> &str {
        let (Self::Absent(key) | Self::Version(key, _) | Self::Value(key, _)) = self;
        key
    }

    fn holds(&self, node: Option<&Node>) -> bool {
        match self {
            Self::Absent(_) => node.is_none(),
            Self::Version(_, version) => node.is_some_and(|it| it.version() == *version),
            Self::Value(_, value) => node.is_some_and(|it| it.value == *value),
        }
    }
}

impl From<&Unchanged> for Requirement {
    fn from(condition: &Unchanged) -> Self {
        let key = condition.key.clone();
        match condition.version {
            Some(version) => Self::Version(key, version),
            None => Self::Absent(key),
        }
    }
}

/// Changes and what must hold for them.
pub(super) struct Transaction<'a> {
    pub(super) requirements: Vec<Requirement>,
    pub(super) changes: Vec<(&'a str, &'a Change)>,
}

/// The nodes by path, as they were read.
pub(super) type Nodes = BTreeMap<String, Option<Node>>;

impl Transaction<'_> {
    /// Returns the nodes to read first: the keys and their ancestors.
    pub(super) fn paths(&self) -> BTreeSet<String> {
        let mut paths = BTreeSet::new();
        for key in self.keys() {
            let mut path = key;
            while path != "/" && paths.insert(path.to_owned()) {
                path = split(path).0;
            }
        }
        paths
    }

    /// Returns whether a node is above the parents of all keys. It is created if it is missing, and otherwise left alone.
    pub(super) fn is_above(&self, path: &str) -> bool {
        self.keys().all(|key| key != path && split(key).0 != path)
    }

    fn keys(&self) -> impl Iterator<Item = &str> {
        let changed = self.changes.iter().map(|(key, _)| *key);
        changed.chain(self.requirements.iter().map(Requirement::key))
    }

    /// Returns the operations on these nodes, for a connection with this session. `None`: a requirement does not hold.
    pub(super) fn operations(&self, nodes: &Nodes, session: i64) -> Option<Vec<Operation>> {
        let node = |key: &str| nodes.get(key).and_then(Option::as_ref);
        let holds = |it: &Requirement| it.holds(node(it.key()));
        if !self.requirements.iter().all(holds) {
            return None;
        }
        let mut writes = Vec::new();
        let changed: BTreeSet<&str> = self.changes.iter().map(|(key, _)| *key).collect();
        for key in self.requirements.iter().map(Requirement::key) {
            if changed.contains(key) {
                continue;
            }
            match node(key) {
                Some(node) => writes.push(Operation::Check {
                    path: key.to_owned(),
                    version: node.stat.version,
                }),
                // ZooKeeper has no check for absence, but the creation fails if the node exists.
                None => writes.extend([create(key, b"", false), delete(key, 0)]),
            }
        }
        for (key, change) in &self.changes {
            writes.extend(change_of(key, node(key), change, session));
        }
        if writes.is_empty() {
            return Some(writes);
        }
        let is_created = |path: &str| {
            let creates = |it: &Operation| matches!(it, Operation::Create { .. });
            writes
                .iter()
                .any(|it| creates(it) && split(it.path()).0 == path)
        };
        let mut operations = Vec::new();
        for path in self.paths() {
            let is_parent = self.keys().any(|key| split(key).0 == path);
            match node(&path) {
                None if self.keys().any(|key| key == path) => {}
                None => operations.push(create(&path, b"", false)),
                Some(_) if !is_parent || changed.contains(path.as_str()) => {}
                Some(parent) if is_created(&path) => operations.push(Operation::Set {
                    version: parent.stat.version,
                    value: parent.value.clone(),
                    path,
                }),
                Some(parent) => operations.push(Operation::Check {
                    version: parent.stat.version,
                    path,
                }),
            }
        }
        operations.extend(writes);
        Some(operations)
    }
}

fn change_of(key: &str, node: Option<&Node>, change: &Change, session: i64) -> Vec<Operation> {
    let Change::Put { value, lease } = change else {
        return node
            .map(|node| delete(key, node.stat.version))
            .into_iter()
            .collect();
    };
    let owner = if lease.is_some() { session } else { 0 };
    let mut operations = Vec::new();
    if let Some(node) = node {
        if node.stat.owner == owner {
            return vec![Operation::Set {
                path: key.to_owned(),
                value: value.clone(),
                version: node.stat.version,
            }];
        }
        operations.push(delete(key, node.stat.version));
    }
    operations.push(create(key, value, lease.is_some()));
    // Raise the version above 0, which Patroni treats as "any version" and would overwrite unconditionally. Also, ZooKeeper reports the
    // transaction id for this write, but not for the creation.
    operations.push(Operation::Set {
        path: key.to_owned(),
        value: value.clone(),
        version: 0,
    });
    operations
}

fn create(path: &str, value: &[u8], is_ephemeral: bool) -> Operation {
    Operation::Create {
        path: path.to_owned(),
        value: value.to_vec(),
        is_ephemeral,
    }
}

fn delete(path: &str, version: i32) -> Operation {
    Operation::Delete {
        path: path.to_owned(),
        version,
    }
}

#[cfg(test)]
mod tests {
    use primacy_model::Session;

    use super::*;
    use crate::zookeeper::wire::Stat;

    fn node(version: i32, owner: i64) -> Option<Node> {
        let stat = Stat {
            modified: 7,
            version,
            owner,
            ..Stat::default()
        };
        Some(Node {
            value: b"me".to_vec(),
            stat,
        })
    }

    /// Another session holds the leader key: it is replaced if nothing was created beside it since it was read.
    #[test]
    fn a_leader_key_is_moved_to_another_session() {
        let change = Change::Put {
            value: b"me".to_vec(),
            lease: Some(Session("5".into())),
        };
        let transaction = Transaction {
            requirements: vec![Requirement::Version("/a/leader".into(), Version(7))],
            changes: vec![("/a/leader", &change)],
        };
        let paths: Vec<_> = transaction.paths().into_iter().collect();
        assert_eq!(paths, ["/a", "/a/leader"]);
        let mut nodes = Nodes::from([("/a".into(), node(3, 0)), ("/a/leader".into(), node(0, 4))]);
        let expected = [
            Operation::Set {
                path: "/a".into(),
                value: b"me".to_vec(),
                version: 3,
            },
            delete("/a/leader", 0),
            create("/a/leader", b"me", true),
            Operation::Set {
                path: "/a/leader".into(),
                value: b"me".to_vec(),
                version: 0,
            },
        ];
        assert_eq!(transaction.operations(&nodes, 5).unwrap(), expected);
        nodes.insert("/a/leader".into(), None);
        assert_eq!(transaction.operations(&nodes, 5), None);
    }
}
