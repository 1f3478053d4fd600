//! The trial of the configured parameters that neither the rules nor `postgres --describe-config` list.

use std::time::Duration;

use primacy_model::chain;
use primacy_postgres::Server;

use crate::clock::within;

/// Maximum time for a trial, during which a changed configuration waits. Each parameter takes about 20 ms.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(crate) struct ParameterTrial {
    /// As `server_version_num`.
    version: u32,
    tried: Vec<(String, String)>,
    accepted: Vec<(String, String)>,
}

impl ParameterTrial {
    /// Returns the names and values that a server of this version accepts. A later minor release removes no parameter.
    pub(crate) fn accepted(&self, version: u32) -> &[(String, String)] {
        match version / 10_000 == self.version / 10_000 && version >= self.version {
            true => &self.accepted,
            false => &[],
        }
    }

    /// Returns the trial that must follow this one, if the parameters or the version have changed.
    pub(crate) fn next(&self, version: u32, unlisted: Vec<(String, String)>) -> Option<Self> {
        let is_current = unlisted.is_empty() || version == self.version && unlisted == self.tried;
        (!is_current).then(|| ParameterTrial {
            version,
            tried: unlisted,
            accepted: self.accepted(version).to_vec(),
        })
    }

    /// Makes another trial due.
    pub(crate) fn expire(&mut self) {
        self.tried.clear();
    }

    /// Asks PostgreSQL. If that fails, the result of the previous trial stays.
    pub(crate) async fn run(mut self, server: &Server) -> Self {
        match server
            .accepted_parameters(&self.tried, self.version, within(TRIAL_TIMEOUT))
            .await
        {
            Ok(accepted) => self.accepted = accepted,
            Err(error) => tracing::warn!(
                "cannot ask PostgreSQL about the parameters that Primacy does not know; reload this member to try again: {}",
                chain(&error)
            ),
        }
        self
    }
}
