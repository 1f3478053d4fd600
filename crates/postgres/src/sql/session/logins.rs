//! Regular test logins.
//!
//! The agent's session with PostgreSQL stays open for weeks. Only a new login shows that PostgreSQL refuses others: after a
//! change of the password or of `pg_hba.conf`, after `VALID UNTIL`, with an expired certificate, or without a free connection.
//! Without tests, the agent would notice during the next failover.
//!
//! 1. The superuser logs in to the local server. The new session replaces the one in use, which is kept as a spare.
//! 2. On a standby, the replication and rewind roles log in to the server from which it receives WAL, as they would have to
//!    after a failover.
//!
//! A login is omitted while [its last success counts](super::known_logins).

use std::time::Duration;

use primacy_model::RefusedLogins;
use tokio::time::{Instant, sleep, timeout_at};

use super::{Connection, HEARTBEAT};
use crate::sql::connection::CONNECT_TIMEOUT;
use crate::{Conninfo, Error, LoginRole, Server, WalsenderClient};

/// Time between two tests. Each starts up to three server processes. A reload and `check` test at once.
const TEST_INTERVAL: Duration = Duration::from_secs(120);
/// Time between two tests while PostgreSQL is stopped or refuses a login, so that the warning disappears soon after the correction.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum time for the logins of one test, each of which has a timeout of three seconds.
const TEST_TIMEOUT: Duration = Duration::from_secs(10);

/// SQLSTATEs: `invalid_password`, `invalid_authorization_specification`, `too_many_connections`.
const WRONG_PASSWORD: &str = "28P01";
const NOT_PERMITTED: &str = "28000";
const TOO_MANY_CONNECTIONS: &str = "53300";
/// Class of SQLSTATEs that a server reports while it starts or stops.
const OPERATOR_INTERVENTION: &str = "57";

/// A refused login.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoginError {
    pub text: String,
    pub cause: LoginFailure,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LoginFailure {
    /// The password, `pg_hba.conf`, a certificate, or the role.
    Access,
    /// The role is authenticated, and lacks a privilege such as `CONNECT`.
    Privilege,
    /// All connections are in use.
    Full,
    /// The server cannot use its files or its shared memory.
    System,
    /// The local server is ready, and cannot be reached, for example because its Unix socket was deleted.
    Connection,
}

impl LoginFailure {
    fn of(error: &Error) -> Self {
        let Error::Refused { code, .. } = error else {
            return LoginFailure::Access;
        };
        // The classes of system errors and of internal errors. PostgreSQL reports EACCES for a file as `insufficient_privilege`, and a
        // lack of file descriptors as `insufficient_resources`. A lack of memory has a code of its own, and may be overload.
        match code.as_str() {
            TOO_MANY_CONNECTIONS => LoginFailure::Full,
            "53000" => LoginFailure::System,
            "42501" if error.to_string().contains("could not") => LoginFailure::System,
            "42501" => LoginFailure::Privilege,
            code if code.starts_with("58") || code.starts_with("XX") => LoginFailure::System,
            _ => LoginFailure::Access,
        }
    }
}

impl Server {
    /// Logs in as the superuser unless the last success still counts. Returns whether that fails with a system error.
    pub(crate) async fn fails_logins(&self, deadline: Instant) -> bool {
        let inputs = match self.refused_logins().superuser {
            None => {
                self.read_login_inputs(deadline.min(Instant::now() + CONNECT_TIMEOUT))
                    .await
            }
            Some(_) => None,
        };
        let current = inputs.map(|it| (it, Instant::now()));
        self.memory(|it| it.logins.inputs = current);
        if self.memory(|it| it.logins.has_local_login(inputs)) {
            return false;
        }
        let target = self.settings().local_conninfo();
        let error = self
            .open_session(&target, HEARTBEAT, true, deadline)
            .await
            .err();
        self.memory(|it| it.logins.local = current.filter(|_| error.is_none()));
        self.record_local_login(error.as_ref(), deadline).await;
        error.is_some_and(|error| LoginFailure::of(&error) == LoginFailure::System)
    }

    /// Returns the roles whose last login was refused.
    pub(crate) fn refused_logins(&self) -> RefusedLogins {
        *self.inner.session.refused.lock()
    }

    /// Tests the logins for as long as it is polled. Calls `changed` when a login is refused, or accepted again.
    pub(crate) async fn test_logins(&self, changed: &(impl Fn() + Sync)) {
        let mut reported = RefusedLogins::default();
        let mut tested = None;
        loop {
            if self.last_postmaster().is_some() {
                let (inputs, deadline) = (self.login_inputs(), Instant::now() + TEST_TIMEOUT);
                match inputs.is_some()
                    && inputs == tested
                    && !self.needs_new_session(deadline).await
                {
                    true => self.test_upstream_logins(deadline).await,
                    false => self.test_each_login(deadline).await,
                }
                tested = inputs;
            }
            let refused = self.refused_logins();
            if refused != reported {
                reported = refused;
                changed();
            }
            sleep(
                if refused == RefusedLogins::default() && self.last_postmaster().is_some() {
                    TEST_INTERVAL
                } else {
                    RETRY_INTERVAL
                },
            )
            .await;
        }
    }

    /// Returns whether the spare session is missing, or the one in use shows a pending restart. It would still do so after the change was undone.
    async fn needs_new_session(&self, deadline: Instant) -> bool {
        let has_spare = self
            .inner
            .session
            .spare
            .try_lock()
            .is_ok_and(|it| it.as_ref().is_some_and(|it| !it.is_closed()));
        !has_spare
            || !self
                .changed_in_files(deadline)
                .await
                .is_ok_and(|it| it.is_empty())
    }

    /// Returns the errors of the roles whose last login was refused.
    pub fn login_errors(&self) -> Vec<(LoginRole, LoginError)> {
        self.memory(|memory| memory.login_errors.clone().into_iter().collect())
    }

    /// Logs in to another member's server, as this member would to follow it or to rewind from it. Returns the error.
    pub async fn login_error_at(
        &self,
        other: &Conninfo,
        role: LoginRole,
        deadline: Instant,
    ) -> Option<String> {
        let error = self.login_at(other, role, deadline).await?;
        Some(error.to_string())
    }

    /// As [`Self::login_error_at`], but returns no error of a server that is only not reachable or not ready.
    pub async fn login_refusal_at(
        &self,
        other: &Conninfo,
        role: LoginRole,
        deadline: Instant,
    ) -> Option<String> {
        if self.is_login_confirmed(other, role) {
            return None;
        }
        let error = self.login_at(other, role, deadline).await?;
        refusal(&error).map(|_| error.to_string())
    }

    async fn login_at(
        &self,
        other: &Conninfo,
        role: LoginRole,
        deadline: Instant,
    ) -> Option<Error> {
        let settings = self.settings();
        let error = match role {
            LoginRole::Replication => {
                WalsenderClient::connect(other, &settings.replication, deadline)
                    .await
                    .err()
            }
            _ => Connection::open(
                other,
                settings.rewind_credentials(),
                "Patroni",
                true,
                deadline,
            )
            .await
            .err(),
        };
        error.filter(|it| !is_full(it))
    }

    /// Tests each login once.
    pub async fn test_each_login(&self, deadline: Instant) {
        let renewed = self.renew_session(deadline).await;
        self.record_local_login(renewed.as_ref().err(), deadline)
            .await;
        self.test_upstream_logins(deadline).await;
    }

    async fn test_upstream_logins(&self, deadline: Instant) {
        let settings = self.settings();
        let upstream = match self.upstream(deadline).await {
            Ok(Some(upstream)) => upstream,
            Ok(None) => {
                self.record_login(LoginRole::Replication, None);
                self.record_login(LoginRole::Rewind, None);
                return;
            }
            Err(error) => {
                tracing::debug!("cannot test the logins at the upstream server: {error}");
                return;
            }
        };
        if !self.is_login_confirmed(&upstream, LoginRole::Replication) {
            let login = WalsenderClient::connect(&upstream, &settings.replication, deadline).await;
            self.record_login(LoginRole::Replication, login.err().as_ref());
        }
        if let Some(rewind) = &settings.rewind
            && !self.is_login_confirmed(&upstream, LoginRole::Rewind)
        {
            let login = Connection::open(&upstream, rewind, "Patroni", true, deadline).await;
            self.record_login(LoginRole::Rewind, login.err().as_ref());
        }
    }

    /// Replaces the session in use by a new one, and keeps the old one as a spare.
    async fn renew_session(&self, deadline: Instant) -> Result<(), Error> {
        let target = self.settings().local_conninfo();
        let new = self
            .open_session(&target, HEARTBEAT, true, deadline)
            .await?;
        let session = &self.inner.session;
        let late = |_| Error::deadline("waiting for the session in use");
        let mut pooled = timeout_at(deadline, session.pooled.lock())
            .await
            .map_err(late)?;
        let old = pooled.replace(new);
        drop(pooled);
        if let Some(old) = old.filter(|old| !old.is_closed()) {
            let mut spare = timeout_at(deadline, session.spare.lock())
                .await
                .map_err(late)?;
            *spare = Some(old);
        }
        Ok(())
    }

    /// Returns the server from which this standby receives WAL, or `None` if there is none.
    async fn upstream(&self, deadline: Instant) -> Result<Option<Conninfo>, Error> {
        let sql = "SELECT pg_catalog.current_setting('primary_conninfo') WHERE pg_catalog.pg_is_in_recovery()";
        let rows = self.query(sql, deadline).await?;
        let configured = rows.first().and_then(|row| row.get(0)).unwrap_or_default();
        let Ok(configured) = configured.parse::<Conninfo>() else {
            return Ok(None);
        };
        if configured
            .get("host")
            .or(configured.get("hostaddr"))
            .is_none()
        {
            return Ok(None);
        }
        // Each role has its own TLS settings.
        let mut upstream = Conninfo::default().with("dbname", &self.settings().database);
        for keyword in ["host", "hostaddr", "port"] {
            upstream.set(keyword, configured.get(keyword).unwrap_or_default());
        }
        Ok(Some(upstream))
    }

    /// Also records a connection that fails although the server is ready. The probes report timeouts.
    async fn record_local_login(&self, error: Option<&Error>, deadline: Instant) {
        self.record_login(LoginRole::Superuser, error);
        let is_unreached =
            |it: &Error| matches!(it, Error::Unreachable { .. }) && refusal(it).is_none();
        // A server that starts, stops, or recovers from a crash drops connections too.
        if error.is_some_and(is_unreached)
            && self.has_announced_readiness(deadline).await
            && let Err(error) = self.connect(deadline).await
            && is_unreached(&error)
            && self.has_announced_readiness(deadline).await
        {
            let (text, cause) = (error.to_string(), LoginFailure::Connection);
            self.memory(|it| {
                it.login_errors
                    .insert(LoginRole::Superuser, LoginError { text, cause })
            });
            self.inner.session.refused.lock().superuser =
                Some("no new connection; check PostgreSQL's socket");
        }
    }

    /// Records whether a login was refused. Ignores other errors.
    pub(super) fn record_login(&self, role: LoginRole, error: Option<&Error>) {
        let reason = error.map(refusal);
        if reason == Some(None) {
            return;
        }
        let reason = reason.flatten();
        // A standby that streams needs no second walsender.
        let error = error.filter(|it| role != LoginRole::Replication || !is_full(it));
        self.memory(|memory| match error {
            Some(error) => {
                let (text, cause) = (error.to_string(), LoginFailure::of(error));
                memory.login_errors.insert(role, LoginError { text, cause })
            }
            None => memory.login_errors.shift_remove(&role),
        });
        let mut refused = self.inner.session.refused.lock();
        let recorded = match role {
            LoginRole::Superuser => &mut refused.superuser,
            LoginRole::Replication => &mut refused.replication,
            LoginRole::Rewind => &mut refused.rewind,
        };
        *recorded = reason;
    }
}

fn is_full(error: &Error) -> bool {
    matches!(error, Error::Refused { code, .. } if code == TOO_MANY_CONNECTIONS)
}

/// Returns why a login was refused, and what to check, or `None` if the server was only not reached or not ready.
fn refusal(error: &Error) -> Option<&'static str> {
    match error {
        Error::Refused { code, .. } => match code.as_str() {
            WRONG_PASSWORD => Some(
                "authentication failed; check the configured password and the role's VALID UNTIL",
            ),
            NOT_PERMITTED => Some("not permitted; check pg_hba.conf and the role's attributes"),
            TOO_MANY_CONNECTIONS => Some("no connection is free"),
            code if code.starts_with(OPERATOR_INTERVENTION) => None,
            _ => Some("the server reported an error; see the agent's log"),
        },
        // The TLS library and the driver report these as texts only.
        Error::Unreachable { problem, .. } => {
            let problem = problem.to_ascii_lowercase();
            if problem.contains("password") {
                Some("the server requires a password, and none is configured")
            } else if problem.contains("eof") || problem.contains("connection reset") {
                // A server that stops drops its connections, also during a TLS handshake.
                None
            } else if ["certificate", "tls", "alert"]
                .iter()
                .any(|word| problem.contains(word))
            {
                Some("no TLS connection; check the certificates")
            } else {
                None
            }
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_that_is_not_ready_counts_as_no_refused_login() {
        let refused = |code: &str| Error::Refused {
            address: String::new(),
            code: code.into(),
            problem: String::new(),
        };
        for code in ["57P03", "57P01"] {
            assert_eq!(refusal(&refused(code)), None, "{code}");
        }
        for code in ["28P01", "28000", "53300", "3D000"] {
            assert!(refusal(&refused(code)).is_some(), "{code}");
        }
        let causes = [
            "28P01", "3D000", "42501", "53200", "53300", "53000", "58P01", "XX002",
        ]
        .map(|code| LoginFailure::of(&refused(code)));
        let (access, system) = (LoginFailure::Access, LoginFailure::System);
        assert_eq!(
            causes,
            [
                access,
                access,
                LoginFailure::Privilege,
                access,
                LoginFailure::Full,
                system,
                system,
                system
            ]
        );
        let unreachable = |problem: &str| Error::Unreachable {
            address: String::new(),
            problem: problem.into(),
        };
        for (problem, is_refusal) in [
            (
                "error connecting to server: Connection refused (os error 111)",
                false,
            ),
            ("received fatal alert: CertificateExpired", true),
            ("error performing TLS handshake: tls handshake eof", false),
            (
                "peer closed connection without sending TLS close_notify: https://docs.rs/rustls/latest/rustls/manual/_03_howto/index.html#unexpected-eof",
                false,
            ),
            ("invalid configuration: password missing", true),
        ] {
            let reason = refusal(&unreachable(problem));
            assert_eq!(reason.is_some(), is_refusal, "{problem}");
        }
    }
}
