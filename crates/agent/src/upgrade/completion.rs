//! The leader's work after the start of the new version: the operator's command, the statistics, and the test of the archive.
//!
//! The machine repeats this work until the archive is ready. A part that has succeeded is not repeated: `vacuumdb` would replace good
//! statistics with those of its first stage.

use primacy_model::chain;
use primacy_postgres::{Error, OperationLimit, Server};
use tokio::task::JoinHandle;

use super::{JOB_TIMEOUT, QUICK_TIMEOUT};
use crate::clock::within;

#[derive(Default)]
pub(super) struct Completion {
    /// The `after_upgrade` that has succeeded, and its versions.
    succeeded: Option<(Option<String>, (u32, u32))>,
    /// It has a task of its own, so that a failing archive and a long analysis do not delay each other.
    analysis: Option<JoinHandle<Result<(), Error>>>,
    is_analysis_started: bool,
}

impl Completion {
    /// Returns what the operator still has to do.
    pub(super) async fn attempt(
        &mut self,
        server: &Server,
        versions: (u32, u32),
        is_revert: bool,
        until: &OperationLimit,
    ) -> anyhow::Result<Vec<String>> {
        if !is_revert && !std::mem::replace(&mut self.is_analysis_started, true) {
            let (server, until) = (
                server.clone(),
                OperationLimit::deadline(within(JOB_TIMEOUT)),
            );
            let analysis = async move { server.analyze_after_upgrade(&until).await };
            self.analysis = Some(tokio::spawn(analysis));
        }
        let command = Some((server.settings().after_upgrade.clone(), versions));
        if self.succeeded != command {
            let (from, to) = versions;
            server.run_after_upgrade(from, to, until).await?;
            self.succeeded = command;
        }
        let restore = server
            .settings()
            .recovery_conf
            .get("restore_command")
            .cloned();
        (server.test_archive_after_upgrade(restore.as_deref(), until)).await?;
        if is_revert {
            return Ok(vec!["make a base backup".into()]);
        }
        let mut work = server.work_after_upgrade(within(QUICK_TIMEOUT)).await?;
        if let Some(analysis) = &mut self.analysis {
            let result = tokio::time::timeout_at(until.deadline, analysis).await;
            let result = result.map_err(|_| anyhow::anyhow!("vacuumdb still runs"))?;
            self.analysis = None;
            if let Err(error) = result? {
                let error = chain(&error);
                work.push(format!(
                    "run `vacuumdb --all --analyze-in-stages`, which has failed: {error}"
                ));
            }
        }
        Ok(work)
    }
}
