//! Recognizes a server that another program has started with other configuration files than the agent's.
//!
//! Only the command line shows this reliably, because those files may refuse the agent's login.

use std::path::{Path, PathBuf};
use std::time::Duration;

use primacy_model::ForeignStart;
use tokio::time::{Instant, sleep};

use crate::config::files;
use crate::{Server, Settings, read_lossy, services};

/// Maximum time for a unit to end after its server. Debian's start script gives up on the server after about five seconds.
const UNIT_TIMEOUT: Duration = Duration::from_secs(10);
/// Time between two tests of whether the unit has ended.
const UNIT_INTERVAL: Duration = Duration::from_millis(50);

/// Returns `None` if the postmaster uses the agent's file, or if that is unknown. May block on disk I/O.
pub(crate) fn find(settings: &Settings, postmaster: i32) -> Option<ForeignStart> {
    let process = procfs::process::Process::new(postmaster).ok()?;
    let arguments = process.cmdline().ok()?;
    // After a change of `config_dir`, the server of an agent has the former path.
    if arguments.iter().any(|it| it.starts_with("--cluster_name=")) {
        return None;
    }
    let config_file = config_file(&arguments)?;
    let differs = config_file.canonicalize().ok()? != settings.config_file().canonicalize().ok()?;
    differs.then(|| ForeignStart {
        config_file,
        was_managed: files::has_generated_backup(settings),
    })
}

/// Returns the configuration file with which a server last ran in this directory.
pub fn last_config_file(data_dir: &Path) -> Option<PathBuf> {
    let text = read_lossy(data_dir.join("postmaster.opts")).ok()?;
    config_file(&shell_words::split(&text).ok()?)
}

fn config_file(arguments: &[String]) -> Option<PathBuf> {
    let named = arguments.iter().rev().find_map(|argument| {
        let (name, value) = argument.split_once('=')?;
        let name = name.trim_start_matches("--").trim_start_matches("-c");
        matches!(name, "config_file" | "config-file").then(|| PathBuf::from(value))
    });
    let directory = arguments.iter().skip_while(|it| *it != "-D").nth(1);
    named
        .or(directory.map(|it| Path::new(it).join("postgresql.conf")))
        .filter(|it| it.is_absolute())
}

impl Server {
    /// Runs `stop`, and then waits until the server's systemd unit has ended. Its `ExecStop` would stop the next server too.
    pub async fn outlast_unit<T>(&self, stop: impl Future<Output = T>) -> T {
        let postmaster = self.last_process().postmaster();
        let group = postmaster.and_then(|it| services::control_group(it.pid));
        let result = stop.await;
        let deadline = Instant::now() + UNIT_TIMEOUT;
        let exists = |group: &String| {
            ["/sys/fs/cgroup", "/sys/fs/cgroup/systemd"]
                .iter()
                .any(|root| Path::new(&format!("{root}{group}")).exists())
        };
        while group.as_ref().is_some_and(exists) && Instant::now() < deadline {
            sleep(UNIT_INTERVAL).await;
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_names_the_file() {
        for (line, expected) in [
            ("-D /data -c config_file=/etc/p.conf", Some("/etc/p.conf")),
            ("--config-file=/a -cconfig_file=/b -D /data", Some("/b")),
            ("-D /etc/pg", Some("/etc/pg/postgresql.conf")),
            ("-D /data -c config_file=p.conf", None),
            ("-D data", None),
            ("", None),
        ] {
            let found = config_file(&shell_words::split(line).unwrap());
            assert_eq!(found, expected.map(PathBuf::from), "{line}");
        }
    }
}
