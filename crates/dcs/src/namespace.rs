//! All clusters of a namespace, from one read of its keys and the events of one watch.

use std::collections::{BTreeMap, BTreeSet};

use primacy_config::local::dcs_path;
use primacy_model::{Cluster, Initialize};

use crate::cluster::{Subject, assemble};
use crate::{Entry, WatchEvent};

/// The keys below a namespace. The name of a cluster is its path there, which ends with the group for Citus.
pub struct Namespace {
    prefix: String,
    /// By cluster, and then by key.
    entries: BTreeMap<String, BTreeMap<String, Entry>>,
    changed: BTreeSet<String>,
}

impl Namespace {
    pub fn new(namespace: &str) -> Self {
        Namespace {
            prefix: format!("{}/", dcs_path(namespace, "")),
            entries: BTreeMap::new(),
            changed: BTreeSet::new(),
        }
    }

    /// Returns the prefix to read and to watch.
    pub fn prefix(&self) -> &str {
        &self.prefix
    }

    /// Replaces all keys with the result of a read.
    pub fn replace(&mut self, entries: Vec<Entry>) {
        let before = std::mem::take(&mut self.entries);
        for entry in entries {
            if let Some(name) = self.cluster_of(&entry.key) {
                let keys = self.entries.entry(name).or_default();
                keys.insert(entry.key.clone(), entry);
            }
        }
        let names = before.keys().chain(self.entries.keys());
        let changed = names.filter(|name| before.get(*name) != self.entries.get(*name));
        self.changed.extend(changed.cloned());
    }

    /// Applies a change of one key. After [`WatchEvent::Resync`], the caller must read again.
    pub fn apply(&mut self, event: WatchEvent) {
        let (key, entry) = match event {
            WatchEvent::Put(entry) => (entry.key.clone(), Some(entry)),
            WatchEvent::Delete { key } => (key, None),
            WatchEvent::Reached(_) | WatchEvent::Resync => return,
        };
        let Some(name) = self.cluster_of(&key) else {
            return;
        };
        let keys = self.entries.entry(name.clone()).or_default();
        match entry {
            Some(entry) => keys.insert(key, entry),
            None => keys.remove(&key),
        };
        self.changed.insert(name);
    }

    /// Returns the clusters that have changed since the last call. `None` means that the cluster does not exist any more.
    pub fn take_changes(&mut self) -> Vec<(String, Option<Cluster>)> {
        let changed = std::mem::take(&mut self.changed).into_iter();
        let cluster = |name: &str| {
            let entries = self.entries.get(name)?.values().cloned();
            let cluster = assemble(&format!("{}{name}", self.prefix), entries);
            // Other programs have keys called `config` or `status` too.
            let exists = cluster.initialize != Initialize::Absent || !cluster.members.is_empty();
            exists.then_some(cluster)
        };
        changed.map(|name| (name.clone(), cluster(&name))).collect()
    }

    /// Tries the longest ending first, because a member may be called `leader`.
    fn cluster_of(&self, key: &str) -> Option<String> {
        let path = key.strip_prefix(&self.prefix)?;
        let mut slashes = path.match_indices('/').map(|(at, _)| at);
        let end = slashes.find(|at| Subject::of_key(&path[at + 1..]) != Subject::Other)?;
        Some(path[..end].to_owned())
    }
}

#[cfg(test)]
mod tests {
    use primacy_model::Version;

    use super::*;

    fn entry(key: &str) -> Entry {
        Entry {
            key: format!("/service/{key}"),
            value: b"{}".to_vec(),
            version: Version(1),
            lease: None,
        }
    }

    fn changes(namespace: &mut Namespace) -> Vec<(String, Option<usize>)> {
        let changes = namespace.take_changes().into_iter();
        changes
            .map(|(name, cluster)| (name, cluster.map(|it| it.members.len())))
            .collect()
    }

    #[test]
    fn keys_are_grouped_and_only_changes_are_reported() {
        let keys = [
            "a/members/leader",
            "a/members/pg2",
            "a/optime/leader",
            "citus/1/members/pg1",
            "members/initialize",
            "other-program/config",
            "stray",
        ];
        let mut namespace = Namespace::new("service");
        namespace.replace(keys.map(entry).into());
        let expected = [
            ("a".to_owned(), Some(2)),
            ("citus/1".to_owned(), Some(1)),
            ("members".to_owned(), Some(0)),
            ("other-program".to_owned(), None),
        ];
        assert_eq!(changes(&mut namespace), expected);

        namespace.replace(keys.map(entry).into());
        assert_eq!(changes(&mut namespace), []);

        namespace.apply(WatchEvent::Put(entry("a/members/pg3")));
        let key = entry("citus/1/members/pg1").key;
        namespace.apply(WatchEvent::Delete { key });
        let expected = [("a".to_owned(), Some(3)), ("citus/1".to_owned(), None)];
        assert_eq!(changes(&mut namespace), expected);
    }
}
