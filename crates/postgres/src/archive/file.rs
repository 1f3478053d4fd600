//! Archives one file with the operator's commands, unless the archive already has it.

use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::path::Path;
use std::time::Duration;

use tokio::time::Instant;

use super::run_command;
use crate::{Error, OperationLimit, Server};

/// Maximum run time of one archive or restore command. A large segment may take minutes.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(600);

/// The administrator's commands.
pub(super) struct Commands {
    archive: String,
    restore: String,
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

    /// Archives one file, unless the archive has it. An archive command may overwrite what is there, so a different file of
    /// this name is an error.
    pub(super) async fn archive_file(
        &self,
        commands: &Commands,
        wal: &Path,
        file: &str,
        until: &OperationLimit,
    ) -> Result<(), Error> {
        if commands.archive.is_empty() {
            return Err(Error::Configuration("archive_command is empty".into()));
        }
        let data_dir = &self.settings().data_dir;
        let until = OperationLimit {
            deadline: until.deadline.min(Instant::now() + COMMAND_TIMEOUT),
            cancel: until.cancel.clone(),
        };
        if !commands.restore.is_empty() {
            let parent = wal.to_owned();
            let place = self
                .disk("creating a directory", until.deadline, move || {
                    let place = tempfile::Builder::new()
                        .prefix(".restored")
                        .tempdir_in(&parent);
                    place.map_err(Error::file("create a directory in", parent))
                })
                .await?;
            let restored =
                run_command(&commands.restore, file, data_dir, place.path(), &until).await;
            let (ours, theirs) = (wal.join(file), place.path().join(file));
            if restored.is_ok() {
                let compared = self
                    .disk(
                        "comparing WAL with the archive",
                        until.deadline,
                        move || {
                            let compared = compare(&ours, &theirs);
                            drop(place);
                            compared.map_err(Error::file("compare", ours))
                        },
                    )
                    .await?;
                match compared {
                    Comparison::Same => return Ok(()),
                    Comparison::Different => {
                        return Err(Error::NotPossible(format!(
                            "the archive already has a different file {file}: remove the wrong one of the two"
                        )));
                    }
                    // An interrupted archive command leaves such a file, and replaces it when it is run again.
                    Comparison::Incomplete => {}
                }
            }
        }
        run_command(&commands.archive, file, data_dir, wal, &until).await?;
        Ok(())
    }
}

enum Comparison {
    Same,
    Different,
    Incomplete,
}

/// Compares a WAL file with the archive's file of the same name.
fn compare(ours: &Path, theirs: &Path) -> io::Result<Comparison> {
    let (ours, theirs) = (File::open(ours)?, File::open(theirs)?);
    if theirs.metadata()?.len() < ours.metadata()?.len() {
        return Ok(Comparison::Incomplete);
    }
    let (mut ours, mut theirs) = (BufReader::new(ours), BufReader::new(theirs));
    loop {
        let (left, right) = (ours.fill_buf()?, theirs.fill_buf()?);
        let length = left.len().min(right.len());
        if left[..length] != right[..length] || length == 0 && left.len() != right.len() {
            return Ok(Comparison::Different);
        }
        if length == 0 {
            return Ok(Comparison::Same);
        }
        ours.consume(length);
        theirs.consume(length);
    }
}
