//! Stops a demoted cluster from using an archive that has a timeline which the cluster gives up. If it gives up only the end of a
//! timeline, the archive gets the history file that says so.
//!
//! This is a part of the comparison with the remote primary, so `/config` changes before the member is rewound or cloned. Until then, the
//! member runs without `restore_command`.

use std::time::Duration;

use primacy_config::Map;
use primacy_dcs::{ClusterStore, Expected, Outcome};
use primacy_ha::link::changes::without_archive;
use primacy_ha::{Comparison, Lease, Machine};
use primacy_model::{Version, chain};
use primacy_postgres::{Conninfo, OperationLimit, Server};
use tokio::time::Instant;

use crate::clock::within;

/// Maximum time for a write to the store or to the archive.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) struct OwnArchive {
    store: ClusterStore,
    /// The dynamic configuration without the archive, and the version that it replaces.
    change: (Map, Version),
    leads: bool,
}

impl OwnArchive {
    /// Returns `None` unless this is an unverified member of a demoted cluster that reads an archive of its own.
    pub(crate) fn of(machine: &Machine, store: &ClusterStore, server: &Server) -> Option<Self> {
        let config = machine.view()?.0.config.as_ref();
        let config = config.filter(|_| machine.may_have_own_history())?;
        let settings = server.settings();
        let command = settings.recovery_conf.get("restore_command");
        let changed = without_archive(&config.value, command.map(String::as_str));
        Some(OwnArchive {
            store: store.clone(),
            change: (changed?, config.version),
            leads: machine.lease() != Lease::None,
        })
    }

    /// Changes the configuration if the result of the comparison with `remote` requires that. Returns the result, or
    /// [`Comparison::Undecided`] if the change has failed, so that the member compares again.
    pub(crate) async fn protect(
        &self,
        server: &Server,
        remote: &Conninfo,
        found: Comparison,
        deadline: Instant,
    ) -> Comparison {
        if !matches!(found, Comparison::Diverged | Comparison::Unverifiable) {
            return found;
        }
        // Another member may only have been down for so long that its WAL is gone.
        let is_shared = server.shares_timeline(remote, deadline).await;
        if is_shared == Some(true) && found == Comparison::Diverged {
            let until = OperationLimit::deadline(within(WRITE_TIMEOUT));
            // The repair does not wait for the repository, which may have been lost in the disaster.
            if let Err(error) = server.archive_remote_history(remote, &until).await {
                tracing::warn!(
                    "a restore from this cluster's repository may return the commits that it gives up, so use the repository of the \
                     primary cluster. The history of that cluster could not be archived: {}",
                    chain(&error)
                );
            }
        }
        if is_shared.unwrap_or(!self.leads) {
            return found;
        }
        let (config, version) = &self.change;
        let deadline = within(WRITE_TIMEOUT);
        let written = (self.store).write_config(config, Expected::Version(*version), deadline);
        match written.await {
            Ok(Outcome::Done(_)) => {
                tracing::warn!(
                    "this cluster stops using its WAL archive, which may have a timeline that the primary cluster does not have. When \
                     this is the primary cluster again, enable backups with an empty repository"
                );
                found
            }
            // Another member may have made the same change.
            Ok(Outcome::ConditionFailed) => Comparison::Undecided,
            Err(error) => {
                tracing::info!("cannot remove the WAL archive from the configuration: {error}");
                Comparison::Undecided
            }
        }
    }
}
