//! Changes the upstream of a standby.

use primacy_model::Process;
use tokio::time::Instant;

use crate::config::pgpass;
use crate::config::recovery::{
    RECOVERY_GUCS, RecoveryTarget, parse_recovery_section, standby_settings,
};
use crate::sql::conninfo::Conninfo;
use crate::sql::session::SettingRow;
use crate::{Error, Server};

/// Settings that an operator may put in an included file. The agent does not try to remove them.
const FROM_INCLUDED_FILES: &[&str] = &[
    "archive_cleanup_command",
    "promote_trigger_file",
    "recovery_end_command",
    "recovery_min_apply_delay",
    "restore_command",
];

/// The action that a standby needs in order to follow a target.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FollowChange {
    NoChange,
    /// These parameters differ; rewrite the files and reload.
    ReloadNeeded(Vec<String>),
    /// These parameters differ; rewrite the files and restart.
    RestartNeeded(Vec<String>),
}

impl Server {
    /// Compares the recovery settings of the running standby with the desired ones. Uses the configuration file if the server cannot be
    /// queried, for example while it starts. If the upstream has several hosts, this also makes the standby leave a lost one.
    pub async fn compare_follow(
        &self,
        target: &RecoveryTarget,
        deadline: Instant,
    ) -> Result<FollowChange, Error> {
        let settings = self.settings();
        let major = self
            .data_version(deadline)
            .await?
            .unwrap_or(crate::MAX_MAJOR);
        self.watch_hosts(target.primary.as_ref(), major);
        // The comparison must work without a session. `wal_receiver_timeout` then ends the receiver.
        let _ = self.leave_lost_host(deadline).await;
        let target = &self.with_method_archive(target, deadline).await?;
        let wanted = standby_settings(&settings, &self.as_started(target), major);
        self.restore_standby_signal(deadline).await?;
        let data_dir = settings.data_dir.clone();
        let standby = move || Ok(data_dir.join("standby.signal").exists());
        if !self
            .disk("looking for standby.signal", deadline, standby)
            .await?
        {
            return Ok(FollowChange::RestartNeeded(vec!["standby.signal".into()]));
        }
        let mut actual = match self.recovery_rows(deadline).await {
            Ok(rows) => rows,
            Err(error) => {
                let alive = matches!(self.process(deadline).await?, Process::Running(_));
                if !alive {
                    return Err(error);
                }
                self.written_rows(major, deadline).await?
            }
        };
        if self.memory(|memory| !memory.transient.last_lines().is_empty()) {
            // The command that returns afterwards counts.
            let is_command = |row: &SettingRow| row.name == "restore_command";
            let written = self.written_rows(major, deadline).await?;
            actual.retain(|row| !is_command(row));
            actual.extend(written.into_iter().filter(is_command));
        }
        let config_file = settings.config_file().display().to_string();
        let mut reload = Vec::new();
        let mut restart = Vec::new();
        for row in &actual {
            let wanted = wanted.get(&row.name).map(String::as_str);
            if differs(row, wanted, &config_file, major) {
                let list = if row.context == "postmaster" {
                    &mut restart
                } else {
                    &mut reload
                };
                list.push(row.name.clone());
            }
        }
        if reload.is_empty() && restart.is_empty() {
            // The file may hold another upstream that the next reload applies, for example if the postmaster stalled during a seal.
            let written = self.written_rows(major, deadline).await?;
            let pending = written.into_iter().filter(|row| {
                let wanted = wanted.get(&row.name).map(String::as_str);
                row.name == "primary_conninfo"
                    && row.setting.is_some()
                    && differs(row, wanted, &config_file, major)
            });
            reload.extend(pending.map(|row| row.name));
        }
        if reload.is_empty() && restart.is_empty() {
            // After a failed write, the next file gets the upstream that this write should have set.
            let name = "primary_conninfo";
            let remembered = self.memory(|memory| memory.recovery.clone());
            let is_pending = remembered.is_some_and(|it| it.get(name) != wanted.get(name));
            reload.extend(is_pending.then(|| name.to_owned()));
        }
        // A former primary may have started without an upstream. It keeps its unarchived WAL during a start, when nothing recycles files.
        let is_unset = |row: &SettingRow| {
            row.name == "primary_conninfo" && row.setting.as_deref().is_none_or(str::is_empty)
        };
        if target.primary.is_some()
            && actual.iter().any(is_unset)
            && self.has_wal_to_keep(deadline).await.unwrap_or(false)
        {
            restart.push("unarchived WAL".into());
        }
        if self.password_differs(target, deadline).await? {
            reload.push("passfile".into());
        }
        Ok(match (restart.is_empty(), reload.is_empty()) {
            (true, true) => FollowChange::NoChange,
            (true, false) => FollowChange::ReloadNeeded(reload),
            (false, _) => {
                restart.extend(reload);
                FollowChange::RestartNeeded(restart)
            }
        })
    }

    /// Writes the recovery settings and reloads.
    pub async fn apply_follow_reload(
        &self,
        target: &RecoveryTarget,
        deadline: Instant,
    ) -> Result<(), Error> {
        let target = self.as_started(&self.with_method_archive(target, deadline).await?);
        self.write_parameters(Some(&target), deadline).await?;
        self.reload(deadline).await?;
        match self.check_files(deadline).await {
            // The reload has no effect.
            Err(error @ Error::NotPossible(_)) => Err(error),
            // A standby that does not accept connections yet cannot be checked.
            _ => Ok(()),
        }
    }

    async fn recovery_rows(&self, deadline: Instant) -> Result<Vec<SettingRow>, Error> {
        let mut rows = self.pg_settings(deadline).await?;
        rows.retain(|row| RECOVERY_GUCS.contains(&row.name.as_str()));
        Ok(rows)
    }

    /// Returns the recovery settings of the configuration file as `pg_settings` rows.
    async fn written_rows(&self, major: u32, deadline: Instant) -> Result<Vec<SettingRow>, Error> {
        let config_file = self.settings().config_file();
        let file = config_file.clone();
        let written = self
            .disk("reading the configuration file", deadline, move || {
                let content = match std::fs::read(&file) {
                    // A failure would keep the pass from reaching the repair of that file.
                    Err(error) if error.kind() == std::io::ErrorKind::NotFound => Vec::new(),
                    content => content.map_err(Error::file("read", file))?,
                };
                let text = String::from_utf8_lossy(&content);
                Ok(parse_recovery_section(&text).unwrap_or_default())
            })
            .await?;
        let row = |name: &&str| SettingRow {
            name: (*name).into(),
            setting: written.get(*name).cloned(),
            unit: None,
            vartype: "string".into(),
            context: context(name, major).into(),
            pending_restart: false,
            display: None,
            source_file: Some(config_file.display().to_string()),
        };
        Ok(RECOVERY_GUCS.iter().map(row).collect())
    }

    async fn password_differs(
        &self,
        target: &RecoveryTarget,
        deadline: Instant,
    ) -> Result<bool, Error> {
        let settings = self.settings();
        let lines = |primary| pgpass::lines(primary, &settings.replication);
        let wanted = target.primary.as_ref().map(lines).unwrap_or_default();
        // An agent that adopts a standby writes nothing, but must notice a later loss of the file.
        self.memory(|memory| memory.own_files.passwords.clone_from(&wanted));
        let differs = move || Ok(!pgpass::provides(&settings.pgpass, &wanted));
        self.disk("reading the password file", deadline, differs)
            .await
    }
}

/// Returns `pg_settings.context` of a recovery parameter without querying the server.
fn context(name: &str, major: u32) -> &'static str {
    let restart = name.starts_with("recovery_target")
        || major < 14 && name == "restore_command"
        || major < 13 && matches!(name, "primary_conninfo" | "primary_slot_name");
    if restart { "postmaster" } else { "sighup" }
}

fn differs(row: &SettingRow, wanted: Option<&str>, config_file: &str, major: u32) -> bool {
    let actual = row.setting.as_deref().unwrap_or_default();
    let Some(wanted) = wanted else {
        let elsewhere = row
            .source_file
            .as_deref()
            .is_some_and(|file| file != config_file);
        let left_alone = elsewhere && FROM_INCLUDED_FILES.contains(&row.name.as_str());
        let default = match row.name.as_str() {
            "recovery_target_action" => "pause",
            "recovery_target_inclusive" => "on",
            "recovery_min_apply_delay" => "0",
            _ => "",
        };
        return !left_alone && !actual.is_empty() && actual != default;
    };
    match row.name.as_str() {
        "primary_conninfo" => {
            comparable(actual, major).is_none_or(|actual| Some(actual) != comparable(wanted, major))
        }
        "recovery_min_apply_delay" => milliseconds(actual) != milliseconds(wanted),
        "recovery_target_inclusive" => boolean(actual) != boolean(wanted),
        "recovery_target_action" => !actual.eq_ignore_ascii_case(wanted),
        _ => actual != wanted,
    }
}

/// Parses a connection string and removes the keywords that the WAL receiver ignores.
fn comparable(text: &str, major: u32) -> Option<Conninfo> {
    let mut conninfo: Conninfo = text.parse().ok()?;
    if major < 17 {
        conninfo.set("dbname", "");
    }
    Some(conninfo)
}

fn boolean(text: &str) -> bool {
    !matches!(
        text.to_ascii_lowercase().as_str(),
        "off" | "false" | "no" | "0"
    )
}

/// `5min`, `100`, `1.5 s`; the base unit is milliseconds.
fn milliseconds(text: &str) -> Option<u64> {
    let text = text.trim();
    let split = text
        .find(|char: char| !(char.is_ascii_digit() || char == '.'))
        .unwrap_or(text.len());
    let (number, unit) = text.split_at(split);
    let factor = match unit.trim() {
        "us" => 0.001,
        "" | "ms" => 1.0,
        "s" => 1000.0,
        "min" => 60_000.0,
        "h" => 3_600_000.0,
        "d" => 86_400_000.0,
        _ => return None,
    };
    Some((number.parse::<f64>().ok()? * factor).round() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(name: &str, setting: &str, file: &str) -> SettingRow {
        SettingRow {
            name: name.into(),
            setting: Some(setting.into()),
            unit: None,
            vartype: "string".into(),
            context: "sighup".into(),
            pending_restart: false,
            display: None,
            source_file: Some(file.into()),
        }
    }

    #[test]
    fn comparison() {
        let (ours, theirs) = ("/d/postgresql.conf", "/d/extra.conf");
        for (name, actual, file, wanted, major, expected) in [
            ("restore_command", "cp", ours, Some("cp"), 15, false),
            ("restore_command", "cp", ours, None, 15, true),
            ("restore_command", "cp", theirs, None, 15, false),
            ("primary_slot_name", "a", theirs, None, 15, true),
            ("primary_slot_name", "", ours, None, 15, false),
            (
                "primary_conninfo",
                "host=a dbname=x",
                ours,
                Some("host=a dbname=y"),
                16,
                false,
            ),
            (
                "primary_conninfo",
                "host=a dbname=x",
                ours,
                Some("host=a dbname=y"),
                17,
                true,
            ),
            (
                "primary_conninfo",
                "port=1 host='a'",
                ours,
                Some("host=a port=1"),
                15,
                false,
            ),
            ("primary_conninfo", "host='", ours, Some("host=a"), 15, true),
            (
                "recovery_min_apply_delay",
                "300000",
                ours,
                Some("5min"),
                15,
                false,
            ),
            ("recovery_min_apply_delay", "0", ours, None, 15, false),
            ("recovery_target_action", "pause", ours, None, 15, false),
        ] {
            let found = differs(&row(name, actual, file), wanted, ours, major);
            assert_eq!(found, expected, "{name} {actual} {wanted:?} {major}");
        }
    }

    #[test]
    fn contexts_by_version() {
        for (name, major, expected) in [
            ("primary_conninfo", 12, "postmaster"),
            ("primary_conninfo", 13, "sighup"),
            ("restore_command", 13, "postmaster"),
            ("restore_command", 14, "sighup"),
            ("recovery_target_time", 17, "postmaster"),
        ] {
            assert_eq!(context(name, major), expected, "{name} {major}");
        }
    }
}
