//! The TLS client: server verification and client certificates.

use std::error::Error;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{
    AlertDescription, CertificateError, ClientConfig, DigitallySignedStruct, SignatureScheme,
};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::names::matches_common_name;
use super::pem::Passphrase;
use super::verify::{
    Trusted, own_certificate, refused, tls12_signature, tls13_signature, verify_name,
};
use super::{TlsError, pem, provider};

/// A client's certificate and trusted CAs. Nothing is read until the first `https` connection.
#[derive(Clone, Debug, Default)]
pub struct TlsClientOptions {
    pub roots: Roots,
    /// The certificate to present if the server requests one.
    pub certificate: Option<ClientCertificate>,
    pub verify: Verify,
}

/// The CAs that are trusted to sign server certificates.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Roots {
    /// The certificate authorities of the operating system.
    #[default]
    System,
    /// The CAs in a PEM file, or in the PEM files of a directory.
    File(PathBuf),
}

/// A certificate and its key, both PEM. The two may be one file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientCertificate {
    /// The chain, own certificate first.
    pub cert: PathBuf,
    pub key: PathBuf,
    /// The key's passphrase, if it is encrypted.
    pub passphrase: Option<Passphrase>,
}

/// How much of a server's certificate is checked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Verify {
    /// Accept any certificate. The connection is encrypted, but the server is not authenticated.
    None,
    /// Verify the chain, but not the host name.
    Chain,
    /// Verify the chain and the host name.
    #[default]
    Full,
    /// Like `Full`, but the Common Name counts in a certificate without an alternative host name or address.
    FullWithCommonName,
}

impl TlsClientOptions {
    /// Creates options from PEM files. Without `cacert`, the system's CAs are trusted. Without `key`, the key is in `cert`.
    pub fn of_files<P: Into<PathBuf> + Clone>(
        cacert: Option<P>,
        cert: Option<P>,
        key: Option<P>,
        verify: Verify,
    ) -> Self {
        TlsClientOptions {
            roots: cacert.map_or(Roots::System, |file| Roots::File(file.into())),
            certificate: cert.map(|cert| ClientCertificate {
                key: key.unwrap_or_else(|| cert.clone()).into(),
                cert: cert.into(),
                passphrase: None,
            }),
            verify,
        }
    }

    /// Sets the passphrase of the client's key.
    pub fn with_passphrase(mut self, passphrase: Option<&str>) -> Self {
        if let Some(certificate) = &mut self.certificate {
            certificate.passphrase = passphrase.map(Passphrase::new);
        }
        self
    }

    /// The files and directories that are read.
    pub(crate) fn files(&self) -> Vec<&Path> {
        let mut files = Vec::new();
        if let Roots::File(path) = &self.roots
            && self.verify != Verify::None
        {
            files.push(path.as_path());
        }
        if let Some(certificate) = &self.certificate {
            files.extend([certificate.cert.as_path(), &certificate.key]);
        }
        files
    }
}

/// A TLS client with its certificates loaded.
#[derive(Clone)]
pub struct TlsClient {
    config: Arc<ClientConfig>,
}

impl TlsClient {
    /// Reads the files. Blocks.
    ///
    /// # Errors
    /// A file that cannot be read or holds something else.
    pub fn new(options: &TlsClientOptions) -> Result<Self, TlsError> {
        let provider = provider();
        let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_safe_default_protocol_versions()
            .map_err(|error| TlsError::Settings(error.to_string()))?;
        let checks = Arc::new(ServerChecks::new(options, Arc::clone(&provider))?);
        let builder = builder.dangerous().with_custom_certificate_verifier(checks);
        let config = match &options.certificate {
            None => builder.with_no_client_auth(),
            Some(files) => {
                let chain = pem::certificates("client certificate", &files.cert)?;
                let key = pem::private_key(&files.key, files.passphrase.as_ref())?;
                let own = own_certificate(chain, key, &provider)
                    .map_err(|error| pem::unusable("client certificate", &files.cert, error))?;
                builder.with_client_cert_resolver(own)
            }
        };
        Ok(TlsClient {
            config: Arc::new(config),
        })
    }

    /// Starts TLS on a stream that began unencrypted.
    ///
    /// # Errors
    /// The handshake failed.
    pub async fn upgrade(
        &self,
        host: &str,
        stream: impl Duplex + 'static,
    ) -> io::Result<Box<dyn Duplex>> {
        Ok(Box::new(self.connect(host, stream).await?))
    }

    /// Performs the TLS handshake.
    pub(crate) async fn connect<S: Duplex>(
        &self,
        host: &str,
        stream: S,
    ) -> io::Result<TlsStream<S>> {
        let name = ServerName::try_from(host.to_owned())
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
        TlsConnector::from(Arc::clone(&self.config))
            .connect(name, stream)
            .await
            .map_err(explain)
    }
}

/// Both directions of a connection.
pub trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

fn roots(roots: &Roots) -> Result<Trusted, TlsError> {
    match roots {
        Roots::File(path) => pem::authorities(path),
        Roots::System => Trusted::parsable(rustls_native_certs::load_native_certs().certs)
            .ok_or_else(|| {
                TlsError::Settings(
                    "this system has no certificate authorities: install ca-certificates, or name a CA file"
                        .into(),
                )
            }),
    }
}

/// Replaces the library's certificate error with a more helpful message, if there is one.
fn explain(error: io::Error) -> io::Error {
    let inner = error.get_ref().and_then(|inner| inner.downcast_ref());
    match inner.and_then(refused) {
        Some(refused) => io::Error::new(
            error.kind(),
            format!("the server's certificate cannot be used: {refused}"),
        ),
        None => error,
    }
}

/// Returns a reason if the server rejected the client certificate. In TLS 1.3 the alert arrives after the client has sent data, but the
/// server has not processed that data.
pub(crate) fn refused_by_peer(error: &(dyn Error + 'static)) -> Option<String> {
    let mut next = Some(error);
    while let Some(error) = next {
        let inner = error
            .downcast_ref::<io::Error>()
            .and_then(io::Error::get_ref);
        if let Some(rustls::Error::AlertReceived(alert)) =
            inner.and_then(|inner| inner.downcast_ref::<rustls::Error>())
        {
            let about_certificate = matches!(
                alert,
                AlertDescription::CertificateRequired
                    | AlertDescription::NoCertificate
                    | AlertDescription::BadCertificate
                    | AlertDescription::UnsupportedCertificate
                    | AlertDescription::CertificateRevoked
                    | AlertDescription::CertificateExpired
                    | AlertDescription::CertificateUnknown
                    | AlertDescription::UnknownCA
            );
            return about_certificate
                .then(|| format!("the server requires a valid client certificate ({alert:?})"));
        }
        next = error.source();
    }
    None
}

/// Checks that the server has the key of its certificate, and as much of the certificate as is wanted.
#[derive(Debug)]
pub(super) struct ServerChecks {
    /// `None` accepts any certificate.
    pub(super) chain: Option<(Arc<WebPkiServerVerifier>, Trusted)>,
    pub(super) verify: Verify,
    pub(super) algorithms: WebPkiSupportedAlgorithms,
}

impl ServerChecks {
    fn new(options: &TlsClientOptions, provider: Arc<CryptoProvider>) -> Result<Self, TlsError> {
        let algorithms = provider.signature_verification_algorithms;
        let chain = match options.verify {
            Verify::None => None,
            Verify::Chain | Verify::Full | Verify::FullWithCommonName => {
                let trusted = roots(&options.roots)?;
                let anchors = Arc::clone(&trusted.anchors);
                let built = WebPkiServerVerifier::builder_with_provider(anchors, provider).build();
                let verifier = built.map_err(|error| TlsError::Settings(error.to_string()))?;
                Some((verifier, trusted))
            }
        };
        Ok(ServerChecks {
            chain,
            verify: options.verify,
            algorithms,
        })
    }
}

impl ServerCertVerifier for ServerChecks {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let Some((verifier, trusted)) = &self.chain else {
            return Ok(ServerCertVerified::assertion());
        };
        let name =
            match verifier.verify_server_cert(end_entity, intermediates, server_name, ocsp, now) {
                // The library checks the name last, so the chain is valid.
                Err(
                    error @ rustls::Error::InvalidCertificate(
                        CertificateError::NotValidForName
                        | CertificateError::NotValidForNameContext { .. },
                    ),
                ) => Err(error),
                Err(error) => {
                    trusted.reconsider(error, end_entity, now, &self.algorithms)?;
                    verify_name(end_entity, server_name)
                }
                Ok(_) => Ok(()),
            };
        match self.verify {
            Verify::None | Verify::Chain => {}
            Verify::FullWithCommonName
                if matches_common_name(
                    &server_name.to_str(),
                    end_entity,
                    intermediates,
                    &trusted.certificates,
                ) => {}
            Verify::Full | Verify::FullWithCommonName => name?,
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        tls12_signature(message, cert, dss, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        tls13_signature(message, cert, dss, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
