//! Finds out whether the local WAL is part of a primary's history.

use std::path::Path;
use std::time::Duration;

use primacy_model::{
    ControlState, Lsn, PostmasterIdentity, Process, Readiness, SystemIdentifier, Timeline,
};
use tokio::time::Instant;

use crate::data::backup_label::start_of_backup;
use crate::sql::connection::Connection;
use crate::sql::conninfo::Conninfo;
use crate::sql::session::readiness;
use crate::sql::walsender_client::WalsenderClient;
use crate::wal::history::{Lineage, fork, lineage};
use crate::wal::same_wal::{Content, WalSource};
use crate::{Error, OperationLimit, Server};

/// Additional time for a comparison that needs a WAL file from the archive. The member takes no other step meanwhile.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum time to read the WAL that a standby has not replayed. It covers about a gigabyte, and a later attempt has less left to read.
const WAL_READ_TIMEOUT: Duration = Duration::from_secs(4);

/// Where this server's WAL ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LocalPosition {
    pub timeline: Timeline,
    /// The replay position, or the shutdown checkpoint of a former primary.
    pub lsn: Lsn,
    /// The server is a standby, or last ran as one.
    pub in_recovery: bool,
}

/// Whether the local WAL has diverged from the primary's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Divergence {
    /// The server must be rewound or reinitialized.
    Diverged,
    /// The server can follow the primary. A stopped standby may have more WAL than was compared, so it must be compared again after replay.
    Same,
    /// All WAL in the files of a crashed primary, or of a standby that accepts no connections, is the primary's.
    SameToEnd,
    /// The histories fit, but no record could be compared, because this server or the primary and its archive lack the WAL.
    Unverifiable,
    /// The histories differ, but a rewind would be premature. The other server is a standby that may only lag behind a change of timeline,
    /// or this server has not replayed up to the fork yet.
    Contradicted,
    /// The primary has this system identifier, which is not the local one.
    OtherSystem(SystemIdentifier),
    /// Unknown at present; retry later.
    Undecided,
}

/// The server with which the local WAL is compared.
struct Upstream {
    conninfo: Conninfo,
    wal: WalSource,
    /// A standby may lag, so it can confirm the local WAL, but cannot show a divergence.
    is_primary: bool,
    /// The local server belongs to a standby cluster.
    is_remote: bool,
}

/// Returns whether the histories alone show that the local WAL is not part of the other server's.
fn leaves_history(local: LocalPosition, mine: &Lineage, theirs: &Lineage) -> bool {
    fork(mine, theirs).is_none_or(|(timeline, at)| timeline != local.timeline || local.lsn > at)
}

impl Server {
    /// Returns the end of the local WAL, whether or not the server runs, or `None` if it is unknown at present.
    pub async fn local_position(&self, deadline: Instant) -> Option<LocalPosition> {
        let mut replayed = None;
        if let Ok(Process::Running(_)) = self.process(deadline).await
            && let Ok(running) = self.running_lsn(deadline).await
        {
            let (lsn, in_recovery) = running?;
            match self.local_identity(deadline).await {
                Ok(identity) => {
                    return Some(LocalPosition {
                        timeline: identity.timeline,
                        lsn,
                        in_recovery,
                    });
                }
                // Often because pg_hba.conf does not allow local replication sessions.
                Err(_) => replayed = in_recovery.then_some(lsn),
            }
        }
        let recorded = self.recorded_position(deadline).await?;
        // The control file of a running standby lags behind what it has replayed.
        let Some(lsn) = replayed.filter(|lsn| *lsn > recorded.lsn) else {
            return Some(recorded);
        };
        let later = self.local_history(recorded.timeline.next(), deadline);
        if later.await.ok()?.is_none() {
            return Some(LocalPosition {
                timeline: recorded.timeline,
                lsn,
                in_recovery: true,
            });
        }
        // Its timeline may lag too. A CHECKPOINT that has no restartpoint to make, as the second one, brings the file up to date.
        for _ in 0..2 {
            self.checkpoint(deadline).await.ok()?;
        }
        let recorded = self.recorded_position(deadline).await;
        recorded.filter(|recorded| recorded.lsn >= lsn)
    }

    /// Returns the end of the WAL according to the control file, or `None` if the server is a running or crashed primary.
    async fn recorded_position(&self, deadline: Instant) -> Option<LocalPosition> {
        let control = self.control_file(deadline).await.ok()?.data;
        let standby = control
            .min_recovery_timeline
            .filter(|_| control.min_recovery_lsn != Lsn::ZERO);
        Some(match (control.state, standby) {
            (
                ControlState::ShutDownInRecovery | ControlState::InArchiveRecovery,
                Some(timeline),
            ) => LocalPosition {
                timeline,
                lsn: control.min_recovery_lsn,
                in_recovery: true,
            },
            // Recovery made no progress, so the WAL ends where it did when the server was a primary.
            (
                ControlState::ShutDown
                | ControlState::ShutDownInRecovery
                | ControlState::InArchiveRecovery,
                _,
            ) => LocalPosition {
                timeline: control.checkpoint_timeline?,
                lsn: control.checkpoint_lsn,
                in_recovery: false,
            },
            _ => return None,
        })
    }

    /// Returns the flush position of a running primary or the replay position of a standby, and whether the server is a standby. Returns
    /// `None` while a standby without a WAL receiver still replays local WAL: it accepts connections before it has finished.
    async fn running_lsn(&self, deadline: Instant) -> Result<Option<(Lsn, bool)>, Error> {
        // The startup process shows a wait event other than I/O when it has nothing to replay.
        let sql = "SELECT pg_is_in_recovery(), CASE WHEN pg_is_in_recovery() \
                   THEN pg_last_wal_replay_lsn() ELSE pg_current_wal_flush_lsn() END, \
                   EXISTS (SELECT 1 FROM pg_catalog.pg_stat_activity WHERE backend_type = 'startup' \
                   AND (wait_event IS NULL OR wait_event_type = 'IO')) \
                   AND NOT EXISTS (SELECT 1 FROM pg_catalog.pg_stat_get_wal_receiver() WHERE pid IS NOT NULL \
                   AND status NOT IN ('waiting', 'connecting'))";
        let rows = self.query(sql, deadline).await?;
        let unknown = || Error::NotPossible("PostgreSQL gave no position".into());
        let row = rows.first().ok_or_else(unknown)?;
        let lsn = row
            .get(1)
            .and_then(|text| text.parse().ok())
            .ok_or_else(unknown)?;
        let replays = row.get(2) == Some("t");
        Ok((!replays).then_some((lsn, row.get(0) == Some("t"))))
    }

    /// IDENTIFY_SYSTEM of the local server: the timeline that a standby is on.
    pub async fn local_identity(&self, deadline: Instant) -> Result<crate::SystemIdentity, Error> {
        let settings = self.settings();
        let local = settings.own_server(
            &settings.local_replication,
            &settings.replication,
            &settings.database,
        );
        let mut client = WalsenderClient::connect(&local, &settings.replication, deadline).await?;
        client.identify_system(deadline).await
    }

    /// Compares this server with a primary. A slow archive may delay the result beyond the deadline.
    pub async fn check_divergence(&self, primary: &Conninfo, deadline: Instant) -> Divergence {
        self.check_against(primary, false, deadline).await
    }

    /// Compares this server with the upstream of a standby cluster, which may be a standby itself.
    pub async fn check_remote_divergence(
        &self,
        remote: &Conninfo,
        deadline: Instant,
    ) -> Divergence {
        self.check_against(remote, true, deadline).await
    }

    /// Returns whether the local timeline is one of the remote primary's history, and no twin of one. Returns `None` if that is unknown.
    pub async fn shares_timeline(&self, remote: &Conninfo, deadline: Instant) -> Option<bool> {
        let local = self.local_position(deadline).await?;
        let mut upstream = self.find_upstream(remote, true, deadline).await.ok()?;
        let until = OperationLimit::deadline(deadline + ARCHIVE_TIMEOUT);
        let mine = self.ancestors(local.timeline, deadline).await.ok()?;
        if fork(&lineage(&mine, local.timeline), &upstream.wal.lineage)?.0 != local.timeline {
            return Some(false);
        }
        let found = self.verified_fork((local.timeline, local.lsn), &mut upstream.wal, &until);
        Some(found.await.ok()??.0 == local.timeline)
    }

    /// Returns the timeline of a standby cluster's upstream, and the text of its history file. The first timeline has none.
    pub(crate) async fn remote_history(
        &self,
        remote: &Conninfo,
        deadline: Instant,
    ) -> Result<(Timeline, String), Error> {
        let upstream = self.find_upstream(remote, true, deadline).await?.conninfo;
        let replication = &self.settings().replication;
        let mut client = WalsenderClient::connect(&upstream, replication, deadline).await?;
        let timeline = client.identify_system(deadline).await?.timeline;
        Ok((timeline, client.timeline_history(timeline, deadline).await?))
    }

    async fn check_against(
        &self,
        hosts: &Conninfo,
        allows_standby: bool,
        deadline: Instant,
    ) -> Divergence {
        // The upstream's position must be read after the local one.
        let upstream = Box::pin(self.find_upstream(hosts, allows_standby, deadline));
        let until = OperationLimit::deadline(deadline + ARCHIVE_TIMEOUT);
        let compared = async {
            let postmaster = self.process(deadline).await?.postmaster();
            if postmaster.is_none()
                || readiness(&self.settings(), deadline).await != Readiness::Accepting
            {
                return Box::pin(self.compare_files(postmaster, upstream, deadline, &until)).await;
            }
            match self.local_position(deadline).await {
                Some(local) => self.compare(local, &mut upstream.await?, &until).await,
                None => Ok(Divergence::Undecided),
            }
        };
        compared.await.unwrap_or_else(|error| match error {
            Error::OtherSystem { identifier, .. } => Divergence::OtherSystem(identifier),
            error => {
                tracing::warn!("cannot compare timelines: {error}");
                Divergence::Undecided
            }
        })
    }

    /// Returns the identity of the server behind `client`. Fails if it belongs to another cluster, whose timelines mean nothing here.
    pub(crate) async fn identify_same_system(
        &self,
        client: &mut WalsenderClient,
        other: &Conninfo,
        deadline: Instant,
    ) -> Result<crate::SystemIdentity, Error> {
        let identified = client.identify_system(deadline).await?;
        let own = self.control_file(deadline).await?.data.system_identifier;
        match own.as_ref() == Some(&identified.system_identifier) {
            true => Ok(identified),
            false => Err(Error::OtherSystem {
                address: other.address(),
                identifier: identified.system_identifier,
            }),
        }
    }

    /// Compares a server that is stopped, or that runs and accepts no connections. Such a standby may need WAL from the primary before
    /// it accepts any.
    async fn compare_files(
        &self,
        postmaster: Option<PostmasterIdentity>,
        upstream: impl Future<Output = Result<Upstream, Error>>,
        deadline: Instant,
        until: &OperationLimit,
    ) -> Result<Divergence, Error> {
        if postmaster.is_some_and(|postmaster| self.receives_wal(postmaster)) {
            return Ok(Divergence::Undecided);
        }
        let is_running = postmaster.is_some();
        let recorded = self.recorded_position(deadline).await;
        let label = |data_dir: &Path| Ok(start_of_backup(data_dir));
        let backup = self.in_data_dir("reading backup_label", deadline, label);
        let Some(start) = recorded.or(backup.await?) else {
            return match is_running {
                true => Ok(Divergence::Undecided),
                false => self.compare_crashed(upstream, deadline, until).await,
            };
        };
        let state = self.control_file(deadline).await?.data.state;
        let is_stopped_primary = !is_running && state == ControlState::ShutDown;
        let mut upstream = upstream.await?;
        let mine = lineage(
            &self.ancestors(start.timeline, deadline).await?,
            start.timeline,
        );
        if !leaves_history(start, &mine, &upstream.wal.lineage) {
            let limit = deadline.min(Instant::now() + WAL_READ_TIMEOUT);
            match self.end_of_wal(start, limit).await {
                Ok(end) => match self.compare(end.position, &mut upstream, until).await? {
                    Divergence::Same => return Ok(Divergence::SameToEnd),
                    Divergence::Unverifiable => return Ok(Divergence::Unverifiable),
                    // pg_rewind sees only WAL that was replayed, so a stopped standby must run first.
                    Divergence::Diverged
                        if is_running && end.is_reached
                            || is_stopped_primary && end.position.timeline == start.timeline =>
                    {
                        return Ok(Divergence::Diverged);
                    }
                    _ => {}
                },
                Err(error) => tracing::info!("{error}"),
            }
        }
        let is_stopped_standby = !is_running && !is_stopped_primary && recorded.is_some();
        Ok(match self.compare(start, &mut upstream, until).await? {
            // pg_rewind cannot work on a base backup that has never run, and the start of a backup is no position of its data.
            Divergence::Diverged if is_running || recorded.is_some() => Divergence::Diverged,
            Divergence::Same | Divergence::Unverifiable if is_stopped_standby => Divergence::Same,
            _ => Divergence::Undecided,
        })
    }

    /// Finds out whether the primary has all WAL of a former primary that has crashed. Its data then contains no change that the
    /// primary lacks, because PostgreSQL writes the WAL first. Other WAL needs a crash recovery first, so the result is `Undecided`.
    async fn compare_crashed(
        &self,
        upstream: impl Future<Output = Result<Upstream, Error>>,
        deadline: Instant,
        until: &OperationLimit,
    ) -> Result<Divergence, Error> {
        let Some(end) = self.end_after_crash(deadline).await? else {
            return Ok(Divergence::Undecided);
        };
        Ok(
            match self.compare(end, &mut upstream.await?, until).await? {
                Divergence::Same => Divergence::SameToEnd,
                Divergence::Unverifiable => Divergence::Unverifiable,
                _ => Divergence::Undecided,
            },
        )
    }

    /// Returns where the WAL of a primary that has crashed ends, without a recovery. Its postmaster must have exited. Returns `None` if
    /// the end is uncertain.
    pub(super) async fn end_after_crash(
        &self,
        deadline: Instant,
    ) -> Result<Option<LocalPosition>, Error> {
        let Some((start, _)) = self.last_wal_after_crash(deadline).await? else {
            return Ok(None);
        };
        let limit = deadline.min(Instant::now() + WAL_READ_TIMEOUT);
        let end = self.end_of_wal(start, limit).await?;
        Ok((end.is_reached && end.position.timeline == start.timeline).then_some(end.position))
    }

    /// Returns a position shortly before the end of the WAL of a primary that has crashed, and that of its last checkpoint.
    pub(super) async fn last_wal_after_crash(
        &self,
        deadline: Instant,
    ) -> Result<Option<(LocalPosition, Lsn)>, Error> {
        // A backend that has outlived its postmaster may still write WAL.
        if self.kill_leftovers(deadline).await? > 0 {
            return Ok(None);
        }
        let control = self.control_file(deadline).await?;
        let timeline = control.data.checkpoint_timeline;
        let Some(timeline) = timeline.filter(|_| control.data.state.is_a_primarys()) else {
            return Ok(None);
        };
        // Only the end of the WAL matters, and gigabytes may lie before it.
        let pages = self.sample_wal(&control, deadline).await.into_iter();
        let start = LocalPosition {
            timeline,
            lsn: pages.flatten().fold(control.data.checkpoint_lsn, Lsn::max),
            in_recovery: true,
        };
        Ok(Some((start, control.data.checkpoint_lsn)))
    }

    /// Compares the local WAL up to this position: first the histories, and then the content.
    async fn compare(
        &self,
        local: LocalPosition,
        upstream: &mut Upstream,
        until: &OperationLimit,
    ) -> Result<Divergence, Error> {
        let (timeline, flushed) = (upstream.wal.identity.timeline, upstream.wal.identity.lsn);
        tracing::info!(
            "local position: timeline={} lsn={} in_recovery={}, primary timeline={timeline}",
            local.timeline,
            local.lsn,
            local.in_recovery
        );
        let diverged = match upstream.is_primary {
            true => Divergence::Diverged,
            false => Divergence::Contradicted,
        };
        let history = self.ancestors(local.timeline, until.deadline).await?;
        let mine = lineage(&history, local.timeline);
        if leaves_history(local, &mine, &upstream.wal.lineage) {
            return Ok(diverged);
        }
        // A rewound server must replay up to the primary's insert position at the time of the rewind, which may not be flushed yet.
        if local.lsn > flushed
            && let Some(inserted) = self
                .insert_position(&upstream.conninfo, until.deadline)
                .await
            && local.lsn > inserted
        {
            return Ok(diverged);
        }
        // A delayed replica may have received the timeline of a test, which it would follow later.
        if upstream.is_remote
            && let Some(later) = self.later_timelines(local.timeline, "").await.last()
            && let shared = fork(
                &lineage(&later.history, later.timeline),
                &upstream.wal.lineage,
            )
            && shared.is_none_or(|it| it.0 != later.timeline)
        {
            tracing::warn!(
                "pg_wal has timeline {}, which {} does not have",
                later.timeline,
                upstream.conninfo.address()
            );
            return Ok(Divergence::Contradicted);
        }
        let content = self.compare_content(&mine, local.lsn, &mut upstream.wal, until);
        Ok(match Box::pin(content).await? {
            Content::Same => Divergence::Same,
            Content::DiffersAt(at) if at >= flushed => Divergence::Undecided,
            Content::DiffersAt(_) => {
                tracing::warn!(
                    "the WAL before {} differs from the primary's: two members created timeline {}",
                    local.lsn,
                    local.timeline
                );
                diverged
            }
            Content::NotOnSource | Content::NotLocal => Divergence::Unverifiable,
        })
    }

    /// Returns the end of the WAL that a primary has not flushed yet. Members that never use pg_rewind may have no login to ask for it.
    async fn insert_position(&self, primary: &Conninfo, deadline: Instant) -> Option<Lsn> {
        let session = self.connect_primary(primary, deadline).await;
        let sql = "SELECT pg_catalog.pg_current_wal_insert_lsn()";
        session.ok()?.value(sql, deadline).await.ok()??.parse().ok()
    }

    /// Connects to the first of the hosts that is a primary. With `allows_standby`, any host serves if none is.
    async fn find_upstream(
        &self,
        hosts: &Conninfo,
        allows_standby: bool,
        deadline: Instant,
    ) -> Result<Upstream, Error> {
        let replication = &self.settings().replication;
        let attempt = |one: Conninfo, is_primary: bool| async move {
            let mut client = WalsenderClient::connect(&one, replication, deadline).await?;
            // `default_transaction_read_only` can make a primary look like a standby.
            if is_primary && client.show("transaction_read_only", deadline).await? != "off" {
                self.connect_primary(&one, deadline).await?;
            }
            Ok((one, client, is_primary))
        };
        let (conninfo, client, is_primary) = match hosts.try_hosts(|it| attempt(it, true)).await {
            Err(_) if allows_standby => hosts.try_hosts(|it| attempt(it, false)).await?,
            found => found?,
        };
        Ok(Upstream {
            wal: self.identify_source(client, &conninfo, deadline).await?,
            conninfo,
            is_primary,
            is_remote: allows_standby,
        })
    }

    /// Returns the first of the hosts that is a primary, and a session on it.
    pub(crate) async fn find_primary(
        &self,
        candidates: &Conninfo,
        deadline: Instant,
    ) -> Result<(Conninfo, Connection), Error> {
        let attempt = |one| async move {
            let connection = self.connect_primary(&one, deadline).await?;
            Ok((one, connection))
        };
        candidates.try_hosts(attempt).await
    }

    /// Connects as the rewind user. Fails if the server is in recovery.
    pub(crate) async fn connect_primary(
        &self,
        primary: &Conninfo,
        deadline: Instant,
    ) -> Result<Connection, Error> {
        let settings = self.settings();
        let credentials = settings.rewind_credentials();
        let connection = Connection::open(primary, credentials, "Patroni", true, deadline).await?;
        match connection
            .value("SELECT pg_catalog.pg_is_in_recovery()", deadline)
            .await?
            .as_deref()
        {
            Some("f") => Ok(connection),
            _ => Err(Error::NotPossible(format!(
                "{} is still in recovery",
                primary.address()
            ))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::parse_history;

    #[test]
    fn the_histories_show_most_divergences() {
        let of = |text: &str, current| {
            let history = parse_history(&text.replace(", ", "\n")).unwrap();
            lineage(&history, Timeline(current))
        };
        let (first, all) = ("1 0/10", "1 0/10, 2 0/20, 4 0/40");
        let restored = "1 0/20, 2 0/10, 4 0/40";
        for (case, mine, timeline, lsn, theirs, expected) in [
            (
                "a later timeline",
                "1 0/10, 2 0/20, 4 0/40, 5 0/50",
                6,
                0x60,
                all,
                true,
            ),
            ("the same timeline", all, 5, 0x99, all, false),
            ("no history file", "", 5, 0x99, all, false),
            ("before the switch", first, 2, 0x15, all, false),
            ("at the switch", first, 2, 0x20, all, false),
            ("past the switch", first, 2, 0x21, all, true),
            ("not an ancestor", "1 0/10, 2 0/20", 3, 0x25, all, true),
            (
                "the parent left elsewhere",
                "1 0/10, 2 0/20, 4 0/30",
                5,
                0x99,
                all,
                true,
            ),
            ("an ancestor left elsewhere", "1 0/9", 2, 0x15, all, true),
            ("the first timeline", "", 1, 0x5, all, false),
            ("at the target of a restore", "", 1, 0x10, restored, false),
            ("discarded by a restore", "", 1, 0x15, restored, true),
        ] {
            let local = LocalPosition {
                timeline: Timeline(timeline),
                lsn: Lsn(lsn),
                in_recovery: true,
            };
            let found = leaves_history(local, &of(mine, timeline), &of(theirs, 5));
            assert_eq!(found, expected, "{case}");
        }
    }
}
