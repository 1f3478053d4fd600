//! Performs the harmless parts of a failover for `check`, with the programs that a real one uses.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{Access, access};
use tokio::time::Instant;

use crate::command::Run;
use crate::{CommandError, Conninfo, Error, LoginRole, MIN_MAJOR, OperationLimit, Server};

/// Levels of the data directory that are searched. People leave files there, whereas the millions below are PostgreSQL's own.
const SEARCH_DEPTH: usize = 2;

/// Selects each directory in which a start creates a file. PostgreSQL creates the last level of `log_directory` itself.
const DIRECTORIES: &str = "SELECT 'unix_socket_directories', btrim(d, ' \"') \
    FROM unnest(string_to_array(current_setting('unix_socket_directories'), ',')) d WHERE d !~ '^ *\"?@' \
    UNION ALL SELECT 'log_directory', current_setting('log_directory') WHERE current_setting('logging_collector')::bool";

/// Returns whether this is the name of a WAL segment or of a history file. Only such a name may become a part of a command.
pub fn is_archived_name(name: &str) -> bool {
    let (digits, length) = name
        .strip_suffix(".history")
        .map_or((name, 24), |it| (it, 8));
    digits.len() == length && digits.bytes().all(|it| it.is_ascii_hexdigit())
}

impl Server {
    /// Connects to another server as the WAL receiver would: with libpq, which checks more of the TLS settings than the agent's client.
    pub async fn following_error(&self, other: &Conninfo, deadline: Instant) -> Option<String> {
        let settings = self.settings();
        let major = self.memory(|memory| memory.major).unwrap_or(MIN_MAJOR);
        // With the member's name, the session would look like its synchronous standby.
        let target = other
            .primary_conninfo(&settings, major)
            .with("application_name", "Patroni check");
        let own_client = self.login_error_at(other, LoginRole::Replication, deadline);
        // Other users of the host can read a command line.
        if target.get("sslpassword").is_some() {
            return own_client.await;
        }
        let mut psql = Run::new(settings.binary("psql"))
            .args(["--no-psqlrc", "--no-password", "--command=IDENTIFY_SYSTEM"])
            .arg(format!(
                "--dbname={target} replication=true connect_timeout=3"
            ))
            .current_dir(&settings.data_dir)
            .c_locale()
            .quiet();
        if let Some(password) = &settings.replication.password {
            psql = psql.env("PGPASSWORD", password.expose());
        }
        match psql.output(&OperationLimit::deadline(deadline)).await {
            Ok(output) if output.status.success() => None,
            // A standby that streams needs no second walsender. Each translation names the parameter.
            Ok(output)
                if output.stderr.contains("max_wal_senders")
                    || output.stderr.contains("too many") =>
            {
                None
            }
            Ok(output) => Some(
                output
                    .stderr
                    .lines()
                    .next()?
                    .trim_start_matches("psql: error: ")
                    .to_owned(),
            ),
            Err(_) => own_client.await,
        }
    }

    /// Returns the last file that this primary has archived.
    pub async fn last_archived(&self, deadline: Instant) -> Option<String> {
        let sql = "SELECT regexp_replace(last_archived_wal, '[.].*[.]backup$', '') FROM pg_stat_archiver WHERE NOT pg_is_in_recovery()";
        let rows = self.query(sql, deadline).await.ok()?;
        rows.first()?
            .get(0)
            .filter(|it| is_archived_name(it))
            .map(str::to_owned)
    }

    /// Returns whether `restore_command` delivers this file, or `None` if there is no such command.
    pub async fn can_fetch(&self, file: &str, deadline: Instant) -> Result<Option<bool>, Error> {
        let rows = self.query("SHOW restore_command", deadline).await?;
        let command =
            self.restore_command(rows.first().and_then(|it| it.get(0)).unwrap_or_default());
        if command.is_empty() || !is_archived_name(file) {
            return Ok(None);
        }
        let fetched = self
            .fetch(&command, file, &OperationLimit::deadline(deadline))
            .await?;
        Ok(Some(fetched.is_some_and(|it| !it.is_empty())))
    }

    /// Runs one of PostgreSQL's programs, and returns why that fails.
    pub async fn program_error(&self, name: &str, deadline: Instant) -> Option<String> {
        let run = Run::new(self.settings().binary(name))
            .arg("--version")
            .quiet();
        match run
            .success(&OperationLimit::deadline(deadline))
            .await
            .err()?
        {
            CommandError::Deadline { .. } => None,
            error => Some(primacy_model::chain(&error)),
        }
    }

    /// Describes the files and directories that would stop the next start, copy, or rewind.
    pub async fn unusable_files(&self, deadline: Instant) -> Result<Vec<String>, Error> {
        let rows = self.query(DIRECTORIES, deadline).await?;
        self.in_data_dir("testing files", deadline, move |data_dir| {
            let unreadable = unreadable(data_dir, SEARCH_DEPTH);
            let mut found = Vec::from_iter(unreadable.map(|it| {
                format!(
                    "cannot read {}, so pg_basebackup and pg_rewind would fail",
                    it.display()
                )
            }));
            // The trial start has a directory of its own.
            if data_dir.metadata().is_ok_and(|it| it.mode() & 0o027 != 0) {
                found.push(format!(
                    "would not start again: {} needs the mode 0700 or 0750",
                    data_dir.display()
                ));
            }
            for (setting, name) in rows.iter().filter_map(|it| it.get(0).zip(it.get(1))) {
                let mut directory = data_dir.join(name);
                if setting == "log_directory" && !directory.exists() {
                    directory.pop();
                }
                if let Err(error) = access(&directory, Access::WRITE_OK | Access::EXEC_OK) {
                    found.push(format!(
                        "cannot write to {} of {setting}, and would not start again: {error}",
                        directory.display()
                    ));
                }
            }
            Ok(found)
        })
        .await
    }
}

/// Returns the first file that this user may not read. A copy follows no links there.
fn unreadable(directory: &Path, depth: usize) -> Option<PathBuf> {
    std::fs::read_dir(directory)
        .ok()?
        .flatten()
        .find_map(|entry| {
            let (path, kind) = (
                entry.path(),
                entry
                    .file_type()
                    .ok()
                    .filter(|it| it.is_dir() || it.is_file())?,
            );
            match access(&path, Access::READ_OK) {
                Err(rustix::io::Errno::ACCESS) => Some(path),
                _ if kind.is_dir() && depth > 1 => unreadable(&path, depth - 1),
                _ => None,
            }
        })
}
