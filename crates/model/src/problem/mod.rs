//! Conditions that an operator must correct. The log, the journal, `list`, the REST API, the metrics, and `check` all show this list.

mod kinds;
mod triage;

use std::fmt;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::Value;

pub use kinds::ProblemKind;

/// Maximum characters of a text. Problems are part of the member key, which every member reads.
const MAX_TEXT_LENGTH: usize = 800;
/// Smallest difference between two clocks that is reported. The measurement is exact to a second plus the response time.
const MAX_CLOCK_OFFSET_SECONDS: i64 = 5;

/// How urgent a problem is. The more urgent one sorts first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Writes are stopped, or a failover would fail.
    Critical = 0,
    /// A warning whose id is in `acknowledged_problems`. Earlier releases read it as a warning.
    Acknowledged = 2,
    /// Everything else, and severities of later releases.
    #[serde(other)]
    Warning = 1,
}

impl fmt::Display for Severity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Severity::Critical => "critical",
            Severity::Warning => "warning",
            Severity::Acknowledged => "acknowledged",
        })
    }
}

/// One problem. `id` and `member` together identify it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// The id of a [`ProblemKind`], possibly of a later release.
    pub id: String,
    pub severity: Severity,
    /// The name of a member or of the cluster, or [`Problem::STORE`].
    pub member: String,
    /// What is wrong, and the remedy. Clients read it without a login, so it never contains a secret.
    pub text: String,
    /// When an agent first found it. `None` if only `check` found it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since: Option<Timestamp>,
    /// What the problem is about: the roles that are refused, the settings that are overridden, or the members that cannot be followed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub subjects: Vec<String>,
}

impl Problem {
    /// `member` of the problems of the store itself.
    pub const STORE: &str = "store";
    /// The subject of [`ProblemKind::CannotWrite`] if the fault is one of this host, so that a switchover would help.
    pub const DISK: &str = "disk";
    /// The subject of an invalid file for which PostgreSQL ignores each reload.
    pub const RELOAD: &str = "reload";
    /// The subject of [`ProblemKind::ArchiveFails`] if the member has kept the WAL of a former primary.
    pub const KEPT_WAL: &str = "kept WAL";
    /// The subject of [`ProblemKind::CommitsWait`] if the standby is still connected.
    pub const SILENT_STANDBY: &str = "silent standby";

    /// Creates a problem. The text becomes one line of limited length.
    pub fn new(kind: ProblemKind, member: &str, text: impl AsRef<str>) -> Self {
        Problem {
            id: kind.id().to_owned(),
            severity: kind.severity(),
            member: member.to_owned(),
            text: one_line(text.as_ref()),
            since: None,
            subjects: Vec::new(),
        }
    }

    #[must_use]
    pub fn about(mut self, subject: &str) -> Self {
        self.subjects.push(subject.to_owned());
        self
    }

    pub fn is_about(&self, kind: ProblemKind, subject: &str) -> bool {
        // Releases before 0.3.0 have the subject only in these texts.
        let released = match kind {
            ProblemKind::LoginRefused => format!("{subject} role"),
            ProblemKind::Overridden => format!("{subject} stays "),
            _ => format!("could not follow {subject}:"),
        };
        self.is(kind)
            && match self.subjects.is_empty() {
                true => self.text.contains(&released),
                false => self.subjects.iter().any(|it| it == subject),
            }
    }

    /// Returns the problem of a store that has refused a write for this reason.
    pub fn of_refused_write(reason: &str) -> Self {
        let kind = ProblemKind::StoreRefusesWrites;
        let text = format!(
            "the store refuses writes, so no failover is possible: {reason}. {}",
            kind.short_remedy()
        );
        Problem::new(kind, Problem::STORE, text)
    }

    /// Returns this problem under the id that an earlier release has used for it.
    pub fn as_released(&self) -> Option<Self> {
        let id = ProblemKind::find(&self.id)?.predecessor()?.id().to_owned();
        Some(Problem { id, ..self.clone() })
    }

    /// Returns the problem of a member whose clock is ahead of the leader's by these seconds, if that matters.
    pub fn of_clock(member: &str, leader: &str, ahead: i64) -> Option<Self> {
        let direction = if ahead > 0 { "ahead of" } else { "behind" };
        let text = format!(
            "the clock of {member} is {} s {direction} that of {leader}: scheduled switchovers and log times are wrong. \
             Synchronize the clocks",
            ahead.abs()
        );
        (ahead.abs() >= MAX_CLOCK_OFFSET_SECONDS)
            .then(|| Problem::new(ProblemKind::Clock, member, text))
    }

    pub fn is(&self, kind: ProblemKind) -> bool {
        self.id == kind.id()
    }

    /// Returns whether both describe one problem, possibly with other figures.
    pub fn is_same(&self, other: &Problem) -> bool {
        (&self.id, &self.member) == (&other.id, &other.member)
    }

    /// Reads a JSON array, and omits the items that are not problems.
    pub fn list_from_json(array: &Value) -> Vec<Problem> {
        let items = array.as_array().into_iter().flatten();
        items
            .filter_map(|item| Problem::deserialize(item).ok())
            .collect()
    }

    /// Makes one problem of all findings of a kind, such as two slots that retain WAL. The most urgent problem comes first.
    pub fn joined(findings: Vec<Problem>) -> Vec<Problem> {
        Self::merged(findings, |first, other| {
            if !first.text.contains(&other.text) {
                first.subjects.extend(other.subjects);
                first.text = one_line(&format!("{}; {}", first.text, other.text));
            }
        })
    }

    /// Keeps the first text and the earliest start of each problem that several sources report. The most urgent problem comes first.
    pub fn distinct(reports: Vec<Problem>) -> Vec<Problem> {
        Self::merged(reports, |first, other| {
            first.since = first.since.into_iter().chain(other.since).min();
        })
    }

    fn merged(problems: Vec<Problem>, merge: fn(&mut Problem, Problem)) -> Vec<Problem> {
        let mut list: Vec<Problem> = Vec::new();
        for problem in problems {
            match list.iter_mut().find(|first| first.is_same(&problem)) {
                Some(first) => merge(first, problem),
                None => {
                    let place = list.partition_point(|it| {
                        (it.severity, &it.member) <= (problem.severity, &problem.member)
                    });
                    list.insert(place, problem);
                }
            }
        }
        list
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} [{}]", self.text, self.id)
    }
}

fn one_line(text: &str) -> String {
    let words = text.split(|it: char| it.is_whitespace() || it.is_control());
    let line = words
        .filter(|word| !word.is_empty())
        .collect::<Vec<_>>()
        .join(" ");
    match line.char_indices().nth(MAX_TEXT_LENGTH) {
        Some((end, _)) => format!("{}…", &line[..end]),
        None => line,
    }
}

/// Returns a size in PostgreSQL's units: `267 MB`, `2.1 GB`.
pub fn readable_size(bytes: u64) -> String {
    match bytes.checked_ilog2().unwrap_or(0) {
        0..10 => format!("{bytes} bytes"),
        10..20 => format!("{} kB", bytes >> 10),
        20..30 => format!("{} MB", bytes >> 20),
        _ => format!("{:.1} GB", bytes as f64 / f64::from(1 << 30)),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::MemberData;

    #[test]
    fn member_keys_of_later_releases_are_read() {
        let key = json!({"problems": [7, {"id": "new.kind", "severity": "notice", "member": "pg1", "text": "t", "more": 1}]});
        let data = MemberData::from_json(&key.to_string());
        assert_eq!(data.problems.len(), 1);
        assert_eq!(data.problems[0].severity, Severity::Warning);
        assert_eq!(MemberData::from_json(&data.to_json()), data);
    }

    #[test]
    fn findings_of_one_kind_are_one_problem_and_critical_ones_come_first() {
        let slot = |text| Problem::new(ProblemKind::SlotRetainsWal, "pg1", text);
        let login = Problem::new(ProblemKind::LoginRefused, "pg2", "FATAL:\n\u{1b}  no");
        let list = Problem::joined(vec![slot("a"), login, slot("b"), slot("a")]);
        let texts: Vec<_> = list.iter().map(|it| it.text.as_str()).collect();
        assert_eq!(texts, ["FATAL: no", "a; b"]);
    }
}
