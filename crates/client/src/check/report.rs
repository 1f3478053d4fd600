//! The result of `check`, as text and JSON.

use std::collections::BTreeSet;
use std::time::Duration;

use itertools::Itertools;
use jiff::{SignedDuration, Timestamp};
use primacy_model::Period;
use primacy_model::link::SiteReport;
use primacy_model::routing::RouterStatus;
use primacy_model::{BackupResults, Cluster, MemberName, Problem, ProblemKind, Severity, Verdict};
use serde_json::{Value, json};

use super::downtime::{ReplayDelay, whole_seconds};
use super::prospects::Prospect;
use super::sites::SiteLine;
use super::{Incident, causes, problem_lines, router_advice, router_line};
use crate::escape;
use crate::long_operation::LongOperation;

#[derive(Debug, Default, PartialEq, Eq)]
pub struct Report {
    pub incident: Option<Incident>,
    pub operation: Option<LongOperation>,
    pub failover: Failover,
    /// A critical problem of the successor that does not prevent its promotion. Procedures choose no such member by themselves.
    pub drawback: Option<String>,
    /// The store would lose its leader too. Its timeouts are unknown, so the forecast omits that time.
    pub needs_election: bool,
    /// Why `failover` is no verdict.
    pub doubt: Option<Doubt>,
    /// The question was about a switchover.
    pub is_switchover: bool,
    /// The standbys wait longer, because the leader could not rejoin by itself.
    pub awaits_repair: bool,
    /// The new primary would have no synchronous standby, and must not commit without one.
    pub blocks_commits: bool,
    pub replay: Option<ReplayDelay>,
    /// The time without writes in a switchover to the candidate.
    pub switchover_seconds: Option<u64>,
    /// The commits that may be lost although replication is synchronous: `in database shop (synchronous_commit = off)`.
    pub exceptions: Vec<String>,
    /// The databases that have unlogged tables.
    pub unlogged: Vec<String>,
    pub sites: Vec<SiteLine>,
    pub linked_sites: Vec<SiteReport>,
    pub prospects: Vec<Prospect>,
    pub problems: Vec<Problem>,
    /// Members whose agents cannot test their servers.
    pub untested: Vec<MemberName>,
    /// Everything that the verdict does not cover.
    pub not_tested: Vec<String>,
    pub routers: Vec<RouterStatus>,
    /// Warnings that change no exit status.
    pub advice: Vec<Problem>,
    pub backups: Backups,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Backups {
    /// Another tool may take them, or a problem names the obstacle.
    #[default]
    Unknown,
    NotEnabled,
    Last {
        end: Timestamp,
        age: SignedDuration,
        periods: Vec<Period>,
        results: Box<BackupResults>,
    },
}

impl Backups {
    pub fn lines(&self) -> Vec<String> {
        let (age, periods, results) = match self {
            Backups::Unknown => return Vec::new(),
            Backups::NotEnabled => {
                return vec![
                    "There are no backups, and no WAL is archived: run `primacy backup enable`."
                        .into(),
                ];
            }
            Backups::Last {
                age,
                periods,
                results,
                ..
            } if age.as_hours() < 2 => (format!("{} min", age.as_mins().max(0)), periods, results),
            Backups::Last {
                age,
                periods,
                results,
                ..
            } => (format!("{} h", age.as_hours()), periods, results),
        };
        let tests = results.lines(periods.iter().map(|it| it.from..=it.to));
        let periods = periods.iter().map(|it| format!("Restorable: {it}"));
        [format!("The last backup ended {age} ago.")]
            .into_iter()
            .chain(periods)
            .chain(tests.iter().map(|it| escape::line(it)))
            .collect()
    }
}

/// What would happen if the primary's host were lost now.
#[derive(Debug, PartialEq, Eq)]
pub enum Failover {
    Works {
        candidate: MemberName,
        seconds: u64,
        is_lossless: bool,
    },
    Fails(String),
}

impl Default for Failover {
    fn default() -> Self {
        Failover::Fails(String::new())
    }
}

#[derive(Debug, PartialEq, Eq)]
pub enum Doubt {
    /// The cluster is changing. The `withheld` problems are critical only if they last.
    Change {
        sign: String,
        withheld: Vec<Problem>,
    },
    /// This command cannot reach agents that probably run, or they have not run their trials.
    Untested,
    /// The facts may describe an earlier cluster. Another test can succeed.
    Outdated,
}

/// What the tests of HAProxy add to a report.
#[derive(Debug, Default)]
pub struct ProxyFindings {
    pub problems: Vec<Problem>,
    /// What was not tested, and why.
    pub untested: Vec<String>,
    /// Members that would not get the writes as the primary.
    pub unreached: BTreeSet<MemberName>,
    /// The longest time until HAProxy has seen the loss of a host, and the new primary.
    pub delay: Duration,
    pub advice: Option<Problem>,
}

impl Report {
    /// Returns a report without problems.
    pub fn new(failover: Failover) -> Self {
        Report {
            failover,
            ..Report::default()
        }
    }

    pub fn is_changing(&self) -> bool {
        matches!(self.doubt, Some(Doubt::Change { .. }))
    }

    pub(crate) fn is_outdated(&self) -> bool {
        self.doubt == Some(Doubt::Outdated)
    }

    /// Treats the present state as lasting, even if the cluster is changing.
    pub fn settled(mut self) -> Self {
        if let Some(Doubt::Change { withheld, .. }) =
            self.doubt.take_if(|it| matches!(it, Doubt::Change { .. }))
        {
            self.problems = Problem::distinct([withheld, self.problems].concat());
        }
        self.incident = self.incident.map(|it| it.agreeing_with(&self.problems));
        self
    }

    pub fn add_haproxy(&mut self, found: ProxyFindings, cluster: &Cluster) {
        if let Failover::Works {
            candidate, seconds, ..
        } = &mut self.failover
        {
            *seconds += found.delay.as_secs_f64().ceil() as u64;
            if found.unreached.contains(candidate) {
                self.failover = Failover::Fails(format!(
                    "{candidate} would take over, but HAProxy would not follow"
                ));
            }
        }
        self.problems =
            cluster.triage([std::mem::take(&mut self.problems), found.problems].concat());
        self.advice.extend(found.advice);
        self.not_tested.extend(found.untested);
    }

    /// Returns the exit status for monitoring.
    pub fn status(&self) -> u8 {
        let has = |severity| self.problems.iter().any(|it| it.severity == severity);
        match (&self.doubt, &self.failover) {
            _ if has(Severity::Critical) => 2,
            (Some(Doubt::Untested | Doubt::Outdated), _) => 3,
            (Some(Doubt::Change { .. }), _) => 1,
            (None, Failover::Works { .. }) => u8::from(has(Severity::Warning)),
            (None, Failover::Fails(_)) => 2,
        }
    }

    /// Returns whether the change of leader would work, if there is a verdict.
    pub fn works(&self) -> Option<bool> {
        self.doubt
            .is_none()
            .then_some(matches!(self.failover, Failover::Works { .. }))
    }

    /// Fails unless the forecast says that writes stop for at most `limit`.
    pub fn require_downtime(&self, limit: Option<Duration>) -> Result<(), String> {
        let Some(limit) = limit.map(|it| it.as_secs_f64()) else {
            return Ok(());
        };
        let reason = match &self.failover {
            Failover::Fails(reason) => reason.clone(),
            _ if let Some(drawback) = &self.drawback => drawback.clone(),
            _ if self.blocks_commits => {
                "commits would wait until a standby returns (synchronous_mode_strict)".into()
            }
            Failover::Works { seconds, .. } if *seconds as f64 <= limit => return Ok(()),
            Failover::Works { seconds, .. } => {
                let cause = (self.replay.as_ref())
                    .map(|it| format!(", because {} must replay {}", it.member, it.replay));
                format!(
                    "writes would stop for about {seconds} s{}",
                    cause.unwrap_or_default()
                )
            }
        };
        Err(format!("--max-downtime {limit} cannot be kept: {reason}"))
    }

    pub(crate) fn to_verdict(&self, at: Timestamp) -> Option<Verdict> {
        let problems = self
            .problems
            .iter()
            .filter(|it| it.since.is_none())
            .cloned()
            .collect();
        Some(Verdict {
            at,
            works: self.works()?,
            text: self.sentence(),
            problems,
        })
    }

    pub fn sentence(&self) -> String {
        let change = if self.is_switchover {
            "switchover"
        } else {
            "failover"
        };
        match (&self.doubt, &self.failover) {
            (Some(Doubt::Change { sign, .. }), _) => format!("There is no verdict yet: {sign}."),
            (Some(Doubt::Untested | Doubt::Outdated), Failover::Fails(reason)) => {
                format!("A {change} could not be tested: {reason}.")
            }
            (_, Failover::Fails(reason)) => format!("A {change} would fail now: {reason}."),
            (
                _,
                Failover::Works {
                    candidate,
                    seconds,
                    is_lossless,
                },
            ) => {
                let loss = match (is_lossless, self.exceptions.as_slice()) {
                    (true, _) => "without losing an acknowledged commit".to_owned(),
                    (false, []) => "and the last commits may be lost".to_owned(),
                    (false, list) => format!(
                        "and keep the acknowledged commits, except commits {}",
                        list.join(", ")
                    ),
                };
                let differs =
                    |it: &Problem| it.is(ProblemKind::Differs) && it.severity == Severity::Warning;
                let caveat = match self.problems.iter().any(differs) {
                    true => " Clients may notice differences between the members.",
                    false => "",
                };
                let is_unusable =
                    |it: &Problem| it.is(ProblemKind::RouterCannotUse) && **candidate == *it.member;
                let router = match self.problems.iter().any(is_unusable) {
                    true => " The clients of a router could not follow.",
                    false => "",
                };
                let wait = match self.blocks_commits {
                    true => {
                        " Its commits would wait until a standby returns (synchronous_mode_strict)."
                    }
                    false => "",
                };
                let but = self.drawback.as_ref().map(|it| format!(", but {it}"));
                let but = but.unwrap_or_default();
                format!(
                    "A {change} would work now{but}: {candidate} would take over within about {seconds} s, {loss}.{wait}{router}{caveat}"
                )
            }
        }
    }

    /// Returns the lines that qualify the verdict.
    pub fn notes(&self) -> String {
        let mut text = String::new();
        if self.works() == Some(true) {
            if !self.unlogged.is_empty() {
                let names = escape::line(&self.unlogged.join(", "));
                text +=
                    &format!("The unlogged tables in these databases would be empty: {names}.\n");
            }
            text.extend(self.replay.iter().map(|it| escape::line(&it.text()) + "\n"));
            if self.needs_election {
                text += "It takes longer if the whole host is lost: the store must then elect a leader, \
                         which starts the lease again.\n";
            }
            if self.awaits_repair {
                text += "The standbys wait 5 s for a silent leader, because a replaced one would need `reinit`. With use_pg_rewind, they wait 1 s.\n";
            }
            text.extend(self.sites.iter().map(|it| escape::line(&it.text) + "\n"));
            text.extend(self.prospects.iter().map(|it| format!("{it}\n")));
        }
        for router in &self.routers {
            text += &format!("Router {}.\n", router_line(router));
            text += &router_advice(router);
        }
        text
    }

    pub fn text(&self) -> String {
        let first = self
            .incident
            .iter()
            .map(ToString::to_string)
            .chain([self.sentence()])
            // The sentence names an operation that holds the pause.
            .chain(
                self.operation
                    .iter()
                    .filter(|it| !it.kind.pauses())
                    .map(|it| format!("{it}.")),
            );
        let mut text = String::from_iter(first.map(|it| escape::line(&it) + "\n")) + &self.notes();
        text.extend(
            self.linked_sites
                .iter()
                .map(|it| escape::line(&it.to_string()) + "\n"),
        );
        text.extend(self.backups.lines().into_iter().map(|it| it + "\n"));
        let problems = [&self.problems[..], &self.advice].concat();
        if !problems.is_empty() {
            let causes = causes::grouped(&problems);
            let lines = problem_lines(&causes.iter().map(|it| it.problem.clone()).collect_vec());
            for (line, cause) in lines.iter().zip(&causes) {
                text += &format!("\n{line}");
                text.extend(
                    cause
                        .consequences
                        .iter()
                        .map(|it| format!("\n          - {it}")),
                );
            }
            text += "\n";
        }
        if !self.not_tested.is_empty() {
            let lines = self
                .not_tested
                .iter()
                .map(|it| escape::line(it))
                .join("\n- ");
            text += &format!("\nNot tested:\n- {lines}\n");
        }
        text
    }

    pub fn json(&self) -> Value {
        let failover = match (&self.doubt, &self.failover) {
            (Some(Doubt::Change { sign: reason, .. }), _)
            | (Some(Doubt::Untested | Doubt::Outdated), Failover::Fails(reason)) => {
                json!({"works": null, "reason": reason})
            }
            (
                _,
                Failover::Works {
                    candidate,
                    seconds,
                    is_lossless,
                },
            ) => {
                json!({
                    "works": true, "candidate": candidate, "seconds": seconds, "lossless": is_lossless,
                    "exceptions": self.exceptions, "unlogged": self.unlogged, "commits_wait": self.blocks_commits,
                    "switchover_seconds": self.switchover_seconds, "drawback": self.drawback,
                    "replay_seconds": self.replay.as_ref().map_or(0, |it| whole_seconds(it.replay.time())),
                })
            }
            (_, Failover::Fails(reason)) => json!({"works": false, "reason": reason}),
        };
        let incident = self
            .incident
            .as_ref()
            .map(|it| json!({"writes": it.writes.work(), "text": it.to_string()}));
        let released = self.problems.iter().filter_map(Problem::as_released);
        let problems: Vec<Problem> = self.problems.iter().cloned().chain(released).collect();
        json!({
            "incident": incident, "failover": failover, "problems": problems, "untested": self.untested, "not_tested": self.not_tested,
            "sites": (self.works() == Some(true)).then_some(&self.sites),
            "linked_sites": self.linked_sites,
            "routers": self.routers,
            "operation": self.operation.as_ref().map(|it| it.kind),
            "advice": self.advice,
            "last_backup": match self.backups { Backups::Last { end, .. } => Some(end), _ => None },
            "restore_test": match &self.backups { Backups::Last { results, .. } => results.test.as_ref(), _ => None },
            "restorable": match &self.backups { Backups::Last { periods, .. } => Some(periods), _ => None },
        })
    }
}
