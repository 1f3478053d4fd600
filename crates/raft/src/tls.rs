//! TLS between members, and between members and commands.
//!
//! Both ends present a certificate from the configured CA, and the client also verifies the server's name. Password authentication follows
//! inside TLS ([`crate::handshake`]). During a rollout, members with `allow_unencrypted` also communicate with peers without TLS.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::RwLock;
use primacy_config::local::RaftTls;
use primacy_net::{
    ClientVerification, Duplex, TlsClient, TlsClientOptions, TlsError, TlsServer, TlsServerOptions,
    Verify,
};
use tokio::net::TcpStream;
use tokio::sync::Mutex;

use crate::RaftError;

/// The first byte of every TLS connection. A frame of a handshake begins with 0.
const HANDSHAKE: u8 = 0x16;

/// Maximum age of the client's certificates before a connection reads them again. It limits the reads while a peer is down.
const CLIENT_MAX_AGE: Duration = Duration::from_secs(30);

/// Both ends of TLS connections.
pub(crate) struct Tls {
    settings: RaftTls,
    client: Arc<RwLock<TlsClient>>,
    /// Locked during a read, so that a hung disk blocks only one thread.
    client_read_at: Arc<Mutex<Instant>>,
    server: TlsServer,
}

impl Tls {
    /// Reads the files. Blocks.
    pub(crate) fn new(settings: &RaftTls) -> Result<Tls, RaftError> {
        let wrong = |error: TlsError| RaftError::Config {
            what: error.to_string(),
        };
        Ok(Tls {
            client: Arc::new(RwLock::new(
                TlsClient::new(&client_options(settings)).map_err(wrong)?,
            )),
            client_read_at: Arc::new(Mutex::new(Instant::now())),
            server: TlsServer::new(&server_options(settings)).map_err(wrong)?,
            settings: settings.clone(),
        })
    }

    /// Reloads the certificates, or keeps the previous ones on failure. Blocks.
    pub(crate) fn reload(&self) -> Result<(), TlsError> {
        let client = TlsClient::new(&client_options(&self.settings))?;
        self.server.replace(&server_options(&self.settings))?;
        *self.client.write() = client;
        Ok(())
    }

    /// Reads renewed certificates in the background, for later connections. Only a node calls [`Self::reload`], and a client may run as long.
    fn refresh_client(&self) {
        let read_at = self.client_read_at.clone().try_lock_owned().ok();
        let Some(mut read_at) = read_at.filter(|it| it.elapsed() > CLIENT_MAX_AGE) else {
            return;
        };
        let (client, options) = (self.client.clone(), client_options(&self.settings));
        tokio::task::spawn_blocking(move || {
            if let Ok(renewed) = TlsClient::new(&options) {
                *client.write() = renewed;
            }
            *read_at = Instant::now();
        });
    }

    pub(crate) fn allows_unencrypted(&self) -> bool {
        self.settings.allow_unencrypted
    }

    /// Secures a connection to the member with this address.
    pub(crate) async fn connect(
        &self,
        address: &str,
        stream: TcpStream,
    ) -> io::Result<Box<dyn Duplex>> {
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        let host = host.trim_start_matches('[').trim_end_matches(']');
        self.refresh_client();
        let client = self.client.read().clone();
        client.upgrade(host, stream).await
    }

    /// Secures a connection that was accepted.
    pub(crate) async fn accept(&self, stream: TcpStream) -> io::Result<Box<dyn Duplex>> {
        self.server.upgrade(stream).await
    }
}

/// Whether the other end begins with TLS.
pub(crate) async fn is_requested(stream: &TcpStream) -> io::Result<bool> {
    let mut first = [0];
    let size = stream.peek(&mut first).await?;
    Ok(size == 1 && first == [HANDSHAKE])
}

/// Names the clock if either end has rejected the dates of a certificate. After a power cut, a host may boot with any date.
pub(crate) fn explain(error: &io::Error) -> String {
    let text = error.to_string();
    let words = ["Expired", "expired", "NotValidYet", "not valid yet"];
    match words.iter().any(|it| text.contains(it)) {
        true => format!(
            "{text} (the clock of one of the two hosts is wrong, or the certificate needs renewal)"
        ),
        false => text,
    }
}

fn client_options(settings: &RaftTls) -> TlsClientOptions {
    let [cacert, cert, key] = [&settings.cacert, &settings.cert, &settings.key].map(Some);
    TlsClientOptions::of_files(cacert, cert, key, Verify::Full)
}

fn server_options(settings: &RaftTls) -> TlsServerOptions {
    TlsServerOptions {
        cert: settings.cert.clone(),
        key: Some(settings.key.clone()),
        passphrase: None,
        guest_ca: None,
        client_ca: Some(settings.cacert.clone()),
        client_verification: ClientVerification::Required,
        ciphers: None,
    }
}
