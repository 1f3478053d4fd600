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
use crate::wal::history::{HistoryLine, end_of, parse_history};
use crate::wal::same_wal::OtherWal;
use crate::{Error, Server};

/// The timeline that initdb creates. It has no history file.
const FIRST_TIMELINE: Timeline = Timeline(1);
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
    /// The server can follow the primary. A stopped standby may have more WAL than was compared.
    Same,
    /// All WAL in the files of a crashed primary, or of a standby that accepts no connections, is the primary's.
    SameToEnd,
    /// The primary has this system identifier, which is not the local one.
    OtherSystem(SystemIdentifier),
    /// Unknown at present; retry later.
    Undecided,
}

/// The WAL position and the history of a primary.
#[derive(Clone, Copy, Debug)]
pub struct PrimaryPosition<'a> {
    pub timeline: Timeline,
    /// The WAL insert position, read after the local position.
    pub inserted: Lsn,
    /// The timeline history, or `None` if it could not be fetched.
    pub history: Option<&'a [HistoryLine]>,
}

/// Decides whether the local WAL is part of the primary's. `local_history` is the history of the local timeline, if its file exists.
/// `checkpoint_end` is the end of a former primary's shutdown checkpoint record, if it is known and no WAL follows it.
///
/// Two members that are promoted independently from the same timeline choose the same new timeline number. Therefore the two histories must
/// agree on every switch point that they share, and on the primary's timeline the local position must not be ahead. Otherwise PostgreSQL
/// would refuse to stream, or would stream incompatible WAL.
pub fn divergence(
    local: LocalPosition,
    local_history: Option<&[HistoryLine]>,
    primary: PrimaryPosition<'_>,
    checkpoint_end: Option<Lsn>,
) -> Divergence {
    let diverged = |diverged: bool| {
        if diverged {
            Divergence::Diverged
        } else {
            Divergence::Same
        }
    };
    if local.timeline > primary.timeline {
        return Divergence::Diverged;
    }
    let left_at = |history: &[HistoryLine], timeline: Timeline| {
        let line = history.iter().find(|line| line.timeline == timeline);
        line.map(|line| line.switch_lsn)
    };
    if let (Some(mine), Some(theirs)) = (local_history, primary.history)
        && mine
            .iter()
            .any(|line| left_at(theirs, line.timeline) != Some(line.switch_lsn))
    {
        return Divergence::Diverged;
    }
    if local.timeline == primary.timeline {
        return diverged(local.lsn > primary.inserted);
    }
    let Some(history) = primary.history else {
        return Divergence::Same;
    };
    match end_of(history, local.timeline) {
        Some(switch) => diverged(match local.in_recovery {
            true => local.lsn > switch,
            false => local.lsn >= switch || checkpoint_end != Some(switch),
        }),
        None => Divergence::Diverged,
    }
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

    /// Compares this server with a primary.
    pub async fn check_divergence(&self, primary: &Conninfo, deadline: Instant) -> Divergence {
        let compared = async {
            let postmaster = self.process(deadline).await?.postmaster();
            if postmaster.is_none()
                || readiness(&self.settings(), deadline).await != Readiness::Accepting
            {
                return self.compare_files(postmaster, primary, deadline).await;
            }
            match self.local_position(deadline).await {
                Some(local) => self.compare(local, primary, deadline).await,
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
        primary: &Conninfo,
        deadline: Instant,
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
                false => self.compare_crashed(primary, deadline).await,
            };
        };
        let at_start = self.compare(start, primary, deadline).await?;
        // pg_rewind cannot work on a base backup that has never run, and the start of a backup is no position of its data.
        let otherwise = match (recorded, &at_start) {
            (Some(_), Divergence::Same) if is_running => Divergence::Undecided,
            (None, _) if !is_running || at_start == Divergence::Same => Divergence::Undecided,
            _ => at_start.clone(),
        };
        if at_start != Divergence::Same {
            return Ok(otherwise);
        }
        let limit = deadline.min(Instant::now() + WAL_READ_TIMEOUT);
        let end = match self.end_of_wal(start, limit).await {
            Ok(end) => end,
            Err(error) => {
                tracing::info!("{error}");
                return Ok(otherwise);
            }
        };
        let at_end = match end.position == start {
            true => at_start,
            false => self.compare(end.position, primary, deadline).await?,
        };
        Ok(match at_end {
            Divergence::Same => Divergence::SameToEnd,
            // pg_rewind sees only WAL that was replayed, so a stopped standby must run first.
            Divergence::Diverged if is_running && end.is_reached => Divergence::Diverged,
            _ => otherwise,
        })
    }

    /// Finds out whether the primary has all WAL of a former primary that has crashed. Its data then contains no change that the
    /// primary lacks, because PostgreSQL writes the WAL first. Any other result needs a crash recovery, and is `Undecided`.
    async fn compare_crashed(
        &self,
        primary: &Conninfo,
        deadline: Instant,
    ) -> Result<Divergence, Error> {
        let Some(end) = self.end_after_crash(deadline).await? else {
            return Ok(Divergence::Undecided);
        };
        Ok(match self.compare(end, primary, deadline).await? {
            Divergence::Same => Divergence::SameToEnd,
            _ => Divergence::Undecided,
        })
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

    pub(crate) async fn compare(
        &self,
        local: LocalPosition,
        primary: &Conninfo,
        deadline: Instant,
    ) -> Result<Divergence, Error> {
        let settings = self.settings();
        let (primary, session) = match self.find_primary(primary, deadline).await {
            Ok((primary, session)) => (primary, Ok(session)),
            Err(error @ Error::NotPossible(_)) => return Err(error),
            // Members that never use pg_rewind may be allowed to do nothing but replicate.
            Err(error) => (primary.clone(), Err(error)),
        };
        let mut client =
            WalsenderClient::connect(&primary, &settings.replication, deadline).await?;
        if let Err(error) = &session
            && (primary.addresses().len() != 1
                || client.show("transaction_read_only", deadline).await? != "off")
        {
            return Err(Error::NotPossible(error.to_string()));
        }
        let identified = self
            .identify_same_system(&mut client, &primary, deadline)
            .await?;
        let theirs = identified.timeline;
        tracing::info!(
            "local position: timeline={} lsn={} in_recovery={}, primary timeline={theirs}",
            local.timeline,
            local.lsn,
            local.in_recovery
        );
        let mut history = None;
        let mut local_history = None;
        let mut checkpoint_end = None;
        if local.timeline <= theirs && theirs > FIRST_TIMELINE {
            match client.timeline_history(theirs, deadline).await {
                Ok(text) => history = parse_history(&text).ok(),
                Err(error) => tracing::warn!("no history of timeline {theirs}: {error}"),
            }
            local_history = match self.local_history(local.timeline, deadline).await? {
                Some((lines, _)) => Some(lines),
                None if local.timeline == FIRST_TIMELINE => Some(Vec::new()),
                None => None,
            };
        }
        if local.timeline < theirs && !local.in_recovery {
            checkpoint_end = self
                .end_of_checkpoint(local.lsn, local.timeline, deadline)
                .await;
        }
        let inserted = match &session {
            Ok(session) => {
                let inserted = "SELECT pg_catalog.pg_current_wal_insert_lsn()";
                let inserted = session.value(inserted, deadline).await?;
                inserted.and_then(|text| text.parse().ok())
            }
            // The primary may have inserted more than it has flushed. A local position beyond that yields `Undecided` below.
            Err(_) => Some(identified.lsn.max(local.lsn)),
        };
        let primary = PrimaryPosition {
            timeline: theirs,
            inserted: inserted.ok_or_else(|| Error::NotPossible("it gave no position".into()))?,
            history: history.as_deref(),
        };
        let by_history = divergence(local, local_history.as_deref(), primary, checkpoint_end);
        if by_history != Divergence::Same {
            return Ok(by_history);
        }
        // A rewound server must replay up to the primary's insert position at the time of the rewind, which may not be flushed yet.
        // Streaming never gets that far, so only a byte comparison can prove that such WAL is the primary's.
        let unflushed = local.timeline == theirs && local.lsn > identified.lsn;
        let same = match &session {
            Ok(session) => {
                let primary = OtherWal::Primary(session, local.timeline..=theirs);
                self.has_same_wal(local, &primary, deadline).await
            }
            Err(error) => Err(Error::NotPossible(error.to_string())),
        };
        let same = same.unwrap_or_else(|error| {
            tracing::info!("the WAL itself was not compared: {error}");
            None
        });
        if same == Some(false) {
            tracing::warn!(
                "the WAL before {} differs from the primary's: two members created timeline {}",
                local.lsn,
                local.timeline
            );
        }
        Ok(match same {
            Some(false) => Divergence::Diverged,
            None if unflushed => Divergence::Undecided,
            _ => Divergence::Same,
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

    #[test]
    fn divergence_rules() {
        use Divergence::{Diverged, Same};
        let line = |timeline, lsn| HistoryLine {
            timeline: Timeline(timeline),
            switch_lsn: Lsn(lsn),
            reason: String::new(),
        };
        let history = [line(1, 100), line(2, 200), line(4, 400)];
        for (case, timeline, lsn, in_recovery, primary, known, end, expected) in [
            ("ahead", 6, 0, true, 5, true, None, Diverged),
            ("equal", 5, 999, true, 5, true, None, Same),
            ("equal, former primary", 5, 999, false, 5, true, None, Same),
            (
                "standby before the switch",
                2,
                150,
                true,
                5,
                true,
                None,
                Same,
            ),
            ("standby at the switch", 2, 200, true, 5, true, None, Same),
            (
                "standby past the switch",
                2,
                201,
                true,
                5,
                true,
                None,
                Diverged,
            ),
            (
                "primary past the switch",
                2,
                300,
                false,
                5,
                true,
                Some(200),
                Diverged,
            ),
            (
                "primary at the switch",
                2,
                200,
                false,
                5,
                true,
                Some(300),
                Diverged,
            ),
            (
                "primary whose checkpoint ends at the switch",
                2,
                150,
                false,
                5,
                true,
                Some(200),
                Same,
            ),
            (
                "primary whose checkpoint ends elsewhere",
                2,
                150,
                false,
                5,
                true,
                Some(180),
                Diverged,
            ),
            (
                "primary whose checkpoint end is not known",
                2,
                150,
                false,
                5,
                true,
                None,
                Diverged,
            ),
            (
                "timeline not an ancestor",
                3,
                150,
                true,
                5,
                true,
                None,
                Diverged,
            ),
            ("no line matches", 5, 150, true, 6, true, None, Diverged),
            ("no history", 2, 150, true, 5, false, None, Same),
        ] {
            let local = LocalPosition {
                timeline: Timeline(timeline),
                lsn: Lsn(lsn),
                in_recovery,
            };
            let primary = PrimaryPosition {
                timeline: Timeline(primary),
                inserted: Lsn(1_000),
                history: known.then_some(history.as_slice()),
            };
            assert_eq!(
                divergence(local, None, primary, end.map(Lsn)),
                expected,
                "{case}"
            );
        }
    }

    #[test]
    fn a_restore_discards_wal_from_before_an_earlier_switch() {
        let history = [(1, 200), (2, 100)].map(|(timeline, lsn)| HistoryLine {
            timeline: Timeline(timeline),
            switch_lsn: Lsn(lsn),
            reason: String::new(),
        });
        let primary = PrimaryPosition {
            timeline: Timeline(3),
            inserted: Lsn(300),
            history: Some(&history),
        };
        for (lsn, expected) in [(100, Divergence::Same), (150, Divergence::Diverged)] {
            let local = LocalPosition {
                timeline: Timeline(1),
                lsn: Lsn(lsn),
                in_recovery: true,
            };
            assert_eq!(divergence(local, None, primary, None), expected);
        }
    }

    #[test]
    fn timelines_of_one_number_may_be_two() {
        let line = |timeline, lsn| HistoryLine {
            timeline: Timeline(timeline),
            switch_lsn: Lsn(lsn),
            reason: String::new(),
        };
        let theirs = [line(1, 100), line(2, 200)];
        let judge = |timeline, lsn, mine: &[HistoryLine]| {
            let local = LocalPosition {
                timeline: Timeline(timeline),
                lsn: Lsn(lsn),
                in_recovery: true,
            };
            let primary = PrimaryPosition {
                timeline: Timeline(3),
                inserted: Lsn(300),
                history: Some(&theirs),
            };
            divergence(local, Some(mine), primary, None)
        };
        assert_eq!(judge(3, 250, &theirs), Divergence::Same);
        assert_eq!(
            judge(3, 301, &theirs),
            Divergence::Diverged,
            "more than the primary"
        );
        let other = [line(1, 100), line(2, 190)];
        assert_eq!(
            judge(3, 250, &other),
            Divergence::Diverged,
            "left elsewhere"
        );
        assert_eq!(
            judge(2, 150, &[line(1, 90)]),
            Divergence::Diverged,
            "an ancestor left elsewhere"
        );
        assert_eq!(judge(2, 150, &[line(1, 100)]), Divergence::Same);
        assert_eq!(judge(1, 50, &[]), Divergence::Same);
    }
}
