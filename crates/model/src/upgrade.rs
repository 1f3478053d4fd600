//! A major upgrade: its record in the store, the progress that members publish, and the marker beside a data directory.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::{Cluster, Lsn, MemberName, SystemIdentifier, Timeline, Version};

/// The format of the record. A later format must keep the fields `format` and `phase`, and the names of the final phases.
pub const UPGRADE_FORMAT: u32 = 1;

/// The `/upgrade` key. It changes only by compare-and-set, and stays after the end of the upgrade.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UpgradeKey {
    pub record: Result<UpgradeRecord, UnreadableUpgrade>,
    pub version: Version,
}

/// A value of `/upgrade` that this release does not understand.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnreadableUpgrade {
    pub reason: String,
    /// The value has a format number, and no final phase.
    pub may_be_active: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpgradeRecord {
    /// Always [`UPGRADE_FORMAT`].
    pub format: u32,
    /// Unique for each attempt.
    pub id: String,
    pub phase: UpgradePhase,
    /// The old major version.
    pub from: u32,
    /// The new major version.
    pub to: u32,
    /// The member that runs `pg_upgrade`.
    pub leader: MemberName,
    /// All members that take part, including `leader` and `keep`.
    pub members: Vec<MemberName>,
    /// The standby that stays stopped with the old data.
    pub keep: Option<MemberName>,
    /// Maximum time from `converting` to `committed`, in seconds.
    pub max_outage: u64,
    pub old_identifier: SystemIdentifier,
    /// The patch of `/config` that takes effect with the commit, as for `PATCH /config`.
    pub settings: Map<String, Value>,
    /// The patch that reverses `settings`.
    pub previous_settings: Map<String, Value>,
    /// The logical slots that are created again.
    pub recreate_slots: Vec<String>,
    /// Present from `staging` on.
    pub conversion: Option<UpgradeConversion>,
    /// After the commit or the revert: `after_upgrade` has succeeded, and the archive belongs to the running version.
    pub archive_ready: bool,
    /// When the leader began to stop the old primary, by its clock.
    pub converting_at: Option<Timestamp>,
    /// When the leader requested the commit, by its clock.
    pub committed_at: Option<Timestamp>,
    /// What the operator still has to do. It is written together with `archive_ready`.
    pub remaining_work: Vec<String>,
    /// Why the upgrade was aborted.
    pub error: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum UpgradePhase {
    Preparing,
    Converting,
    Staging,
    /// The point of no return.
    Committed,
    Finished,
    Aborted,
    Reverted,
}

/// The result of `pg_upgrade`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpgradeConversion {
    /// The shutdown checkpoint of the old primary, from before `pg_upgrade` started it again.
    pub checkpoint: Lsn,
    pub new_identifier: SystemIdentifier,
    pub manifest_sha256: String,
    /// The last timeline of the old version. Release 0.2.0 does not record it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub old_timeline: Option<Timeline>,
    /// What the conversion leaves to the operator.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub work: Vec<String>,
}

/// The field `upgrade` of a member key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberUpgrade {
    pub id: String,
    pub state: UpgradeState,
    /// The progress of the running job, or the last error.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub detail: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum UpgradeState {
    /// None of the other states applies yet.
    Working,
    Prepared,
    /// The new data directory is complete. A kept member stays in this state.
    Staged,
    /// The data directory has the new version.
    Exchanged,
    /// The old files are deleted.
    Finished,
    /// The member has the old version, and no file of the upgrade.
    Undone,
    /// The member has another version than the cluster, and needs `reinit`.
    LeftBehind,
    /// The last step failed. Before the commit, that aborts the upgrade. Later, the step is repeated.
    Failed,
}

/// The marker `DATA.upgrade`, as observed.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub enum UpgradeFiles {
    #[default]
    Absent,
    /// The marker exists and cannot be understood. The text names the file and the reason.
    Unreadable(String),
    Marked(UpgradeMarker),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UpgradeMarker {
    pub id: String,
    pub old_identifier: SystemIdentifier,
    pub step: UpgradeStep,
    /// Present from [`UpgradeStep::Staged`] on.
    pub conversion: Option<UpgradeConversion>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum UpgradeStep {
    Preparing,
    /// The preparation is complete, and has not changed the old data directory.
    Prepared,
    /// `pg_upgrade` or the staging has begun, and the new data directory is incomplete.
    Building,
    /// The new data directory is complete and durable.
    Staged,
    /// The exchange of the directories has begun.
    Exchanging,
    /// The data directory has the new version.
    Exchanged,
    /// The undo has begun.
    Undoing,
}

impl UpgradeKey {
    pub fn parse(text: &str, version: Version) -> Self {
        let value: Value = serde_json::from_str(text).unwrap_or_default();
        let is_over = matches!(
            value["phase"].as_str(),
            Some("finished" | "aborted" | "reverted")
        );
        let format = value["format"].as_u64();
        let record = match format {
            None => Err("it is not the record of an upgrade".to_owned()),
            Some(format) if format != u64::from(UPGRADE_FORMAT) => Err(format!(
                "it has format {format}, and this release reads format {UPGRADE_FORMAT}"
            )),
            Some(_) => match serde_json::from_value::<UpgradeRecord>(value) {
                Ok(record) if record.conversion.is_none() && record.phase.has_conversion() => {
                    Err("it lacks the result of pg_upgrade".to_owned())
                }
                parsed => parsed.map_err(|error| error.to_string()),
            },
        };
        let record = record.map_err(|reason| UnreadableUpgrade {
            reason,
            may_be_active: format.is_some() && !is_over,
        });
        UpgradeKey { record, version }
    }
}

impl UpgradePhase {
    pub fn as_str(self) -> &'static str {
        match self {
            UpgradePhase::Preparing => "preparing",
            UpgradePhase::Converting => "converting",
            UpgradePhase::Staging => "staging",
            UpgradePhase::Committed => "committed",
            UpgradePhase::Finished => "finished",
            UpgradePhase::Aborted => "aborted",
            UpgradePhase::Reverted => "reverted",
        }
    }

    /// Returns whether the upgrade can still be either committed or aborted.
    pub fn is_undecided(self) -> bool {
        matches!(self, Self::Preparing | Self::Converting | Self::Staging)
    }

    /// Returns whether a new upgrade may replace the record.
    pub fn is_over(self) -> bool {
        matches!(self, Self::Finished | Self::Aborted | Self::Reverted)
    }

    fn has_conversion(self) -> bool {
        !matches!(self, Self::Preparing | Self::Converting | Self::Aborted)
    }
}

impl UpgradeRecord {
    pub fn to_json(&self) -> String {
        serde_json::json!(self).to_string()
    }

    pub fn new_identifier(&self) -> Option<&SystemIdentifier> {
        self.conversion.as_ref().map(|it| &it.new_identifier)
    }

    /// Returns what a member publishes about this upgrade.
    pub fn progress_of<'a>(&self, cluster: &'a Cluster, name: &str) -> Option<&'a MemberUpgrade> {
        let progress = cluster.member(name)?.data.upgrade.as_ref();
        progress.filter(|progress| progress.id == self.id)
    }

    /// Returns the record after an abort, or `None` if the upgrade is already committed or aborted.
    pub fn aborted(&self, reason: &str) -> Option<Self> {
        self.phase.is_undecided().then(|| UpgradeRecord {
            phase: UpgradePhase::Aborted,
            error: Some(reason.to_owned()),
            ..self.clone()
        })
    }

    /// Returns the record after `--finish`, or `None` unless the phase is `committed`. The kept member is upgraded, and the deletion of
    /// the old files no longer waits for absent members.
    pub fn finishing(&self, cluster: &Cluster) -> Option<Self> {
        let mut record = self.clone();
        record.keep = None;
        record.members.retain(|name| cluster.member(name).is_some());
        (self.phase == UpgradePhase::Committed).then_some(record)
    }

    /// Returns the record after `--revert`, or why no member could continue with the old version.
    pub fn reverted(&self, cluster: &Cluster) -> Result<Self, String> {
        let (UpgradePhase::Committed, Some(kept)) = (self.phase, &self.keep) else {
            return Err("only a committed upgrade with a kept member can be reverted".into());
        };
        if cluster.initialize.system_identifier() != self.new_identifier() {
            return Err("no member has started the new version yet; try again".into());
        }
        if self.progress_of(cluster, kept).map(|it| it.state) != Some(UpgradeState::Staged) {
            return Err(format!(
                "the kept member {kept} does not report its old data; start its agent"
            ));
        }
        Ok(UpgradeRecord {
            phase: UpgradePhase::Reverted,
            archive_ready: false,
            ..self.clone()
        })
    }
}

impl UpgradeFiles {
    pub fn marker(&self) -> Option<&UpgradeMarker> {
        match self {
            UpgradeFiles::Marked(marker) => Some(marker),
            UpgradeFiles::Absent | UpgradeFiles::Unreadable(_) => None,
        }
    }
}

impl Cluster {
    /// Returns the record of the current or last upgrade, if this release can read it.
    pub fn upgrade_record(&self) -> Option<&UpgradeRecord> {
        self.upgrade.as_ref()?.record.as_ref().ok()
    }

    /// Returns why operators may not change the cluster: from the stop of the old primary until the store has the identifier of the new one.
    pub fn refusal_during_upgrade(&self) -> Option<String> {
        let record = self.upgrade_record()?;
        match record.phase {
            UpgradePhase::Converting | UpgradePhase::Staging => {}
            UpgradePhase::Committed
                if self.initialize.system_identifier() == Some(&record.old_identifier) => {}
            _ => return None,
        }
        let (to, phase) = (record.to, record.phase.as_str());
        Some(format!(
            "the upgrade to PostgreSQL {to} is in the phase {phase}. `primacy upgrade` follows it"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STAGING: &str = r#"{"format":1,"id":"u","phase":"staging","from":15,"to":17,"leader":"a","members":["a","b"],"keep":null,"max_outage":60,"old_identifier":"7710395762296189624","settings":{},"previous_settings":{},"recreate_slots":[],"conversion":{"checkpoint":100,"new_identifier":"7710395762296189625","manifest_sha256":"00"},"archive_ready":false,"converting_at":"2026-12-26T03:00:05Z","committed_at":null,"remaining_work":[],"error":null}"#;

    #[test]
    fn record_keeps_its_format() {
        let record = UpgradeKey::parse(STAGING, Version(1)).record.unwrap();
        assert_eq!(record.to_json(), STAGING);
    }

    #[test]
    fn unreadable_record_is_active_unless_it_says_otherwise() {
        let may_be_active = |text: &str| {
            let record = UpgradeKey::parse(text, Version(1)).record;
            record.unwrap_err().may_be_active
        };
        assert!(may_be_active(&STAGING.replace(":1,", ":2,")));
        assert!(may_be_active(&STAGING.replace("staging", "later")));
        assert!(may_be_active(&STAGING.replace("conversion", "other")));
        assert!(!may_be_active(r#"{"format":2,"phase":"finished"}"#));
        assert!(!may_be_active("a note of an operator"));
        assert!(!may_be_active("[]"));
    }
}
