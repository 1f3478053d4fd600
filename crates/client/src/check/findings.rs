//! Collects the problems of a cluster, and drops those that newer facts refute.

use itertools::Itertools;
use jiff::SignedDuration;
use primacy_config::own_roles;
use primacy_ha::{Forecast, Rule};
use primacy_model::{ArchivedFile, Member, MemberName, Problem, ProblemKind, shared_addresses};

use super::Facts;
use crate::operations::overrides::leftovers;

/// Time after which a failover counts as untested.
const UNTESTED_AGE: SignedDuration = SignedDuration::from_hours(180 * 24);

/// Returns whether this check knows better than a reported problem. An agent's forecast rests on older facts, and only supplies the start
/// time of a problem that this check finds too.
pub(super) fn is_superseded(
    problem: &Problem,
    forecast: &Forecast,
    hidden: &[&MemberName],
    of_sites: &[Problem],
) -> bool {
    problem.is(ProblemKind::NoCandidate) && !forecast.winners.is_empty()
        || problem.is(ProblemKind::Unreachable)
            && hidden.iter().any(|name| ***name == *problem.member)
        || problem.is(ProblemKind::SiteNotSurvived)
            && !of_sites.iter().any(|own| own.is_same(problem))
}

impl Facts<'_> {
    /// Returns the problems that only the loss of the leader's host would reveal.
    pub(super) fn failover_problems(
        &self,
        forecast: &Forecast,
        hidden: &[&MemberName],
    ) -> Vec<Problem> {
        if self.cluster.is_unlocked() || self.global.pause {
            return Vec::new();
        }
        let mut problems = match forecast.problem(self.scope) {
            Some(problem) => Vec::from_iter(hidden.is_empty().then_some(problem)),
            None => self.unintended_exclusions(forecast),
        };
        problems.extend(
            self.majority_lost_with_leader()
                .or_else(|| self.indispensable_voters()),
        );
        problems
    }

    /// Returns the problems of the store and of each member.
    pub(super) fn reported_problems(&self) -> Vec<Problem> {
        let mut problems = self.store_problems();
        problems.extend(shared_addresses(self.cluster));
        let of_members = self
            .cluster
            .members
            .iter()
            .flat_map(|it| self.member_problems(it));
        // An agent may have counted the voters while a vote was moving.
        problems.extend(
            of_members.filter(|it| !it.is(ProblemKind::StoreSize) || self.store.majority.is_none()),
        );
        // A configuration that was copied from another member repeats both connect addresses. They are one problem.
        let addresses = problems
            .extract_if(.., |it| it.is(ProblemKind::Address))
            .collect();
        problems.extend(Problem::joined(addresses));
        problems.extend(self.absent_members());
        problems
    }

    /// Returns the problems that no single member can find.
    pub(super) fn cluster_problems(&self, untested: &[MemberName]) -> Vec<Problem> {
        let mut problems = Vec::from_iter(self.different_versions());
        problems.extend(self.unreadable_archives());
        problems.extend(self.unshared_archives(ArchivedFile::NoDirectory));
        problems.extend(self.subscription_problems());
        problems.extend(self.untested_failover());
        problems.extend(leftovers(self.scope, self.cluster, self.now));
        if let Some(config) = self
            .cluster
            .config
            .as_ref()
            .filter(|_| !untested.is_empty())
        {
            let of_settings = primacy_config::problems::of_cluster(self.scope, &config.value);
            problems.extend(Problem::joined(of_settings));
        }
        problems
    }

    /// Returns the warnings that change no exit status.
    pub(super) fn advice(&self, of_question: Option<Problem>) -> Vec<Problem> {
        let members = self.members.values().flatten();
        let mut advice = Vec::from_iter(members.flat_map(|it| it.advice.clone()));
        advice.extend(of_question);
        let settings = self.cluster.config.as_ref().map(|it| &it.value);
        advice.extend(settings.and_then(|it| own_roles::problem(self.scope, it)));
        // Another program may collect the files from each host.
        advice.extend(self.unshared_archives(ArchivedFile::Absent));
        self.cluster.triage(advice)
    }

    fn unintended_exclusions(&self, forecast: &Forecast) -> Vec<Problem> {
        let faults = [
            Rule::RaceLag,
            Rule::RaceTimeline,
            Rule::RaceNotResponding,
            Rule::RaceDiverged,
            Rule::RaceWatchdog,
            Rule::RaceFailsafe,
        ];
        let should_lead = |name: &MemberName| {
            self.of(name).is_some() && self.possible_leaders().any(|it| it.name == *name)
        };
        let withdrew = |name: &MemberName| {
            self.cluster
                .member(name)
                .is_some_and(|it| it.data.withdrawn.is_some() && self.is_running(it))
        };
        let losers = forecast.losers.iter().filter(|(name, it)| {
            faults.contains(&it.rule) && (should_lead(name) || withdrew(name))
        });
        let problems = losers.map(|(name, it)| {
            Problem::new(
                ProblemKind::CannotTakeOver,
                name,
                format!("cannot take over: it {} [{}]", it.text, it.rule.id()),
            )
        });
        problems.collect()
    }

    fn different_versions(&self) -> Option<Problem> {
        let version = |name| Some((name, self.of(name)?.status.server_version?));
        let versions: Vec<_> = self.members.keys().filter_map(version).collect();
        let list = versions
            .iter()
            .map(|(name, it)| format!("{name} {}.{}", it / 10_000, it % 10_000))
            .join(", ");
        let text = format!(
            "the members run different releases of PostgreSQL: {list}. Complete the update"
        );
        versions
            .windows(2)
            .any(|pair| pair[0].1 != pair[1].1)
            .then(|| Problem::new(ProblemKind::Versions, self.scope, text))
    }

    fn unreadable_archives(&self) -> impl Iterator<Item = Problem> {
        self.possible_leaders().filter_map(|Member { name, .. }| {
            let (file, exists) = self.archived()?;
            let text = format!(
                "restore_command on {name} does not return {file}, which the leader has \
                 archived and can fetch. The agent's log has its error"
            );
            (exists && !self.of(name)?.has_fetched?)
                .then(|| Problem::new(ProblemKind::ArchiveUnreadable, name, text))
        })
    }

    fn untested_failover(&self) -> Option<Problem> {
        let age = self.now.duration_since(self.last_promotion()?);
        let text = format!(
            "the leader last changed {} days ago. Test it: `primacy drill {}`",
            age.as_hours() / 24,
            self.scope
        );
        (age > UNTESTED_AGE).then(|| Problem::new(ProblemKind::Untested, self.scope, text))
    }
}
