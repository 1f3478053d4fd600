//! Clients that commit all the time with `psql` over TLS, and record the acknowledgements in a [`Ledger`].
//!
//! Each client runs on the host of its server or router, so it still reaches a primary that is cut off.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::PathBuf;
use std::process::Command;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::{COMMAND_TIMEOUT, Dialog, Host, Hosts, Workstation};
use crate::ledger::{Acknowledged, Entry, Ledger};
use crate::{client, programs};

/// Time before the next login. Each costs a process and a handshake.
const RECONNECT_DELAY: Duration = Duration::from_millis(700);

/// In the ledger, `writer` is the number of the client's host, and `port` that of the server's host.
pub struct Clients {
    shared: Arc<Shared>,
    tasks: JoinSet<()>,
}

struct Shared {
    workstation: Workstation,
    psql: PathBuf,
    errors: File,
    interval: Duration,
    ledger: Mutex<Ledger>,
    unrecorded: Mutex<Vec<Host>>,
}

impl Clients {
    /// Starts the router's client. `interval` is the time between the attempts of each client.
    pub fn start(hosts: &Hosts, interval: Duration) -> Result<Self> {
        let shared = Shared {
            workstation: hosts.workstation,
            psql: programs::postgresql_bin_dir()?.join("psql"),
            errors: File::create(hosts.logs.join("clients.log"))?,
            interval,
            ledger: Mutex::default(),
            unrecorded: Mutex::default(),
        };
        let mut clients = Clients {
            shared: Arc::new(shared),
            tasks: JoinSet::new(),
        };
        clients.add(Host::APP);
        Ok(clients)
    }

    /// Starts a client that writes on `host` whenever that is possible.
    pub fn add(&mut self, host: Host) {
        let shared = Arc::clone(&self.shared);
        self.tasks.spawn(async move {
            let mut entry = Entry {
                writer: host.0.into(),
                seq: 0,
            };
            loop {
                // `psql` logs why its session has ended.
                let _ = shared.write_in_session(host, &mut entry).await;
                sleep(RECONNECT_DELAY).await;
            }
        });
    }

    /// Keeps the commits of the clients on these hosts out of the ledger, until the next call.
    pub fn set_unrecorded(&self, hosts: Vec<Host>) {
        *self.shared.unrecorded() = hosts;
    }

    pub fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.shared.ledger()
    }

    /// Returns the acknowledged commits that the router's client has sent after `start`.
    pub fn routed_since(&self, start: Instant) -> Vec<Acknowledged> {
        let is_wanted =
            |it: &Acknowledged| it.entry.writer == i32::from(Host::APP.0) && it.sent > start;
        self.ledger()
            .acknowledged
            .iter()
            .copied()
            .filter(is_wanted)
            .collect()
    }

    /// Returns the rows of the ledger's table on the server of `host`.
    pub async fn rows(&self, host: Host) -> Result<BTreeSet<Entry>> {
        let mut psql = self.shared.psql(host)?;
        psql.args(["-c", "select writer, seq from ledger"]);
        let output = client::output(psql, COMMAND_TIMEOUT).await?;
        ensure!(
            output.status.success(),
            "{host}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        let mut present = BTreeSet::new();
        for line in String::from_utf8(output.stdout)?.lines() {
            let (writer, seq) = line.split_once('|').context("a row has one column")?;
            present.insert(Entry {
                writer: writer.parse()?,
                seq: seq.parse()?,
            });
        }
        Ok(present)
    }

    /// Returns the commits that were acknowledged before `end`, and that the server on `host` lacks.
    pub async fn missing(&self, host: Host, end: Instant) -> Result<Vec<Acknowledged>> {
        let present = self.rows(host).await?;
        let is_missing = |it: &Acknowledged| it.at < end && !present.contains(&it.entry);
        Ok(self
            .ledger()
            .acknowledged
            .iter()
            .copied()
            .filter(is_missing)
            .collect())
    }
}

impl Shared {
    fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.ledger.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn unrecorded(&self) -> MutexGuard<'_, Vec<Host>> {
        self.unrecorded
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    fn psql(&self, host: Host) -> Result<Command> {
        let way = match host {
            Host::APP => {
                "port=5000 sslmode=verify-full sslrootcert=/etc/primacy/router-tls/all.pem"
            }
            // A server that another service has started may have no TLS, and its commits count too.
            _ => "port=5432 sslmode=prefer",
        };
        let mut command = self.workstation.command_on(host, &self.psql)?;
        command.arg("-XqAt").arg(format!(
            "host={} {way} user=app password=secret dbname=postgres",
            host.address()
        ));
        Ok(command)
    }

    async fn write_in_session(&self, host: Host, entry: &mut Entry) -> Result<()> {
        let mut psql = self.psql(host)?;
        psql.args(["-v", "ON_ERROR_STOP=1"])
            .stderr(self.errors.try_clone()?);
        let mut session = Dialog::start(psql)?;
        // Refused writes would fill the log of a standby.
        while session.request("select pg_is_in_recovery();\n").await? == "t" {
            sleep(self.interval).await;
        }
        loop {
            entry.seq += 1;
            // `psql` prints the row only after the commit.
            let insert = format!(
                "insert into ledger (writer, seq) values ({}, {}) \
                 returning inet_server_addr() - inet '{}', substr(pg_walfile_name(pg_current_wal_insert_lsn()), 1, 8);\n",
                entry.writer,
                entry.seq,
                Host(0).address()
            );
            let sent = Instant::now();
            let row = session.request(&insert).await?;
            let (server, timeline) = row.split_once('|').context("the row has one column")?;
            let (port, timeline) = (server.parse()?, u32::from_str_radix(timeline, 16)?);
            if !self.unrecorded().contains(&host) {
                self.ledger().acknowledged.push(Acknowledged {
                    entry: *entry,
                    sent,
                    at: Instant::now(),
                    port,
                    timeline,
                });
            }
            sleep(self.interval).await;
        }
    }
}
