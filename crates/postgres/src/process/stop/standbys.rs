//! Ends the physical walsenders that delay a shutdown, and that no successor depends on.
//!
//! A walsender with a full socket delays the shutdown checkpoint. After that, each one waits for its consumer's confirmation. A consumer
//! that is disconnected gets the rest of the WAL from the next primary.

use std::convert::Infallible;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use primacy_model::PostmasterIdentity;
use procfs::process::Process;
use rustix::process::Signal;
use tokio::time::sleep;

use super::{Sender, Successors};
use crate::process::activity::Connections;
use crate::process::postmaster;

/// Time between two measurements. No member accepts writes meanwhile.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Equal measurements after which a walsender stands still. They outlast a round trip between continents.
const STILL_CHECKS: u32 = 4;

#[derive(Default, PartialEq)]
struct Measurement {
    /// It contains the position that was sent.
    title: Vec<String>,
    /// Bytes that the consumer's host has not acknowledged. Unknown for a Unix socket.
    queued: Option<u32>,
}

struct Watched {
    process: PostmasterIdentity,
    is_successor: bool,
    was_behind: bool,
    last: Measurement,
    still_checks: u32,
    is_terminated: bool,
}

impl Watched {
    /// Returns whether the walsender has done all that the shutdown needs of it so far.
    fn measure(&mut self, connections: &Connections, has_checkpoint: bool) -> bool {
        if !postmaster::is_alive(self.process) {
            // An exit after a standstill may be that of `wal_sender_timeout`.
            self.is_terminated |= self.still_checks >= STILL_CHECKS && self.last.queued != Some(0);
            self.still_checks = 0;
            return has_checkpoint && !self.is_terminated;
        }
        let pid = self.process.pid;
        let now = Measurement {
            title: Process::new(pid)
                .and_then(|it| it.cmdline())
                .unwrap_or_default(),
            queued: connections.of(pid).map(|it| it.tx_queue).max(),
        };
        let waits = has_checkpoint || now.queued.map_or(self.was_behind, |it| it > 0);
        self.still_checks = match waits && now == self.last {
            true => self.still_checks + 1,
            false => 0,
        };
        self.last = now;
        !waits && !self.is_terminated
    }
}

pub(super) async fn end_unneeded(
    senders: Vec<(&i32, &Sender)>,
    successors: &Successors,
    has_checkpoint: &AtomicBool,
) -> Infallible {
    let names = match successors {
        Successors::Unknown => return std::future::pending().await,
        Successors::Itself => &[][..],
        Successors::OneOf(names) => names,
    };
    let physical = senders.into_iter().filter(|(_, it)| it.logical.is_none());
    let mut watched = Vec::from_iter(physical.filter_map(|(&pid, sender)| {
        Some(Watched {
            process: PostmasterIdentity {
                pid,
                start_ticks: postmaster::start_ticks(pid)?,
            },
            is_successor: names
                .iter()
                .any(|it| it.eq_ignore_ascii_case(&sender.application)),
            was_behind: sender.is_behind,
            last: Measurement::default(),
            still_checks: 0,
            is_terminated: false,
        })
    }));
    while !watched.is_empty() {
        sleep(CHECK_INTERVAL).await;
        let Ok(connections) = tokio::task::spawn_blocking(Connections::read).await else {
            break;
        };
        let has_checkpoint = has_checkpoint.load(Ordering::Relaxed);
        // A successor that streams from another standby is never served, so all walsenders stay.
        let mut is_served = *successors == Successors::Itself;
        for sender in &mut watched {
            is_served |= sender.measure(&connections, has_checkpoint) && sender.is_successor;
        }
        for sender in &mut watched {
            if is_served && sender.still_checks >= STILL_CHECKS && !sender.is_terminated {
                tracing::info!(
                    "the shutdown does not wait for walsender {}, whose consumer takes no WAL",
                    sender.process.pid
                );
                sender.is_terminated = true;
            }
            // A walsender that blocks on its last message needs another signal.
            if sender.is_terminated {
                let _ = postmaster::signal(sender.process, Signal::TERM);
            }
        }
    }
    std::future::pending().await
}
