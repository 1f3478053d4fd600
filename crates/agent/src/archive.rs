//! Runs the work for the WAL archive beside the HA loop, so that no promotion waits for it.

use std::sync::Arc;

use primacy_model::{SystemIdentifier, Timeline};
use primacy_postgres::{Conninfo, Server};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::published::StatusSnapshot;

type Snapshots = watch::Receiver<Arc<StatusSnapshot>>;

/// Starts the tasks, which run for as long as the agent does.
pub(crate) fn spawn(server: &Server, snapshots: &Snapshots) {
    tokio::spawn(server.clone().archive_kept_wal_forever());
    tokio::spawn(server.clone().watch_archive_gaps());
    tokio::spawn(follow_progress(server.clone(), snapshots.clone()));
    tokio::spawn(complete_archive(server.clone(), snapshots.clone()));
}

async fn follow_progress(server: Server, mut snapshots: Snapshots) {
    while snapshots.changed().await.is_ok() {
        let status = Arc::clone(&snapshots.borrow_and_update());
        if let Some(view) = &status.view {
            let has_same_data = view.initialize.system_identifier()
                == status.observation.system_identifier.as_ref();
            let leader = view
                .leader_member()
                .filter(|it| has_same_data && it.name != status.name);
            let address = leader.and_then(|it| it.data.connection());
            let address = address.map(|it| Conninfo::new(&it.host, it.port, ""));
            server.set_archived_by_leader(view.status.archived.clone(), address);
        }
    }
}

async fn complete_archive(server: Server, mut snapshots: Snapshots) {
    loop {
        let status = Arc::clone(&snapshots.borrow_and_update());
        let now = Instant::now();
        let (Some(primary), Some(view), true) = (
            archiving_primary(&status),
            &status.view,
            status.holds_lock(now),
        ) else {
            match snapshots.changed().await {
                Ok(()) => continue,
                Err(_) => return,
            }
        };
        let has_ended = async {
            let ended = snapshots.wait_for(|it| archiving_primary(it) != Some(primary));
            ended.await.is_ok()
        };
        tokio::select! {
            () = server.complete_archive(primary.0, primary.1, view.status.archived.as_ref()) => {}
            agent_runs = has_ended => if !agent_runs {
                return;
            }
        }
    }
}

/// Returns the data and the timeline of the server, if it is a primary with an archive.
fn archiving_primary(status: &StatusSnapshot) -> Option<(&SystemIdentifier, Timeline)> {
    let observed = &status.observation;
    let wal = observed.wal.as_ref().filter(|it| it.archives)?;
    observed.system_identifier.as_ref().zip(wal.timeline)
}
