//! TLS on both ends of a connection.

mod authority;
mod ciphers;
mod client;
mod current;
mod expiry;
mod names;
mod pem;
mod relay;
mod root;
mod server;
mod verify;

use std::path::PathBuf;
use std::sync::Arc;

use rustls::crypto::CryptoProvider;

pub use authority::Authority;
pub use ciphers::Ciphers;
pub(crate) use client::refused_by_peer;
pub use client::{ClientCertificate, Duplex, Roots, TlsClient, TlsClientOptions, Verify};
pub(crate) use current::CurrentTls;
pub use expiry::{CertificateSource, Validity};
pub use names::CertificateNames;
pub use pem::Passphrase;
pub use relay::{Encrypted, RelayAcceptor};
pub use root::ServerRoot;
pub use server::{Certified, ClientVerification, TlsServer, TlsServerOptions};

/// Installs the process-wide crypto provider, for libraries that set up TLS themselves. Call it at the start of `main`; further calls have
/// no effect. This crate's own TLS does not depend on it.
pub fn install_crypto_provider() {
    // An error means that it has been done already.
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
}

fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::aws_lc_rs::default_provider())
}

/// TLS cannot be set up.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file cannot be read.
    #[error("cannot read {what} from {}: {reason}", path.display())]
    Read {
        /// The expected content.
        what: &'static str,
        path: PathBuf,
        reason: std::io::Error,
    },
    /// A file has invalid content.
    #[error("{} has no usable {what}: {reason}", path.display())]
    Unusable {
        /// The expected content.
        what: &'static str,
        path: PathBuf,
        reason: String,
    },
    /// The settings do not go together, or the system lacks something.
    #[error("{0}")]
    Settings(String),
}
