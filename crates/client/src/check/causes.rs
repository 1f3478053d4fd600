//! Shows one line for each cause, however many members report it.

use std::net::IpAddr;

use primacy_model::{Cluster, Problem, ProblemKind, Severity};

/// The subject of a problem of a member whose agent is gone.
pub const HOST: &str = "host";

/// A problem, with those that it explains.
#[derive(Clone, Debug, PartialEq)]
pub struct Cause {
    pub problem: Problem,
    pub consequences: Vec<Problem>,
}

impl From<Problem> for Cause {
    fn from(problem: Problem) -> Self {
        Cause {
            problem,
            consequences: Vec::new(),
        }
    }
}

/// Returns the problem of a member whose key is gone.
pub fn absent(slot: &str) -> Problem {
    let text = format!(
        "{slot} is stopped, or cannot reach the store. Its slot retains WAL until it returns. If it is gone permanently, run `primacy forget {slot}`"
    );
    Problem::new(ProblemKind::Stopped, slot, text).about(HOST)
}

pub fn is_lost_host(problem: &Problem) -> bool {
    (problem.is(ProblemKind::Stopped) || problem.is(ProblemKind::Unreachable))
        && problem.subjects == [HOST]
}

/// Returns whether a lost host explains the problem.
pub fn follows_lost_host(problem: &Problem) -> bool {
    problem.is(ProblemKind::StoreMemberSilent)
        || problem.is(ProblemKind::Indispensable)
        || predicts_quorum_loss(problem)
}

/// Returns whether the store has its majority for now, and would lose it with the host that the problem has as its subject.
pub fn predicts_quorum_loss(problem: &Problem) -> bool {
    problem.is(ProblemKind::StoreNoMajority) && !problem.subjects.is_empty()
}

/// Returns the problems that the keys show: those of the members, the absent members, and the findings of the leader's regular check.
pub fn published(cluster: &Cluster) -> Vec<Problem> {
    let mut problems = cluster.problems();
    problems.extend(cluster.absent_members().map(absent));
    problems.extend(cluster.verdict().iter().flat_map(|it| it.problems.clone()));
    cluster.triage(problems)
}

/// Removes the first problem that `is_cause`, and what the store and the other members report because of a lost host. The cause is as
/// urgent as those.
pub fn extract(problems: &mut Vec<Problem>, is_cause: fn(&Problem) -> bool) -> Option<Cause> {
    let is_open = |it: &Problem| is_cause(it) && it.severity != Severity::Acknowledged;
    let mut problem = problems.remove(problems.iter().position(is_open)?);
    let consequences = Vec::from_iter(problems.extract_if(.., |it| follows_lost_host(it)));
    let severities = consequences.iter().map(|it| it.severity);
    problem.severity = severities.fold(problem.severity, Ord::min);
    Some(Cause {
        problem,
        consequences,
    })
}

/// Puts a lost host first, with its consequences.
pub fn grouped(problems: &[Problem]) -> Vec<Cause> {
    let mut problems = problems.to_vec();
    let lost = extract(&mut problems, is_lost_host);
    let others = merged(&problems).into_iter().map(Cause::from);
    let mut causes = Vec::from_iter(lost.into_iter().chain(others));
    causes.sort_by_key(|it| it.problem.severity);
    causes
}

/// Removes the problems that another one implies.
pub(super) fn without_consequences(mut problems: Vec<Problem>) -> Vec<Problem> {
    // The role's password and the rules for it are the same on all members, or should be.
    let is_refused = |it: &Problem| it.is_about(ProblemKind::LoginRefused, "replication");
    if problems.iter().any(is_refused) {
        problems.retain(|it| !it.is(ProblemKind::CannotFollow));
    }
    problems
}

/// Merges the problems whose texts differ only in the member's name, in addresses, or in an added remedy. The result lists the members.
fn merged(problems: &[Problem]) -> Vec<Problem> {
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
