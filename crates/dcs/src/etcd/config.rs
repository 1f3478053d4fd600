//! How to reach an etcd cluster, through either API.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use primacy_net::{ClientOptions, HttpClient, KeepAlive, TlsClientOptions, Uri, Verify};

use super::discovery::Discovery;
use super::endpoints::Endpoints;
use super::pool::{Api, Pool};
use crate::Credentials;

/// Maximum time for a connection. The rest of an attempt is for the answer.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Detects dead connections of watches, which may be idle for hours. Other calls have deadlines.
const KEEP_ALIVE: KeepAlive = KeepAlive {
    idle: Duration::from_secs(10),
    interval: Duration::from_secs(3),
    probes: 3,
    user_timeout: Duration::from_secs(20),
};

/// How to reach etcd.
#[derive(Clone, Default)]
pub struct EtcdConfig {
    /// `http[s]://host:port`, at least one unless they can be discovered.
    pub endpoints: Vec<String>,
    /// Where to look for the endpoints first.
    pub discovery: Option<Discovery>,
    /// For etcd's own authentication.
    pub credentials: Option<Credentials>,
    /// PEM file of the CA for etcd's certificates. Defaults to the system's CAs.
    pub cacert: Option<PathBuf>,
    /// PEM: the client certificate.
    pub cert: Option<PathBuf>,
    /// PEM: the client's private key. Defaults to the file `cert`.
    pub key: Option<PathBuf>,
    /// The parts of a server's certificate that are verified, also at discovered endpoints.
    pub verify: Verify,
    /// Use only the configured endpoints, not those that etcd's members advertise.
    pub use_proxies: bool,
}

/// The settings cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("etcd: {0}")]
pub struct EtcdError(String);

impl EtcdConfig {
    /// Opens no connection yet.
    ///
    /// # Errors
    /// No endpoint, or one that is not a URL.
    pub(crate) fn pool<A: Api>(self) -> Result<Arc<Pool<A>>, EtcdError> {
        if self.endpoints.is_empty() && self.discovery.is_none() {
            return Err(EtcdError("no endpoint is configured".into()));
        }
        let endpoints: Result<_, _> = self.endpoints.iter().map(|url| endpoint(url)).collect();
        let http = HttpClient::new(ClientOptions {
            connect_timeout: CONNECT_TIMEOUT,
            keep_alive: Some(KEEP_ALIVE),
            tls: TlsClientOptions::of_files(self.cacert, self.cert, self.key, self.verify),
            ..ClientOptions::default()
        });
        Ok(Arc::new(Pool {
            api: A::new(http.clone(), self.credentials),
            endpoints: Endpoints::new(endpoints?, self.use_proxies, self.discovery),
            http,
        }))
    }
}

fn endpoint(url: &str) -> Result<String, EtcdError> {
    let bad = |what: &str| EtcdError(format!("an endpoint {what}"));
    let uri: Uri = url.parse().map_err(|_| bad("is not a URL"))?;
    let scheme = uri
        .scheme_str()
        .filter(|scheme| matches!(*scheme, "http" | "https"));
    let scheme = scheme.ok_or_else(|| bad("does not begin with http:// or https://"))?;
    let authority = uri.authority().ok_or_else(|| bad("has no host"))?.as_str();
    if authority.contains('@') {
        return Err(bad(
            "holds credentials: they belong into username and password",
        ));
    }
    Ok(format!("{scheme}://{authority}"))
}
