//! The keys of a major upgrade, for a store with a version per key and for Kubernetes, which has one version for several.

use anyhow::Result;
use primacy_dcs::{Change, ClusterStore, Condition, Expected, Outcome, Write};
use primacy_model::{Status, UpgradeKey, UpgradePhase, UpgradeRecord, Version};
use serde_json::json;

use super::soon;

const OLD: &str = "7710395762296189624";
const NEW: &str = "7710395762296189999";

async fn set(store: &ClusterStore, key: &str, value: &str) -> Result<()> {
    let write = Write {
        key: format!("{}/{key}", store.base_path()),
        change: Change::Put {
            value: value.into(),
            lease: None,
        },
        condition: Condition::Always,
    };
    store.store().write(write, soon()).await?;
    Ok(())
}

/// Commits and reverts an upgrade through two clients of an empty cluster, and removes the cluster.
pub(crate) async fn commit_and_revert(one: &ClusterStore, other: &ClusterStore) -> Result<()> {
    set(one, "initialize", OLD).await?;
    set(one, "config", r#"{"ttl":30}"#).await?;
    set(one, "history", r#"[[1,100,"r"]]"#).await?;
    set(one, "status", r#"{"optime":5}"#).await?;
    let text = json!({
        "format": 1, "id": "u", "phase": "staging", "from": 15, "to": 17, "leader": "pg1", "members": ["pg1"], "max_outage": 60,
        "old_identifier": OLD, "settings": {"loop_wait": 5}, "previous_settings": {"loop_wait": null}, "recreate_slots": [],
        "conversion": {"checkpoint": 5, "new_identifier": NEW, "manifest_sha256": "00"}, "archive_ready": false, "remaining_work": [],
    });
    let staging = UpgradeKey::parse(&text.to_string(), Version(0))
        .record
        .expect("a record");
    let with = |phase| UpgradeRecord {
        phase,
        ..staging.clone()
    };
    let (committed, reverted) = (with(UpgradePhase::Committed), with(UpgradePhase::Reverted));
    let version = async || -> Result<_> {
        let key = other.read(soon()).await?.upgrade;
        Ok(Expected::from(key.map(|key| key.version)))
    };

    one.write_upgrade(&staging, Expected::Absent, soon())
        .await?;
    assert_eq!(
        one.switch_keys(&committed, soon()).await?,
        Outcome::ConditionFailed
    );
    let staged = version().await?;
    one.write_upgrade(&committed, staged, soon()).await?;
    let abort = other
        .write_upgrade(&with(UpgradePhase::Aborted), staged, soon())
        .await?;
    assert_eq!(abort, Outcome::ConditionFailed);

    let (first, second) = tokio::join!(
        one.switch_keys(&committed, soon()),
        other.switch_keys(&committed, soon())
    );
    assert_ne!(
        first? == Outcome::ConditionFailed,
        second? == Outcome::ConditionFailed
    );
    let view = other.read(soon()).await?;
    assert_eq!(view.upgrade_record(), Some(&committed));
    assert_eq!(
        view.initialize.system_identifier(),
        committed.new_identifier()
    );
    assert_eq!(view.history.map(|history| history.entries.len()), Some(0));
    assert_eq!(
        json!(view.config.map(|config| config.value)),
        json!({"ttl": 30, "loop_wait": 5})
    );

    one.write_upgrade(&reverted, version().await?, soon())
        .await?;
    one.switch_keys(&reverted, soon()).await?;
    // A member that has not read the revert yet changes nothing.
    assert_eq!(
        other.switch_keys(&committed, soon()).await?,
        Outcome::ConditionFailed
    );
    let view = other.read(soon()).await?;
    assert_eq!(
        view.initialize.system_identifier(),
        Some(&staging.old_identifier)
    );
    assert_eq!(
        json!(view.config.map(|config| config.value)),
        json!({"ttl": 30})
    );
    assert_eq!(view.status, Status::default());

    one.delete_cluster(soon()).await?;
    assert_eq!(other.read(soon()).await?.upgrade, None);
    Ok(())
}
