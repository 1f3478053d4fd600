//! `restart --rolling`: restarts the members one at a time, and replaces the restart of the leader by a switchover.

mod plan;

use std::time::Duration;

use itertools::Itertools;
use jiff::Timestamp;
use primacy_client::check::{Failover, judge};
use primacy_client::long_operation::Kind;
use primacy_client::observe::facts::{Depth, collect, examine};
use primacy_client::operations::overrides::Overrides;
use primacy_client::operations::{Status, switchover, synchronous};
use primacy_model::{Member, MemberName, ProblemKind};

use self::plan::{Plan, Selection, Step};
use super::{CHECK_TIMEOUT, Site, Snapshot, report, require, wait_for};
use crate::Failure;
use crate::cli::Options;
use crate::console::ErrorStream;
use crate::context::Context;
use crate::error::refuse;
use crate::procedures::{claim, restart};
use crate::schedule::past;
use crate::signals::termination;

/// Maximum time for each wait, unless `--timeout` is given. It is the default of `primary_start_timeout`.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(300);

/// Time in which no further member may report a pending restart before `--pending` selects them. A script runs the command right after
/// `edit-config`, and an agent needs about a second to apply a change.
const SETTLE_DELAY: Duration = Duration::from_secs(2);

/// Refuses options that would be ignored. Without `--rolling`, a `--dry-run` would restart members.
pub(crate) fn validate(options: &Options) -> Result<(), Failure> {
    let is_given = |name: &&str| options.is_set(name) || options.text(name).is_some();
    let first_of = |names: &[&'static str]| names.iter().copied().find(is_given);
    if !options.is_set("rolling") {
        return match first_of(&[
            "no-switchover",
            "return",
            "since",
            "dry-run",
            "max-downtime",
        ]) {
            Some(name) => Err(options.invalid(format!("'--{name}' needs '--rolling'."))),
            None => Ok(()),
        };
    }
    if !options.texts("MEMBER_NAMES").is_empty() {
        return Err(options.invalid("'--rolling' takes no member names."));
    }
    for (option, excluded) in [
        ("rolling", &["role", "any", "scheduled", "pg-version"][..]),
        ("pending", &["since"]),
        ("no-switchover", &["return", "max-downtime"]),
    ] {
        if let Some(name) = first_of(excluded).filter(|_| is_given(&option)) {
            return Err(options.invalid(format!("'--{option}' cannot be used with '--{name}'.")));
        }
    }
    Ok(())
}

pub(crate) async fn run(context: &mut Context) -> Result<(), Failure> {
    let options = &context.options;
    let timeout = options.seconds("timeout")?.unwrap_or(DEFAULT_TIMEOUT);
    let max_downtime = options.seconds("max-downtime")?;
    let since = options.text("since").map(past).transpose()?;
    let selection = match options.is_set("pending") {
        true => Selection::Pending,
        false => since.map_or(Selection::All, Selection::StartedBefore),
    };
    let target = context.target_of_own_group()?;
    let site = Site {
        name: match target.group {
            Some(group) => format!("group {group} of {}", target.scope),
            None => target.scope.clone(),
        },
        remote: context.connect()?,
        target,
    };
    let progress = ErrorStream::of(&context.console);
    site.require_free(Kind::RollingRestart).await?;
    let checked = check(
        &site,
        &progress,
        selection,
        !options.is_set("no-switchover"),
    )
    .await;
    let (snapshot, plan, steps) =
        checked.map_err(|reason| Failure::refused(format!("{reason}. Nothing was changed")))?;
    if steps.is_empty() {
        return context.print(format!("No member of {} needs a restart.", site.name));
    }
    if let Err(reason) = require_downtime(&site, &snapshot, &steps, max_downtime).await {
        refuse!("{reason}. Nothing was changed");
    }
    let first_leader = steps.iter().find_map(|step| match step {
        Step::Switchover(leader) if options.is_set("return") => Some(leader),
        _ => None,
    });
    let again = match selection {
        Selection::Pending => "run the same command again".to_owned(),
        _ => format!(
            "run the same command with --since {:.3}",
            since.unwrap_or_else(Timestamp::now)
        ),
    };

    context.print(format!("Rolling restart of {}:", site.name))?;
    let back = first_leader.map(|name| format!("switch back to {name}"));
    for (number, step) in (1..).zip(steps.iter().map(Step::to_string).chain(back)) {
        context.print(format!("  {number}. {step}"))?;
    }
    if let Some(name) = plan::indispensable_standby(&snapshot)
        && plan.is_due(&snapshot, name)
    {
        context.print(format!(
            "Warning: commits wait while {name} restarts, because synchronous_mode_strict is on and no other standby can replace it."
        ))?;
    }
    if context.options.is_set("dry-run") {
        return context.print("Nothing was changed.");
    }
    context.confirm("Continue?", "Aborted restart").await?;

    let signal = termination()?;
    context.console.set_terminal_in_use(true);
    report(
        &progress,
        format!("to continue after an interruption, {again}"),
    );
    let mut rolling = Rolling {
        site: &site,
        plan,
        max_downtime,
        timeout,
        progress,
        overrides: Overrides::new(&site.remote, &site.target),
    };
    let work = Box::pin(async {
        tokio::select! {
            result = rolling.run(first_leader) => result,
            () = signal => Err("interrupted. A request that was sent continues".into()),
        }
    });
    let result = claim::during(
        context,
        &site.remote,
        &site.target,
        Kind::RollingRestart,
        work,
    )
    .await?;
    if let Err(reason) = rolling.overrides.restore().await {
        context.warn(reason);
    }
    match (result, first_leader) {
        (Ok(snapshot), _) => finish(context, &site, &snapshot),
        (Err(reason), None) => refuse!("{reason}\nTo continue, {again}"),
        (Err(reason), Some(name)) => refuse!(
            "{reason}\nTo continue, {again}. If {name} no longer leads, only `primacy switchover --candidate {name}` returns to it"
        ),
    }
}

/// Tests the cluster, and plans the steps.
async fn check(
    site: &Site,
    progress: &ErrorStream,
    selection: Selection,
    may_switch_over: bool,
) -> Result<(Snapshot, Plan, Vec<Step>), String> {
    let healthy = async || {
        let snapshot = Snapshot::read(site).await?;
        plan::require_healthy(&snapshot).map(|()| snapshot)
    };
    let mut snapshot = wait_for(progress, CHECK_TIMEOUT, healthy).await?;
    let mut may_grow = matches!(selection, Selection::Pending);
    while may_grow {
        let before = with_pending_restart(&snapshot).count();
        tokio::time::sleep(SETTLE_DELAY).await;
        snapshot = wait_for(progress, CHECK_TIMEOUT, healthy).await?;
        may_grow = with_pending_restart(&snapshot).count() > before;
    }
    let cluster = snapshot.cluster;
    // By themselves, the members look for a new release only every ten minutes.
    let problems = examine(&site.remote, &site.target, &cluster, None)
        .await
        .problems;
    let snapshot = wait_for(progress, CHECK_TIMEOUT, healthy).await?;
    let outdated = problems.iter().filter(|it| it.is(ProblemKind::Outdated));
    let outdated: Vec<&str> = outdated.map(|it| it.member.as_str()).collect();
    let plan = Plan::new(&snapshot, selection, &outdated, may_switch_over);
    let fatal = [ProblemKind::SettingsRefused, ProblemKind::InvalidFile];
    for problem in &problems {
        let is_due = plan.is_due(&snapshot, &problem.member.as_str().into());
        require!(
            !is_due || !fatal.iter().any(|it| problem.is(*it)),
            "{}",
            problem.text
        );
    }
    let steps = plan.steps(&snapshot)?;
    Ok((snapshot, plan, steps))
}

/// Fails if one of the steps may stop writes for longer than `limit`. The time of a restart has no forecast.
async fn require_downtime(
    site: &Site,
    snapshot: &Snapshot,
    steps: &[Step],
    limit: Option<Duration>,
) -> Result<(), String> {
    for step in steps.iter().filter(|_| limit.is_some()) {
        match step {
            Step::Switchover(_) => {
                choose_candidate(site, snapshot, None, limit).await?;
            }
            Step::RestartStandby(name) if plan::indispensable_standby(snapshot) != Some(name) => {}
            Step::RestartStandby(name) | Step::RestartLeader(name, _) => {
                return Err(format!(
                    "--max-downtime cannot be kept: writes would stop for the whole restart of {name}"
                ));
            }
        }
    }
    Ok(())
}

/// Returns `wanted`, or else the best standby, if it passes the tests of `switchover --dry-run`.
async fn choose_candidate(
    site: &Site,
    snapshot: &Snapshot,
    wanted: Option<&MemberName>,
    limit: Option<Duration>,
) -> Result<Member, String> {
    let mut obstacle = "no suitable standby is synchronous".to_owned();
    let mut candidates = plan::candidates(snapshot);
    candidates.retain(|it| wanted.is_none_or(|name| *name == it.name));
    let facts = collect(
        &site.remote,
        &site.target,
        &snapshot.cluster,
        Depth::Thorough,
    )
    .await;
    let successors = facts.successors(None);
    candidates.sort_by_key(|member| {
        successors
            .iter()
            .position(|it| *it == member.name)
            .unwrap_or(usize::MAX)
    });
    for candidate in candidates {
        let report = judge(&facts, Some(&candidate.name));
        match (
            report.require_downtime(limit),
            report.failover,
            report.drawback,
        ) {
            (_, Failover::Fails(reason), _) | (Err(reason), ..) | (.., Some(reason)) => {
                obstacle = reason
            }
            _ => return Ok(candidate.clone()),
        }
    }
    Err(format!("no member is ready for a switchover: {obstacle}"))
}

fn with_pending_restart(snapshot: &Snapshot) -> impl Iterator<Item = &MemberName> {
    let names = snapshot.statuses.keys();
    names.filter(|name| snapshot.status(name).is_ok_and(|it| it.has_pending_restart))
}

fn finish(context: &mut Context, site: &Site, snapshot: &Snapshot) -> Result<(), Failure> {
    let (leader, _) = snapshot.leader().map_err(Failure::Refused)?;
    context.print(format!(
        "The rolling restart of {} is complete, and {} leads.",
        site.name, leader.name
    ))?;
    match with_pending_restart(snapshot).join(", ") {
        names if names.is_empty() => context.print("Nothing is left to do."),
        names => context.print(format!(
            "Still to do: a restart is pending on {names}. Run the command with --pending."
        )),
    }
}

struct Rolling<'a> {
    site: &'a Site,
    plan: Plan,
    max_downtime: Option<Duration>,
    timeout: Duration,
    progress: ErrorStream,
    overrides: Overrides<'a>,
}

impl Rolling<'_> {
    /// Performs all steps, and returns the final state.
    async fn run(&mut self, first_leader: Option<&MemberName>) -> Result<Snapshot, String> {
        let mut snapshot = self.wait_until_ready(None).await?;
        while let Some(step) = self.plan.steps(&snapshot)?.first() {
            report(&self.progress, step.to_string());
            let restarted = match step {
                Step::RestartStandby(name) | Step::RestartLeader(name, _) => {
                    let member = snapshot.cluster.member(name);
                    let member = member.ok_or_else(|| format!("{name} has left the cluster"))?;
                    let role = match snapshot.status(name)? {
                        status if status.is_primary => "primary",
                        status if status.is_standby_leader => "standby_leader",
                        _ => "replica",
                    };
                    restart::restart_in_role(&self.site.remote, member, role).await?;
                    Some(name)
                }
                Step::Switchover(leader) => {
                    self.switch_over(leader, None).await?;
                    None
                }
            };
            snapshot = self.wait_until_ready(restarted).await?;
        }
        if let Some(name) = first_leader.filter(|it| !snapshot.cluster.is_led_by(it)) {
            report(&self.progress, format!("switch back to {name}"));
            if synchronous::needs_raise(&snapshot.cluster, name)
                && let Some(change) =
                    synchronous::raise(&mut self.overrides, &snapshot.cluster, self.timeout).await?
            {
                report(&self.progress, change);
            }
            self.switch_over(&snapshot.leader()?.0.name, Some(name))
                .await?;
            self.overrides.restore().await?;
            snapshot = self.wait_until_ready(None).await?;
        }
        Ok(snapshot)
    }

    async fn wait_until_ready(&self, restarted: Option<&MemberName>) -> Result<Snapshot, String> {
        let mut mark = None;
        wait_for(&self.progress, self.timeout, async || {
            let snapshot = Snapshot::read(self.site).await?;
            if let Some(name) = restarted {
                snapshot.status(name)?;
                require!(
                    !self.plan.is_due(&snapshot, name),
                    "{name} has not restarted"
                );
            }
            let mark = *mark.get_or_insert(snapshot.leader()?.1.position);
            self.plan.require_ready(&snapshot, mark).map(|()| snapshot)
        })
        .await
    }

    /// Switches over to `wanted`, or to the best standby that passes the tests of `switchover --dry-run`. Does nothing if another member
    /// leads by now.
    async fn switch_over(
        &self,
        leader: &MemberName,
        wanted: Option<&MemberName>,
    ) -> Result<(), String> {
        let Site { remote, target, .. } = self.site;
        let choose = async || {
            let snapshot = Snapshot::read(self.site).await?;
            if snapshot.leader()?.0.name != *leader {
                return Ok(None);
            }
            let candidate =
                choose_candidate(self.site, &snapshot, wanted, self.max_downtime).await?;
            Ok(Some((snapshot.cluster, candidate)))
        };
        let deadline = tokio::time::Instant::now() + self.timeout;
        while let Some((cluster, candidate)) =
            wait_for(&self.progress, self.timeout, &choose).await?
        {
            let plan = switchover::Plan::switch_to(&cluster, candidate, self.max_downtime);
            let progress = |text: &str| report(&self.progress, text);
            let timeout = tokio::time::sleep(self.timeout);
            let outcome =
                switchover::request(remote, target, &cluster, &plan, progress, timeout).await;
            // A restarted standby may take its synchronous role back just after the choice.
            let is_outdated = outcome.status == Status::Refused
                && tokio::time::Instant::now() < deadline
                && remote
                    .read(target)
                    .await
                    .is_ok_and(|it| it.sync.standbys != cluster.sync.standbys);
            if !is_outdated {
                progress(&switchover::confirmation(outcome)?);
                break;
            }
        }
        Ok(())
    }
}
