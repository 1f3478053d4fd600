//! This host, for the commands that work on its files: its users and its member.

mod account;
mod directory;
mod member;

use std::fs::{File, TryLockError};
use std::path::Path;
use std::time::Duration;

pub(crate) use account::Account;
pub(crate) use member::{LocalMember, cached_settings, value};

use crate::Failure;
use crate::error::refuse;

/// Maximum time for a step of an agent that does not depend on the size of the data. It covers an election and a lease.
pub(crate) const AGENT_TIMEOUT: Duration = Duration::from_secs(90);

/// Admits one command for a directory, until the result is dropped or the process ends.
pub(crate) fn lock(directory: &Path) -> Result<File, Failure> {
    let file = File::open(directory).map_err(Failure::file("open", directory))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => refuse!(
            "another primacy command is working in {}. Wait for it, or end it",
            directory.display()
        ),
        Err(error) => Err(Failure::file("lock", directory)(error)),
    }
}

/// Runs the operator's command. Its exit status becomes that of this process.
pub(crate) async fn run_command(
    words: &[String],
    variables: &[(&str, String)],
) -> Result<(), Failure> {
    let [program, arguments @ ..] = words else {
        return Ok(());
    };
    let mut command = tokio::process::Command::new(program);
    command
        .args(arguments)
        .envs(variables.iter().cloned())
        .env("HOME", Account::current()?.home())
        .kill_on_drop(true);
    if !variables.is_empty() {
        // These would lead a client to another server.
        command
            .env_remove("PGHOSTADDR")
            .env_remove("PGSERVICE")
            .env_remove("PGCLUSTER");
    }
    if std::env::current_dir()
        .and_then(|it| it.join(".").metadata())
        .is_err()
    {
        command.current_dir("/");
    }
    match command
        .status()
        .await
        .map_err(Failure::file("run", Path::new(program)))?
        .code()
    {
        Some(0) => Ok(()),
        code => Err(Failure::Reported(code.unwrap_or(1) as u8)),
    }
}

pub(crate) fn bytes_in(directory: &Path) -> u64 {
    let files = walkdir::WalkDir::new(directory).into_iter().flatten();
    files
        .filter_map(|it| it.metadata().ok())
        .map(|it| it.len())
        .sum()
}

/// Returns the size of the files in a directory, as a text.
pub(crate) fn size_of(directory: &Path) -> String {
    primacy_model::readable_size(bytes_in(directory))
}
