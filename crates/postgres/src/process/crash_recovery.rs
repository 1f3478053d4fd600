//! Completes crash recovery in single-user mode, so that no client connects to a former primary.

use std::path::Path;

use crate::config::files;
use crate::data::flush;
use crate::process::command::Run;
use crate::process::stale_lock;
use crate::{CommandError, Error, OperationLimit, RaisedParameter, Server, read_lossy};

impl Server {
    /// Removes the signal files and runs crash recovery in single-user mode, which ends with a clean shutdown. Keeps all WAL: pg_rewind
    /// needs it back to the last checkpoint before the divergence. Like a start, it falls back to the settings of the last start.
    pub async fn crash_recovery(&self, until: OperationLimit) -> Result<(), Error> {
        self.refuse_root()?;
        if self.process(until.deadline).await?.is_alive() {
            return Err(Error::NotPossible(
                "PostgreSQL is running; there is nothing to recover".into(),
            ));
        }
        self.kill_leftovers(until.deadline).await?;
        let error = match self.run_single_user(&[], &until).await {
            Err(error @ Error::Command(CommandError::Failed { .. })) => error,
            result => return result,
        };
        let older = self.changed_since_last_start(until.deadline).await;
        if older.is_empty() {
            return Err(error);
        }
        tracing::warn!(
            "crash recovery failed, and is repeated with the settings of the last start: {error}"
        );
        self.run_single_user(&older, &until).await
    }

    /// Runs the single-user backend. These parameters have older values than configured.
    async fn run_single_user(
        &self,
        older: &[RaisedParameter],
        until: &OperationLimit,
    ) -> Result<(), Error> {
        let settings = self.settings();
        let major = self.binaries_version(until.deadline).await?;
        let keep_wal = match major {
            ..13 => "wal_keep_segments=1000000000",
            _ => "wal_keep_size=1000000000",
        };
        let (data_dir, configured) = (settings.data_dir.clone(), settings.clone());
        let (options, sync_method, stale) = self
            .disk("preparing crash recovery", until.deadline, move || {
                for name in ["standby.signal", "recovery.signal"] {
                    files::remove(&data_dir.join(name))?;
                }
                Ok((
                    postmaster_options(&data_dir),
                    flush::recovery_arguments(&data_dir, major, &configured),
                    stale_lock::in_pid_file(&data_dir),
                ))
            })
            .await?;
        let options = match options.is_empty() {
            true => vec![format!(
                "--config-file={}",
                settings.config_file().display()
            )],
            false => options,
        };
        let mut single = Run::new(settings.binary("postgres"));
        if let Some(pid) = stale {
            single = single.env("PG_GRANDPARENT_PID", pid.to_string());
        }
        single
            .args(["--single", "-D"])
            .arg(&settings.data_dir)
            .args(options)
            .args(sync_method)
            .args(older.iter().map(RaisedParameter::argument))
            // The configuration file may name the directory from which the data was moved.
            .arg("-c")
            .arg(format!("data_directory={}", settings.data_dir.display()))
            .args(["-c", keep_wal, "template1"])
            .c_locale()
            .success(until)
            .await?;
        Ok(())
    }
}

/// The `--name=value` options that the server last ran with.
fn postmaster_options(data_dir: &Path) -> Vec<String> {
    let text = read_lossy(data_dir.join("postmaster.opts")).unwrap_or_default();
    let words = shell_words::split(text.trim()).unwrap_or_default();
    words
        .into_iter()
        .filter(|word| word.starts_with("--"))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_of_the_last_run() {
        let directory = tempfile::tempdir().unwrap();
        let text =
            "/bin/postgres \"-D\" \"/my data\" \"--config-file=/my data/p.conf\" \"--port=1\"\n";
        std::fs::write(directory.path().join("postmaster.opts"), text).unwrap();
        assert_eq!(
            postmaster_options(directory.path()),
            ["--config-file=/my data/p.conf", "--port=1"]
        );
        assert!(postmaster_options(&directory.path().join("none")).is_empty());
    }
}
