//! Performs the harmless parts of a failover for `check`, with the programs that a real one uses.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use primacy_model::ArchivedFile;
use rustix::fs::{Access, access};
use tokio::time::Instant;

use crate::config::replace_file::require_replaceable;
use crate::process::command::Run;
use crate::{CommandError, Conninfo, Error, LoginRole, MIN_MAJOR, OperationLimit, Server};

/// Levels of the data directory that are searched. People leave files there, whereas the millions below are PostgreSQL's own.
const SEARCH_DEPTH: usize = 2;
/// Directories whose content `pg_basebackup` omits. The first two may be mount points, with a `lost+found` that belongs to root.
const UNCOPIED: [&str; 8] = [
    "pg_wal",
    "pg_stat_tmp",
    "pg_replslot",
    "pg_dynshmem",
    "pg_notify",
    "pg_serial",
    "pg_snapshots",
    "pg_subtrans",
];

/// Maximum time to test the files of tables. A check must stay quick, so a very large catalog is tested in part.
const TABLES_TIMEOUT: std::time::Duration = std::time::Duration::from_millis(300);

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
            .logs_in_as(&settings.replication)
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

    /// Looks for a file at the path to which `archive_command` would copy it. Returns `None` if the command shows no such path.
    pub async fn find_archived(&self, file: &str, deadline: Instant) -> Option<ArchivedFile> {
        // With `always`, each member may have a complete archive of its own.
        let sql = "SELECT current_setting('archive_command') WHERE current_setting('archive_mode') = 'on'";
        let rows = self.query(sql, deadline).await.ok()?;
        let command = rows.first()?.get(0)?;
        // A process does it, because a network file system that hangs would block one of the agent's threads.
        let test = Run::new("sh")
            .args([
                "-c",
                r#"[ -e "$1" ] && exit 0; [ -d "${1%/*}" ] && exit 3; exit 4"#,
                "sh",
            ])
            .arg(
                self.settings()
                    .data_dir
                    .join(archive_path(command)?.replace("%f", file)),
            )
            .quiet();
        match test
            .output(&OperationLimit::deadline(deadline))
            .await
            .ok()?
            .status
            .code()?
        {
            0 => Some(ArchivedFile::Present),
            4 if ["cp ", "test ", "gzip "]
                .iter()
                .any(|it| command.starts_with(it))
                && !command.contains("mkdir") =>
            {
                Some(ArchivedFile::NoDirectory)
            }
            3 | 4 => Some(ArchivedFile::Absent),
            _ => None,
        }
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

    /// Returns a file that would stop a base backup of this server.
    pub async fn uncopiable_file(&self, deadline: Instant) -> Option<PathBuf> {
        let search = |data_dir: &Path| Ok(unreadable(data_dir, SEARCH_DEPTH));
        let found = self.in_data_dir("testing files", deadline, search);
        found.await.ok()?
    }

    /// Describes the files and directories that would stop the next start, change of settings, copy, or rewind.
    pub async fn unusable_files(&self, deadline: Instant) -> Result<Vec<String>, Error> {
        let rows = self.query(DIRECTORIES, deadline).await?;
        let config_file = self.settings().config_file();
        self.in_data_dir("testing files", deadline, move |data_dir| {
            let unreadable = unreadable(data_dir, SEARCH_DEPTH);
            let mut found = Vec::from_iter(unreadable.map(|it| {
                format!(
                    "cannot read {}, so pg_basebackup and pg_rewind would fail",
                    it.display()
                )
            }));
            found.extend(unusable_table(data_dir).map(|it| {
                format!(
                    "cannot open {} for writing, so queries and replay of that table would fail",
                    it.display()
                )
            }));
            if let Err(error) = require_replaceable(&config_file) {
                found.push(format!(
                    "could not follow another leader or change its synchronous standbys, because the agent cannot write {}: {error}",
                    config_file.display()
                ));
            }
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

/// Returns the last path with `%f` in a command, unless the shell computes it, or it is on another host.
fn archive_path(command: &str) -> Option<String> {
    let words = shell_words::split(command).ok()?;
    let word = words.iter().rfind(|it| it.contains("/%f"))?;
    let path = word.rsplit(['>', '=']).next()?.trim_end_matches([';', ')']);
    // The source of the copy can be written in this way too.
    (!word.contains(['$', '`', ':', '~']) && !path.ends_with("pg_wal/%f")).then(|| path.into())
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
                // No copy opens temporary files or their directories.
                _ if entry
                    .file_name()
                    .as_encoded_bytes()
                    .starts_with(b"pgsql_tmp") =>
                {
                    None
                }
                Err(rustix::io::Errno::ACCESS) => Some(path),
                _ if UNCOPIED.iter().any(|it| entry.file_name() == *it) => None,
                _ if kind.is_dir() && depth > 1 => unreadable(&path, depth - 1),
                _ => None,
            }
        })
}

/// Returns a file of a table or an index that PostgreSQL could not open, as after a repair by root.
fn unusable_table(data_dir: &Path) -> Option<PathBuf> {
    let began = Instant::now();
    let numbered = |directory: PathBuf| {
        let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
        entries
            .filter(|it| {
                it.file_name()
                    .as_encoded_bytes()
                    .first()
                    .is_some_and(u8::is_ascii_digit)
            })
            .map(|it| it.path())
    };
    (numbered(data_dir.join("base")).flat_map(numbered))
        .take_while(|_| began.elapsed() < TABLES_TIMEOUT)
        .find(|it| access(it, Access::READ_OK | Access::WRITE_OK) == Err(rustix::io::Errno::ACCESS))
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_a_plain_path_of_archive_command_is_tested() {
        for (command, expected) in [
            (
                "test ! -f /a/%f && cp %p /a/%f.new && mv /a/%f.new /a/%f",
                Some("/a/%f"),
            ),
            ("gzip <%p >'../a b/%f.gz'; sync", Some("../a b/%f.gz")),
            ("rsync %p backup:/a/%f", None),
            ("cp %p /a/$(hostname)/%f", None),
            ("wal-g wal-push /data/pg_wal/%f", None),
            ("pgbackrest archive-push %p", None),
        ] {
            assert_eq!(
                super::archive_path(command).as_deref(),
                expected,
                "{command}"
            );
        }
    }
}
