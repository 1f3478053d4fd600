use std::error::Error as _;
use std::time::Duration;

use primacy_model::{ConnUrl, chain};
use primacy_net::SessionError;
use serde_json::Value;
use tokio::task::JoinHandle;
use tokio_postgres::types::Type;
use tokio_postgres::{Client, Config, SimpleQueryMessage};

use super::libpq::Login;
use super::value::cell;

/// Maximum time to connect, excluding authentication.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// A session with a member's server. Dropping it closes the session.
pub(crate) struct Connection {
    client: Client,
    driver: JoinHandle<()>,
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.driver.abort();
    }
}

/// The rows of the last statement.
pub(crate) struct Outcome {
    pub(crate) columns: Vec<String>,
    pub(crate) rows: Vec<Vec<Value>>,
}

/// The error of `patronictl` after a statement that has succeeded, but is not a query.
pub(crate) const NO_RESULTS: &str = "no results to fetch";

/// A failed connection or query.
pub(crate) struct QueryError {
    /// The text after `ERROR, SQLSTATE: `: the code, or a message if there is no code.
    pub(crate) text: String,
    /// The server's error message.
    pub(crate) detail: Option<String>,
}

impl Connection {
    pub(crate) async fn open(server: &ConnUrl, login: &Login) -> Result<Self, QueryError> {
        let mut config = Config::new();
        config
            .host(&server.host)
            .port(server.port)
            .user(&login.user)
            .dbname(&login.database)
            .application_name(&login.application_name)
            // Timestamp formatting expects the ISO style, as in psycopg.
            .options(format!(
                "{} -c datestyle=ISO",
                login.options.as_deref().unwrap_or_default()
            ))
            .connect_timeout(CONNECT_TIMEOUT);
        let password = login.password(server);
        if let Some(password) = &password {
            config.password(password);
        }
        let failed = |problem: String| QueryError {
            // Scripts match libpq's message, in which the final newline becomes a space.
            text: format!(
                "connection to server at \"{}\", port {} failed: {problem} ",
                server.host, server.port
            ),
            detail: None,
        };
        // The driver's own limit does not count authentication.
        let connecting = tokio::time::timeout(2 * CONNECT_TIMEOUT, login.tls.connect(&config));
        let (client, connection) = match connecting.await {
            Ok(Ok(connected)) => connected,
            Ok(Err(SessionError::Driver(error))) => {
                return Err(failed(connect_problem(&error, password.is_some())));
            }
            Ok(Err(SessionError::Tls(error))) => return Err(failed(error.to_string())),
            Err(_) => return Err(failed("timeout expired".into())),
        };
        let driver = tokio::spawn(async move {
            // The client reports connection errors.
            let _ = connection.await;
        });
        Ok(Connection { client, driver })
    }

    pub(crate) async fn is_in_recovery(&self) -> Result<bool, QueryError> {
        let row = self
            .client
            .query_one("SELECT pg_catalog.pg_is_in_recovery()", &[]);
        row.await
            .map(|row| row.get(0))
            .map_err(|error| query_error(&error))
    }

    /// Returns the first column of all rows. Nothing is prepared, so this also works through a connection pool.
    pub(crate) async fn first_column(&self, sql: &str) -> Result<Vec<String>, QueryError> {
        let messages = self.client.simple_query(sql).await;
        let messages = messages.map_err(|error| query_error(&error))?;
        let values = messages.iter().filter_map(|message| match message {
            SimpleQueryMessage::Row(row) => row.get(0).map(str::to_owned),
            _ => None,
        });
        Ok(values.collect())
    }

    /// Runs SQL with the simple protocol. Multiple statements form one transaction unless they contain transaction commands. Column types
    /// are known only for a single statement; otherwise all values are text.
    pub(crate) async fn execute(&self, sql: &str) -> Result<Outcome, QueryError> {
        let sentence = |text: &str| QueryError {
            text: text.to_owned(),
            detail: None,
        };
        if sql.trim().is_empty() {
            return Err(sentence("can't execute an empty query"));
        }
        // Prepare only to learn the column types. The query below reports any real error.
        let prepared = self.client.prepare(sql).await.ok();
        let messages = self
            .client
            .simple_query(sql)
            .await
            .map_err(|error| query_error(&error))?;
        let type_of = |index: usize| {
            let column = prepared
                .as_ref()
                .and_then(|statement| statement.columns().get(index));
            column.map_or(Type::TEXT, |column| column.type_().clone())
        };
        let (mut current, mut last) = (None, None);
        for message in messages {
            match message {
                SimpleQueryMessage::RowDescription(columns) => {
                    let columns = columns
                        .iter()
                        .map(|column| column.name().to_owned())
                        .collect();
                    current = Some(Outcome {
                        columns,
                        rows: Vec::new(),
                    });
                }
                SimpleQueryMessage::Row(row) => {
                    let cells = (0..row.len())
                        .map(|index| cell(&type_of(index), row.get(index)))
                        .collect();
                    if let Some(current) = &mut current {
                        current.rows.push(cells);
                    }
                }
                SimpleQueryMessage::CommandComplete(_) => last = current.take(),
                _ => {}
            }
        }
        last.ok_or_else(|| sentence(NO_RESULTS))
    }
}

/// Formats a connection error like libpq, because scripts may match the text.
fn connect_problem(error: &tokio_postgres::Error, has_password: bool) -> String {
    if let Some(refusal) = error.as_db_error() {
        return format!("{}:  {}", refusal.severity(), refusal.message());
    }
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        text = error.to_string();
        cause = error.source();
    }
    if !has_password && text.contains("password") {
        return "fe_sendauth: no password supplied".to_owned();
    }
    text.split(" (os error")
        .next()
        .unwrap_or_default()
        .to_owned()
}

fn query_error(error: &tokio_postgres::Error) -> QueryError {
    match error.as_db_error() {
        Some(refusal) => QueryError {
            text: refusal.code().code().to_owned(),
            detail: Some(format!("{}: {}", refusal.severity(), refusal.message())),
        },
        None => QueryError {
            text: chain(error).replace('\n', " "),
            detail: None,
        },
    }
}
