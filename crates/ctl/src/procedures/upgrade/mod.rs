//! `upgrade`: starts a major upgrade, and shows its progress.
//!
//! The agents do the work. The command keeps no state, so it may be interrupted and run again.

mod check;
mod progress;

use std::time::Duration;

use primacy_client::{Remote, Target, store_deadline};
use primacy_config::scalar::difference;
use primacy_dcs::{Expected, Outcome};
use primacy_model::{Cluster, UpgradePhase, UpgradeRecord};
use primacy_net::Method;
use serde_json::{Value, json};

use self::check::Report;
use crate::Failure;
use crate::cli::Options;
use crate::config_change;
use crate::context::Context;
use crate::error::refuse;

/// Minimum of the default of `--max-outage`, in seconds. A short estimate leaves no time for a slow stop.
const MIN_DEFAULT_OUTAGE: f64 = 60.0;
/// Maximum time for the leader to repeat its quick checks, which include an `initdb` and a trial start.
const START_TIMEOUT: Duration = Duration::from_secs(300);
/// The exit code if nothing was changed.
const REFUSED: u8 = 3;

/// What the operator asks for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Request {
    Start(u32),
    Follow,
    Abort,
    Finish,
    Revert,
}

pub(crate) async fn run(context: &mut Context) -> Result<(), Failure> {
    let request = Request::read(&context.options)?;
    let target = context.target_of_own_group()?;
    let remote = context.connect()?;
    let cluster = remote.read(&target).await.map_err(refused)?;
    let last = cluster.upgrade_record();
    let id = match request {
        Request::Start(to) => match last.filter(|last| is_same(last, to, &cluster)) {
            Some(last) if !context.options.is_set("check") => {
                context.print(format!(
                    "The upgrade to PostgreSQL {to} has already begun, with the options of that run."
                ))?;
                last.id.clone()
            }
            _ => match start(context, &remote, &target, cluster, to).await? {
                Some(id) => id,
                None => return Ok(()),
            },
        },
        Request::Follow => record(&target, &cluster)?.id.clone(),
        _ => change(context, &remote, &target, cluster, request).await?,
    };
    let phase = progress::follow(context, &remote, &target, &id).await?;
    match (phase, request) {
        (UpgradePhase::Aborted, Request::Abort) | (UpgradePhase::Reverted, Request::Revert) => {
            Ok(())
        }
        (UpgradePhase::Aborted | UpgradePhase::Reverted, _) => Err(Failure::Reported(1)),
        _ => Ok(()),
    }
}

impl Request {
    fn read(options: &Options) -> Result<Self, Failure> {
        let to = options.parsed("to", "a major version, such as 18", |it| it.parse().ok())?;
        let flag = |name, request| options.is_set(name).then_some(request);
        let given = [
            to.map(Request::Start),
            flag("abort", Request::Abort),
            flag("finish", Request::Finish),
            flag("revert", Request::Revert),
        ];
        let mut given = given.into_iter().flatten();
        let request = given.next().unwrap_or(Request::Follow);
        if given.next().is_some() {
            return Err(options.invalid("Give only one of --to, --abort, --finish, and --revert."));
        }
        let with_values = ["set", "pg", "max-outage", "keep", "recreate-slot"];
        let needs_version = (with_values.into_iter())
            .find(|name| options.text(name).is_some())
            .or(options.is_set("check").then_some("check"));
        match needs_version.filter(|_| to.is_none()) {
            Some(name) => Err(options.invalid(format!("--{name} needs --to."))),
            None => Ok(request),
        }
    }
}

/// Returns whether `record` is the upgrade to `to`, and has not failed.
fn is_same(record: &UpgradeRecord, to: u32, cluster: &Cluster) -> bool {
    let is_current = match record.phase {
        UpgradePhase::Finished => cluster.initialize.system_identifier() == record.new_identifier(),
        phase => !phase.is_over(),
    };
    record.to == to && is_current
}

/// Checks, asks, and starts the upgrade. Returns its id, or `None` after `--check`.
async fn start(
    context: &mut Context,
    remote: &Remote,
    target: &Target,
    cluster: Cluster,
    to: u32,
) -> Result<Option<String>, Failure> {
    let max_outage = context.options.seconds("max-outage")?;
    let mut body = order(&context.options, &cluster, to).map_err(refused)?;
    let report = check::run(context, remote, target, &cluster, &body).await?;
    let estimate = report.estimate_seconds.unwrap_or_default().ceil();
    let default = (3.0 * estimate).max(MIN_DEFAULT_OUTAGE);
    let max_outage = max_outage.map_or(default, |it| it.as_secs_f64().ceil()) as u64;
    body["max_outage"] = max_outage.into();
    context.print(format!(
        "Writes will stop for about {estimate} s. After {max_outage} s, the cluster returns to the old version."
    ))?;
    if context.options.is_set("check") {
        return Ok(None);
    }
    if !context.confirmed("Continue?").await? {
        return Err(Failure::Aborted);
    }

    let now = remote.read(target).await.map_err(refused)?;
    let names = |it: &Cluster| Vec::from_iter(it.members.iter().map(|it| it.name.clone()));
    let is_unchanged = names(&now) == names(&cluster) && now.leader_name() == cluster.leader_name();
    let Some(leader) = now.leader_member().filter(|_| is_unchanged) else {
        let text = "the members or the leader have changed since the checks: run the command again";
        return Err(Failure::Untested(text.into()));
    };
    let request =
        (remote.members).call(leader, Method::POST, "upgrade", Some(&body), START_TIMEOUT);
    let answer = match request.await {
        Ok(answer) => answer,
        Err(error) => refuse!(
            "no response from {}: {error}. The upgrade may have begun: `primacy upgrade` shows it",
            leader.name
        ),
    };
    let document: Value = serde_json::from_str(&answer.body).unwrap_or_default();
    if let (202, Some(id)) = (answer.status, document["id"].as_str()) {
        return Ok(Some(id.to_owned()));
    }
    check::print(context, &[(&leader.name, Report::of(Ok(answer)))])?;
    Err(Failure::Reported(REFUSED))
}

/// Returns the body of the requests to the agents.
fn order(options: &Options, cluster: &Cluster, to: u32) -> Result<Value, Failure> {
    let stored = cluster.config.as_ref().map(|it| it.value.clone());
    let stored = stored.unwrap_or_default();
    let mut edited = stored.clone();
    for assignment in options.texts("set") {
        config_change::set(&mut edited, &assignment)?;
    }
    for assignment in options.texts("pg") {
        config_change::set_parameter(&mut edited, &assignment)?;
    }
    Ok(json!({
        "to": to,
        "settings": difference(&stored, &edited),
        "keep": options.text("keep"),
        "recreate_slots": options.texts("recreate-slot"),
    }))
}

/// Writes the record for `--abort`, `--finish`, or `--revert`. Returns its id.
async fn change(
    context: &mut Context,
    remote: &Remote,
    target: &Target,
    mut cluster: Cluster,
    request: Request,
) -> Result<String, Failure> {
    let id = record(target, &cluster)?.id.clone();
    let mut is_confirmed = false;
    // The leader changes the record only a few times, so the loop ends.
    loop {
        let current = record(target, &cluster)?;
        let (Some(key), true) = (&cluster.upgrade, current.id == id) else {
            return Err(Failure::Untested("another upgrade has begun".into()));
        };
        let Some((next, question)) = next(current, &cluster, request).map_err(Failure::Untested)?
        else {
            return Ok(id);
        };
        if let Some(question) = question.filter(|_| !is_confirmed) {
            if !context.confirmed(&question).await? {
                return Err(Failure::Aborted);
            }
            is_confirmed = true;
        } else {
            let (store, expected) = (remote.cluster(target), Expected::Version(key.version));
            if let Outcome::Done(_) = store
                .write_upgrade(&next, expected, store_deadline())
                .await?
            {
                return Ok(id);
            }
        }
        cluster = remote.read(target).await?;
    }
}

/// Returns the next record and the question before it is written, or `None` if an earlier run has written it.
fn next(
    record: &UpgradeRecord,
    cluster: &Cluster,
    request: Request,
) -> Result<Option<(UpgradeRecord, Option<String>)>, String> {
    let (from, to, phase) = (record.from, record.to, record.phase.as_str());
    Ok(Some(match (request, record.phase) {
        (Request::Abort, UpgradePhase::Aborted)
        | (Request::Finish, UpgradePhase::Finished)
        | (Request::Revert, UpgradePhase::Reverted) => return Ok(None),
        // No question: writes may be waiting, and an abort loses nothing.
        (Request::Abort, _) => {
            let aborted = record.aborted("an operator ran `primacy upgrade --abort`");
            let late = || format!("the upgrade is {phase}: it has passed the point of no return");
            (aborted.ok_or_else(late)?, None)
        }
        (Request::Revert, _) => {
            let question = format!(
                "{} becomes the primary of PostgreSQL {from}. EVERY WRITE SINCE THE UPGRADE IS LOST, and the other members need `reinit`. Continue?",
                record.keep.as_deref().unwrap_or_default()
            );
            (record.reverted(cluster)?, Some(question))
        }
        _ => {
            let finishing = record.finishing(cluster);
            let early =
                || format!("the phase is {phase}: only a committed upgrade can be finished");
            let question = format!(
                "All members move to PostgreSQL {to}, and the files of {from} are deleted. Continue?"
            );
            (finishing.ok_or_else(early)?, Some(question))
        }
    }))
}

fn record<'a>(target: &Target, cluster: &'a Cluster) -> Result<&'a UpgradeRecord, Failure> {
    let scope = &target.scope;
    let text = match cluster.upgrade.as_ref().map(|key| &key.record) {
        Some(Ok(record)) => return Ok(record),
        Some(Err(it)) => format!("the key `upgrade` of {scope} cannot be read: {}", it.reason),
        None => format!("cluster {scope} has no upgrade: start one with --to VERSION"),
    };
    Err(Failure::Untested(text))
}

/// Gives a failure the exit code of a refusal.
fn refused(failure: impl ToString) -> Failure {
    Failure::Untested(failure.to_string())
}
