//! Runs the operations behind the console's buttons, and remembers their results.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use jiff::Timestamp;
use parking_lot::Mutex;
use primacy_client::operations::Outcome;
use primacy_client::secrets::scrub;
use serde_json::Value;
use tokio::sync::watch;

use super::App;
use super::access::Viewer;
use super::address::ClusterId;
use super::watched::Watched;

/// Number of results that are kept, of all clusters together.
const MAX_JOBS: usize = 50;

#[derive(Default)]
pub(super) struct Jobs {
    recent: Mutex<VecDeque<Arc<Job>>>,
    stopping: watch::Sender<bool>,
    /// Each job that must restore a setting holds a receiver.
    restoring: watch::Sender<()>,
}

pub(super) struct Job {
    cluster: ClusterId,
    pub(super) title: String,
    pub(super) at: Timestamp,
    /// When and how it has ended.
    pub(super) outcome: Mutex<Option<(Instant, Outcome)>>,
}

impl Jobs {
    /// Returns the jobs of a cluster, the newest first.
    pub(super) fn of(&self, cluster: &ClusterId) -> Vec<Arc<Job>> {
        let jobs = self.recent.lock();
        jobs.iter()
            .filter(|it| it.cluster == *cluster)
            .cloned()
            .collect()
    }

    /// Completes when the console begins to stop.
    pub(super) async fn stopping(&self) {
        let _ = self.stopping.subscribe().wait_for(|it| *it).await;
    }
}

/// Interrupts the jobs that have a temporary setting, and waits until they have restored it. Their requests have deadlines.
pub(super) async fn stop(app: &App) {
    app.jobs.stopping.send_replace(true);
    if !app.jobs.restoring.is_closed() {
        app.log("waiting until a switchover has restored synchronous_node_count");
        app.jobs.restoring.closed().await;
    }
}

/// Starts a confirmed operation, which completes if the browser disconnects. Logs who asked for it and how it ended.
pub(super) fn start(
    app: Arc<App>,
    viewer: &Viewer,
    watched: &Watched,
    title: String,
    has_temporary_setting: bool,
    operation: impl Future<Output = Outcome> + Send + 'static,
) {
    let subject = format!("cluster {}: {title}", watched.id.name);
    app.log(&format!("{subject}: requested by {}", viewer.0));
    let job = Arc::new(Job {
        cluster: watched.id.clone(),
        title,
        at: Timestamp::now(),
        outcome: Mutex::default(),
    });
    {
        let mut jobs = app.jobs.recent.lock();
        jobs.push_front(job.clone());
        jobs.truncate(MAX_JOBS);
    }
    let stored = Value::from(
        watched
            .observer
            .overview()
            .cluster
            .and_then(|it| Some(it.config?.value)),
    );
    let restoring = has_temporary_setting.then(|| app.jobs.restoring.subscribe());
    tokio::spawn(async move {
        let mut outcome = operation.await;
        scrub(&mut outcome.text, "", &stored);
        app.log(&format!(
            "{subject}: {}: {}",
            outcome.status.name(),
            outcome.text
        ));
        *job.outcome.lock() = Some((Instant::now(), outcome));
        drop(restoring);
    });
}
