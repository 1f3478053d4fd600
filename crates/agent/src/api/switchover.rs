//! POST `/switchover` and `/failover`, DELETE `/switchover`.

use std::time::Duration;

use jiff::Timestamp;
use primacy_config::scalar::{python_str, truthy};
use primacy_config::{GlobalConfig, SynchronousMode};
use primacy_dcs::{Expected, Outcome};
use primacy_ha::{PeerReport, guards_switchovers};
use primacy_model::api::replies::{NOT_SYNCHRONOUS, STATUS_UNKNOWN};
use primacy_model::{Cluster, FailoverRequest, Member, MemberName, Role, State};
use serde_json::{Map, Value};
use tokio::time::Instant;

use super::Api;
use super::answer::{Answer, ErrorPage};
use super::time::Schedule;
use crate::peers::ask_members;
use crate::request::Request;

/// Time between two checks for the result of a request.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum time for which the response waits for a promotion. That takes a fraction of a second, unless WAL must be replayed. Commands
/// give a former leader 10 s to respond.
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(8);
/// Maximum time for a leader to publish that it has withdrawn its stop.
const WITHDRAWAL_TIMEOUT: Duration = Duration::from_secs(3);
const BECAME_FAILOVER: &str = "Switchover failed: a failover has replaced the leader. `primacy why` shows whether commits were lost";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    Switchover,
    Failover,
}

impl Action {
    fn name(self) -> &'static str {
        match self {
            Action::Switchover => "switchover",
            Action::Failover => "failover",
        }
    }

    fn title(self) -> &'static str {
        match self {
            Action::Switchover => "Switchover",
            Action::Failover => "Failover",
        }
    }

    /// `Successfully … over to`.
    fn done(self) -> &'static str {
        match self {
            Action::Switchover => "switched",
            Action::Failover => "failed",
        }
    }
}

/// A well-formed request that has not yet been checked against the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SwitchoverRequest {
    action: Action,
    leader: Option<String>,
    candidate: Option<String>,
    site: Option<String>,
    scheduled_at: Option<Schedule>,
    max_downtime: Option<Duration>,
}

impl SwitchoverRequest {
    /// Validates the body, in the same order as Patroni.
    pub(crate) fn new(
        asked: Action,
        body: &Map<String, Value>,
        paused: bool,
        now: Timestamp,
    ) -> Result<Self, Answer> {
        let field = |key: &str| body.get(key).filter(|value| truthy(value));
        let leader = field("leader").map(python_str);
        let candidate = field("candidate")
            .or_else(|| field("member"))
            .map(python_str);
        tracing::info!(
            "received {} request with leader={} candidate={} scheduled_at={}",
            asked.name(),
            leader.as_deref().unwrap_or("None"),
            candidate.as_deref().unwrap_or("None"),
            field("scheduled_at").map_or_else(|| "None".to_owned(), python_str),
        );
        let refuse = |text: &'static str| Err(Answer::text(400, text));
        match asked {
            Action::Failover if candidate.is_none() => {
                return refuse("Failover could be performed only to a specific candidate");
            }
            Action::Switchover if leader.is_none() => {
                return refuse("Switchover could be performed only from a specific leader");
            }
            _ => {}
        }
        // As in Patroni, an empty field counts as absent.
        let scheduled_at = match field("scheduled_at") {
            None => None,
            Some(_) if asked == Action::Failover => return refuse("Failover can't be scheduled"),
            Some(_) if paused => return refuse("Can't schedule switchover in the paused state"),
            Some(value) => Some(Schedule::parse(value, "switchover", now)?),
        };
        if paused && candidate.is_none() {
            return refuse("Switchover is possible only to a specific candidate in a paused state");
        }
        let mut action = asked;
        if asked == Action::Failover && leader.is_some() {
            tracing::warn!(
                "received failover request with leader specified - performing switchover instead"
            );
            action = Action::Switchover;
        }
        if leader == candidate {
            return refuse("Switchover target and source are the same");
        }
        let limit = body.get("max_downtime").filter(|it| !it.is_null());
        let max_downtime = limit.and_then(|it| Duration::try_from_secs_f64(it.as_f64()?).ok());
        if limit.is_some()
            && max_downtime.is_none_or(|it| it < primacy_ha::Forecast::PROMOTION_TIME)
        {
            return refuse("max_downtime must be a number of seconds, at least 1");
        }
        Ok(SwitchoverRequest {
            action,
            leader,
            site: field("site")
                .filter(|_| candidate.is_none())
                .map(python_str),
            candidate,
            scheduled_at,
            max_downtime,
        })
    }

    /// Checks the request against the cluster, and returns the possible candidates.
    pub(crate) fn candidates<'a>(
        &self,
        cluster: &'a Cluster,
        mode: SynchronousMode,
    ) -> Result<Vec<&'a Member>, Answer> {
        let action = self.action.name();
        let refuse = |text: String| Err(Answer::text(412, text));
        let current = cluster.leader_name().map(MemberName::as_str);
        if self.leader.is_some() && self.leader.as_deref() != current {
            return refuse("leader name does not match".into());
        }
        let synchronous = mode == SynchronousMode::On;
        if let Some(candidate) = self.candidate.as_deref() {
            if self.action == Action::Switchover
                && synchronous
                && !cluster.sync.has_standby(candidate)
            {
                return refuse(format!(
                    "candidate name does not match with {NOT_SYNCHRONOUS}"
                ));
            }
            return match cluster.member(candidate) {
                Some(member) => Ok(vec![member]),
                None => refuse("candidate does not exists".into()),
            };
        }
        let is_wanted = |member: &&Member| self.site.is_none() || member.data.site == self.site;
        let members = cluster.members.iter().filter(is_wanted);
        let place = (self.site.as_ref()).map_or_else(String::new, |it| format!(" in site {it}"));
        let (members, reason): (Vec<_>, _) = if synchronous {
            let synced = members
                .filter(|member| cluster.sync.has_standby(&member.name))
                .collect();
            (synced, "can not find sync_standby")
        } else {
            let others = members
                .filter(|member| !cluster.is_led_by(&member.name) && member.data.api_url.is_some())
                .collect();
            (others, "cluster does not have members except leader")
        };
        match members.is_empty() {
            true => refuse(format!("{action} is not possible: {reason}{place}")),
            false => Ok(members),
        }
    }

    /// Returns whether the chosen candidate may lead although it has withdrawn itself. Without a leader, it may be the only member left.
    pub(crate) fn overrules_withdrawal(&self, cluster: &Cluster) -> bool {
        let chosen = self
            .candidate
            .as_deref()
            .and_then(|name| cluster.member(name));
        self.action == Action::Failover
            && cluster.is_unlocked()
            && chosen.is_some_and(|member| member.data.may_be_chosen())
    }

    /// Returns the response for this cluster view, or `None` while the request is in progress. That includes the promotion, which may fail.
    pub(crate) fn outcome(&self, before: Option<&MemberName>, cluster: &Cluster) -> Option<Answer> {
        let done = self.action.done();
        let missed = |leader: &MemberName| match (&self.candidate, &self.site) {
            (Some(candidate), _) => {
                (*leader != *candidate.as_str()).then(|| format!("\"{candidate}\""))
            }
            (_, Some(site)) => {
                (cluster.member(leader)?.data.site != self.site).then(|| format!("site {site}"))
            }
            _ => None,
        };
        // A scheduled request may have replaced this one.
        let is_pending = (cluster.failover.as_ref()).is_some_and(|it| it.scheduled_at.is_none());
        match cluster.leader_name() {
            _ if unpromoted_leader(before, cluster).is_some() => None,
            Some(leader) if before != Some(leader) => Some(Answer::text(
                200,
                match missed(leader) {
                    Some(wanted) => {
                        let mut verb = done.to_owned();
                        verb[..1].make_ascii_uppercase();
                        format!("{verb} over to \"{leader}\" instead of {wanted}")
                    }
                    None => format!("Successfully {done} over to \"{leader}\""),
                },
            )),
            // A leader that stops may still finish the handover.
            leader if leader == before && !is_pending && !is_stopping(cluster) => {
                Some(Answer::text(503, format!("{} failed", self.action.title())))
            }
            _ => None,
        }
    }
}

/// Returns the new holder of the lock until it has been promoted.
fn unpromoted_leader<'a>(
    before: Option<&MemberName>,
    cluster: &'a Cluster,
) -> Option<&'a MemberName> {
    let role = cluster.leader_member().and_then(|it| it.data.role);
    let is_promoted = matches!(role, Some(Role::Primary | Role::StandbyLeader));
    cluster
        .leader_name()
        .filter(|it| before != Some(it) && !is_promoted)
}

fn is_stopping(cluster: &Cluster) -> bool {
    cluster.leader_member().and_then(|it| it.data.state) == Some(State::Stopping)
}

/// Returns whether any member that responded can be promoted.
pub(crate) fn has_promotable_candidate(
    answers: &[(MemberName, Option<PeerReport>)],
    overrules_withdrawal: bool,
) -> bool {
    answers
        .iter()
        .filter_map(|(_, status)| status.as_ref())
        .any(|status| {
            !status.watchdog_failed
                && !status.pre_promote_failed
                && (overrules_withdrawal || !status.tags.nofailover())
        })
}

impl Api {
    pub(super) async fn switchover(
        &self,
        asked: Action,
        body: Map<String, Value>,
    ) -> Result<Answer, Answer> {
        let cluster = self.read_cluster().await?;
        let global = self.global_of(&cluster);
        let request = SwitchoverRequest::new(asked, &body, global.pause, Timestamp::now())?;
        if request.scheduled_at.is_none() {
            let candidates = request.candidates(&cluster, global.synchronous_mode)?;
            let urls = candidates
                .iter()
                .filter_map(|member| Some((member.name.clone(), member.data.api_url.clone()?)));
            let answers = ask_members(&self.peers(), urls, None).await;
            if !has_promotable_candidate(&answers, request.overrules_withdrawal(&cluster)) {
                let action = request.action.name();
                let mut text =
                    format!("{action} is not possible: no good candidates have been found");
                let mut reports = answers.iter();
                if let Some((name, _)) =
                    reports.find(|it| it.1.as_ref().is_some_and(|it| it.pre_promote_failed))
                {
                    text += &format!(": pre_promote has failed on {name} less than ttl ago");
                }
                return Err(Answer::text(412, text));
            }
        }
        let scheduled_at = request.scheduled_at.map(|at| at.to_string());
        let text = FailoverRequest::to_json(
            request.leader.as_deref(),
            request.candidate.as_deref(),
            request.site.as_deref(),
            scheduled_at.as_deref(),
        );
        let text = FailoverRequest::with_max_downtime(text, request.max_downtime);
        let before = self.published();
        let written = self
            .store
            .write_failover(&text, Expected::Anything, self.store_deadline())
            .await;
        match written {
            Ok(Outcome::Done(_)) => {}
            // The write may have been applied. Polling for a new leader will show it.
            Err(error) if error.is_unknown() && scheduled_at.is_none() => {
                tracing::warn!("the failover key may not have been written: {error}");
            }
            Ok(Outcome::ConditionFailed) | Err(_) => {
                return Err(Answer::text(503, "failed to write failover key into DCS"));
            }
        }
        // The watch also wakes the loop, but later.
        let _ = self.send(Request::WakeUp).await;
        if scheduled_at.is_some() {
            return Ok(Answer::text(202, "Switchover scheduled"));
        }
        // Only the leader knows whether it has handed the lock over.
        let must_hand_over = request.action == Action::Switchover
            && global.standby_cluster.is_none()
            && cluster.is_led_by(&before.name)
            && cluster.leader_member().is_some_and(guards_switchovers);
        let answer = self.poll(&request, &global, cluster.leader_name()).await;
        let has_new_leader = matches!(answer.code(), 200 | 202);
        if must_hand_over && has_new_leader && self.published().handovers == before.handovers {
            return Err(Answer::text(503, BECAME_FAILOVER));
        }
        Ok(answer)
    }

    pub(super) async fn poll(
        &self,
        request: &SwitchoverRequest,
        global: &GlobalConfig,
        before: Option<&MemberName>,
    ) -> Answer {
        let mut usual = 2 * global.loop_wait.max(Duration::from_secs(10));
        // Routers poll every member, so this one knows whether the leader drains.
        if !self.routers.addresses().is_empty() {
            usual += primacy_ha::Drain::longest(global.drain_timeout);
        }
        let (began, mut limit) = (Instant::now(), usual);
        let mut promoting_since = None;
        while began.elapsed() < limit {
            let deadline = began + limit;
            tokio::time::sleep(POLL_INTERVAL).await;
            match self.read_store(deadline.min(self.store_deadline())).await {
                Ok(cluster) => {
                    limit = limit.max(usual + primacy_ha::bridge_delay(&cluster));
                    if cluster.switchover_wait().is_some() {
                        limit = limit.max(began.elapsed() + usual);
                    }
                    if let Some(answer) = request.outcome(before, &cluster) {
                        return answer;
                    }
                    let Some(leader) = unpromoted_leader(before, &cluster) else {
                        promoting_since = None;
                        continue;
                    };
                    let since = *promoting_since.get_or_insert_with(Instant::now);
                    if since.elapsed() >= PROMOTION_TIMEOUT
                        || began.elapsed() + POLL_INTERVAL >= limit
                    {
                        let text = format!(
                            "\"{leader}\" holds the leader lock, but accepts writes only after its promotion, which is still in progress"
                        );
                        return Answer::text(202, text);
                    }
                }
                Err(error) => {
                    tracing::debug!("the outcome of the request is not known yet: {error}")
                }
            }
        }
        let (title, seconds) = (request.action.title(), limit.as_secs());
        let text = format!(
            "{title} {STATUS_UNKNOWN} after {seconds} seconds; operation may still be in progress"
        );
        Answer::text(503, text)
    }

    /// Returns whether the leader of `before` stops although its request has just been removed.
    async fn is_too_late(&self, before: &Cluster) -> bool {
        if !before.leader_withdraws_stops() {
            return false;
        }
        let deadline = Instant::now() + WITHDRAWAL_TIMEOUT;
        let mut is_too_late = false;
        while Instant::now() < deadline {
            tokio::time::sleep(POLL_INTERVAL).await;
            let Ok(cluster) = self.read_store(deadline).await else {
                continue;
            };
            let state = cluster.leader_member().and_then(|it| it.data.state);
            is_too_late =
                cluster.leader_name() != before.leader_name() || state != Some(State::Running);
            if !is_stopping(&cluster) {
                break;
            }
        }
        is_too_late
    }

    pub(super) async fn delete_switchover(&self) -> Result<Answer, Answer> {
        let cluster = self.read_cluster().await?;
        let Some(request) = cluster.cancellable_switchover() else {
            return Err(Answer::text(404, "no switchover is scheduled"));
        };
        let expected = Expected::Version(request.version);
        match self
            .store
            .write_failover(FailoverRequest::CLEARED, expected, self.store_deadline())
            .await
        {
            Ok(Outcome::Done(_)) if self.is_too_late(&cluster).await => {
                Err(Answer::text(404, FailoverRequest::TOO_LATE))
            }
            Ok(Outcome::Done(_)) => Ok(Answer::text(200, "scheduled switchover deleted")),
            Ok(Outcome::ConditionFailed) => Err(Answer::Page(ErrorPage::Conflict)),
            Err(error) => Err(Answer::Dropped(format!(
                "cannot clear the failover key: {error}"
            ))),
        }
    }
}
