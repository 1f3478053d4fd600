//! Answers the five questions that an operator has after a change of leader.

use itertools::Itertools;
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use primacy_model::{Cluster, ReplicationState, Severity};

use super::changes::{Commits, LeaderChange, Outage};
use super::doubts::Doubt;
use super::losses::Loss;
use crate::global_config;
use crate::history::{span, time};

/// `present` is the cluster now, if no change has followed this one.
pub fn summary(
    change: &LeaderChange,
    present: Option<&Cluster>,
    zone: &TimeZone,
) -> [(&'static str, String); 5] {
    let (from, to) = (
        change.from.as_deref().unwrap_or_default(),
        change.to.as_deref().unwrap_or("no leader"),
    );
    let kind = match change.outage {
        Outage::Restart => format!("restart of PostgreSQL on {to}"),
        Outage::Restore => format!("restore on {to}"),
        _ if from == to => format!("{to} lost the leader lock, and took it again"),
        _ if change.is_switchover() => format!("switchover from {from} to {to}"),
        _ => format!("failover from {from} to {to}"),
    };
    let commits = match change.commits {
        _ if change.to.is_none() => "that depends on the member that takes over".into(),
        _ if change.outage == Outage::Restore => {
            "all commits after the target of the restore are missing".into()
        }
        _ if change.outage == Outage::StandbyCluster => {
            "a standby cluster acknowledges no commits".into()
        }
        _ if from == to => format!("{to} continues with its own data"),
        Commits::All => format!("none is missing: {to} has all WAL of the clean shutdown"),
        _ if let Loss::Counted(member, lost) = &change.loss => {
            let verdict = match (lost.count, change.commits) {
                (Some(0), _) => "none is missing: ",
                (_, Commits::Synchronous) => "no synchronous commit is missing: ",
                _ => "",
            };
            format!("{verdict}{}", lost.describe(member))
        }
        Commits::Synchronous => {
            format!("no synchronous commit is missing: {to} was a confirmed standby")
        }
        Commits::Unconfirmed => {
            format!(
                "the last acknowledged commits can be missing: {to} was not known to be synchronous"
            )
        }
        Commits::Unknown => {
            format!("unknown: no journal shows whether {to} was a synchronous standby")
        }
    };
    [
        (
            "When",
            format!("{}, {kind}", time(change.outage_began(), zone, true)),
        ),
        (
            "Why",
            change
                .cause
                .clone()
                .unwrap_or_else(|| "no journal has the reason".into()),
        ),
        ("How long", duration(change, present)),
        ("Commits", commits),
        ("To do", remaining_work(change, present)),
    ]
}

fn duration(change: &LeaderChange, present: Option<&Cluster>) -> String {
    const DISK_PROBLEM: &str =
        "the primary had a problem with its disk, so writes may have failed earlier too";
    let since = |end: Timestamp| span(end.duration_since(change.outage_began()));
    let mut text = match (change.is_unfinished(), longest_wait(change)) {
        _ if change.outage == Outage::StandbyCluster => format!(
            "{} until the standby cluster had a leader",
            since(change.ended())
        ),
        _ if change.outage == Outage::LockOnly => format!(
            "{} without a leader lock; PostgreSQL stayed the primary",
            since(change.ended())
        ),
        // In a pause, a primary continues without the lock.
        (true, _)
            if change.outage != Outage::Restart
                && present.is_some_and(|it| global_config(it).pause) =>
        {
            format!(
                "{} without a leader so far, in a pause",
                since(Timestamp::now())
            )
        }
        (true, _) if present.is_some() && change.had_disk_problem => format!(
            "at least {} without writes so far; {DISK_PROBLEM}",
            since(Timestamp::now())
        ),
        (true, _) if present.is_some() => {
            format!("{} without writes so far", since(Timestamp::now()))
        }
        _ if change.began_earlier => format!(
            "at least {} without writes; the start is missing, because the agent was down too",
            since(change.ended())
        ),
        _ if change.had_disk_problem => format!(
            "at least {} without writes; {DISK_PROBLEM}",
            since(change.ended())
        ),
        (false, _) if change.outage == Outage::Restart => {
            format!("{} without writes", since(change.ended()))
        }
        (false, Some((wait, what))) => format!(
            "{} without writes; the longest wait was {} {what}",
            since(change.ended()),
            span(wait)
        ),
        _ => format!("at least {} without writes", since(change.ended())),
    };
    if !change.missing.is_empty() {
        text += &format!(
            ". An estimate: the journal of {} is missing",
            change.missing.iter().join(" and of ")
        );
    } else if let Some(doubt) = change.doubt.filter(|_| !change.began_earlier) {
        text += match doubt {
            Doubt::Start => ". An estimate: no commit confirms when writes stopped",
            Doubt::End => {
                ". An estimate: PostgreSQL may have accepted writes before its agent saw it"
            }
        };
    }
    text
}

fn longest_wait(change: &LeaderChange) -> Option<(SignedDuration, &'static str)> {
    let without_store = |start: Timestamp, end: Timestamp| -> SignedDuration {
        change
            .without_store
            .iter()
            .map(|it| {
                end.min(it.1)
                    .duration_since(start.max(it.0))
                    .max(SignedDuration::ZERO)
            })
            .sum()
    };
    let phases = change
        .phases()
        .into_iter()
        .filter(|it| it.end <= change.ended());
    let phases = phases.map(|it| {
        (
            it.end.duration_since(it.start) - without_store(it.start, it.end),
            it.meaning,
        )
    });
    let others = [
        (without_store(change.began, change.ended()), "for the store"),
        (
            change.began.duration_since(change.outage_began()),
            "in the failover before this one",
        ),
    ];
    phases.chain(others).max().filter(|it| it.0.is_positive())
}

fn remaining_work(change: &LeaderChange, present: Option<&Cluster>) -> String {
    let from = change.from.as_deref().unwrap_or_default();
    let Some(cluster) = present else {
        return match change.repaired {
            Some(_) => format!(
                "{from} has followed the new leader. `primacy check` shows the present state"
            ),
            None => "`primacy check` shows the present state".into(),
        };
    };
    let follows = cluster.is_led_by(from)
        || change.repaired.is_some()
        || cluster
            .member(from)
            .is_some_and(|it| it.data.replication_state == Some(ReplicationState::Streaming));
    let is_expected = cluster.member(from).is_some()
        || cluster
            .absent_members()
            .any(|it| it == primacy_model::slot_name(from));
    let problem = cluster
        .problems()
        .into_iter()
        .find(|it| it.severity != Severity::Acknowledged);
    let is_journal_missing = change.missing.iter().any(|it| *it == *from);
    // The console keeps the journal of a host that it has watched fail.
    let is_down = is_journal_missing || cluster.member(from).is_none();
    let may_have_lost = change.is_unconfirmed();
    let is_counted = change.loss.counted_by(change.from.as_ref()).is_some();
    let is_on_disk = may_have_lost && !follows && !is_counted;
    let on_disk = "Its disk has any missing commits, which Primacy saves before the repair. If that host runs Patroni or a release before 0.4.0, copy its data directory before its agent starts, because that agent erases them";
    match problem {
        _ if cluster.is_unlocked() => {
            "no member leads. The last entry of each member below says what it waits for, and `primacy list` what you can do".into()
        }
        _ if !follows && is_expected && is_down => match is_on_disk {
            true => format!("start the host of {from}. {on_disk}"),
            false => format!("start the host of {from}, or replace it"),
        },
        Some(problem) => format!("{problem}. Then run `primacy check`"),
        None if change.is_blocked => {
            "wait for PostgreSQL. The last entries below say what it is doing".into()
        }
        None if is_on_disk && !is_expected => {
            format!("start {from}, if it still exists. {on_disk}")
        }
        None if is_on_disk => {
            format!("wait until {from} streams again (`primacy list`). {on_disk}")
        }
        None if !follows && is_expected => {
            format!("wait until {from} streams again (`primacy list`)")
        }
        None => match &change.loss {
            Loss::Counted(member, lost) if lost.may_be_missed() => {
                format!("restore the commits that {member} had, unless you have done so")
            }
            loss if may_have_lost && (*loss == Loss::Uncounted || is_journal_missing) => format!(
                "check whether the application misses commits: {from} follows again, and no journal has their number"
            ),
            _ if let Some(absent) = cluster.absent_members().next() => format!("start the host of {absent}. Then run `primacy check`"),
            _ => "nothing: no member reports a problem".into(),
        },
    }
}
