//! Judges whether a failover would work now. There is no I/O here: the command collects the facts.

pub(crate) mod haproxy;
mod report;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use itertools::Itertools;
use jiff::{SignedDuration, Timestamp};
use primacy_config::{GlobalConfig, SynchronousMode};
use primacy_dcs::Majority;
use primacy_ha::{Forecast, PeerReport, Rule, SilenceTimeout};
use primacy_model::routing::RouterStatus;
use primacy_model::{Cluster, ConnUrl, Member, MemberName, Problem, ProblemKind, Severity};
use serde_json::Value;

use crate::render::distinct_routers;

pub(crate) use report::{Failover, Report};

/// Time after which a failover counts as untested.
const UNTESTED_AGE: SignedDuration = SignedDuration::from_hours(180 * 24);
/// Time for the leader race and the promotion.
const PROMOTION_TIME: Duration = Duration::from_secs(1);

/// What is known about a cluster.
pub(crate) struct Facts<'a> {
    pub(crate) scope: &'a str,
    pub(crate) cluster: &'a Cluster,
    pub(crate) global: GlobalConfig,
    /// The responses of the members, or why there are none.
    pub(crate) members: BTreeMap<MemberName, Result<MemberFacts, String>>,
    pub(crate) store: StoreFacts,
    pub(crate) now: Timestamp,
}

#[derive(Default)]
pub(crate) struct MemberFacts {
    /// The response to `GET /patroni`.
    pub(crate) status: Value,
    /// Seconds by which its clock is ahead of this host's.
    pub(crate) clock_offset: Option<i64>,
    /// The result of its own tests. `None` if its agent has none.
    pub(crate) problems: Option<Vec<Problem>>,
    pub(crate) routers: Vec<RouterStatus>,
}

#[derive(Default)]
pub(crate) struct StoreFacts {
    pub(crate) majority: Option<Majority>,
    pub(crate) read_time: Duration,
    pub(crate) problems: Vec<Problem>,
}

/// Judges the loss of the leader's host, or a switchover to `chosen`.
pub(crate) fn judge(facts: &Facts<'_>, chosen: Option<&MemberName>) -> Report {
    let forecast = facts.forecast(chosen);
    let mut problems = Vec::new();
    if chosen.is_none() && !facts.cluster.is_unlocked() && !facts.global.pause {
        problems.extend(
            forecast
                .problem(facts.scope)
                .map_or_else(|| facts.unintended_exclusions(&forecast), |it| vec![it]),
        );
        problems.extend(facts.majority_lost_with_leader());
    }
    problems.extend(facts.store_problems());
    problems.extend(
        facts
            .cluster
            .members
            .iter()
            .flat_map(|it| facts.member_problems(it)),
    );
    // The leader's own forecast rests on older facts. If this one agrees, it supplies the start time.
    problems.retain(|it| !it.is(ProblemKind::NoCandidate) || forecast.winners.is_empty());
    problems.extend(
        facts
            .different_versions()
            .into_iter()
            .chain(facts.untested_failover()),
    );
    let untested = facts
        .members
        .keys()
        .filter(|name| facts.of(name).is_some_and(|it| it.problems.is_none()));
    let untested: Vec<MemberName> = untested.cloned().collect();
    if let Some(config) = facts
        .cluster
        .config
        .as_ref()
        .filter(|_| !untested.is_empty())
    {
        problems.extend(Problem::joined(primacy_config::problems::of_cluster(
            facts.scope,
            &config.value,
        )));
    }
    let problems = Problem::distinct(problems);
    let is_switchover = chosen.is_some();
    Report {
        failover: facts.failover(&forecast, &problems, is_switchover),
        is_switchover,
        awaits_repair: !is_switchover
            && facts.is_fast()
            && SilenceTimeout::awaits_repair(&facts.global, facts.cluster),
        problems,
        untested,
        routers: distinct_routers(facts.members.values().flatten().flat_map(|it| &it.routers)),
    }
}

impl Facts<'_> {
    fn of(&self, member: &MemberName) -> Option<&MemberFacts> {
        self.members.get(member)?.as_ref().ok()
    }

    pub(crate) fn forecast(&self, chosen: Option<&MemberName>) -> Forecast {
        let report = |name: &MemberName| {
            (
                name.clone(),
                self.of(name)
                    .and_then(|it| PeerReport::from_json(&it.status)),
            )
        };
        Forecast::new(
            self.cluster,
            &self.global,
            &self.members.keys().map(report).collect(),
            chosen,
        )
    }

    /// Returns whether the standbys would replace the leader before its lease has expired.
    fn is_fast(&self) -> bool {
        let (cluster, global) = (self.cluster, &self.global);
        global.synchronous_mode != SynchronousMode::Off
            && cluster
                .leader_name()
                .is_some_and(|it| cluster.sync.has_leader(it))
            && !global.primary_silence_timeout.is_zero()
            && cluster.members.iter().all(|it| it.data.seals)
    }

    fn failover(&self, forecast: &Forecast, problems: &[Problem], is_switchover: bool) -> Failover {
        let Self {
            cluster, global, ..
        } = self;
        let Some(leader) = cluster.leader_name() else {
            return Failover::Fails(
                "the cluster has no leader; `primacy why` prints the reason".into(),
            );
        };
        let state = self.of(leader).and_then(|it| it.status["state"].as_str());
        if let Some(state @ ("stopping" | "restarting")) = state {
            return Failover::Fails(format!(
                "the leader {leader} is {state}: it refuses clients, and still holds the leader lock"
            ));
        }
        if global.pause && !is_switchover {
            return Failover::Fails(
                "the cluster is paused; `primacy resume` ends the pause".into(),
            );
        }
        let Some(candidate) = forecast.winners.first() else {
            return Failover::Fails(match forecast.losers.first().filter(|_| is_switchover) {
                Some((name, reason)) => format!("{name} {}", reason.text),
                None => "no member can take over".into(),
            });
        };
        if is_switchover && self.of(leader).is_none() {
            return Failover::Fails(format!("the leader {leader} does not respond"));
        }
        // Any of the winners may be the fastest. That one of them could not follow another member does not keep it from leading.
        let is_fatal = |problem: &&Problem| {
            let concerns_winner = forecast.winners.iter().any(|it| **it == *problem.member)
                && !problem.is(ProblemKind::CannotFollow);
            problem.severity == Severity::Critical
                && (concerns_winner || problem.is(ProblemKind::StoreNoMajority))
        };
        if let Some(Problem { member, id, .. }) = problems.iter().find(is_fatal) {
            return Failover::Fails(format!("{member} has a critical problem [{id}]"));
        }
        let is_synchronous =
            global.synchronous_mode != SynchronousMode::Off && cluster.sync.has_leader(leader);
        let time = match (is_switchover, self.is_fast()) {
            (true, _) => PROMOTION_TIME,
            (false, true) => {
                SilenceTimeout::of(global, cluster, jiff::Timestamp::now()).effective
                    + PROMOTION_TIME
            }
            (false, false) => {
                primacy_ha::short_lease(global, cluster).unwrap_or(global.ttl)
                    + global.primary_race_backoff.min(global.loop_wait)
            }
        };
        let parameters = cluster
            .config
            .as_ref()
            .and_then(|it| it.value.get("postgresql"));
        let commit = parameters.map_or(&Value::Null, |it| &it["parameters"]["synchronous_commit"]);
        let commits_wait =
            commit != "local" && primacy_config::scalar::parse_bool(commit) != Some(false);
        Failover::Works {
            candidate: candidate.clone(),
            seconds: time.as_secs_f64().ceil() as u64,
            is_lossless: is_switchover || is_synchronous && commits_wait,
        }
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
        let losers = forecast
            .losers
            .iter()
            .filter(|(name, it)| faults.contains(&it.rule) && self.of(name).is_some());
        let problems = losers.map(|(name, it)| {
            Problem::new(
                ProblemKind::CannotTakeOver,
                name,
                format!("cannot take over: it {} [{}]", it.text, it.rule.id()),
            )
        });
        problems.collect()
    }

    fn member_problems(&self, member: &Member) -> Vec<Problem> {
        let name = &member.name;
        let facts = match self.members.get(name) {
            Some(Ok(facts)) => facts,
            Some(Err(error)) => {
                let silent = Problem::new(
                    ProblemKind::Unreachable,
                    name,
                    format!("the agent of {name} does not respond: {error}"),
                );
                return [vec![silent], member.data.problems.clone()].concat();
            }
            None => return Vec::new(),
        };
        if let Some(problems) = &facts.problems {
            return problems.clone();
        }
        // The status of a Patroni member shows some of the problems.
        let mut problems = Vec::new();
        let status = &facts.status;
        if status["role"] == "replica"
            && status["state"] == "running"
            && status["replication_state"] != "streaming"
            && !member.data.tags.nostream()
        {
            problems.push(Problem::new(
                ProblemKind::NotStreaming,
                name,
                format!(
                    "{name} receives no WAL from its upstream. PostgreSQL's log contains the reason"
                ),
            ));
        }
        if status["xlog"]["paused"] == true {
            problems.push(Problem::new(
                ProblemKind::ReplayDelayed,
                name,
                format!("replay on {name} is paused. Resume it: `SELECT pg_wal_replay_resume()`"),
            ));
        }
        let leader = self.cluster.leader_name();
        problems.extend(leader.and_then(|leader| {
            Problem::of_clock(
                name,
                leader,
                facts.clock_offset? - self.of(leader)?.clock_offset?,
            )
        }));
        problems
    }

    fn store_problems(&self) -> Vec<Problem> {
        let StoreFacts {
            majority,
            read_time,
            problems,
        } = &self.store;
        let mut found = problems.clone();
        found.extend(majority.iter().flat_map(Majority::problems));
        let limit = self.global.retry_timeout;
        if *read_time > limit / 4 {
            let text = format!(
                "a read took {:.1} s, and the leader gives up after {} s (retry_timeout). Check the store's disks and network",
                read_time.as_secs_f64(),
                limit.as_secs()
            );
            found.push(Problem::new(ProblemKind::StoreSlow, Problem::STORE, text));
        }
        let hosts: BTreeSet<String> = self
            .cluster
            .members
            .iter()
            .filter_map(|it| Some(it.data.connection()?.host))
            .collect();
        let has_several_hosts = hosts.iter().filter(|it| !is_local(it)).count() > 1;
        for server in majority.iter().flat_map(|it| &it.members) {
            if has_several_hosts && endpoint(&server.address).is_some_and(|it| is_local(&it.host)) {
                let text = format!(
                    "a member of the store advertises {}, which other hosts cannot reach. Correct its configuration",
                    server.address
                );
                found.push(Problem::new(
                    ProblemKind::StoreAddress,
                    Problem::STORE,
                    text,
                ));
            }
        }
        found
    }

    /// Returns the problem of a store that needs its member on the leader's host. Each agent is a member of the embedded store.
    fn majority_lost_with_leader(&self) -> Option<Problem> {
        let majority = self.store.majority.as_ref().filter(|it| it.is_minimal())?;
        let leader = self.cluster.leader_member()?;
        let host = leader.data.connection()?.host;
        let shares_host = majority.is_embedded
            || majority
                .voters()
                .any(|it| endpoint(&it.address).is_some_and(|it| it.host == host));
        let text = format!(
            "without the host of {}, {} of {} members of the store would respond, and {} are needed. Start or add another one",
            leader.name,
            majority.responding() - 1,
            majority.members.len(),
            majority.needed()
        );
        shares_host.then(|| Problem::new(ProblemKind::StoreNoMajority, Problem::STORE, text))
    }

    fn different_versions(&self) -> Option<Problem> {
        let version = |name| Some((name, self.of(name)?.status["server_version"].as_u64()?));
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

    /// Without a history, the first leader has led at least since its server started.
    fn untested_failover(&self) -> Option<Problem> {
        let time = |text: &str| text.replacen(' ', "T", 1).parse::<Timestamp>().ok();
        let changed = match self
            .cluster
            .history
            .as_ref()
            .and_then(|it| it.entries.last())
        {
            Some(entry) => time(entry.timestamp.as_ref()?),
            None => time(
                self.of(self.cluster.leader_name()?)?.status["postmaster_start_time"].as_str()?,
            ),
        };
        let age = self.now.duration_since(changed?);
        let text = format!(
            "the leader last changed {} days ago. Test it: `primacy drill {}`",
            age.as_hours() / 24,
            self.scope
        );
        (age > UNTESTED_AGE).then(|| Problem::new(ProblemKind::Untested, self.scope, text))
    }
}

/// Reads `[scheme://]host:port[/path]`.
fn endpoint(address: &str) -> Option<ConnUrl> {
    let rest = address.split_once("://").map_or(address, |(_, rest)| rest);
    ConnUrl::parse(&format!("postgres://{rest}"))
}

fn is_local(host: &str) -> bool {
    host == "localhost"
        || host
            .parse()
            .is_ok_and(|it: IpAddr| it.is_loopback() || it.is_unspecified())
}
