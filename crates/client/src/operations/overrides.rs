//! Cluster-wide settings that a drill or a switchover changes for one step.
//!
//! A write with an unknown outcome may have been applied, so each change is recorded before it is written. If an operator
//! has changed the same setting since, the operator's value stays.

use itertools::Itertools;
use serde_json::Value;

use super::config::{self, IfUnchanged, WRITE_ATTEMPTS};
use crate::{Remote, Target};

pub struct Overrides<'a> {
    remote: &'a Remote,
    target: &'a Target,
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

impl<'a> Overrides<'a> {
    pub fn new(remote: &'a Remote, target: &'a Target) -> Self {
        Overrides {
            remote,
            target,
            active: Vec::new(),
        }
    }

    /// Changes a setting. Returns a sentence with the command that undoes the change, in case this process is killed.
    pub async fn set(&mut self, key: &'static str, value: Value) -> Result<String, String> {
        let mut undo = String::new();
        config::edit(self.remote, self.target, IfUnchanged::Skip, |config| {
            let original = config.insert(key.into(), value.clone());
            if undo.is_empty() {
                let change = Override {
                    key,
                    value: value.clone(),
                    original,
                };
                undo = change.undo_command();
                self.active.push(change);
            }
        })
        .await?;
        Ok(format!(
            "set {key} to {value} for this step (manual undo: {undo})"
        ))
    }

    /// Restores all settings. The error contains the commands that an operator must run.
    pub async fn restore(&mut self) -> Result<(), String> {
        let mut outcome = Ok(());
        for _ in 0..WRITE_ATTEMPTS {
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
        config::edit(self.remote, self.target, IfUnchanged::Write, |config| {
            for change in &self.active {
                if config.get(change.key) == Some(&change.value) {
                    match &change.original {
                        Some(original) => config.insert(change.key.into(), original.clone()),
                        None => config.shift_remove(change.key),
                    };
                }
            }
        })
        .await?;
        self.active.clear();
        Ok(())
    }
}
