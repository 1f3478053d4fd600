//! SQL on the local server, and on others.

mod logins;

use std::collections::BTreeSet;
use std::sync::{LazyLock, Mutex as StdMutex};
use std::time::Duration;

use primacy_model::RefusedLogins;
use primacy_net::{SessionError, SessionTls};
use rustix::process::Signal;
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::Mutex;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout_at};
use tokio_postgres::{Client, Config, SimpleQueryMessage, SimpleQueryRow};

pub use self::logins::LoginRole;
use crate::command::Run;
use crate::conninfo::Conninfo;
use crate::settings::{Credentials, LocalAddress, Settings};
use crate::{Error, MIN_MAJOR, Server, Until};

/// For a connection to be there.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Over the server's own statement timeout of 2 s: it answers first if it can.
const QUERY_TIMEOUT: Duration = Duration::from_millis(2500);

/// Has the session read the configuration files. Then its `pg_settings` shows what they change, although nobody has reloaded
/// PostgreSQL. Returns no rows.
const READ_FILES: &str = "SELECT FROM (SELECT count(*) FROM pg_catalog.pg_file_settings) AS files (lines) WHERE lines < 0";

/// `application_name` of the session in use.
const HEARTBEAT: &str = "Patroni heartbeat";

/// The sessions that stay open, and the roles that could not open a new one.
#[derive(Default)]
pub(crate) struct Session {
    pooled: Mutex<Option<Connection>>,
    /// An older session that is used only while PostgreSQL refuses new ones.
    spare: Mutex<Option<Connection>>,
    refused: StdMutex<RefusedLogins>,
}

/// An open connection. The task that drives it ends with it.
pub(crate) struct Connection {
    client: Client,
    driver: JoinHandle<()>,
    address: String,
    /// The session began with a superuser's rights.
    superuser: bool,
    /// Major version of the server.
    major: u32,
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.driver.abort();
    }
}

/// Parameters of every session, so that no configuration file, `ALTER ROLE`, or `ALTER DATABASE` changes the result of a
/// statement: values from the connection request take precedence. Every role may set them, in all supported versions.
const PARAMETERS: &[(&str, &str)] = &[
    ("search_path", "pg_catalog"),
    ("default_transaction_isolation", "read committed"),
    ("default_transaction_read_only", "off"),
    ("default_transaction_deferrable", "off"),
    ("lock_timeout", "0"),
    ("idle_in_transaction_session_timeout", "0"),
    ("standard_conforming_strings", "on"),
    ("DateStyle", "ISO"),
    ("exit_on_error", "off"),
    ("local_preload_libraries", ""),
];
/// The same for parameters that older versions do not know.
const PARAMETERS_SINCE: &[(u32, &str, &str)] = &[
    (14, "idle_session_timeout", "0"),
    (17, "transaction_timeout", "0"),
];
/// Parameters that only superusers may set. A missing library or an event trigger could prevent the login, and
/// `pg_stat_statements` would list the agent's statements.
const SUPERUSER_PARAMETERS: &[(u32, &str, &str)] = &[
    (MIN_MAJOR, "session_preload_libraries", ""),
    (MIN_MAJOR, "pg_stat_statements.track", "none"),
    (17, "event_triggers", "off"),
];

/// SQLSTATEs of a refused connection option: unknown parameter, invalid value, missing privilege, and the protocol violation
/// that connection poolers report.
const OPTION_REFUSED: [&str; 4] = ["42704", "22023", "42501", "08P01"];

/// The parameters that a new session requests.
#[derive(Clone, Copy, Debug)]
struct SessionOptions {
    /// Major version of the server, or the oldest supported one if it is unknown.
    major: u32,
    /// The role should be a superuser.
    superuser: bool,
    /// The server cancels statements after two seconds.
    statement_timeout: bool,
}

impl SessionOptions {
    /// Returns `options` of the connection request.
    fn command_line(self) -> String {
        let timeout = if self.statement_timeout { "2000" } else { "0" };
        let superuser = SUPERUSER_PARAMETERS.iter().filter(|_| self.superuser);
        let newer = PARAMETERS_SINCE.iter().chain(superuser);
        let newer = newer.filter(|(since, ..)| self.major >= *since);
        let parameters = [("statement_timeout", timeout)].into_iter();
        let parameters = parameters.chain(PARAMETERS.iter().copied());
        let parameters = parameters.chain(newer.map(|(_, name, value)| (*name, *value)));
        parameters
            .map(|(name, value)| format!("-c {name}={}", value.replace(' ', "\\ ")))
            .collect::<Vec<_>>()
            .join(" ")
    }

    /// Returns the options that every supported server accepts from every role.
    fn without_refusable(self) -> Self {
        SessionOptions {
            major: MIN_MAJOR,
            superuser: false,
            ..self
        }
    }
}

impl Connection {
    /// Connects as an ordinary role to a server of any version.
    pub(crate) async fn open(
        target: &Conninfo,
        credentials: &Credentials,
        application_name: &str,
        statement_timeout: bool,
        deadline: Instant,
    ) -> Result<Self, Error> {
        let options = SessionOptions {
            major: MIN_MAJOR,
            superuser: false,
            statement_timeout,
        };
        Self::open_with(target, credentials, application_name, options, deadline).await
    }

    /// Connects. If the server refuses an option, connects without the options that it may refuse.
    async fn open_with(
        target: &Conninfo,
        credentials: &Credentials,
        application_name: &str,
        options: SessionOptions,
        deadline: Instant,
    ) -> Result<Self, Error> {
        let deadline = deadline.min(Instant::now() + CONNECT_TIMEOUT);
        let connect =
            |options| Self::connect(target, credentials, application_name, options, deadline);
        let is_refused = |result: &Result<Self, Error>| matches!(result, Err(Error::Refused { code, .. }) if OPTION_REFUSED.contains(&&**code));
        let mut sent = options;
        let mut result = connect(sent.command_line()).await;
        if is_refused(&result) {
            sent = options.without_refusable();
            result = connect(sent.command_line()).await;
        }
        if is_refused(&result) {
            // A connection pooler. It would pass the effect of `SET` on to other clients.
            return connect(String::new()).await;
        }
        let connection = result?;
        for (since, name, value) in PARAMETERS_SINCE {
            if (sent.major + 1..=connection.major).contains(since) {
                connection
                    .query(&format!("SET {name} = {value}"), deadline)
                    .await?;
            }
        }
        if options.superuser && !connection.superuser {
            // `ALTER ROLE … SET role` may have taken the superuser's rights away. It may also have granted them.
            connection.query("SET ROLE NONE", deadline).await?;
        }
        Ok(connection)
    }

    /// Connects with these `options`, and with TLS as the target, the credentials, or libpq's environment have it.
    pub(crate) async fn connect(
        target: &Conninfo,
        credentials: &Credentials,
        application_name: &str,
        options: String,
        deadline: Instant,
    ) -> Result<Self, Error> {
        let address = target.address();
        let mut config = Config::new();
        for (host, port) in target.addresses() {
            config.host(host).port(port);
        }
        config
            .dbname(target.get("dbname").unwrap_or("postgres"))
            .user(user(credentials))
            .application_name(application_name)
            .connect_timeout(CONNECT_TIMEOUT);
        if !options.is_empty() {
            config.options(options);
        }
        if target.get("target_session_attrs") == Some("read-write") {
            config.target_session_attrs(tokio_postgres::config::TargetSessionAttrs::ReadWrite);
        }
        if let Some(password) = &credentials.password {
            config.password(password.expose());
        }
        let tls = session_tls(target, credentials);
        let (client, connection) = match timeout_at(deadline, tls.connect(&config)).await {
            Ok(Ok(session)) => session,
            Ok(Err(SessionError::Driver(error))) => return Err(sql_error(&address, &error)),
            Ok(Err(SessionError::Tls(error))) => {
                return Err(Error::Unreachable {
                    address,
                    problem: error.to_string(),
                });
            }
            Err(_) => {
                return Err(Error::NoAnswer { address });
            }
        };
        let superuser = connection.parameter("is_superuser") == Some("on");
        let version = connection.parameter("server_version").unwrap_or_default();
        let major = version
            .split(|letter: char| !letter.is_ascii_digit())
            .next();
        let major = major
            .and_then(|major| major.parse().ok())
            .unwrap_or(MIN_MAJOR);
        let driver = tokio::spawn(async move {
            // Its end shows in the client.
            let _ = connection.await;
        });
        Ok(Connection {
            client,
            driver,
            address,
            superuser,
            major,
        })
    }

    /// Whether the other side ended it.
    pub(crate) fn is_closed(&self) -> bool {
        self.client.is_closed()
    }

    /// Runs statements, and returns the rows of all.
    pub(crate) async fn query(
        &self,
        sql: &str,
        deadline: Instant,
    ) -> Result<Vec<SimpleQueryRow>, Error> {
        let messages = match timeout_at(deadline, self.client.simple_query(sql)).await {
            Ok(result) => result.map_err(|error| sql_error(&self.address, &error))?,
            Err(_) => {
                return Err(Error::NoAnswer {
                    address: self.address.clone(),
                });
            }
        };
        Ok(messages
            .into_iter()
            .filter_map(|message| match message {
                SimpleQueryMessage::Row(row) => Some(row),
                _ => None,
            })
            .collect())
    }

    /// The first column of the first row.
    pub(crate) async fn value(
        &self,
        sql: &str,
        deadline: Instant,
    ) -> Result<Option<String>, Error> {
        let rows = self.query(sql, deadline).await?;
        Ok(rows.first().and_then(|row| row.get(0)).map(str::to_owned))
    }
}

/// The target's own keywords count first, as in a connection string of libpq.
pub(crate) fn session_tls(target: &Conninfo, credentials: &Credentials) -> SessionTls {
    let variable = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
    let keyword = |name: &str| {
        let targets_own = target.get(name).map(str::to_owned);
        targets_own.or_else(|| credentials.options.get(name).cloned())
    };
    SessionTls::new(keyword, variable)
}

pub(crate) fn user(credentials: &Credentials) -> String {
    // Asked once: the answer may come from a directory service that is slow later.
    static SYSTEM: LazyLock<String> = LazyLock::new(|| {
        let user = nix::unistd::User::from_uid(nix::unistd::geteuid())
            .ok()
            .flatten();
        user.map_or_else(|| "postgres".to_owned(), |user| user.name)
    });
    credentials
        .username
        .clone()
        .unwrap_or_else(|| SYSTEM.clone())
}

fn sql_error(address: &str, error: &tokio_postgres::Error) -> Error {
    let address = address.to_owned();
    match error.as_db_error() {
        Some(db) => Error::Refused {
            address,
            code: db.code().code().to_owned(),
            problem: db.message().to_owned(),
        },
        None => {
            let cause = std::error::Error::source(error).map(|cause| format!(": {cause}"));
            Error::Unreachable {
                address,
                problem: format!("{error}{}", cause.unwrap_or_default()),
            }
        }
    }
}

/// A literal for a statement.
pub(crate) fn literal(text: &str) -> String {
    postgres_protocol::escape::escape_literal(text)
        .trim()
        .to_owned()
}

/// An identifier for a statement.
pub(crate) fn identifier(text: &str) -> String {
    postgres_protocol::escape::escape_identifier(text)
}

impl Settings {
    /// Where superuser sessions of this agent go.
    pub(crate) fn local_conninfo(&self) -> Conninfo {
        Conninfo::new(&self.local.host(), self.port, &self.database)
    }
}

/// What the server says to a connection attempt, from its first answer to a startup packet.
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
        let mut stream: Box<dyn Stream> = match &settings.local {
            LocalAddress::Tcp(host) => {
                Box::new(TcpStream::connect((host.as_str(), settings.port)).await?)
            }
            LocalAddress::Unix(directory) => Box::new(
                UnixStream::connect(directory.join(format!(".s.PGSQL.{}", settings.port))).await?,
            ),
        };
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

pub(crate) trait Stream:
    tokio::io::AsyncRead + tokio::io::AsyncWrite + Send + Unpin
{
}
impl<T: tokio::io::AsyncRead + tokio::io::AsyncWrite + Send + Unpin> Stream for T {}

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
    /// Name.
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
    /// `current_setting`: with a unit that people read.
    pub display: Option<String>,
    /// The file that the value comes from.
    pub source_file: Option<String>,
}

impl Server {
    /// Runs a query on the pooled connection, opening it if needed. A connection that broke, or that did
    /// not answer in time, is given up.
    pub(crate) async fn query(
        &self,
        sql: &str,
        deadline: Instant,
    ) -> Result<Vec<SimpleQueryRow>, Error> {
        let late = || Error::deadline("waiting for the pooled connection");
        let mut pooled = timeout_at(deadline, self.inner.session.pooled.lock())
            .await
            .map_err(|_| late())?;
        let connection = match pooled.take().filter(|connection| !connection.is_closed()) {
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
        let answer = connection
            .query(sql, deadline.min(Instant::now() + QUERY_TIMEOUT))
            .await;
        if !matches!(
            answer,
            Err(Error::Unreachable { .. } | Error::NoAnswer { .. })
        ) {
            *pooled = Some(connection);
        }
        answer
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

    /// A connection of its own, without statement timeout.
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
        };
        let settings = self.settings();
        let superuser = &settings.superuser;
        Connection::open_with(target, superuser, application_name, options, deadline).await
    }

    /// Asks the server to become a primary; returns when it was told, not when it did. Until it has, every look at it
    /// tells that it was asked.
    pub async fn promote(&self, deadline: Instant) -> Result<(), Error> {
        self.mark_promoting(deadline).await?;
        let settings = self.settings();
        Run::new(settings.binary("pg_ctl"))
            .args(["promote", "-W", "-s", "-D"])
            .arg(&settings.data_dir)
            .c_locale()
            .success(&Until::deadline(deadline))
            .await?;
        Ok(())
    }

    /// Tells the postmaster to read its files again.
    pub async fn reload(&self, deadline: Instant) -> Result<(), Error> {
        let identity = self.running(deadline).await?;
        match self.signal(identity, Signal::HUP)? {
            true => {
                self.reloaded();
                Ok(())
            }
            false => Err(Error::NotPossible("PostgreSQL is not running".into())),
        }
    }

    /// Runs CHECKPOINT in a new session, or in the spare one if PostgreSQL refuses new sessions. Cancel safety: the
    /// checkpoint continues.
    pub async fn checkpoint(&self, deadline: Instant) -> Result<(), Error> {
        let refused = match self.connect(deadline).await {
            Ok(connection) => return connection.query("CHECKPOINT", deadline).await.map(drop),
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
        spare.query("CHECKPOINT", deadline).await?;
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
    pub async fn run_hook(&self, command: &str, until: Until) -> Result<(), Error> {
        Run::words(command)?.success(&until).await?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use primacy_model::Readiness;

    #[test]
    fn only_supported_options_are_sent() {
        let options = |major, superuser| {
            let options = SessionOptions {
                major,
                superuser,
                statement_timeout: true,
            };
            options.command_line()
        };
        assert!(options(12, false).contains(r"isolation=read\ committed "));
        for (major, superuser, name, sent) in [
            (13, true, "idle_session_timeout", false),
            (14, false, "idle_session_timeout", true),
            (16, true, "event_triggers", false),
            (17, true, "event_triggers", true),
            (17, false, "event_triggers", false),
            (12, true, "pg_stat_statements.track", true),
            (18, false, "pg_stat_statements.track", false),
        ] {
            let text = options(major, superuser);
            assert_eq!(text.contains(name), sent, "{major} {superuser}: {text}");
        }
    }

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
