//! The settings of the last successful start. PostgreSQL accepts many values in a file with which it cannot start: more
//! memory than the host has, a library or a certificate that is missing. Such a value must not keep a member down.

use std::collections::BTreeMap;
use std::path::Path;

use parking_lot::Mutex;
use primacy_model::PostmasterIdentity;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::process::arguments::{RaisedParameter, arguments};
use crate::process::command::Run;
use crate::{Error, OperationLimit, Server, is_recovery_guc};

/// In the data directory.
const FILE: &str = "primacy.working_settings";
const FORMAT: u32 = 1;

/// Why the last start with the configured settings failed. An agent manages one server.
static START_ERROR: Mutex<Option<String>> = Mutex::new(None);

/// Returns PostgreSQL's error if it refused its configuration at the last start. It may run with older settings.
pub fn start_error() -> Option<String> {
    START_ERROR.lock().clone()
}

pub(crate) fn set_start_error(error: Option<String>) {
    *START_ERROR.lock() = error;
}

#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct WorkingSettings {
    format: u32,
    /// A copy of the data directory contains the file of another member.
    member: String,
    parameters: BTreeMap<String, Value>,
}

impl WorkingSettings {
    pub(crate) fn value(&self, name: &str) -> Option<&str> {
        Some(&self.parameters.get(name)?.base)
    }
}

#[derive(Clone, Debug, Deserialize, Serialize)]
struct Value {
    /// In the parameter's base unit, as `postgres -C` prints it.
    base: String,
    /// As `SHOW` prints it.
    shown: String,
}

impl Server {
    /// Remembers the settings of the running server that only a start can prove: those that need a restart, and those of TLS.
    /// A failure is logged.
    pub async fn remember_working_settings(&self, deadline: Instant) {
        let postmaster = self.memory(|memory| memory.postmaster);
        if postmaster.is_none() || self.memory(|memory| memory.remembered) == postmaster {
            return;
        }
        match self.write_working_settings(deadline).await {
            Ok(()) => self.memory(|memory| memory.remembered = postmaster),
            Err(error) => tracing::warn!(
                "the settings with which PostgreSQL runs could not be remembered, so it cannot fall back to them: {error}"
            ),
        }
    }

    /// Remembers the settings of a server that this agent has adopted, or that did not respond just after its start. Existing settings stay:
    /// since the start, a reload may have set TLS parameters that do not work.
    pub async fn remember_first_working_settings(&self, deadline: Instant) {
        let is_bootstrapping = self.memory(|memory| memory.bootstrap.is_some());
        if !is_bootstrapping && self.load_working_settings(deadline).await.is_none() {
            self.remember_working_settings(deadline).await;
        }
    }

    async fn write_working_settings(&self, deadline: Instant) -> Result<(), Error> {
        // PostgreSQL computes some values itself if they are not set, such as wal_buffers: their default stands for that.
        // The passphrase command and the texts of extensions may contain a secret, and the command line is public.
        let sql = "SELECT name, CASE source WHEN 'default' THEN boot_val ELSE setting END, \
                   CASE WHEN source = 'default' AND setting IS DISTINCT FROM boot_val THEN boot_val \
                   ELSE current_setting(name, true) END FROM pg_settings \
                   WHERE source <> 'override' AND (name NOT LIKE '%.%' OR vartype = 'integer') \
                   AND (context = 'postmaster' OR context = 'sighup' AND name LIKE 'ssl%') \
                   AND name NOT IN ('config_file', 'data_directory', 'hba_file', 'ident_file', 'hosts_file', 'hot_standby', \
                   'ssl_passphrase_command', 'unix_socket_permissions')";
        let rows = self.query(sql, deadline).await?;
        let parameters = rows.iter().filter_map(|row| {
            let value = Value {
                base: row.get(1)?.to_owned(),
                shown: row.get(2)?.to_owned(),
            };
            let name = row.get(0).filter(|name| !is_recovery_guc(name))?;
            Some((name.to_owned(), value))
        });
        let working = WorkingSettings {
            format: FORMAT,
            member: self.settings().name.clone(),
            parameters: parameters.collect(),
        };
        let text = serde_json::to_string(&working).map_err(|error| Error::BadFile {
            path: self.settings().data_dir.join(FILE),
            problem: error.to_string(),
        })?;
        self.keep_file(FILE, text, deadline).await
    }

    /// Returns whether Primacy has run a server on this data, under this member's name.
    pub async fn has_run_as_member(&self, deadline: Instant) -> bool {
        self.load_working_settings(deadline).await.is_some()
    }

    /// Returns this member's settings of the last start, and keeps them in memory. Call it before pg_rewind or a new copy replaces the file
    /// with that of another member.
    pub(crate) async fn load_working_settings(&self, deadline: Instant) -> Option<WorkingSettings> {
        let settings = self.settings();
        let data_dir = settings.data_dir.clone();
        let read = self.disk(
            "reading the settings of the last start",
            deadline,
            move || Ok(read(&data_dir)),
        );
        let working = read.await.ok().flatten();
        let own = working.filter(|working| working.member == settings.name);
        self.memory(|memory| {
            memory.working_settings = own.or(memory.working_settings.take());
            memory.working_settings.clone()
        })
    }

    /// Returns the parameters that have changed since the last successful start, with their values at that time. None, if
    /// there was no such start, or if PostgreSQL cannot read its files: older values would not help.
    pub(crate) async fn changed_since_last_start(&self, deadline: Instant) -> Vec<RaisedParameter> {
        let settings = self.settings();
        let Some(working) = self.load_working_settings(deadline).await else {
            return Vec::new();
        };
        let mut changed = Vec::new();
        for (name, value) in working.parameters {
            let now = match self.value_after_start(&name, deadline).await {
                Ok(now) => now,
                // `postgres -C` loads no extension, so it knows their parameters only if a file sets them.
                Err(_) if name.contains('.') => continue,
                Err(error) => {
                    tracing::debug!("PostgreSQL cannot read its configuration: {error}");
                    return Vec::new();
                }
            };
            if now != value.base && now != value.shown {
                let configured = settings.parameters.get(&name).cloned();
                changed.push(RaisedParameter {
                    name,
                    control: value.shown,
                    configured: configured.unwrap_or(now),
                });
            }
        }
        changed
    }

    /// Returns the value that a parameter would have after a start with the files as they are now, in its base unit.
    pub async fn value_after_start(&self, name: &str, deadline: Instant) -> Result<String, Error> {
        let settings = self.settings();
        let output = Run::new(settings.binary("postgres"))
            .args(arguments(&settings, &[], None))
            .args(["-C", name])
            .quiet()
            .success(&OperationLimit::deadline(deadline))
            .await?;
        Ok(output.stdout.trim_end_matches('\n').to_owned())
    }

    /// Whether the postmaster has ended by itself. One that was killed leaves its `postmaster.pid`.
    pub(crate) async fn exited_by_itself(
        &self,
        postmaster: PostmasterIdentity,
        deadline: Instant,
    ) -> bool {
        let path = self.settings().data_dir.join("postmaster.pid");
        let text = self.disk("reading postmaster.pid", deadline, move || {
            Ok(std::fs::read_to_string(path).unwrap_or_default())
        });
        let text = text.await.unwrap_or_default();
        text.lines().next() != Some(postmaster.pid.to_string().as_str())
    }
}

fn read(data_dir: &Path) -> Option<WorkingSettings> {
    let text = std::fs::read_to_string(data_dir.join(FILE)).ok()?;
    let working: WorkingSettings = serde_json::from_str(&text).ok()?;
    (working.format == FORMAT).then_some(working)
}
