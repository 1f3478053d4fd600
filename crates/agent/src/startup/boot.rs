//! Starts that come before the host is ready.
//!
//! The process does not wait for a volume or an address. It exits with the reason, and the service manager starts it again. Only an invalid
//! configuration ends these restarts.

use std::path::Path;
use std::process::ExitCode;

use anyhow::bail;
use primacy_config::local::RaftSection;
use primacy_config::parameters::Managed;
use primacy_config::{ConfigError, DcsSection, Effective, Environment, Map, TimingLimits, layers};
use primacy_model::Role;
use primacy_postgres::volumes;

use crate::settings;
use crate::supervisor::SystemdNotifier;

/// The units set this variable to their `RestartPreventExitStatus`. Without it, each error has the exit code 1, as in Patroni.
const INVALID_CONFIG_STATUS: &str = "PRIMACY_INVALID_CONFIG_STATUS";

#[derive(Debug, thiserror::Error)]
#[error("the configuration cannot be used")]
pub(crate) struct UnusableConfiguration(#[source] pub(crate) ConfigError);

impl UnusableConfiguration {
    /// Returns whether the text is wrong. A file that is missing or unreadable may be on a late volume.
    fn is_invalid(&self) -> bool {
        !matches!(
            self.0,
            ConfigError::Empty | ConfigError::Read { .. } | ConfigError::InvalidPath(_)
        )
    }
}

/// Reports an error, also for `systemctl status`, and returns the exit code.
pub(crate) fn exit_code(result: anyhow::Result<u8>) -> ExitCode {
    ExitCode::from(result.unwrap_or_else(|error| {
        // Logging may not be set up yet.
        eprintln!("Error: {error:#}");
        let mut supervisor = SystemdNotifier::of_process();
        if error
            .downcast_ref()
            .is_some_and(UnusableConfiguration::is_invalid)
        {
            // The details may quote the file, and every user can read the status.
            supervisor.status(&error.to_string());
            let status = std::env::var(INVALID_CONFIG_STATUS).ok();
            return status.and_then(|it| it.parse().ok()).unwrap_or(1);
        }
        supervisor.status(&format!("waiting to start again: {error:#}"));
        1
    }))
}

/// Fails if a volume of the agent is missing. Call it before anything reads or creates a file there.
pub(super) fn require_volumes(
    path: Option<&Path>,
    environment: &Environment,
    umask: u32,
) -> anyhow::Result<()> {
    let effective = layers::load(path, environment)
        .and_then(|tree| Effective::build(&tree, &Map::new(), TimingLimits::PATRONI))
        .map_err(UnusableConfiguration)?;
    let (server, _) = settings::server(
        &effective,
        None,
        Role::Uninitialized,
        &Managed::default(),
        umask,
    );
    for directory in volumes::directories(&server) {
        volumes::require_mounted(&directory)?;
    }
    if let DcsSection::Raft(section) = &effective.local.dcs {
        require_store_volume(section)?;
        if section.is_generated() {
            require_parent(&server.data_dir)?;
        }
    }
    Ok(())
}

/// Fails if the volume of the embedded store is missing.
pub(crate) fn require_store_volume(section: &RaftSection) -> anyhow::Result<()> {
    volumes::require_mounted(&section.data_dir)?;
    match section.is_generated() {
        true => require_parent(&section.data_dir),
        false => Ok(()),
    }
}

/// An operator may delete the directory of the data or of the store, to get a new copy. But `init` or `join` has created its parent.
fn require_parent(directory: &Path) -> anyhow::Result<()> {
    if let Some(parent) = std::path::absolute(directory)?.parent()
        && matches!(parent.try_exists(), Ok(false))
    {
        bail!(
            "{} is missing, although `primacy init` or `primacy join` has created it. Mount its volume. If the volume is lost, run \
             `primacy join` again, or create the directory for the user of this service",
            parent.display()
        );
    }
    Ok(())
}
