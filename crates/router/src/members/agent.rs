//! Talks to the agents: a long poll of `/routing`, or the health checks of an agent that lacks this route.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::RwLock;
use primacy_config::local::Ctl;
use primacy_config::{HostPort, Secret};
use primacy_model::api::StatusDocument;
use primacy_model::routing::{
    DrainPhase, LONG_TRANSACTION_AGE, Port, RoutedMember, RoutingRequest, RoutingResponse, VERSION,
};
use primacy_net::{
    ClientOptions, HeaderMap, HeaderValue, HttpClient, HttpError, Method, StatusCode,
    TlsClientOptions, Verify, header,
};
use serde_json::Value;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::{POLL_INTERVAL, URGENT_POLL_INTERVAL, pause};
use crate::Router;
use crate::routes::{Order, Server, State};
use crate::session::Sweeps;

/// Maximum time for a response. An agent holds a long poll for 1 s.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// Time between two attempts to reach the agent of a running server. A restarted agent drains only the routers that have returned.
const RECONNECT_INTERVAL: Duration = Duration::from_millis(100);

/// Time between two counts of the busy sessions during a hold. It adds to the pause of the other sessions.
const BUSY_INTERVAL: Duration = Duration::from_millis(2);

/// Maximum time without a request to the agent while sessions are busy. The agent forgets a router after 0.5 s.
const BUSY_REPORT_INTERVAL: Duration = Duration::from_millis(40);

/// Time between two requests for the members to an agent without `/routing`. Patroni reads the store for each. The router then also
/// tries `/routing` again.
const CLUSTER_INTERVAL: Duration = Duration::from_secs(10);

/// Time between two tests of `router.members`, which matters only at the next start.
const SEED_INTERVAL: Duration = Duration::from_secs(60);

pub(crate) struct Agents {
    router: Arc<Router>,
    client: RwLock<HttpClient>,
    id: String,
}

/// What the router remembers between two requests to one agent.
#[derive(Default)]
struct Dialog {
    last: Option<RoutingResponse>,
    /// If the agent lacks `/routing`: the times of the last requests for `/cluster` and `/replica`.
    polled: Option<(Instant, Instant)>,
    /// The last request has failed on the network. Other errors last, so they are repeated less often.
    is_unreachable: bool,
}

impl Agents {
    pub(crate) fn new(router: Arc<Router>) -> Self {
        let client = RwLock::new(client(&router.config.ctl));
        Agents {
            router,
            client,
            id: format!("{:016x}", rand::random::<u64>()),
        }
    }

    pub(crate) fn reload(&self, ctl: &Ctl) {
        *self.client.write() = client(ctl);
    }

    /// Reports the stop of this router, so that no agent misses it. The caller limits the wait.
    pub(crate) async fn take_leave(&self) {
        let urls: Vec<_> = self.router.routes.read(|state| {
            state
                .directory
                .members
                .values()
                .filter_map(|it| it.api_url.clone())
                .collect()
        });
        let report =
            async |url: &String| self.ask(url, &self.request(), &mut Dialog::default()).await;
        futures_util::future::join_all(urls.iter().map(report)).await;
    }

    /// Tests regularly whether an address of `router.members` still leads to the cluster. It never returns.
    pub(super) async fn watch_seeds(&self) {
        let routes = &self.router.routes;
        loop {
            routes
                .wait_until(|state| state.directory.reaches_an_agent())
                .await;
            let (client, scope) = (
                self.client.read().clone(),
                routes.read(|state| state.directory.scope.clone()),
            );
            let (client, scope) = (&client, scope.as_deref());
            let ask = |url: String| async move {
                let answer = client
                    .get(&format!("{url}/patroni"), Instant::now() + REQUEST_TIMEOUT)
                    .await;
                let is_seed = answer.is_ok_and(|it| {
                    StatusDocument::from_json(&it.json()).agent.scope.as_deref() == scope
                });
                is_seed.then_some(()).ok_or(())
            };
            let attempts =
                primacy_net::Staggered::new(self.router.config.members.iter().cloned().map(ask));
            let has_seed = attempts.first_success().await.is_ok();
            routes.update(|state, _| state.directory.setup.names_no_member = !has_seed);
            sleep(SEED_INTERVAL).await;
        }
    }

    /// Returns whether a CA of `primacy init` verifies the agents.
    pub(super) async fn have_own_authority(&self) -> bool {
        let client = self.client.read().clone();
        let subject = client.authority(Instant::now() + POLL_INTERVAL).await;
        subject.is_some_and(|it| it.starts_with(&format!("CN={}", primacy_net::Authority::PREFIX)))
    }

    /// Asks an address of `router.members` for the members, whenever the router reaches none. The address may be a load balancer's.
    /// A remembered address counts only while it belongs to the remembered `scope`.
    pub(super) async fn discover(&self, url: &str, scope: Option<String>) {
        let routes = &self.router.routes;
        loop {
            routes
                .wait_until(|state| !state.directory.reaches_an_agent())
                .await;
            let response = self.ask(url, &self.request(), &mut Dialog::default()).await;
            routes.update(|state, now| {
                let result = response.and_then(|response| {
                    if scope.as_ref().is_some_and(|scope| *scope != response.scope) {
                        return Err(format!(
                            "it now belongs to the cluster {:?}",
                            response.scope
                        ));
                    }
                    state.directory.learn(&response, now)?;
                    match response.members.is_empty() {
                        true => {
                            Err("it lists no members, so it may not reach the store".to_owned())
                        }
                        false => Ok(()),
                    }
                });
                let link = state.directory.seeds.entry(url.to_owned()).or_default();
                link.record(format_args!("the agent at {url}"), result.err());
            });
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Follows the reports of a member's agent until the member has left the cluster.
    pub(super) async fn follow(&self, name: &str) {
        let routes = &self.router.routes;
        let mut dialog = Dialog::default();
        let mut sweeps = None;
        let (mut surveyed, mut survey) = (None, JoinSet::new());
        loop {
            let server = routes.read(|state| state.servers.get(name).cloned());
            sweeps = server.and_then(|it| Sweeps::follow(sweeps, &self.router, it));
            let is_releasing = match &mut sweeps {
                Some(sweeps) => timeout(BUSY_REPORT_INTERVAL, sweeps.swept()).await.is_err(),
                None => false,
            };
            let listing = dialog.last.as_ref().and_then(|it| it.listing);
            if std::mem::replace(&mut surveyed, listing) != listing && listing.is_some() {
                let router = self.router.clone();
                survey = JoinSet::new();
                survey.spawn(async move { router.sessions.survey().await });
            }
            // The agent forgets a router that sends no request, so only the list waits for the survey.
            let is_surveying = (timeout(BUSY_REPORT_INTERVAL, survey.join_next()).await).is_err();
            let mut request = self.next_request(name, dialog.last.as_ref()).await;
            if is_surveying {
                request.seen = None;
            } else {
                request.list = listing.map(|number| (number, self.router.sessions.list(routes)));
            }
            if is_releasing {
                request.oldest_ms = request
                    .oldest_ms
                    .max(LONG_TRANSACTION_AGE.as_millis() as u64);
            }
            let url = routes.read(|state| state.directory.members.get(name)?.api_url.clone());
            let sent = Instant::now();
            let response = match url {
                Some(url) => self.ask(&url, &request, &mut dialog).await,
                None => Err("it has published no api_url".to_owned()),
            };
            dialog.last =
                routes.update(|state, now| record(state, name, response, sent.into_std(), now));
            if dialog.last.is_none() {
                dialog.polled = None;
                if routes.update(|state, _| forget_if_left(state, name)) {
                    tracing::info!("{name} has left the cluster");
                    return;
                }
            }
            if dialog.last.is_none() {
                let is_awaited =
                    |state: &State| state.is_holding() || state.servers.contains_key(name);
                let is_unreachable = std::mem::take(&mut dialog.is_unreachable);
                pause(routes, RECONNECT_INTERVAL, POLL_INTERVAL, |state| {
                    is_unreachable && is_awaited(state)
                })
                .await;
            } else if dialog.polled.is_some() {
                pause(
                    routes,
                    URGENT_POLL_INTERVAL,
                    POLL_INTERVAL,
                    State::is_holding,
                )
                .await;
            } else if request.seen.is_some()
                && request.seen == dialog.last.as_ref().map(|it| it.seq)
            {
                // An agent that is stopping may not hold the request.
                tokio::time::sleep_until(sent + BUSY_REPORT_INTERVAL).await;
            }
        }
    }

    fn request(&self) -> RoutingRequest {
        let outage = self.router.routes.outage.lock().clone();
        let mut setup = self
            .router
            .routes
            .read(|state| state.directory.setup.clone());
        setup.blocked_rules = self.router.routes.blocked_rules();
        let certificate = self.router.certificate.lock().clone();
        setup.certificate = certificate.map(|it| (it.subject, it.start, it.end));
        RoutingRequest {
            v: VERSION,
            lacks_primary: outage.lacks_primary,
            outage: outage.stopped,
            writes: outage.writes,
            stopping: self.router.routes.is_stopping(),
            router: self.id.clone(),
            address: self.router.routes.address().to_string(),
            sessions: self.router.sessions.summary(&self.router.routes),
            setup,
            ..RoutingRequest::default()
        }
    }

    /// Describes the sessions on a member. During a hold, it first waits briefly for the busy ones.
    async fn next_request(&self, name: &str, last: Option<&RoutingResponse>) -> RoutingRequest {
        let Router {
            routes, sessions, ..
        } = &*self.router;
        let notice = last.and_then(|last| last.drain);
        let round = notice
            .filter(|it| it.phase != DrainPhase::Wait)
            .map(|it| it.round);
        let end = Instant::now() + BUSY_REPORT_INTERVAL;
        let (server, activity, is_drained) = loop {
            let server = routes.read(|state| state.servers.get(name).cloned());
            let activity = server
                .as_ref()
                .map(|server| sessions.activity(server, round));
            let activity = activity.unwrap_or_default();
            // If the hold has ended by itself, a session can become busy at any time.
            let is_held = |order| matches!(order, Order::Drain { .. } | Order::Close);
            let is_drained = activity.busy == 0
                && server
                    .as_ref()
                    .is_none_or(|it| is_held(it.order(Port::Primary)) && has_read_commits(it));
            if round.is_none() || is_drained || Instant::now() >= end {
                break (server, activity, is_drained);
            }
            if let Some(server) = server.filter(|_| notice.is_some_and(|it| it.passes)) {
                sessions.pass_one(&server);
            }
            sleep(BUSY_INTERVAL).await;
        };
        let error = routes.read(|state| {
            let member = state.directory.members.get(name)?;
            member.refusal.clone().or(member.postgresql.error.clone())
        });
        // Without a control connection, there is no trial, and `error` has the reason.
        let trial = last.and_then(|last| last.trial);
        let tried = match server.as_ref().filter(|it| it.control().is_some()) {
            Some(server) => server.trials.answer(trial),
            None => trial.unwrap_or(0),
        };
        RoutingRequest {
            // A long poll would delay the report that the last session has stopped.
            seen: last
                .map(|it| it.seq)
                .filter(|_| round.is_none() || is_drained),
            oldest_ms: u64::try_from(activity.oldest.as_millis()).unwrap_or(u64::MAX),
            drained: round.filter(|_| is_drained),
            busy: activity.busy as u64,
            holding: round
                .zip(activity.youngest)
                .map(|(round, age)| (round, age.as_millis() as u64)),
            tried: Some(tried),
            refused_login: server.as_ref().and_then(|it| it.admission.refused_login()),
            problem: error.or_else(|| {
                let server = server?;
                (server.admission.problem()).or_else(|| server.trials.problem())
            }),
            ..self.request()
        }
    }

    async fn ask(
        &self,
        url: &str,
        request: &RoutingRequest,
        dialog: &mut Dialog,
    ) -> Result<RoutingResponse, String> {
        if dialog
            .polled
            .is_some_and(|(cluster, _)| cluster.elapsed() < CLUSTER_INTERVAL)
        {
            return self.poll(url, dialog).await;
        }
        let body = serde_json::to_vec(request).map_err(|error| error.to_string())?;
        let json = HeaderValue::from_static("application/json");
        let headers = HeaderMap::from_iter([(header::CONTENT_TYPE, json)]);
        let (route, deadline) = (format!("{url}/routing"), Instant::now() + REQUEST_TIMEOUT);
        let client = self.client.read().clone();
        let answer = client.request(Method::POST, &route, headers, body.into(), deadline);
        dialog.polled = None;
        let answer = answer.await;
        dialog.is_unreachable = matches!(
            answer,
            Err(HttpError::Connect { .. } | HttpError::NoAnswer { .. })
        );
        let answer = answer.map_err(|error| match error {
            HttpError::NoAnswer { .. } if url.starts_with("http:") => {
                format!("{error} (if the agent uses HTTPS, set ctl.cacert in the router's file)")
            }
            _ => error.to_string(),
        })?;
        match answer.status {
            StatusCode::OK => serde_json::from_slice::<RoutingResponse>(&answer.body)
                .ok()
                .filter(|response| response.v > 0)
                .ok_or_else(|| format!("the response of {route} is not that of an agent")),
            StatusCode::NOT_FOUND
            | StatusCode::METHOD_NOT_ALLOWED
            | StatusCode::NOT_IMPLEMENTED => self.poll(url, dialog).await,
            status @ (StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) => Err(format!(
                "{route} responds with {status}: check restapi.authentication and ctl in the router's file, and the member's \
                 restapi.allowlist"
            )),
            status => Err(format!("{route} responds with {status}")),
        }
    }

    /// Builds a report from the routes that Patroni has.
    async fn poll(&self, url: &str, dialog: &mut Dialog) -> Result<RoutingResponse, String> {
        let get = |path: &'static str| async move {
            let (route, deadline) = (format!("{url}{path}"), Instant::now() + REQUEST_TIMEOUT);
            let client = self.client.read().clone();
            let answer = client.get(&route, deadline).await;
            answer.map_err(|error| error.to_string())
        };
        let now = Instant::now();
        let mut members = Vec::new();
        // This request fails while the store is down, and the health checks still count.
        if dialog.polled.is_none()
            && let Ok(cluster) = get("/cluster").await
        {
            let cluster = cluster.json();
            members.extend(
                cluster["members"]
                    .as_array()
                    .into_iter()
                    .flatten()
                    .filter_map(listed_member),
            );
        }
        let readable = match (&dialog.last, dialog.polled) {
            (Some(last), Some((_, replica))) if replica.elapsed() < POLL_INTERVAL => last.readable,
            _ => {
                dialog.polled = Some((dialog.polled.map_or(now, |(cluster, _)| cluster), now));
                get("/replica").await?.status == StatusCode::OK
            }
        };
        let leader = get("/leader").await?;
        let status = StatusDocument::from_json(&leader.json());
        let standby_cluster = status.has_role(primacy_model::Role::StandbyLeader);
        let scope = (status.agent.scope)
            .ok_or_else(|| format!("the response of {url}/leader is not that of an agent"))?;
        Ok(RoutingResponse {
            scope,
            name: status.agent.name.unwrap_or_default(),
            leader: leader.status == StatusCode::OK,
            standby_cluster,
            readable,
            hba_ok: true,
            members,
            ..RoutingResponse::default()
        })
    }
}

/// Returns whether a reading of the WAL position has followed the last commit on a server, and asks for one otherwise. Without it, the
/// sessions could not prove that an asynchronous standby has their commits.
fn has_read_commits(server: &Server) -> bool {
    let is_done = server.commits.are_read() || server.control().is_none();
    if !is_done {
        server.commits.hurry.notify_one();
    }
    is_done
}

/// Uses the credentials and the certificate checks that agents use among themselves.
fn client(ctl: &Ctl) -> HttpClient {
    let verify = match !ctl.insecure && (ctl.certfile.is_some() || ctl.cacert.is_some()) {
        true => Verify::Chain,
        false => Verify::None,
    };
    let tls = TlsClientOptions::of_files(
        ctl.cacert.as_ref(),
        ctl.certfile.as_ref(),
        ctl.keyfile.as_ref(),
        verify,
    );
    let mut options = ClientOptions {
        tls: tls.with_passphrase(ctl.keyfile_password.as_ref().map(Secret::expose)),
        ..ClientOptions::default()
    };
    if let Some(user) = &ctl.authentication {
        options = options.with_basic_auth(&user.username, user.password.expose());
    }
    HttpClient::new(options)
}

/// Reads a member of the response of `/cluster`.
fn listed_member(member: &Value) -> Option<RoutedMember> {
    let conn_url = || {
        let host = member["host"].as_str()?.to_owned();
        let port = member["port"].as_u64().unwrap_or(5432).try_into().ok()?;
        Some(format!("postgres://{}", HostPort { host, port }))
    };
    Some(RoutedMember {
        name: member["name"].as_str()?.to_owned(),
        api_url: member["api_url"].as_str().map(str::to_owned),
        conn_url: conn_url(),
    })
}

/// Applies the result of a request to the member `name`. Returns the response if it counts.
fn record(
    state: &mut State,
    name: &str,
    response: Result<RoutingResponse, String>,
    sent: std::time::Instant,
    now: std::time::Instant,
) -> Option<RoutingResponse> {
    let mut refusal = None;
    let response = response.and_then(|mut response| {
        // Old versions of Patroni do not report their name.
        if response.name.is_empty() {
            name.clone_into(&mut response.name);
        }
        let learned = state.directory.learn(&response, now);
        learned.inspect_err(|reason| refusal = Some(reason.clone()))?;
        // This is no refusal: the other member would report it as its own problem, as after a rename.
        match response.name == name {
            true => Ok(response),
            false => Err(format!(
                "the member {:?} responds at its address",
                response.name
            )),
        }
    });
    match &response {
        Ok(response) => state.topology.report(response, sent, now),
        Err(_) => state.topology.miss_report(name),
    }
    let member = state.directory.members.get_mut(name)?;
    member.refusal = refusal;
    member.agent.record(
        format_args!("the agent of {name}"),
        response.as_ref().err().cloned(),
    );
    response.ok()
}

/// Forgets a member that no agent lists, unless its server still runs.
fn forget_if_left(state: &mut State, name: &str) -> bool {
    let has_left = state.directory.has_left(name) && !state.servers.contains_key(name);
    if has_left {
        state.directory.members.remove(name);
        state.topology.forget(name);
    }
    has_left
}
