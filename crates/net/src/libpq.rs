//! TLS for PostgreSQL sessions, configured by libpq's keywords (<https://www.postgresql.org/docs/current/libpq-ssl.html>).

use std::future::Future;
use std::io;
use std::path::PathBuf;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio_postgres::config::{Host, SslMode};
use tokio_postgres::tls::{ChannelBinding, MakeTlsConnect, TlsConnect, TlsStream};
use tokio_postgres::{Client, Config, Connection, Socket};

use crate::{
    ClientCertificate, Duplex, Passphrase, Roots, TlsClient, TlsClientOptions, TlsError, Verify,
};

/// `SSLRequest`: the length, and a code in place of the protocol version.
pub(crate) const SSL_REQUEST: [u8; 8] = [0, 0, 0, 8, 4, 210, 22, 47];
/// `invalid_authorization_specification`: no line of `pg_hba.conf` matches the connection.
const NO_SUCH_LINE: &str = "28000";

/// The TLS settings of a PostgreSQL session.
#[derive(Clone, Debug)]
pub struct SessionTls {
    /// The modes to try in order, until the server accepts one.
    ways: &'static [SslMode],
    options: TlsClientOptions,
}

/// A client, and the connection that must be polled to drive it.
pub type Session = (Client, Connection<Socket, Secured>);

/// Why a session cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum SessionError {
    /// A file cannot be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error(transparent)]
    Driver(#[from] tokio_postgres::Error),
}

/// One connection method: with or without TLS.
#[derive(Clone)]
pub struct ConnectionMethod {
    mode: SslMode,
    /// `None` for an unencrypted connection.
    tls: Option<TlsClient>,
}

impl SessionTls {
    /// Resolves the settings as libpq does. `keyword` looks up `sslmode`, `sslrootcert`, `sslcert`, `sslkey`, and `sslpassword`. Unset
    /// keywords fall back to the environment (`variable`), and then to the files in the home directory.
    ///
    /// With a root certificate, `require` verifies the chain. With `sslrootcert=system` and no `sslmode`, the host name is verified too,
    /// because anyone can get a certificate from a public CA.
    pub fn new(
        keyword: impl Fn(&str) -> Option<String>,
        variable: impl Fn(&str) -> Option<String>,
    ) -> Self {
        let value = |name: &str| {
            let variable = || variable(&format!("PG{}", name.to_ascii_uppercase()));
            keyword(name).or_else(variable)
        };
        let file = |name: &str, usual: &str| {
            let usual = || {
                let home = PathBuf::from(variable("HOME")?);
                Some(home.join(".postgresql").join(usual)).filter(|path| path.exists())
            };
            value(name).map(PathBuf::from).or_else(usual)
        };
        let root = file("sslrootcert", "root.crt");
        let default_mode = || {
            let requires = variable("PGREQUIRESSL").is_some_and(|value| value.starts_with('1'));
            let system = root
                .as_ref()
                .is_some_and(|root| root.as_os_str() == "system");
            match (requires, system) {
                (true, _) => Some("require".to_owned()),
                (false, true) => Some("verify-full".to_owned()),
                (false, false) => None,
            }
        };
        let mode = value("sslmode").or_else(default_mode);
        let (ways, verify): (&[SslMode], _) = match mode.as_deref() {
            Some("disable") => (&[SslMode::Disable], Verify::None),
            Some("allow") => (&[SslMode::Disable, SslMode::Require], Verify::None),
            Some("require") if root.is_some() => (&[SslMode::Require], Verify::Chain),
            Some("require") => (&[SslMode::Require], Verify::None),
            Some("verify-ca") => (&[SslMode::Require], Verify::Chain),
            Some("verify-full") => (&[SslMode::Require], Verify::Full),
            _ => (&[SslMode::Prefer, SslMode::Disable], Verify::None),
        };
        let certificate = file("sslcert", "postgresql.crt").zip(file("sslkey", "postgresql.key"));
        SessionTls {
            ways,
            options: TlsClientOptions {
                roots: match root {
                    Some(root) if root.as_os_str() != "system" => Roots::File(root),
                    _ => Roots::System,
                },
                certificate: certificate.map(|(cert, key)| ClientCertificate {
                    cert,
                    key,
                    // `sslpassword` has no environment variable.
                    passphrase: keyword("sslpassword").map(Passphrase::new),
                }),
                verify,
            },
        }
    }

    pub fn is_required(&self) -> bool {
        self.ways == [SslMode::Require]
    }

    pub fn verifies(&self) -> bool {
        self.options.verify != Verify::None
    }

    /// Returns a TLS client for the sessions of other roles. It verifies servers as these settings say. It presents no client certificate,
    /// because a server would take that as the proof of the other role's identity. Blocks.
    ///
    /// # Errors
    /// The root certificates cannot be used.
    pub fn anonymous_client(&self) -> Result<TlsClient, TlsError> {
        TlsClient::new(&TlsClientOptions {
            certificate: None,
            ..self.options.clone()
        })
    }

    /// Connects with `config`, whose TLS mode is ignored.
    ///
    /// # Errors
    /// The error of the last connection method tried.
    pub async fn connect(&self, config: &Config) -> Result<Session, SessionError> {
        let host = match config.get_hosts().first() {
            Some(Host::Unix(directory)) => directory.to_string_lossy(),
            Some(Host::Tcp(host)) => host.into(),
            None => "".into(),
        };
        let mut ways = self.ways(&host).await?.into_iter().peekable();
        let mut config = config.clone();
        loop {
            let way = ways.next().expect("at least one");
            let connected = config.ssl_mode(way.mode).connect(Connector(way.tls)).await;
            match connected {
                Err(error) if ways.peek().is_some() && is_about_encryption(&error) => {}
                other => return Ok(other?),
            }
        }
    }

    /// Returns the connection methods to try, in order. Unix sockets are never encrypted.
    ///
    /// # Errors
    /// TLS is required, and a file cannot be used.
    pub async fn ways(&self, host: &str) -> Result<Vec<ConnectionMethod>, TlsError> {
        let plain = ConnectionMethod {
            mode: SslMode::Disable,
            tls: None,
        };
        if host.starts_with('/') || self.ways == [SslMode::Disable] {
            return Ok(vec![plain]);
        }
        let tls = match self.options.files().is_empty() && self.options.verify == Verify::None {
            true => TlsClient::new(&self.options),
            false => {
                let options = self.options.clone();
                let read = tokio::task::spawn_blocking(move || TlsClient::new(&options)).await;
                read.map_err(|error| TlsError::Settings(error.to_string()))?
            }
        };
        let tls = match tls {
            Ok(tls) => tls,
            Err(error) if !self.ways.contains(&SslMode::Disable) => return Err(error),
            Err(_) => return Ok(vec![plain]),
        };
        let way = |mode: &SslMode| ConnectionMethod {
            mode: *mode,
            tls: (*mode != SslMode::Disable).then(|| tls.clone()),
        };
        Ok(self.ways.iter().map(way).collect())
    }
}

impl ConnectionMethod {
    /// Negotiates TLS on a connection on which nothing has been sent yet.
    ///
    /// # Errors
    /// The connection broke, the handshake failed, or TLS is required and the server does not support it.
    pub async fn negotiate(
        &self,
        host: &str,
        mut stream: Box<dyn Duplex>,
    ) -> io::Result<Box<dyn Duplex>> {
        let Some(tls) = &self.tls else {
            return Ok(stream);
        };
        stream.write_all(&SSL_REQUEST).await?;
        match stream.read_u8().await? {
            b'S' => tls.upgrade(host, stream).await,
            _ if self.mode == SslMode::Prefer => Ok(stream),
            _ => Err(io::Error::other("server does not support TLS")),
        }
    }
}

/// Returns true if a server that refused a connection with this SQLSTATE may accept another connection method.
pub fn may_take_another_way(code: &str) -> bool {
    code == NO_SUCH_LINE
}

fn is_about_encryption(error: &tokio_postgres::Error) -> bool {
    match error.as_db_error() {
        Some(refusal) => may_take_another_way(refusal.code().code()),
        // The driver exposes this error kind only in its message.
        None => error
            .to_string()
            .starts_with("error performing TLS handshake"),
    }
}

struct Connector(Option<TlsClient>);

struct Handshake {
    tls: Option<TlsClient>,
    host: String,
}

/// An encrypted connection.
pub struct Secured(Box<dyn Duplex>);

impl<S: Duplex + 'static> MakeTlsConnect<S> for Connector {
    type Stream = Secured;
    type TlsConnect = Handshake;
    type Error = io::Error;

    fn make_tls_connect(&mut self, host: &str) -> io::Result<Handshake> {
        Ok(Handshake {
            tls: self.0.clone(),
            host: host.to_owned(),
        })
    }
}

impl<S: Duplex + 'static> TlsConnect<S> for Handshake {
    type Stream = Secured;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<Secured>> + Send>>;

    fn connect(self, stream: S) -> Self::Future {
        Box::pin(async move {
            let none = || io::Error::other("this session is not to be encrypted");
            let tls = self.tls.ok_or_else(none)?;
            Ok(Secured(tls.upgrade(&self.host, stream).await?))
        })
    }
}

impl TlsStream for Secured {
    fn channel_binding(&self) -> ChannelBinding {
        ChannelBinding::none()
    }
}

impl AsyncRead for Secured {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buffer)
    }
}

impl AsyncWrite for Secured {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_of_sslmode_depends_on_other_settings() {
        let required: &[SslMode] = &[SslMode::Require];
        let optional: &[SslMode] = &[SslMode::Prefer, SslMode::Disable];
        for (keywords, variables, ways, verify) in [
            (vec![], vec![], optional, Verify::None),
            (
                vec![("sslrootcert", "system")],
                vec![],
                required,
                Verify::Full,
            ),
            (
                vec![],
                vec![("PGSSLROOTCERT", "system")],
                required,
                Verify::Full,
            ),
            (
                vec![("sslrootcert", "/ca.crt")],
                vec![],
                optional,
                Verify::None,
            ),
            (
                vec![("sslrootcert", "system")],
                vec![("PGSSLMODE", "verify-ca")],
                required,
                Verify::Chain,
            ),
            (vec![], vec![("PGREQUIRESSL", "1")], required, Verify::None),
            (
                vec![("sslmode", "prefer")],
                vec![("PGREQUIRESSL", "1")],
                optional,
                Verify::None,
            ),
        ] {
            let value = |values: &[(&str, &str)], name: &str| {
                let found = values.iter().find(|(key, _)| *key == name);
                found.map(|(_, value)| (*value).to_owned())
            };
            let tls = SessionTls::new(
                |name| value(&keywords, name),
                |name| value(&variables, name),
            );
            assert_eq!(tls.ways, ways, "{keywords:?} {variables:?}");
            assert_eq!(tls.options.verify, verify, "{keywords:?} {variables:?}");
        }
    }
}
