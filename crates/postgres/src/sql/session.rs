//! The agent's session with the local server.

mod closed;
mod known_logins;
mod login_inputs;
mod logins;

use std::collections::BTreeSet;
use std::time::Duration;

use rustix::process::Signal;
use tokio::time::{Instant, timeout_at};
use tokio_postgres::SimpleQueryRow;
use tokio_postgres::error::SqlState;

pub(crate) use self::known_logins::KnownLogins;
pub use self::logins::{LoginError, LoginFailure};
use crate::process::command::Run;
use crate::settings::{Credentials, LocalAddress, LoginRole, Settings};
use crate::sql::connection::{Connection, SessionOptions, dial, session_tls, user};
use crate::sql::conninfo::Conninfo;
use crate::{Error, MIN_MAJOR, OperationLimit, Server};

/// Maximum time for a query. It exceeds the statement timeout of 2 s, so that a responsive server reports its error first.
const QUERY_TIMEOUT: Duration = Duration::from_millis(2500);

/// Maximum time for a session to answer after its query was given up. On a saturated host, that takes seconds.
const LATE_ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// Makes the session read the configuration files, so that its `pg_settings` shows pending changes without a reload. Returns no rows.
const READ_FILES: &str = "SELECT FROM (SELECT count(*) FROM pg_catalog.pg_file_settings) AS files (lines) WHERE lines < 0";

/// `application_name` of the session in use.
const HEARTBEAT: &str = "Patroni heartbeat";

impl Settings {
    /// Returns the connection target for local superuser sessions.
    pub(crate) fn local_conninfo(&self) -> Conninfo {
        self.own_server(&self.local, &self.superuser, &self.database)
    }

    /// Returns the target for a session with the local server. Its name is not verified: a certificate has the name under which other
    /// hosts know the server, and the session does not leave the host.
    pub(crate) fn own_server(
        &self,
        address: &LocalAddress,
        role: &Credentials,
        database: &str,
    ) -> Conninfo {
        let target = Conninfo::new(&address.host(), self.port, database);
        match matches!(address, LocalAddress::Tcp(_)) && session_tls(&target, role).verifies() {
            true => target.with("sslmode", "verify-ca"),
            false => target,
        }
    }
}

/// Sends a startup packet and classifies the server's first response.
pub(crate) async fn readiness(settings: &Settings, deadline: Instant) -> primacy_model::Readiness {
    use primacy_model::Readiness;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    let ask = async {
        let mut packet = bytes::BytesMut::new();
        let user = user(&settings.superuser);
        let parameters = [
            ("user", user.as_str()),
            ("database", settings.database.as_str()),
        ];
        postgres_protocol::message::frontend::startup_message(parameters, &mut packet)?;
        let mut answer = [0; 1024];
        let mut length = 0;
        let mut stream = dial_as_superuser(settings).await?;
        stream.write_all(&packet).await?;
        while length < answer.len() && !is_complete(&answer[..length]) {
            match stream.read(&mut answer[length..]).await? {
                0 => break,
                count => length += count,
            }
        }
        Ok::<_, std::io::Error>(classify(&answer[..length]))
    };
    match timeout_at(deadline, ask).await {
        Ok(Ok(readiness)) => readiness,
        Ok(Err(_)) | Err(_) => Readiness::NoAnswer,
    }
}

/// Connects with TLS if the superuser must use it. With only `hostssl` rules, PostgreSQL would otherwise log a misleading refusal.
async fn dial_as_superuser(settings: &Settings) -> std::io::Result<Box<dyn primacy_net::Duplex>> {
    let (host, tls) = (
        settings.local.host(),
        session_tls(&settings.local_conninfo(), &settings.superuser),
    );
    if tls.is_required()
        && let Ok([way]) = tls.ways(&host).await.as_deref()
        && let Ok(stream) = way
            .negotiate(&host, dial(&host, settings.port).await?)
            .await
    {
        return Ok(stream);
    }
    dial(&host, settings.port).await
}

pub(crate) fn is_complete(answer: &[u8]) -> bool {
    let length = answer
        .get(1..5)
        .and_then(|bytes| bytes.try_into().ok())
        .map(u32::from_be_bytes);
    length.is_some_and(|length| answer.len() > length as usize)
}

pub(crate) fn classify(answer: &[u8]) -> primacy_model::Readiness {
    use primacy_model::Readiness;
    match answer.first() {
        // cannot_connect_now: starting up, shutting down, not yet consistent.
        Some(b'E') if answer.windows(7).any(|field| field == b"C57P03\0") => Readiness::Rejecting,
        Some(b'E' | b'R' | b'v') => Readiness::Accepting,
        _ => Readiness::NoAnswer,
    }
}

/// A row of `pg_settings`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SettingRow {
    pub name: String,
    /// Value in the base unit.
    pub setting: Option<String>,
    /// Base unit.
    pub unit: Option<String>,
    /// `bool`, `integer`, `real`, `enum`, `string`.
    pub vartype: String,
    /// `postmaster`, `sighup`, …
    pub context: String,
    /// Changed in the files, waits for a restart.
    pub pending_restart: bool,
    /// `current_setting`: the value with a readable unit.
    pub display: Option<String>,
    /// The file that the value comes from.
    pub source_file: Option<String>,
}

impl Server {
    /// Runs a query on the pooled connection, opening it if needed. After a timeout, the next query does not wait for this connection.
    pub(crate) async fn query(
        &self,
        sql: &str,
        deadline: Instant,
    ) -> Result<Vec<SimpleQueryRow>, Error> {
        self.query_pooled(sql, false, deadline).await
    }

    /// Like [`Self::query`], for a single `SELECT` that is repeated regularly. The session keeps its plan.
    pub(crate) async fn query_prepared(
        &self,
        sql: &str,
        deadline: Instant,
    ) -> Result<Vec<SimpleQueryRow>, Error> {
        self.query_pooled(sql, true, deadline).await
    }

    async fn query_pooled(
        &self,
        sql: &str,
        keeps_plan: bool,
        deadline: Instant,
    ) -> Result<Vec<SimpleQueryRow>, Error> {
        if self.is_suspended() {
            return Err(Error::NotPossible(
                "the agent has suspended PostgreSQL".into(),
            ));
        }
        let late = || Error::deadline("waiting for the pooled connection");
        let mut pooled = timeout_at(deadline, self.inner.session.pooled.lock())
            .await
            .map_err(|_| late())?;
        let mut connection = match pooled.take().filter(|connection| !connection.is_closed()) {
            Some(connection) => connection,
            None => {
                let target = self.settings().local_conninfo();
                let opened = self.open_session(&target, HEARTBEAT, true, deadline).await;
                self.record_login(LoginRole::Superuser, opened.as_ref().err());
                let refused = self.refused_logins().superuser.is_some();
                let spare = self.inner.session.spare.try_lock();
                let spare = spare.ok().filter(|_| refused);
                match spare.and_then(|mut spare| spare.take()) {
                    Some(spare) if !spare.is_closed() => spare,
                    _ => opened?,
                }
            }
        };
        let deadline = deadline.min(Instant::now() + QUERY_TIMEOUT);
        let answer = match keeps_plan {
            true => connection.query_prepared(sql, deadline).await,
            false => connection.query(sql, deadline).await,
        };
        match answer {
            Err(Error::Unreachable { .. }) => {}
            Err(Error::NoAnswer { .. }) => drop(tokio::spawn(self.clone().take_back(connection))),
            _ => *pooled = Some(connection),
        }
        answer
    }

    /// Uses a slow session again if it answers before it was replaced. A login and a first query cost far more than a repeated query. So on a
    /// saturated host, each new session would time out too.
    async fn take_back(self, mut connection: Connection) {
        let deadline = Instant::now() + LATE_ANSWER_TIMEOUT;
        if connection.catch_up(deadline).await.is_ok()
            && let Ok(mut pooled) = timeout_at(deadline, self.inner.session.pooled.lock()).await
        {
            pooled.get_or_insert(connection);
        }
    }

    /// Closes the open sessions; the next query opens another.
    pub(crate) async fn close_session(&self, deadline: Instant) {
        if let Ok(mut pooled) = timeout_at(deadline, self.inner.session.pooled.lock()).await {
            pooled.take();
        }
        if let Ok(mut spare) = timeout_at(deadline, self.inner.session.spare.lock()).await {
            spare.take();
        }
    }

    /// Opens a separate connection without a statement timeout.
    pub(crate) async fn connect(&self, deadline: Instant) -> Result<Connection, Error> {
        let target = self.settings().local_conninfo();
        self.open_session(&target, "Patroni", false, deadline).await
    }

    /// Connects to the local server as the superuser.
    pub(crate) async fn open_session(
        &self,
        target: &Conninfo,
        application_name: &str,
        statement_timeout: bool,
        deadline: Instant,
    ) -> Result<Connection, Error> {
        if target.addresses() == self.settings().local_conninfo().addresses()
            && self.is_closed(deadline).await
        {
            return Err(Error::Refused {
                address: target.address(),
                code: SqlState::CANNOT_CONNECT_NOW.code().into(),
                problem: "it is starting or stopping".into(),
            });
        }
        let known = self.memory(|memory| memory.major);
        let major = match known {
            Some(major) => major,
            None => {
                let found = self.data_version(deadline).await.ok().flatten();
                found.unwrap_or(MIN_MAJOR)
            }
        };
        let options = SessionOptions {
            major,
            superuser: true,
            statement_timeout,
            is_writable: true,
        };
        let settings = self.settings();
        let superuser = &settings.superuser;
        Connection::open_with(target, superuser, application_name, options, deadline).await
    }

    /// Signals the postmaster to reload its configuration files.
    pub async fn reload(&self, deadline: Instant) -> Result<(), Error> {
        self.wake(deadline).await?;
        self.reloaded();
        Ok(())
    }

    /// Interrupts a standby's wait between two connection attempts. That takes a reload, but it changes nothing, so `on_reload` does not run.
    pub(crate) async fn wake(&self, deadline: Instant) -> Result<(), Error> {
        let identity = self.running(deadline).await?;
        match self.signal(identity, Signal::HUP)? {
            true => Ok(()),
            false => Err(Error::NotPossible("PostgreSQL is not running".into())),
        }
    }

    /// Runs CHECKPOINT in a new session, or in the spare one if PostgreSQL refuses new sessions. Cancel safety: the
    /// checkpoint continues.
    pub async fn checkpoint(&self, deadline: Instant) -> Result<(), Error> {
        let refused = match self.connect(deadline).await {
            Ok(connection) => return connection.checkpoint(deadline).await,
            Err(error) => error,
        };
        let late = |_| Error::deadline("waiting for the spare session");
        let spare = timeout_at(deadline, self.inner.session.spare.lock())
            .await
            .map_err(late)?;
        let Some(spare) = spare.as_ref().filter(|spare| !spare.is_closed()) else {
            return Err(refused);
        };
        spare.query("SET statement_timeout TO 0", deadline).await?;
        spare.checkpoint(deadline).await?;
        spare.query("RESET statement_timeout", deadline).await?;
        Ok(())
    }

    /// Resumes WAL replay.
    pub async fn resume_replay(&self, deadline: Instant) -> Result<(), Error> {
        self.query("SELECT pg_catalog.pg_wal_replay_resume()", deadline)
            .await
            .map(drop)
    }

    /// All rows of `pg_settings`, with `pending_restart` as the files are now.
    pub async fn pg_settings(&self, deadline: Instant) -> Result<Vec<SettingRow>, Error> {
        let sql = format!(
            "{READ_FILES}; SELECT name, setting, unit, vartype, context, pending_restart, \
             pg_catalog.current_setting(name, true), sourcefile FROM pg_catalog.pg_settings"
        );
        let text = |row: &SimpleQueryRow, column: usize| row.get(column).map(str::to_owned);
        let rows = self.query(&sql, deadline).await?;
        let setting = |row: &SimpleQueryRow| SettingRow {
            name: text(row, 0).unwrap_or_default(),
            setting: text(row, 1),
            unit: text(row, 2),
            vartype: text(row, 3).unwrap_or_default(),
            context: text(row, 4).unwrap_or_default(),
            pending_restart: row.get(5) == Some("t"),
            display: text(row, 6),
            source_file: text(row, 7),
        };
        Ok(rows.iter().map(setting).collect())
    }

    /// The names of the parameters whose values in the files need a restart.
    pub async fn changed_in_files(&self, deadline: Instant) -> Result<BTreeSet<String>, Error> {
        let sql =
            format!("{READ_FILES}; SELECT name FROM pg_catalog.pg_settings WHERE pending_restart");
        let rows = self.query(&sql, deadline).await?;
        let names = rows.iter().filter_map(|row| row.get(0));
        Ok(names.map(str::to_owned).collect())
    }

    /// Runs a hook (`pre_promote`, `before_stop`): words without a shell. `Ok` when it exited with 0.
    pub async fn run_hook(&self, command: &str, until: OperationLimit) -> Result<(), Error> {
        Run::words(command)?.success(&until).await?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use primacy_model::Readiness;

    #[test]
    fn first_answers() {
        assert_eq!(classify(b"R\0\0\0\x08\0\0\0\0"), Readiness::Accepting);
        assert_eq!(
            classify(b"E\0\0\0\x20SFATAL\0C57P03\0Mstarting\0\0"),
            Readiness::Rejecting
        );
        assert_eq!(
            classify(b"E\0\0\0\x20SFATAL\0C28000\0Mno entry\0\0"),
            Readiness::Accepting
        );
        assert_eq!(classify(b""), Readiness::NoAnswer);
        assert_eq!(classify(b"HTTP/1.1 400"), Readiness::NoAnswer);
    }
}
