//! Measures the walsenders during a fast shutdown, and ends those that [`choice`] names.
//!
//! A logical walsender, or one with a full socket, delays the shutdown checkpoint. After that, each one waits for its consumer's
//! confirmation.

mod choice;

use std::convert::Infallible;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use primacy_model::PostmasterIdentity;
use procfs::process::Process;
use rustix::process::Signal;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

use self::choice::{Consumer, Progress, Reason, choose};
use super::{SENDERS_TIMEOUT, StopPolicy};
use crate::Server;
use crate::process::activity::Connections;
use crate::process::postmaster;
use crate::replication::standbys::retransmits;

/// Time between two measurements. No member accepts writes meanwhile.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Equal measurements after which a walsender stands still. They outlast a round trip between continents.
const STILL_CHECKS: u32 = 4;
/// Equal measurements after which a consumer counts as lost, if [`StopPolicy::is_verified`]. A slow disk delays it for less than these 5 s.
const LOST_CHECKS: u32 = 50;
/// Retransmissions in a row after which a consumer's host counts as lost. They take at least 6 s, so a candidate that has just responded
/// keeps its connection.
const LOST_HOST_RETRANSMISSIONS: u32 = 5;

/// The state of the shutdown checkpoint. Other parts of the stop read it from the disk, which may hang.
#[derive(Default)]
pub(super) struct Checkpoint {
    /// [`super::StopEvent::CheckpointWritten`] was reported.
    pub(super) is_reported: AtomicBool,
    /// The time for logical consumers is over, and the checkpoint is still missing.
    pub(super) is_overdue: AtomicBool,
}

#[derive(Default, PartialEq)]
struct Measurement {
    /// It contains the position that was sent.
    title: Vec<String>,
    /// Bytes that the consumer's host has not acknowledged. Unknown for a Unix socket.
    queued: Option<u32>,
}

pub(super) struct Walsender {
    process: PostmasterIdentity,
    consumer: Consumer,
    /// Before the stop, more WAL was unsent than a Unix socket holds.
    was_behind: bool,
    last: Measurement,
    still_checks: u32,
    is_terminated: bool,
}

impl Walsender {
    fn new(process: PostmasterIdentity, application: &str, logical: Option<&str>) -> Self {
        Walsender {
            process,
            consumer: Consumer {
                application: application.to_owned(),
                logical: logical.map(str::to_owned),
                progress: Progress::Receiving,
            },
            was_behind: false,
            last: Measurement::default(),
            still_checks: 0,
            is_terminated: false,
        }
    }

    fn measure(
        &mut self,
        connections: &Connections,
        has_checkpoint: bool,
        policy: &StopPolicy,
    ) -> Progress {
        if self.is_terminated {
            return Progress::Disconnected;
        }
        if !postmaster::is_alive(self.process) {
            // An exit after a standstill may be that of `wal_sender_timeout`.
            let has_timed_out = self.still_checks >= STILL_CHECKS && self.last.queued != Some(0);
            return match has_checkpoint && !has_timed_out {
                true => Progress::Served,
                false => Progress::Disconnected,
            };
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
        match self.still_checks {
            LOST_CHECKS.. if policy.is_verified && self.consumer.logical.is_none() => {
                Progress::HostLost
            }
            STILL_CHECKS.. => Progress::Stalled,
            _ if waits => Progress::Receiving,
            _ => Progress::Served,
        }
    }

    fn terminate(&mut self, reason: Reason) {
        let pid = self.process.pid;
        match reason {
            Reason::HostLost => tracing::info!(
                "the shutdown does not wait for walsender {pid}, whose consumer does not respond"
            ),
            Reason::Unneeded => tracing::info!(
                "the shutdown does not wait for walsender {pid}, whose consumer takes no WAL"
            ),
            Reason::DelaysCheckpoint => tracing::warn!(
                "a logical consumer ({}) delays the shutdown, because it has not confirmed all WAL: terminating its \
                 walsender. The slot keeps the unconfirmed changes",
                self.consumer.logical.as_deref().unwrap_or_default()
            ),
        }
        self.is_terminated = true;
        if let Err(error) = postmaster::signal(self.process, Signal::TERM) {
            tracing::warn!("cannot terminate walsender {pid}: {error}");
        }
    }
}

impl Server {
    /// Lists the walsenders while the server still accepts queries. Their process titles do not show reliably which ones are logical.
    pub(super) async fn walsenders(&self) -> Vec<Walsender> {
        let sql = "SELECT pid, CASE WHEN a.datid IS NOT NULL THEN \
                   coalesce('slot ' || slot_name, 'application ' || application_name) END, application_name, \
                   (SELECT CASE WHEN NOT pg_is_in_recovery() THEN pg_current_wal_flush_lsn() - sent_lsn > 262144 END \
                    FROM pg_catalog.pg_stat_replication r WHERE r.pid = a.pid) \
                   FROM pg_catalog.pg_stat_activity a LEFT JOIN pg_catalog.pg_replication_slots ON active_pid = pid \
                   WHERE backend_type = 'walsender'";
        let rows = self.query(sql, Instant::now() + SENDERS_TIMEOUT).await;
        let rows = rows.unwrap_or_default();
        Vec::from_iter(rows.iter().filter_map(|row| {
            let pid = row.get(0)?.parse().ok()?;
            let process = PostmasterIdentity {
                pid,
                start_ticks: postmaster::start_ticks(pid)?,
            };
            Some(Walsender {
                was_behind: row.get(3) == Some("t"),
                ..Walsender::new(process, row.get(2).unwrap_or_default(), row.get(1))
            })
        }))
    }

    /// Ends walsenders for as long as the shutdown of this postmaster lasts.
    pub(super) async fn end_walsenders(
        &self,
        identity: PostmasterIdentity,
        mut senders: Vec<Walsender>,
        policy: &StopPolicy,
        checkpoint: &Checkpoint,
    ) -> Infallible {
        mark_lost_hosts(&mut senders).await;
        let (mut is_overdue, mut is_list_complete) = (false, false);
        loop {
            let consumers = Vec::from_iter(senders.iter().map(|it| &it.consumer));
            let reasons = choose(&consumers, &policy.successors, is_overdue);
            for (sender, reason) in senders.iter_mut().zip(reasons) {
                if sender.is_terminated {
                    // A walsender that blocks on its last message needs another signal.
                    let _ = postmaster::signal(sender.process, Signal::TERM);
                } else if let Some(reason) = reason {
                    sender.terminate(reason);
                }
            }
            sleep(CHECK_INTERVAL).await;
            let has_checkpoint = checkpoint.is_reported.load(Ordering::Relaxed);
            is_overdue = !has_checkpoint && checkpoint.is_overdue.load(Ordering::Relaxed);
            if is_overdue && !is_list_complete {
                self.add_unlisted_logical(identity, &mut senders);
                is_list_complete = true;
            }
            if !senders.is_empty()
                && let Ok(connections) = spawn_blocking(Connections::read).await
            {
                for sender in &mut senders {
                    sender.consumer.progress = sender.measure(&connections, has_checkpoint, policy);
                }
            }
        }
    }

    /// Adds the logical walsenders that the query has missed, because it failed or they connected just after it.
    fn add_unlisted_logical(&self, identity: PostmasterIdentity, senders: &mut Vec<Walsender>) {
        for (process, title) in postmaster::children(identity.pid, &self.settings()) {
            // A physical walsender changes this title when it sends WAL.
            if title.starts_with("walsender ")
                && title.ends_with(" START_REPLICATION")
                && senders.iter().all(|it| it.process != process)
            {
                senders.push(Walsender::new(process, "", Some(&title)));
            }
        }
    }
}

async fn mark_lost_hosts(senders: &mut [Walsender]) {
    for sender in senders {
        let pid = sender.process.pid;
        let is_lost = spawn_blocking(move || retransmits(pid, LOST_HOST_RETRANSMISSIONS));
        if let Ok(Some(true)) = is_lost.await {
            sender.consumer.progress = Progress::HostLost;
        }
    }
}
