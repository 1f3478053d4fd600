//! Planned work that takes several steps: `restart --rolling` and `switchover-site`.
//!
//! Each command reads a [`Snapshot`] before every step, and a pure `plan` module decides from it. So a command that was interrupted
//! continues when it is run again.

pub(crate) mod returning;
pub(crate) mod rolling;
pub(crate) mod sites;
mod snapshot;
pub(crate) mod upstreams;

use std::time::Duration;

use primacy_client::long_operation::Kind;
use primacy_client::operations::config::{self, IfUnchanged, WRITE_ATTEMPTS};
use primacy_client::{Remote, Target};
use primacy_config::Map;
use primacy_dcs::StoreError;
use primacy_model::Version;

use self::snapshot::Snapshot;
use super::claim;
use super::steps::{report, wait_for};
use crate::Failure;

/// Maximum time until a cluster is fit for the first step. It covers the step that an interrupted run has left in progress.
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// One cluster, with the clients that reach it.
struct Site {
    /// Its name in messages.
    name: String,
    remote: Remote,
    target: Target,
}

impl Site {
    /// Fails if another operation owns the cluster. The command's own checks report a store that does not respond.
    async fn require_free(&self, kind: Kind) -> Result<(), Failure> {
        let cluster = self.remote.read(&self.target).await;
        cluster.map_or(Ok(()), |it| claim::require_free(&it, kind))
    }

    async fn replace_config(&self, config: &Map, version: Version) -> Result<bool, StoreError> {
        config::replace(&self.remote, &self.target, config, version).await
    }

    async fn edit_config(&self, edit: impl Fn(&mut Map)) -> Result<(), String> {
        let edited = config::edit(&self.remote, &self.target, IfUnchanged::Skip, edit).await;
        edited
            .map_err(|reason| format!("cannot change the configuration of {}: {reason}", self.name))
    }
}

/// Returns the formatted obstacle from the function, unless the condition holds.
macro_rules! require {
    ($condition:expr, $($text:tt)*) => {
        match $condition {
            true => {}
            false => return Err(format!($($text)*)),
        }
    };
}
use require;
