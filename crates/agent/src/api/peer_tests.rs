//! Tests the connections that this member needs after a failover to any other one.
//!
//! A member's key outlives its server. A failed login therefore counts only if the member's agent reports the same running server
//! before and after it.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use primacy_config::problems::no_rewind;
use primacy_model::{Member, MemberName, PeerContact, Problem, ProblemKind, State};
use primacy_net::{Bytes, HeaderMap, HttpClient, Method};
use primacy_postgres::{LoginRole, Server};
use serde_json::Value;
use tokio::time::Instant;

use crate::peers::{ASK_TIMEOUT, route};
use crate::published::StatusSnapshot;
use crate::upstream::conninfo;

/// Maximum time for one login, which is given up after three seconds.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(4);

pub(super) struct PeerTests<'a> {
    pub(super) status: &'a StatusSnapshot,
    pub(super) server: &'a Server,
    pub(super) client: HttpClient,
    pub(super) use_pg_rewind: bool,
}

impl PeerTests<'_> {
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
        let name = member.name.clone();
        let started = match self.start_time(member).await {
            Ok(started) => started,
            Err(error) => return ((name, PeerContact::Unreached(error)), None),
        };
        let may_follow = !self.status.tags.nostream() && !member.data.tags.nofailover();
        let mut problem = None;
        if started.is_some() && may_follow {
            problem = self.login_problem(member).await;
        }
        if problem.is_some() && self.start_time(member).await != Ok(started) {
            problem = None;
        }
        let contact = self.refusal(member).await;
        (
            (
                name,
                contact.map_or(PeerContact::Accepted, PeerContact::Refused),
            ),
            problem,
        )
    }

    /// Returns when the member's server started, or `None` if it does not run.
    async fn start_time(&self, member: &Member) -> Result<Option<String>, String> {
        let url = member
            .data
            .api_url
            .as_ref()
            .ok_or("it publishes no api_url")?;
        let response = self.client.get(url, Instant::now() + ASK_TIMEOUT).await;
        let body = response.map_err(|error| error.to_string())?.body;
        let status: Value = serde_json::from_slice(&body).unwrap_or_default();
        match status["patroni"]["name"].as_str() {
            Some(other) if other != member.name.as_str() => {
                Err(format!("{other} responds at {url}"))
            }
            _ if status["state"] != "running" => Ok(None),
            _ => Ok(status["postmaster_start_time"].as_str().map(str::to_owned)),
        }
    }

    /// Returns the status code with which the member refuses a protected request. This one tests nothing, and Patroni does not know it.
    async fn refusal(&self, member: &Member) -> Option<u16> {
        let url = route(member.data.api_url.as_ref()?, "check")?;
        let body = Bytes::from_static(br#"{"upstreams": []}"#);
        let deadline = Instant::now() + ASK_TIMEOUT;
        let request = self
            .client
            .request(Method::POST, &url, HeaderMap::new(), body, deadline);
        Some(request.await.ok()?.status.as_u16()).filter(|code| matches!(code, 401 | 403))
    }

    async fn login_problem(&self, member: &Member) -> Option<Problem> {
        let (name, other) = (&self.status.name, &member.name);
        let address = conninfo(&member.data.connection()?.into());
        let login = |role| {
            self.server
                .login_error_at(&address, role, Instant::now() + LOGIN_TIMEOUT)
        };
        if let Some(error) = login(LoginRole::Replication).await {
            let text = format!(
                "{name} could not follow {other}: {error}. Check postgresql.pg_hba of {other}, the password, and the firewall"
            );
            return Some(Problem::new(ProblemKind::CannotFollow, name, text));
        }
        let error = self
            .use_pg_rewind
            .then(|| login(LoginRole::Rewind))?
            .await?;
        Some(no_rewind(name, &error))
    }
}
