//! The leader's tasks: advancing group time and expiring leases.

use std::sync::Arc;
use std::time::Duration;

use openraft::ServerState;
use openraft::rt::WatchReceiver;
use primacy_dcs::boottime;
use tokio::time::{Instant, sleep};

use crate::clock::LeaderEpoch;
use crate::command::{Action, Answer, Command};
use crate::core::{Core, propose};
use crate::members;
use crate::message::Reply;
use crate::types::{Raft, Vote};

/// Maximum time between checks for the next lease deadline. A lease with a longer TTL expires on the millisecond. Timers stop during
/// suspension, so this also bounds the delay after the host resumes.
const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Maximum time to wait for the leader's own proposal before it is repeated.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs the leader's tasks whenever this member leads, until the member stops.
pub(crate) async fn lead(core: Arc<Core>, raft: Raft) {
    let mut metrics = raft.server_metrics();
    loop {
        let leading = metrics
            .wait_until(|metrics| metrics.state == ServerState::Leader)
            .await;
        let Ok(vote) = leading.map(|metrics| metrics.vote) else {
            return;
        };
        match take_over(&raft, vote).await {
            Some(epoch) => {
                tracing::info!("raft: {} is the leader of the store", core.addr);
                *core.lock_epoch() = Some(epoch);
                tokio::select! {
                    () = expire_leases(&core, &raft, epoch, vote) => {}
                    () = members::complete(&raft) => {}
                }
                *core.lock_epoch() = None;
                tracing::info!("raft: {} is no longer the leader of the store", core.addr);
            }
            None => sleep(Duration::from_millis(100)).await,
        }
    }
}

/// Begins a leader epoch. The entry may take long on slow disks, and a copy would only delay it, so only a new vote ends the wait.
async fn take_over(raft: &Raft, vote: Vote) -> Option<LeaderEpoch> {
    let group = crate::lineage::new_name();
    let command = Command {
        reign: 0,
        at: 0,
        action: Action::Lead { group },
        level: 0,
    };
    let mut metrics = raft.server_metrics();
    let write = async {
        // openraft refuses writes until a majority has responded to the new leader.
        let mut data = raft.data_metrics();
        data.wait_until(|it| it.last_quorum_acked.is_some())
            .await
            .ok()?;
        raft.client_write(command).await.ok()
    };
    let written = tokio::select! {
        written = write => written,
        _ = metrics.wait_until(|it| it.state != ServerState::Leader || it.vote != vote) => return None,
    };
    match written?.data {
        // Start the clock after the entry was applied, so that it never overestimates elapsed time.
        Answer::Led { reign: epoch, now } => Some(LeaderEpoch {
            index: epoch,
            base: now,
            anchor: boottime(),
        }),
        _ => None,
    }
}

/// Expires leases on time until the leader epoch ends.
async fn expire_leases(core: &Core, raft: &Raft, epoch: LeaderEpoch, vote: Vote) {
    let mut metrics = raft.server_metrics();
    let replica = core.incarnation().replica.clone();
    loop {
        let leading = {
            let metrics = metrics.borrow_and_update();
            metrics.state == ServerState::Leader && metrics.vote == vote
        };
        let (present, next) = replica.read(|state| (state.reign, state.next_deadline()));
        if !leading || present != epoch.index {
            return;
        }
        let now = epoch.at(boottime());
        let pause = match next {
            Some(deadline) if deadline < now => {
                match propose(raft, epoch, Action::Tick, Instant::now() + PROPOSAL_TIMEOUT).await {
                    Ok(_) => continue,
                    Err(Reply::Lost { .. }) => Duration::ZERO,
                    Err(_) => Duration::from_millis(50),
                }
            }
            Some(deadline) => EXPIRY_CHECK_INTERVAL.min(Duration::from_millis(deadline - now + 1)),
            None => EXPIRY_CHECK_INTERVAL,
        };
        tokio::select! {
            () = sleep(pause) => {}
            changed = metrics.changed() => if changed.is_err() { return },
        }
    }
}
