//! Follows an upgrade in the store, and prints its result.

use std::collections::HashMap;
use std::time::Duration;

use itertools::Itertools;
use primacy_client::{Remote, Target};
use primacy_model::{
    Cluster, Member, MemberName, Problem, ProblemKind, Role, State, UpgradePhase, UpgradeRecord,
    UpgradeState,
};
use tokio::time::Instant;

use crate::Failure;
use crate::context::Context;
use crate::error::refuse;
use crate::render::upgrade::{activity, meaning, streams};
use crate::signals::termination;

/// Time between two reads of the store. It limits the precision of the printed outage.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum time to wait for the members after the outcome is known. It covers a failover and a restart with default timings.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(120);

/// Prints the progress until the operator need not wait any longer, and then the result. Returns the last phase.
pub(super) async fn follow(
    context: &mut Context,
    remote: &Remote,
    target: &Target,
    id: &str,
) -> Result<UpgradePhase, Failure> {
    let signal = termination()?;
    context.console.set_terminal_in_use(true);
    let (record, cluster) = tokio::select! {
        last = watch(context, remote, target, id) => last?,
        () = signal => {
            context.console.error(
                "\nInterrupted. The agents continue: `primacy upgrade` follows them, and `primacy upgrade --abort` stops them before the point of no return.\n",
            );
            return Err(Failure::Reported(1));
        }
    };
    context.print(result(&record))?;
    let work = remaining_work(&record, &cluster);
    if !work.is_empty() {
        context.print(format!("Still to do:\n  {}", work.join("\n  ")))?;
    }
    Ok(record.phase)
}

async fn watch(
    context: &mut Context,
    remote: &Remote,
    target: &Target,
    id: &str,
) -> Result<(UpgradeRecord, Cluster), Failure> {
    let mut printer = Printer::default();
    let (mut stopped_at, mut decided_at) = (None, None);
    let mut is_first = true;
    loop {
        let cluster = match remote.read(target).await {
            Ok(cluster) => cluster,
            Err(error) => {
                printer.print(context, None, format!("waiting for the store: {error}"))?;
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            }
        };
        let Some(record) = cluster.upgrade_record().filter(|it| it.id == id) else {
            refuse!("the record of this upgrade was replaced or deleted: see `primacy list`");
        };
        let (phase, now) = (record.phase, Instant::now());
        if printer.phase.replace(phase) != Some(phase) {
            printer.print(context, None, meaning(phase).into())?;
        }
        for member in &cluster.members {
            if let Some(text) = activity(record, &cluster, member) {
                printer.print(context, Some(&member.name), text)?;
            }
        }
        let primary = primary(record, &cluster);
        if phase == UpgradePhase::Converting && !is_first {
            stopped_at.get_or_insert(now);
        }
        if let Some(primary) = primary.filter(|_| !phase.is_undecided())
            && let Some(stopped_at) = stopped_at.take()
        {
            let seconds = (now - stopped_at).as_secs_f64();
            let text = format!("{} accepts writes after {seconds:.1} s", primary.name);
            printer.print(context, None, text)?;
        }
        let is_decided = is_decided(record, &cluster);
        // A standby that never streams keeps the record from changing.
        if is_decided || record.archive_ready {
            let is_late = now >= *decided_at.get_or_insert(now) + SETTLE_TIMEOUT;
            // The present state of the servers says nothing about an upgrade that ended long ago.
            let is_running = primary.is_some() || (is_first && phase.is_over());
            if is_late || (is_decided && is_running && busy_members(record, &cluster).is_empty()) {
                return Ok((record.clone(), cluster));
            }
        }
        is_first = false;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[derive(Default)]
struct Printer {
    phase: Option<UpgradePhase>,
    /// The last line about each member, and about the cluster.
    last: HashMap<Option<MemberName>, String>,
}

impl Printer {
    fn print(
        &mut self,
        context: &mut Context,
        member: Option<&MemberName>,
        text: String,
    ) -> Result<(), Failure> {
        if self.last.insert(member.cloned(), text.clone()).as_ref() == Some(&text) {
            return Ok(());
        }
        let time = jiff::ZonedDateTime::now().strftime("%H:%M:%S");
        let phase = self.phase.map_or("", UpgradePhase::as_str);
        let name = member.map_or_else(String::new, |name| format!("{name}: "));
        context.print(format!("{time}  {phase:10}  {name}{text}"))
    }
}

/// Returns the leader if it accepts writes with the version that the phase requires.
fn primary<'a>(record: &UpgradeRecord, cluster: &'a Cluster) -> Option<&'a Member> {
    let leader = cluster.leader_member()?;
    let state = record.progress_of(cluster, &leader.name).map(|it| it.state);
    let has_version = match record.phase {
        UpgradePhase::Committed | UpgradePhase::Finished => {
            matches!(
                state,
                Some(UpgradeState::Exchanged | UpgradeState::Finished)
            )
        }
        _ => matches!(state, Some(UpgradeState::Undone) | None),
    };
    let data = &leader.data;
    (has_version && data.role == Some(Role::Primary) && data.state == Some(State::Running))
        .then_some(leader)
}

/// Returns whether the record changes no more, or only after the operator has acted.
fn is_decided(record: &UpgradeRecord, cluster: &Cluster) -> bool {
    let waits_for_member =
        record.keep.is_some() || absent_members(record, cluster).next().is_some();
    match record.phase {
        UpgradePhase::Finished | UpgradePhase::Aborted => true,
        UpgradePhase::Committed if record.archive_ready => waits_for_member,
        UpgradePhase::Committed | UpgradePhase::Reverted => {
            record.archive_ready || archive_problem(cluster).is_some()
        }
        UpgradePhase::Preparing | UpgradePhase::Converting | UpgradePhase::Staging => false,
    }
}

/// Returns the members that have not reached the final state of the phase.
fn busy_members<'a>(record: &UpgradeRecord, cluster: &'a Cluster) -> Vec<&'a MemberName> {
    let is_busy = |member: &&Member| {
        let Some(progress) = record.progress_of(cluster, &member.name) else {
            return false;
        };
        match (progress.state, record.phase) {
            (UpgradeState::Finished | UpgradeState::Undone | UpgradeState::LeftBehind, _) => false,
            (UpgradeState::Staged, UpgradePhase::Committed) => {
                record.keep.as_ref() != Some(&member.name)
            }
            (UpgradeState::Exchanged, UpgradePhase::Committed) => {
                !streams(member) && !cluster.is_led_by(&member.name)
            }
            _ => true,
        }
    };
    let busy = cluster.members.iter().filter(is_busy);
    busy.map(|member| &member.name).collect()
}

fn absent_members<'a>(
    record: &'a UpgradeRecord,
    cluster: &Cluster,
) -> impl Iterator<Item = &'a MemberName> {
    (record.members.iter()).filter(|name| cluster.member(name).is_none())
}

fn archive_problem(cluster: &Cluster) -> Option<Problem> {
    let mut problems = cluster.problems().into_iter();
    problems.find(|it| it.is(ProblemKind::UpgradeArchive))
}

fn result(record: &UpgradeRecord) -> String {
    let (from, to) = (record.from, record.to);
    match record.phase {
        UpgradePhase::Aborted => format!(
            "The upgrade to PostgreSQL {to} was aborted, and the cluster stays on {from}: {}",
            record.error.as_deref().unwrap_or("no reason was recorded")
        ),
        UpgradePhase::Reverted => format!("The upgrade to PostgreSQL {to} was reverted to {from}."),
        _ => format!("The cluster was upgraded from PostgreSQL {from} to {to}."),
    }
}

fn remaining_work(record: &UpgradeRecord, cluster: &Cluster) -> Vec<String> {
    let mut work = Vec::from_iter(archive_problem(cluster).map(|it| it.to_string()));
    if record.phase == UpgradePhase::Committed {
        work.extend(record.keep.iter().map(|kept| {
            format!("run `primacy upgrade --finish` or `--revert`: until then, {kept} stays stopped, and its slot retains WAL")
        }));
        work.extend(absent_members(record, cluster).map(|name| {
            format!("start the agent of {name}, or run `primacy upgrade --finish` to delete the old files without it")
        }));
    }
    let is_left_behind = |member: &&Member| {
        let progress = record.progress_of(cluster, &member.name);
        progress.is_some_and(|it| it.state == UpgradeState::LeftBehind)
    };
    let left_behind = cluster.members.iter().filter(is_left_behind);
    work.extend(left_behind.map(|it| format!("run `primacy reinit` for {}", it.name)));
    if let busy @ [_, ..] = &busy_members(record, cluster)[..] {
        let names = busy.iter().join(", ");
        work.push(format!("find out what {names} waits for: `primacy why`"));
    }
    if matches!(
        record.phase,
        UpgradePhase::Committed | UpgradePhase::Finished
    ) {
        work.extend(record.conversion.iter().flat_map(|it| it.work.clone()));
    }
    work.extend(record.remaining_work.iter().cloned());
    work
}
