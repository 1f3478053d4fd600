//! The result of `check`, as text and JSON.

use itertools::Itertools;
use primacy_model::routing::RouterStatus;
use primacy_model::{MemberName, Problem, Severity};
use serde_json::{Value, json};

use crate::render::{problem_lines, router_line};

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Report {
    pub(crate) failover: Failover,
    /// The question was about a switchover.
    pub(crate) is_switchover: bool,
    /// The standbys wait longer, because the leader could not rejoin by itself.
    pub(crate) awaits_repair: bool,
    pub(crate) problems: Vec<Problem>,
    /// Members whose agents cannot test their servers.
    pub(crate) untested: Vec<MemberName>,
    pub(crate) routers: Vec<RouterStatus>,
}

/// What would happen if the primary's host were lost now.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Failover {
    Works {
        candidate: MemberName,
        seconds: u64,
        is_lossless: bool,
    },
    Fails(String),
}

impl Report {
    /// Returns the exit status for monitoring.
    pub(crate) fn status(&self) -> u8 {
        let is_critical = self
            .problems
            .iter()
            .any(|it| it.severity == Severity::Critical);
        match self.failover {
            Failover::Works { .. } if !is_critical => u8::from(!self.problems.is_empty()),
            _ => 2,
        }
    }

    pub(crate) fn text(&self) -> String {
        let change = if self.is_switchover {
            "switchover"
        } else {
            "failover"
        };
        let mut text = match &self.failover {
            Failover::Works {
                candidate,
                seconds,
                is_lossless,
            } => {
                let loss = match is_lossless {
                    true => "without losing an acknowledged commit",
                    false => "and the last commits may be lost",
                };
                format!(
                    "A {change} would work now: {candidate} would take over within about {seconds} s, {loss}.\n"
                )
            }
            Failover::Fails(reason) => format!("A {change} would fail now: {reason}.\n"),
        };
        if self.awaits_repair && matches!(self.failover, Failover::Works { .. }) {
            text += "The standbys wait 5 s for a silent leader, because a replaced one would need `reinit`. With use_pg_rewind, they wait 1 s.\n";
        }
        for router in &self.routers {
            text += &format!("Router {}.\n", router_line(router));
        }
        if !self.problems.is_empty() {
            text += &format!("\n{}\n", problem_lines(&self.problems).join("\n"));
        }
        if !self.untested.is_empty() {
            let names = self.untested.iter().join(", ");
            text += &format!(
                "\nNot tested on {names} (Patroni, or an older release): logins, files, slots, disks, and the archive.\n"
            );
        }
        text
    }

    pub(crate) fn json(&self) -> Value {
        let failover = match &self.failover {
            Failover::Works {
                candidate,
                seconds,
                is_lossless,
            } => {
                json!({"works": true, "candidate": candidate, "seconds": seconds, "lossless": is_lossless})
            }
            Failover::Fails(reason) => json!({"works": false, "reason": reason}),
        };
        json!({"failover": failover, "problems": self.problems, "untested": self.untested, "routers": self.routers})
    }
}
