//! Judges whether a failover would work now. There is no I/O here: the command collects the facts.

pub mod causes;
mod change;
mod differences;
mod downtime;
mod findings;
mod incident;
mod limits;
mod members;
mod problems;
mod prospects;
mod report;
mod routers;
mod sites;
mod store;
mod surroundings;
mod switchover;
#[cfg(test)]
mod tests;
mod verdict;
mod voters;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use itertools::Itertools;
use jiff::Timestamp;
use primacy_config::scalar::parse_bool;
use primacy_config::{GlobalConfig, SynchronousMode};
use primacy_dcs::Majority;
use primacy_ha::{Forecast, PeerReport, Peers, SilenceTimeout};
use primacy_model::api::StatusDocument;
use primacy_model::routing::RouterStatus;
use primacy_model::{
    ArchivedFile, Cluster, ConnUrl, Member, MemberName, PeerContact, Period, Problem, ProblemKind,
    Profile,
};
use serde_json::Value;

use crate::http::RequestError;
pub use change::settle_time;
pub use incident::{Incident, Writes};
pub use problems::problem_lines;
pub use report::{Backups, Failover, ProxyFindings, Report};
use routers::router_advice;
pub use routers::{distinct_routers, router_line, router_sessions};
pub use verdict::judge;
pub use voters::{indispensable_hosts, quorum_warning};

/// What is known about a cluster.
pub struct Facts<'a> {
    pub(crate) scope: &'a str,
    pub(crate) cluster: &'a Cluster,
    pub(crate) global: GlobalConfig,
    /// The responses of the members, or why there are none.
    pub(crate) members: BTreeMap<MemberName, Result<MemberFacts, RequestError>>,
    pub(crate) store: StoreFacts,
    pub(crate) now: Timestamp,
}

#[derive(Default)]
pub(crate) struct MemberFacts {
    /// The response to `GET /patroni`.
    pub status: StatusDocument,
    /// Seconds by which its clock is ahead of this host's.
    pub clock_offset: Option<i64>,
    /// The result of its own tests. `None` if its agent has none.
    pub problems: Option<Vec<Problem>>,
    /// Why an agent that has tests has not run them.
    pub(crate) trial_error: Option<String>,
    /// What clients would find on it, or why that is unknown. `None` if its agent reports neither.
    pub profile: Option<Result<Profile, String>>,
    /// The results of its requests to the other agents.
    pub peers: BTreeMap<MemberName, PeerContact>,
    pub routers: Vec<RouterStatus>,
    /// Its warnings that change no exit status.
    pub advice: Vec<Problem>,
    pub(crate) last_backup: Option<Timestamp>,
    pub(crate) restorable: Vec<Period>,
    /// The last file that it has archived as the primary.
    pub archived: Option<String>,
    /// Whether its `restore_command` has delivered that file of the leader. `None` if it has not tried.
    pub(crate) has_fetched: Option<bool>,
    /// That file at the path in its `archive_command`.
    pub(crate) stored: Option<ArchivedFile>,
    pub store: Option<primacy_model::StoreView>,
    /// Its replay was beyond a later position of the primary. Only members without tests are compared.
    pub(crate) has_other_history: bool,
}

#[derive(Default)]
pub(crate) struct StoreFacts {
    pub majority: Option<Majority>,
    pub(crate) roster: primacy_dcs::Roster,
    pub(crate) read_time: Duration,
    /// Roles or states changed while the members were asked, so their responses may not fit the cluster.
    pub has_changed: bool,
    /// The store did not confirm the leader after the members' trials.
    pub(crate) is_outdated: bool,
    pub problems: Vec<Problem>,
}

impl Facts<'_> {
    fn profile(&self, name: &MemberName) -> Option<&Profile> {
        self.of(name)?.profile.as_ref()?.as_ref().ok()
    }

    fn backups(&self) -> Backups {
        let section = self
            .cluster
            .config
            .as_ref()
            .and_then(|it| it.value.get("postgresql"));
        match self
            .members
            .values()
            .flatten()
            .filter_map(|it| it.last_backup)
            .max()
        {
            Some(end) => Backups::Last {
                end,
                age: self.now.duration_since(end),
                results: Box::new(self.global.backup.results.clone()),
                periods: (self.cluster.leader_name().and_then(|it| self.of(it)))
                    .map_or_else(Vec::new, |it| it.restorable.clone()),
            },
            // The primary site takes the backups.
            None if self.global.standby_cluster.is_some() => Backups::Unknown,
            None if section.is_some_and(|it| {
                it["parameters"]["archive_command"] == primacy_model::NO_ARCHIVE
            }) =>
            {
                Backups::NotEnabled
            }
            None => Backups::Unknown,
        }
    }

    fn leaders_profile(&self) -> Option<&Profile> {
        self.profile(self.cluster.leader_name()?)
    }

    /// Returns the running standbys that may lead, now or after the synchronous standby has changed.
    fn possible_leaders(&self) -> impl Iterator<Item = &Member> {
        let standbys = self
            .cluster
            .members
            .iter()
            .filter(|it| !self.cluster.is_led_by(&it.name));
        standbys.filter(|it| self.is_running(it) && !it.data.tags.nofailover())
    }

    fn is_synchronous(&self) -> bool {
        let leader = self.cluster.leader_name();
        self.global.synchronous_mode != SynchronousMode::Off
            && leader.is_some_and(|it| self.cluster.sync.has_leader(it))
    }

    /// Returns whether commits wait for a standby by default. Without a profile, only the cluster's configuration is known.
    fn commits_wait(&self) -> bool {
        let in_effect = self
            .leaders_profile()
            .and_then(|it| it.settings.get("synchronous_commit"));
        let section = self
            .cluster
            .config
            .as_ref()
            .and_then(|it| it.value.get("postgresql"));
        let level = match in_effect {
            Some(setting) => setting.value.to_lowercase().into(),
            None => section.map_or(Value::Null, |it| {
                it["parameters"]["synchronous_commit"].clone()
            }),
        };
        level != "local" && parse_bool(&level) != Some(false)
    }

    /// Returns the commits that a failover may lose although commits wait by default.
    fn exceptions(&self, forecast: &Forecast) -> Vec<String> {
        let mut exceptions = self
            .leaders_profile()
            .map(|it| it.unconfirmed_commits.clone())
            .unwrap_or_default();
        let skips_fsync = |name: &&MemberName| {
            let setting = self.profile(name).and_then(|it| it.settings.get("fsync"));
            setting.is_some_and(|it| it.value == "off")
        };
        let servers = self
            .cluster
            .leader_name()
            .into_iter()
            .chain(&forecast.winners);
        let names = servers.filter(skips_fsync).join(", ");
        if !names.is_empty() {
            exceptions.push(format!("before a power failure (fsync = off on {names})"));
        }
        exceptions
    }

    pub fn forecast(&self, chosen: Option<&MemberName>) -> Forecast {
        Forecast::new(self.cluster, &self.global, &self.reports(), chosen)
    }

    fn reports(&self) -> Peers {
        let report = |name: &MemberName| {
            (
                name.clone(),
                self.of(name).and_then(|it| PeerReport::of(&it.status)),
            )
        };
        self.members.keys().map(report).collect()
    }

    /// Returns whether the standbys would replace the leader before its lease has expired.
    fn is_fast(&self) -> bool {
        self.has_fast_failover() && self.agents_cooperate()
    }

    /// Returns whether a failsafe promise holds, or the leader is about to ask for one. It outlasts an outage of the store by `ttl`.
    fn may_have_promised(&self, leader: &MemberName, problems: &[Problem]) -> bool {
        let mut reports =
            (self.members.values().flatten()).filter_map(|it| PeerReport::of(&it.status));
        reports.any(|it| it.failsafe_active)
            || (problems.iter())
                .any(|it| it.is(ProblemKind::StoreUnreachable) && **leader == *it.member)
    }

    fn incident(&self) -> Option<Incident> {
        // A status has the problems of the agent's last round, and the trials may have found newer ones.
        let mut tested = self.members.values().flatten().flat_map(|it| &it.problems);
        if let Some(incident) = tested.find_map(|it| incident::of_sites(it)) {
            return Some(incident);
        }
        let known = self
            .members
            .iter()
            .filter(|(name, _)| !self.is_hidden(name));
        Incident::of(
            Some(self.cluster),
            &known
                .map(|(name, it)| (name, it.as_ref().ok().map(|it| &it.status)))
                .collect(),
        )
    }

    /// Returns the leader's last archived file, and whether the leader itself can fetch it. If not, the archive may have expired it.
    fn archived(&self) -> Option<(&str, bool)> {
        let leader = self.of(self.cluster.leader_name()?)?;
        Some((
            leader.archived.as_deref()?,
            leader.has_fetched == Some(true),
        ))
    }

    fn has_fast_failover(&self) -> bool {
        self.is_synchronous()
            && !self.global.primary_silence_timeout.is_zero()
            && self.cluster.members.iter().all(|it| it.data.seals)
            && !self.has_asynchronous_writers()
    }

    fn has_asynchronous_writers(&self) -> bool {
        self.leaders_profile()
            .is_some_and(|it| !it.unconfirmed_commits.is_empty())
    }

    fn failover_time(&self, problems: &[Problem], needs_lease: bool) -> Duration {
        let Self {
            cluster, global, ..
        } = self;
        let backoff = global.primary_race_backoff.min(global.loop_wait);
        if (cluster.leader_name()).is_some_and(|it| self.may_have_promised(it, problems)) {
            global.ttl + backoff
        } else if !needs_lease && self.is_fast() {
            SilenceTimeout::of(global, cluster, Timestamp::now()).effective
                + Forecast::PROMOTION_TIME
        } else {
            primacy_ha::short_lease(global, cluster).unwrap_or(global.ttl) + backoff
        }
    }

    fn start_time(&self, name: &MemberName) -> Option<Timestamp> {
        self.of(name)?.status.started_at()
    }

    /// Without a history, the first leader has led at least since its server started.
    fn last_promotion(&self) -> Option<Timestamp> {
        match self
            .cluster
            .history
            .as_ref()
            .and_then(|it| it.entries.last())
        {
            Some(entry) => timestamp(entry.timestamp.as_ref()?),
            None => self.start_time(self.cluster.leader_name()?),
        }
    }
}

fn timestamp(text: &str) -> Option<Timestamp> {
    text.replacen(' ', "T", 1).parse().ok()
}

/// Reads `[scheme://]host:port[/path]`.
pub fn endpoint(address: &str) -> Option<ConnUrl> {
    let rest = address.split_once("://").map_or(address, |(_, rest)| rest);
    ConnUrl::parse(&format!("postgres://{rest}"))
}

pub fn is_local(host: &str) -> bool {
    host == "localhost"
        || host
            .parse()
            .is_ok_and(|it: IpAddr| it.is_loopback() || it.is_unspecified())
}
