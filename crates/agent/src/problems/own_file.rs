//! Reads the agent's file as the next start would.

use std::sync::Arc;

use primacy_config::{ConfigError, Effective, TimingLimits};
use primacy_model::{Problem, ProblemKind};
use serde_json::Value;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{Instant, timeout_at};

pub(crate) type Reader = Arc<dyn Fn() -> Result<Value, ConfigError> + Send + Sync>;

#[derive(Default)]
pub(super) struct OwnFile {
    pub(super) problem: Option<Problem>,
    /// A disk that hangs must not get a thread for each test.
    running: Option<JoinHandle<anyhow::Result<()>>>,
}

impl OwnFile {
    pub(super) async fn test(
        &mut self,
        read: &Reader,
        effective: &Arc<Effective>,
        deadline: Instant,
    ) {
        let (name, read, current) = (&effective.local.name, read.clone(), effective.clone());
        let test = move || {
            let next = Effective::build(
                &read()?,
                &current.dynamic,
                TimingLimits::of(&current.local.dcs),
            )?;
            Ok(crate::api::test_certificates(&next.local.restapi)?)
        };
        if let Ok(result) = timeout_at(
            deadline,
            self.running.get_or_insert_with(|| spawn_blocking(test)),
        )
        .await
        {
            self.running = None;
            self.problem = result.ok().and_then(Result::err).map(|error| {
                let text = format!("the agent of {name} keeps its old settings, and would not start again: {error:#}");
                Problem::new(ProblemKind::ConfigUnusable, name, text)
            });
        }
    }
}
