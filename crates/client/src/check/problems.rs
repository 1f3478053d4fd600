//! Problems as lines of text.

use itertools::Itertools;
use jiff::tz::TimeZone;
use primacy_model::{Problem, Severity};

use crate::escape;

/// Returns one line for each problem: severity, member, text, id, and start in the local time zone. The acknowledged ones share the
/// last line.
pub fn problem_lines(problems: &[Problem]) -> Vec<String> {
    let (acknowledged, problems): (Vec<_>, Vec<_>) =
        (problems.iter()).partition(|it| it.severity == Severity::Acknowledged);
    let width = problems
        .iter()
        .map(|it| escape::line(&it.member).chars().count())
        .max()
        .unwrap_or_default();
    let line = |problem: &Problem| {
        let since = problem.since.map(|at| {
            at.to_zoned_datetime(local_time_zone())
                .strftime(" since %F %H:%M")
                .to_string()
        });
        format!(
            "{:8}  {:width$}  {problem}{}",
            problem.severity,
            escape::line(&problem.member),
            since.unwrap_or_default()
        )
    };
    let mut lines: Vec<String> = problems.into_iter().map(line).collect();
    if !acknowledged.is_empty() {
        let name = |it: &&Problem| format!("{} ({})", it.id, it.member);
        let names = acknowledged.iter().map(name).join(", ");
        lines.push(format!("Acknowledged: {}", escape::line(&names)));
    }
    lines
}

/// Reads the zone's file directly if possible. [`TimeZone::system`] first lists all zones, which would slow `list` down by a sixth.
fn local_time_zone() -> TimeZone {
    if std::env::var_os("TZ").is_none()
        && let Ok(data) = std::fs::read("/etc/localtime")
        && let Ok(zone) = TimeZone::tzif("Local", &data)
    {
        return zone;
    }
    TimeZone::system()
}
