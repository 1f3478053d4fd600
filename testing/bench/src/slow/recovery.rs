//! Makes each crash recovery of a server long, without a load on the machine.
//!
//! A recovery first reads the file of the replication origins, which is a named pipe here. One that is interrupted and begins again takes
//! the whole time again, as a real one would.

use std::fs::{self, File};
use std::io::Write;
use std::os::fd::AsFd;
use std::os::unix::fs::{FileTypeExt, OpenOptionsExt};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use nix::fcntl::OFlag;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use primacy_testkit::TestCluster;

/// The duration of a recovery: longer than `ttl`, and shorter than `primary_start_timeout`.
const RECOVERY_DELAY: Duration = Duration::from_secs(40);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The pipe, which is removed on drop.
pub(super) struct SlowRecovery {
    path: PathBuf,
    content: Vec<u8>,
    pid_file: PathBuf,
    /// The pipe, and since when a recovery reads it.
    reader: Option<(File, Instant)>,
}

impl SlowRecovery {
    pub(super) fn prepare(cluster: &TestCluster, member: usize) -> Result<Self> {
        let path = (cluster.agents[member].data_dir()).join("pg_logical/replorigin_checkpoint");
        let content = fs::read(&path)?;
        fs::remove_file(&path)?;
        ensure!(
            cluster
                .scratch()
                .command("mkfifo")
                .arg(&path)
                .status()?
                .success()
        );
        Ok(SlowRecovery {
            path,
            content,
            pid_file: cluster.agents[member].data_dir().join("postmaster.pid"),
            reader: None,
        })
    }

    /// Waits a moment, and lets a recovery continue if its time is over.
    pub(super) fn turn(&mut self) -> Result<()> {
        std::thread::sleep(POLL_INTERVAL);
        match self.reader.take() {
            None => self.reader = self.open().map(|it| (it, Instant::now())),
            Some((pipe, _)) if has_lost_reader(&pipe)? => {}
            Some((mut pipe, since)) if since.elapsed() >= RECOVERY_DELAY => {
                // The checkpoint at the end of the recovery would fail to sync a pipe.
                fs::remove_file(&self.path)?;
                pipe.write_all(&self.content)?;
            }
            // A real recovery ends at a request to shut down. This one does so at its first record.
            Some((mut pipe, _)) if self.is_stopping() => {
                pipe.write_all(&self.content)?;
                drop(pipe);
                std::thread::sleep(POLL_INTERVAL);
            }
            waiting => self.reader = waiting,
        }
        Ok(())
    }

    fn is_stopping(&self) -> bool {
        let text = fs::read_to_string(&self.pid_file).unwrap_or_default();
        text.lines().any(|it| it.trim() == "stopping")
    }

    fn is_pipe(&self) -> bool {
        (self.path.metadata()).is_ok_and(|it| it.file_type().is_fifo())
    }

    /// Opens the pipe, which succeeds only if it has a reader.
    fn open(&self) -> Option<File> {
        let mut options = File::options();
        options.write(true).custom_flags(OFlag::O_NONBLOCK.bits());
        self.is_pipe().then(|| options.open(&self.path).ok())?
    }
}

impl Drop for SlowRecovery {
    fn drop(&mut self) {
        let pipe = self.reader.take().map(|it| it.0).or_else(|| self.open());
        // PostgreSQL starts without the file too.
        if self.is_pipe() {
            let _ = fs::remove_file(&self.path);
        }
        let _ = pipe.map(|mut it| it.write_all(&self.content));
    }
}

fn has_lost_reader(pipe: &File) -> Result<bool> {
    let mut watched = [PollFd::new(pipe.as_fd(), PollFlags::empty())];
    Ok(poll(&mut watched, PollTimeout::ZERO)? > 0)
}
