//! Disables the service that has started an adopted server, without stopping the server.

use std::path::{Path, PathBuf};

use itertools::Itertools;
use primacy_postgres::backup::run;
use primacy_postgres::read_lossy;
use serde::{Deserialize, Serialize};
use tokio::process::Command;

use super::keep_original;
use crate::Failure;
use crate::host::Account;

/// When the agent restarts PostgreSQL, the unit sees its process end. Its `ExecStop` would then stop the new server.
const OVERRIDE: &str = "\
# `primacy init --adopt` has taken over the server of this unit.
[Unit]
ConditionPathExists=!/etc/primacy/primacy.yml

[Service]
ExecStop=
ExecStopPost=
Restart=no
";

#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Service {
    pub(super) units: Vec<String>,
    /// The directory of `pg_createcluster`.
    debian: Option<PathBuf>,
}

impl Service {
    pub(super) fn of(data_dir: &Path, config_file: &Path) -> Self {
        let debian = config_file
            .parent()
            .filter(|it| it.join("start.conf").exists());
        let instance = debian.and_then(|it| it.strip_prefix("/etc/postgresql").ok());
        let of_debian = instance.map(|it| {
            format!(
                "postgresql@{}.service",
                it.iter().map(|it| it.to_string_lossy()).join("-")
            )
        });
        let pid = read_lossy(data_dir.join("postmaster.pid")).unwrap_or_default();
        let groups = read_lossy(format!(
            "/proc/{}/cgroup",
            pid.lines().next().unwrap_or_default()
        ))
        .unwrap_or_default();
        // A server that was started by hand is in the unit of sshd or cron.
        let is_own = |it: &&str| {
            it.ends_with(".service") && (it.contains("postgres") || it.contains("pgsql"))
        };
        let running = groups
            .lines()
            .filter_map(|it| it.rsplit('/').next())
            .filter(is_own);
        Service {
            units: of_debian
                .into_iter()
                .chain(running.map(String::from))
                .unique()
                .collect(),
            debian: debian.map(Path::to_owned),
        }
    }

    /// Returns the file with the server's environment variables, if it sets any.
    pub(super) fn environment(&self) -> Option<PathBuf> {
        let path = self.debian.as_ref()?.join("environment");
        let text = read_lossy(&path).ok()?;
        text.lines()
            .any(|it| it.contains('=') && !it.trim_start().starts_with('#'))
            .then_some(path)
    }

    pub(super) async fn disable(&self, owner: &Account) -> Result<(), Failure> {
        if let Some(directory) = &self.debian {
            let (path, writer) = (
                directory.join("start.conf"),
                Account::owner_of(directory).or_else(|_| Account::current())?,
            );
            let _owner = if writer.is_root() {
                None
            } else {
                owner.assume()?
            };
            keep_original(&writer, &path)?;
            writer.write(&path, "# Primacy runs this server.\ndisabled\n", 0o644)?;
        }
        for unit in &self.units {
            let path = format!("/etc/systemd/system/{unit}.d/primacy.conf");
            Account::current()?.write(Path::new(&path), OVERRIDE, 0o644)?;
        }
        if !self.units.is_empty() {
            let mut command = Command::new("systemctl");
            command.arg("daemon-reload");
            run(command).await?;
        }
        Ok(())
    }
}
