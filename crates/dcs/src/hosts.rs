//! The hosts of a cluster of `primacy init`, as the embedded store records them.
//!
//! A witness has no member key, and that of a lost member expires. These keys stay until `primacy forget`. They belong to the store, and
//! so are outside the keys of any cluster.

use serde_json::{Value, json};
use tokio::time::Instant;

use crate::{Change, Condition, Store, StoreError, Write};

/// The common prefix of these keys.
const ROOT: &str = "/.primacy/";
/// The wanted number of voters. Releases before 0.6.0 ignore it.
const WANTED_VOTERS: &str = "/.primacy/voters";
/// Followed by an address. Each host writes its own key.
const PREFIX: &str = "/.primacy/hosts/";
/// Follows the key of a host whose vote an operator has removed.
const REMOVED: &str = "/removed";
/// Follows the key of a lost host whose name `join` has given to another host. It outlasts that key.
const REPLACED: &str = "/replaced";

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Host {
    /// The host's address in the store.
    pub address: String,
    /// `None` if the host has not registered: it runs a release before 0.5.0, or has a hand-written file.
    pub name: Option<String>,
    pub site: Option<String>,
    pub is_witness: bool,
    /// An operator has removed its vote. It gets one back unasked only from a stopping host, to keep the quorum.
    pub was_removed: bool,
}

/// The registered hosts, and how many of them should vote. It is empty in a cluster with hand-written files.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Roster {
    pub hosts: Vec<Host>,
    /// `None` until the voters change for the first time.
    pub wanted_voters: Option<usize>,
}

impl Roster {
    pub async fn read(store: &dyn Store, deadline: Instant) -> Result<Roster, StoreError> {
        if store.kind() != "raft" {
            return Ok(Roster::default());
        }
        let entries = store.read(ROOT, deadline).await?.entries;
        let hosts = entries.iter().filter_map(|entry| {
            let value: Value = serde_json::from_slice(&entry.value).ok()?;
            Some(Host {
                address: entry.key.strip_prefix(PREFIX)?.into(),
                name: Some(value["name"].as_str()?.into()),
                site: value["site"].as_str().map(Into::into),
                is_witness: value["witness"] == true,
                was_removed: (entries.iter())
                    .any(|it| it.key.strip_suffix(REMOVED) == Some(&entry.key)),
            })
        });
        let wanted = entries.iter().find(|it| it.key == WANTED_VOTERS);
        Ok(Roster {
            hosts: hosts.collect(),
            wanted_voters: wanted.and_then(|it| serde_json::from_slice(&it.value).ok()),
        })
    }

    pub async fn set_wanted_voters(
        store: &dyn Store,
        number: usize,
        deadline: Instant,
    ) -> Result<(), StoreError> {
        let change = Change::put(number.to_string(), None);
        write(store, WANTED_VOTERS.into(), change, deadline).await
    }
}

impl Host {
    /// Writes this host's key, unless it is up to date.
    pub async fn register(&self, store: &dyn Store, deadline: Instant) -> Result<(), StoreError> {
        let key = format!("{PREFIX}{}", self.address);
        let value =
            json!({"name": self.name, "site": self.site, "witness": self.is_witness}).to_string();
        let entries = store.read(&key, deadline).await?.entries;
        if entries
            .iter()
            .any(|it| it.key == key && it.value == value.as_bytes())
        {
            return Ok(());
        }
        write(store, key, Change::put(value, None), deadline).await
    }

    /// Sets [`Host::was_removed`].
    pub async fn set_removed(
        store: &dyn Store,
        address: &str,
        was_removed: bool,
        deadline: Instant,
    ) -> Result<(), StoreError> {
        mark(store, address, REMOVED, was_removed, deadline).await
    }

    pub async fn set_replaced(
        store: &dyn Store,
        address: &str,
        is_replaced: bool,
        deadline: Instant,
    ) -> Result<(), StoreError> {
        mark(store, address, REPLACED, is_replaced, deadline).await
    }

    /// Returns the host that has taken over `name` from the host at `address`.
    pub async fn replacement(
        store: &dyn Store,
        address: &str,
        name: &str,
        deadline: Instant,
    ) -> Result<Option<Host>, StoreError> {
        let key = format!("{PREFIX}{address}{REPLACED}");
        if store.read(&key, deadline).await?.entries.is_empty() {
            return Ok(None);
        }
        let mut hosts = Roster::read(store, deadline).await?.hosts.into_iter();
        Ok(hosts.find(|it| it.address != address && it.label() == name))
    }

    pub async fn forget(
        store: &dyn Store,
        address: &str,
        deadline: Instant,
    ) -> Result<(), StoreError> {
        Host::set_removed(store, address, false, deadline).await?;
        write(
            store,
            format!("{PREFIX}{address}"),
            Change::Delete,
            deadline,
        )
        .await
    }

    /// Returns the name, or else the address. `primacy forget` accepts both.
    pub fn label(&self) -> &str {
        self.name.as_ref().unwrap_or(&self.address)
    }
}

async fn mark(
    store: &dyn Store,
    address: &str,
    suffix: &str,
    is_set: bool,
    deadline: Instant,
) -> Result<(), StoreError> {
    let change = match is_set {
        true => Change::put("true", None),
        false => Change::Delete,
    };
    write(
        store,
        format!("{PREFIX}{address}{suffix}"),
        change,
        deadline,
    )
    .await
}

async fn write(
    store: &dyn Store,
    key: String,
    change: Change,
    deadline: Instant,
) -> Result<(), StoreError> {
    store
        .write(Write::new(key, change, Condition::Always), deadline)
        .await
        .map(drop)
}
