//! Gets the WAL into the archive that PostgreSQL alone would lose in a change of the primary.
//!
//! A new primary has PostgreSQL archive the WAL of its predecessors (`inherit`, `queue`). A former primary keeps its own waiting files
//! (`keep`, `moving`), and runs the operator's commands for them (`backlog`). So either member suffices, and both must tolerate duplicates.

mod backlog;
mod disposition;
mod file;
mod gap;
mod inherit;
mod keep;
mod moving;
mod queue;
mod status;
mod timelines;

pub use gap::ArchiveGap;
pub(crate) use keep::free;
pub(crate) use timelines::newest_history;

use std::path::Path;
use std::time::Duration;

use itertools::Itertools;
use tokio::time::Instant;

use crate::backup::Repository;
use crate::process::command::{Output, Run};
use crate::wal::foreign_timeline::history_file;
use crate::{CommandError, Conninfo, Error, OperationLimit, Server};

/// Maximum time to read files and settings.
const CHECK_TIMEOUT: Duration = Duration::from_secs(30);
/// Label of pg_controldata.
const CHECKPOINT_SEGMENT: &str = "Latest checkpoint's REDO WAL file";

impl Server {
    /// Returns the `restore_command` of PostgreSQL's configuration, or else of the agent's.
    pub(crate) fn restore_command(&self, configured: &str) -> String {
        match configured {
            "" => {
                let settings = self.settings();
                let command = settings.recovery_conf.get("restore_command");
                command.cloned().unwrap_or_default()
            }
            _ => configured.to_owned(),
        }
    }

    /// Archives the segment with the shutdown checkpoint, if archiving is on. PostgreSQL does not archive it, because it is not full. A
    /// standby cluster that reads only the archive would never get the end of the WAL.
    pub async fn archive_shutdown_checkpoint(&self, until: &OperationLimit) -> Result<(), Error> {
        let Some(command) = self.archive_command(until.deadline).await else {
            return Ok(());
        };
        let control = self.control_file(until.deadline).await?;
        let segment = control.fields.get(CHECKPOINT_SEGMENT);
        let segment = segment.ok_or_else(|| Error::BadFile {
            path: self.settings().data_dir.join("global/pg_control"),
            problem: "it does not name the segment of the last checkpoint".into(),
        })?;
        let data_dir = &self.settings().data_dir;
        let command = for_one_file(&command);
        run_command(&command, segment, data_dir, Path::new("pg_wal"), until).await?;
        Ok(())
    }

    /// Adds the history file of a standby cluster's upstream to the repository of pgBackRest, if there is one. A restore then knows where
    /// the cluster has left the archived timeline.
    pub async fn archive_remote_history(
        &self,
        remote: &Conninfo,
        until: &OperationLimit,
    ) -> Result<(), Error> {
        let command = self.archive_command(until.deadline).await;
        let Some(command) = command.filter(|it| Repository::new("", it).is_archive) else {
            return Ok(());
        };
        let (timeline, text) = self.remote_history(remote, until.deadline).await?;
        let file = history_file(timeline);
        let name = file.clone();
        let written = self.disk("copying a history file", until.deadline, move || {
            let place = tempfile::tempdir().map_err(Error::file("write", std::env::temp_dir()))?;
            let path = place.path().join(name);
            std::fs::write(&path, text).map_err(Error::file("write", &path))?;
            Ok(place)
        });
        let (place, data_dir) = (written.await?, &self.settings().data_dir);
        run_command(
            &for_one_file(&command),
            &file,
            data_dir,
            place.path(),
            until,
        )
        .await?;
        Ok(())
    }

    pub(crate) async fn segment_size(&self, deadline: Instant) -> Result<u64, Error> {
        let sizes = self.control_file(deadline).await?.redo_and_segment_size();
        sizes.map(|(_, size)| size).ok_or_else(|| Error::BadFile {
            path: self.settings().data_dir.join("global/pg_control"),
            problem: "it does not have the size of a WAL segment".into(),
        })
    }

    /// Returns `archive_command` if it is set and archiving is on.
    async fn archive_command(&self, deadline: Instant) -> Option<String> {
        let value = async |name| self.value_after_start(name, deadline).await.ok();
        let mode = value("archive_mode").await?;
        let command = value("archive_command").await?;
        (matches!(mode.as_str(), "on" | "always") && !command.is_empty()).then_some(command)
    }
}

/// Returns an archive or restore command that transfers only the file which it is given.
///
/// With `archive-async`, pgBackRest archives only the files that wait in the `pg_wal` of the data directory. It also fetches further files
/// in the background, with a lock that stops the server's archiving. The variable overrides `pgbackrest.conf`, also within a script.
/// Options would override the variable, or be invalid with it. WAL-G fetches further files too, unless its concurrency is 1.
fn for_one_file(command: &str) -> String {
    let is_pgbackrest = Repository::new("", command).is_archive;
    let is_async = |word: &str| {
        ["--archive-async", "--archive-async=y"].contains(&word)
            || word.starts_with("--spool-path=/")
    };
    let words = command.split(' ');
    let rest = words
        .filter(|it| !(is_pgbackrest && is_async(it)))
        .join(" ");
    format!("export PGBACKREST_ARCHIVE_ASYNC=n WALG_DOWNLOAD_CONCURRENCY=1; {rest}")
}

/// pgBackRest's exit status for an invalid option.
const INVALID_OPTION: i32 = 31;

/// Fetches one file from the archive into the directory `wal`.
pub(crate) async fn run_restore_command(
    command: &str,
    file: &str,
    data_dir: &Path,
    wal: &Path,
    until: &OperationLimit,
) -> Result<(), CommandError> {
    let mut output = output_of(&for_one_file(command), file, data_dir, wal, until).await?;
    // A script may pass `--spool-path`, which needs `archive-async`.
    if output.status.code() == Some(INVALID_OPTION) {
        output = output_of(command, file, data_dir, wal, until).await?;
    }
    output.success("sh").map(drop)
}

/// The shell's exit statuses for a command that is not executable or not found.
const NOT_FOUND: [i32; 2] = [126, 127];

/// Runs an archive or restore command as PostgreSQL does: in the data directory, with a relative path. If the command is not found there,
/// runs it as Patroni does: in the agent's working directory, with an absolute path. `wal` is the directory of the segment.
async fn run_command(
    command: &str,
    segment: &str,
    data_dir: &Path,
    wal: &Path,
    until: &OperationLimit,
) -> Result<(), CommandError> {
    let output = output_of(command, segment, data_dir, wal, until).await?;
    output.success("sh").map(drop)
}

async fn output_of(
    command: &str,
    segment: &str,
    data_dir: &Path,
    wal: &Path,
    until: &OperationLimit,
) -> Result<Output, CommandError> {
    let output = shell(command, segment, wal)
        .current_dir(data_dir)
        .output(until)
        .await?;
    let code = output.status.code();
    match code.filter(|code| NOT_FOUND.contains(code)) {
        Some(_) => {
            let data_dir = std::path::absolute(data_dir);
            let data_dir = data_dir.map_err(|source| CommandError::Spawn {
                program: "sh".into(),
                source,
            })?;
            let run = shell(command, segment, &data_dir.join(wal));
            run.output(until).await
        }
        None => Ok(output),
    }
}

/// A command for a shell, with its placeholders filled in.
pub(crate) fn shell(command: &str, segment: &str, wal: &Path) -> Run<'static> {
    let mut text = String::with_capacity(command.len());
    let mut chars = command.chars().peekable();
    while let Some(char) = chars.next() {
        let placeholder = if char == '%' {
            chars.next_if(|next| "pfr%".contains(*next))
        } else {
            None
        };
        match placeholder {
            Some('p') => text.push_str(&wal.join(segment).display().to_string()),
            Some('f') => text.push_str(segment),
            // The oldest segment that must be kept: this one.
            Some('r') => text.push_str(segment),
            Some(other) => text.push(other),
            None => text.push(char),
        }
    }
    Run::new("sh").args(["-c", &text])
}

fn describe(error: &Error) -> String {
    match std::error::Error::source(error) {
        Some(source) => format!("{error}: {source}"),
        None => error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn soon() -> OperationLimit {
        OperationLimit::deadline(Instant::now() + std::time::Duration::from_secs(30))
    }

    #[test]
    fn only_pgbackrest_loses_its_asynchronous_options() {
        for (command, expected) in [
            (
                "pgbackrest --stanza=a --archive-async --spool-path=/s archive-push %p",
                "pgbackrest --stanza=a archive-push %p",
            ),
            (
                "push --archive-async 'a  b' %p",
                "push --archive-async 'a  b' %p",
            ),
        ] {
            assert_eq!(for_one_file(command).split_once("; ").unwrap().1, expected);
        }
    }

    #[tokio::test]
    async fn a_fetch_is_synchronous_unless_the_command_refuses_that() {
        let place = tempfile::tempdir().unwrap();
        let place = place.path();
        for (guard, expected) in [("true", "n\n"), ("test -z $PGBACKREST_ARCHIVE_ASYNC", "\n")] {
            let command = format!("{guard} || exit 31; echo $PGBACKREST_ARCHIVE_ASYNC > %p");
            run_restore_command(&command, "0A", place, place, &soon())
                .await
                .unwrap();
            assert_eq!(std::fs::read_to_string(place.join("0A")).unwrap(), expected);
        }
    }

    #[tokio::test]
    async fn placeholders_are_filled_in() {
        let output = shell("echo %f '%p' %% %x", "0A", Path::new("pg_wal"))
            .success(&soon())
            .await
            .unwrap();
        assert_eq!(output.stdout, "0A pg_wal/0A % %x\n");
    }

    #[tokio::test]
    async fn a_relative_command_is_found_from_the_data_directory_else_from_the_agents() {
        let place = tempfile::tempdir().unwrap();
        let working_directory = std::env::current_dir().unwrap();
        let depth = working_directory.components().count();
        // Deep enough that a relative path from the working directory to the root does not work from here.
        let data_dir = place.path().join("d/".repeat(depth)).join("data");
        std::fs::create_dir_all(&data_dir).unwrap();
        let calls = place.path().join("calls");
        let script = |path: &Path| {
            let text = format!("#!/bin/sh\necho \"$PWD $1\" >> {}\n", calls.display());
            std::fs::write(path, text).unwrap();
            std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o755)).unwrap();
        };
        script(&place.path().join("archive"));
        script(&data_dir.join("archive"));
        let run = async |command: &str| {
            let result = run_command(command, "0A", &data_dir, Path::new("pg_wal"), &soon()).await;
            let calls = std::fs::read_to_string(&calls).unwrap_or_default();
            (result, calls.lines().last().unwrap_or_default().to_owned())
        };

        let (result, calls) = run("./archive %p").await;
        result.unwrap();
        assert_eq!(calls, format!("{} pg_wal/0A", data_dir.display()));

        let to_root = "../".repeat(depth - 1);
        let from_here = format!("{to_root}{}/archive", place.path().display());
        let (result, calls) = run(&format!("{} %p", from_here.replace("//", "/"))).await;
        result.unwrap();
        let wal = data_dir.join("pg_wal/0A");
        assert_eq!(
            calls,
            format!("{} {}", working_directory.display(), wal.display())
        );

        let (result, _) = run("./nowhere %p").await;
        let error = result.unwrap_err().to_string();
        assert!(error.contains("exit status: 127"), "{error}");
        // A command that was found and failed is not run again.
        let (result, calls) = run("./archive once; exit 1").await;
        result.unwrap_err();
        assert_eq!(calls, format!("{} once", data_dir.display()));
    }
}
