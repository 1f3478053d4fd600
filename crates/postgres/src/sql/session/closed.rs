//! Recognizes a server that is starting or stopping, without a login. PostgreSQL logs each refused login as `FATAL`.

use std::path::Path;
use std::time::Duration;

use primacy_model::Readiness;
use tokio::time::Instant;

use crate::health::probe;
use crate::{Server, read_lossy};

/// Maximum time for the test. A disk or a postmaster that is slower gets the login.
const TEST_TIMEOUT: Duration = Duration::from_millis(100);
/// Maximum age of the status `starting`. A server that cannot write the next status still accepts logins.
const STARTING_MAX_AGE: Duration = Duration::from_secs(5);
/// The index of the status among the lines of `postmaster.pid`.
const STATUS_LINE: usize = 7;

impl Server {
    /// Returns whether the postmaster responds, and has announced that it refuses logins.
    pub(crate) async fn is_closed(&self, deadline: Instant) -> bool {
        let deadline = deadline.min(Instant::now() + TEST_TIMEOUT);
        self.has_announced_refusal(deadline).await
            && probe::responds_locally(&self.settings(), deadline).await
    }

    pub(crate) async fn has_announced_refusal(&self, deadline: Instant) -> bool {
        let Some(postmaster) = self.last_postmaster() else {
            return false;
        };
        let read = move |data_dir: &Path| {
            let path = data_dir.join("postmaster.pid");
            let text = read_lossy(&path).unwrap_or_default();
            let age = || path.metadata().ok()?.modified().ok()?.elapsed().ok();
            Ok(text.starts_with(&format!("{}\n", postmaster.pid))
                && match text.lines().nth(STATUS_LINE).map(str::trim) {
                    Some("stopping") => true,
                    Some("starting") | None => age().is_some_and(|it| it < STARTING_MAX_AGE),
                    Some(_) => false,
                })
        };
        self.in_data_dir(
            "reading postmaster.pid",
            deadline.min(Instant::now() + TEST_TIMEOUT),
            read,
        )
        .await
        .unwrap_or(false)
    }

    pub(super) async fn has_announced_readiness(&self, deadline: Instant) -> bool {
        let read =
            |data_dir: &Path| Ok(read_lossy(data_dir.join("postmaster.pid")).unwrap_or_default());
        let text = self
            .in_data_dir("reading postmaster.pid", deadline, read)
            .await
            .unwrap_or_default();
        self.last_postmaster()
            .is_some_and(|it| text.starts_with(&format!("{}\n", it.pid)))
            && text.lines().nth(STATUS_LINE).map(str::trim) == Some("ready")
    }

    pub(crate) async fn readiness(&self, deadline: Instant) -> Readiness {
        match self.is_closed(deadline).await {
            true => Readiness::Rejecting,
            false => super::readiness(&self.settings(), deadline).await,
        }
    }
}
