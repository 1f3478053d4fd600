//! `check` and `switchover --dry-run`: collect the facts from which a failover is predicted. They change nothing.

use std::time::Duration;

use futures_util::future::join_all;
use itertools::Itertools;
use jiff::Timestamp;
use primacy_model::routing::RouterStatus;
use primacy_model::{Cluster, Member, MemberName, Problem, ProblemKind, Profile};
use primacy_net::Method;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::Failure;
use crate::check::{Facts, Failover, MemberFacts, Report, StoreFacts, haproxy, judge, settle_time};
use crate::context::{Context, Remote, Target, global_config};
use crate::error::refuse;
use crate::http::{Answer, REQUEST_TIMEOUT};

/// Maximum time for the status of a member. A failover would not wait longer for it either.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// Time between two tests of a cluster that is changing. Each costs every member several logins.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

pub(super) async fn run(context: &mut Context) -> Result<(), Failure> {
    let report = failover_report(context).await.map_err(untested)?;
    print(context, &report)
}

/// `switchover --dry-run`.
pub(super) async fn dry_run(context: &mut Context) -> Result<(), Failure> {
    let report = switchover_report(context).await.map_err(untested)?;
    print(context, &report)
}

fn untested(failure: Failure) -> Failure {
    Failure::Untested(failure.to_string())
}

fn print(context: &mut Context, report: &Report) -> Result<(), Failure> {
    let text = match context.options.is_set("json") {
        true => format!("{}\n", report.json()),
        false => report.text(),
    };
    context.console.write(&text)?;
    match report.status() {
        0 => Ok(()),
        status => Err(Failure::Reported(status)),
    }
}

async fn failover_report(context: &Context) -> Result<Report, Failure> {
    let files = context.options.texts("haproxy");
    let proxy = haproxy::Configuration::read(&files, &context.variables)?;
    let (target, remote) = (context.target_of_own_group()?, context.connect()?);
    let (cluster, mut report) = match failover_report_of(&remote, &target).await {
        Err(Failure::NoMajority(problem)) => {
            return Ok(Report {
                problems: vec![*problem],
                ..Report::new(Failover::Fails("the store has no majority".into()))
            });
        }
        result => result?,
    };
    match proxy {
        Some(proxy) => report.add_haproxy(proxy.examine(&remote, &cluster).await, &cluster),
        None if report.routers.is_empty() && !report.not_tested.is_empty() => {
            let item = "how clients find the new primary (`--haproxy FILE` tests HAProxy)";
            report.not_tested.push(item.into());
        }
        None => {}
    }
    Ok(report)
}

/// Tests a failover, after a change that is in progress has ended.
pub(super) async fn failover_report_of(
    remote: &Remote,
    target: &Target,
) -> Result<(Cluster, Report), Failure> {
    let began = Instant::now();
    loop {
        let cluster = read(remote, target).await?;
        let report = examine(remote, target, &cluster, None).await;
        if !report.is_changing() || began.elapsed() > settle_time(&global_config(&cluster)) {
            return Ok((cluster, report.settled()));
        }
        sleep(RETRY_INTERVAL).await;
    }
}

async fn switchover_report(context: &Context) -> Result<Report, Failure> {
    let (target, remote) = (context.target_of_own_group()?, context.connect()?);
    let cluster = read(&remote, &target).await?;
    let scope = &target.scope;
    if let Some(name) = context
        .options
        .text("leader")
        .filter(|it| !cluster.is_led_by(it))
    {
        refuse!("Member {name} is not the leader of cluster {scope}");
    }
    let chosen = context.options.text("candidate").map(MemberName::from);
    if let Some(name) = chosen
        .as_ref()
        .filter(|it| cluster.member(it).is_none() || cluster.is_led_by(it))
    {
        refuse!("Member {name} is not a replica of cluster {scope}");
    }
    let facts = collect(&remote, &target, &cluster).await;
    let candidate = chosen.or_else(|| facts.forecast(None).winners.into_iter().next());
    Ok(Report {
        is_switchover: true,
        ..judge(&facts, candidate.as_ref()).settled()
    })
}

async fn read(remote: &Remote, target: &Target) -> Result<Cluster, Failure> {
    let cluster = remote.read(target).await?;
    match cluster.members.is_empty() {
        true => Err(Failure::refused(format!(
            "cluster {} has no members in the store",
            target.scope
        ))),
        false => Ok(cluster),
    }
}

/// Tests whether a failover would work now, or a switchover to `candidate`.
pub(crate) async fn examine(
    remote: &Remote,
    target: &Target,
    cluster: &Cluster,
    candidate: Option<&MemberName>,
) -> Report {
    judge(&collect(remote, target, cluster).await, candidate)
}

async fn collect<'a>(remote: &Remote, target: &'a Target, cluster: &'a Cluster) -> Facts<'a> {
    // The first read included the connection and the login. This one comes before the members' tests, which would slow it.
    let began = Instant::now();
    let _ = remote.read(target).await;
    let read_time = began.elapsed();
    let members = cluster
        .members
        .iter()
        .map(|member| async { (member.name.clone(), ask(remote, member).await) });
    let (members, majority) = tokio::join!(join_all(members), remote.majority());
    let later = remote.read(target).await;
    Facts {
        scope: &target.scope,
        cluster,
        global: global_config(cluster),
        members: members.into_iter().collect(),
        store: StoreFacts {
            majority,
            read_time,
            has_changed: later.is_ok_and(|it| roles(&it) != roles(cluster)),
            problems: remote.store.problems(),
        },
        now: Timestamp::now(),
    }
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

async fn ask(remote: &Remote, member: &Member) -> Result<MemberFacts, String> {
    let response = remote
        .get(member, "", RESPONSE_TIMEOUT)
        .await
        .map_err(with_dates)?;
    let clock_offset = response
        .date
        .map(|it| it.as_second() - Timestamp::now().as_second());
    let status: Value = serde_json::from_str(&response.body)
        .map_err(|_| format!("status code {} without JSON", response.status))?;
    let tests = request_tests(remote, member, &json!({"profile": true}), REQUEST_TIMEOUT).await;
    let problems = match &tests {
        Ok(tests) => tests
            .as_ref()
            .map(|it| Problem::list_from_json(&it["problems"])),
        Err(error) => {
            let text = format!(
                "{} did not run its tests: {error}. Check ctl.authentication and restapi.allowlist",
                member.name
            );
            let failure = Problem::new(ProblemKind::Unreachable, &member.name, text);
            Some([vec![failure], Problem::list_from_json(&status["problems"])].concat())
        }
    };
    let tests = tests.ok().flatten().unwrap_or_default();
    let profile = match tests["profile_error"].as_str() {
        Some(error) => Some(Err(error.to_owned())),
        None => Profile::deserialize(&tests["profile"]).ok().map(Ok),
    };
    let routing = remote.get(member, "routing", RESPONSE_TIMEOUT).await.ok();
    let routing = routing.and_then(|it| serde_json::from_str(&it.body).ok());
    Ok(MemberFacts {
        advice: Problem::list_from_json(&tests["advice"]),
        last_backup: Deserialize::deserialize(&tests["last_backup"]).ok(),
        status,
        clock_offset,
        problems,
        profile,
        peers: Deserialize::deserialize(&tests["peers"]).unwrap_or_default(),
        routers: RouterStatus::list_from_json(&routing.unwrap_or_default()),
    })
}

/// Returns a problem for each of these parameters that `ALTER SYSTEM` overrides on a member that responds.
pub(super) async fn overridden(
    remote: &Remote,
    cluster: &Cluster,
    parameters: primacy_config::Map,
) -> Vec<Problem> {
    let body = json!({"parameters": parameters});
    let requests = cluster
        .members
        .iter()
        .map(|it| request_tests(remote, it, &body, RESPONSE_TIMEOUT));
    join_all(requests)
        .await
        .into_iter()
        .filter_map(|it| it.ok()?)
        .flat_map(|it| Problem::list_from_json(&it["problems"]))
        .collect()
}

/// Sends `POST /check`. Returns `None` if the agent does not know that request.
pub(super) async fn request_tests(
    remote: &Remote,
    member: &Member,
    body: &Value,
    limit: Duration,
) -> Result<Option<Value>, String> {
    let Answer { status, body, .. } = remote
        .members
        .call(member, Method::POST, "check", Some(body), limit)
        .await?;
    match (status, serde_json::from_str::<Value>(&body)) {
        (200, Ok(document)) => Ok(Some(document)),
        (501, _) => Ok(None),
        _ => Err(format!("status code {status}")),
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
