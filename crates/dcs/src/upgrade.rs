//! The writes of a major upgrade.
//!
//! Any member may switch the keys, and several may do so at once. Each write replaces a version from a read that still showed the former
//! `/initialize`. No server starts before that key has changed, so a late write cannot overwrite what a new primary has written.

use primacy_config::scalar::patch;
use primacy_model::{Status, UpgradePhase, UpgradeRecord};
use serde_json::Value;
use tokio::time::Instant;

use crate::cluster::assemble;
use crate::{ClusterStore, Condition, Expected, Outcome, StoreError};

/// Maximum number of writes for four keys. The others are repetitions after another member was faster.
const WRITES_MAX: usize = 12;

impl ClusterStore {
    pub async fn write_upgrade(
        &self,
        record: &UpgradeRecord,
        expected: Expected,
        deadline: Instant,
    ) -> Result<Outcome, StoreError> {
        let text = record.to_json();
        self.put("upgrade", text.as_bytes(), None, expected.into(), deadline)
            .await
    }

    /// Makes the keys describe the version that a committed or reverted upgrade has chosen. `ConditionFailed` means that another member
    /// has done so, or that the record has changed.
    pub async fn switch_keys(
        &self,
        record: &UpgradeRecord,
        deadline: Instant,
    ) -> Result<Outcome, StoreError> {
        let (old, new) = (Some(&record.old_identifier), record.new_identifier());
        let (from, to, settings) = match record.phase {
            UpgradePhase::Committed => (old, new, &record.settings),
            UpgradePhase::Reverted => (new, old, &record.previous_settings),
            _ => return Ok(Outcome::ConditionFailed),
        };
        // Kubernetes has one version for several keys, so each write needs a read of its own.
        for _ in 0..WRITES_MAX {
            let entries = self.store().read(&self.key(""), deadline).await?.entries;
            let cluster = assemble(self.base_path(), entries.iter().cloned());
            let stored = cluster.upgrade_record();
            let is_due = stored.is_some_and(|it| it.id == record.id && it.phase == record.phase)
                && cluster.initialize.system_identifier() == from;
            if !is_due {
                break;
            }
            let mut config = cluster.config.map(|config| config.value);
            config.take_if(|config| !patch(config, settings));
            let (key, text) = if cluster.history.is_some_and(|it| !it.entries.is_empty()) {
                ("history", "[]".to_owned())
            } else if let Some(config) = config {
                ("config", Value::Object(config).to_string())
            } else if record.phase == UpgradePhase::Reverted && cluster.status != Status::default()
            {
                // The position of the new version would count as lag of the kept member.
                ("status", Status::default().to_json())
            } else {
                (
                    "initialize",
                    to.map(ToString::to_string).unwrap_or_default(),
                )
            };
            let entry = entries.iter().find(|entry| entry.key == self.key(key));
            let condition = entry.map_or(Condition::Absent, |it| Condition::Version(it.version));
            let write = self.put(key, text.as_bytes(), None, condition, deadline);
            let outcome = write.await?;
            if key == "initialize" && outcome != Outcome::ConditionFailed {
                return Ok(outcome);
            }
        }
        Ok(Outcome::ConditionFailed)
    }
}
