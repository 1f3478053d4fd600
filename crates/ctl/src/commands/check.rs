//! `check` and `switchover --dry-run`. They change nothing.

use jiff::Timestamp;
use primacy_client::check::{Failover, Report, judge};
use primacy_client::observe::facts::{
    Depth, RESPONSE_TIMEOUT, collect, failover_report_with, incident, read_with_members,
};
use primacy_client::operations::pause::is_for_rekey;
use primacy_client::{Error, Remote, Target};
use primacy_model::{Cluster, MemberName, Problem, ProblemKind};
use primacy_net::CertificateSource;
use tokio::time::Instant;

use crate::context::Context;
use crate::error::refuse;
use crate::host::cached_settings;
use crate::{Failure, haproxy};

pub(super) async fn run(context: &mut Context) -> Result<(), Failure> {
    let result = failover_report(context).await;
    let report = match (result, expired_keys(context).await) {
        (Err(error), Some(cause)) => {
            return Err(Failure::Untested(format!("{cause}. The error: {error}")));
        }
        (Ok(mut report), Some(cause)) => {
            let scope = context.configured_scope().unwrap_or_default();
            report
                .advice
                .push(Problem::new(ProblemKind::Expired, scope, cause));
            report
        }
        (result, None) => result.map_err(untested)?,
    };
    print(context, &report)
}

/// Returns the remedy if this host's certificate from `init` has expired. The agents report that too, but they refuse this command then.
async fn expired_keys(context: &Context) -> Option<String> {
    let section = context
        .section("ctl")
        .filter(|_| context.has_own_authorities())?;
    let (file, authority) = (section["certfile"].as_str()?, section["cacert"].as_str()?);
    let chain = CertificateSource::File(file.into())
        .validities(&[authority.into()], Instant::now() + RESPONSE_TIMEOUT)
        .await
        .ok()?;
    let end = chain.iter().map(|it| it.end).min()?;
    (end < Timestamp::now()).then(|| format!(
        "the certificate {file} expired on {}. Use `primacy join --renew`, as in \"Expired certificates\" in certificates.md",
        end.strftime("%F %T UTC")
    ))
}

/// Explains a store without a majority during `rekey`. The usual remedy would give up hosts that only have other keys.
pub(super) fn unfinished_rekey(context: &Context) -> Option<Problem> {
    let data_dir = context.section("postgresql")?["data_dir"].as_str()?;
    let text = "the store has no majority, and `primacy rekey` is unfinished: hosts with different keys cannot reach each other. \
        On a member with the new keys, run `primacy invite --address HOST | ssh HOST primacy join --rekey` for each host that is up, the leader too. \
        If most voters are down, start them first";
    is_for_rekey(&cached_settings(data_dir.as_ref()))
        .then(|| Problem::new(ProblemKind::StoreNoMajority, Problem::STORE, text))
}

/// `switchover --dry-run`.
pub(super) async fn dry_run(context: &mut Context) -> Result<(), Failure> {
    let limit = context.options.seconds("max-downtime")?;
    let mut report = switchover_report(context).await.map_err(untested)?;
    if let (Some(true), Err(reason)) = (report.works(), report.require_downtime(limit)) {
        report.failover = Failover::Fails(reason);
    }
    let mut sessions = report.routers.iter().map(|it| &it.sessions);
    if context.options.is_set("keep-sessions")
        && report.works() == Some(true)
        && sessions
            .any(|it| it.long_transactions > 0 || it.unmovable.values().any(|count| *count > 0))
    {
        let reason = "--keep-sessions cancels it, unless the sessions that it would close end within drain_timeout";
        report.failover = Failover::Fails(reason.into());
    }
    print(context, &report)
}

fn untested(failure: Failure) -> Failure {
    Failure::Untested(failure.to_string())
}

fn print(context: &mut Context, report: &Report) -> Result<(), Failure> {
    let text = match context.options.is_json()? {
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
    let depth = match context.options.is_set("all-databases") {
        true => Depth::AllDatabases,
        false => Depth::Thorough,
    };
    let (cluster, mut report) = match failover_report_with(&remote, &target, depth).await {
        Err(Error::NoMajority(problem)) => {
            let local = context.local_member(&target);
            return Ok(Report {
                incident: incident(&remote, None, local.as_slice()).await,
                problems: vec![unfinished_rekey(context).unwrap_or(*problem)],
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

async fn switchover_report(context: &Context) -> Result<Report, Failure> {
    let (target, remote) = (context.target_of_own_group()?, context.connect()?);
    let cluster = read_with_members(&remote, &target).await?;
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
    let site = super::switchover::requested_site(context, &cluster)?;
    Ok(judge_switchover(&remote, &target, &cluster, chosen, site).await)
}

/// Judges a switchover to the `chosen` member, to a member in `site`, or else to the best one.
pub(super) async fn judge_switchover(
    remote: &Remote,
    target: &Target,
    cluster: &Cluster,
    chosen: Option<MemberName>,
    site: Option<String>,
) -> Report {
    let facts = collect(remote, target, cluster, Depth::Thorough).await;
    // If no member of the site can take over, any of them shows a reason.
    let any = (cluster.members.iter())
        .find(|it| site.is_some() && it.data.site == site && !cluster.is_led_by(&it.name));
    let candidate = chosen
        .or_else(|| facts.successors(site.clone()).into_iter().next())
        .or(any.map(|it| it.name.clone()));
    Report {
        is_switchover: true,
        ..judge(&facts, candidate.as_ref()).settled()
    }
}
