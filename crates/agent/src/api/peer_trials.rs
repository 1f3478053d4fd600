//! Tests the connections that this member needs after a failover to any other one.
//!
//! A member's key outlives its server. A failed login therefore counts only if the member's agent reports the same running server
//! before and after it.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use primacy_config::problems::no_rewind;
use primacy_model::api::{CheckBody, StatusDocument, UpstreamResults, lenient};
use primacy_model::{Member, MemberName, PeerContact, Problem, ProblemKind, State};
use primacy_net::{Bytes, HeaderMap, HttpClient, Method};
use primacy_postgres::{LoginRole, Server};
use serde_json::json;
use tokio::time::Instant;

use crate::peers::route;
use crate::published::StatusSnapshot;
use crate::upstream::conninfo;

/// Maximum time for one request or login. A login is given up after three seconds.
const TEST_TIMEOUT: Duration = Duration::from_secs(4);

pub(super) struct PeerTrials<'a> {
    pub(super) status: &'a StatusSnapshot,
    pub(super) server: &'a Server,
    pub(super) client: HttpClient,
    pub(super) use_pg_rewind: bool,
    /// Omit the logins whose last success still counts.
    pub(super) is_routine: bool,
}

impl PeerTrials<'_> {
    pub(super) async fn run(&self) -> (BTreeMap<MemberName, PeerContact>, Vec<Problem>) {
        let cluster = self.status.view(Instant::now());
        let mut tests = Vec::new();
        for member in cluster.iter().flat_map(|it| &it.members) {
            if member.name != self.status.name && member.data.state == Some(State::Running) {
                tests.push(self.test(member));
            }
        }
        let (contacts, problems): (_, Vec<_>) = join_all(tests).await.into_iter().unzip();
        (contacts, problems.into_iter().flatten().collect())
    }

    async fn test(&self, member: &Member) -> ((MemberName, PeerContact), Option<Problem>) {
        let (contact, inputs) = self
            .contact(member)
            .await
            .unwrap_or_else(|error| (PeerContact::Unreached(error), None));
        let may_follow = !self.status.tags.nostream() && !member.data.tags.nofailover();
        let mut problem = None;
        if may_follow
            && !matches!(contact, PeerContact::Unreached(_))
            && let Some(started) = self.start_time(member).await
            && let Some(found) = self.login_problem(member, inputs).await
            && self.start_time(member).await == Some(started)
        {
            problem = Some(found);
        }
        ((member.name.clone(), contact), problem)
    }

    /// Sends a protected request that tests nothing, and so does not wait for the member's server. Patroni does not know it.
    /// Also returns the member's [`Server::login_inputs`].
    async fn contact(&self, member: &Member) -> Result<(PeerContact, Option<u64>), String> {
        let url = member
            .data
            .api_url
            .as_ref()
            .and_then(|it| route(it, "check"));
        let url = url.ok_or("it publishes no api_url")?;
        let upstreams = Vec::new();
        let body = Bytes::from(json!(CheckBody::Upstreams { upstreams }).to_string());
        let request = self
            .client
            .request(Method::POST, &url, HeaderMap::new(), body, deadline());
        let response = request.await.map_err(|error| error.to_string())?;
        let results: UpstreamResults = lenient(&response.json());
        let inputs = results.login_inputs.and_then(|it| it.parse().ok());
        Ok(match response.status.as_u16() {
            code @ (401 | 403) => (PeerContact::Refused(code), None),
            _ => (PeerContact::Accepted, inputs),
        })
    }

    /// Returns when the member's server started, or `None` unless the member reports that it runs.
    async fn start_time(&self, member: &Member) -> Option<String> {
        let response = self
            .client
            .get(member.data.api_url.as_ref()?, deadline())
            .await
            .ok()?;
        let status = StatusDocument::parse(&response.body)?;
        let is_member = (status.agent.name.as_ref()).is_none_or(|it| it == member.name.as_str());
        (is_member && status.is_running()).then(|| status.postmaster_start_time.unwrap_or_default())
    }

    async fn login_problem(&self, member: &Member, inputs: Option<u64>) -> Option<Problem> {
        let (name, other) = (&self.status.name, &member.name);
        let address = conninfo(&member.data.connection()?.into());
        let (server, inputs) = (self.server, inputs.filter(|_| self.is_routine));

        let follow = Box::pin(async { server.following_error(&address, deadline()).await });
        if let Some(error) = server
            .try_login(&address, LoginRole::Replication, inputs, follow)
            .await
        {
            let text = format!(
                "{name} could not follow {other}: {error}. Check postgresql.pg_hba of {other}, the password, and the firewall"
            );
            return Some(Problem::new(ProblemKind::CannotFollow, name, text).about(other));
        }
        if !self.use_pg_rewind {
            return None;
        }
        let role = LoginRole::Rewind;
        let rewind = Box::pin(async { server.login_error_at(&address, role, deadline()).await });
        let error = server.try_login(&address, role, inputs, rewind).await?;
        Some(no_rewind(name, &error))
    }
}

fn deadline() -> Instant {
    Instant::now() + TEST_TIMEOUT
}
