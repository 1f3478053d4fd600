//! HTTP client and server, and TLS for HTTP and PostgreSQL connections.
//!
//! No type of the TLS library leaves this crate. The HTTP types that callers need ([`Method`], [`StatusCode`], [`HeaderMap`], [`header`])
//! are re-exported, so that other crates need not match this crate's dependency versions.

mod body;
mod client;
mod connect;
mod libpq;
mod places;
mod resolve;
mod server;
mod srv;
mod staggered;
mod tls;

pub use bytes::Bytes;
pub use http_body_util::Full;
pub use hyper::header::{HeaderMap, HeaderName, HeaderValue};
pub use hyper::{Method, Request, Response, StatusCode, Uri, Version, header};

pub use client::{ClientOptions, HttpAnswer, HttpClient, HttpError, HttpStream};
pub use connect::{KeepAlive, connect_at_once, connect_to};
pub use libpq::{ConnectionMethod, Session, SessionError, SessionTls, may_take_another_way};
pub use places::{Place, Places};
pub use resolve::{known_addresses, resolve, resolve_ahead};
pub use server::{
    BodyError, Handler, HangUp, Peer, RequestBody, ServerLimits, is_serving_connection, serve,
};
pub use srv::{SrvError, SrvResolver};
pub use staggered::Staggered;
pub use tls::{
    Authority, CertificateNames, CertificateSource, Certified, Ciphers, ClientCertificate,
    ClientVerification, Duplex, Encrypted, Passphrase, RelayAcceptor, Roots, ServerRoot, TlsClient,
    TlsClientOptions, TlsError, TlsServer, TlsServerOptions, Validity, Verify,
    install_crypto_provider,
};
