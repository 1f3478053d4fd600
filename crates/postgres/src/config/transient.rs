//! Settings that follow the state of the cluster. They exist only in the agent's memory, so the next agent, and the next start of a
//! standby, write the configuration file without them, unless they are set again.

use std::io::Write;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::config::files::{mode_of, write_if_changed};
use crate::config::recovery::quote;
use crate::{Error, Server};

const STANDBY_SLOTS: &str = "synchronized_standby_slots";

/// The first major version that reads `restore_command` on a reload.
const RELOADS_RESTORE_COMMAND: u32 = 14;

/// The value of `wal_keep_size` or `wal_keep_segments` with which a checkpoint removes no WAL.
const ALL_WAL: &str = "1000000000";

/// The last line of the configuration file while [`TransientSettings::is_unverified`] is set.
const UNVERIFIED: &str = "restore_command = '' # until the WAL has matched the primary's\n";

/// The `restore_command` of a running server's files, even if a later line withholds it.
const COMMAND_IN_FILES: &str = "SELECT setting FROM pg_catalog.pg_file_settings \
     WHERE pg_catalog.lower(name) = 'restore_command' AND setting <> '' ORDER BY seqno DESC LIMIT 1";

/// Time between two checks whether a reload is in effect. A stop waits for the result.
const RELOAD_INTERVAL: Duration = Duration::from_millis(2);

/// Settings that the agent adds to the configured ones.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TransientSettings {
    /// The standby does not call `restore_command`. Has no effect before PostgreSQL 14.
    pub withholds_archive: bool,
    /// The standby does not call `restore_command`, because the archive's WAL may not continue its own. Unlike the other settings, this one
    /// also applies to a start.
    pub is_unverified: bool,
    /// The default of `synchronized_standby_slots`. Must be empty before PostgreSQL 17.
    pub standby_slots: Vec<String>,
    /// `standby_slots` overrides the operator's value, even if it is empty. Must be false before PostgreSQL 17.
    pub enforces_standby_slots: bool,
}

impl TransientSettings {
    /// Returns the lines before all others in the configuration file. A value of the operator takes precedence, in whichever file.
    pub(crate) fn first_lines(&self) -> String {
        if self.standby_slots.is_empty() || self.enforces_standby_slots {
            return String::new();
        }
        let slots = quote(&self.standby_slots.join(","));
        format!("{STANDBY_SLOTS} = {slots}\n")
    }

    /// Returns the end of the configuration file. Because of its comment, the line is not read as a part of the recovery section.
    pub(crate) fn last_lines(&self) -> &'static str {
        match (self.is_unverified, self.withholds_archive) {
            (true, _) => UNVERIFIED,
            (false, true) => "restore_command = '' # until the failover has ended\n",
            (false, false) => "",
        }
    }
}

impl Server {
    /// Uses these settings in future configuration files. Returns whether [`Server::apply_transient_settings`] is due.
    pub fn set_transient_settings(&self, mut wanted: TransientSettings) -> bool {
        let (before, has_failed) = self.memory(|memory| {
            wanted.withholds_archive &= memory.major >= Some(RELOADS_RESTORE_COMMAND);
            if wanted.enforces_standby_slots {
                let slots = wanted.standby_slots.join(",");
                memory.overrides.insert(STANDBY_SLOTS.into(), Some(slots));
            } else {
                memory.overrides.shift_remove(STANDBY_SLOTS);
            }
            (
                std::mem::replace(&mut memory.transient, wanted.clone()),
                std::mem::take(&mut memory.transient_has_failed),
            )
        });
        if before.withholds_archive != wanted.withholds_archive {
            self.reset_timeline_search(wanted.withholds_archive);
        }
        before != wanted || has_failed
    }

    /// Writes the configuration file of a running server, and reloads.
    pub async fn apply_transient_settings(&self, deadline: Instant) -> Result<(), Error> {
        let applied = async {
            self.write_parameters(None, deadline).await?;
            self.reload(deadline).await
        };
        let result = applied.await;
        self.memory(|memory| memory.transient_has_failed |= result.is_err());
        result
    }

    /// Sets [`TransientSettings::is_unverified`] for the next start.
    pub fn start_unverified(&self, is_unverified: bool) {
        self.memory(|memory| memory.transient.is_unverified = is_unverified);
    }

    /// Returns `restore_command` for the agent's own use, even if it is withheld from an unverified standby.
    pub(crate) async fn withheld_restore_command(
        &self,
        deadline: Instant,
    ) -> Result<String, Error> {
        if !self.process(deadline).await?.is_alive() {
            self.return_restore_command(deadline).await?;
        } else if self.memory(|memory| memory.transient.is_unverified) {
            let rows = self.query(COMMAND_IN_FILES, deadline).await?;
            return Ok(rows
                .first()
                .and_then(|row| row.get(0))
                .unwrap_or_default()
                .into());
        }
        self.value_after_start("restore_command", deadline).await
    }

    /// Returns `restore_command` to the files of a stopped server, in which pg_rewind looks for it. The next start decides again.
    pub(crate) async fn return_restore_command(&self, deadline: Instant) -> Result<(), Error> {
        self.start_unverified(false);
        self.remove_line(UNVERIFIED.into(), deadline).await
    }

    /// Keeps the next fast shutdown from removing WAL. A primary that may have been replaced needs that: pg_rewind reads all WAL since the
    /// last checkpoint before the divergence. The server writes no further WAL, so this takes no space.
    pub fn keep_wal_in_next_stop(&self) {
        self.memory(|memory| memory.keeps_wal = true);
    }

    /// Returns the parameter that keeps WAL and its line, if the stop needs them.
    fn wal_keeper(&self) -> Option<(&'static str, String)> {
        let name = match self.memory(|memory| memory.major.filter(|_| memory.keeps_wal))? {
            ..13 => "wal_keep_segments",
            _ => "wal_keep_size",
        };
        Some((
            name,
            format!("\n{name} = {ALL_WAL} # until the stop has ended\n"),
        ))
    }

    /// Applies [`Server::keep_wal_in_next_stop`], and waits until it is in effect. A postmaster ignores a reload once its shutdown has begun.
    ///
    /// The file is not generated again. An agent that has never reached the store could change the synchronous standbys by that.
    pub(crate) async fn begin_keeping_wal(&self, deadline: Instant) -> Result<(), Error> {
        let Some((name, line)) = self.wal_keeper() else {
            return Ok(());
        };
        let late = || Error::deadline(format!("the change of {name}"));
        let _writing = self.lock_files(deadline).await?;
        let path = self.settings().config_file();
        self.disk("writing the configuration file", deadline, move || {
            let file = std::fs::OpenOptions::new().append(true).open(&path);
            let written = file.and_then(|mut file| file.write_all(line.as_bytes()));
            written.map_err(Error::file("write", path))
        })
        .await?;
        self.reload(deadline).await?;
        let sql = format!(
            "SELECT 1 FROM pg_catalog.pg_settings WHERE name = '{name}' AND setting = '{ALL_WAL}'"
        );
        while self.query(&sql, deadline).await?.is_empty() {
            if Instant::now() >= deadline {
                return Err(late());
            }
            sleep(RELOAD_INTERVAL).await;
        }
        Ok(())
    }

    /// Removes the setting after the stop. It would fill the disk of a server that an operator starts.
    pub(crate) async fn end_keeping_wal(&self, deadline: Instant) -> Result<(), Error> {
        let Some((_, line)) = self.wal_keeper() else {
            return Ok(());
        };
        self.memory(|memory| memory.keeps_wal = false);
        self.remove_line(line, deadline).await
    }

    async fn remove_line(&self, line: String, deadline: Instant) -> Result<(), Error> {
        let settings = self.settings();
        self.disk("writing the configuration file", deadline, move || {
            let path = settings.config_file();
            let text = std::fs::read_to_string(&path).map_err(Error::file("read", &path))?;
            if !text.contains(&line) {
                return Ok(());
            }
            write_if_changed(&path, text.replace(&line, ""), mode_of(&settings, &path)).map(drop)
        })
        .await
    }
}
