//! The results of backups and restore tests. They are in the cluster's settings, so they outlast the host that has produced them.
//!
//! Times are Unix seconds, which no YAML editor changes.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use jiff::Timestamp;
use jiff::fmt::serde::timestamp::second::required as seconds;
use serde::{Deserialize, Serialize};

use crate::Timeline;

/// Times to which a restore is possible. Both ends are whole seconds, and belong to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Period {
    pub from: Timestamp,
    pub to: Timestamp,
    pub timeline: Timeline,
}

impl std::fmt::Display for Period {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let [from, to] = [self.from, self.to].map(|it| it.strftime("%F %T%.f+00"));
        write!(f, "{from} to {to} (timeline {})", self.timeline)
    }
}

/// The setting `backup.results`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct BackupResults {
    /// The last test that has passed.
    pub test: Option<RestoreTest>,
    /// A later test.
    pub failed_test: Option<FailedRun>,
    pub failed_backup: Option<FailedRun>,
    /// Labels of backups, and WAL files with their directory: `15-1/000000010000000000000007`.
    pub damaged: BTreeSet<String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreTest {
    #[serde(with = "seconds")]
    pub at: Timestamp,
    pub member: String,
    pub backup: String,
    /// The duration of the fetch and the replay.
    pub seconds: u64,
    /// The end of the backup.
    #[serde(with = "seconds")]
    pub from: Timestamp,
    /// The last replayed commit.
    #[serde(with = "seconds")]
    pub to: Timestamp,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedRun {
    #[serde(with = "seconds")]
    pub at: Timestamp,
    pub member: String,
    pub reason: String,
}

impl BackupResults {
    /// Describes the last tests. The replayed period counts as tested only while it is within a `restorable` one, and nothing refutes it.
    pub fn lines(
        &self,
        restorable: impl IntoIterator<Item = RangeInclusive<Timestamp>>,
    ) -> Vec<String> {
        let utc = |time: Timestamp| time.strftime("%F %T+00").to_string();
        let failure = (self.failed_test.as_ref()).map(|it| {
            format!(
                "The last restore test failed at {} on {}.",
                utc(it.at),
                it.member
            )
        });
        let Some(test) = &self.test else {
            return vec![failure.unwrap_or_else(|| {
                "No restore has been tested: run `primacy backup verify` on a standby.".into()
            })];
        };
        let pass = format!(
            "A restore test last passed at {} on {}. The restore took {} s.",
            utc(test.at),
            test.member,
            test.seconds
        );
        let is_valid = !self.damaged.contains(&test.backup)
            && (restorable.into_iter()).any(|it| it.contains(&test.from) && it.contains(&test.to));
        let period = is_valid.then(|| format!("Tested: {} to {}", utc(test.from), utc(test.to)));
        [pass].into_iter().chain(failure.or(period)).collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_period_counts_as_tested_until_anything_refutes_it() {
        let at = |second| Timestamp::from_second(second).unwrap();
        let failure = json!({"at": 40, "member": "pg2", "reason": ""});
        for (mut stored, (from, to), expected) in [
            (json!({}), (10, 20), true),
            (json!({}), (11, 50), false),
            (json!({}), (0, 19), false),
            (json!({"damaged": ["F"]}), (0, 50), false),
            (json!({"failed_test": failure}), (0, 50), false),
        ] {
            stored["test"] = json!({"at": 30, "member": "pg2", "backup": "F", "seconds": 5, "from": 10, "to": 20});
            let lines = BackupResults::deserialize(&stored)
                .unwrap()
                .lines([at(from)..=at(to)]);
            assert_eq!(lines.concat().contains("Tested: "), expected, "{stored}");
        }
    }
}
