//! Finds the lock files that a killed postmaster has left.
//!
//! PostgreSQL does not start while the PID in `postmaster.pid`, or in the lock file of a socket, exists. That PID may belong to a zombie, or
//! to another process by now. PostgreSQL ignores the one PID in the environment variable `PG_GRANDPARENT_PID`.
//!
//! After a power loss, a lock file may be empty or contain zeros. PostgreSQL never starts with such a file.

use std::path::Path;
use std::time::Duration;

use tokio::time::Instant;

use crate::process::postmaster::{identify, parse_pid_file};
use crate::{Error, Server, read_lossy};

/// Minimum age of a damaged lock file. A starting postmaster creates the file empty, and fills it at once.
const DAMAGED_MIN_AGE: Duration = Duration::from_secs(5);

impl Server {
    /// Returns the PID that a postmaster must ignore to start on this port. The configuration files must be written already.
    pub(crate) async fn stale_pid(
        &self,
        port: u16,
        deadline: Instant,
    ) -> Result<Option<i32>, Error> {
        // The start itself reports files that PostgreSQL cannot read.
        let directories = self.value_after_start("unix_socket_directories", deadline);
        let directories = directories.await.unwrap_or_default();
        let data_dir = self.settings().data_dir.clone();
        self.disk("reading lock files", deadline, move || {
            // Crash recovery, pg_rewind, and a failed start remove only `postmaster.pid`.
            let locks = directories.split(',').map(|directory| {
                let directory = data_dir.join(directory.trim().trim_matches('"'));
                directory.join(format!(".s.PGSQL.{port}.lock"))
            });
            locks.clone().for_each(|lock| remove_if_damaged(&lock));
            let mut stale = locks.filter_map(|lock| in_socket_lock(&lock, &data_dir));
            Ok(in_pid_file(&data_dir).or_else(|| stale.next()))
        })
        .await
    }
}

/// Returns the PID in `postmaster.pid` if it no longer belongs to a postmaster of this directory.
pub(crate) fn in_pid_file(data_dir: &Path) -> Option<i32> {
    stale(&read_lossy(data_dir.join("postmaster.pid")).ok()?, data_dir)
}

/// Like [`in_pid_file`], for the lock file of a socket, which has the same format. The lock of another data directory is never stale: its
/// server may run.
fn in_socket_lock(lock: &Path, data_dir: &Path) -> Option<i32> {
    let text = read_lossy(lock).ok()?;
    let owner = Path::new(text.lines().nth(1)?).canonicalize().ok()?;
    (owner == data_dir.canonicalize().ok()?).then(|| stale(&text, data_dir))?
}

fn stale(text: &str, data_dir: &Path) -> Option<i32> {
    let file = parse_pid_file(text)?;
    matches!(identify(&file, data_dir), Ok(None)).then_some(file.pid)
}

/// Removes a lock file that names no process. The start reports a file that cannot be removed.
pub(crate) fn remove_if_damaged(lock: &Path) {
    let is_damaged = read_lossy(lock).is_ok_and(|text| parse_pid_file(&text).is_none());
    let modified = std::fs::metadata(lock).and_then(|file| file.modified());
    // After a reboot, the clock may be behind the file.
    let age = modified.map(|at| at.elapsed().unwrap_or_else(|ahead| ahead.duration()));
    if is_damaged
        && age.is_ok_and(|age| age >= DAMAGED_MIN_AGE)
        && std::fs::remove_file(lock).is_ok()
    {
        tracing::warn!(
            "removed the lock file {}, which named no process",
            lock.display()
        );
    }
}
