use std::time::Duration;

/// The time for which each probe of a running server has had no response. `None` means that the probe got a response, which may be a
/// refusal, or does not apply.
///
/// Only time during which the agent ran counts, so a frozen agent does not make the server appear hung.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Probes {
    /// The postmaster does not respond to new connections.
    pub connection: Option<Duration>,
    /// Each new session fails with an error of the system, such as a missing file. Other refusals count as a response.
    pub login: Option<Duration>,
    /// An open session does not answer a query.
    pub query: Option<Duration>,
    /// A process waits for a WAL write and the flush position does not advance, or the walsender of a synchronous standby is halted.
    pub wal: Option<Duration>,
    /// A small write and fsync in the data directory or in `pg_wal` does not finish.
    pub disk: Option<Duration>,
    /// Time since the flush position was last seen to advance. It also grows on an idle server.
    pub wal_still: Duration,
    /// While a probe was unanswered, the server had far more runnable processes than the host has processors.
    pub is_saturated: bool,
    /// A copy or a rewind gets no data from its source. That is no fault of the local server.
    pub stalled_transfer: Option<Duration>,
    /// Roles that cannot log in.
    pub refused_logins: RefusedLogins,
}

/// The roles of the agent whose new logins PostgreSQL refuses, each with the reason. Open sessions still work.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct RefusedLogins {
    /// The superuser, at the local server.
    pub superuser: Option<&'static str>,
    /// The replication role, at the server from which this standby receives WAL.
    pub replication: Option<&'static str>,
    /// The rewind role, at the same server.
    pub rewind: Option<&'static str>,
}

impl RefusedLogins {
    /// Returns every role by its name in the configuration, with the reason if its login was refused.
    pub fn all(&self) -> [(&'static str, Option<&'static str>); 3] {
        [
            ("superuser", self.superuser),
            ("replication", self.replication),
            ("rewind", self.rewind),
        ]
    }
}

impl Probes {
    /// The probes without an answer, by name.
    pub fn unanswered(&self) -> impl Iterator<Item = (&'static str, Duration)> + use<> {
        self.all()
            .into_iter()
            .filter_map(|(name, since)| Some((name, since?)))
    }

    /// Every probe by name, with the time that it has had no answer.
    pub fn all(&self) -> [(&'static str, Option<Duration>); 5] {
        [
            ("connection", self.connection),
            ("query", self.query),
            ("wal", self.wal),
            ("disk", self.disk),
            ("login", self.login),
        ]
    }

    /// Every probe was answered.
    pub fn is_answered(&self) -> bool {
        self.unanswered().next().is_none()
    }
}
