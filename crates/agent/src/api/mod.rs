//! The REST API, compatible with Patroni 5.0: health checks, status documents, and operations.
//!
//! [`route`] selects the handler, [`access`] authorizes the caller, the handler returns an [`answer::Answer`], and [`server`] sends it.
//! Handlers read the published snapshot and send requests to the HA loop; they share no other state with it. The logic is in pure
//! functions: [`status`], [`health`], [`metrics`], and the request validation in [`switchover`] and [`restart`].
//!
//! The API handles three hazards:
//! 1. A leader race could use a stale WAL position. For members, `/patroni` therefore observes PostgreSQL after the request arrives.
//! 2. An agent that was frozen could still claim to lead. Handlers therefore check the lease deadline at response time.
//! 3. A slow client or store could block health checks. Requests therefore never wait for each other, and waits are bounded.

mod access;
mod answer;
mod body;
mod check;
mod config;
mod health;
mod kill;
mod lease;
mod made;
mod members;
mod metrics;
mod notification;
mod operations;
mod peer_trials;
mod profile;
mod read;
mod restart;
mod route;
mod routing;
mod secrets;
mod server;
mod settings;
mod sites;
mod status;
mod switchover;
#[cfg(test)]
mod tests;
mod time;
mod upgrade;
mod writes;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use parking_lot::{Mutex, RwLock};
use primacy_config::{Effective, GlobalConfig, TimingLimits};
use primacy_dcs::{ClusterStore, StoreError};
use primacy_model::{Cluster, ConnUrl};
use primacy_net::{HeaderMap, HttpClient, Peer, Request as HttpRequest, RequestBody, header};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

use self::access::Caller;
use self::answer::{Answer, ErrorPage};
use self::made::ResponseCache;
use self::members::KnownAddresses;
use self::route::{Query, Route};
use self::settings::Settings;
use self::switchover::Action::{Failover, Switchover};
use crate::citus::CitusHandle;
use crate::journal::Journal;
use crate::logging::LogQueue;
use crate::notify::Courier;
use crate::problems::CheckRequest;
use crate::published::StatusSnapshot;
use crate::request::Request;
use crate::routers::Routers;
use crate::seal::pulse::SharedContact;
use crate::seal::silent_standbys::SharedStandbys;
use crate::upgrade::Upgrader;

pub(crate) use self::server::test_certificates;
pub use self::server::{ApiError, ApiServer};

/// Maximum time to queue a request. The HA loop drains its channel continuously, so a timeout means that the loop hangs.
const SEND_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum time to wait for a reply that needs no long operation.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// The state that all handlers share.
pub struct Api {
    published: watch::Receiver<Arc<StatusSnapshot>>,
    requests: mpsc::Sender<Request>,
    store: ClusterStore,
    limits: TimingLimits,
    log: LogQueue,
    journal: Arc<Journal>,
    contact: SharedContact,
    standbys: SharedStandbys,
    routers: Routers,
    /// The member belongs to a Citus cluster, whose transactions commit on several servers.
    is_distributed: bool,
    known_addresses: KnownAddresses,
    checks: Option<mpsc::Sender<CheckRequest>>,
    courier: Courier,
    configuration: Option<watch::Receiver<Arc<Effective>>>,
    server: Option<primacy_postgres::Server>,
    upgrader: Option<Arc<Upgrader>>,
    /// Set only in the coordinator group of a Citus cluster.
    citus: Option<CitusHandle>,
    /// Cached responses of `/patroni` and `/metrics`.
    status_cache: ResponseCache,
    metrics_cache: ResponseCache,
    /// The time of the observation for which a refresh was requested. It prevents duplicate refreshes.
    refreshed: Mutex<Option<Instant>>,
    reloadable: RwLock<Reloadable>,
}

/// The state that a reload replaces.
struct Reloadable {
    settings: Arc<Settings>,
    peers: HttpClient,
}

impl Api {
    /// Creates the API. `limits` are the store's timing limits, and `peers` is the authenticated client for other members.
    pub fn new(
        published: watch::Receiver<Arc<StatusSnapshot>>,
        requests: mpsc::Sender<Request>,
        store: ClusterStore,
        limits: TimingLimits,
        peers: HttpClient,
        log: LogQueue,
    ) -> Self {
        let reloadable = RwLock::new(Reloadable {
            settings: Arc::default(),
            peers,
        });
        Api {
            published,
            requests,
            store,
            limits,
            log,
            journal: Arc::default(),
            contact: SharedContact::default(),
            standbys: SharedStandbys::default(),
            routers: Routers::default(),
            is_distributed: false,
            known_addresses: KnownAddresses::default(),
            checks: None,
            courier: Courier::default(),
            configuration: None,
            server: None,
            upgrader: None,
            citus: None,
            status_cache: ResponseCache::default(),
            metrics_cache: ResponseCache::default(),
            refreshed: Mutex::default(),
            reloadable,
        }
    }

    /// Sets the task that maintains `pg_dist_node`.
    pub fn with_citus(mut self, citus: Option<CitusHandle>) -> Self {
        self.citus = citus;
        self
    }

    /// Sets the record that `GET /pulse` shows, and the one that it updates.
    pub(crate) fn with_pulses(mut self, contact: SharedContact, standbys: SharedStandbys) -> Self {
        self.contact = contact;
        self.standbys = standbys;
        self
    }

    /// Sets the record that `POST /routing` updates.
    pub(crate) fn with_routers(mut self, routers: Routers, is_distributed: bool) -> Self {
        self.is_distributed = is_distributed;
        self.routers = routers;
        self
    }

    /// Sets the task that runs the tests of `POST /check`.
    pub(crate) fn with_checks(mut self, checks: mpsc::Sender<CheckRequest>) -> Self {
        self.checks = Some(checks);
        self
    }

    /// Sets what delivers the message of `POST /test-notification`.
    pub(crate) fn with_courier(mut self, courier: Courier) -> Self {
        self.courier = courier;
        self
    }

    /// Sets the configuration for the tests of other members and of the server.
    pub(crate) fn with_configuration(
        mut self,
        configuration: watch::Receiver<Arc<Effective>>,
    ) -> Self {
        self.configuration = Some(configuration);
        self
    }

    /// Sets the server for requests that need no decision of the HA loop.
    pub(crate) fn with_server(mut self, server: primacy_postgres::Server) -> Self {
        self.server = Some(server);
        self
    }

    /// Sets what serves the routes below `/upgrade`.
    pub(crate) fn with_upgrader(mut self, upgrader: Arc<Upgrader>) -> Self {
        self.upgrader = Some(upgrader);
        self
    }

    /// Sets the journal that `GET /journal` serves.
    pub fn with_journal(mut self, journal: Arc<Journal>) -> Self {
        self.journal = journal;
        self
    }

    /// Answers one request.
    async fn answer(&self, request: HttpRequest<RequestBody>, peer: Peer) -> Answer {
        let started = Instant::now();
        let (head, body) = request.into_parts();
        let path = head.uri.path();
        let query = Query::parse(head.uri.query().unwrap_or_default());
        let method = head.method.as_str();
        let route = Route::find(method, path);
        let answer = match self.permit(route, &query, &head.headers, &peer).await {
            Ok(()) => self.handle(route, &head, &query, &peer, body).await,
            Err(refusal) => Err(refusal),
        };
        let mut answer = answer.unwrap_or_else(|other| other);
        if !route.is_protected() && !self.is_trusted(&head.headers, &peer) {
            answer = self.without_secrets(route, answer);
        }
        if route == Route::Routing && answer.code() == 200 {
            // Each router polls up to 20 times per second.
            return answer;
        }
        tracing::debug!(
            "{}",
            log_line(
                peer.address.ip(),
                &format!("{method} {} {:?}", head.uri, head.version),
                answer.code(),
                started.elapsed()
            )
        );
        answer
    }

    /// Calls the handler of the route. `Err` is also a response, so that handlers can return early with `?`.
    async fn handle(
        &self,
        route: Route,
        head: &hyper::http::request::Parts,
        query: &Query,
        peer: &Peer,
        body: RequestBody,
    ) -> Result<Answer, Answer> {
        let (method, path, headers) = (head.method.as_str(), head.uri.path(), &head.headers);
        let caller = peer.address.ip().to_canonical();
        let required = |body| body::required(headers, body);
        let optional = |body| body::optional(headers, body);
        self.refuse_during_upgrade(route)?;
        match route {
            Route::Health => Ok(self.health(path, query, method == "GET").await),
            Route::Liveness => Ok(Answer::Status(health::liveness(
                &self.published(),
                Instant::now(),
            ))),
            Route::Readiness => Ok(self.readiness(query).await),
            Route::Status => Ok(self.status(server::is_member(headers)).await),
            Route::Cluster => self.cluster().await,
            Route::History => self.history().await,
            Route::Config => self.config().await,
            Route::Metrics => Ok(self.metrics().await),
            Route::Failsafe => self.failsafe(),
            Route::Journal => self.journal(query),
            Route::Check => self.check(optional(body).await?, caller).await,
            Route::Checkpoint => self.checkpoint().await,
            Route::Lease => Ok(self.lease()),
            Route::Routers => Ok(self.routers()),
            Route::Routing => self.routing(required(body).await?, caller).await,
            Route::Sessions => Ok(self.sessions().await),
            Route::TestNotification => Ok(self.test_notification().await),
            Route::Kill => self.kill(required(body).await?).await,
            Route::Upgrade => self.start_upgrade(required(body).await?).await,
            Route::UpgradeCheck => self.check_upgrade(required(body).await?).await,
            Route::UpgradeFiles => self.upgrade_files(required(body).await?).await,
            Route::Description => Ok(Answer::new(200, answer::JSON, read::DESCRIPTION)),
            Route::PatchConfig => self.patch_config(required(body).await?).await,
            Route::PutConfig => self.put_config(required(body).await?).await,
            Route::Failover => self.switchover(Failover, required(body).await?).await,
            Route::Switchover => self.switchover(Switchover, required(body).await?).await,
            Route::Restart => self.restart(optional(body).await?).await,
            Route::Reinitialize => self.reinitialize(optional(body).await?).await,
            Route::Reload => self.reload().await,
            Route::WakeUp => self.wake_up().await,
            Route::PostFailsafe => self.post_failsafe(headers, body).await,
            Route::Pulse => Ok(Answer::json(200, self.contact.document(&self.published()))),
            Route::Seal => self.seal(required(body).await?).await,
            // Has no effect, as in Patroni outside its own tests.
            Route::Sigterm => Ok(Answer::text(202, "shutdown scheduled")),
            Route::Multi => self.citus(required(body).await?).await,
            Route::DeleteRestart => self.delete_restart().await,
            Route::DeleteSwitchover => self.delete_switchover().await,
            Route::Unsupported => Err(Answer::Page(ErrorPage::UnsupportedMethod(
                method.to_owned(),
            ))),
        }
    }

    /// Access control, before the body is read. Anyone may read `/pulse`, but only a permitted caller's request counts as a pulse.
    async fn permit(
        &self,
        route: Route,
        query: &Query,
        headers: &HeaderMap,
        peer: &Peer,
    ) -> Result<(), Answer> {
        let sender = query.get("from").filter(|_| route == Route::Pulse);
        if !route.is_protected() && sender.is_none() {
            return Ok(());
        }
        let (settings, published) = (self.settings(), self.published());
        if let Some(sender) = sender {
            if self.is_trusted(headers, peer) {
                self.standbys.record_pulse(sender, &published);
            }
            return Ok(());
        }
        let (access, address) = (&settings.access, peer.address.ip());
        let caller = caller(headers, peer, route == Route::Routing);
        let known = || self.known_addresses.get(&published);
        if !access.needs_members(address) {
            return access.check(caller, &[]);
        }
        if !matches!(route, Route::PostFailsafe | Route::Seal | Route::Routing) {
            return access.check(caller, &self.member_addresses().await);
        }
        if !access.admits(address, &known()) {
            self.known_addresses.refresh(&published).await;
        }
        access.check(caller, &known())
    }

    /// Returns whether the caller may make changes. It uses the last known addresses of the members, so that no read waits for DNS.
    fn is_trusted(&self, headers: &HeaderMap, peer: &Peer) -> bool {
        let access = &self.settings().access;
        let members = match access.needs_members(peer.address.ip()) {
            true => self.known_addresses.get(&self.published()),
            false => Vec::new(),
        };
        access.check(caller(headers, peer, false), &members).is_ok()
    }

    /// Resolves the API addresses of the members in the cluster view. A Citus coordinator includes all groups.
    async fn member_addresses(&self) -> Vec<IpAddr> {
        let published = self.published();
        let view = published.view(Instant::now());
        let members = view.map_or(&[][..], |view| &view.members);
        let own = members
            .iter()
            .filter_map(|member| member.data.api_url.clone());
        let others = self.citus.as_ref().map(CitusHandle::api_urls);
        let mut addresses = Vec::new();
        for url in own.chain(others.unwrap_or_default()) {
            if let Some(host) = host(&url) {
                addresses.extend(access::resolve(&host).await);
            }
        }
        addresses
    }

    fn published(&self) -> Arc<StatusSnapshot> {
        Arc::clone(&self.published.borrow())
    }

    fn settings(&self) -> Arc<Settings> {
        Arc::clone(&self.reloadable.read().settings)
    }

    fn peers(&self) -> HttpClient {
        self.reloadable.read().peers.clone()
    }

    fn change(&self, change: impl FnOnce(&mut Reloadable)) {
        change(&mut self.reloadable.write());
    }

    /// Returns the deadline for a store request that starts now.
    fn store_deadline(&self) -> Instant {
        Instant::now() + self.published().global.retry_timeout
    }

    /// Reads the cluster from the store. A failure drops the connection: patronictl then tries the next member or writes to the store
    /// itself, whereas any response would make it stop.
    async fn read_cluster(&self) -> Result<Cluster, Answer> {
        let read = self.read_store(self.store_deadline()).await;
        read.map_err(|error| Answer::Dropped(error.to_string()))
    }

    async fn read_store(&self, deadline: Instant) -> Result<Cluster, StoreError> {
        let cluster = self.store.read(deadline).await?;
        // `dcs_last_seen` needs one update per second at most. If the channel is full, the busy loop updates the value itself.
        if self.published().dcs_last_seen < Timestamp::now().as_second() {
            let _ = self.requests.try_send(Request::StoreRead);
        }
        Ok(cluster)
    }

    /// Returns the dynamic configuration of `cluster`, or the last known one if it has none.
    fn global_of(&self, cluster: &Cluster) -> GlobalConfig {
        let last = &self.published().global;
        match &cluster.config {
            Some(config) => last.followed_by(&config.value, self.limits).0,
            None => (**last).clone(),
        }
    }

    async fn send(&self, request: Request) -> Result<(), Answer> {
        self.requests
            .send_timeout(request, SEND_TIMEOUT)
            .await
            .map_err(|error| {
                Answer::Dropped(format!("the agent's loop takes no requests: {error}"))
            })
    }

    /// Sends the HA loop a request that needs no long operation, and waits for the reply.
    async fn ask<T>(
        &self,
        request: impl FnOnce(oneshot::Sender<T>) -> Request,
    ) -> Result<T, Answer> {
        let (reply, answer) = oneshot::channel();
        self.send(request(reply)).await?;
        match tokio::time::timeout(REPLY_TIMEOUT, answer).await {
            Ok(Ok(answer)) => Ok(answer),
            _ => Err(Answer::Dropped("the agent's loop gave no answer".into())),
        }
    }
}

fn caller<'a>(headers: &'a HeaderMap, peer: &Peer, is_routing: bool) -> Caller<'a> {
    Caller {
        address: peer.address.ip(),
        certificate: peer.client_certificate,
        is_routing,
        authorization: headers
            .get(header::AUTHORIZATION)
            .map(|value| value.as_bytes()),
    }
}

/// A request in the log, in Patroni's form.
fn log_line(client: IpAddr, request: &str, code: u16, latency: Duration) -> String {
    let (client, latency) = (client.to_canonical(), latency.as_secs_f64() * 1e3);
    format!("API thread: {client} - - \"{request}\" {code} - latency: {latency:.3} ms")
}

/// The host of `http[s]://host[:port]/path`.
fn host(url: &str) -> Option<String> {
    let (_, rest) = url.split_once("://")?;
    ConnUrl::parse(&format!("postgres://{rest}")).map(|url| url.host)
}
