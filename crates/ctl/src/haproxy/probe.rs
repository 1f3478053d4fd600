//! Does with a server what HAProxy does: sends the health check, and connects to the port.

use std::io::{self, ErrorKind};
use std::time::Duration;

use primacy_model::chain;
use primacy_net::{Duplex, TlsClient, TlsClientOptions, Verify, connect_to};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use super::routes::{Obstacle, Test};
use super::server::Options;

/// Maximum time for each step of a test. A failover would not wait longer for a member either.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// HAProxy searches only this much of a response.
const MAX_RESPONSE_BYTES: u64 = 16_384;
/// The request for TLS, which PostgreSQL and poolers answer with one byte before any login.
const SSL_REQUEST: [u8; 8] = [0, 0, 0, 8, 0x04, 0xd2, 0x16, 0x2f];

pub(super) async fn run(test: &Test<'_>, is_leader: bool) -> Result<(), Obstacle> {
    let (response, port) = tokio::join!(health_check(test), connect(test));
    let verdict = response.map(|it| test.section.check.judge(&it));
    match (verdict, is_leader) {
        (Ok(Ok(())), false) => Err(Obstacle::Misrouted(
            "passes the health check as a standby, so it gets writes. Correct the path or `expect`"
                .into(),
        )),
        (Ok(Err(reason)), true) => Err(Obstacle::Misrouted(format!(
            "fails the health check as the leader: {reason}. Correct the request or `expect`"
        ))),
        (Err(obstacle @ Obstacle::Untested(_)), _) => port.and(Err(obstacle)),
        (Err(obstacle), _) => Err(obstacle),
        _ => port,
    }
}

async fn health_check(test: &Test<'_>) -> Result<String, Obstacle> {
    let options = &test.server.options;
    let tls = test.uses_tls.then(|| tls_client(options)).transpose()?;
    let mut response = Vec::new();
    let exchange = async {
        let address = format!("{}:{}", test.check_host, test.check_port);
        let stream = connect_to(&address, RESPONSE_TIMEOUT).await?;
        let name = options.required_name().unwrap_or(test.check_host);
        let mut stream: Box<dyn Duplex> = match &tls {
            Some(tls) => tls.upgrade(name, stream).await?,
            None => Box::new(stream),
        };
        stream.write_all(test.request.as_bytes()).await?;
        stream.flush().await?;
        let mut stream = stream.take(MAX_RESPONSE_BYTES);
        while stream.read_buf(&mut response).await? > 0 {}
        Err::<(), _>(io::Error::other("it closes the connection"))
    };
    // The connection may stay open after the response.
    let end = timeout(RESPONSE_TIMEOUT, exchange).await;
    match end {
        _ if !response.is_empty() => Ok(String::from_utf8_lossy(&response).into_owned()),
        Ok(Err(error)) if error.kind() != ErrorKind::TimedOut => Err(Obstacle::Unreached(format!(
            "does not answer the health check: {error}"
        ))),
        _ if !test.request.replace('\r', "").contains("\n\n") => Err(Obstacle::Unreached(
            "waits for the rest of the health check. End the request with an empty line".into(),
        )),
        _ => Err(Obstacle::Untested(
            "does not answer the health check in time".into(),
        )),
    }
}

fn tls_client(options: &Options) -> Result<TlsClient, Obstacle> {
    let verify = match (
        options.skips_verification,
        &options.authority,
        options.required_name(),
    ) {
        (true, ..) => Verify::None,
        (false, None, _) => {
            return Err(Obstacle::Untested(
                "has neither `ca-file` nor `verify none`".into(),
            ));
        }
        (false, Some(_), None) => Verify::Chain,
        (false, Some(_), Some(_)) => Verify::Full,
    };
    let files = TlsClientOptions::of_files(
        options.authority.as_ref(),
        options.certificate.as_ref(),
        None,
        verify,
    );
    TlsClient::new(&files).map_err(|error| {
        Obstacle::Untested(format!(
            "is checked with a file that cannot be used here: {}",
            chain(&error)
        ))
    })
}

async fn connect(test: &Test<'_>) -> Result<(), Obstacle> {
    let (host, port) = (&test.server.host, test.server.port);
    let exchange = async {
        let mut stream = connect_to(&format!("{host}:{port}"), RESPONSE_TIMEOUT).await?;
        stream.write_all(&SSL_REQUEST).await?;
        stream.read_u8().await
    };
    let fault = match timeout(RESPONSE_TIMEOUT, exchange).await {
        Ok(Ok(b'S' | b'N')) => return Ok(()),
        Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => "refuses connections",
        // PostgreSQL responds with an error if it cannot start a process.
        Ok(Ok(byte)) if byte != b'E' => "does not speak PostgreSQL's protocol",
        // A firewall may admit HAProxy's host, and not this one.
        _ => {
            return Err(Obstacle::Untested(format!(
                "does not answer this host at port {port}"
            )));
        }
    };
    Err(Obstacle::Unreached(format!(
        "{fault} at port {port}. Correct the port, or start the pooler"
    )))
}
