//! `POST /routing`, the long poll of routers; `GET /routing`, which lists them; and `POST /sessions`.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use primacy_config::SynchronousMode;
use primacy_model::routing::{DrainPhase, RoutedMember, RoutingRequest, RoutingResponse, VERSION};
use serde_json::{Map, Value, json};
use tokio::time::{Instant, sleep_until};

use super::answer::{Answer, ErrorPage};
use super::route::Query;
use super::status::Status;
use super::{Api, health};
use crate::routers::{MAX_POLLS, Notices, PRIMARY_MAX_AGE};

/// Maximum time for which a request waits for a change. Each response extends the leader's claim.
const POLL_TIMEOUT: Duration = Duration::from_secs(1);
/// The same during a drain or a trial, which need the reports in the requests, and during a doubt, whose end publishes no snapshot.
const SHORT_POLL_TIMEOUT: Duration = Duration::from_millis(50);

impl Api {
    pub(super) fn routers(&self) -> Answer {
        let status = self.published();
        let problems = self
            .routers
            .problems(&status, status.diagnosis.survey.as_ref());
        Answer::json(
            200,
            json!({"routers": self.routers.statuses(), "problems": problems, "writes": self.routers.writes()}),
        )
    }

    pub(super) async fn sessions(&self) -> Answer {
        Answer::json(200, json!({"routers": self.routers.sessions().await}))
    }

    pub(super) async fn routing(
        &self,
        body: Map<String, Value>,
        caller: std::net::IpAddr,
    ) -> Result<Answer, Answer> {
        let arrived = Instant::now();
        let request = serde_json::from_value::<RoutingRequest>(body.into()).ok();
        let request = request
            .filter(|it| !it.router.is_empty())
            .ok_or(Answer::Page(ErrorPage::BadRequest))?;
        let (seen, tried) = (request.seen, request.tried);
        if request.lacks_primary {
            self.routers
                .look_for_primary(&self.published(), self.peers());
        }
        let poll = self.routers.poll(request, caller).ok_or_else(|| {
            Answer::text(503, format!("an agent serves at most {MAX_POLLS} routers"))
        })?;
        let (mut published, mut changes) = (self.published.clone(), self.routers.notices());
        loop {
            published.mark_unchanged();
            let notices = changes.borrow_and_update().clone();
            let is_doubted = self.standbys.doubt.is_doubted();
            let mut response = self.routing_response(&notices, is_doubted, arrived);
            let awaits_reports = notices.drain.is_some_and(|it| it.phase != DrainPhase::Stop)
                || tried.is_some() && tried < notices.trial;
            let deadline = match awaits_reports || is_doubted {
                true => arrived + SHORT_POLL_TIMEOUT,
                false => arrived + POLL_TIMEOUT,
            };
            if seen != Some(response.seq) && !notices.awaits_hba || Instant::now() >= deadline {
                // Each login changes this number, so it is no part of `seq`.
                response.other_sessions = poll.other_sessions();
                poll.respond(response.seq, response.drain);
                return Ok(Answer::json(200, json!(response)));
            }
            tokio::select! {
                Ok(()) = published.changed() => {}
                Ok(()) = changes.changed() => {}
                () = sleep_until(deadline) => {}
            }
        }
    }

    fn routing_response(
        &self,
        notices: &Notices,
        is_doubted: bool,
        arrived: Instant,
    ) -> RoutingResponse {
        let (published, now) = (self.published(), Instant::now());
        let observation = Some(&*published.observation);
        let mut status = Status::new(&published, observation, self.log.status(), now);
        status.is_doubted = is_doubted;
        let passes = |path| health::check(path, &Query::default(), &status) == 200;
        let members = published.view(now).map_or(&[][..], |view| &view.members);
        let others = members.iter().filter(|it| it.name != published.name);
        let others = others.map(|member| RoutedMember {
            name: member.name.to_string(),
            api_url: member.data.api_url.clone(),
            conn_url: member.data.conn_url.clone(),
        });
        // A router that starts during an outage of the store needs this address.
        let own = RoutedMember {
            name: published.name.to_string(),
            api_url: published.api_url.clone(),
            conn_url: published.conn_url.clone(),
        };
        let discarded = published.is_discarded() && !passes("/leader");
        let mut response = RoutingResponse {
            v: VERSION,
            seq: 0,
            scope: published.scope.clone(),
            name: published.name.to_string(),
            leader: passes("/leader"),
            lease_ms: None,
            paused: published.global.pause,
            discarded,
            restored_at: if discarded {
                0
            } else {
                published.global.backup.restored_at
            },
            standby_cluster: published.global.standby_cluster.is_some(),
            // A new agent also keeps a seal that the previous one may have promised, although the leader responds.
            sealed: published.sealed.is_some() && published.leader_silent_since.is_some(),
            readable: passes("/replica"),
            hba_ok: notices.hba_ok,
            hba_history: notices.hba_history.clone(),
            outcomes: published.global.synchronous_mode != SynchronousMode::Off
                && !published.global.pause
                && published.global.standby_cluster.is_none()
                && !self.is_distributed,
            listing: notices.listing,
            trial: notices.trial,
            primary: (notices.primary.clone())
                .filter(|(_, at)| now < *at + PRIMARY_MAX_AGE)
                .map(|(name, _)| name),
            drain_timeout_ms: milliseconds(published.global.drain_timeout),
            drain: notices.drain,
            members: others.chain([own]).collect(),
            routers: self.routers.addresses(),
            other_sessions: 0,
        };
        // A hash needs no state, and stays right across a restart of the agent. A renewal of the lease is no change.
        let mut hasher = DefaultHasher::new();
        json!(response).to_string().hash(&mut hasher);
        response.seq = hasher.finish();
        let lease_until = published.lease_until.filter(|until| now < *until);
        response.lease_ms = lease_until.map(|until| milliseconds(until - arrived));
        response
    }
}

fn milliseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
