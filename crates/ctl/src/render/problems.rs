//! Problems as lines of text.

use jiff::tz::TimeZone;
use primacy_model::Problem;

/// Returns one line for each problem: severity, member, text, id, and start in the local time zone.
pub fn problem_lines(problems: &[Problem]) -> Vec<String> {
    let width = problems
        .iter()
        .map(|it| it.member.chars().count())
        .max()
        .unwrap_or_default();
    let line = |problem: &Problem| {
        let since = problem.since.map(|at| {
            at.to_zoned(TimeZone::system())
                .strftime(" since %F %H:%M")
                .to_string()
        });
        format!(
            "{:8}  {:width$}  {problem}{}",
            problem.severity,
            problem.member,
            since.unwrap_or_default()
        )
    };
    problems.iter().map(line).collect()
}
