//! Distinguishes a server whose queries compete for the CPU from one that hangs. No HA rule depends on the result.

use std::time::Duration;

use procfs::process::Process;
use tokio::time::{Instant, timeout_at};

use crate::Server;
use crate::process::postmaster;

/// Time for which a missed query counts. A saturated server answers some queries in between.
const SYMPTOM_MAX_AGE: Duration = Duration::from_secs(60);
/// With fewer runnable processes for each core, a query of some milliseconds ends well within its timeout.
const MIN_PER_CORE: usize = 16;

impl Server {
    /// Returns how many of PostgreSQL's processes are runnable, if that explains why it has recently missed a status query.
    pub async fn saturation(&self, deadline: Instant) -> Option<usize> {
        self.memory(|it| it.unanswered_at)
            .filter(|at| at.elapsed() < SYMPTOM_MAX_AGE)?;
        let pid = self.last_postmaster()?.pid;
        let count = tokio::task::spawn_blocking(move || {
            let is_runnable = |pid: &i32| {
                Process::new(*pid)
                    .and_then(|it| it.stat())
                    .is_ok_and(|it| it.state == 'R')
            };
            let count = postmaster::descendants(pid)
                .into_iter()
                .filter(is_runnable)
                .count();
            let cores = std::thread::available_parallelism().ok()?.get();
            (count >= MIN_PER_CORE * cores).then_some(count)
        });
        timeout_at(deadline, count).await.ok()?.ok()?
    }
}
