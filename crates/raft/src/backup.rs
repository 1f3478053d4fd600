//! Backup and restore of the store, for the loss of all members.
//!
//! A backup contains the keys that running agents could not write again: each cluster's dynamic configuration, history, and identity. All
//! other keys go stale. An old `/sync`, for example, could cause the promotion of a standby that lacks acknowledged transactions.

use std::collections::BTreeMap;

use primacy_dcs::{Change, Condition, Entry, Outcome, Store, Write};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::RaftClient;
use crate::command::Op;
use crate::store::RaftStore;

const FORMAT: u32 = 1;

/// The last parts of the keys that a backup contains.
const KEPT: [&str; 4] = ["config", "history", "initialize", "upgrade"];

/// A backup, as it is written to a file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backup {
    primacy_store_backup: u32,
    /// The group from which the backup was taken.
    group: String,
    pub keys: BTreeMap<String, String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Restored {
    /// The keys that were written.
    pub written: Vec<String>,
    /// The keys that existed, and stay as they are.
    pub kept: Vec<String>,
    /// Why members of the former group are not excluded yet, if so.
    pub exclusion: Result<(), String>,
}

impl Backup {
    /// Reads the text of a backup file.
    ///
    /// # Errors
    /// The text is not a backup, or a later release has written it.
    pub fn parse(text: &str) -> Result<Backup, String> {
        let backup: Backup = serde_json::from_str(text)
            .map_err(|error| format!("this is not a backup of a store: {error}"))?;
        if backup.primacy_store_backup != FORMAT {
            return Err(format!(
                "the backup has format {}, and this release reads format {FORMAT}: use the release that wrote it",
                backup.primacy_store_backup
            ));
        }
        Ok(backup)
    }

    /// Returns the text of the file.
    pub fn text(&self) -> String {
        format!("{:#}\n", serde_json::json!(self))
    }
}

fn is_kept(entry: &Entry) -> bool {
    let name = entry.key.rsplit('/').next().unwrap_or_default();
    entry.lease.is_none() && KEPT.contains(&name)
}

impl RaftClient {
    /// Takes a backup.
    ///
    /// # Errors
    /// The store does not respond, or contains something that no agent writes.
    pub async fn backup(&self, deadline: Instant) -> Result<Backup, String> {
        let entries = self.entries(deadline).await?;
        let group = self.group(deadline).await?;
        let mut keys = BTreeMap::new();
        for entry in entries.into_iter().filter(is_kept) {
            let value = String::from_utf8(entry.value)
                .map_err(|_| format!("the value of {} is not text", entry.key))?;
            keys.insert(entry.key, value);
        }
        Ok(Backup {
            primacy_store_backup: FORMAT,
            group,
            keys,
        })
    }

    /// Writes the keys that do not exist, and excludes members of the group that the backup was made of.
    ///
    /// # Errors
    /// The store does not respond, or belongs to another cluster.
    pub async fn restore(&self, backup: &Backup, deadline: Instant) -> Result<Restored, String> {
        let present: BTreeMap<String, Vec<u8>> = self
            .entries(deadline)
            .await?
            .into_iter()
            .map(|entry| (entry.key, entry.value))
            .collect();
        let is_foreign = |(key, value): &(&String, &String)| {
            let found = present.get(*key);
            key.ends_with("/initialize") && found.is_some_and(|found| *found != value.as_bytes())
        };
        if let Some((key, _)) = backup.keys.iter().find(is_foreign) {
            return Err(format!(
                "{key} names another database system than the backup: the store belongs to another cluster, and nothing was changed"
            ));
        }
        let store = RaftStore::new(self.clone());
        let (mut written, mut kept) = (Vec::new(), Vec::new());
        for (key, value) in &backup.keys {
            let write = Write::new(key, Change::put(value.as_str(), None), Condition::Absent);
            match store.write(write, deadline).await {
                Ok(Outcome::Done(_)) => written.push(key.clone()),
                Ok(Outcome::ConditionFailed) => kept.push(key.clone()),
                Err(error) => return Err(format!("{error}. Run the command again")),
            }
        }
        let replaces = Op::ReplaceGroup {
            group: backup.group.clone(),
        };
        let replaced = store.change(replaces, deadline).await;
        Ok(Restored {
            written,
            kept,
            exclusion: replaced.map(|_| ()).map_err(|error| error.to_string()),
        })
    }

    async fn entries(&self, deadline: Instant) -> Result<Vec<Entry>, String> {
        let read = self.store().read("", deadline).await;
        Ok(read.map_err(|error| error.to_string())?.entries)
    }
}
