//! The two questions of `check`: would a failover work after the loss of the leader's host, and would a certain switchover work?

use std::time::Duration;

use primacy_ha::Forecast;
use primacy_model::{Member, MemberName, Problem, ProblemKind, Severity, State};

use super::downtime::whole_seconds;
use super::findings::is_superseded;
use super::{Facts, Failover, Report, causes, distinct_routers};
use crate::long_operation::{Kind, LongOperation};
use crate::operations::pause::closed_store;
use crate::operations::switchover::hang_advice;

/// The critical problems with which a member would not take the leader lock, finish its promotion, or commit afterwards.
const FATAL: [ProblemKind; 7] = [
    ProblemKind::StoreUnreachable,
    ProblemKind::PrePromote,
    ProblemKind::MissingFile,
    ProblemKind::Hang,
    ProblemKind::CannotWrite,
    ProblemKind::NewerCopy,
    ProblemKind::UpgradeBlocked,
];
/// The critical problems that a change of leader does not make worse.
const UNRELATED: [ProblemKind; 2] = [ProblemKind::CannotFollow, ProblemKind::ArchiveGap];
const NO_CANDIDATE: &str = "no member can take over";

/// Judges the loss of the leader's host, or a switchover to `chosen`.
pub fn judge(facts: &Facts<'_>, chosen: Option<&MemberName>) -> Report {
    let forecast = facts.forecast(chosen);
    let hidden = facts.hidden_candidates(&forecast, chosen);
    let mut report = match chosen {
        None => judge_leader_loss(facts, &forecast, &hidden),
        Some(candidate) => judge_candidate(facts, &forecast, &hidden, candidate),
    };
    facts.add_doubt(&mut report, &forecast, &hidden);
    report.incident = report.incident.map(|it| it.agreeing_with(&report.problems));
    report
}

fn judge_leader_loss(facts: &Facts<'_>, forecast: &Forecast, hidden: &[&MemberName]) -> Report {
    // As in the agent, a cluster without any candidate has only that problem.
    let sites = match forecast.winners.is_empty() || facts.global.pause {
        true => Vec::new(),
        false => facts.site_losses(),
    };
    let of_sites = sites.iter().filter_map(|it| it.problem(&facts.global));
    let of_loss = facts.failover_problems(forecast, hidden);
    let problems = facts.all_problems(of_sites.collect(), of_loss, forecast, hidden);
    let exceptions = facts.keeps_commits().then(|| facts.exceptions(forecast));
    let is_lossless =
        exceptions.as_ref().is_some_and(Vec::is_empty) && !has_other_data(forecast, &problems);
    let standbys = facts.needed_standbys(forecast, &problems, false);
    let replay = facts.failover_delay(&forecast.winners, standbys.as_deref().unwrap_or_default());
    let usual = facts.failover_time(&problems, false);
    let time = replay.as_ref().map_or(usual, |it| it.prolong(usual));
    let successor = facts.successor_after_loss(forecast, &problems);
    Report {
        needs_election: facts.leader_hosts_store_leader(),
        awaits_repair: facts.is_fast()
            && primacy_ha::SilenceTimeout::awaits_repair(&facts.global, facts.cluster),
        advice: facts.advice(facts.indispensable_standby()),
        sites: Vec::from_iter(
            sites
                .iter()
                .map(|it| facts.site_line(it, &problems, is_lossless)),
        ),
        replay,
        exceptions: exceptions.unwrap_or_default(),
        prospects: (forecast.winners.first()).map_or_else(Vec::new, |it| facts.prospects(it)),
        ..facts.report(
            verdict(successor, time, is_lossless),
            forecast,
            problems,
            standbys,
        )
    }
}

fn judge_candidate(
    facts: &Facts<'_>,
    forecast: &Forecast,
    hidden: &[&MemberName],
    candidate: &MemberName,
) -> Report {
    let problems = facts.all_problems(Vec::new(), Vec::new(), forecast, hidden);
    let is_lossless = (facts.is_switchover_lossless(candidate) || facts.keeps_commits())
        && !has_other_data(forecast, &problems);
    let standbys = facts.needed_standbys(forecast, &problems, true);
    let time = facts.switchover_time(candidate, standbys.as_deref());
    let successor = facts.successor_in_switchover(forecast, &problems);
    Report {
        is_switchover: true,
        advice: facts.advice(facts.indispensable_voters()),
        replay: facts.switchover_delay(candidate),
        ..facts.report(
            verdict(successor, time, is_lossless),
            forecast,
            problems,
            standbys,
        )
    }
}

fn verdict(successor: Result<&MemberName, String>, time: Duration, is_lossless: bool) -> Failover {
    successor.map_or_else(Failover::Fails, |candidate| Failover::Works {
        candidate: candidate.clone(),
        seconds: whole_seconds(time),
        is_lossless,
    })
}

impl Facts<'_> {
    /// Returns the part of the report that is the same for both questions.
    fn report(
        &self,
        failover: Failover,
        forecast: &Forecast,
        problems: Vec<Problem>,
        standbys: Option<Vec<&Member>>,
    ) -> Report {
        let (leader, untested) = (
            self.cluster.leader_name().and_then(|it| self.of(it)),
            self.untested(),
        );
        let drawback = of_winners(forecast, &problems)
            .find(|it| !is_any(it, &UNRELATED))
            .map(named);
        Report {
            drawback,
            incident: self.incident(),
            operation: LongOperation::of(self.cluster, self.now),
            linked_sites: leader.map_or_else(Vec::new, |it| it.status.linked_sites.clone()),
            backups: self.backups(),
            blocks_commits: standbys.as_ref().is_some_and(Vec::is_empty),
            switchover_seconds: (forecast.winners.first())
                .map(|it| whole_seconds(self.switchover_time(it, standbys.as_deref()))),
            unlogged: self
                .leaders_profile()
                .map_or_else(Vec::new, |it| it.unlogged.clone()),
            problems,
            not_tested: self.not_tested(&untested),
            untested,
            routers: distinct_routers(self.members.values().flatten().flat_map(|it| &it.routers)),
            ..Report::new(failover)
        }
    }

    /// Returns the members whose agents have no trials.
    fn untested(&self) -> Vec<MemberName> {
        let is_untested =
            |name: &&MemberName| self.of(name).is_some_and(|it| it.problems.is_none());
        self.members.keys().filter(is_untested).cloned().collect()
    }

    /// Adds the problems of the cluster to those that the loss of a zone or of the leader's host would reveal.
    fn all_problems(
        &self,
        of_sites: Vec<Problem>,
        mut of_loss: Vec<Problem>,
        forecast: &Forecast,
        hidden: &[&MemberName],
    ) -> Vec<Problem> {
        of_loss.extend(self.reported_problems());
        of_loss.retain(|it| !is_superseded(it, forecast, hidden, &of_sites));
        let mut problems = [of_sites, of_loss].concat();
        problems.extend(self.differences(&problems));
        problems.extend(self.cluster_problems(&self.untested()));
        self.cluster.triage(causes::without_consequences(problems))
    }

    fn is_strict(&self) -> bool {
        self.global.synchronous_mode_strict && self.is_synchronous()
    }

    /// Returns whether a synchronous standby has each commit that uses the default settings.
    fn keeps_commits(&self) -> bool {
        self.is_synchronous() && self.commits_wait()
    }

    /// Returns the member that would be promoted, or why none would.
    fn successor_after_loss<'a>(
        &self,
        forecast: &'a Forecast,
        problems: &[Problem],
    ) -> Result<&'a MemberName, String> {
        let leader = self.steady_leader(LongOperation::pausing(self.cluster))?;
        if self.global.pause {
            return Err("the cluster is paused; `primacy resume` ends the pause".into());
        }
        forecast.winners.first().ok_or(NO_CANDIDATE)?;
        promotable(leader, forecast, problems, self.is_strict())
    }

    fn successor_in_switchover<'a>(
        &self,
        forecast: &'a Forecast,
        problems: &[Problem],
    ) -> Result<&'a MemberName, String> {
        let restore = LongOperation::pausing(self.cluster).filter(|it| it.kind == Kind::Restore);
        let leader = self.steady_leader(restore)?;
        let candidate = forecast
            .winners
            .first()
            .ok_or_else(|| match forecast.losers.first() {
                Some((name, reason)) => format!("{name} {}", reason.text),
                None => NO_CANDIDATE.into(),
            })?;
        if self.of(leader).is_none() {
            return Err(format!("the leader {leader} does not respond"));
        }
        let obstacle = hang_advice(self.cluster, Some(candidate))
            .or_else(|| self.unfinished_recovery(candidate))
            .or_else(|| self.missing_stream(candidate))
            .or_else(|| promotable(leader, forecast, problems, self.is_strict()).err());
        obstacle.map_or(Ok(candidate), Err)
    }

    /// Returns the leader, unless it is stopping or only a placeholder, or an `operation` prevents its replacement.
    fn steady_leader(&self, operation: Option<LongOperation>) -> Result<&MemberName, String> {
        if let Some(obstacle) =
            (operation.map(|it| it.advice())).or_else(|| closed_store(self.cluster))
        {
            return Err(obstacle);
        }
        let leader = self.cluster.leader_name();
        let leader = leader.ok_or("the cluster has no leader; `primacy why` prints the reason")?;
        match self.of(leader).and_then(|it| it.status.known_state()) {
            Some(state @ (State::Stopping | State::Restarting)) => Err(format!(
                "the leader {leader} is {state}, and still holds the leader lock"
            )),
            _ => Ok(leader),
        }
    }

    /// Returns the members that could confirm the winner's commits, if it would need one.
    fn needed_standbys(
        &self,
        forecast: &Forecast,
        problems: &[Problem],
        has_former_leader: bool,
    ) -> Option<Vec<&Member>> {
        let is_obstacle = |it: &Problem| {
            it.is(ProblemKind::CannotWrite)
                || it.is_about(ProblemKind::InvalidFile, Problem::RELOAD)
                || it.is_about(ProblemKind::LoginRefused, "replication")
                || (forecast.winners.first())
                    .is_some_and(|to| it.is_about(ProblemKind::CannotFollow, to))
        };
        let is_impeded = |name: &MemberName| {
            problems
                .iter()
                .any(|it| **name == *it.member && is_obstacle(it))
        };
        let winner = forecast
            .winners
            .first()
            .and_then(|it| self.cluster.member(it));
        // A switchover restarts the leader, which then needs valid files, and the replication login that only standbys have tried.
        let could_return = |leader: &MemberName| {
            let has = |name: &MemberName, test: fn(&Problem) -> bool| {
                problems.iter().any(|it| **name == *it.member && test(it))
            };
            let mut standbys = self
                .cluster
                .members
                .iter()
                .filter(|it| it.name != *leader && self.is_running(it));
            has_former_leader
                && !has(leader, |it| it.is(ProblemKind::InvalidFile))
                && !standbys.all(|standby| {
                    has(&standby.name, |it| {
                        it.is_about(ProblemKind::LoginRefused, "replication")
                    })
                })
        };
        let site = winner.and_then(|it| it.data.site.as_deref());
        let can_confirm = |it: &&Member| {
            (!self.cluster.is_led_by(&it.name) || could_return(&it.name))
                && forecast.winners.first() != Some(&it.name)
                && self.is_running(it)
                && !it.data.tags.nosync()
                && (self.global.synchronous_cross_site).admits(site, it.data.site.as_deref())
                && !is_impeded(&it.name)
                && (self.cluster.is_led_by(&it.name) || !self.holds_replay(it))
        };
        self.is_strict()
            .then(|| self.cluster.members.iter().filter(can_confirm).collect())
    }
}

/// Returns the critical problems of the members that could be promoted. Any of the winners may be the fastest.
fn of_winners<'a>(
    forecast: &Forecast,
    problems: &'a [Problem],
) -> impl Iterator<Item = &'a Problem> {
    let is_winner = |name: &str| forecast.winners.iter().any(|it| *it == *name);
    (problems.iter()).filter(move |it| it.severity == Severity::Critical && is_winner(&it.member))
}

/// Returns the first of the winners that could be promoted, or the problem that would prevent the promotion.
fn promotable<'a>(
    leader: &MemberName,
    forecast: &'a Forecast,
    problems: &[Problem],
    is_strict: bool,
) -> Result<&'a MemberName, String> {
    let of_store =
        |kind| (problems.iter()).find(|it| it.is(kind) && it.severity == Severity::Critical);
    if let Some(Problem { id, .. }) = of_store(ProblemKind::StoreNoMajority) {
        return Err(format!(
            "the store would have no majority without {leader} [{id}]"
        ));
    }
    // [sync.names-failed]
    let lacks_names =
        |it: &Problem| is_strict && it.is_about(ProblemKind::InvalidFile, Problem::RELOAD);
    let fatal = Vec::from_iter(
        of_winners(forecast, problems).filter(|it| is_any(it, &FATAL) || lacks_names(it)),
    );
    // A member that cannot write may keep the lock. Each of the others leaves it to the next winner.
    let of_disk = (fatal.iter().copied()).find(|it| it.is(ProblemKind::CannotWrite));
    if let Some(problem) = of_store(ProblemKind::StoreRefusesWrites).or(of_disk) {
        return Err(named(problem));
    }
    let mut winners = forecast.winners.iter();
    let able = winners.find(|name| fatal.iter().all(|it| **name != *it.member));
    able.ok_or_else(|| fatal.first().map_or(NO_CANDIDATE.into(), |it| named(it)))
}

/// Returns whether a possible successor is missing commits that no position shows.
fn has_other_data(forecast: &Forecast, problems: &[Problem]) -> bool {
    let kinds = [ProblemKind::OtherHistory, ProblemKind::OtherSystem];
    of_winners(forecast, problems).any(|it| is_any(it, &kinds))
}

fn is_any(problem: &Problem, kinds: &[ProblemKind]) -> bool {
    kinds.iter().any(|it| problem.is(*it))
}

fn named(problem: &Problem) -> String {
    format!("{} has a critical problem [{}]", problem.member, problem.id)
}
