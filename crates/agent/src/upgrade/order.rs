//! The operator's request for an upgrade.

use jiff::Timestamp;
use primacy_config::Map;
use primacy_config::scalar::{difference, patch};
use primacy_model::{Cluster, MemberName, UPGRADE_FORMAT, UpgradePhase, UpgradeRecord};
use serde_json::Value;

/// Seconds for which writes may stop if the request names no limit.
const DEFAULT_MAX_OUTAGE: u64 = 60;
/// Maximum of `max_outage`, in seconds: as long as a job may take.
const MAX_OUTAGE: u64 = super::JOB_TIMEOUT.as_secs();

#[derive(Clone, Debug)]
pub(crate) struct Order {
    pub(super) to: u32,
    /// A patch of `/config`.
    pub(super) settings: Map,
    pub(super) keep: Option<MemberName>,
    pub(super) recreate_slots: Vec<String>,
    max_outage: u64,
}

impl Order {
    /// Reads the body of `POST /upgrade` or `POST /upgrade/check`.
    pub(crate) fn parse(body: &Map) -> Result<Self, String> {
        let invalid = |name: &str, expected: &str| format!("{name} must be {expected}");
        macro_rules! field {
            ($name:literal, $expected:literal) => {
                serde_json::from_value::<Option<_>>(body.get($name).cloned().unwrap_or(Value::Null))
                    .map_err(|_| invalid($name, $expected))?
            };
        }
        let max_outage = field!("max_outage", "whole seconds").unwrap_or(DEFAULT_MAX_OUTAGE);
        if !(1..=MAX_OUTAGE).contains(&max_outage) {
            return Err(invalid("max_outage", &format!("1 to {MAX_OUTAGE} seconds")));
        }
        Ok(Order {
            to: field!("to", "a major version").ok_or_else(|| invalid("to", "a major version"))?,
            settings: field!("settings", "an object").unwrap_or_default(),
            keep: field!("keep", "the name of a member"),
            recreate_slots: field!("recreate_slots", "a list of names").unwrap_or_default(),
            max_outage,
        })
    }

    pub(super) fn of(record: &UpgradeRecord) -> Self {
        Order {
            to: record.to,
            settings: record.settings.clone(),
            keep: record.keep.clone(),
            recreate_slots: record.recreate_slots.clone(),
            max_outage: record.max_outage,
        }
    }

    /// Returns the first record of the upgrade, or `None` if the cluster lacks a leader, its identifier, or its configuration.
    pub(crate) fn record(self, cluster: &Cluster, from: u32) -> Option<UpgradeRecord> {
        let before = &cluster.config.as_ref()?.value;
        let mut after = before.clone();
        patch(&mut after, &self.settings);
        Some(UpgradeRecord {
            format: UPGRADE_FORMAT,
            id: Timestamp::now().as_microsecond().to_string(),
            phase: UpgradePhase::Preparing,
            from,
            to: self.to,
            leader: cluster.leader_name()?.clone(),
            members: cluster.members.iter().map(|it| it.name.clone()).collect(),
            keep: self.keep,
            max_outage: self.max_outage,
            old_identifier: cluster.initialize.system_identifier()?.clone(),
            settings: difference(before, &after),
            previous_settings: difference(&after, before),
            recreate_slots: self.recreate_slots,
            conversion: None,
            archive_ready: false,
            converting_at: None,
            committed_at: None,
            remaining_work: Vec::new(),
            error: None,
        })
    }
}
