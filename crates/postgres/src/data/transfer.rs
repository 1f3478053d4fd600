//! Runs a program that fills the data directory from another server, and ends it if it stands still.
//!
//! A slow program must never be ended, and neither must one that gets its data elsewhere. So a program stands still only while it has a
//! connection to the source's port, and none of its processes reads or writes a file.

use std::ffi::OsStr;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use procfs::process::Process;
use rustix::process::Signal;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use crate::process::activity::{Connections, moved_pages, waits_for_disk};
use crate::process::command::{Output, Run};
use crate::process::postmaster;
use crate::{Conninfo, Error, OperationLimit, Server, responds_to_connections};

/// Time between two measurements, and maximum time for the source to respond to a new connection.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Time after which a transfer from a silent source is reported. It spans two attempts to connect.
const SILENCE_DELAY: Duration = Duration::from_secs(4);
/// Maximum time for which a copy waits for a silent source. With the default `wal_sender_timeout`, the source gives up then too.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(60);
/// Time after which a transfer from a responding source is reported.
const STALL_DELAY: Duration = Duration::from_secs(60);
/// Maximum time for any other standstill. It is long, because all work is lost, and an interrupted rewind needs a new copy.
const STALL_TIMEOUT: Duration = Duration::from_secs(600);
/// Pages that show that data has begun to arrive. Before that, the source may spread a checkpoint over any time.
const BEGUN_PAGES: u64 = 256;
/// The environment variable that marks all processes of a transfer. Its value is the data directory.
const MARK: &str = "PRIMACY_TRANSFER_INTO";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Transfer {
    BaseBackup,
    Rewind,
    /// It may keep an idle session while another host sends the files.
    CustomMethod,
}

/// For how long a transfer has done no work.
#[derive(Default)]
struct Standstill {
    /// While the source has not responded.
    silent: Duration,
    /// After data had begun to arrive.
    stalled: Duration,
}

impl Standstill {
    fn reported(&self) -> Option<Duration> {
        (self.silent >= SILENCE_DELAY || self.stalled >= STALL_DELAY)
            .then(|| self.silent.max(self.stalled))
    }

    fn ends(&self, kind: Transfer) -> bool {
        self.silent.max(self.stalled) >= STALL_TIMEOUT
            || kind == Transfer::BaseBackup && self.silent >= SILENCE_TIMEOUT
    }
}

impl Conninfo {
    /// Makes libpq notice a host that has rebooted. For a silent host, it waits as long as [`STALL_TIMEOUT`].
    pub(crate) fn with_keepalives(self) -> Self {
        self.with("keepalives_idle", "10")
            .with("keepalives_interval", "10")
            .with("keepalives_count", "60")
    }
}

impl Server {
    /// Like [`Run::output`]. Errors: [`Error::Deadline`] if the program stands still.
    pub(crate) async fn transfer(
        &self,
        kind: Transfer,
        run: Run<'_>,
        source: Option<&Conninfo>,
        until: &OperationLimit,
    ) -> Result<Output, Error> {
        let (sender, started) = oneshot::channel();
        let run = run.env(MARK, &self.settings().data_dir).report_pid(sender);
        let watch = async {
            Some(
                self.until_standstill(kind, started.await.ok()?, source?)
                    .await,
            )
        };
        let result = tokio::select! {
            output = run.output(until) => output.map_err(Error::from),
            Some(error) = watch => Err(error),
        };
        self.memory(|memory| memory.stalled_transfer = None);
        result
    }

    async fn until_standstill(&self, kind: Transfer, pid: i32, source: &Conninfo) -> Error {
        let (mut pages, mut still) = (0, Standstill::default());
        // Counting rounds leaves out the time in which this host was frozen.
        while !still.ends(kind) {
            let hosts = source.addresses();
            let measured = tokio::task::spawn_blocking(move || measure(pid, &hosts)).await;
            let pause = sleep(CHECK_INTERVAL);
            match measured.ok().flatten() {
                Some((moved, peer)) if moved == pages => {
                    let (host, deadline) = (peer.ip().to_string(), Instant::now() + CHECK_INTERVAL);
                    still.silent = match responds_to_connections(&host, peer.port(), deadline).await
                    {
                        true => Duration::ZERO,
                        false => still.silent + CHECK_INTERVAL,
                    };
                    if pages >= BEGUN_PAGES && kind != Transfer::CustomMethod {
                        still.stalled += CHECK_INTERVAL;
                    }
                }
                other => (pages, still) = (other.map_or(0, |it| it.0), Standstill::default()),
            }
            self.memory(|memory| memory.stalled_transfer = still.reported());
            pause.await;
        }
        Error::deadline(format!("waiting for data from {}", source.address()))
    }
}

/// Returns the pages that a program and its children have moved, and the source's address. `None` unless they may be waiting for it.
fn measure(pid: i32, hosts: &[(String, u16)]) -> Option<(u64, SocketAddr)> {
    let processes = [vec![pid], postmaster::descendants(pid)].concat();
    if processes.iter().copied().any(waits_for_disk) {
        return None;
    }
    let connections = Connections::read();
    let peer = (processes.iter().flat_map(|pid| connections.of(*pid)))
        .map(|it| it.remote_address)
        .find(|it| hosts.iter().any(|(_, port)| *port == it.port()))?;
    // A child that has exited has no figures. Those of a live child, such as one of another user, must not be missing.
    let alive = processes
        .into_iter()
        .filter(|it| postmaster::start_ticks(*it).is_some());
    Some((alive.map(moved_pages).sum::<Option<u64>>()?, peer))
}

/// Kills the processes of earlier transfers, which survive an agent that is killed. Blocks.
pub(crate) fn kill_leftovers(data_dir: &Path) {
    for pid in postmaster::pids() {
        let environment = Process::new(pid)
            .and_then(|it| it.environ())
            .unwrap_or_default();
        if environment
            .get(OsStr::new(MARK))
            .is_some_and(|it| it == data_dir)
            && !postmaster::is_postgres(pid)
        {
            tracing::info!("killing process {pid} of an interrupted copy");
            postmaster::kill(pid, Signal::KILL);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_standstill_is_reported_before_it_ends_a_transfer() {
        for (kind, silent, stalled, expected) in [
            (Transfer::BaseBackup, 2, 58, (false, false)),
            (Transfer::BaseBackup, 4, 0, (true, false)),
            (Transfer::BaseBackup, 60, 0, (true, true)),
            (Transfer::BaseBackup, 0, 598, (true, false)),
            (Transfer::BaseBackup, 0, 600, (true, true)),
            (Transfer::Rewind, 60, 60, (true, false)),
            (Transfer::Rewind, 600, 0, (true, true)),
        ] {
            let [silent, stalled] = [silent, stalled].map(Duration::from_secs);
            let still = Standstill { silent, stalled };
            assert_eq!((still.reported().is_some(), still.ends(kind)), expected);
        }
    }
}
