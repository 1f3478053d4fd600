//! One SQL session with any server. Its options override the defaults that a server, a database, or a role may have.

use std::pin::Pin;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt;
use itertools::Itertools;
use primacy_model::chain;
use primacy_net::{Duplex, SessionError, SessionTls};
use tokio::net::{TcpStream, UnixStream};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout_at};
use tokio_postgres::{Client, Config, CopyOutStream, SimpleQueryMessage, SimpleQueryRow};

use crate::settings::Credentials;
use crate::sql::conninfo::Conninfo;
use crate::{Error, MIN_MAJOR};

/// Maximum time to establish a connection.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// An open connection. The task that drives it ends with it.
pub(crate) struct Connection {
    client: Client,
    driver: JoinHandle<()>,
    address: String,
    /// The session began with a superuser's rights.
    superuser: bool,
    /// Major version of the server.
    major: u32,
    /// Requests without a response, also those that timed out or were cancelled.
    unanswered: AtomicUsize,
    /// The prepared statements, by their numbers. An entry is empty if its `PREPARE` has failed or has an unknown outcome.
    prepared: Vec<String>,
}

impl Drop for Connection {
    /// The driver of an idle session sends `Terminate` and ends. Without that message, a server with TLS logs an error.
    fn drop(&mut self) {
        if self.unanswered.load(Relaxed) > 0 {
            self.driver.abort();
        }
    }
}

/// Parameters of every session, so that no configuration file, `ALTER ROLE`, or `ALTER DATABASE` changes the result of a
/// statement: values from the connection request take precedence. Every role may set them, in all supported versions.
const PARAMETERS: &[(&str, &str)] = &[
    ("search_path", "pg_catalog"),
    ("default_transaction_isolation", "read committed"),
    ("default_transaction_deferrable", "off"),
    ("lock_timeout", "0"),
    ("idle_in_transaction_session_timeout", "0"),
    ("standard_conforming_strings", "on"),
    ("DateStyle", "ISO"),
    ("exit_on_error", "off"),
    ("local_preload_libraries", ""),
    // With `enable_seqscan = off` or a low `jit_above_cost`, each query of a catalog would take seconds to compile.
    ("jit", "off"),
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
pub(crate) struct SessionOptions {
    /// Major version of the server, or the oldest supported one if it is unknown.
    pub(crate) major: u32,
    /// The role should be a superuser.
    pub(crate) superuser: bool,
    /// The server cancels statements after two seconds.
    pub(crate) statement_timeout: bool,
    /// The session overrides `default_transaction_read_only`.
    pub(crate) is_writable: bool,
}

impl SessionOptions {
    /// Returns `options` of the connection request.
    fn command_line(self) -> String {
        let timeout = if self.statement_timeout { "2000" } else { "0" };
        let superuser = SUPERUSER_PARAMETERS.iter().filter(|_| self.superuser);
        let newer = PARAMETERS_SINCE.iter().chain(superuser);
        let newer = newer.filter(|(since, ..)| self.major >= *since);
        let parameters = [("statement_timeout", timeout)].into_iter();
        let writable = self
            .is_writable
            .then_some(("default_transaction_read_only", "off"));
        let parameters = parameters.chain(writable).chain(PARAMETERS.iter().copied());
        let parameters = parameters.chain(newer.map(|(_, name, value)| (*name, *value)));
        parameters
            .map(|(name, value)| format!("-c {name}={}", value.replace(' ', "\\ ")))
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
            is_writable: true,
        };
        Self::open_with(target, credentials, application_name, options, deadline).await
    }

    /// Connects. If the server refuses an option, connects without the options that it may refuse.
    pub(crate) async fn open_with(
        target: &Conninfo,
        credentials: &Credentials,
        application_name: &str,
        options: SessionOptions,
        deadline: Instant,
    ) -> Result<Self, Error> {
        let deadline = deadline.min(Instant::now() + CONNECT_TIMEOUT);
        let connect = |options: String| {
            target.try_hosts(move |one| {
                let options = options.clone();
                async move {
                    Self::connect(&one, credentials, application_name, options, deadline).await
                }
            })
        };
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

    /// Connects with these `options`. TLS settings come from the target, the credentials, or libpq's environment variables.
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
            Ok(Err(SessionError::Tls(error))) => return Err(Error::unreachable(&address, error)),
            Err(_) => return Err(Error::NoAnswer { address }),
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
            // The client reports a closed connection.
            let _ = connection.await;
        });
        Ok(Connection {
            client,
            driver,
            address,
            superuser,
            major,
            unanswered: AtomicUsize::new(0),
            prepared: Vec::new(),
        })
    }

    /// Returns whether the server closed the connection.
    pub(crate) fn is_closed(&self) -> bool {
        self.client.is_closed()
    }

    /// Runs statements, and returns the rows of all.
    pub(crate) async fn query(
        &self,
        sql: &str,
        deadline: Instant,
    ) -> Result<Vec<SimpleQueryRow>, Error> {
        let messages = self
            .request(self.client.simple_query(sql), deadline)
            .await?;
        Ok(messages
            .into_iter()
            .filter_map(|message| match message {
                SimpleQueryMessage::Row(row) => Some(row),
                _ => None,
            })
            .collect())
    }

    /// Runs one `SELECT`, and prepares it at its first use.
    pub(crate) async fn query_prepared(
        &mut self,
        sql: &str,
        deadline: Instant,
    ) -> Result<Vec<SimpleQueryRow>, Error> {
        let known = self.prepared.iter().position(|it| it == sql);
        let number = known.unwrap_or(self.prepared.len());
        if known.is_none() {
            self.prepared.push(String::new());
            self.query(&format!("PREPARE primacy_{number} AS {sql}"), deadline)
                .await?;
            self.prepared[number] = sql.to_owned();
        }
        self.query(&format!("EXECUTE primacy_{number}"), deadline)
            .await
    }

    /// Waits until the server has answered the requests that were given up.
    pub(crate) async fn catch_up(&mut self, deadline: Instant) -> Result<(), Error> {
        self.query("SELECT 1", deadline).await?;
        self.unanswered.store(0, Relaxed);
        Ok(())
    }

    /// Returns the first columns of all rows. NULL is an empty text. Fails for a value that is no UTF-8, which some databases can have.
    pub(crate) async fn texts<const N: usize>(
        &self,
        sql: &str,
        deadline: Instant,
    ) -> Result<Vec<[String; N]>, Error> {
        let texts = |row: SimpleQueryRow| {
            let mut texts = [const { String::new() }; N];
            for (index, text) in texts.iter_mut().enumerate() {
                let value = row
                    .try_get(index)
                    .map_err(|it| Error::NotPossible(chain(&it)))?;
                text.push_str(value.unwrap_or_default());
            }
            Ok(texts)
        };
        self.query(sql, deadline)
            .await?
            .into_iter()
            .map(texts)
            .collect()
    }

    /// Starts a `COPY … TO STDOUT`.
    pub(crate) async fn copy_out(
        &self,
        sql: &str,
        deadline: Instant,
    ) -> Result<CopyLines<'_>, Error> {
        let stream = self.request(self.client.copy_out(sql), deadline).await?;
        Ok(CopyLines {
            connection: self,
            stream: Box::pin(stream),
        })
    }

    /// Returns the `bytea` that a statement selects. The text format would double its size.
    pub(crate) async fn bytes(&self, sql: &str, deadline: Instant) -> Result<Vec<u8>, Error> {
        let select = async { self.client.query_one(sql, &[]).await?.try_get(0) };
        self.request(select, deadline).await
    }

    async fn request<T>(
        &self,
        request: impl Future<Output = Result<T, tokio_postgres::Error>>,
        deadline: Instant,
    ) -> Result<T, Error> {
        self.unanswered.fetch_add(1, Relaxed);
        let Ok(result) = timeout_at(deadline, request).await else {
            let address = self.address.clone();
            return Err(Error::NoAnswer { address });
        };
        self.unanswered.fetch_sub(1, Relaxed);
        result.map_err(|error| sql_error(&self.address, &error))
    }

    /// Writes a checkpoint that leaves as little as possible to a shutdown.
    pub(crate) async fn checkpoint(&self, deadline: Instant) -> Result<(), Error> {
        let sql = if self.major >= 19 {
            "CHECKPOINT (FLUSH_UNLOGGED)"
        } else {
            "CHECKPOINT"
        };
        self.query(sql, deadline).await.map(drop)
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

/// The output of a `COPY`.
pub(crate) struct CopyLines<'a> {
    connection: &'a Connection,
    stream: Pin<Box<CopyOutStream>>,
}

impl CopyLines<'_> {
    /// Returns the next row, with its line break.
    pub(crate) async fn next(&mut self, deadline: Instant) -> Result<Option<Bytes>, Error> {
        self.connection
            .request(self.stream.try_next(), deadline)
            .await
    }
}

/// Opens a connection to a host, or to the Unix socket in a directory.
pub(crate) async fn dial(host: &str, port: u16) -> std::io::Result<Box<dyn Duplex>> {
    Ok(match host.starts_with('/') {
        true => Box::new(UnixStream::connect(format!("{host}/.s.PGSQL.{port}")).await?),
        false => Box::new(TcpStream::connect((host, port)).await?),
    })
}

/// Returns the TLS settings. The target's keywords take precedence over the credentials and the environment.
pub(crate) fn session_tls(target: &Conninfo, credentials: &Credentials) -> SessionTls {
    let variable = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
    let keyword = |name: &str| {
        let targets_own = target.get(name).map(str::to_owned);
        targets_own.or_else(|| credentials.options.get(name).cloned())
    };
    SessionTls::new(keyword, variable)
}

pub(crate) fn user(credentials: &Credentials) -> String {
    // Cached, because the lookup may use a directory service that becomes slow later.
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
        None => Error::unreachable(&address, chain(error)),
    }
}

/// Quotes an SQL literal.
pub(crate) fn literal(text: &str) -> String {
    postgres_protocol::escape::escape_literal(text)
        .trim()
        .to_owned()
}

/// Quotes an SQL identifier.
pub(crate) fn identifier(text: &str) -> String {
    postgres_protocol::escape::escape_identifier(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_supported_options_are_sent() {
        let options = |major, superuser| {
            let options = SessionOptions {
                major,
                superuser,
                statement_timeout: true,
                is_writable: true,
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
}
