//! `check` and `switchover --dry-run`: collect the facts from which a failover is predicted. They change nothing.

use std::time::Duration;

use futures_util::future::join_all;
use jiff::Timestamp;
use primacy_model::routing::RouterStatus;
use primacy_model::{Cluster, Member, MemberName, Problem, ProblemKind};
use primacy_net::Method;
use serde_json::{Value, json};
use tokio::time::{Instant, timeout};

use crate::Failure;
use crate::check::{Facts, Failover, MemberFacts, Report, StoreFacts, haproxy, judge};
use crate::context::{Context, Remote, Target, global_config};
use crate::error::refuse;
use crate::http::{Answer, REQUEST_TIMEOUT};

/// Maximum time for the status of a member. A failover would not wait longer for it either.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);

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
    let proxy = context
        .options
        .text("haproxy")
        .map(read_haproxy)
        .transpose()?;
    let (target, remote) = (context.target_of_own_group()?, context.connect()?);
    let cluster = match read(&remote, &target).await {
        Err(Failure::NoMajority(problem)) => {
            let failover = Failover::Fails("the store has no majority".into());
            return Ok(Report {
                failover,
                is_switchover: false,
                awaits_repair: false,
                problems: vec![*problem],
                untested: Vec::new(),
                routers: Vec::new(),
            });
        }
        cluster => cluster?,
    };
    let mut report = examine(&remote, &target, &cluster, None).await;
    if let Some(proxy) = proxy {
        let resolve = async |host: String| {
            let found = timeout(RESPONSE_TIMEOUT, tokio::net::lookup_host((host.clone(), 0))).await;
            Some((host, found.ok()?.ok()?.map(|it| it.ip()).collect()))
        };
        let addresses = join_all(proxy.hosts(&cluster).into_iter().map(resolve)).await;
        proxy.judge(
            &cluster,
            &addresses.into_iter().flatten().collect(),
            &mut report,
        );
    }
    Ok(report)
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
        ..judge(&facts, candidate.as_ref())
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

fn read_haproxy(path: &str) -> Result<haproxy::Configuration, Failure> {
    let bytes = crate::console::read_file(path)
        .map_err(|error| Failure::refused(format!("cannot read {path}: {error}")))?;
    Ok(haproxy::Configuration::parse(&String::from_utf8_lossy(
        &bytes,
    )))
}

/// Tests whether a failover would work now, or a switchover to `candidate`.
pub(super) async fn examine(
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
    Facts {
        scope: &target.scope,
        cluster,
        global: global_config(cluster),
        members: members.into_iter().collect(),
        store: StoreFacts {
            majority,
            read_time,
            problems: remote.store.problems(),
        },
        now: Timestamp::now(),
    }
}

async fn ask(remote: &Remote, member: &Member) -> Result<MemberFacts, String> {
    let response = remote.get(member, "", RESPONSE_TIMEOUT).await?;
    let clock_offset = response
        .date
        .map(|it| it.as_second() - Timestamp::now().as_second());
    let status: Value = serde_json::from_str(&response.body)
        .map_err(|_| format!("status code {} without JSON", response.status))?;
    let problems = request_tests(remote, member, &json!({}), REQUEST_TIMEOUT)
        .await
        .unwrap_or_else(|error| {
            let text = format!(
                "{} did not run its tests: {error}. Check ctl.authentication and restapi.allowlist",
                member.name
            );
            let failure = Problem::new(ProblemKind::Unreachable, &member.name, text);
            Some([vec![failure], Problem::list_from_json(&status["problems"])].concat())
        });
    let routing = remote.get(member, "routing", RESPONSE_TIMEOUT).await.ok();
    let routing = routing.and_then(|it| serde_json::from_str(&it.body).ok());
    Ok(MemberFacts {
        status,
        clock_offset,
        problems,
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
        .flatten()
        .collect()
}

/// Sends `POST /check`. Returns `None` if the agent does not know that request.
async fn request_tests(
    remote: &Remote,
    member: &Member,
    body: &Value,
    limit: Duration,
) -> Result<Option<Vec<Problem>>, String> {
    let Answer { status, body, .. } = remote
        .members
        .call(member, Method::POST, "check", Some(body), limit)
        .await?;
    match (status, serde_json::from_str::<Value>(&body)) {
        (200, Ok(document)) => Ok(Some(Problem::list_from_json(&document["problems"]))),
        (501, _) => Ok(None),
        _ => Err(format!("status code {status}")),
    }
}
