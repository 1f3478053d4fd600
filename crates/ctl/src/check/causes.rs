//! Shows one line for each cause, however many members report it.

use std::net::IpAddr;

use primacy_model::{Problem, ProblemKind};

/// Removes the problems that another one implies.
pub(super) fn without_consequences(mut problems: Vec<Problem>) -> Vec<Problem> {
    // The role's password and the rules for it are the same on all members, or should be.
    let is_refused =
        |it: &Problem| it.is(ProblemKind::LoginRefused) && it.text.contains("replication role");
    if problems.iter().any(is_refused) {
        problems.retain(|it| !it.is(ProblemKind::CannotFollow));
    }
    problems
}

/// Merges the problems whose texts differ only in the member's name, in addresses, or in an added remedy. The result lists the members.
pub(crate) fn merged(problems: &[Problem]) -> Vec<Problem> {
    let mut lines: Vec<(Problem, Vec<&str>)> = Vec::new();
    for problem in problems {
        let words = cause(problem);
        let same = lines.iter_mut().find(|(first, known)| {
            (&first.id, first.severity) == (&problem.id, problem.severity)
                && (first.text == problem.text
                    || known == &words
                    || problem.is(ProblemKind::NoRewind)
                        && known.iter().zip(&words).all(|(a, b)| a == b))
        });
        let Some((first, known)) = same else {
            lines.push((problem.clone(), words));
            continue;
        };
        first.member = format!("{}, {}", first.member, problem.member);
        first.since = first.since.into_iter().chain(problem.since).min();
        if words.len() > known.len() {
            (first.text, *known) = (problem.text.clone(), words);
        }
    }
    lines.into_iter().map(|(problem, _)| problem).collect()
}

fn cause(problem: &Problem) -> Vec<&str> {
    let is_ip = |word: &str| word.parse::<IpAddr>().is_ok();
    let has_port = |word: &str| {
        word.rsplit_once(':')
            .is_some_and(|(_, port)| port.parse::<u16>().is_ok())
    };
    let words = problem
        .text
        .split(' ')
        .map(|it| it.trim_matches(['"', '`', ',', '.', ':', ';']));
    let is_address =
        |word: &str| !problem.is(ProblemKind::Address) && (is_ip(word) || has_port(word));
    words
        .filter(|it| *it != problem.member && !is_address(it))
        .collect()
}
