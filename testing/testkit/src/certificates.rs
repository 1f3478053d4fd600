//! Creates a test CA and certificates for members and clients.

use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use primacy_net::{
    Bytes, ClientCertificate, ClientOptions, HeaderMap, HeaderName, HeaderValue, HttpClient,
    Method, Roots, TlsClientOptions, Verify,
};
use serde_json::{Map, Value, json};

use crate::http::Response;
use crate::scratch::Scratch;

/// A directory with `NAME.pem`, `NAME-key.pem`, and the combined `NAME-both.pem` for HAProxy. The names are `ca`, `member`, and `client`.
#[derive(Debug, Clone)]
pub struct Certificates {
    directory: PathBuf,
}

impl Certificates {
    pub fn issue(scratch: &Scratch) -> Result<Self> {
        Self::issue_for(scratch, &[Ipv4Addr::LOCALHOST])
    }

    /// Creates certificates for servers at these addresses.
    pub(crate) fn issue_for(scratch: &Scratch, addresses: &[Ipv4Addr]) -> Result<Self> {
        let directory = scratch.path().join("certificates");
        scratch.account().create_dir(&directory)?;
        let own = Self { directory };
        for name in ["ca", "member", "client"] {
            own.make(scratch, name, addresses)?;
        }
        Ok(own)
    }

    fn make(&self, scratch: &Scratch, name: &str, addresses: &[Ipv4Addr]) -> Result<()> {
        let (certificate, key) = (
            self.file(&format!("{name}.pem")),
            self.file(&format!("{name}-key.pem")),
        );
        let mut command = scratch.command("openssl");
        command.args(
            "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2".split(' '),
        );
        command.args(["-subj", &format!("/CN={name}")]);
        command.args(["-keyout", &key, "-out", &certificate]);
        if name != "ca" {
            command.args([
                "-CA",
                &self.file("ca.pem"),
                "-CAkey",
                &self.file("ca-key.pem"),
            ]);
            let names = Vec::from_iter(addresses.iter().map(|it| format!("IP:{it}")));
            command.args(["-addext", &format!("subjectAltName={}", names.join(","))]);
            command.args(["-addext", "basicConstraints=critical,CA:FALSE"]);
        }
        let output = command.output().context("cannot run openssl")?;
        ensure!(
            output.status.success(),
            "openssl: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        let both = std::fs::read_to_string(certificate)? + &std::fs::read_to_string(key)?;
        let path = self.directory.join(format!("{name}-both.pem"));
        scratch.account().write(&path, &both)
    }

    pub fn file(&self, name: &str) -> String {
        self.directory.join(name).display().to_string()
    }

    /// Returns the `restapi` settings that enable HTTPS and require client certificates.
    pub(crate) fn restapi(&self) -> Map<String, Value> {
        section(json!({
            "certfile": self.file("member.pem"),
            "keyfile": self.file("member-key.pem"),
            "cafile": self.file("ca.pem"),
            "verify_client": "required",
        }))
    }

    /// Returns the `raft` settings that enable TLS.
    pub(crate) fn raft(&self) -> Map<String, Value> {
        section(json!({
            "cacert": self.file("ca.pem"),
            "cert": self.file("member.pem"),
            "key": self.file("member-key.pem"),
        }))
    }

    /// Returns the `ctl` settings with the client certificate.
    pub(crate) fn ctl(&self) -> Map<String, Value> {
        section(json!({
            "certfile": self.file("client.pem"),
            "keyfile": self.file("client-key.pem"),
            "cacert": self.file("ca.pem"),
        }))
    }

    /// Sends one request to 127.0.0.1 with the client certificate, and verifies the server's certificate.
    pub(crate) async fn request(
        &self,
        port: u16,
        method: &str,
        path: &str,
        body: Option<&Value>,
        within: Duration,
    ) -> Result<Response> {
        let client = HttpClient::new(ClientOptions {
            tls: TlsClientOptions {
                roots: Roots::File(self.directory.join("ca.pem")),
                certificate: Some(ClientCertificate {
                    cert: self.directory.join("client.pem"),
                    key: self.directory.join("client-key.pem"),
                    passphrase: None,
                }),
                verify: Verify::Full,
            },
            ..ClientOptions::default()
        });
        let url = format!("https://127.0.0.1:{port}{path}");
        let body = body.map_or_else(Bytes::new, |body| body.to_string().into());
        let deadline = tokio::time::Instant::now() + within;
        let answer = client
            .request(
                Method::try_from(method)?,
                &url,
                HeaderMap::new(),
                body,
                deadline,
            )
            .await
            .map_err(|error| anyhow!("{method} {url}: {error}"))?;
        let header = |(name, value): (&HeaderName, &HeaderValue)| {
            let value = String::from_utf8_lossy(value.as_bytes()).into_owned();
            (name.to_string(), value)
        };
        Ok(Response {
            status: answer.status.as_u16(),
            headers: answer.headers.iter().map(header).collect(),
            body: String::from_utf8_lossy(&answer.body).into_owned(),
        })
    }
}

fn section(value: Value) -> Map<String, Value> {
    match value {
        Value::Object(section) => section,
        _ => Map::new(),
    }
}
