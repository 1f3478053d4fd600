//! Finds synchronous standbys for which commits wait in vain.
//!
//! PostgreSQL notices a lost host after `wal_sender_timeout`, a minute by default. So the agent of the primary ends a connection on
//! which nothing happens. That is always safe: the rules replace or remove a standby without a connection, and a live one connects
//! again.

use std::time::Duration;

use primacy_model::{Cluster, Member, StandbyConnection};

use crate::time::Moment;

/// Time between two observations while standbys confirm WAL, or fail to.
const INTERVAL: Duration = Duration::from_millis(250);

/// Time between two observations while nothing is written. Each costs a query.
const IDLE_INTERVAL: Duration = Duration::from_secs(2);

/// Maximum time for a confirmation if another standby has more WAL and can take the place of this one.
const REPLACEMENT_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum time for the agent of a standby to respond. A standby whose agent responds may only have a slow disk.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The connections of a primary to its standbys, each with the time of its last change.
#[derive(Clone, Debug, Default)]
pub struct StandbyWatch {
    connections: Vec<(StandbyConnection, Moment)>,
    is_busy: bool,
}

/// A standby whose connection should be ended.
#[derive(Clone, Debug, PartialEq)]
pub struct SilentStandby {
    /// The standby, as it has published itself.
    pub member: Member,
    /// The last observation of its connection.
    pub connection: StandbyConnection,
    /// Time of the last change of the connection.
    pub since: Moment,
    /// If no other standby can take its place: the connection stays if its agent responds within this time.
    pub last_chance: Option<Duration>,
}

impl StandbyWatch {
    /// Returns the time until the next observation.
    pub fn interval(&self) -> Duration {
        if self.is_busy {
            INTERVAL
        } else {
            IDLE_INTERVAL
        }
    }

    /// Records an observation. Returns whether a connection has ended.
    pub fn record(&mut self, connections: Vec<StandbyConnection>, now: Moment) -> bool {
        let before = std::mem::take(&mut self.connections);
        let has_ended = before
            .iter()
            .any(|(old, _)| connections.iter().all(|new| new.pid != old.pid));
        self.is_busy = false;
        for new in connections {
            let old = before.iter().find(|(old, _)| old.pid == new.pid);
            self.is_busy |=
                new.holds_up_commits || old.is_none_or(|(old, _)| old.flushed != new.flushed);
            let since = old
                .filter(|(old, _)| *old == new)
                .map_or(now, |(_, since)| *since);
            self.connections.push((new, since));
        }
        has_ended
    }

    /// Returns the standbys that have held up commits for too long. `timeout` is `standby_silence_timeout`.
    pub fn silent(&self, cluster: &Cluster, timeout: Duration, now: Moment) -> Vec<SilentStandby> {
        let member_of = |connection: &StandbyConnection| {
            let mut members = cluster.members.iter();
            members.find(|member| {
                member
                    .name
                    .matches_application_name(&connection.application_name)
            })
        };
        let waiting = self
            .connections
            .iter()
            .filter(|(it, _)| it.holds_up_commits);
        let silent = waiting.filter_map(|(connection, since)| {
            let mut others = self.connections.iter();
            let has_replacement = others
                .any(|(other, _)| other.flushed > connection.flushed && member_of(other).is_some());
            let limit = match has_replacement {
                true => timeout.min(REPLACEMENT_TIMEOUT),
                false => timeout.saturating_sub(RESPONSE_TIMEOUT),
            };
            let member =
                member_of(connection).filter(|_| now.since(*since) >= limit.max(INTERVAL))?;
            Some(SilentStandby {
                member: member.clone(),
                connection: connection.clone(),
                since: *since,
                last_chance: (!has_replacement).then_some(RESPONSE_TIMEOUT),
            })
        });
        silent.collect()
    }
}
