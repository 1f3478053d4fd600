use std::time::Duration;

use parking_lot::RwLock;
use primacy_config::ClientConfig;
use primacy_model::{JournalRecord, Member, Secret, chain};
use primacy_net::{
    Bytes, ClientOptions, HeaderMap, HttpClient, HttpError, Method, TlsClientOptions, Verify,
};
use serde_json::Value;
use tokio::time::Instant;

/// Maximum time for a quick request. If the store is down, a member responds only after `retry_timeout`, 10 s by default.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// The members' REST API.
pub struct MemberApi {
    client: RwLock<HttpClient>,
}

/// Why a request has no response.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{text}")]
pub struct RequestError {
    pub kind: ErrorKind,
    pub text: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorKind {
    NotSent,
    /// The agent runs, and has not acted on the request.
    Tls,
    /// The agent may have acted on the request.
    NoResponse,
}

impl From<HttpClient> for MemberApi {
    fn from(client: HttpClient) -> Self {
        MemberApi {
            client: RwLock::new(client),
        }
    }
}

/// The response of a member.
#[derive(Debug)]
pub struct Answer {
    pub status: u16,
    pub body: String,
    /// The time on the member's clock.
    pub date: Option<jiff::Timestamp>,
    /// The same, more exactly than a second. Only a journal has it.
    pub clock: Option<jiff::Timestamp>,
}

impl MemberApi {
    /// Creates the client. TLS files are read only for an `https` request, so commands that contact no member do not need them.
    pub fn new(config: &ClientConfig, insecure: bool) -> Self {
        let mut options = ClientOptions {
            tls: tls_options(config, insecure),
            ..ClientOptions::default()
        };
        if let Some(credentials) = &config.ctl.authentication {
            options = options.with_basic_auth(&credentials.username, credentials.password.expose());
        }
        HttpClient::new(options).into()
    }

    /// Uses other credentials from now on.
    pub fn replace(&self, other: MemberApi) {
        *self.client.write() = other.client.into_inner();
    }

    /// Returns the subject of the CA that verifies the members.
    pub async fn authority(&self) -> Option<String> {
        let client = self.client.read().clone();
        client.authority(Instant::now() + REQUEST_TIMEOUT).await
    }

    /// Sends a request to a member. A non-empty `endpoint` replaces the path of its `api_url`.
    ///
    /// # Errors
    /// The member has no address, is unreachable, or does not respond in time.
    pub async fn call(
        &self,
        member: &Member,
        method: Method,
        endpoint: &str,
        body: Option<&Value>,
        timeout: Duration,
    ) -> Result<Answer, String> {
        self.send(member, method, endpoint, body, timeout)
            .await
            .map_err(|it| it.text)
    }

    /// Like [`Self::call`], with the kind of the error.
    pub async fn send(
        &self,
        member: &Member,
        method: Method,
        endpoint: &str,
        body: Option<&Value>,
        timeout: Duration,
    ) -> Result<Answer, RequestError> {
        let api_url = member.data.api_url.as_deref();
        let api_url = api_url.ok_or_else(|| RequestError {
            kind: ErrorKind::NotSent,
            text: format!("member {} publishes no api_url", member.name),
        })?;
        let url = if endpoint.is_empty() {
            api_url.to_owned()
        } else {
            with_path(api_url, endpoint)
        };
        let body = body
            .map(|body| Bytes::from(body.to_string()))
            .unwrap_or_default();
        let deadline = Instant::now() + timeout;
        let client = self.client.read().clone();
        let answer = client
            .request(method, &url, HeaderMap::new(), body, deadline)
            .await;
        let answer = answer.map_err(|error| RequestError {
            text: chain(&error),
            kind: match error {
                HttpError::BadRequest { .. } | HttpError::Connect { .. } => ErrorKind::NotSent,
                HttpError::Tls { .. } => ErrorKind::Tls,
                HttpError::NoAnswer { .. } | HttpError::TooLong { .. } => ErrorKind::NoResponse,
            },
        })?;
        let body = String::from_utf8_lossy(&answer.body).into_owned();
        Ok(Answer {
            status: answer.status.as_u16(),
            date: answer.date(),
            clock: answer
                .headers
                .get(JournalRecord::CLOCK_HEADER)
                .and_then(|it| it.to_str().ok()?.parse().ok()),
            body,
        })
    }
}

fn with_path(url: &str, endpoint: &str) -> String {
    let authority = url.find("://").map_or(0, |scheme| scheme + 3);
    let end = url[authority..]
        .find(['/', '?', '#'])
        .map_or(url.len(), |path| authority + path);
    format!("{}/{endpoint}", &url[..end])
}

/// With a client certificate, the chain is verified even if the operator asked for no verification.
fn tls_options(config: &ClientConfig, insecure: bool) -> TlsClientOptions {
    let ctl = config.ctl.clone();
    let verify = match (insecure || ctl.insecure, &ctl.certfile) {
        (false, _) => Verify::Full,
        (true, None) => Verify::None,
        (true, Some(_)) => Verify::Chain,
    };
    TlsClientOptions::of_files(ctl.cacert, ctl.certfile, ctl.keyfile, verify)
        .with_passphrase(ctl.keyfile_password.as_ref().map(Secret::expose))
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use primacy_net::Roots;

    use super::*;
    use serde_json::json;

    #[test]
    fn table_of_verifications() {
        let options = |ctl: Value, insecure: bool| {
            let tree = json!({"scope": "demo", "etcd3": {"host": "h:1"}, "ctl": ctl});
            tls_options(&ClientConfig::from_local(&tree).unwrap(), insecure)
        };
        for (ctl, insecure, verify) in [
            (json!({}), false, Verify::Full),
            (json!({}), true, Verify::None),
            (json!({"insecure": true}), false, Verify::None),
            (
                json!({"certfile": "/c", "keyfile": "/k"}),
                false,
                Verify::Full,
            ),
            (json!({"certfile": "/c"}), true, Verify::Chain),
            (
                json!({"certfile": "/c", "insecure": true}),
                false,
                Verify::Chain,
            ),
        ] {
            assert_eq!(
                options(ctl.clone(), insecure).verify,
                verify,
                "{ctl} {insecure}"
            );
        }
        // A key without a certificate is ignored. The certificate file may contain the key.
        assert!(
            options(json!({"keyfile": "/k"}), false)
                .certificate
                .is_none()
        );
        let both = options(json!({"certfile": "/c", "cacert": "/ca"}), false);
        assert_eq!(both.roots, Roots::File("/ca".into()));
        assert_eq!(both.certificate.unwrap().key, PathBuf::from("/c"));
    }

    #[test]
    fn path_is_replaced() {
        for (url, expected) in [
            (
                "http://10.0.0.11:8008/patroni",
                "http://10.0.0.11:8008/restart",
            ),
            (
                "https://[::1]:8008/patroni?x=1",
                "https://[::1]:8008/restart",
            ),
            ("http://h", "http://h/restart"),
        ] {
            assert_eq!(with_path(url, "restart"), expected);
        }
    }
}
