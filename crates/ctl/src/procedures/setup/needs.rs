//! Compares a new member's host with what the leader's data and settings need. A start would show that only after the copy.

use std::path::{Path, PathBuf};

use primacy_client::escape;
use primacy_postgres::Settings;
use primacy_postgres::backup::run;
use rustix::fs::{Access, access};
use serde::Deserialize;
use tokio::process::Command;

use super::layout::Layout;
use super::sandbox;
use crate::Failure;
use crate::host::{Account, value};
use crate::sql::connection::Connection;

const QUERY: &str = "SELECT json_build_object(
    'libraries', concat_ws(',', current_setting('shared_preload_libraries'), current_setting('session_preload_libraries')),
    'library_path', current_setting('dynamic_library_path'),
    'log_directory', CASE WHEN current_setting('logging_collector')::bool THEN current_setting('log_directory') END,
    'archive_command', current_setting('archive_command'),
    'tablespaces', array(SELECT json_build_array(spcname, pg_tablespace_location(oid)) FROM pg_tablespace))";

#[derive(Deserialize)]
pub(super) struct Needs {
    libraries: String,
    library_path: String,
    log_directory: Option<PathBuf>,
    archive_command: String,
    tablespaces: Vec<(String, PathBuf)>,
}

impl Needs {
    pub(super) async fn of(leader: &Connection) -> Result<Self, Failure> {
        serde_json::from_str(&value(leader, QUERY).await?).map_err(|error| {
            Failure::refused(format!("cannot read the leader's settings: {error}"))
        })
    }

    /// Returns one text for each need that this host does not meet. A standby that is taken over has its tablespaces already.
    pub(super) async fn unmet(
        &self,
        layout: &Layout,
        data: &Path,
        programs: Option<&Settings>,
        is_copied: bool,
    ) -> Result<Vec<String>, Failure> {
        let mut unmet = Vec::from_iter(sandbox::forbidden_command(layout, &self.archive_command));
        let _owner = layout.account.assume()?;
        if let Some(programs) = programs {
            unmet.extend(self.missing_libraries(programs).await.iter().map(|name| {
                format!("the leader preloads the library {name}, which this host lacks. Install its package")
            }));
        }
        let is_outside = |path: &Path| path.is_absolute() && !path.starts_with(data);
        if let Some(path) = self.log_directory.as_ref().filter(|it| is_outside(it)) {
            // PostgreSQL creates only the last directory of this path.
            unmet.extend(unwritable(layout, "log_directory", path, 1));
        }
        for (name, path) in self
            .tablespaces
            .iter()
            .filter(|(_, it)| is_copied && is_outside(it))
        {
            let purpose = format!("the tablespace {name}");
            unmet.extend(unwritable(layout, &purpose, path, usize::MAX).or_else(|| {
                (!Account::is_unused(path)).then(|| {
                    format!("{purpose} needs {}, which is not empty. Move its files away if they are not needed", path.display())
                })
            }));
        }
        Ok(unmet
            .iter()
            .map(|it| escape::line(it).to_string())
            .collect())
    }

    /// Returns whether the leader archives with pgBackRest, and this host cannot run it.
    pub(super) async fn lacks_pgbackrest(&self) -> bool {
        let mut command = Command::new("pgbackrest");
        command.arg("version");
        self.archive_command.starts_with("pgbackrest ") && run(command).await.is_err()
    }

    async fn missing_libraries(&self, programs: &Settings) -> Vec<&str> {
        let mut command = Command::new(programs.binary("pg_config"));
        command.arg("--pkglibdir");
        // Without that program, only PostgreSQL can tell.
        let Ok((directory, _)) = run(command).await else {
            return Vec::new();
        };
        // A relative path leads into the data, which is not here yet.
        let may_exist = |path: &str| {
            let path = PathBuf::from(path.replacen("$libdir", directory.trim(), 1));
            path.is_relative() || path.is_file() || path.with_added_extension("so").is_file()
        };
        let is_present = |name: &str| {
            let simple = name.trim_start_matches("$libdir/");
            name.contains('/') && may_exist(name)
                || (self.library_path.split(':')).any(|it| may_exist(&format!("{it}/{simple}")))
        };
        let names = self
            .libraries
            .split(',')
            .map(|it| it.trim().trim_matches('"'));
        names
            .filter(|it| !it.is_empty() && !is_present(it))
            .collect()
    }
}

/// Returns why the current user cannot write in a directory, of whose path the server creates at most the last `created` parts.
fn unwritable(layout: &Layout, purpose: &str, path: &Path, created: usize) -> Option<String> {
    let existing = path
        .ancestors()
        .take(created.saturating_add(1))
        .find(|it| it.exists());
    if existing.is_some_and(|it| access(it, Access::WRITE_OK | Access::EXEC_OK).is_ok()) {
        return sandbox::read_only(layout, path);
    }
    let (user, path) = (layout.account.name(), path.to_string_lossy());
    Some(format!(
        "{purpose} needs {path}, where {user} cannot write. Run `install -d -o {user} -m 700 {}`",
        shell_words::quote(&path)
    ))
}
