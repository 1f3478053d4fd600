//! Connections to whichever server responds, and what is known if none does.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use primacy_config::local::{ZookeeperAcl, ZookeeperSection, ZookeeperServers};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::connection::{
    Connection, Connector, Limit, Lost, OpenError, Purpose, Response, SessionKey,
};
use super::exhibitor::Exhibitor;
use super::servers::{Server, Servers};
use super::wire::{self, Operation, error, operation};
use crate::StoreError;
use crate::budget::Backoff;

/// The timeout that the session of a watch requests.
const WATCH_SESSION_TIMEOUT: Duration = Duration::from_secs(10);

/// The timeout that the shared session requests. It exceeds any usual `ttl`, so the response shows the server's `maxSessionTimeout`.
pub(super) const SHARED_SESSION_TIMEOUT: Duration = Duration::from_secs(600);

/// Size above which a server with the default `jute.maxbuffer` closes the connection.
const USUAL_MAX_REQUEST: usize = 0xf_ffff;

/// Why an attempt did not succeed.
#[derive(Debug)]
pub(super) enum Failure {
    /// Nothing was changed.
    NotDone(String),
    MaybeDone(String),
    Refused(String),
    /// The session of the lease has ended.
    Expired,
}

impl Failure {
    /// Classifies a server's error code for a request about `subject`.
    pub(super) fn of_code(code: i32, server: &Server, subject: &str) -> Self {
        let name = error::name(code);
        match code {
            error::SESSION_EXPIRED => Failure::Expired,
            error::NO_AUTH => Failure::Refused(format!(
                "{server} answers {name} for {subject}: check auth_data, the client certificate, and the node's ACL"
            )),
            error::NO_NODE => Failure::Refused(format!(
                "{server} has no node for the path at the end of hosts: create the node, or remove the path"
            )),
            error::SASL_REQUIRED => Failure::Refused(format!(
                "{server} answers {name}: it requires a login, such as sasl: USER:PASSWORD in auth_data"
            )),
            error::INVALID_ACL => {
                Failure::Refused(format!("{server} answers {name}: check set_acls"))
            }
            // Connection loss, a session that has moved, and a server that is busy.
            -4 | error::SESSION_MOVED | -127 => {
                Failure::NotDone(format!("{server} answers {name}"))
            }
            _ => Failure::Refused(format!("{server} answers {name} for {subject}")),
        }
    }

    pub(super) fn garbled(connection: &Connection) -> Self {
        Failure::NotDone(format!(
            "{} does not answer like ZooKeeper",
            connection.address
        ))
    }
}

/// Only for requests that change nothing.
impl From<Lost> for Failure {
    fn from(lost: Lost) -> Self {
        Failure::NotDone(lost.reason)
    }
}

/// The result of a multi, which is ZooKeeper's transaction.
pub(super) enum Written {
    /// The transaction id (zxid), if the multi wrote a value.
    Done(Option<i64>),
    /// A node was not as expected. Nothing was changed.
    Mismatch,
}

pub(super) struct Client {
    pub(super) connector: Connector,
    acls: Vec<ZookeeperAcl>,
    exhibitor: Option<Exhibitor>,
    servers: Servers,
    /// The timeout that the last session of a watch was granted.
    pub(super) watch_timeout: Mutex<Option<Duration>>,
    /// The connection for requests without a lease.
    shared: tokio::sync::Mutex<Option<Arc<Connection>>>,
}

impl Client {
    pub(super) fn new(section: &ZookeeperSection) -> Self {
        let (names, exhibitor) = match section.servers.clone() {
            ZookeeperServers::Fixed(servers) => (servers, None),
            ZookeeperServers::Exhibitor {
                hosts,
                port,
                poll_interval,
            } => (Vec::new(), Some(Exhibitor::new(hosts, port, poll_interval))),
        };
        let servers = Servers::default();
        servers.set_names(names);
        let mut acls = section.acls.clone();
        if acls.is_empty() {
            // Everybody may read, change, and delete the nodes.
            acls.push(ZookeeperAcl {
                permissions: 31,
                scheme: "world".into(),
                id: "anyone".into(),
            });
        }
        Client {
            connector: Connector::new(section),
            acls,
            exhibitor,
            servers,
            watch_timeout: Mutex::default(),
            shared: tokio::sync::Mutex::default(),
        }
    }

    /// Returns the section of the configuration that names this store.
    pub(super) fn section(&self) -> &'static str {
        match self.exhibitor {
            None => "zookeeper",
            Some(_) => "exhibitor",
        }
    }

    pub(super) fn refused(&self, reason: String) -> StoreError {
        StoreError::refused(self.section(), reason)
    }

    /// Makes attempts until one succeeds, a failure is final, or there is no time left.
    pub(super) async fn retry<T, F>(
        &self,
        deadline: Instant,
        attempt: impl Fn(Limit) -> F,
    ) -> Result<T, StoreError>
    where
        F: Future<Output = Result<T, Failure>>,
    {
        let store = self.section();
        let mut attempts = 0;
        let mut backoff = Backoff::new();
        // The last failure is less informative, because the deadline cuts that attempt short.
        let mut first_reason = None;
        loop {
            // A silent server is abandoned after half of the remaining time; a slow one gets all of it.
            let silence = deadline.saturating_duration_since(Instant::now()) / 2;
            let reason = match attempt(Limit { deadline, silence }).await {
                Ok(result) => return Ok(result),
                Err(Failure::NotDone(reason)) => reason,
                Err(Failure::MaybeDone(reason)) => return Err(StoreError::unknown(store, reason)),
                Err(Failure::Refused(reason)) => return Err(StoreError::refused(store, reason)),
                Err(Failure::Expired) => {
                    return Err(StoreError::lease_expired(store, "the session has expired"));
                }
            };
            tracing::debug!(%reason, "ZooKeeper did not answer");
            let reason = first_reason.get_or_insert(reason);
            attempts += 1;
            // Each server is asked once without a delay.
            let next = match attempts < self.servers.count() {
                true => Some(Instant::now()).filter(|now| *now < deadline),
                false => backoff.next_round(deadline),
            };
            sleep_until(next.ok_or_else(|| StoreError::unavailable(store, &*reason))?).await;
        }
    }

    /// Returns the connection for everything that needs no lease.
    pub(super) async fn connection(&self, limit: Limit) -> Result<Arc<Connection>, Failure> {
        let late = |_| Failure::NotDone("no server has responded yet".into());
        let mut shared = timeout_at(limit.response(), self.shared.lock())
            .await
            .map_err(late)?;
        if let Some(connection) = shared.as_ref().filter(|it| it.is_open()) {
            return Ok(Arc::clone(connection));
        }
        let opened = Arc::new(self.open(None, limit).await?);
        *shared = Some(Arc::clone(&opened));
        Ok(opened)
    }

    /// Opens a connection with a session of its own. `events` gets a message whenever a watch is triggered.
    pub(super) async fn open(
        &self,
        events: Option<mpsc::UnboundedSender<()>>,
        limit: Limit,
    ) -> Result<Connection, Failure> {
        let server = self.server(limit).await?;
        let is_watch = events.is_some();
        let timeout = match is_watch {
            true => WATCH_SESSION_TIMEOUT,
            false => SHARED_SESSION_TIMEOUT,
        };
        let opened = self
            .connector
            .open(&server, None, timeout, Purpose::Requests, events, limit);
        let connection = self.classify(&server, opened.await)?;
        if is_watch {
            *self.watch_timeout.lock() = Some(connection.timeout);
        }
        Ok(connection)
    }

    /// Begins the session of a lease, or continues it at this server.
    pub(super) async fn open_lease(
        &self,
        session: Option<&SessionKey>,
        server: Option<&Server>,
        ttl: Duration,
        limit: Limit,
    ) -> Result<Connection, Failure> {
        let server = match server {
            Some(server) => server.clone(),
            None => self.server(limit).await?,
        };
        let opened = self
            .connector
            .open(&server, session, ttl, Purpose::Lease, None, limit);
        self.classify(&server, opened.await)
    }

    fn classify(
        &self,
        server: &Server,
        opened: Result<Connection, OpenError>,
    ) -> Result<Connection, Failure> {
        opened.map_err(|error| match error {
            OpenError::Expired => Failure::Expired,
            OpenError::Refused(reason) => Failure::Refused(reason),
            OpenError::Failed(reason) => {
                self.avoid(server);
                Failure::NotDone(reason)
            }
        })
    }

    async fn server(&self, limit: Limit) -> Result<Server, Failure> {
        let first = self.servers(limit).await?.first(limit.response());
        first.await.map_err(Failure::NotDone)
    }

    /// Returns the servers, after refreshing the list from Exhibitor if that is due.
    pub(super) async fn servers(&self, limit: Limit) -> Result<&Servers, Failure> {
        if let Some(exhibitor) = &self.exhibitor {
            let found = exhibitor.changed_servers(limit.response()).await;
            if let Some(names) = found.map_err(Failure::NotDone)? {
                self.servers.set_names(names);
            }
        }
        Ok(&self.servers)
    }

    /// Uses another server from now on.
    pub(super) fn avoid(&self, server: &Server) {
        self.servers.avoid(server);
    }

    /// Passes on the result of a request, and drops the shared connection if it failed.
    pub(super) async fn finish<T>(
        &self,
        connection: &Arc<Connection>,
        result: Result<T, Failure>,
    ) -> Result<T, Failure> {
        let failure = match result {
            Err(Failure::Expired) => Failure::NotDone("the session has expired".into()),
            Err(failure @ (Failure::NotDone(_) | Failure::MaybeDone(_))) => failure,
            result => return result,
        };
        self.leave(connection).await;
        Err(failure)
    }

    /// Gives up the shared connection.
    pub(super) async fn leave(&self, connection: &Arc<Connection>) {
        self.avoid(&connection.address);
        let mut shared = self.shared.lock().await;
        if shared
            .as_ref()
            .is_some_and(|it| Arc::ptr_eq(it, connection))
        {
            *shared = None;
        }
    }

    /// Applies all operations, or none.
    pub(super) async fn write(
        &self,
        connection: &Connection,
        operations: &[Operation],
        limit: Limit,
    ) -> Result<Written, Failure> {
        let body = wire::multi(&connection.root, operations, &self.acls);
        let size = body.len();
        let sent = connection.call(operation::MULTI, body, limit).await;
        let response = sent.map_err(|lost| match lost.was_sent {
            true if size > USUAL_MAX_REQUEST => Failure::MaybeDone(format!(
                "{}. A request of {size} bytes is too large, unless jute.maxbuffer is raised on the servers",
                lost.reason
            )),
            true => Failure::MaybeDone(lost.reason),
            false => Failure::NotDone(lost.reason),
        })?;
        let result = match response.error {
            0 => wire::multi_result(&response.body)
                .ok_or_else(|| Failure::MaybeDone("the response is garbled".into()))?,
            code => Err(code),
        };
        match result {
            Ok(written) => Ok(Written::Done(written)),
            Err(error::BAD_VERSION | error::NO_NODE | error::NODE_EXISTS | error::NOT_EMPTY) => {
                Ok(Written::Mismatch)
            }
            Err(code) => {
                let paths: Vec<&str> = operations.iter().map(Operation::path).collect();
                let paths = paths.join(", ");
                Err(Failure::of_code(code, &connection.address, &paths))
            }
        }
    }
}

/// Commits an empty transaction through a quorum, and returns its id. Afterwards the server has applied all writes from before the call.
/// `sync` is not sufficient, because a deposed leader answers it alone.
pub(super) async fn confirm(connection: &Connection, limit: Limit) -> Result<i64, Failure> {
    let (operation, body) = confirmation(connection);
    let response = connection.call(operation, body, limit).await?;
    confirmed(connection, &response)
}

/// The request of [`confirm`], to be sent together with others.
pub(super) fn confirmation(connection: &Connection) -> (i32, Vec<u8>) {
    let nothing = [Operation::Check {
        path: "/".into(),
        version: -1,
    }];
    (
        operation::MULTI,
        wire::multi(&connection.root, &nothing, &[]),
    )
}

/// Reads the response to a [`confirmation`].
pub(super) fn confirmed(connection: &Connection, response: &Response) -> Result<i64, Failure> {
    let result = match response.error {
        0 => wire::multi_result(&response.body).ok_or_else(|| Failure::garbled(connection))?,
        code => Err(code),
    };
    match result {
        // A refusal also passes through the quorum.
        Ok(_) | Err(error::NO_AUTH) => {
            // The upper half of a transaction id is the leader's epoch.
            connection
                .epoch_start
                .get_or_init(|| response.transaction >> 32 << 32);
            Ok(response.transaction)
        }
        Err(code) => Err(Failure::of_code(code, &connection.address, "/")),
    }
}
