//! An API on real sockets, with a fake HA loop and an in-memory store.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use primacy_config::local::{RestApi, ServerTokens, VerifyClient};
use primacy_config::{HostPort, TimingLimits};
use primacy_dcs::{ClusterStore, MemoryStore, Store};
use primacy_ha::{Answer as Reply, FailsafeAnswer, SealReport};
use primacy_model::{Lsn, Problem};
use primacy_net::{ClientOptions, HttpClient};
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, watch};

use super::super::{Api, ApiServer};
use super::gated::{Gated, Reads};
use crate::citus::CitusHandle;
use crate::logging::LogQueue;
use crate::problems::CheckRequest;
use crate::published::StatusSnapshot;
use crate::request::Request;

/// Long enough for a busy host.
pub(super) const TEST_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) struct Bench {
    pub(super) server: ApiServer,
    pub(super) address: SocketAddr,
    pub(super) store: ClusterStore,
    pub(super) memory: Arc<MemoryStore>,
    pub(super) published: watch::Sender<Arc<StatusSnapshot>>,
}

impl Bench {
    pub(super) async fn new(published: StatusSnapshot, section: RestApi) -> Self {
        let memory = MemoryStore::new();
        Bench::with_store(published, section, memory.clone(), memory, None).await
    }

    /// Creates an API whose store reads block until the test releases them.
    pub(super) async fn gated(published: StatusSnapshot, section: RestApi) -> (Self, Reads) {
        let memory = MemoryStore::new();
        let (gated, reads) = Gated::new(memory.clone());
        let bench = Bench::with_store(published, section, memory, gated, None).await;
        (bench, reads)
    }

    /// Creates the API of a member of the coordinator group.
    pub(super) async fn of_coordinator(published: StatusSnapshot, section: RestApi) -> Self {
        let memory = MemoryStore::new();
        let citus = Some(CitusHandle::disconnected());
        Bench::with_store(published, section, memory.clone(), memory, citus).await
    }

    /// `api_store` is how the API sees `memory`.
    async fn with_store(
        published: StatusSnapshot,
        section: RestApi,
        memory: Arc<MemoryStore>,
        api_store: Arc<dyn Store>,
        citus: Option<CitusHandle>,
    ) -> Self {
        let store = ClusterStore::new(memory.client(), "/service/", "demo");
        let (publish, published) = watch::channel(Arc::new(published));
        let (requests, received) = mpsc::channel(8);
        tokio::spawn(machine(received, published.clone()));
        let peers = HttpClient::new(ClientOptions::default());
        let api_store = ClusterStore::new(api_store, "/service/", "demo");
        let (checks, tests) = mpsc::channel(1);
        tokio::spawn(monitor(tests));
        let api = Api::new(
            published,
            requests,
            api_store,
            TimingLimits::PATRONI,
            peers,
            LogQueue::default(),
        )
        .with_checks(checks)
        .with_citus(citus);
        let server = ApiServer::start(api, &section).await.unwrap();
        let address = server.local_address().unwrap();
        Bench {
            server,
            address,
            store,
            memory,
            published: publish,
        }
    }

    /// Sends text as it is, and returns everything that comes back until the end.
    pub(super) async fn raw(&self, text: &str) -> String {
        raw(self.address, text).await
    }

    pub(super) async fn ask(&self, method: &str, path: &str, body: Option<Value>) -> (u16, String) {
        let body = body.map(|body| body.to_string());
        let length = body
            .as_ref()
            .map(|body| format!("Content-Length: {}\r\n", body.len()));
        let (length, body) = (length.unwrap_or_default(), body.unwrap_or_default());
        let answer = self
            .raw(&format!(
                "{method} {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n{length}\r\n{body}"
            ))
            .await;
        let code = answer
            .split(' ')
            .nth(1)
            .unwrap_or_else(|| panic!("{answer:?}"))
            .parse()
            .unwrap();
        (code, answer.split_once("\r\n\r\n").unwrap().1.to_owned())
    }
}

pub(super) async fn raw(address: SocketAddr, text: &str) -> String {
    let exchange = async {
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(text.as_bytes()).await.unwrap();
        let mut answer = Vec::new();
        // The server closes, perhaps with a reset where it did not read the body.
        let _ = stream.read_to_end(&mut answer).await;
        String::from_utf8(answer).unwrap()
    };
    tokio::time::timeout(TEST_TIMEOUT, exchange)
        .await
        .expect("the answer does not end")
}

/// Finds one problem, and leaves every second request without a result.
async fn monitor(mut requests: mpsc::Receiver<CheckRequest>) {
    while let Some(request) = requests.recv().await {
        let _ = request
            .reply
            .send(Vec::from_iter(Problem::of_clock("pg1", "pg0", 60)));
        requests.recv().await;
    }
}

/// Runs the fake HA loop.
async fn machine(
    mut requests: mpsc::Receiver<Request>,
    published: watch::Receiver<Arc<StatusSnapshot>>,
) {
    let mut scheduled = false;
    while let Some(request) = requests.recv().await {
        match request {
            Request::WakeUp | Request::Reload | Request::Kill | Request::Diagnosed(_) => {}
            Request::Observe { reply } => {
                let observation = Arc::clone(&published.borrow().observation);
                let _ = reply.send(observation);
            }
            Request::Restart { filters, reply, .. } => {
                let pending = if filters.pending {
                    Reply::NotMet
                } else {
                    Reply::Done
                };
                let _ = reply.send(pending);
            }
            Request::ScheduleRestart { reply, .. } => {
                let _ = reply.send(if scheduled {
                    Reply::NotMet
                } else {
                    Reply::Done
                });
                scheduled = true;
            }
            Request::DeleteScheduledRestart { reply } => {
                let _ = reply.send(match std::mem::take(&mut scheduled) {
                    true => Reply::Done,
                    false => Reply::NotMet,
                });
            }
            Request::Reinitialize {
                force,
                from_leader,
                reply,
            } => {
                let busy = !(force && from_leader);
                let _ = reply.send(if busy {
                    Reply::Busy("restart".into())
                } else {
                    Reply::Done
                });
            }
            Request::Failsafe { leader, reply } => {
                let _ = reply.send(match leader.name.as_str() {
                    "pg0" => FailsafeAnswer::Accepted(Some(Lsn(73_973_584))),
                    other => FailsafeAnswer::OtherLeader(other.into()),
                });
            }
            Request::Seal { request, reply } => {
                let _ = reply.send(match request.leader.as_str() {
                    "pg0" => Ok(SealReport {
                        version: request.version,
                        timeline: None,
                        flushed: Lsn(73_973_584),
                        followed: Some(request.leader),
                        is_eligible: true,
                    }),
                    other => Err(format!("{other} responds to this member")),
                });
            }
            #[allow(unreachable_patterns)]
            _ => {}
        }
    }
}

pub(super) fn section() -> RestApi {
    let listen = HostPort {
        host: "127.0.0.1".into(),
        port: 0,
    };
    RestApi {
        connect_address: listen.clone(),
        listen,
        authentication: None,
        certfile: None,
        keyfile: None,
        keyfile_password: None,
        cafile: None,
        router_cafile: None,
        router_password: None,
        ciphers: None,
        verify_client: VerifyClient::None,
        allowlist: Vec::new(),
        allowlist_include_members: false,
        http_extra_headers: Default::default(),
        https_extra_headers: Default::default(),
        server_tokens: ServerTokens::Minimal,
        request_queue_size: 5,
        max_request_body_size: 1024 * 1024,
    }
}

pub(super) fn header<'a>(answer: &'a str, name: &str) -> Option<&'a str> {
    let head = answer.split("\r\n\r\n").next()?;
    head.lines().skip(1).find_map(|line| {
        let (key, value) = line.split_once(':')?;
        key.eq_ignore_ascii_case(name).then(|| value.trim())
    })
}
