//! Disables the other services that would start a member's server, without stopping the server.

use std::path::{Path, PathBuf};

use itertools::Itertools;
use primacy_postgres::backup::run;
use primacy_postgres::read_lossy;
use primacy_postgres::services::{self, DROP_IN, OtherService};
use serde::{Deserialize, Serialize};
use tokio::process::Command;

use super::keep_original;
use crate::Failure;
use crate::host::Account;
use crate::procedures::setup::invitation::Role;
use crate::procedures::setup::layout::Layout;
use crate::procedures::setup::record::Record;
use crate::procedures::steps::Progress;

/// When the agent restarts PostgreSQL, the unit sees its process end. Its `ExecStop` would then stop the new server.
const OVERRIDE: &str = "\
# Primacy runs PostgreSQL in place of this unit.
[Unit]
ConditionPathExists=!/etc/primacy/primacy.yml

[Service]
ExecStop=
ExecStopPost=
Restart=no
";

/// `pg_ctlcluster stop` ignores `start.conf`. It passes this option to `pg_ctl`, which prints it and fails.
const PG_CTL_OPTIONS: &str = "\
# This invalid option keeps pg_ctlcluster from stopping the server.
pg_ctl_options = '--disabled-because-Primacy-runs-this-server'
";

/// Disables the services that would start this member's data, or take its socket. An adoption does so in a step of its own.
/// Returns whether it has found a new one.
pub(in crate::procedures::setup) async fn disable_others(
    progress: &Progress,
    layout: &Layout,
    record: &Record,
) -> Result<bool, Failure> {
    let is_adopting = record.adopted.iter().any(|it| it.before.is_some());
    if layout.role != Role::Member || layout.root.is_some() || is_adopting {
        return Ok(false);
    }
    let cluster = &record.invitation.cluster;
    let data = layout.data(cluster);
    let competes = |it: &OtherService| {
        // A server that runs beside the member has its real port in another file.
        let takes_socket = it.debian.as_ref().is_some_and(|it| {
            it.socket_port == Some(cluster.port) && !it.pid_file.iter().any(|it| it.exists())
        });
        it.uses(&data) || it.starts_at_boot && takes_socket
    };
    let found = services::all().into_iter().filter(competes);
    let found = found.map(|it| (it.unit, it.debian.map(|it| it.directory)));
    let mut has_disabled = false;
    for (unit, debian) in found.chain(running_unit(&data).map(|it| (it, None))) {
        let is_new = !drop_in(&unit).exists();
        let units = vec![unit.clone()];
        Service { units, debian }.disable(&layout.account).await?;
        if is_new {
            has_disabled = true;
            progress.step(format!(
                "Disabled {unit}, which would start a server with this member's data or port."
            ));
        }
    }
    Ok(has_disabled)
}

fn running_unit(data_dir: &Path) -> Option<String> {
    let text = read_lossy(data_dir.join("postmaster.pid")).ok()?;
    let pid: i32 = text.lines().next()?.parse().ok()?;
    // After a crash, the number may belong to a process of another server.
    let directory = std::fs::read_link(format!("/proc/{pid}/cwd"));
    if directory.is_ok_and(|it| Some(it) != data_dir.canonicalize().ok()) {
        return None;
    }
    let group = services::control_group(pid)?;
    let unit = group.rsplit('/').next()?;
    // The name of an agent's instance may contain `postgres`.
    (!unit.starts_with("primacy")).then(|| unit.into())
}

fn drop_in(unit: &str) -> PathBuf {
    format!("/etc/systemd/system/{unit}.d/{DROP_IN}").into()
}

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
        let others = services::all().into_iter().filter(|it| it.uses(data_dir));
        Service {
            units: of_debian
                .into_iter()
                .chain(running_unit(data_dir))
                .chain(others.map(|it| it.unit))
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
            let options = directory.join("pg_ctl.conf");
            if options.exists() {
                keep_original(&writer, &options)?;
                writer.write(&options, PG_CTL_OPTIONS, 0o644)?;
            }
        }
        for unit in &self.units {
            Account::current()?.write(&drop_in(unit), OVERRIDE, 0o644)?;
        }
        // With --no-start, the command may prepare an image.
        if !self.units.is_empty() && Path::new("/run/systemd/system").exists() {
            let mut command = Command::new("systemctl");
            command.arg("daemon-reload");
            run(command).await?;
        }
        Ok(())
    }
}
