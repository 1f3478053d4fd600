//! The other operations: reload, reinitialise, failsafe.

use std::time::Duration;

use primacy_config::scalar::parse_bool;
use primacy_ha::{Answer as Reply, FailsafeAnswer};
use primacy_model::api::{CheckBody, TrialResults, lenient, replies};
use primacy_model::{Role, State};
use primacy_net::{HeaderMap, RequestBody};
use serde_json::{Map, Value, json};
use tokio::time::Instant;

use super::answer::{Answer, ErrorPage};
use super::{Api, body};
use crate::citus::news;
use crate::failsafe;
use crate::peers::route;
use crate::request::Request;
use crate::seal;

/// Maximum time to look for a program or a file. If the disk hangs, the request continues without the result.
const FILE_TIMEOUT: Duration = Duration::from_secs(2);

impl Api {
    /// `POST /citus` and `/mpp`: a notification from a worker group's leader. All members but the coordinator's leader ignore it.
    pub(super) async fn citus(&self, body: Map<String, Value>) -> Result<Answer, Answer> {
        if let Some(citus) = &self.citus
            && self.published().holds_lock(Instant::now())
        {
            let news = news(&body).map_err(|problem| Answer::text(400, problem))?;
            citus.hear(news).await;
        }
        Ok(Answer::text(200, "OK"))
    }

    pub(super) async fn reload(&self) -> Result<Answer, Answer> {
        self.send(Request::Reload).await?;
        Ok(Answer::text(202, "reload scheduled"))
    }

    pub(super) async fn wake_up(&self) -> Result<Answer, Answer> {
        self.send(Request::WakeUp).await?;
        Ok(Answer::text(200, "OK"))
    }

    /// `POST /reinitialize`. A field that is no boolean counts as false.
    pub(super) async fn reinitialize(&self, body: Map<String, Value>) -> Result<Answer, Answer> {
        let flag = |key: &str| body.get(key).and_then(parse_bool).unwrap_or(false);
        let (force, from_leader) = (flag("force"), flag("from_leader"));
        if let Some(server) = &self.server
            && let Some(error) = server
                .replica_program_error(Instant::now() + FILE_TIMEOUT)
                .await
            && !from_leader
        {
            return Err(Answer::text(503, error));
        }
        if let Some(obstacle) = self.clone_obstacle(from_leader).await {
            return Err(Answer::text(503, obstacle));
        }
        let request = |reply| Request::Reinitialize {
            force,
            from_leader,
            reply,
        };
        let refusal = match self.ask(request).await? {
            Reply::Done => return Ok(Answer::text(200, "reinitialize started")),
            Reply::Busy(action) => action + replies::IN_PROGRESS,
            Reply::Refused(reason) => reason,
            Reply::NotMet | Reply::TimedOut | Reply::Failed => "reinitialize failed".into(),
        };
        Err(Answer::text(503, refusal))
    }

    /// Returns why the leader cannot be cloned, if the clone has no other source. A leader that does not answer prevents nothing.
    async fn clone_obstacle(&self, from_leader: bool) -> Option<String> {
        let published = self.published();
        let cluster = published.view(Instant::now())?;
        let mut others = cluster
            .members
            .iter()
            .filter(|it| it.name != published.name);
        let needs_leader = from_leader
            || self.server.as_ref()?.clones_only_by_base_backup()
                && !others.any(|it| it.data.tags.clonefrom() && !cluster.is_led_by(&it.name));
        let leader = cluster.leader_member();
        let leader = leader.filter(|it| needs_leader && it.name != published.name)?;
        let url = route(leader.data.api_url.as_deref()?, "check")?;
        let body = json!(CheckBody::BaseBackup { base_backup: true }).to_string();
        let (peers, deadline) = (self.peers(), Instant::now() + FILE_TIMEOUT);
        let answer = peers.post(&url, body.into(), deadline).await.ok()?;
        lenient::<TrialResults>(&answer.json()).obstacle
    }

    /// Another synchronous standby asks this one to refuse the leader's WAL.
    pub(super) async fn seal(&self, body: Map<String, Value>) -> Result<Answer, Answer> {
        let request = seal::requests::read_request(&body)
            .ok_or_else(|| Answer::Dropped("leader or sync is missing".into()))?;
        match self.ask(|reply| Request::Seal { request, reply }).await? {
            Ok(report) => Ok(Answer::json(200, seal::requests::report_document(&report))),
            Err(reason) => Err(Answer::text(409, reason)),
        }
    }

    pub(super) async fn post_failsafe(
        &self,
        headers: &HeaderMap,
        body: RequestBody,
    ) -> Result<Answer, Answer> {
        let published = self.published();
        let body = body::required(headers, body).await;
        let is_bridging = body
            .as_ref()
            .ok()
            .and_then(failsafe::leader)
            .is_some_and(|leader| leader.is_bridging);
        if !published.global.failsafe_mode && !is_bridging {
            return Err(Answer::Page(ErrorPage::BadGateway));
        }
        let body = body?;
        let leads = || Answer::text(500, "Running as a leader");
        if published.state == State::Running && published.role == Role::Primary {
            return Err(leads());
        }
        let leader = failsafe::leader(&body)
            .ok_or_else(|| Answer::Dropped("name, conn_url or api_url is missing".into()))?;
        match self
            .ask(|reply| Request::Failsafe { leader, reply })
            .await?
        {
            FailsafeAnswer::Accepted(position) => {
                let accepted = Answer::text(200, failsafe::ACCEPTED);
                Ok(match position {
                    Some(position) => accepted.with_header(failsafe::LSN, position.0.to_string()),
                    None => accepted,
                })
            }
            FailsafeAnswer::Off => Err(Answer::Page(ErrorPage::BadGateway)),
            FailsafeAnswer::RunningAsLeader => Err(leads()),
            // The leader treats every body except `Accepted` as a refusal.
            FailsafeAnswer::OtherLeader(name) => Err(Answer::text(
                500,
                format!("Another leader is known: {name}"),
            )),
        }
    }
}
