//! Calls to etcd's JSON gateway at one endpoint, including path detection and authentication.

use async_trait::async_trait;
use parking_lot::Mutex;
use primacy_net::{
    Bytes, HeaderMap, HeaderValue, HttpClient, HttpStream, Method, StatusCode, header,
};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::KIND;
use super::wire::{self, Meaning, ServerError};
use crate::Credentials;
use crate::etcd::{Api, Header, Identity, versions};
use crate::http::Failure;

const CHECK_LOGIN: &str = "check username and password in the section etcd3";

/// Asks etcd to refuse at once, with nothing proposed, when it has no leader.
const NEEDS_LEADER: &str = "grpc-metadata-hasleader";

pub(super) struct Gateway {
    http: HttpClient,
    session: Mutex<Session>,
}

/// A request to the gateway.
pub(super) struct Call {
    path: &'static str,
    body: Bytes,
    needs_leader: bool,
}

impl Call {
    pub(super) fn new(path: &'static str, body: &Value) -> Self {
        Call {
            path,
            body: Bytes::from(body.to_string()),
            needs_leader: true,
        }
    }
}

/// Cached state that applies to all members of the cluster.
#[derive(Clone, Default)]
struct Session {
    /// `/v3`, `/v3beta` or `/v3alpha`.
    prefix: Option<&'static str>,
    credentials: Option<Credentials>,
    token: Option<HeaderValue>,
    no_authentication: bool,
    /// A prefix that this user may read.
    readable: Option<String>,
}

impl Gateway {
    /// Sets the user for later requests. If the user has changed, the next request logs in.
    pub(super) fn authenticate_as(&self, credentials: Option<Credentials>) {
        let mut session = self.session.lock();
        if session.credentials != credentials {
            session.credentials = credentials;
            session.token = None;
            session.no_authentication = false;
        }
    }

    async fn exchange_once(
        &self,
        endpoint: &str,
        call: &Call,
        limit: Instant,
    ) -> Result<Value, Failure> {
        let prefix = self.prefix(endpoint, limit).await?;
        let token = self.token(endpoint, prefix, limit).await?;
        let url = format!("{endpoint}{prefix}{}", call.path);
        let mut headers = headers(token);
        if !call.needs_leader {
            headers.remove(NEEDS_LEADER);
        }
        self.post(&url, headers, call.body.clone(), limit).await
    }

    async fn post(
        &self,
        url: &str,
        headers: HeaderMap,
        body: Bytes,
        limit: Instant,
    ) -> Result<Value, Failure> {
        let sent = self.http.request(Method::POST, url, headers, body, limit);
        let answer = sent.await?;
        let body: Option<Value> = serde_json::from_slice(&answer.body).ok();
        if let Some(error) = body.as_ref().and_then(ServerError::from_answer) {
            return Err(self.failure(url, &error));
        }
        match (answer.status, body) {
            (StatusCode::OK, Some(body)) => Ok(body),
            (StatusCode::NOT_FOUND, _) => {
                self.session.lock().prefix = None;
                Err(Failure::NotDone(format!(
                    "{url} does not exist: etcd's gRPC gateway is switched off, or this is not etcd"
                )))
            }
            (status @ (StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN), _) => {
                let reason = format!("{url} answers {status}; {CHECK_LOGIN}");
                Err(Failure::Refused(reason))
            }
            (status, _) => Err(Failure::MaybeDone(format!("{url} answers {status}"))),
        }
    }

    fn failure(&self, url: &str, error: &ServerError) -> Failure {
        let message = &error.message;
        let reason = match error.meaning() {
            Meaning::NotAuthenticated => format!("{url}: {message}; {CHECK_LOGIN}"),
            Meaning::NotPermitted if self.session.lock().credentials.is_none() => {
                format!("{url}: {message}; {CHECK_LOGIN}")
            }
            Meaning::NotPermitted => format!(
                "{url}: {message}; give the user of the section etcd3 a role that may read and write the cluster's keys"
            ),
            _ => format!("{url}: {message}"),
        };
        match error.meaning() {
            Meaning::NotDone => Failure::NotDone(reason),
            Meaning::MaybeDone => Failure::MaybeDone(reason),
            Meaning::NotAuthenticated if self.session.lock().credentials.is_some() => {
                Failure::NotAuthenticated(reason)
            }
            Meaning::NotPermitted if self.session.lock().credentials.is_some() => {
                Failure::NotPermitted(reason)
            }
            Meaning::NoLease => Failure::LeaseExpired(reason),
            _ => Failure::Refused(reason),
        }
    }

    /// Returns the gateway's path prefix, which depends on the etcd release.
    async fn prefix(&self, endpoint: &str, limit: Instant) -> Result<&'static str, Failure> {
        if let Some(prefix) = self.session.lock().prefix {
            return Ok(prefix);
        }
        let not_done = Failure::NotDone;
        let versions = versions(&self.http, endpoint, limit).await?;
        let version = [&versions["etcdcluster"], &versions["etcdserver"]];
        let version = version
            .iter()
            .find_map(|version| parse_version(version.as_str()?));
        let version = version
            .ok_or_else(|| not_done(format!("{endpoint}/version does not report a version")))?;
        let prefix = match version {
            (..3, _) => return Err(not_done(format!("{endpoint} is older than etcd 3.0"))),
            (3, ..3) => "/v3alpha",
            (3, 3) => "/v3beta",
            _ => "/v3",
        };
        self.session.lock().prefix = Some(prefix);
        Ok(prefix)
    }

    /// Returns the token, and logs in if necessary. `None`: authentication is not used.
    async fn token(
        &self,
        endpoint: &str,
        prefix: &str,
        limit: Instant,
    ) -> Result<Option<HeaderValue>, Failure> {
        let session = self.session.lock().clone();
        let Some(credentials) = session.credentials else {
            return Ok(None);
        };
        if session.token.is_some() || session.no_authentication {
            return Ok(session.token);
        }
        let url = format!("{endpoint}{prefix}/auth/authenticate");
        let login =
            json!({"name": credentials.username, "password": credentials.password.expose()});
        let body = Bytes::from(login.to_string());
        let asked = self
            .http
            .request(Method::POST, &url, headers(None), body, limit);
        // The actual request has not been sent yet, so no login failure has an unknown outcome.
        let answer = asked
            .await
            .map_err(|error| Failure::NotDone(error.to_string()))?;
        let answer = answer.json();
        if let Some(error) = ServerError::from_answer(&answer) {
            let reason = format!("{url}: {}", error.message);
            return match error.meaning() {
                Meaning::NoAuthentication => {
                    self.session.lock().no_authentication = true;
                    Ok(None)
                }
                Meaning::NotDone | Meaning::MaybeDone => Err(Failure::NotDone(reason)),
                _ => Err(Failure::Refused(format!("{reason}; {CHECK_LOGIN}"))),
            };
        }
        let token = answer["token"]
            .as_str()
            .and_then(|token| HeaderValue::try_from(token).ok());
        let Some(mut token) = token else {
            return Err(Failure::NotDone(format!("{url} gives no token")));
        };
        token.set_sensitive(true);
        let mut session = self.session.lock();
        // If the credentials changed meanwhile, the token belongs to the previous user.
        if session.credentials.as_ref() == Some(&credentials) {
            session.token = Some(token.clone());
        }
        Ok(Some(token))
    }

    /// Opens a stream at one endpoint.
    pub(super) async fn stream(
        &self,
        endpoint: &str,
        path: &str,
        body: &Value,
        limit: Instant,
    ) -> Result<HttpStream, Failure> {
        let prefix = self.prefix(endpoint, limit).await?;
        let token = self.token(endpoint, prefix, limit).await?;
        let url = format!("{endpoint}{prefix}{path}");
        let body = Bytes::from(body.to_string());
        let opened = self
            .http
            .stream(Method::POST, &url, headers(token), body, limit)
            .await;
        let stream = opened.map_err(|error| Failure::NotDone(error.to_string()))?;
        if stream.status != StatusCode::OK {
            self.forget_login();
            return Err(Failure::NotDone(format!("{url} answers {}", stream.status)));
        }
        Ok(stream)
    }

    /// Discards the cached token, and the cached finding that none is needed.
    pub(super) fn forget_login(&self) {
        let mut session = self.session.lock();
        session.token = None;
        session.no_authentication = false;
    }

    /// Returns the path that revokes leases, which changed in etcd 3.4.
    pub(super) fn revoke_path(&self) -> &'static str {
        match self.session.lock().prefix {
            Some("/v3alpha" | "/v3beta") => "/kv/lease/revoke",
            _ => "/lease/revoke",
        }
    }

    /// Remembers a prefix that this user may read.
    pub(super) fn remember_readable(&self, prefix: &str) {
        self.session.lock().readable = Some(prefix.to_owned());
    }

    /// Assumes that this user may read the prefix, if no readable prefix is known yet.
    pub(super) fn expect_readable(&self, prefix: &str) {
        let mut session = self.session.lock();
        session.readable.get_or_insert_with(|| prefix.to_owned());
    }
}

#[async_trait]
impl Api for Gateway {
    const KIND: &'static str = KIND;
    type Request = Call;
    type Answer = Value;

    fn new(http: HttpClient, credentials: Option<Credentials>) -> Self {
        Gateway {
            http,
            session: Mutex::new(Session {
                credentials,
                ..Session::default()
            }),
        }
    }

    /// Logs in and retries once if the token is no longer valid.
    async fn exchange(
        &self,
        endpoint: &str,
        call: &Call,
        limit: Instant,
    ) -> Result<Value, Failure> {
        let answer = match self.exchange_once(endpoint, call, limit).await {
            Err(Failure::NotAuthenticated(_) | Failure::NotPermitted(_)) => {
                self.forget_login();
                self.exchange_once(endpoint, call, limit).await?
            }
            answer => answer?,
        };
        Ok(match answer.get("result") {
            Some(result) => result.clone(),
            None => answer,
        })
    }

    fn header(answer: &Value) -> Header {
        wire::header(answer)
    }

    /// The response contains the current Raft term and revision.
    fn probe(&self) -> Call {
        let session = self.session.lock();
        let key = session.readable.as_deref().unwrap_or("/");
        Call::new("/kv/range", &wire::probe(key))
    }

    async fn identify(
        &self,
        endpoint: &str,
        needs_leader: bool,
        limit: Instant,
    ) -> Result<Identity, Failure> {
        let body = match needs_leader {
            true => json!({}),
            // Releases before 3.5 do not know the field, and always answer from local state.
            false => json!({"linearizable": false}),
        };
        let call = Call {
            needs_leader,
            ..Call::new("/cluster/member/list", &body)
        };
        let answer = self.exchange(endpoint, &call, limit).await?;
        Ok(Identity {
            header: wire::header(&answer),
            member: wire::member(&answer),
            members: answer["members"].clone(),
        })
    }
}

fn headers(token: Option<HeaderValue>) -> HeaderMap {
    let mut headers = HeaderMap::new();
    headers.insert(NEEDS_LEADER, HeaderValue::from_static("true"));
    headers.insert(
        header::CONTENT_TYPE,
        HeaderValue::from_static("application/json"),
    );
    if let Some(token) = token {
        headers.insert(header::AUTHORIZATION, token);
    }
    headers
}

fn parse_version(text: &str) -> Option<(u32, u32)> {
    let mut numbers = text.split('.').map(str::parse::<u32>);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions() {
        assert_eq!(parse_version("3.4.0"), Some((3, 4)));
        assert_eq!(parse_version("3.6.0-rc.1"), Some((3, 6)));
        assert_eq!(parse_version("not_decided"), None);
    }
}
