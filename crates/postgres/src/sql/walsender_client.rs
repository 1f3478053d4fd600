//! A small client for physical replication mode, which tokio-postgres does not speak.

use std::ops::Range;
use std::pin::Pin;
use std::task::{Context, Waker};
use std::time::Duration;

use bytes::{Buf, BytesMut};
use postgres_protocol::authentication::md5_hash;
use postgres_protocol::authentication::sasl::{ChannelBinding, SCRAM_SHA_256, ScramSha256};
use postgres_protocol::message::backend::{DataRowBody, ErrorResponseBody, Message};
use postgres_protocol::message::frontend;
use primacy_model::{Lsn, SystemIdentifier, Timeline};
use primacy_net::{Duplex, SessionTls, may_take_another_way};
use tokio::io::{AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::{Instant, timeout, timeout_at};
use tokio_postgres::fallible_iterator::FallibleIterator;

use crate::settings::Credentials;
use crate::sql::connection::{CONNECT_TIMEOUT, dial, session_tls, user};
use crate::sql::conninfo::Conninfo;
use crate::{Error, HistoryLine, parse_history};

/// Maximum message size in bytes. A timeline history is far shorter.
const MESSAGE_LIMIT: usize = 16 << 20;

/// Maximum time for the first WAL after START_REPLICATION. A server reads it from its disk before it sends or refuses it.
const FIRST_WAL_TIMEOUT: Duration = Duration::from_secs(3);

/// IDENTIFY_SYSTEM.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SystemIdentity {
    /// `systemid`.
    pub system_identifier: SystemIdentifier,
    /// `timeline`.
    pub timeline: Timeline,
    /// `xlogpos`.
    pub lsn: Lsn,
}

/// The bytes before the WAL in a message of a walsender: its type, two positions, and a time.
const WAL_MESSAGE_HEADER: usize = 25;

/// A connection in physical replication mode, used for commands and for short reads of WAL.
pub struct WalsenderClient {
    stream: Box<dyn Duplex>,
    buffer: BytesMut,
    address: String,
    is_logged_in: bool,
}

impl Drop for WalsenderClient {
    /// Sends `Terminate` if that needs no wait. Without that message, a server with TLS logs an error.
    fn drop(&mut self) {
        if self.is_logged_in {
            let mut message = BytesMut::new();
            frontend::terminate(&mut message);
            let mut context = Context::from_waker(Waker::noop());
            let _ = Pin::new(&mut self.stream).poll_write(&mut context, &message);
        }
    }
}

type Row = Vec<Option<String>>;

impl WalsenderClient {
    /// Connects to the first host that answers, and authenticates.
    pub async fn connect(
        target: &Conninfo,
        credentials: &Credentials,
        deadline: Instant,
    ) -> Result<Self, Error> {
        Self::connect_as(target, credentials, "Patroni", deadline).await
    }

    /// Connects with this `application_name`.
    pub(crate) async fn connect_as(
        target: &Conninfo,
        credentials: &Credentials,
        name: &str,
        deadline: Instant,
    ) -> Result<Self, Error> {
        let deadline = deadline.min(Instant::now() + CONNECT_TIMEOUT);
        let tls = &session_tls(target, credentials);
        let attempt = |one: Conninfo| async move {
            let (host, port) = &one.addresses()[0];
            Self::connect_to(host, *port, tls, credentials, name, deadline).await
        };
        target.try_hosts(attempt).await
    }

    async fn connect_to(
        host: &str,
        port: u16,
        tls: &SessionTls,
        credentials: &Credentials,
        name: &str,
        deadline: Instant,
    ) -> Result<Self, Error> {
        let address = format!("{host}:{port}");
        let unreachable = |problem: String| Error::unreachable(&address, problem);
        let ways = tls.ways(host).await;
        let mut ways = ways
            .map_err(|error| unreachable(error.to_string()))?
            .into_iter()
            .peekable();
        let mut failure = unreachable("no answer in time".into());
        while let Some(way) = ways.next() {
            let open = async { way.negotiate(host, dial(host, port).await?).await };
            let stream = match timeout_at(deadline, open).await {
                Ok(Ok(stream)) => stream,
                Ok(Err(error)) => {
                    failure = unreachable(error.to_string());
                    continue;
                }
                Err(_) => return Err(failure),
            };
            let mut client = WalsenderClient {
                stream,
                buffer: BytesMut::new(),
                address: address.clone(),
                is_logged_in: false,
            };
            let started = client
                .bounded(deadline, async |client| {
                    client.start(credentials, name).await
                })
                .await;
            match started {
                Ok(()) => return Ok(client),
                Err(Error::Refused { code, .. })
                    if ways.peek().is_some() && may_take_another_way(&code) => {}
                Err(error) => return Err(error),
            }
        }
        Err(failure)
    }

    pub async fn identify_system(&mut self, deadline: Instant) -> Result<SystemIdentity, Error> {
        let rows = self.query("IDENTIFY_SYSTEM", deadline).await?;
        let column = |index: usize| rows.first()?.get(index)?.as_deref();
        let identity = || {
            Some(SystemIdentity {
                system_identifier: SystemIdentifier::parse(column(0)?)?,
                timeline: Timeline::known(column(1)?.parse().ok()?)?,
                lsn: column(2)?.parse().ok()?,
            })
        };
        identity().ok_or_else(|| self.unexpected("its answer to IDENTIFY_SYSTEM cannot be read"))
    }

    /// TIMELINE_HISTORY: the file's text.
    pub async fn timeline_history(
        &mut self,
        timeline: Timeline,
        deadline: Instant,
    ) -> Result<String, Error> {
        let rows = self
            .query(&format!("TIMELINE_HISTORY {}", timeline.0), deadline)
            .await?;
        let text = rows
            .into_iter()
            .next()
            .and_then(|row| row.into_iter().nth(1))
            .flatten();
        text.ok_or_else(|| self.unexpected("it sent no timeline history"))
    }

    /// Returns the ancestors of `timeline`. The first timeline has none, and no history file.
    pub(crate) async fn history(
        &mut self,
        timeline: Timeline,
        deadline: Instant,
    ) -> Result<Vec<HistoryLine>, Error> {
        if timeline == Timeline(1) {
            return Ok(Vec::new());
        }
        parse_history(&self.timeline_history(timeline, deadline).await?)
            .map_err(|error| Error::NotPossible(error.to_string()))
    }

    /// SHOW: the value of a setting.
    pub(crate) async fn show(&mut self, name: &str, deadline: Instant) -> Result<String, Error> {
        // Early minor releases of PostgreSQL 12 to 14 accept a name with a dot only in quotes.
        let rows = self.query(&format!("SHOW \"{name}\""), deadline).await?;
        let value = rows.into_iter().flatten().next().flatten();
        value.ok_or_else(|| self.unexpected("it sent no setting"))
    }

    /// START_REPLICATION: an error if the server refuses to send the WAL from this position. Ends the use of the connection.
    pub(crate) async fn start_replication(
        &mut self,
        slot: &str,
        from: Lsn,
        timeline: Timeline,
        deadline: Instant,
    ) -> Result<(), Error> {
        let slot = match slot {
            "" => String::new(),
            _ => format!("SLOT \"{slot}\" "),
        };
        let sql = format!(
            "START_REPLICATION {slot}PHYSICAL {from} TIMELINE {}",
            timeline.0
        );
        // The request holds the slot, which the standby's receiver needs. So it must not wait for WAL that does not exist yet.
        let end = self.identify_system(deadline).await?;
        let is_at_end = (end.timeline, end.lsn) == (timeline, from);
        self.bounded(deadline, async |client| {
            client.send_query(&sql).await?;
            client.first_wal(is_at_end).await
        })
        .await
    }

    /// Reads WAL that the server has flushed, from its files of this timeline. Returns `None` if it has removed them.
    ///
    /// The request uses no slot and confirms nothing, so the server never takes it for a synchronous standby.
    pub(crate) async fn read_wal(
        &mut self,
        range: Range<Lsn>,
        timeline: Timeline,
        deadline: Instant,
    ) -> Result<Option<Vec<u8>>, Error> {
        let length = range.end.0.saturating_sub(range.start.0) as usize;
        if length == 0 {
            return Ok(Some(Vec::new()));
        }
        let sql = format!(
            "START_REPLICATION PHYSICAL {} TIMELINE {}",
            range.start, timeline.0
        );
        self.bounded(deadline, async |client| {
            client.send_query(&sql).await?;
            client.receive_wal(length).await
        })
        .await
    }

    async fn receive_wal(&mut self, length: usize) -> Result<Option<Vec<u8>>, Error> {
        let mut wal = Vec::new();
        while wal.len() < length {
            match self.receive().await? {
                Message::CopyData(body) if body.data().first() == Some(&b'w') => {
                    wal.extend(body.data().get(WAL_MESSAGE_HEADER..).unwrap_or_default());
                }
                Message::CopyDone => return Err(self.unexpected("it ended the WAL early")),
                // PostgreSQL does not always give a removed file the same SQLSTATE.
                Message::ErrorResponse(body) => {
                    return match self.refused(&body) {
                        (error, true) => Err(error),
                        (error, false) => {
                            tracing::info!("{error}");
                            self.answer().await.map(|_| None)
                        }
                    };
                }
                _ => {}
            }
        }
        wal.truncate(length);
        let mut packet = BytesMut::new();
        frontend::copy_done(&mut packet);
        self.send(&packet).await?;
        match self.answer().await {
            // A refusal concerns later WAL.
            Ok(_) | Err(Error::Refused { .. }) => Ok(Some(wal)),
            Err(error) => Err(error),
        }
    }

    /// Removes a complete CopyBothResponse from the buffer, because the parser does not know that message. Returns whether there was one.
    fn skip_copy_both(&mut self) -> bool {
        let [b'W', a, b, c, d, ..] = self.buffer[..] else {
            return false;
        };
        let length = u32::from_be_bytes([a, b, c, d]) as usize;
        let is_complete = self.buffer.len() > length;
        if is_complete {
            self.buffer.advance(length + 1);
        }
        is_complete
    }

    /// Waits for WAL or an error. At the end of the server's WAL, it is enough that the server accepts the request.
    async fn first_wal(&mut self, is_at_end: bool) -> Result<(), Error> {
        loop {
            match self.buffer.first().copied() {
                Some(b'E') => {
                    return match self.receive().await? {
                        Message::ErrorResponse(body) => Err(self.refused(&body).0),
                        _ => Ok(()),
                    };
                }
                // CopyBothResponse comes before the server looks for the WAL.
                Some(b'W') if is_at_end => return Ok(()),
                Some(b'W') if self.skip_copy_both() => continue,
                None | Some(b'W') => {}
                Some(_) => return Ok(()),
            }
            let read = self.stream.read_buf(&mut self.buffer);
            match timeout(FIRST_WAL_TIMEOUT, read).await {
                Ok(Ok(0)) => return Err(self.unexpected("it closed the connection")),
                Ok(Ok(_)) => {}
                Ok(Err(error)) => return Err(self.unexpected(error)),
                Err(_) => return Ok(()),
            }
        }
    }

    /// Runs a simple query. The connection is unusable after any error other than [`Error::Refused`].
    pub(crate) async fn query(&mut self, sql: &str, deadline: Instant) -> Result<Vec<Row>, Error> {
        self.bounded(deadline, async |client| {
            client.send_query(sql).await?;
            client.answer().await
        })
        .await
    }

    async fn bounded<T>(
        &mut self,
        deadline: Instant,
        work: impl AsyncFnOnce(&mut Self) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let result = timeout_at(deadline, work(self)).await;
        result.map_err(|_| self.unexpected("no answer in time"))?
    }

    async fn start(&mut self, credentials: &Credentials, name: &str) -> Result<(), Error> {
        let user = user(credentials);
        let parameters = [
            ("user", user.as_str()),
            ("replication", "true"),
            ("application_name", name),
        ];
        let mut packet = BytesMut::new();
        frontend::startup_message(parameters, &mut packet)
            .map_err(|error| self.unexpected(error))?;
        self.send(&packet).await?;
        self.authenticate(&user, credentials).await?;
        self.answer().await?;
        self.is_logged_in = true;
        Ok(())
    }

    async fn authenticate(&mut self, user: &str, credentials: &Credentials) -> Result<(), Error> {
        let password = credentials.password.as_ref();
        let password = password.map(|password| password.expose().as_bytes());
        let mut scram: Option<ScramSha256> = None;
        loop {
            let message = self.receive().await?;
            let needed = || self.unexpected("it asks for a password, and none is configured");
            let early = || self.unexpected("SASL out of turn");
            let mut packet = BytesMut::new();
            let written = match message {
                Message::AuthenticationOk => return Ok(()),
                Message::AuthenticationCleartextPassword
                    if credentials
                        .options
                        .get("require_auth")
                        .is_some_and(|it| it == "!password") =>
                {
                    return Err(self.unexpected("it asks for the password in clear text, which this test sends only if the REST API is protected"));
                }
                Message::AuthenticationCleartextPassword => {
                    frontend::password_message(password.ok_or_else(needed)?, &mut packet)
                }
                Message::AuthenticationMd5Password(body) => {
                    let password = password.ok_or_else(needed)?;
                    let hash = md5_hash(user.as_bytes(), password, body.salt());
                    frontend::password_message(hash.as_bytes(), &mut packet)
                }
                Message::AuthenticationSasl(_) => {
                    let password = password.ok_or_else(needed)?;
                    let client =
                        scram.insert(ScramSha256::new(password, ChannelBinding::unsupported()));
                    frontend::sasl_initial_response(SCRAM_SHA_256, client.message(), &mut packet)
                }
                Message::AuthenticationSaslContinue(body) => {
                    let client = scram.as_mut().ok_or_else(early)?;
                    let updated = client.update(body.data());
                    updated.and_then(|()| frontend::sasl_response(client.message(), &mut packet))
                }
                Message::AuthenticationSaslFinal(body) => {
                    let client = scram.as_mut().ok_or_else(early)?;
                    let finished = client.finish(body.data());
                    finished.map_err(|error| self.unexpected(error))?;
                    continue;
                }
                Message::ErrorResponse(body) => return Err(self.refused(&body).0),
                _ => {
                    return Err(
                        self.unexpected("it asks for a way to authenticate that is not supported")
                    );
                }
            };
            written.map_err(|error| self.unexpected(error))?;
            self.send(&packet).await?;
        }
    }

    /// Reads all rows up to ReadyForQuery.
    async fn answer(&mut self) -> Result<Vec<Row>, Error> {
        let mut rows = Vec::new();
        let mut failure = None;
        loop {
            match self.receive().await? {
                Message::DataRow(body) => rows.push(self.row(&body)?),
                Message::ErrorResponse(body) => {
                    let (error, last) = self.refused(&body);
                    if last {
                        return Err(error);
                    }
                    failure = Some(error);
                }
                Message::ReadyForQuery(_) => return failure.map_or(Ok(rows), Err),
                _ => {}
            }
        }
    }

    fn row(&self, body: &DataRowBody) -> Result<Row, Error> {
        let text =
            |range: Range<usize>| String::from_utf8_lossy(&body.buffer()[range]).into_owned();
        let columns = body.ranges().map(|range| Ok(range.map(text))).collect();
        columns.map_err(|error| self.unexpected(error))
    }

    /// The error, and whether the server closes the connection with it.
    fn refused(&self, body: &ErrorResponseBody) -> (Error, bool) {
        let (mut code, mut problem, mut last) = (String::new(), String::new(), false);
        let mut fields = body.fields();
        while let Ok(Some(field)) = fields.next() {
            let value = String::from_utf8_lossy(field.value_bytes());
            match field.type_() {
                b'V' => last = value != "ERROR",
                b'C' => code = value.into_owned(),
                b'M' => problem = value.into_owned(),
                _ => {}
            }
        }
        (
            Error::Refused {
                address: self.address.clone(),
                code,
                problem,
            },
            last,
        )
    }

    async fn send_query(&mut self, sql: &str) -> Result<(), Error> {
        let mut packet = BytesMut::new();
        frontend::query(sql, &mut packet).map_err(|error| self.unexpected(error))?;
        self.send(&packet).await
    }

    async fn send(&mut self, packet: &[u8]) -> Result<(), Error> {
        let sent = self.stream.write_all(packet).await;
        sent.map_err(|error| self.unexpected(error))
    }

    async fn receive(&mut self) -> Result<Message, Error> {
        loop {
            self.skip_copy_both();
            if self.buffer.first() != Some(&b'W') {
                match Message::parse(&mut self.buffer) {
                    Ok(Some(message)) => return Ok(message),
                    Ok(None) => {}
                    Err(error) => return Err(self.unexpected(error)),
                }
            }
            if self.buffer.len() > MESSAGE_LIMIT {
                return Err(self.unexpected("it sent a message that is too long"));
            }
            match self.stream.read_buf(&mut self.buffer).await {
                Ok(0) => return Err(self.unexpected("it closed the connection")),
                Ok(_) => {}
                Err(error) => return Err(self.unexpected(error)),
            }
        }
    }

    fn unexpected(&self, problem: impl ToString) -> Error {
        Error::unreachable(&self.address, problem)
    }
}
