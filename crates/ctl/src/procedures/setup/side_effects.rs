//! Removes what a new cluster would inherit from another one, and what acts outside it. The other cluster may still be production.

use std::io::Write;
use std::path::Path;

use itertools::Itertools;
use primacy_config::Map;
use primacy_config::scalar::patch;
use primacy_model::{ConnUrl, NO_ARCHIVE, link};
use serde_json::{Value, json};

use crate::Failure;
use crate::sql::connection::Connection;
use crate::sql::libpq::Login;

/// The settings below `postgresql` that run the operator's programs. A method for replicas would clone from production's backups.
const HOOKS: [&str; 5] = [
    "callbacks",
    "pre_promote",
    "before_stop",
    "after_upgrade",
    "create_replica_methods",
];

/// The parameters with which PostgreSQL writes, reads, or cleans an archive, apart from `archive_command`.
const ARCHIVE_PARAMETERS: [&str; 4] = [
    "archive_library",
    "archive_cleanup_command",
    "recovery_end_command",
    "restore_command",
];

/// Removes the archive, the upstream, the linked sites, and the maintenance mode of the other cluster.
pub(super) fn detach(settings: &mut Map) {
    let sites = link::Links::of(settings);
    settings.retain(|key, _| ![link::OWN_KEY, link::OTHERS_KEY].contains(&key.as_str()));
    // Their slots would retain WAL until the disk is full.
    if let Some(slots) = settings.get_mut("slots").and_then(Value::as_object_mut) {
        slots.retain(|name, _| {
            !sites
                .others
                .values()
                .any(|it| link::slot(&it.name) == *name)
        });
    }
    // The parameters of a role take precedence over the common ones.
    let section = settings
        .get_mut("postgresql")
        .and_then(Value::as_object_mut);
    let lists = (section.into_iter().flatten()).filter(|it| it.0.starts_with("parameters"));
    for parameters in lists.filter_map(|it| it.1.as_object_mut()) {
        parameters.retain(|name, _| {
            let name = name.to_lowercase();
            !["archive_mode", "archive_command"].contains(&&*name)
                && !ARCHIVE_PARAMETERS.contains(&&*name)
        });
    }
    let changes = json!({"pause": null, "backup": null, "standby_cluster": null, "postgresql": {
        "recovery_conf": null,
        "parameters": {"archive_mode": "on", "archive_command": NO_ARCHIVE},
    }});
    patch(settings, &changes.as_object().cloned().unwrap_or_default());
}

/// Removes the settings that run the operator's programs. Returns their names, and the patch that brings them back.
pub(super) fn take_hooks(settings: &mut Map) -> (Vec<String>, Value) {
    let (mut names, mut taken) = (Vec::new(), json!({}));
    for name in HOOKS {
        let section = settings
            .get_mut("postgresql")
            .and_then(Value::as_object_mut);
        if let Some(value) = section.and_then(|it| it.shift_remove(name)) {
            names.push(format!("postgresql.{name}"));
            taken["postgresql"][name] = value;
        }
    }
    (names, taken)
}

/// The server of a restored copy. It is promoted, and runs no background workers.
pub(super) struct IsolatedServer<'a> {
    pub(super) socket_directory: &'a Path,
}

impl IsolatedServer<'_> {
    /// Disables the subscriptions and the jobs of pg_cron. Returns a command of `psql` that enables each of them again.
    ///
    /// A subscription would consume the changes that its publisher keeps for production. It also loses its slot, because
    /// `DROP SUBSCRIPTION` would drop that on the publisher.
    pub(super) async fn disable_workers(&self) -> Result<Vec<String>, Failure> {
        const SUBSCRIPTIONS: &str = "FROM pg_subscription JOIN pg_database d ON d.oid = subdbid \
                                     WHERE datname = current_database() AND subslotname IS NOT NULL";
        let mut commands = Vec::new();
        let server = self.session("postgres").await?;
        let subscribers = "SELECT datname FROM pg_subscription JOIN pg_database d ON d.oid = subdbid WHERE datallowconn";
        let subscribers = column(&server, subscribers).await?;
        for database in column(
            &server,
            "SELECT datname FROM pg_database WHERE datallowconn",
        )
        .await?
        {
            // A database that refuses this session, for example because its locale is missing, must not prevent the restore.
            let session = match self.session(&database).await {
                Err(_) if !subscribers.contains(&database) => continue,
                session => session?,
            };
            let for_each =
                |text| format!("SELECT format('{text}', subname, subslotname) {SUBSCRIPTIONS}");
            let enable =
                "ALTER SUBSCRIPTION %I SET (slot_name = %L); ALTER SUBSCRIPTION %1$I ENABLE";
            let disable =
                "ALTER SUBSCRIPTION %I DISABLE; ALTER SUBSCRIPTION %1$I SET (slot_name = NONE)";
            let mut enabling = column(&session, &for_each(enable)).await?;
            for statement in column(&session, &for_each(disable)).await? {
                column(&session, &statement).await?;
            }
            let cron = "SELECT 1 FROM pg_extension WHERE extname = 'pg_cron'";
            if !column(&session, cron).await?.is_empty() {
                let disable = "UPDATE cron.job SET active = false WHERE active RETURNING jobid";
                let jobs = column(&session, disable).await?.join(", ");
                enabling.extend(
                    (!jobs.is_empty()).then(|| {
                        format!("UPDATE cron.job SET active = true WHERE jobid IN ({jobs})")
                    }),
                );
            }
            let command = |sql: &String| {
                shell_words::join(["psql", "-U", "postgres", "-d", &database, "-c", sql])
            };
            commands.extend(enabling.iter().map(command));
        }
        Ok(commands)
    }

    /// Overrides the parameters of an archive that the server's own files set. Returns their names.
    pub(super) async fn override_archive(&self, data: &Path) -> Result<Vec<String>, Failure> {
        let query = "SELECT DISTINCT lower(name) FROM pg_file_settings \
                     WHERE setting <> '' AND sourcefile NOT LIKE '%/postgresql.auto.conf'";
        let mut names = column(&self.session("postgres").await?, query).await?;
        names.retain(|it| ARCHIVE_PARAMETERS.contains(&it.as_str()));
        // The agent's own `postgresql.conf` includes the first of these files, or else the second one under that name.
        let files = ["postgresql.base.conf", "postgresql.conf"].map(|it| data.join(it));
        if let Some(path) = files.iter().find(|it| it.exists()) {
            let lines = names.iter().map(|it| format!("\n{it} = ''\n")).join("");
            let append = || {
                let mut file = std::fs::File::options().append(true).open(path)?;
                file.write_all(lines.as_bytes())?;
                file.sync_all()
            };
            append().map_err(Failure::file("write", path))?;
        }
        Ok(names)
    }

    async fn session(&self, database: &str) -> Result<Connection, Failure> {
        let server = ConnUrl {
            host: self.socket_directory.display().to_string(),
            port: 5432,
            database: None,
        };
        let (user, database) = (Some("postgres".into()), Some(database.into()));
        let mut login = Login::new(user, None, database, &Default::default());
        // These take precedence over the settings of the role and of the database. A trigger may need a library that is not loaded.
        login.options = Some(
            "-c search_path=pg_catalog -c role=none -c default_transaction_read_only=off -c statement_timeout=0 \
             -c session_replication_role=replica"
                .into(),
        );
        (Connection::open(&server, &login).await).map_err(|it| failure(it.text.trim_end()))
    }
}

async fn column(session: &Connection, sql: &str) -> Result<Vec<String>, Failure> {
    (session.first_column(sql).await).map_err(|it| failure(&it.detail.unwrap_or(it.text)))
}

fn failure(reason: &str) -> Failure {
    Failure::refused(format!(
        "the restored copy was not started, because its subscriptions and jobs could not be disabled: {reason}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_keeps_only_what_acts_inside_it() {
        let hooks = json!({"postgresql": {
            "callbacks": {"on_start": "vip"}, "pre_promote": "fence", "create_replica_methods": ["pgbackrest"],
        }});
        let mut settings = hooks.as_object().cloned().unwrap();
        let others = json!({"ttl": 20, "standby_cluster": {"host": "a"}, "postgresql": {
            "recovery_conf": {"restore_command": "get"},
            "parameters": {"archive_library": "push", "archive_timeout": 60},
            "parameters_primary": {"archive_command": "push", "work_mem": "8MB"},
        }});
        patch(&mut settings, others.as_object().unwrap());
        detach(&mut settings);
        assert_eq!(take_hooks(&mut settings).1, hooks);
        assert_eq!(
            Value::from(settings),
            json!({"ttl": 20, "postgresql": {
                "parameters": {"archive_timeout": 60, "archive_mode": "on", "archive_command": NO_ARCHIVE},
                "parameters_primary": {"work_mem": "8MB"},
            }})
        );
    }
}
