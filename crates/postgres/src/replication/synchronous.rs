//! Puts `synchronous_standby_names` into effect.
//!
//! Sessions show a new value before all processes use it. Until then, a commit may be acknowledged by the previous value,
//! and a standby that is added to `/sync` may lack that commit. Two kinds of processes matter:
//!
//! 1. The checkpointer sets the flag that makes commits wait at all. It reads the files between two checkpoints, and while
//!    it spreads the writes of one, but not while it syncs files.
//! 2. A walsender releases commits by the names that it has read. It does so only for a standby with a `sync_priority`, and
//!    on a primary. A walsender without one, such as that of a logical consumer or a base backup, first has to read the new
//!    names, which give it one. PostgreSQL shows no priority before the standby has reported a flush position, so a
//!    walsender without that position matters too. On a standby no walsender matters: a promotion gives it no priority
//!    before it has read the files.
//!
//! The postmaster signals all processes before it accepts another connection, so after the response to a new connection each
//! process has the signal. From then on, a process has read the files if it
//!
//! * is an idle walsender: it releases no commit before it has handled the signal, or
//! * is the checkpointer, and has gone from one idle wait to another (see [`Round`]), or
//! * has made progress three times: a round of its loop changes the WAL position, or the number of written buffers, at most
//!   twice, and each round begins with the files, or
//! * has started since.
//!
//! The wait ends at a deadline. The names then count as not in effect: no member is added to `/sync`, and a standby is
//! promoted only after it has removed all others from there. So no member that may lack an acknowledged commit can take over.

mod file_settings;

use std::collections::BTreeMap;
use std::time::Duration;

use itertools::Itertools;
use primacy_model::{Lsn, Readiness};
use rustix::process::Signal;
use tokio::time::{Instant, sleep};

use crate::config::listening::local_host;
use crate::process::activity::sleeps_without_signals;
use crate::process::postmaster;
use crate::sql::session::readiness;
use crate::{Error, LocalAddress, Server};

const NAME: &str = "synchronous_standby_names";
/// Time between two queries while a condition in the server is waited for.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Maximum time that the names may delay a promotion. A server that is not busy needs a tenth of a second.
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum age of the statistics that PostgreSQL before version 15 shows: half a second, and a margin.
const STATISTICS_MAX_AGE: Duration = Duration::from_millis(600);
/// Changes of a process's position that prove that it has begun another round.
const CHANGES_OF_A_ROUND: u32 = 3;
/// Time for which an idle checkpointer is watched closely after its signal. It needs about a millisecond, and a promotion waits for it.
const ROUND_TIMEOUT: Duration = Duration::from_millis(20);

/// The evidence that an idle checkpointer has run a round of its loop, which begins with the files.
///
/// Its wait event alone proves nothing. A checkpointer that gets no processor time stays idle, and commits wait for no standby meanwhile.
#[derive(Clone, Copy, PartialEq)]
enum Round {
    NotRequested,
    /// It was idle, and then got a signal. The reload's signal is not enough, because the end of a checkpoint can swallow its wakeup.
    Requested(i32),
    /// It has handled that signal, and has slept since. So it has left its idle wait, and the next one follows a round.
    Begun,
}

impl Round {
    /// Gathers further evidence about a checkpointer that was just seen idle.
    async fn advance(self, pid: i32) -> Self {
        if self != Round::Requested(pid) {
            postmaster::kill(pid, Signal::HUP);
        }
        let until = Instant::now() + ROUND_TIMEOUT;
        while !sleeps_without_signals(pid) {
            if Instant::now() >= until {
                return Round::Requested(pid);
            }
            sleep(Duration::from_millis(1)).await;
        }
        Round::Begun
    }
}

impl Server {
    /// Overrides the configured value in future configuration files; `None` omits the parameter. Does not affect a running server.
    pub fn remember_synchronous_standby_names(&self, value: Option<&str>) {
        self.memory(|memory| {
            memory
                .overrides
                .insert(NAME.into(), value.map(str::to_owned))
        });
    }

    /// Puts a value into effect on a standby that is about to be promoted. Gives up early: the promotion is possible without.
    ///
    /// Errors: [`Error::Deadline`] leaves the outcome unknown.
    pub async fn prepare_synchronous_standby_names(
        &self,
        value: Option<&str>,
        deadline: Instant,
    ) -> Result<(), Error> {
        let deadline = deadline.min(Instant::now() + PROMOTION_TIMEOUT);
        self.change_synchronous_standby_names(value, deadline).await
    }

    /// Overrides the configured value (`None` removes it), writes the files, and reloads. Returns when commits wait for these standbys.
    async fn change_synchronous_standby_names(
        &self,
        value: Option<&str>,
        deadline: Instant,
    ) -> Result<(), Error> {
        self.remember_synchronous_standby_names(value);
        self.write_parameters(None, deadline).await?;
        self.reload(deadline).await?;
        // Outside of synchronous mode, `ALTER SYSTEM` may have set another value.
        let managed = self.settings().agent_parameters.contains(NAME);
        let wanted = value.filter(|_| managed);
        let expected = self.value_in_files(NAME, wanted, deadline).await?;
        let show = format!("SELECT pg_catalog.current_setting('{NAME}')");
        loop {
            let rows = self.query(&show, deadline).await?;
            if rows.first().and_then(|row| row.get(0)) == Some(expected.as_str()) {
                break;
            }
            if Instant::now() >= deadline {
                return Err(Error::deadline(format!("the change of {NAME}")));
            }
            sleep(POLL_INTERVAL).await;
        }
        match expected.is_empty() {
            true => Ok(()),
            false => self.wait_until_names_effective(deadline).await,
        }
    }

    /// Tries TCP too, because the Unix socket may have been deleted. A refused login is a response.
    async fn postmaster_responds(&self, deadline: Instant) -> bool {
        let settings = self.settings();
        if readiness(&settings, deadline).await != Readiness::NoAnswer {
            return true;
        }
        let mut by_tcp = (*settings).clone();
        by_tcp.local = LocalAddress::Tcp(local_host(&settings.listen_addresses).to_owned());
        matches!(settings.local, LocalAddress::Unix(_))
            && readiness(&by_tcp, deadline).await != Readiness::NoAnswer
    }

    /// Waits until no process can acknowledge commits by an older value; the module comment says why that is so.
    async fn wait_until_names_effective(&self, deadline: Instant) -> Result<(), Error> {
        let late =
            |what: String| Error::deadline(format!("waiting until {NAME} is in effect in {what}"));
        while !self.postmaster_responds(deadline).await {
            if Instant::now() >= deadline {
                let address = self.settings().local_conninfo().address();
                return Err(late(format!(
                    "the postmaster, which accepts no connection at {address},"
                )));
            }
            sleep(POLL_INTERVAL).await;
        }
        let version = "SELECT pg_catalog.current_setting('server_version_num')::int / 10000";
        let rows = self.query(version, deadline).await?;
        let version = rows.first().and_then(|row| row.get(0));
        let major = version.and_then(|version| version.parse().ok());
        let major: u32 = major.unwrap_or(crate::MIN_MAJOR);
        let began = Instant::now();
        // Process id to its position, and how often that has changed.
        let mut waited_for: Option<BTreeMap<String, (String, u32)>> = None;
        let mut round = Round::NotRequested;
        loop {
            let mut rows = self.query(&busy_processes(major), deadline).await?;
            let checkpointer = rows.iter().position(|row| row.get(2) == Some("t"));
            let idle = checkpointer.filter(|it| rows[*it].get(3) == Some("t"));
            match idle.and_then(|it| Some((it, rows[it].get(0)?.parse().ok()?))) {
                Some((index, _)) if round == Round::Begun => drop(rows.remove(index)),
                Some((_, pid)) => {
                    round = round.advance(pid).await;
                    if round == Round::Begun {
                        continue;
                    }
                }
                None => {}
            }
            let mut busy: BTreeMap<String, (String, u32)> = rows
                .iter()
                .filter_map(|row| {
                    let position = row.get(1).unwrap_or_default().to_owned();
                    Some((row.get(0)?.to_owned(), (position, 0)))
                })
                .collect();
            if let Some(before) = &waited_for {
                busy.retain(|pid, (position, changes)| {
                    let Some((last, count)) = before.get(pid) else {
                        return false;
                    };
                    if major >= 15 || began.elapsed() >= STATISTICS_MAX_AGE {
                        *changes = count + u32::from(position != last);
                    }
                    *changes < CHANGES_OF_A_ROUND
                });
            }
            if busy.is_empty() && checkpointer.is_some() {
                return Ok(());
            }
            if Instant::now() >= deadline {
                return Err(late(match checkpointer {
                    Some(_) => format!("the processes {}", busy.into_keys().join(", ")),
                    None => "the checkpointer, which is still starting,".into(),
                }));
            }
            // A checkpointer that is not listed yet may have inherited the old value.
            waited_for = checkpointer.map(|_| busy);
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Puts a value into effect (`None` removes it) and keeps it over the one in the settings: rewrites the
    /// files, reloads, waits until commits wait for these standbys, and writes a little WAL. Returns the
    /// flush position after the change was active: a standby that confirms it has confirmed under the new
    /// rule.
    ///
    /// Errors: [`Error::Deadline`] leaves the outcome unknown.
    pub async fn set_synchronous_standby_names(
        &self,
        value: Option<&str>,
        deadline: Instant,
    ) -> Result<Lsn, Error> {
        self.change_synchronous_standby_names(value, deadline)
            .await?;
        // After an error, an explicit transaction would stay open on the pooled session, and fail each later query.
        let write = "SET LOCAL synchronous_commit = off; SELECT pg_catalog.txid_current()";
        self.query(write, deadline).await?;
        let sql = "SELECT pg_catalog.pg_current_wal_flush_lsn()";
        let rows = self.query(sql, deadline).await?;
        let lsn = rows
            .last()
            .and_then(|row| row.get(0))
            .and_then(|text| text.parse().ok());
        lsn.ok_or_else(|| Error::NotPossible("PostgreSQL gave no flush position".into()))
    }
}

/// The checkpointer, and the walsenders that can acknowledge commits and are not idle. The columns are the process id, a position that
/// grows while the process works, whether it is the checkpointer, and whether that is idle.
fn busy_processes(major: u32) -> String {
    let written = match major {
        17.. => "buffers_written FROM pg_catalog.pg_stat_checkpointer",
        _ => "buffers_checkpoint FROM pg_catalog.pg_stat_bgwriter",
    };
    format!(
        "SELECT a.pid, coalesce(r.sent_lsn::text, (SELECT {written})::text), a.backend_type = 'checkpointer', \
             a.wait_event = 'CheckpointerMain' \
         FROM pg_catalog.pg_stat_activity a LEFT JOIN pg_catalog.pg_stat_replication r USING (pid) \
         WHERE a.backend_type = 'checkpointer' \
         OR NOT pg_catalog.pg_is_in_recovery() AND r.state IN ('streaming', 'stopping') \
             AND (r.sync_priority > 0 OR r.flush_lsn IS NULL) \
             AND (pg_catalog.lower(a.wait_event) IN ('walsendermain', 'walsenderwaitforwal', 'walsenderwritedata', \
                 'waitforstandbyconfirmation')) IS NOT TRUE"
    )
}
