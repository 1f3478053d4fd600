//! Cluster-wide settings that a command changes for one step.
//!
//! The write that changes a setting also puts a [`Record`] into `/config`, so the original outlives a command that is killed.
//! A later command that changes the same setting takes the record over, and only that command restores the original.
//! If an operator has changed the setting or removed the record, the operator's value stays.

use std::collections::BTreeMap;
use std::time::Duration;

use itertools::Itertools;
use jiff::Timestamp;
use primacy_config::Map;
use primacy_model::{Cluster, Problem, ProblemKind};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::config::{self, IfUnchanged, WRITE_ATTEMPTS};
use crate::{Remote, Target};

/// The key with the records, by the name of their setting. Patroni and all releases ignore a key that begins with `x-`.
const RECORDS: &str = "x-primacy-temporary";

/// Time after the limit of a step before its record is a leftover. It covers the writes, and clocks that differ.
const LEFTOVER_MARGIN: Duration = Duration::from_secs(60);

/// The settings that commands change. None of them is a secret, so a problem may show their values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Setting {
    SynchronousNodeCount,
    PrimaryStartTimeout,
    ForgottenMember,
}

impl Setting {
    const ALL: [Self; 3] = [
        Self::SynchronousNodeCount,
        Self::PrimaryStartTimeout,
        Self::ForgottenMember,
    ];

    fn key(self) -> &'static str {
        match self {
            Self::SynchronousNodeCount => "synchronous_node_count",
            Self::PrimaryStartTimeout => "primary_start_timeout",
            Self::ForgottenMember => "forgotten_member",
        }
    }

    /// Returns whether the present value is that of a command, which may have been killed.
    pub fn is_temporary(self, cluster: &Cluster) -> bool {
        let config = cluster.config.as_ref();
        config.is_some_and(|it| self.record_in_effect(&it.value).is_some())
    }

    fn record(self, config: &Map) -> Option<Record> {
        Record::deserialize(config.get(RECORDS)?.get(self.key())?).ok()
    }

    fn record_in_effect(self, config: &Map) -> Option<Record> {
        self.record(config)
            .filter(|it| config.get(self.key()) == Some(&it.value))
    }

    /// Sets the value, and returns its record. The original of an earlier record is still the original.
    fn apply(
        self,
        config: &mut Map,
        value: &Value,
        until: Timestamp,
        group: Option<u32>,
    ) -> Record {
        let earlier = self.record_in_effect(config);
        let replaced = config.insert(self.key().into(), value.clone());
        let record = Record {
            value: value.clone(),
            original: earlier.map_or(replaced, |it| it.original),
            until,
            group,
        };
        let records = config.entry(RECORDS).or_insert(Value::Null);
        if !records.is_object() {
            *records = json!({});
        }
        records[self.key()] = json!(record);
        record
    }

    /// Undoes [`Self::apply`], unless another command has taken the record over.
    fn revert(self, config: &mut Map, own: &Record) {
        if self.record(config).is_none_or(|it| it.until != own.until) {
            return;
        }
        if config.get(self.key()) == Some(&own.value) {
            match &own.original {
                Some(original) => config.insert(self.key().into(), original.clone()),
                None => config.shift_remove(self.key()),
            };
        }
        if let Some(Value::Object(records)) = config.get_mut(RECORDS) {
            records.shift_remove(self.key());
            if records.is_empty() {
                config.shift_remove(RECORDS);
            }
        }
    }

    /// Returns the option of `edit-config` that removes the record.
    fn removal(self) -> String {
        format!("-s {RECORDS}.{}=null", self.key())
    }

    /// Returns the options of `edit-config` that restore the original, and remove the record.
    fn undo(self, record: &Record) -> String {
        let original = record.original.as_ref().unwrap_or(&Value::Null);
        format!("-s {}={original} {}", self.key(), self.removal())
    }
}

#[derive(Deserialize, Serialize)]
struct Record {
    value: Value,
    #[serde(skip_serializing_if = "Option::is_none")]
    original: Option<Value>,
    /// The time by which the command has restored the setting or given up. Its nanoseconds also identify that command.
    until: Timestamp,
    /// The Citus group, which a cluster's keys do not name.
    #[serde(skip_serializing_if = "Option::is_none")]
    group: Option<u32>,
}

pub struct Overrides<'a> {
    remote: &'a Remote,
    target: &'a Target,
    /// A write with an unknown outcome may have been applied, so each record is here before it is written.
    active: BTreeMap<Setting, Record>,
}

impl<'a> Overrides<'a> {
    pub fn new(remote: &'a Remote, target: &'a Target) -> Self {
        Overrides {
            remote,
            target,
            active: BTreeMap::new(),
        }
    }

    /// Changes a setting for a step that takes at most `limit`. Returns a sentence with the command that undoes the change, in case
    /// this process is killed.
    pub async fn set(
        &mut self,
        setting: Setting,
        value: Value,
        limit: Duration,
    ) -> Result<String, String> {
        let until = Timestamp::now()
            .checked_add(limit + LEFTOVER_MARGIN)
            .unwrap_or(Timestamp::MAX);
        let Target { scope, group } = self.target;
        let mut undo = String::new();
        config::edit(self.remote, self.target, IfUnchanged::Skip, |config| {
            let record = setting.apply(config, &value, until, *group);
            undo = edit_command(scope, *group, &setting.undo(&record));
            self.active.insert(setting, record);
        })
        .await?;
        Ok(format!(
            "set {} to {value} for this step (manual undo: {undo})",
            setting.key()
        ))
    }

    /// Restores all settings. The error contains the command that an operator must run.
    pub async fn restore(&mut self) -> Result<(), String> {
        let mut outcome = Ok(());
        for _ in 0..WRITE_ATTEMPTS {
            if self.active.is_empty() {
                break;
            }
            let revert = |config: &mut Map| {
                for (setting, record) in &self.active {
                    setting.revert(config, record);
                }
            };
            outcome = config::edit(self.remote, self.target, IfUnchanged::Write, revert).await;
            if outcome.is_ok() {
                self.active.clear();
            }
        }
        outcome.map_err(|error| {
            let options = self
                .active
                .iter()
                .map(|(setting, record)| setting.undo(record))
                .join(" ");
            let command = edit_command(&self.target.scope, self.target.group, &options);
            format!("a setting was not restored: {error}. Run {command}")
        })
    }
}

fn edit_command(scope: &str, group: Option<u32>, options: &str) -> String {
    let group = group.map(|it| format!(" --group {it}")).unwrap_or_default();
    format!("`primacy edit-config {scope}{group} {options}`")
}

/// Returns the problem of the records whose commands must have ended by `now`.
pub(crate) fn leftovers(scope: &str, cluster: &Cluster, now: Timestamp) -> Option<Problem> {
    let config = &cluster.config.as_ref()?.value;
    let mut findings = Vec::new();
    let mut options = Vec::new();
    let mut group = None;
    for setting in Setting::ALL {
        let Some(record) = setting.record(config).filter(|it| it.until < now) else {
            continue;
        };
        group = record.group;
        if setting.record_in_effect(config).is_some() {
            findings.push(format!("{} at {}", setting.key(), record.value));
            options.push(setting.undo(&record));
        } else {
            // It would make a later, intended use of the same value look temporary.
            findings.push(format!("an outdated record of {}", setting.key()));
            options.push(setting.removal());
        }
    }
    let text = format!(
        "an interrupted command has left {}. Run {}",
        findings.join(" and "),
        edit_command(scope, group, &options.join(" "))
    );
    (!findings.is_empty()).then(|| Problem::new(ProblemKind::Leftover, scope, text))
}

#[cfg(test)]
mod tests {
    use primacy_model::{DynamicConfig, Version};

    use super::*;

    const COUNT: Setting = Setting::SynchronousNodeCount;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap()
    }

    fn map(value: Value) -> Map {
        value.as_object().unwrap().clone()
    }

    #[test]
    fn the_last_of_two_commands_restores_the_original() {
        for before in [
            json!({"ttl": 20}),
            json!({"synchronous_node_count": 1, "ttl": 20}),
        ] {
            for order in [[0, 1], [1, 0]] {
                let mut config = map(before.clone());
                let records = [1, 2].map(|it| COUNT.apply(&mut config, &json!(3), at(it), None));
                COUNT.revert(&mut config, &records[order[0]]);
                assert_eq!(COUNT.record_in_effect(&config).is_some(), order[0] == 0);
                COUNT.revert(&mut config, &records[order[1]]);
                assert_eq!(json!(config).to_string(), before.to_string());
            }
        }
    }

    #[test]
    fn the_value_of_an_operator_stays() {
        let mut config = Map::new();
        let first = COUNT.apply(&mut config, &json!(3), at(1), None);
        config.insert(COUNT.key().into(), json!(2));
        let mut later = config.clone();
        COUNT.revert(&mut config, &first);
        assert_eq!(json!(config), json!({"synchronous_node_count": 2}));

        // The first command was killed instead.
        let second = COUNT.apply(&mut later, &json!(3), at(2), None);
        COUNT.revert(&mut later, &second);
        assert_eq!(later, config);
    }

    #[test]
    fn a_record_is_a_leftover_only_after_its_limit() {
        let found = |value: &Map, now| {
            let config = DynamicConfig {
                value: value.clone(),
                version: Version(1),
            };
            let cluster = Cluster {
                config: Some(config),
                ..Cluster::default()
            };
            leftovers("shop", &cluster, at(now)).map(|it| it.text)
        };
        let mut config = map(json!({"synchronous_node_count": 1, RECORDS: "not a record"}));
        assert_eq!(found(&config, 101), None);
        COUNT.apply(&mut config, &json!(3), at(100), Some(2));
        assert_eq!(found(&config, 99), None);
        assert_eq!(
            found(&config, 101).unwrap(),
            "an interrupted command has left synchronous_node_count at 3. Run `primacy edit-config shop --group 2 \
             -s synchronous_node_count=1 -s x-primacy-temporary.synchronous_node_count=null`"
        );
        config.insert(COUNT.key().into(), json!(2));
        assert!(
            found(&config, 101)
                .unwrap()
                .contains("--group 2 -s x-primacy")
        );
    }
}
