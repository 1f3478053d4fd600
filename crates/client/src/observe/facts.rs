//! Collects the facts from which `check` judges a failover. Each agent performs its own trials.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use itertools::Itertools;
use jiff::Timestamp;
use primacy_config::{LocalConfig, TimingLimits};
use primacy_dcs::{Majority, Roster, Store};
use primacy_ha::{Moment, PeerReport, Replay, ReplayMeter};
use primacy_model::api::{CheckBody, FetchResult, StatusDocument, TrialResults, Trials, lenient};
use primacy_model::routing::RouterStatus;
use primacy_model::{Cluster, Member, MemberName, Problem, ProblemKind, Verdict};
use primacy_net::{HttpClient, Method};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::check::{Facts, Incident, MemberFacts, Report, StoreFacts, judge, settle_time};
use crate::http::{Answer, ErrorKind, REQUEST_TIMEOUT, RequestError};
use crate::{Error, Remote, Target, global_config};

/// Maximum time for the status of a member. A failover would not wait longer for it either.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum time for which an agent examines all its databases. It suffices for thousands.
pub const ALL_DATABASES_TIMEOUT: Duration = Duration::from_secs(600);

/// Maximum age of a member's status at the end of the trials. They take longer only if something hangs.
const STATUS_MAX_AGE: Duration = Duration::from_secs(5);
/// Minimum time of a response for which the agent has waited in vain for PostgreSQL.
const LATE_RESPONSE: Duration = Duration::from_secs(1);
/// Time between the two positions from which a rate of replay is calculated.
const REPLAY_INTERVAL: Duration = Duration::from_secs(1);
/// Time after which an agent's status no longer rests on an earlier observation. It allows for the slow query of a busy server.
const NEW_OBSERVATION_DELAY: Duration = Duration::from_secs(2);
/// Maximum characters of an error's body. A proxy may respond with a whole page.
const MAX_REASON_LENGTH: usize = 200;
/// Time between two tests of a cluster that is changing. Each costs every member several logins.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Depth {
    /// Only the trials that cost little.
    Routine,
    Thorough,
    /// Also the databases for which a thorough check has no time.
    AllDatabases,
}

/// Runs the leader's regular check with the agent's own clients, and its view of the embedded store.
/// Returns `None` if no verdict is possible.
pub async fn routine_check(
    config: &LocalConfig,
    store: Arc<dyn Store>,
    client: HttpClient,
    embedded: Option<Majority>,
) -> Option<Verdict> {
    let remote = Remote {
        namespace: config.namespace.clone(),
        store,
        members: client.into(),
        limits: TimingLimits::of(&config.dcs),
    };
    let target = Target {
        scope: config.scope.clone(),
        group: config.citus.as_ref().map(|it| it.group.0),
    };
    let cluster = remote.read(&target).await.ok()?;
    let mut facts = collect(&remote, &target, &cluster, Depth::Routine).await;
    facts.store.majority = facts.store.majority.or(embedded);
    facts.discount_failing_voters();
    judge(&facts, None).settled().to_verdict(facts.now)
}

/// Tests a failover, after a change that is in progress has ended.
pub async fn failover_report_of(
    remote: &Remote,
    target: &Target,
) -> Result<(Cluster, Report), Error> {
    failover_report_with(remote, target, Depth::Thorough).await
}

pub async fn failover_report_with(
    remote: &Remote,
    target: &Target,
    depth: Depth,
) -> Result<(Cluster, Report), Error> {
    let (began, mut is_first) = (Instant::now(), true);
    loop {
        let cluster = read_with_members(remote, target).await?;
        let report = judge(&collect(remote, target, &cluster, depth).await, None);
        let has_time = began.elapsed() <= settle_time(&global_config(&cluster));
        if !(report.is_changing() && has_time || report.is_outdated() && (has_time || is_first)) {
            return Ok((cluster, report.settled()));
        }
        is_first = false;
        sleep(RETRY_INTERVAL).await;
    }
}

/// Asks these members whether there is an incident. There is no `cluster` while the store does not respond.
pub async fn incident(
    remote: &Remote,
    cluster: Option<&Cluster>,
    members: &[Member],
) -> Option<Incident> {
    let statuses = join_all(members.iter().map(|it| request_status(remote, it))).await;
    let documents = members
        .iter()
        .zip(&statuses)
        .map(|(member, status)| (&member.name, status.as_ref().ok().map(|it| &it.0)));
    Incident::of(cluster, &documents.collect())
}

/// Reads a cluster, and fails if it has no members.
pub async fn read_with_members(remote: &Remote, target: &Target) -> Result<Cluster, Error> {
    let cluster = remote.read(target).await?;
    let cause = match cluster.initialize.system_identifier() {
        Some(_) => ", because its agents are stopped or cannot reach the DCS. See the agents' logs",
        None => "",
    };
    match cluster.members.is_empty() {
        true => Err(Error::Refused(format!(
            "cluster {} has no members in the store{cause}",
            target.scope
        ))),
        false => Ok(cluster),
    }
}

/// Tests whether a failover would work now, or a switchover to `candidate`.
pub async fn examine(
    remote: &Remote,
    target: &Target,
    cluster: &Cluster,
    candidate: Option<&MemberName>,
) -> Report {
    judge(
        &collect(remote, target, cluster, Depth::Thorough).await,
        candidate,
    )
}

pub async fn collect<'a>(
    remote: &Remote,
    target: &'a Target,
    cluster: &'a Cluster,
    depth: Depth,
) -> Facts<'a> {
    // The first read included the connection and the login. This one comes before the members' tests, which would slow it.
    let began = Instant::now();
    let _ = remote.read(target).await;
    let read_time = began.elapsed();
    let members = cluster
        .members
        .iter()
        .map(|member| async { (member.name.clone(), ask(remote, member, depth).await) });
    let roster = Roster::read(&*remote.store, Instant::now() + RESPONSE_TIMEOUT);
    let (members, majority, roster) = tokio::join!(join_all(members), remote.majority(), roster);
    let mut members = members.into_iter().collect();
    fetch_archived(remote, cluster, &mut members).await;
    if began.elapsed() > STATUS_MAX_AGE {
        refresh_statuses(remote, cluster, &mut members).await;
    }
    measure_replay(remote, cluster, &mut members).await;
    find_other_histories(remote, cluster, &mut members).await;
    let later = remote.read(target).await;
    let mut facts = Facts {
        scope: &target.scope,
        cluster,
        global: global_config(cluster),
        members,
        store: StoreFacts {
            majority,
            roster: roster.unwrap_or_default(),
            read_time,
            has_changed: later.as_ref().is_ok_and(|it| roles(it) != roles(cluster)),
            is_outdated: !later.is_ok_and(|it| it.leader_name() == cluster.leader_name()),
            problems: remote.store.problems(),
        },
        now: Timestamp::now(),
    };
    facts.discount_failing_voters();
    facts
}

/// Adds the rate of replay to each status that has a backlog without one. Patroni measures none, and an agent may not have begun.
async fn measure_replay(
    remote: &Remote,
    cluster: &Cluster,
    members: &mut BTreeMap<MemberName, Result<MemberFacts, RequestError>>,
) {
    let requests = members.iter_mut().map(|(name, response)| async move {
        let (member, status) = (cluster.member(name)?, &mut response.as_mut().ok()?.status);
        let known = Replay::reported(status.xlog.as_ref()?);
        if !known.is_busy() || known.rates.is_some() {
            return None;
        }
        let (began, mut meter) = (Instant::now(), ReplayMeter::default());
        loop {
            let (mut current, _) = request_status(remote, member).await.ok()?;
            let report = PeerReport::of(&current)?;
            meter.observe(report.replay, report.position, Moment(began.elapsed()));
            meter.current.add_to(current.xlog.as_mut()?);
            *status = current;
            if !meter.current.is_busy()
                || meter.current.rates.is_some()
                || began.elapsed() > RESPONSE_TIMEOUT
            {
                return Some(());
            }
            sleep(REPLAY_INTERVAL).await;
        }
    });
    join_all(requests).await;
}

/// Marks the Patroni members that have replayed WAL which the primary never wrote. Patroni compares only the numbers of timelines.
async fn find_other_histories(
    remote: &Remote,
    cluster: &Cluster,
    members: &mut BTreeMap<MemberName, Result<MemberFacts, RequestError>>,
) -> Option<()> {
    let leader = cluster.leader_member()?;
    let primary = PeerReport::of(&members.get(&leader.name)?.as_ref().ok()?.status)?;
    // The member keys are older than the primary's status, so a healthy standby is hardly ever a suspect.
    let is_ahead = |name: &MemberName| {
        let published = cluster.member(name).and_then(|it| it.data.xlog_location);
        !primary.in_recovery && published > Some(primary.position)
    };
    let suspects = (members.iter_mut())
        .filter_map(|(name, response)| response.as_mut().ok().filter(|_| is_ahead(name)))
        .filter(|facts| facts.problems.is_none())
        .collect_vec();
    if !suspects.is_empty() {
        sleep(NEW_OBSERVATION_DELAY).await;
        let (later, _) = request_status_once(remote, leader).await.ok()?;
        let flushed = later.primary_position()?;
        for facts in suspects {
            // The received position proves nothing: it may end within a record that a promotion has dropped.
            let replayed = (facts.status.xlog.as_ref()).and_then(|it| it.replayed_location);
            facts.has_other_history =
                facts.status.timeline == later.timeline && replayed > Some(flushed);
        }
    }
    Some(())
}

async fn refresh_statuses(
    remote: &Remote,
    cluster: &Cluster,
    members: &mut BTreeMap<MemberName, Result<MemberFacts, RequestError>>,
) {
    let requests = members.iter_mut().map(|(name, response)| async move {
        if let (Some(member), Ok(facts)) = (cluster.member(name), &mut *response) {
            match request_status(remote, member).await {
                Ok((status, _)) => facts.status = status,
                Err(error) => *response = Err(error),
            }
        }
    });
    join_all(requests).await;
}

/// Lets each member fetch the file that the leader has archived last.
async fn fetch_archived(
    remote: &Remote,
    cluster: &Cluster,
    members: &mut BTreeMap<MemberName, Result<MemberFacts, RequestError>>,
) {
    let Some(fetch) = cluster
        .leader_name()
        .and_then(|it| members.get(it)?.as_ref().ok()?.archived.clone())
    else {
        return;
    };
    let (body, mut requests) = (&CheckBody::Fetch { fetch }, Vec::new());
    for (name, facts) in members {
        if let (Some(member), Ok(facts)) = (cluster.member(name), facts) {
            requests.push(async move {
                let response = request_tests(remote, member, body, REQUEST_TIMEOUT).await;
                let response: FetchResult = response.ok().flatten().unwrap_or_default();
                (facts.has_fetched, facts.stored) = (response.fetched, response.stored);
            });
        }
    }
    join_all(requests).await;
}

/// Returns the parts of the cluster that a switchover or a restart changes.
fn roles(cluster: &Cluster) -> impl PartialEq {
    let members = cluster.members.iter();
    let members = members.map(|it| {
        (
            &it.name,
            it.data.state,
            it.data.role,
            it.data.timeline,
            &it.data.tags,
        )
    });
    (
        cluster.leader_name(),
        &cluster.sync,
        &cluster.failover,
        members.collect::<Vec<_>>(),
    )
}

/// Replaces the seconds since 1970, with which the TLS library reports an expired certificate, by dates.
fn with_dates(error: String) -> String {
    if !error.contains("(UNIX)") {
        return error;
    }
    let date = |word: &str| {
        let seconds = word.parse().ok().filter(|_| word.len() == 10)?;
        Some(
            Timestamp::from_second(seconds)
                .ok()?
                .strftime("%F %T UTC")
                .to_string(),
        )
    };
    let words = error
        .split(' ')
        .map(|it| date(it).unwrap_or_else(|| it.to_owned()));
    words.format(" ").to_string().replace(" (UNIX)", "")
}

/// Returns the response to `GET /patroni`, and the seconds by which the member's clock is ahead.
async fn request_status(
    remote: &Remote,
    member: &Member,
) -> Result<(StatusDocument, Option<i64>), RequestError> {
    let began = Instant::now();
    loop {
        let asked = Instant::now();
        let (status, clock_offset) = request_status_once(remote, member).await?;
        // An overloaded server misses single queries of its agent. After a refusal, the agent responds at once.
        let is_late = status.is_state_unknown() && asked.elapsed() >= LATE_RESPONSE;
        if !is_late || began.elapsed() > RESPONSE_TIMEOUT + LATE_RESPONSE {
            return Ok((status, clock_offset));
        }
    }
}

async fn request_status_once(
    remote: &Remote,
    member: &Member,
) -> Result<(StatusDocument, Option<i64>), RequestError> {
    let response = remote
        .members
        .send(member, Method::GET, "", None, RESPONSE_TIMEOUT)
        .await
        .map_err(|it| RequestError {
            text: with_dates(it.text),
            ..it
        })?;
    let clock_offset = response
        .date
        .map(|it| it.as_second() - Timestamp::now().as_second());
    let status = StatusDocument::parse(&response.body).ok_or_else(|| RequestError {
        kind: ErrorKind::NoResponse,
        text: format!("status code {} without JSON", response.status),
    })?;
    Ok((status, clock_offset))
}

async fn ask(remote: &Remote, member: &Member, depth: Depth) -> Result<MemberFacts, RequestError> {
    let (status, clock_offset) = request_status(remote, member).await?;
    let tests = request_tests::<TrialResults>(
        remote,
        member,
        &CheckBody::Trials(Trials {
            profile: true,
            routine: depth == Depth::Routine,
            all_databases: depth == Depth::AllDatabases,
        }),
        match depth {
            Depth::AllDatabases => REQUEST_TIMEOUT + ALL_DATABASES_TIMEOUT,
            Depth::Routine | Depth::Thorough => REQUEST_TIMEOUT,
        },
    )
    .await;
    let problems = match &tests {
        Ok(tests) => tests.as_ref().map(|it| it.problems.clone()),
        Err(error) => {
            let text = format!("{} did not run its tests: {error}", member.name);
            let failure = Problem::new(ProblemKind::Unreachable, &member.name, text);
            Some([vec![failure], status.problems.clone()].concat())
        }
    };
    let trial_error = tests.as_ref().err().cloned();
    let tests = tests.ok().flatten().unwrap_or_default();
    let routing = remote.get(member, "routing", RESPONSE_TIMEOUT).await.ok();
    let routing = routing.and_then(|it| serde_json::from_str(&it.body).ok());
    Ok(MemberFacts {
        archived: tests.archived.flatten(),
        has_fetched: None,
        stored: None,
        has_other_history: false,
        store: tests.store,
        advice: tests.advice.unwrap_or_default(),
        last_backup: tests.last_backup,
        restorable: tests.restorable.unwrap_or_default(),
        status,
        clock_offset,
        problems,
        trial_error,
        profile: tests.profile_error.map(Err).or(tests.profile.map(Ok)),
        peers: tests.peers.unwrap_or_default(),
        routers: RouterStatus::list_from_json(&routing.unwrap_or_default()),
    })
}

/// Sends `POST /check`. Returns `None` if the agent does not know that request.
pub async fn request_tests<T: DeserializeOwned + Default>(
    remote: &Remote,
    member: &Member,
    body: &CheckBody,
    limit: Duration,
) -> Result<Option<T>, String> {
    let Answer { status, body, .. } = remote
        .members
        .call(member, Method::POST, "check", Some(&json!(body)), limit)
        .await?;
    match (status, serde_json::from_str::<Value>(&body)) {
        (200, Ok(document)) => Ok(Some(lenient(&document))),
        (501, _) => Ok(None),
        (401 | 403, _) => Err(format!(
            "status code {status}. Check ctl.authentication and restapi.allowlist"
        )),
        _ => {
            let reason: String = body
                .lines()
                .next()
                .unwrap_or_default()
                .chars()
                .take(MAX_REASON_LENGTH)
                .collect();
            Err(format!("status code {status} ({reason})"))
        }
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_times_of_an_expired_certificate_are_dates() {
        let error = "verification time 1798285432 (UNIX), but certificate is not valid after 1798285000 (432 seconds ago)";
        assert_eq!(
            super::with_dates(error.into()),
            "verification time 2026-12-26 11:43:52 UTC, but certificate is not valid after 2026-12-26 11:36:40 UTC (432 seconds ago)"
        );
    }
}
