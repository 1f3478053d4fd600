//! Leases emulated by this process, and their keys. etcd's v2 API has no leases, only a TTL for each key.

use std::collections::HashMap;
use std::time::Duration;

use primacy_model::{Session, Version};

use super::node::Node;

#[derive(Default)]
pub(super) struct Leases(HashMap<Session, Lease>);

pub(super) struct Lease {
    pub(super) ttl: Duration,
    /// When the lease expires unless it is renewed, as time since boot.
    pub(super) ends: Duration,
    pub(super) keys: HashMap<String, Held>,
}

/// A key that was written with a lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Held {
    pub(super) value: Vec<u8>,
    /// `None`: it is unknown whether the key was written.
    pub(super) place: Option<Place>,
}

/// The etcd indexes of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Place {
    /// The index of the write, which callers know as the version of the key.
    pub(super) version: u64,
    /// The key's current index. Each renewal changes it.
    pub(super) index: u64,
    created: u64,
}

impl Held {
    pub(super) fn written(node: &Node) -> Self {
        Held {
            value: node.value.clone(),
            place: Some(Place {
                version: node.modified,
                index: node.modified,
                created: node.created,
            }),
        }
    }

    /// Returns this key with the current index of `node`, or `None` if the key was replaced or deleted.
    ///
    /// A renewal changes only the modification index. If its response was lost, the value and the creation index identify the key.
    pub(super) fn found(&self, node: Option<&Node>) -> Option<Self> {
        let node = node.filter(|node| node.value == self.value)?;
        match self.place {
            // Every member claims the bootstrap with an empty value: this claim may be another member's.
            None if node.value.is_empty() => None,
            None => Some(Held::written(node)),
            Some(place) if place.created == node.created => {
                let index = node.modified;
                Some(Held {
                    place: Some(Place { index, ..place }),
                    ..self.clone()
                })
            }
            Some(_) => None,
        }
    }
}

impl Leases {
    pub(super) fn grant(&mut self, ttl: Duration, now: Duration) -> Session {
        // Expired leases that their owner no longer uses.
        self.0
            .retain(|_, lease| !lease.keys.is_empty() || now < lease.ends + lease.ttl);
        let session = Session(format!("{:016x}", rand::random::<u64>()));
        let lease = Lease {
            ttl,
            ends: now + ttl,
            keys: HashMap::new(),
        };
        self.0.insert(session.clone(), lease);
        session
    }

    pub(super) fn get(&self, session: &Session) -> Option<&Lease> {
        self.0.get(session)
    }

    pub(super) fn revoke(&mut self, session: &Session) -> Option<Lease> {
        self.0.remove(session)
    }

    /// Attaches the key to this lease, and detaches it from any other.
    pub(super) fn attach(&mut self, session: &Session, key: &str, held: Held) {
        self.detach(key);
        if let Some(lease) = self.0.get_mut(session) {
            lease.keys.insert(key.to_owned(), held);
        }
    }

    /// Detaches the key from its lease.
    pub(super) fn detach(&mut self, key: &str) {
        for lease in self.0.values_mut() {
            lease.keys.remove(key);
        }
    }

    /// Detaches all keys with this prefix.
    pub(super) fn detach_all(&mut self, prefix: &str) {
        for lease in self.0.values_mut() {
            lease.keys.retain(|key, _| !key.starts_with(prefix));
        }
    }

    /// Records the result of a renewal of one key, unless the key was written again meanwhile.
    pub(super) fn renewed(
        &mut self,
        session: &Session,
        key: &str,
        before: &Held,
        after: Option<Held>,
    ) {
        let Some(lease) = self.0.get_mut(session) else {
            return;
        };
        if lease.keys.get(key) == Some(before) {
            match after {
                Some(after) => lease.keys.insert(key.to_owned(), after),
                None => lease.keys.remove(key),
            };
        }
    }

    /// Extends the lease to `ends`, after all its keys were refreshed.
    pub(super) fn prolong(&mut self, session: &Session, ends: Duration) {
        if let Some(lease) = self.0.get_mut(session) {
            lease.ends = lease.ends.max(ends);
        }
    }

    /// Returns the lease of a key that was found, and the version that callers know.
    pub(super) fn owner_of(&self, node: &Node) -> Option<(&Session, Version)> {
        self.0.iter().find_map(|(session, lease)| {
            let place = lease.keys.get(&node.key)?.found(Some(node))?.place?;
            Some((session, Version(place.version)))
        })
    }

    /// Returns the leased key with this version.
    pub(super) fn held(&self, key: &str, version: Version) -> Option<Held> {
        let mut held = self.0.values().filter_map(|lease| lease.keys.get(key));
        held.find(|held| held.place.is_some_and(|it| it.version == version.0))
            .cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(value: &str, created: u64, modified: u64) -> Node {
        Node {
            key: "/leader".into(),
            value: value.into(),
            created,
            modified,
            expires: true,
        }
    }

    #[test]
    fn a_key_is_recognized_after_a_renewal_without_a_response() {
        let held = Held::written(&node("pg1", 4, 4));
        let renewed = held.found(Some(&node("pg1", 4, 9))).unwrap();
        let place = renewed.place.unwrap();
        assert_eq!((place.version, place.index), (4, 9));
        for other in [None, Some(node("pg2", 4, 9)), Some(node("pg1", 9, 9))] {
            assert_eq!(held.found(other.as_ref()), None, "{other:?}");
        }
        // The response to the write itself was lost.
        let attempted = Held {
            place: None,
            ..held
        };
        let found = attempted.found(Some(&node("pg1", 9, 9)));
        assert_eq!(found, Some(Held::written(&node("pg1", 9, 9))));
        let claim = Held {
            value: Vec::new(),
            place: None,
        };
        assert_eq!(claim.found(Some(&node("", 9, 9))), None);
    }

    #[test]
    fn a_key_hangs_on_one_lease() {
        let (mut leases, ttl) = (Leases::default(), Duration::from_secs(9));
        let [old, new] = [(), ()].map(|()| leases.grant(ttl, Duration::ZERO));
        let written = node("pg1", 4, 4);
        leases.attach(&old, "/leader", Held::written(&written));
        leases.attach(&new, "/leader", Held::written(&written));
        assert_eq!(leases.owner_of(&written), Some((&new, Version(4))));
        assert!(leases.get(&old).unwrap().keys.is_empty());
        // The result of a renewal that the next write has overtaken.
        let before = Held::written(&node("pg1", 2, 2));
        leases.renewed(&new, "/leader", &before, None);
        assert_eq!(leases.owner_of(&written), Some((&new, Version(4))));
    }
}
