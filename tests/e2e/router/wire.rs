//! A client that sends and reads single messages of the protocol.

use anyhow::{Context, Result, ensure};
use primacy_testkit::sql::{SUPERUSER, SUPERUSER_PASSWORD};
use primacy_testkit::{Router, wait_until};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_postgres::{CancelToken, Config, NoTls};

use super::SOON;

pub(super) struct Wire {
    pub(super) stream: TcpStream,
    /// The transaction status in the last `ReadyForQuery`.
    pub(super) status: u8,
    cancel: CancelToken,
}

impl Wire {
    pub(super) async fn connect(port: u16) -> Result<Self> {
        Self::connect_as(port, SUPERUSER, "postgres").await
    }

    /// The role must have the superuser's password.
    pub(super) async fn connect_as(port: u16, user: &str, database: &str) -> Result<Self> {
        let stream = std::net::TcpStream::connect(("127.0.0.1", port))?;
        stream.set_nonblocking(true)?;
        stream.set_nodelay(true)?;
        let mut config = Config::new();
        config
            .user(user)
            .password(SUPERUSER_PASSWORD)
            .dbname(database)
            .options("-c work_mem=5MB");
        let (client, _) = config
            .connect_raw(TcpStream::from_std(stream.try_clone()?)?, NoTls)
            .await?;
        Ok(Self {
            stream: TcpStream::from_std(stream)?,
            status: b'I',
            cancel: client.cancel_token(),
        })
    }

    /// Each message is a tag and a body, in which `|` stands for a zero byte.
    pub(super) async fn send(&mut self, messages: &[impl AsRef<str>]) -> Result<()> {
        Ok(self.stream.write_all(&encode(messages)).await?)
    }

    /// Reads up to a message with the tag `last`. Returns the values of the rows, and each error after a `!`.
    pub(super) async fn read(&mut self, last: u8) -> Result<String> {
        let mut texts = Vec::new();
        loop {
            let tag = timeout(SOON, self.stream.read_u8())
                .await?
                .with_context(|| format!("closed after {texts:?}"))?;
            let mut body = vec![0; self.stream.read_u32().await? as usize - 4];
            self.stream.read_exact(&mut body).await?;
            let mut values = if tag == b'D' { &body[2..] } else { &[] };
            while let Some((length, rest)) = values.split_first_chunk() {
                let value;
                (value, values) = rest.split_at(i32::from_be_bytes(*length).max(0) as usize);
                texts.push(String::from_utf8_lossy(value).into_owned());
            }
            if tag == b'E' {
                texts.push(format!(
                    "!{}",
                    String::from_utf8_lossy(&body).replace('\0', " ")
                ));
            }
            if tag == b'Z' {
                self.status = body[0];
            }
            if tag == last || tag == b'E' && body.starts_with(b"SFATAL") {
                return Ok(texts.join(" "));
            }
        }
    }

    pub(super) async fn ask(&mut self, messages: &[&str]) -> Result<String> {
        self.send(messages).await?;
        self.read(b'Z').await
    }

    pub(super) async fn query(&mut self, text: &str) -> Result<String> {
        self.ask(&[&format!("Q{text}|")]).await
    }

    /// Sends a query, and compares its answer as [`expect`] does.
    pub(super) async fn check(&mut self, text: &str, expected: &str) -> Result<()> {
        expect(
            text,
            &self.query(text).await.with_context(|| text.to_owned())?,
            expected,
        )
    }

    pub(super) async fn execute(&mut self, statement: &str) -> Result<String> {
        self.ask(&[&format!("B|{statement}|||||||"), "E|||||", "S"])
            .await
    }

    pub(super) async fn cancel(&self, port: u16) -> Result<()> {
        Ok(self
            .cancel
            .cancel_query_raw(TcpStream::connect(("127.0.0.1", port)).await?, NoTls)
            .await?)
    }
}

pub(super) fn encode(messages: &[impl AsRef<str>]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for message in messages {
        let message = message.as_ref().replace('|', "\0");
        let (tag, body) = message.as_bytes().split_at(1);
        bytes.extend([tag, &(body.len() as u32 + 4).to_be_bytes(), body].concat());
    }
    bytes
}

/// `!` precedes a part of the 57P01 that ends the session, and `?` a part of any other error.
pub(super) fn expect(what: &str, actual: &str, expected: &str) -> Result<()> {
    let is_right = match expected.strip_prefix('!') {
        Some(reason) => actual.contains("SFATAL VFATAL C57P01") && actual.contains(reason),
        None if let Some(part) = expected.strip_prefix('?') => {
            actual.contains('!') && actual.contains(part)
        }
        None => actual == expected,
    };
    ensure!(is_right, "{what}: {actual:?}, not {expected:?}");
    Ok(())
}

/// Sends requests that may change the state, and waits until the router has read it.
pub(super) async fn change(router: &Router, session: &mut Wire, messages: &[&str]) -> Result<()> {
    let probes = async || router.metric("primacy_router_probes_total").await;
    let before = probes().await?;
    let reply = session.ask(messages).await?;
    ensure!(!reply.contains('!'), "{messages:?}: {reply}");
    wait_until(messages[0], SOON, async || {
        (probes().await? > before).then_some(()).context("no probe")
    })
    .await?;
    session.ask(&["S"]).await.map(drop)
}
