//! The TLS server, whose certificates can be replaced while it runs.

use std::fmt;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::RwLock;
use rustls::ServerConfig;
use rustls::pki_types::UnixTime;
use rustls::server::danger::ClientCertVerifier;
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use super::pem::{self, Passphrase};
use super::verify::{ClientChecks, own_certificate};
use super::{Ciphers, Duplex, TlsError, provider};

/// A server's certificate and its requirements for clients.
#[derive(Clone, Debug)]
pub struct TlsServerOptions {
    /// PEM: the chain, own certificate first.
    pub cert: PathBuf,
    /// PEM: the private key; `None` when it is in the same file.
    pub key: Option<PathBuf>,
    /// The key's passphrase, if it is encrypted.
    pub passphrase: Option<Passphrase>,
    /// PEM: the CAs for client certificates. Needed unless the verification is `None`.
    pub client_ca: Option<PathBuf>,
    /// PEM: further CAs, whose clients are [`Certified::Guest`].
    pub guest_ca: Option<PathBuf>,
    pub client_verification: ClientVerification,
    /// The cipher suites in order of preference. `None`: all supported suites, in the client's order.
    pub ciphers: Option<Ciphers>,
}

/// Whether clients must show a certificate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ClientVerification {
    /// No certificate is requested.
    #[default]
    None,
    /// A certificate is optional, but must be valid if presented.
    Optional,
    Required,
}

/// The authority of a client's certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Certified {
    /// The client has presented no certificate.
    No,
    /// Only `guest_ca` has signed it.
    Guest,
    Fully,
}

/// The certificates of one reading of the files.
pub(crate) struct Loaded {
    config: Arc<ServerConfig>,
    /// The checks of `client_ca` alone, if guests are admitted too.
    full: Option<ClientChecks>,
}

impl Loaded {
    pub(crate) fn certified(&self, stream: &TlsStream<TcpStream>) -> Certified {
        match (
            stream.get_ref().1.peer_certificates().unwrap_or_default(),
            &self.full,
        ) {
            ([], _) => Certified::No,
            ([own, chain @ ..], Some(full))
                if full
                    .verify_client_cert(own, chain, UnixTime::now())
                    .is_err() =>
            {
                Certified::Guest
            }
            _ => Certified::Fully,
        }
    }
}

/// The TLS end of a server. Clones share their certificates.
#[derive(Clone)]
pub struct TlsServer {
    config: Arc<RwLock<Arc<Loaded>>>,
}

impl TlsServer {
    /// Reads the files. Blocks.
    ///
    /// # Errors
    /// When a file cannot be read, or has invalid content.
    pub fn new(options: &TlsServerOptions) -> Result<Self, TlsError> {
        let config = server_config(options)?;
        Ok(TlsServer {
            config: Arc::new(RwLock::new(Arc::new(config))),
        })
    }

    /// Reloads the files for new connections. An open HTTP connection serves at most one more request. On error the previous certificates
    /// remain. Blocks.
    ///
    /// # Errors
    /// As [`TlsServer::new`].
    pub fn replace(&self, options: &TlsServerOptions) -> Result<(), TlsError> {
        let config = Arc::new(server_config(options)?);
        *self.config.write() = config;
        Ok(())
    }

    /// Starts TLS on a connection for a protocol other than HTTP.
    ///
    /// # Errors
    /// The handshake failed.
    pub async fn upgrade(&self, stream: TcpStream) -> io::Result<Box<dyn Duplex>> {
        Ok(Box::new(self.accept(stream).await?.0))
    }

    /// Performs the TLS handshake. Also returns the configuration used, for [`TlsServer::is_current`].
    pub(crate) async fn accept(
        &self,
        stream: TcpStream,
    ) -> io::Result<(TlsStream<TcpStream>, Arc<Loaded>)> {
        let config = self.config();
        let stream = TlsAcceptor::from(Arc::clone(&config.config))
            .accept(stream)
            .await?;
        Ok((stream, config))
    }

    /// Returns true if this configuration has not been replaced.
    pub(crate) fn is_current(&self, config: &Arc<Loaded>) -> bool {
        Arc::ptr_eq(&self.config(), config)
    }

    fn config(&self) -> Arc<Loaded> {
        Arc::clone(&self.config.read())
    }
}

impl fmt::Debug for TlsServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TlsServer").finish_non_exhaustive()
    }
}

fn server_config(options: &TlsServerOptions) -> Result<Loaded, TlsError> {
    let mut provider = provider();
    if let Some(ciphers) = &options.ciphers {
        Arc::make_mut(&mut provider).cipher_suites = ciphers.suites().to_vec();
    }
    let builder = ServerConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()
        .map_err(|error| TlsError::Settings(error.to_string()))?;
    let mut full = None;
    let builder = match (options.client_verification, &options.client_ca) {
        (ClientVerification::None, _) => builder.with_no_client_auth(),
        (_, None) => {
            return Err(TlsError::Settings(
                "clients' certificates cannot be verified without a CA file".into(),
            ));
        }
        (verification, Some(path)) => {
            let optional = verification == ClientVerification::Optional;
            let checks = |trusted| {
                ClientChecks::new(trusted, optional, Arc::clone(&provider))
                    .map_err(|error| pem::unusable("certificate authority", path, error))
            };
            let mut trusted = pem::authorities(path)?;
            if let Some(guests) = options
                .guest_ca
                .as_deref()
                .map(pem::authorities)
                .transpose()?
            {
                full = Some(checks(trusted.clone())?);
                Arc::make_mut(&mut trusted.anchors).extend(guests.anchors.roots.iter().cloned());
                trusted.certificates.extend(guests.certificates);
            }
            builder.with_client_cert_verifier(Arc::new(checks(trusted)?))
        }
    };
    let chain = pem::certificates("server certificate", &options.cert)?;
    let key = options.key.as_ref().unwrap_or(&options.cert);
    let key = pem::private_key(key, options.passphrase.as_ref())?;
    let own = own_certificate(chain, key, &provider)
        .map_err(|error| pem::unusable("server certificate", &options.cert, error))?;
    let mut config = builder.with_cert_resolver(own);
    config.ignore_client_order = options.ciphers.is_some();
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(Loaded {
        config: Arc::new(config),
        full,
    })
}
