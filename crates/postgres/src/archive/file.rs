//! Archives one file with the operator's commands.
//!
//! Only the success of `archive_command` proves that a file is archived. A command with two destinations may write to one and then fail,
//! and `restore_command` reads from either.

use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::path::Path;
use std::time::Duration;

use tokio::time::Instant;

use super::{for_one_file, run_command, run_restore_command};
use crate::backup::Repository;
use crate::{CommandError, Error, OperationLimit, Server};

/// Maximum run time of one archive or restore command. A large segment may take minutes.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(600);

/// The administrator's commands.
pub(super) struct Commands {
    archive: String,
    restore: String,
}

impl Commands {
    /// Returns whether the command may fail only because the archive already has a file. pgBackRest never does.
    pub(super) fn may_refuse_duplicates(&self) -> bool {
        !Repository::new("", &self.archive).is_archive
    }

    pub(super) fn can_archive(&self) -> bool {
        !self.archive.is_empty()
    }

    pub(super) fn can_restore(&self) -> bool {
        !self.restore.is_empty()
    }
}

/// The result of `archive_command`, unless it has certainly failed.
pub(super) enum Push {
    Accepted,
    /// It has failed, but `restore_command` returns the same file. That is harmless if the archive accepts other files.
    MaybeDuplicate(Error),
}

impl Server {
    pub(super) async fn archive_commands(&self, deadline: Instant) -> Commands {
        let value = async |name| {
            let value = self.value_after_start(name, deadline).await;
            value.unwrap_or_default()
        };
        let configured = value("restore_command").await;
        Commands {
            archive: value("archive_command").await,
            restore: self.restore_command(&configured),
        }
    }

    /// Archives one file. An archive command may overwrite what is there, so a different file of
    /// this name is an error.
    pub(super) async fn archive_file(
        &self,
        commands: &Commands,
        wal: &Path,
        file: &str,
        until: &OperationLimit,
    ) -> Result<Push, Error> {
        if !commands.can_archive() {
            return Err(Error::Configuration("archive_command is empty".into()));
        }
        let data_dir = &self.settings().data_dir;
        let until = OperationLimit {
            deadline: until.deadline.min(Instant::now() + COMMAND_TIMEOUT),
            cancel: until.cancel.clone(),
        };
        let found = self.look_up(commands, wal, file, wal, &until).await?;
        // An interrupted archive command leaves an incomplete file, and may replace it when it is run again.
        if found == Archived::Different {
            return Err(Error::NotPossible(format!(
                "the archive already has a different file {file}: remove the wrong one of the two"
            )));
        }
        let command = for_one_file(&commands.archive);
        match run_command(&command, file, data_dir, wal, &until).await {
            Ok(()) => Ok(Push::Accepted),
            Err(error @ CommandError::Failed { .. })
                if found == Archived::Same && commands.may_refuse_duplicates() =>
            {
                Ok(Push::MaybeDuplicate(error.into()))
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Compares a file in `wal` with the archive's, which is fetched to a directory in `scratch`.
    pub(super) async fn look_up(
        &self,
        commands: &Commands,
        wal: &Path,
        file: &str,
        scratch: &Path,
        until: &OperationLimit,
    ) -> Result<Archived, Error> {
        if commands.restore.is_empty() {
            return Ok(Archived::Unknown);
        }
        let ours = wal.join(file);
        let compared = self.examine_archived(commands, file, scratch, until, move |theirs| {
            compare(&ours, theirs)
        });
        Ok(compared.await?.unwrap_or(Archived::NotReturned))
    }

    /// Runs `restore_command`, and lets `read` examine the file. Returns `None` if the command fails.
    pub(super) async fn examine_archived<T: Send + 'static>(
        &self,
        commands: &Commands,
        file: &str,
        scratch: &Path,
        until: &OperationLimit,
        read: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> Result<Option<T>, Error> {
        let parent = scratch.to_owned();
        let place = self
            .disk("creating a directory", until.deadline, move || {
                let place = tempfile::Builder::new()
                    .prefix(".restored")
                    .tempdir_in(&parent);
                place.map_err(Error::file("create a directory in", parent))
            })
            .await?;
        let data_dir = &self.settings().data_dir;
        let restored =
            run_restore_command(&commands.restore, file, data_dir, place.path(), until).await;
        if restored.is_err() {
            return Ok(None);
        }
        let theirs = place.path().join(file);
        self.disk("reading WAL of the archive", until.deadline, move || {
            let result = read(&theirs);
            drop(place);
            result.map(Some).map_err(Error::file("examine", theirs))
        })
        .await
    }
}

/// What the archive has under the name of a local file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Archived {
    Same,
    Different,
    Incomplete,
    /// `restore_command` fails: the file is missing, or the archive is unavailable.
    NotReturned,
    /// There is no `restore_command`.
    Unknown,
}

/// Compares a WAL file with the archive's file of the same name.
fn compare(ours: &Path, theirs: &Path) -> io::Result<Archived> {
    let (ours, theirs) = (File::open(ours)?, File::open(theirs)?);
    if theirs.metadata()?.len() < ours.metadata()?.len() {
        return Ok(Archived::Incomplete);
    }
    let (mut ours, mut theirs) = (BufReader::new(ours), BufReader::new(theirs));
    loop {
        let (left, right) = (ours.fill_buf()?, theirs.fill_buf()?);
        let length = left.len().min(right.len());
        if left[..length] != right[..length] || length == 0 && left.len() != right.len() {
            return Ok(Archived::Different);
        }
        if length == 0 {
            return Ok(Archived::Same);
        }
        ours.consume(length);
        theirs.consume(length);
    }
}
