//! Cluster-wide settings that a drill or a switchover changes for one step.
//!
//! A write with an unknown outcome may have been applied, so each change is recorded before it is written. If an operator
//! has changed the same setting since, the operator's value stays.

use itertools::Itertools;
use primacy_config::Map;
use primacy_dcs::{ClusterStore, Expected, Outcome};
use primacy_model::{DynamicConfig, Version, chain};
use serde_json::Value;

use crate::store_deadline;

/// Attempts to restore a setting. Together, they outlast an election in the store.
const RESTORE_ATTEMPTS: usize = 3;

pub struct Overrides {
    store: ClusterStore,
    active: Vec<Override>,
}

struct Override {
    key: &'static str,
    value: Value,
    original: Option<Value>,
}

impl Override {
    fn undo_command(&self) -> String {
        let original = self.original.as_ref().unwrap_or(&Value::Null);
        format!("`primacy edit-config -s {}={original}`", self.key)
    }
}

impl Overrides {
    pub fn new(store: ClusterStore) -> Self {
        let active = Vec::new();
        Overrides { store, active }
    }

    /// Changes a setting. Returns a sentence with the command that undoes the change, in case this process is killed.
    pub async fn set(&mut self, key: &'static str, value: Value) -> Result<String, String> {
        let mut config = self.read().await?;
        let original = config.value.insert(key.into(), value.clone());
        let change = Override {
            key,
            value,
            original,
        };
        let text = format!(
            "set {key} to {} for this step (manual undo: {})",
            change.value,
            change.undo_command()
        );
        self.active.push(change);
        self.write(&config.value, config.version).await?;
        Ok(text)
    }

    /// Restores all settings. The error contains the commands that an operator must run.
    pub async fn restore(&mut self) -> Result<(), String> {
        let mut outcome = Ok(());
        for _ in 0..RESTORE_ATTEMPTS {
            if self.active.is_empty() {
                break;
            }
            outcome = self.try_restore().await;
        }
        outcome.map_err(|error| {
            let commands = self.active.iter().map(Override::undo_command).join(" and ");
            format!("a setting was not restored: {error}. Run {commands}")
        })
    }

    async fn try_restore(&mut self) -> Result<(), String> {
        let mut config = self.read().await?;
        for change in &self.active {
            if config.value.get(change.key) == Some(&change.value) {
                match &change.original {
                    Some(original) => config.value.insert(change.key.into(), original.clone()),
                    None => config.value.shift_remove(change.key),
                };
            }
        }
        self.write(&config.value, config.version).await?;
        self.active.clear();
        Ok(())
    }

    async fn read(&self) -> Result<DynamicConfig, String> {
        let cluster = self.store.read(store_deadline()).await;
        let config = cluster.map_err(|error| chain(&error))?.config;
        config.ok_or_else(|| "the store has no configuration of the cluster".into())
    }

    async fn write(&self, config: &Map, version: Version) -> Result<(), String> {
        let expected = Expected::Version(version);
        match self
            .store
            .write_config(config, expected, store_deadline())
            .await
        {
            Ok(Outcome::Done(_)) => Ok(()),
            Ok(Outcome::ConditionFailed) => {
                Err("another client changed the configuration at the same time".into())
            }
            Err(error) => Err(chain(&error)),
        }
    }
}
