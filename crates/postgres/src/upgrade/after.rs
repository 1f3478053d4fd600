//! The leader's work after the new version has started.

use std::fs::File;
use std::io::Read;
use std::ops::Range;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::scratch::jobs;
use super::{UpgradeMarker, limited};
use crate::archive::run_restore_command;
use crate::process::command::Run;
use crate::sql::connection::literal;
use crate::{CommandError, Error, OperationLimit, Server};

/// Maximum time for the archiver to store a segment. After failures, PostgreSQL waits a minute before it tries again.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(70);
/// Time between two queries of the archiver's progress.
const ARCHIVE_INTERVAL: Duration = Duration::from_millis(200);
/// The place of the system identifier in a WAL file.
const SYSTEM_IDENTIFIER: Range<usize> = 24..32;
/// Maximum bytes that are read of a file in the archive. A history file has about 50 for each timeline.
const FETCHED_MAX: u64 = 1 << 20;
/// The first major version whose pg_upgrade keeps the statistics of columns.
const KEEPS_STATISTICS: u32 = 18;

impl Server {
    /// Runs `postgresql.after_upgrade` once, if it is set.
    pub async fn run_after_upgrade(
        &self,
        from: u32,
        to: u32,
        until: &OperationLimit,
    ) -> Result<(), Error> {
        let settings = self.settings();
        if let Some(command) = &settings.after_upgrade {
            let arguments = [from.to_string(), to.to_string(), settings.scope.clone()];
            Run::words(command)?.args(arguments).success(until).await?;
        }
        Ok(())
    }

    /// Collects the planner's statistics, rough ones first.
    pub async fn analyze_after_upgrade(&self, until: &OperationLimit) -> Result<(), Error> {
        let runs: &[&[&str]] =
            match self.binaries_version(until.deadline).await? >= KEEPS_STATISTICS {
                true => &[
                    &["--analyze-in-stages", "--missing-stats-only"],
                    &["--analyze-only"],
                ],
                false => &[&["--analyze-in-stages"]],
            };
        // Half of the cores are left to the clients, who have just returned.
        let jobs = format!("--jobs={}", jobs().div_ceil(2));
        for options in runs {
            let (run, _passwords) = self.client_program("vacuumdb", "--maintenance-db")?;
            run.args(["--all", &jobs])
                .args(*options)
                .success(until)
                .await?;
        }
        Ok(())
    }

    /// Confirms that the archive stores the new WAL, and that `restore_command` returns it, and no history file of another cluster. A
    /// standby would take such a file for a newer timeline, and refuse to start or to follow the next primary.
    pub async fn test_archive_after_upgrade(
        &self,
        restore_command: Option<&str>,
        until: &OperationLimit,
    ) -> Result<(), Error> {
        let connection = self.connect(until.deadline).await?;
        let value = async |sql: &str| {
            Ok::<_, Error>(
                connection
                    .value(sql, until.deadline)
                    .await?
                    .unwrap_or_default(),
            )
        };
        let configured = value("SHOW restore_command").await?;
        let command = Some(configured.as_str())
            .filter(|it| !it.is_empty())
            .or(restore_command);
        let command = command.filter(|command| !command.is_empty());
        if let Some(command) = command {
            let timeline = value("SELECT left(pg_walfile_name(pg_current_wal_lsn()), 8)").await?;
            let timeline = u32::from_str_radix(&timeline, 16).unwrap_or(1);
            // An archive that began on a later timeline, or was pruned, has only some of the old files.
            let read =
                self.upgrade_files("reading the marker of the upgrade", until, |layout, _| {
                    UpgradeMarker::read(layout)
                });
            let old = read
                .await?
                .and_then(|marker| marker.converted?.old_timeline);
            for timeline in 2..=old.map_or(0, |it| it.0).max(timeline + 1) {
                self.require_own_history(command, timeline, until).await?;
            }
        }
        if value("SHOW archive_mode").await? == "off" {
            return Ok(());
        }
        // A segment is ended only if none waits, so that repeated tests do not add to a backlog.
        let waiting =
            "SELECT min(name) FROM pg_ls_archive_statusdir() WHERE name ~ '^[0-9A-F]{24}.ready$'";
        let mut status = value(waiting).await?;
        if status.is_empty() {
            // A segment without a record is not switched.
            value("SELECT pg_create_restore_point('primacy upgrade')").await?;
            status = value("SELECT pg_walfile_name(pg_switch_wal()) || '.ready'").await?;
        }
        let waits = format!(
            "SELECT name FROM pg_ls_archive_statusdir() WHERE name = {}",
            literal(&status)
        );
        let deadline = Instant::now() + ARCHIVE_TIMEOUT;
        let wait = async {
            while !value(&waits).await?.is_empty() {
                if Instant::now() > deadline {
                    return Err(Error::NotPossible(format!(
                        "the WAL file {} is not archived; see the errors of archive_command in PostgreSQL's log",
                        status.trim_end_matches(".ready")
                    )));
                }
                sleep(ARCHIVE_INTERVAL).await;
            }
            Ok(())
        };
        limited("the test of the archive", until, wait).await?;
        let Some(command) = command else {
            return Ok(());
        };
        let identifier = value("SELECT system_identifier FROM pg_control_system()").await?;
        let segment = status.trim_end_matches(".ready");
        let header = self
            .fetch(command, segment, until)
            .await?
            .unwrap_or_default();
        let found = header
            .get(SYSTEM_IDENTIFIER)
            .and_then(|bytes| Some(i64::from_ne_bytes(bytes.try_into().ok()?)));
        match found.is_some_and(|it| it.to_string() == identifier) {
            true => Ok(()),
            false => Err(Error::NotPossible(format!(
                "restore_command does not return the WAL file {segment} that was just archived; \
                 let it read the new archive, and check both commands for ALTER SYSTEM"
            ))),
        }
    }

    /// Returns the beginning of a file in the archive.
    pub(crate) async fn fetch(
        &self,
        command: &str,
        file: &str,
        until: &OperationLimit,
    ) -> Result<Option<Vec<u8>>, Error> {
        let place = tempfile::tempdir()
            .map_err(Error::file("create a directory in", std::env::temp_dir()))?;
        match run_restore_command(
            command,
            file,
            &self.settings().data_dir,
            place.path(),
            until,
        )
        .await
        {
            Ok(()) => {}
            // PostgreSQL too takes a failure for a missing file.
            Err(CommandError::Failed { .. }) => return Ok(None),
            Err(error) => return Err(error.into()),
        }
        let file = file.to_owned();
        let read = move || {
            let mut bytes = Vec::new();
            let read = File::open(place.path().join(file))
                .and_then(|it| it.take(FETCHED_MAX).read_to_end(&mut bytes));
            Ok(read.ok().map(|_| bytes))
        };
        self.disk("reading a file of the archive", until.deadline, read)
            .await
    }

    async fn require_own_history(
        &self,
        command: &str,
        timeline: u32,
        until: &OperationLimit,
    ) -> Result<(), Error> {
        let file = format!("{timeline:08X}.history");
        let data_dir = self.settings().data_dir.clone();
        let fetched = self.fetch(command, &file, until).await?;
        let compare = move || match fetched.is_none()
            || fetched == std::fs::read(data_dir.join("pg_wal").join(&file)).ok()
        {
            true => Ok(()),
            false => Err(Error::NotPossible(format!(
                "restore_command returns the history file {file} of another cluster, probably of the one before the upgrade; \
                     give the new version an archive of its own"
            ))),
        };
        self.disk("reading a history file", until.deadline, compare)
            .await
    }

    /// Returns what the upgrade leaves to the operator.
    pub async fn work_after_upgrade(&self, deadline: Instant) -> Result<Vec<String>, Error> {
        let mut work =
            vec!["make a base backup, because older backups cannot replay the new WAL".to_owned()];
        let settings = self.settings();
        let major = self.binaries_version(deadline).await?;
        let selected = self.memory(|memory| memory.programs.clone());
        if let Some(directory) = selected
            .filter(|it| it.configured.is_some() && it.directory != it.configured)
            .and_then(|it| it.directory)
            && !settings.bin_dirs.contains_key(&major)
        {
            work.push(format!(
                "set postgresql.bin_dir to {} on each host",
                directory.display()
            ));
        }
        let outdated = "SELECT quote_ident(name), installed_version, default_version, \
            EXISTS (SELECT FROM pg_extension_update_paths(name) WHERE source = installed_version AND target = default_version AND path IS NOT NULL) \
            FROM pg_available_extensions WHERE installed_version <> default_version ORDER BY 1";
        for (database, rows) in self.query_databases(outdated, deadline).await? {
            work.extend(rows.iter().map(|row| {
                let [name, installed, available, has_path] =
                    [0, 1, 2, 3].map(|index| row.get(index).unwrap_or_default());
                match has_path {
                    "t" => format!("in {database}: ALTER EXTENSION {name} UPDATE"),
                    _ => format!(
                        "in {database}: the extension {name} has no update path from version {installed} to {available}, \
                         so follow its own upgrade instructions"
                    ),
                }
            }));
        }
        Ok(work)
    }
}
