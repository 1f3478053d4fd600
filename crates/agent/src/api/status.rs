//! The status document that `/patroni` and the health checks return.

use jiff::Timestamp;
use primacy_config::SynchronousMode;
use primacy_model::api::{Agent, Positions, Sender, StatusDocument, UNKNOWN_STATE, Word};
use primacy_model::{
    Lsn, Observation, PATRONI_VERSION, Probes, Process, Readiness, ReplicationState, Role, State,
    Tags, Timeline, WalSender, WalStatus,
};
use tokio::time::Instant;

use crate::logging::QueueStatus;
use crate::published::StatusSnapshot;

/// The content of the status document.
///
/// WAL positions come from a fresh observation or are omitted: a stale position could let the wrong member win the leader race.
#[derive(Clone, Debug)]
pub(crate) struct Status<'a> {
    pub(crate) published: &'a StatusSnapshot,
    pub(crate) now: Instant,
    /// `None` if PostgreSQL runs, and has not answered.
    pub(crate) state: Option<State>,
    pub(crate) role: Role,
    /// Whether PostgreSQL accepts writes, as far as is known.
    pub(crate) accepts_writes: bool,
    /// This leader may have been deposed. Only health checks set the field.
    pub(crate) is_doubted: bool,
    /// The answer to the status query.
    pub(crate) wal: Option<&'a WalStatus>,
    pub(crate) probes: Probes,
    pub(crate) standby: Option<Standby>,
    pub(crate) timeline: Option<Timeline>,
    pub(crate) replication_state: Option<ReplicationState>,
    pub(crate) tags: Tags,
    pub(crate) log: QueueStatus,
}

/// A replica that commits wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Standby {
    Synchronous,
    Quorum,
}

impl<'a> Status<'a> {
    /// `fresh` is the observation taken for this request, if one came in time.
    pub(crate) fn new(
        published: &'a StatusSnapshot,
        fresh: Option<&'a Observation>,
        log: QueueStatus,
        now: Instant,
    ) -> Self {
        let probes = fresh.unwrap_or(&published.observation).probes;
        let wal = fresh
            .filter(|_| may_respond(published.state))
            .and_then(|observation| observation.wal.as_ref())
            // A hung replica cannot be promoted, so it must not appear to be a candidate.
            .filter(|wal| wal.is_primary() || probes.is_answered());
        let state = Some(published.state).filter(|it| *it != State::Running || wal.is_some());
        let role = match wal {
            None => published.role,
            Some(wal) if wal.is_primary() => Role::Primary,
            Some(_) if published.global.standby_cluster.is_some() => published.role,
            Some(_) => Role::Replica,
        };
        Status {
            published,
            now,
            state,
            role,
            accepts_writes: accepts_writes(published, fresh.unwrap_or(&published.observation)),
            is_doubted: false,
            wal,
            probes,
            standby: standby(published, role, now),
            timeline: wal.and_then(WalStatus::timeline_in_use),
            replication_state: wal.and_then(WalStatus::replication_state),
            tags: published.tags.clone(),
            log,
        }
    }

    /// Whether the server accepts connections and answered.
    pub(crate) fn is_running(&self) -> bool {
        self.state == Some(State::Running)
    }

    /// Returns whether no leader is known.
    pub(crate) fn is_unlocked(&self) -> bool {
        self.published
            .view(self.now)
            .is_none_or(|view| view.is_unlocked())
    }

    /// Failsafe mode keeps the primary.
    pub(crate) fn is_failsafe_active(&self) -> bool {
        self.published
            .failsafe_until
            .is_some_and(|until| self.now < until)
    }

    /// Returns the received WAL position of a standby.
    pub(crate) fn received(&self) -> Option<Lsn> {
        let wal = self.wal.filter(|wal| !wal.is_primary())?;
        wal.receive_lsn.known().or(wal.replay_lsn.known())
    }

    /// Returns the replayed WAL position of a standby.
    pub(crate) fn replayed(&self) -> Option<Lsn> {
        self.wal.filter(|wal| !wal.is_primary())?.replay_lsn.known()
    }

    /// Returns the highest known WAL position of the leader, or zero if none is known.
    pub(crate) fn leader_position(&self) -> Lsn {
        let published = self
            .published
            .view(self.now)
            .map_or(Lsn::ZERO, |view| view.status.optime);
        published.max(self.receiver_end().unwrap_or_default())
    }

    /// The end of WAL that the upstream last reported.
    pub(crate) fn receiver_end(&self) -> Option<Lsn> {
        self.wal?.receiver.as_ref()?.latest_end_lsn.known()
    }

    pub(crate) fn document(&self) -> StatusDocument {
        let (published, wal) = (self.published, self.wal);
        let scheduled = published.scheduled_restart.clone().map(|mut restart| {
            restart.postmaster_start_time = None;
            restart.to_json()
        });
        let log = Some(self.log).filter(|log| log.queued > 2);
        let hang = self.probes.unanswered();
        StatusDocument {
            state: Some(
                self.state
                    .map_or(Word::Other(UNKNOWN_STATE.into()), Word::Known),
            ),
            postmaster_start_time: wal.and_then(start_time),
            role: Some(Word::Known(self.role)),
            server_version: wal.map(|wal| wal.server_version),
            xlog: wal.map(|wal| self.positions(wal)),
            quorum_standby: self.standby == Some(Standby::Quorum),
            sync_standby: self.standby == Some(Standby::Synchronous),
            timeline: self.timeline,
            replication_state: self.replication_state.map(Word::Known),
            replication: wal.iter().flat_map(|it| &it.senders).map(sender).collect(),
            pause: published.global.pause,
            cluster_unlocked: self.is_unlocked(),
            failsafe_mode_is_active: self.is_failsafe_active(),
            dcs_last_seen: Some(published.dcs_last_seen),
            tags: self.tags.clone(),
            site: published.site.clone(),
            database_system_identifier: self.system_identifier().map(Into::into),
            pending_restart: published.pending_restart.is_some(),
            pending_restart_reason: published.pending_restart.clone(),
            agent: Agent {
                version: Some(PATRONI_VERSION.into()),
                scope: Some(published.scope.to_string()),
                name: Some(published.name.to_string()),
            },
            scheduled_restart: scheduled,
            watchdog_failed: published.watchdog_failed,
            hang: hang.map(|(name, it)| (name.into(), it.as_secs())).collect(),
            pre_promote_failed: published.pre_promote_failed,
            failover_requested: (published.view.as_ref())
                .is_some_and(|it| it.has_immediate_request()),
            fence: published.fence.map(Into::into),
            sealed: published.sealed.map(|version| version.0),
            problems: published.diagnosis.problems.clone(),
            logger_queue_size: log.map(|log| log.queued),
            logger_records_lost: log.map(|log| log.lost).filter(|lost| *lost > 0),
            linked_sites: published.linked_sites.clone(),
            writes: None,
        }
    }

    fn positions(&self, wal: &WalStatus) -> Positions {
        let mut positions = Positions::default();
        if wal.is_primary() {
            positions.location = Some(wal.flush_lsn);
            return positions;
        }
        positions.received_location = Some(self.received().unwrap_or_default());
        positions.replayed_location = self.replayed();
        positions.replayed_timestamp = replayed_time(wal);
        positions.paused = wal.replay_paused;
        primacy_ha::Replay::of(wal, self.published.replay.current.rates).add_to(&mut positions);
        positions.replaying_local_wal =
            wal.is_replaying_local_wal || self.published.may_have_lost_wal;
        let writer = self.published.wal_writer.clone();
        positions.written_by = writer
            .filter(|it| self.timeline == Some(it.1))
            .map(|it| it.0);
        positions
    }

    /// Returns `None` before and during the bootstrap.
    fn system_identifier(&self) -> Option<&str> {
        if self.published.role == Role::Uninitialized && self.wal.is_none() {
            return None;
        }
        self.published
            .observation
            .system_identifier
            .as_ref()
            .map(|identifier| identifier.as_str())
    }
}

/// Returns whether the status of a member in this state includes PostgreSQL's response.
pub(super) fn may_respond(state: State) -> bool {
    matches!(state, State::Running | State::Restarting | State::Starting)
}

/// Returns whether PostgreSQL accepts writes. A status query without a response does not disqualify a running primary: it
/// may only be busy, and a load balancer would disconnect all clients.
fn accepts_writes(published: &StatusSnapshot, observation: &Observation) -> bool {
    match &observation.wal {
        Some(wal) => wal.is_primary(),
        None => {
            published.role == Role::Primary
                && published.state == State::Running
                && matches!(observation.process, Process::Running(_))
                && observation.readiness != Readiness::Rejecting
        }
    }
}

fn standby(published: &StatusSnapshot, role: Role, now: Instant) -> Option<Standby> {
    let listed = role == Role::Replica
        && published
            .view(now)
            .is_some_and(|view| view.sync.has_standby(&published.name));
    match published.global.synchronous_mode {
        SynchronousMode::On if listed => Some(Standby::Synchronous),
        SynchronousMode::Quorum if listed => Some(Standby::Quorum),
        _ => None,
    }
}

fn sender(sender: &WalSender) -> Sender {
    Sender {
        usename: Some(sender.user.clone()),
        application_name: sender.application_name.clone(),
        client_addr: sender.client_addr.clone(),
        state: Some(sender.state.clone()),
        sync_state: Some(sender.sync_state.clone()),
        sync_priority: Some(sender.sync_priority),
    }
}

fn start_time(wal: &WalStatus) -> Option<String> {
    time_text(
        Some(&wal.postmaster_start_time_text),
        wal.postmaster_start_time,
    )
}

fn replayed_time(wal: &WalStatus) -> Option<String> {
    time_text(
        wal.replayed_timestamp_text.as_deref(),
        wal.replayed_timestamp,
    )
}

/// Converts `2026-11-20 23:13:29.13+00` to `2026-11-20 23:13:29.130000+00:00`. For another `DateStyle`, it formats `instant` in UTC.
fn time_text(text: Option<&str>, instant: Option<Timestamp>) -> Option<String> {
    text.and_then(isoformat).or_else(|| {
        let instant = instant?.to_zoned_datetime(jiff::tz::TimeZone::UTC);
        isoformat(&instant.strftime("%Y-%m-%d %H:%M:%S%.6f+00").to_string())
    })
}

fn isoformat(text: &str) -> Option<String> {
    const SHAPE: &str = "0000-00-00 00:00:00";
    let (time, rest) = text.split_at_checked(SHAPE.len())?;
    let fits = time
        .bytes()
        .zip(SHAPE.bytes())
        .all(|(byte, shape)| match shape {
            b'0' => byte.is_ascii_digit(),
            separator => byte == separator,
        });
    let (fraction, offset) = rest.split_at(rest.find(['+', '-'])?);
    let fraction = fraction.trim_start_matches('.');
    let digits = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit());
    if !fits || fraction.len() > 6 || !digits(fraction) || offset.len() < 3 {
        return None;
    }
    let minutes = if offset.len() == 3 { ":00" } else { "" };
    Some(match fraction.bytes().all(|digit| digit == b'0') {
        true => format!("{time}{offset}{minutes}"),
        false => format!("{time}.{fraction:0<6}{offset}{minutes}"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn times_are_written_as_python_does() {
        let cases = [
            (
                "2026-11-20 23:13:29.134102+00",
                "2026-11-20 23:13:29.134102+00:00",
            ),
            (
                "2026-11-20 23:13:29.13+05:30",
                "2026-11-20 23:13:29.130000+05:30",
            ),
            ("2026-11-20 23:13:29-08", "2026-11-20 23:13:29-08:00"),
            ("2026-11-20 23:13:29.000000+00", "2026-11-20 23:13:29+00:00"),
        ];
        for (text, expected) in cases {
            assert_eq!(isoformat(text).as_deref(), Some(expected));
        }
        assert_eq!(isoformat("Fri Nov 20 23:13:29 2026 UTC"), None);
        let instant = "2026-11-20T23:13:29.5Z".parse().unwrap();
        assert_eq!(
            time_text(Some("20/11/2026 23:13:29.5 UTC"), Some(instant)).as_deref(),
            Some("2026-11-20 23:13:29.500000+00:00")
        );
        assert_eq!(time_text(None, None), None);
    }

    proptest! {
        #[test]
        fn no_time_causes_a_panic(text in "\\PC{0,40}|2026-11-20 23:13:29[0-9.+:-]{0,12}") {
            let _ = isoformat(&text);
        }
    }
}
