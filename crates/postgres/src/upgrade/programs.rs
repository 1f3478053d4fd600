//! Finds the programs of a major version, and uses those that match the data.

use std::path::{Path, PathBuf};

use itertools::Itertools;
use tokio::time::Instant;

use super::UpgradeStep;
use crate::{Conninfo, Error, MAX_MAJOR, MIN_MAJOR, Server, Settings, WalsenderClient};

/// The installed programs of a major version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Programs {
    /// In the format of `server_version_num`.
    pub release: u32,
    pub known_parameters: Vec<String>,
}

/// Programs that replace those of the configured `bin_dir`.
#[derive(Clone, Debug)]
pub(crate) struct SelectedPrograms {
    pub(crate) directory: Option<PathBuf>,
    pub(super) configured: Option<PathBuf>,
}

impl Server {
    /// Describes the programs of a major version, without using them for this server.
    pub async fn programs_of(&self, major: u32, deadline: Instant) -> Result<Programs, Error> {
        let (programs, release) = self
            .with_programs(&self.settings(), major, deadline)
            .await?;
        Ok(Programs {
            release,
            known_parameters: programs.describe_parameters(deadline).await?,
        })
    }

    /// Returns the settings with the programs of `major`, or with those for a new cluster, and the major version of the programs.
    pub async fn find_programs(
        &self,
        major: Option<u32>,
        deadline: Instant,
    ) -> Result<(Settings, u32), Error> {
        let settings = self.settings();
        let major = match major.or_else(|| default_major(&settings)) {
            Some(major) => major,
            None => self.binaries_version(deadline).await?,
        };
        let mut found = Settings::clone(
            &self
                .with_programs(&settings, major, deadline)
                .await?
                .0
                .settings(),
        );
        found.bin_dir = found.bin_dir.or_else(|| directory_in_path(&settings));
        Ok((found, major))
    }

    /// Returns a separate handle with these settings and the programs of `major`, and the release of the programs.
    pub(crate) async fn with_programs(
        &self,
        settings: &Settings,
        major: u32,
        deadline: Instant,
    ) -> Result<(Server, u32), Error> {
        let own = self.settings();
        let candidates = match own.bin_dirs.get(&major) {
            Some(directory) => vec![Some(directory.clone())],
            None => {
                let configured = self.configured_bin_dir();
                let known = configured.clone().or_else(|| directory_in_path(&own));
                let derived = known.and_then(|known| with_major(&known, major));
                let packaged = packaged_directory(&own, major).filter(|_| configured.is_none());
                let usual = derived.map(Some).into_iter().chain([configured]);
                usual.chain(packaged.map(Some)).collect()
            }
        };
        let mut problems = Vec::new();
        for bin_dir in candidates.into_iter().dedup() {
            let programs = Server::new(Settings {
                bin_dir,
                ..settings.clone()
            });
            let binary = programs.settings().binary("postgres");
            match programs.binaries_release(deadline).await {
                Ok(release) if release / 10_000 == major => return Ok((programs, release)),
                Ok(release) => {
                    problems.push(format!(
                        "{} is version {}",
                        binary.display(),
                        release / 10_000
                    ));
                }
                Err(Error::Command(crate::CommandError::Spawn { source, .. })) => {
                    problems.push(format!("cannot run {}: {source}", binary.display()));
                }
                Err(error) => problems.push(error.to_string()),
            }
        }
        Err(Error::Configuration(format!(
            "PostgreSQL {major} was not found ({}); install it, or name its directory in postgresql.bin_dirs",
            problems.join("; ")
        )))
    }

    fn configured_bin_dir(&self) -> Option<PathBuf> {
        match self.memory(|memory| memory.programs.clone()) {
            Some(selected) => selected.configured,
            None => self.settings().bin_dir.clone(),
        }
    }

    /// Uses the programs of `major` if they are installed, and returns the release of the programs in use.
    pub(crate) async fn select_programs(
        &self,
        major: u32,
        deadline: Instant,
    ) -> Result<u32, Error> {
        let settings = self.settings();
        let current = self.binaries_release(deadline).await;
        let named = settings.bin_dirs.get(&major);
        if current
            .as_ref()
            .is_ok_and(|release| release / 10_000 == major)
            && named.is_none_or(|named| Some(named) == settings.bin_dir.as_ref())
        {
            return current;
        }
        let (programs, release) = match self.with_programs(&settings, major, deadline).await {
            Ok(found) => found,
            Err(error) => {
                tracing::warn!("{error}");
                return current;
            }
        };
        let selected = SelectedPrograms {
            directory: programs.settings().bin_dir.clone(),
            configured: self.configured_bin_dir(),
        };
        let binary = programs.settings().binary("postgres");
        tracing::info!("using PostgreSQL {major}: {}", binary.display());
        let configured = self.memory(|memory| {
            memory.programs = Some(selected);
            memory.configured.clone()
        });
        self.replace_settings(Settings::clone(&configured.unwrap_or(settings)));
        Ok(release)
    }

    /// Uses the programs that match the data, and returns the release of the programs in use. If there is no data, no `bin_dir`, and no
    /// `postgres` in `PATH`, uses the newest installed package.
    pub(crate) async fn select_programs_of_data(&self, deadline: Instant) -> Result<u32, Error> {
        let mut major = self.data_version(deadline).await?;
        if major.is_none() {
            let marker = self.upgrade_marker(deadline).await.ok().flatten();
            let marker = marker.filter(|marker| marker.step == UpgradeStep::Exchanging);
            major = marker.map(|marker| marker.to);
        }
        match major.or_else(|| default_major(&self.settings())) {
            Some(major) => self.select_programs(major, deadline).await,
            None => self.binaries_release(deadline).await,
        }
    }

    /// Uses the programs that match the source of a copy. The copy itself reports a source that does not respond.
    pub(crate) async fn select_programs_of_source(&self, source: &Conninfo, deadline: Instant) {
        let select = async {
            let credentials = &self.settings().replication;
            let mut client = WalsenderClient::connect(source, credentials, deadline).await?;
            let release = client.show("server_version_num", deadline).await?;
            drop(client);
            match release.parse::<u32>() {
                Ok(release) => self.select_programs(release / 10_000, deadline).await,
                Err(error) => Err(Error::NotPossible(error.to_string())),
            }
        };
        if let Err(error) = select.await {
            tracing::debug!("the programs were not matched to the source of the copy: {error}");
        }
    }
}

/// Returns the real directory of the `postgres` in `PATH`.
pub(super) fn directory_in_path(settings: &Settings) -> Option<PathBuf> {
    let name = settings.binary("postgres").file_name()?.to_owned();
    let path = std::env::var_os("PATH")?;
    let found = std::env::split_paths(&path).find_map(|it| it.join(&name).canonicalize().ok());
    Some(found?.parent()?.to_owned())
}

/// Returns the directory in which Debian's package or PGDG's RPM has installed the server of a major version. Neither is in `PATH`.
fn packaged_directory(settings: &Settings, major: u32) -> Option<PathBuf> {
    let name = settings.binary("postgres").file_name()?.to_owned();
    let directories = [
        PathBuf::from(format!("/usr/lib/postgresql/{major}/bin")),
        PathBuf::from(format!("/usr/pgsql-{major}/bin")),
    ];
    directories.into_iter().find(|it| it.join(&name).is_file())
}

/// Returns the newest packaged version, if neither the settings nor `PATH` provide a server.
fn default_major(settings: &Settings) -> Option<u32> {
    if settings.bin_dir.is_some() || directory_in_path(settings).is_some() {
        return None;
    }
    (MIN_MAJOR..=MAX_MAJOR).rfind(|major| packaged_directory(settings, *major).is_some())
}

/// Replaces the major version in a path. It is read from the text, because the old programs may have been removed.
fn with_major(directory: &Path, major: u32) -> Option<PathBuf> {
    let runs = directory.to_str()?.chars().chunk_by(char::is_ascii_digit);
    let runs: Vec<String> = runs.into_iter().map(|(_, run)| run.collect()).collect();
    let is_major = |index: &usize| {
        let is_minor = *index > 0 && runs[index - 1] == ".";
        let number = runs[*index].parse();
        !is_minor && number.is_ok_and(|number| (MIN_MAJOR..=MAX_MAJOR).contains(&number))
    };
    let old = &runs[(0..runs.len()).rfind(is_major)?];
    let new = major.to_string();
    let mut replaced = runs.iter().map(|run| if run == old { &new } else { run });
    Some(replaced.join("").into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_major_version_in_a_path_is_replaced() {
        for (old, new) in [
            ("/usr/pgsql-15/bin", Some("/usr/pgsql-18/bin")),
            ("/opt/pg15/lib/15/bin", Some("/opt/pg18/lib/18/bin")),
            ("/srv/13/lib64/pg15/bin", Some("/srv/13/lib64/pg18/bin")),
            ("/opt/pg-15.14/bin", Some("/opt/pg-18.14/bin")),
            ("/usr/local/pgsql/bin", None),
        ] {
            assert_eq!(with_major(Path::new(old), 18), new.map(PathBuf::from));
        }
    }
}
