//! A directory into which a backup is restored, apart from the running server.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::{self, File};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use itertools::Itertools;
use tokio::process::Command;

use super::{Repository, RestorePlan, run, utc};
use crate::recovery::quote;
use crate::{Error, Settings, is_recovery_guc, read_lossy, replace_file};

/// Shows that a restore has created the directory, and so may delete it. pgBackRest holds its lock while it writes.
const MARKER: &str = "primacy.copy";

/// Overrides the options in `pgbackrest.conf` with which a restore would be partial, or write into the running server's directories.
const PLAIN: [&str; 8] = [
    "--type=none",
    "--no-delta",
    "--no-link-all",
    "--reset-link-map",
    "--reset-tablespace-map",
    "--reset-db-include",
    "--reset-db-exclude",
    "--reset-archive-mode",
];

pub struct RestoredCopy {
    pub directory: PathBuf,
}

impl RestoredCopy {
    pub fn data(&self) -> PathBuf {
        self.directory.join("data")
    }

    /// Deletes the copy, also one that a killed command has left with running programs.
    pub async fn remove(&self, programs: &Settings) -> Result<(), Error> {
        let (directory, marker) = (&self.directory, self.directory.join(MARKER));
        if let Ok(file) = File::open(&marker) {
            let _ = tokio::task::spawn_blocking(move || file.lock()).await;
            if self.data().join("postmaster.pid").exists() && self.is_in_use() {
                let mut stop = Command::new(programs.binary("pg_ctl"));
                stop.args(["stop", "--mode=immediate", "-D"])
                    .arg(self.data());
                run(stop).await?;
            }
            let empty = || {
                for entry in fs::read_dir(directory)?
                    .flatten()
                    .filter(|it| it.file_name() != MARKER)
                {
                    match entry.file_type()?.is_dir() {
                        true => fs::remove_dir_all(entry.path())?,
                        false => fs::remove_file(entry.path())?,
                    }
                }
                fs::remove_file(&marker)
            };
            empty().map_err(Error::file("delete", directory))?;
        }
        match fs::remove_dir(directory) {
            Err(error) if directory.exists() => Err(Error::NotPossible(format!(
                "{} is in the way: {error}. Move it away",
                directory.display()
            ))),
            _ => Ok(()),
        }
    }

    /// After a restart of the host, the number in `postmaster.pid` may be that of the cluster's own server.
    fn is_in_use(&self) -> bool {
        let file = read_lossy(self.data().join("postmaster.pid")).unwrap_or_default();
        let arguments = read_lossy(format!(
            "/proc/{}/cmdline",
            file.lines().next().unwrap_or("0")
        ))
        .unwrap_or_default();
        arguments.split('\0').any(|it| Path::new(it) == self.data())
    }

    /// Copies the files of the backup. Without `maps_tablespaces`, those return to their own directories.
    pub async fn fetch(
        &self,
        repository: &Repository,
        plan: &RestorePlan,
        maps_tablespaces: bool,
    ) -> Result<(), Error> {
        let create = || {
            let directory = |path: &Path| fs::DirBuilder::new().mode(0o700).create(path);
            directory(&self.directory)?;
            let marker = File::create(self.directory.join(MARKER))?;
            marker.lock()?;
            directory(&self.data())?;
            Ok(marker)
        };
        let marker = create().map_err(Error::file("create", &self.directory))?;
        let mut command = repository.command(&PLAIN);
        command.args([
            format!("--repo={}", plan.repository),
            format!("--set={}", plan.backup.label),
            self.path_option(),
        ]);
        // A restore empties the spool, which the running server's archiver uses.
        command.arg(format!(
            "--spool-path={}",
            self.directory.join("spool").display()
        ));
        command.args(maps_tablespaces.then(|| {
            format!(
                "--tablespace-map-all={}",
                self.directory.join("tablespaces").display()
            )
        }));
        command.arg("restore").stdin(marker);
        run(command).await.map(drop)
    }

    fn path_option(&self) -> String {
        format!("--pg1-path={}", self.data().display())
    }

    /// Writes the recovery settings for a replay in this directory. `action` is a `recovery_target_action`.
    pub fn aim(
        &self,
        repository: &Repository,
        plan: &RestorePlan,
        action: &str,
    ) -> Result<(), Error> {
        // A number needs a history file, which an archive that began on a later timeline lacks.
        let timeline = match plan.timeline == plan.backup.timeline {
            true => "current".into(),
            false => plan.timeline.to_string(),
        };
        self.alter(
            is_recovery_guc,
            &[
                (
                    "restore_command",
                    repository.restore_command(&[&self.path_option(), "--no-archive-async"]),
                ),
                (
                    "recovery_target_time",
                    plan.time.map(utc).unwrap_or_default(),
                ),
                ("recovery_target_timeline", timeline),
                ("recovery_target_action", action.into()),
            ],
        )?;
        let signal = self.data().join("recovery.signal");
        replace_file(&signal, b"", 0o600).map_err(Error::file("write", &signal))
    }

    /// Removes and adds lines of `postgresql.auto.conf`.
    pub fn alter(
        &self,
        is_removed: impl Fn(&str) -> bool,
        added: &[(&str, String)],
    ) -> Result<(), Error> {
        let path = self.data().join("postgresql.auto.conf");
        let old = fs::read(&path).map_err(Error::file("read", &path))?;
        let is_kept = |line: &&[u8]| {
            !is_removed(
                String::from_utf8_lossy(line)
                    .split('=')
                    .next()
                    .unwrap_or_default()
                    .trim(),
            )
        };
        let mut new = old
            .split(|it| *it == b'\n')
            .filter(is_kept)
            .collect_vec()
            .join(&b'\n');
        for (name, value) in added {
            new.extend(format!("\n{name} = {}", quote(value)).bytes());
        }
        new.push(b'\n');
        replace_file(&path, &new, 0o600).map_err(Error::file("write", &path))
    }
}

/// Returns the OIDs of the tablespaces of a data directory.
pub fn tablespaces(data_dir: &Path) -> BTreeSet<OsString> {
    fs::read_dir(data_dir.join("pg_tblspc"))
        .into_iter()
        .flatten()
        .flatten()
        .map(|it| it.file_name())
        .collect()
}
