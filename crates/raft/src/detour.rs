//! Sends a member's own requests to the other members while its disk is full or hangs, or while it copies the log. Its agent keeps its
//! leases that way.
//!
//! Such a member may not know the leader. It asks all members, and only the leader of its own group serves the
//! request. A change that arrives by two routes is applied once, because both copies have the same id.

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, sleep};

use crate::core::Core;
use crate::message::{Body, Call, Reply, Request};
use crate::peers::{AskError, Lane};

/// Maximum duration of a write before the disk counts as hanging. A wrong guess costs only a request to each member.
const WRITE_TIMEOUT: Duration = Duration::from_millis(500);

/// Time between two checks of the disk while a request waits for its response.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Performs a request of this member's own agent.
pub(crate) async fn call(core: &Core, body: Body, deadline: Instant) -> Reply {
    let own = Call {
        body: body.clone(),
        forwarded: false,
        group: None,
    };
    let mut may_be_applied = false;
    // The usual attempt continues meanwhile, because a leader with a slow disk may still serve it.
    let while_waiting = async {
        loop {
            if is_needed(core) {
                may_be_applied = true;
                match ask_others(core, &body, deadline).await {
                    None | Some(Reply::Lost { .. }) => {}
                    Some(reply) => return reply,
                }
            }
            sleep(CHECK_INTERVAL).await;
        }
    };
    let reply = tokio::select! {
        biased;
        reply = core.call(own, deadline) => reply,
        reply = while_waiting => reply,
    };
    match reply {
        Reply::Unavailable { reason } if may_be_applied => Reply::Lost { reason },
        Reply::Unavailable { .. } if is_needed(core) => {
            ask_others(core, &body, deadline).await.unwrap_or(reply)
        }
        reply => reply,
    }
}

fn is_needed(core: &Core) -> bool {
    let hangs = core.incarnation().disk.write_duration() > WRITE_TIMEOUT;
    let lacks_leader =
        hangs || core.has_failed.load(Ordering::Relaxed) || core.recovering.load(Ordering::Relaxed);
    lacks_leader && !core.is_outside() && !core.has_given_up_data()
}

/// Returns the leader's response, or [`Reply::Lost`]. `None`: no member has applied the request.
async fn ask_others(core: &Core, body: &Body, deadline: Instant) -> Option<Reply> {
    let request = Request::Call(Call {
        body: body.clone(),
        forwarded: true,
        group: Some(core.incarnation().replica.group()?),
    });
    let others = core.contacts();
    let mut replies: FuturesUnordered<_> = others
        .iter()
        .map(|other| core.peers.ask(other, Lane::Calls, &request, deadline))
        .collect();
    let mut lost = None;
    while let Some(reply) = replies.next().await {
        match reply {
            Ok(Reply::Lost { reason }) | Err(AskError::Lost(reason)) => {
                lost = Some(Reply::Lost { reason });
            }
            Ok(Reply::Unavailable { .. }) | Err(_) => {}
            Ok(reply) => return Some(reply),
        }
    }
    lost
}
