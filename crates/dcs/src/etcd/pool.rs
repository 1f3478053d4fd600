//! Sends requests to an etcd cluster: selects the endpoint, retries where that is safe, and classifies failures.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use primacy_config::local::EtcdSection;
use primacy_net::HttpClient;
use serde_json::Value;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use super::EtcdConfig;
use super::endpoints::{Checked, Endpoints, Freshness, Header};
use super::members::{number, serving, urls_of};
use crate::budget::{Attempts, Backoff, LAST_RESULTS_TIMEOUT, share};
use crate::http::{Failure, Repeat};
use crate::store::Credentials;
use crate::{StoreError, StoreMember, StoreMemberState};

/// Maximum time to wait for one endpoint when all are checked.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);

/// Time after which another endpoint is asked as well. An endpoint on a lost host must not hold up a failover.
const NEXT_ENDPOINT_DELAY: Duration = Duration::from_millis(300);

/// One of etcd's APIs.
#[async_trait]
pub(crate) trait Api: Send + Sync + Sized + 'static {
    /// The store's name in messages.
    const KIND: &'static str;
    type Request: Send + Sync;
    type Answer: Send;

    fn new(http: HttpClient, credentials: Option<Credentials>) -> Self;

    /// Sends a request to one endpoint.
    async fn exchange(
        &self,
        endpoint: &str,
        request: &Self::Request,
        limit: Instant,
    ) -> Result<Self::Answer, Failure>;

    /// Returns which store an answer comes from.
    fn header(answer: &Self::Answer) -> Header;

    /// Returns a small linearizable read. Only a member that reaches the majority answers it, and not before it has caught
    /// up.
    fn probe(&self) -> Self::Request;

    /// Asks an endpoint which member is behind it, and which others there are. With `needs_leader`, only a member that knows a
    /// leader answers.
    async fn identify(
        &self,
        endpoint: &str,
        needs_leader: bool,
        limit: Instant,
    ) -> Result<Identity, Failure>;
}

/// What an endpoint reports about its cluster.
pub(crate) struct Identity {
    pub(crate) header: Header,
    /// The id of the member behind the endpoint.
    pub(crate) member: u64,
    /// As [`serving`] reads them.
    pub(crate) members: Value,
}

/// The endpoints of a cluster, and the API that is used there.
pub(crate) struct Pool<A> {
    pub(crate) api: A,
    pub(crate) endpoints: Endpoints,
    pub(crate) http: HttpClient,
}

impl<A: Api> Pool<A> {
    /// Tries the endpoints in turn until one responds or the deadline passes.
    pub(crate) async fn send(
        self: &Arc<Self>,
        request: &A::Request,
        repeat: Repeat,
        deadline: Instant,
    ) -> Result<A::Answer, StoreError> {
        let mut backoff = Backoff::new();
        let mut reason = String::from("the deadline has passed");
        let mut order = self.endpoints.in_order();
        if order.is_empty() {
            match self.discover(deadline).await {
                Ok(()) => order = self.endpoints.in_order(),
                Err(why) => reason = why,
            }
        }
        self.check_endpoints(false);
        let ask = |endpoint: String, limit: Instant| async move {
            let result = self.ask(&endpoint, request, repeat, limit).await;
            (endpoint, result)
        };
        let mut attempts = Attempts::new();
        loop {
            let mut found_other_store = false;
            let left = deadline.saturating_duration_since(Instant::now());
            let (count, each) = share(left, order.len());
            // Repeatable attempts overlap, so even the timeout of a short lease has room for several endpoints.
            let count = match repeat {
                Repeat::Freely => order.len(),
                Repeat::Never => count,
            };
            for endpoint in order.iter().take(count) {
                let now = Instant::now();
                if now >= deadline {
                    break;
                }
                let (until, limit) = match repeat {
                    Repeat::Freely => (now + each.min(NEXT_ENDPOINT_DELAY), deadline),
                    // This attempt cannot be retried after a timeout, so it gets more time.
                    Repeat::Never => (
                        deadline + LAST_RESULTS_TIMEOUT,
                        deadline.min(now + each.max(left / 2)),
                    ),
                };
                attempts.add(ask(endpoint.clone(), limit));
                while let Some((asked, result)) = attempts.next(until).await {
                    match self.settle(&asked, repeat, result) {
                        ControlFlow::Break(result) => return result,
                        ControlFlow::Continue(failure) => {
                            found_other_store |= matches!(failure, Failure::OtherStore(_));
                            reason = failure.reason();
                        }
                    }
                    if asked == *endpoint {
                        break;
                    }
                }
            }
            if found_other_store && self.adopt_other_store(deadline).await {
                order = self.endpoints.all();
                continue;
            }
            self.check_endpoints(true);
            let next_round = backoff.next_round(deadline);
            // Every attempt ends at the deadline by itself.
            let until = next_round.unwrap_or(deadline + LAST_RESULTS_TIMEOUT);
            while let Some((asked, result)) = attempts.next(until).await {
                match self.settle(&asked, repeat, result) {
                    ControlFlow::Break(result) => return result,
                    ControlFlow::Continue(failure) => reason = failure.reason(),
                }
            }
            if next_round.is_none() {
                return Err(StoreError::unavailable(A::KIND, reason));
            }
            sleep_until(until).await;
            order = self.endpoints.all();
        }
    }

    /// Returns the result of the call, if that is known now, or why another attempt is needed.
    fn settle(
        self: &Arc<Self>,
        endpoint: &str,
        repeat: Repeat,
        result: Result<A::Answer, Failure>,
    ) -> ControlFlow<Result<A::Answer, StoreError>, Failure> {
        let fail = |error| ControlFlow::Break(Err(error));
        let failure = match result {
            Ok(answer) => {
                self.endpoints.prefer(endpoint);
                return ControlFlow::Break(Ok(answer));
            }
            Err(Failure::Refused(reason) | Failure::NotPermitted(reason)) => {
                return fail(StoreError::refused(A::KIND, reason));
            }
            Err(Failure::LeaseExpired(reason)) => {
                return fail(StoreError::lease_expired(A::KIND, reason));
            }
            // Retry authentication failures too: any change of a user or role invalidates all JWT tokens, even a new one.
            Err(failure) => failure,
        };
        self.failed(endpoint);
        match failure {
            Failure::MaybeDone(reason) | Failure::OtherStore(reason) if repeat == Repeat::Never => {
                fail(StoreError::unknown(A::KIND, reason))
            }
            failure => {
                tracing::debug!(%endpoint, reason = ?failure, "etcd did not answer");
                ControlFlow::Continue(failure)
            }
        }
    }

    /// Sends a request to one endpoint. Does not accept answers from another store than before.
    pub(crate) async fn ask(
        &self,
        endpoint: &str,
        request: &A::Request,
        repeat: Repeat,
        limit: Instant,
    ) -> Result<A::Answer, Failure> {
        let answer = self.api.exchange(endpoint, request, limit).await?;
        match self.endpoints.check_freshness(A::header(&answer)) {
            Freshness::Fresh => Ok(answer),
            // The newer term may come from a concurrent request answered after an election. This write was still applied.
            Freshness::OlderTerm if repeat == Repeat::Never => {
                self.endpoints.avoid(endpoint);
                Ok(answer)
            }
            Freshness::OlderTerm => Err(Failure::OtherStore(format!(
                "{endpoint} has missed an election, or was restored from a snapshot"
            ))),
            Freshness::OtherCluster => Err(Failure::OtherStore(format!(
                "{endpoint} belongs to another etcd cluster than before"
            ))),
        }
    }

    /// Turns away from an endpoint that has failed, and asks the others for the members while they are still there.
    pub(crate) fn failed(self: &Arc<Self>, endpoint: &str) {
        self.endpoints.failed(endpoint);
        self.check_endpoints(false);
    }

    /// Checks the servers of a reloaded configuration with the next request.
    pub(crate) fn suggest(&self, section: &EtcdSection) {
        self.endpoints.suggest(EtcdConfig::from(section).endpoints);
    }

    /// Checks in the background which endpoints respond, which members there are, and which releases they run, if it is
    /// time for that.
    fn check_endpoints(self: &Arc<Self>, is_unreachable: bool) {
        if !self.endpoints.claim_check(is_unreachable) {
            return;
        }
        let pool = Arc::clone(self);
        tokio::spawn(async move {
            if is_unreachable {
                // The endpoints may have moved.
                let _ = pool.discover(Instant::now() + CHECK_TIMEOUT).await;
            }
            let limit = || Instant::now() + CHECK_TIMEOUT;
            let mut checked = pool.check(pool.endpoints.to_check(), true, limit()).await;
            let mut members = checked.iter().filter_map(|it| it.members.clone());
            let members = members.next().unwrap_or_default();
            let advertised = pool.endpoints.worth_checking(&members);
            checked.extend(pool.check(advertised, true, limit()).await);
            pool.endpoints.checked(&members, checked);
        });
    }

    /// Returns the members of the cluster that serve clients. `leader` finds the id of the member that leads.
    pub(crate) async fn members(
        self: &Arc<Self>,
        leader: impl Future<Output = Option<u64>>,
        deadline: Instant,
    ) -> Result<Vec<StoreMember>, StoreError> {
        let limit = || deadline.min(Instant::now() + CHECK_TIMEOUT);
        let list = |checked: &[Checked]| checked.iter().find_map(|it| it.members.clone());
        let mut checked = self.check(self.endpoints.to_check(), true, limit()).await;
        let has_leader = list(&checked).is_some();
        if !has_leader {
            checked = self.check(self.endpoints.to_check(), false, limit()).await;
        }
        let listed = list(&checked)
            .ok_or_else(|| StoreError::unavailable(A::KIND, "no endpoint responds"))?;
        let advertised = self.endpoints.worth_checking(&listed);
        checked.extend(self.check(advertised, has_leader, limit()).await);
        let leader = if has_leader { leader.await } else { Some(0) };
        let member = |member: &Value| {
            let id = number(&member["ID"]);
            let responds = checked.iter().any(|it| it.member == id);
            StoreMember {
                site: None,
                address: urls_of(member).next().unwrap_or_default(),
                state: match responds {
                    false => StoreMemberState::Silent,
                    true if leader.is_none() => StoreMemberState::Responds,
                    true if Some(id) == leader => StoreMemberState::Leader,
                    true => StoreMemberState::Follower,
                },
            }
        };
        Ok(serving(&listed).map(member).collect())
    }

    /// Checks these endpoints at the same time. Returns those that respond, the fastest first.
    async fn check(
        self: &Arc<Self>,
        endpoints: Vec<String>,
        needs_leader: bool,
        limit: Instant,
    ) -> Vec<Checked> {
        let mut checks = JoinSet::new();
        for endpoint in endpoints {
            let pool = Arc::clone(self);
            checks.spawn(async move {
                let versions = versions(&pool.http, &endpoint, limit).await.ok()?;
                let identity = pool.api.identify(&endpoint, needs_leader, limit).await.ok();
                let identity = identity
                    .filter(|it| pool.endpoints.check_freshness(it.header) == Freshness::Fresh);
                Some(Checked {
                    release: versions["etcdserver"].as_str().map(str::to_owned),
                    member: identity.as_ref().map_or(0, |it| it.member),
                    members: identity.map(|it| it.members),
                    endpoint,
                })
            });
        }
        let mut responsive = Vec::new();
        while let Some(check) = checks.join_next().await {
            responsive.extend(check.ok().flatten());
        }
        responsive
    }

    /// Accepts another store, if no endpoint is left that belongs to the known one: etcd was restored from a snapshot,
    /// created again, or moved. Returns whether it did.
    async fn adopt_other_store(self: &Arc<Self>, deadline: Instant) -> bool {
        let now = Instant::now();
        // Leave half of the time for the request itself.
        let limit = now + CHECK_TIMEOUT.min(deadline.saturating_duration_since(now) / 2);
        let mut checks = JoinSet::new();
        for endpoint in self.endpoints.all() {
            let pool = Arc::clone(self);
            checks.spawn(async move {
                // A member that was deposed answers other requests, but not this one.
                let probe = pool.api.probe();
                let answer = pool.api.exchange(&endpoint, &probe, limit).await.ok()?;
                Some((endpoint, A::header(&answer)))
            });
        }
        let mut others = Vec::new();
        while let Some(check) = checks.join_next().await {
            let Some((endpoint, header)) = check.ok().flatten() else {
                continue;
            };
            if self.endpoints.check_freshness(header) == Freshness::Fresh {
                return false;
            }
            others.push((endpoint, header));
        }
        self.endpoints.adopt_store(&others)
    }

    /// Discovers the endpoints, if discovery is configured. Fails with the reason if there are none.
    async fn discover(&self, deadline: Instant) -> Result<(), String> {
        let Some(discovery) = &self.endpoints.discovery else {
            return Ok(());
        };
        let (found, why) = match discovery.endpoints(&self.http, deadline).await {
            Ok(found) => (found, String::new()),
            Err(why) => (Vec::new(), why),
        };
        match self.endpoints.discovered(found) {
            true => Ok(()),
            false => Err(why),
        }
    }
}

/// Requests the etcd versions of a member and its cluster.
pub(crate) async fn versions(
    http: &HttpClient,
    endpoint: &str,
    limit: Instant,
) -> Result<Value, Failure> {
    let answer = http.get(&format!("{endpoint}/version"), limit).await;
    let answer = answer.map_err(|error| Failure::NotDone(error.to_string()))?;
    Ok(answer.json())
}
