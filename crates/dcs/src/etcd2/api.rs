//! Requests to etcd's v2 API at one endpoint.

use async_trait::async_trait;
use parking_lot::Mutex;
use percent_encoding::{NON_ALPHANUMERIC, percent_encode, utf8_percent_encode};
use primacy_net::{
    Bytes, ClientOptions, HeaderMap, HeaderValue, HttpAnswer, HttpClient, HttpStream, Method,
    StatusCode, header,
};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::KIND;
use crate::Credentials;
use crate::etcd::{Api, Header, Identity};
use crate::http::{Failure, RESERVED};

/// On every answer about keys.
const CLUSTER: &str = "x-etcd-cluster-id";
const INDEX: &str = "x-etcd-index";

pub(super) struct KeysApi {
    http: HttpClient,
    authorization: Mutex<Option<HeaderValue>>,
    /// A directory that this user may read.
    readable: Mutex<String>,
}

/// A request about a key or a directory.
pub(super) struct Request {
    method: Method,
    path: String,
    form: String,
}

impl Request {
    fn new(method: Method, key: &str) -> Self {
        Request {
            method,
            path: format!("/v2/keys{}?", utf8_percent_encode(key, RESERVED)),
            form: String::new(),
        }
    }

    /// Reads a key, or a directory recursively, with a quorum read.
    pub(super) fn read(key: &str) -> Self {
        Self::new(Method::GET, key)
            .with("recursive", "true")
            .with("quorum", "true")
    }

    /// Waits for the first change below a directory that has this index or a later one.
    pub(super) fn wait(directory: &str, index: u64) -> Self {
        Self::new(Method::GET, directory)
            .with("recursive", "true")
            .with("wait", "true")
            .with("waitIndex", &index.to_string())
    }

    pub(super) fn put(key: &str, value: &[u8]) -> Self {
        let mut request = Self::new(Method::PUT, key);
        request.form = format!("value={}", percent_encode(value, NON_ALPHANUMERIC));
        request
    }

    /// Refreshes the TTL of a key that has this index. Watches do not report it.
    pub(super) fn refresh(key: &str, index: u64, seconds: u64) -> Self {
        Self::new(Method::PUT, key)
            .with("refresh", "true")
            .with("prevIndex", &index.to_string())
            .with("ttl", &seconds.to_string())
    }

    pub(super) fn delete(key: &str) -> Self {
        Self::new(Method::DELETE, key)
    }

    /// Adds a parameter. etcd treats an empty `prevValue` and a `prevIndex` of 0 as no condition.
    pub(super) fn with(mut self, name: &str, value: &str) -> Self {
        let value = utf8_percent_encode(value, NON_ALPHANUMERIC);
        self.path.push_str(&format!("{name}={value}&"));
        self
    }
}

/// A definite answer.
pub(super) struct Answer {
    cluster: u64,
    /// The index of the whole store.
    pub(super) index: u64,
    pub(super) result: Result<Value, Unmet>,
}

/// Why a request about a key was not carried out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Unmet {
    /// There is no such key.
    NotFound,
    /// The key is not as the request requires.
    Differs,
    /// The changes since the index of a watch are no longer known.
    IndexCleared,
}

impl KeysApi {
    pub(super) fn authenticate_as(&self, credentials: Option<Credentials>) {
        let basic = |user: Credentials| {
            let options =
                ClientOptions::default().with_basic_auth(&user.username, user.password.expose());
            options.headers.get(header::AUTHORIZATION).cloned()
        };
        *self.authorization.lock() = credentials.and_then(basic);
    }

    /// Remembers a directory that this user may read.
    pub(super) fn remember_readable(&self, directory: &str) {
        directory.clone_into(&mut self.readable.lock());
    }

    /// Sends a request, and returns once the response headers arrive.
    pub(super) async fn stream(
        &self,
        endpoint: &str,
        request: &Request,
        limit: Instant,
    ) -> Result<HttpStream, String> {
        let url = format!("{endpoint}{}", request.path);
        let opened = self
            .http
            .stream(Method::GET, &url, self.headers(), Bytes::new(), limit);
        opened.await.map_err(|error| error.to_string())
    }

    /// Returns the ids of the endpoint's member and of the leader.
    pub(super) async fn leader(
        &self,
        endpoint: &str,
        limit: Instant,
    ) -> Result<(u64, u64), Failure> {
        let (_, status) = self.get(endpoint, "/v2/stats/self", limit).await?;
        Ok((id(&status["id"]), id(&status["leaderInfo"]["leader"])))
    }

    async fn get(
        &self,
        endpoint: &str,
        path: &str,
        limit: Instant,
    ) -> Result<(HeaderMap, Value), Failure> {
        let url = format!("{endpoint}{path}");
        let asked = self
            .http
            .request(Method::GET, &url, self.headers(), Bytes::new(), limit);
        match asked.await {
            Ok(answer) if answer.status == StatusCode::OK => {
                let body = answer.json();
                Ok((answer.headers, body))
            }
            Ok(answer) => Err(Failure::NotDone(format!("{url} answers {}", answer.status))),
            Err(error) => Err(Failure::NotDone(error.to_string())),
        }
    }

    fn headers(&self) -> HeaderMap {
        let mut headers = HeaderMap::new();
        headers.insert(
            header::CONTENT_TYPE,
            HeaderValue::from_static("application/x-www-form-urlencoded"),
        );
        if let Some(authorization) = self.authorization.lock().clone() {
            headers.insert(header::AUTHORIZATION, authorization);
        }
        headers
    }
}

#[async_trait]
impl Api for KeysApi {
    const KIND: &'static str = KIND;
    type Request = Request;
    type Answer = Answer;

    fn new(http: HttpClient, credentials: Option<Credentials>) -> Self {
        let api = KeysApi {
            http,
            authorization: Mutex::default(),
            readable: Mutex::new("/".into()),
        };
        api.authenticate_as(credentials);
        api
    }

    async fn exchange(
        &self,
        endpoint: &str,
        request: &Request,
        limit: Instant,
    ) -> Result<Answer, Failure> {
        let url = format!("{endpoint}{}", request.path);
        let body = Bytes::from(request.form.clone());
        let sent = self
            .http
            .request(request.method.clone(), &url, self.headers(), body, limit);
        read_answer(endpoint, &sent.await?)
    }

    /// All answers come from a majority, which makes them current. So the Raft term is not compared.
    fn header(answer: &Answer) -> Header {
        Header::of_cluster(answer.cluster)
    }

    fn probe(&self) -> Request {
        Request::new(Method::GET, &self.readable.lock()).with("quorum", "true")
    }

    async fn identify(
        &self,
        endpoint: &str,
        _needs_leader: bool,
        limit: Instant,
    ) -> Result<Identity, Failure> {
        let (headers, listed) = self.get(endpoint, "/v2/members", limit).await?;
        let (member, _) = self.leader(endpoint, limit).await?;
        let members = listed["members"].as_array().into_iter().flatten();
        let members = members.map(
            |member| json!({"ID": id(&member["id"]), "clientURLs": member["clientURLs"].clone()}),
        );
        Ok(Identity {
            header: Header::of_cluster(cluster(&headers).unwrap_or(0)),
            member,
            members: members.collect(),
        })
    }
}

fn read_answer(endpoint: &str, answer: &HttpAnswer) -> Result<Answer, Failure> {
    let body = answer.json();
    let status = answer.status;
    if status == StatusCode::UNAUTHORIZED {
        return Err(Failure::Refused(format!(
            "{endpoint} answers {status}; check username and password in the section etcd, and that a role of this user may \
                 read and write the cluster's keys"
        )));
    }
    let result = match read_error(&body) {
        Some((Ok(unmet), _)) => Err(unmet),
        Some((Err(is_definite), text)) => {
            let reason = format!("{endpoint}: {text}");
            return Err(match is_definite {
                true => Failure::Refused(reason),
                false => Failure::MaybeDone(reason),
            });
        }
        None if status.is_success() && body["node"].is_object() => Ok(body),
        None if status == StatusCode::NOT_FOUND => {
            return Err(Failure::NotDone(format!(
                "{endpoint} does not offer version 2 of etcd's API, which the section etcd uses. Start every member of \
                 etcd 3.4 or 3.5 with --enable-v2, or use the section etcd3"
            )));
        }
        None => return Err(Failure::MaybeDone(format!("{endpoint} answers {status}"))),
    };
    let cluster = cluster(&answer.headers)
        .ok_or_else(|| Failure::MaybeDone(format!("{endpoint} does not answer like etcd")))?;
    Ok(Answer {
        cluster,
        index: index(&answer.headers),
        result,
    })
}

/// Parses an etcd error. An error that is not about the key yields `Err(true)` if it is definite, and `Err(false)` if the outcome is
/// unknown.
pub(super) fn read_error(body: &Value) -> Option<(Result<Unmet, bool>, String)> {
    let code = body["errorCode"].as_u64()?;
    let text = |name: &str| body[name].as_str().unwrap_or_default().to_owned();
    let meaning = match code {
        // A file where the key needs a directory: then there is no such key either.
        100 | 104 => Ok(Unmet::NotFound),
        101 | 105 => Ok(Unmet::Differs),
        401 => Ok(Unmet::IndexCleared),
        // Raft errors: the proposal may still be applied.
        300..=399 => Err(false),
        _ => Err(true),
    };
    Some((meaning, format!("{} ({})", text("message"), text("cause"))))
}

/// Returns the store's index at the time when the response headers were written.
pub(super) fn index(headers: &HeaderMap) -> u64 {
    let text = headers.get(INDEX).and_then(|value| value.to_str().ok());
    text.and_then(|text| text.parse().ok()).unwrap_or(0)
}

pub(super) fn cluster(headers: &HeaderMap) -> Option<u64> {
    u64::from_str_radix(headers.get(CLUSTER)?.to_str().ok()?, 16).ok()
}

fn id(value: &Value) -> u64 {
    u64::from_str_radix(value.as_str().unwrap_or_default(), 16).unwrap_or(0)
}
