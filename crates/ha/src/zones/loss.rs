//! Predicts the loss of each site. The simulator's invariant `site-forecast` compares that with real losses.

use std::collections::BTreeSet;
use std::time::Duration;

use primacy_config::{CrossSite, GlobalConfig, SynchronousMode};
use primacy_model::{Cluster, Member, MemberName, Problem, ProblemKind};

use crate::forecast::Forecast;
use crate::race::state::Peers;
use crate::rules::Rule;

/// Time in which a leader replaces a lost standby: see `seal/standbys.rs`.
const REPLACEMENT_TIME: Duration = Duration::from_secs(1);

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SiteLoss {
    pub site: String,
    pub survival: Survival,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Survival {
    TakesOver {
        member: MemberName,
        /// Too few members are left to confirm that the leader is silent.
        needs_lease: bool,
        /// Strict mode holds its commits, because no member is left that may be synchronous.
        blocks_commits: bool,
    },
    Continues {
        leader: MemberName,
        /// The time without commits. `None` if strict mode holds them until the site returns.
        wait: Option<Duration>,
        /// A member outside the leader's site is left.
        has_remote_member: bool,
    },
    NoLeader(Obstacle),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// The embedded store would have no majority.
    Votes,
    /// A commit can be confirmed inside the site alone.
    LocalCommits,
    /// No member outside may lead. Each entry continues a sentence that begins with the name.
    NoCandidate(Vec<(MemberName, String)>),
}

impl SiteLoss {
    /// Returns one prediction for each site, unless the cluster has no leader, a member has no site, or sites do not matter.
    /// The store needs the sites in `of_store`.
    pub fn all(
        cluster: &Cluster,
        global: &GlobalConfig,
        reports: &Peers,
        of_store: &BTreeSet<String>,
    ) -> Vec<Self> {
        let sites = cluster.members.iter().map(|it| it.data.site.as_ref());
        let (Some(mut sites), Some(leader)) = (
            sites.collect::<Option<BTreeSet<_>>>(),
            cluster.leader_member(),
        ) else {
            return Vec::new();
        };
        // The keys of a lost site expire, and the setting still shows that the operator relies on a second one.
        let wants_remote = matches!(
            global.synchronous_cross_site,
            CrossSite::PreferRemote | CrossSite::RemoteOnly | CrossSite::Balanced
        );
        if sites.len() < 2 && !wants_remote {
            return Vec::new();
        }
        sites.extend(of_store);
        let predict = |site: &String| {
            let is_left = |it: &&Member| {
                it.data.site.as_ref() != Some(site)
                    && reports.get(&it.name).is_some_and(Option::is_some)
            };
            let remains = Remains {
                cluster,
                global,
                leader,
                members: cluster.members.iter().filter(is_left).collect(),
            };
            let survival = match leader.data.site.as_ref() == Some(site) {
                true => remains.failover(site, reports),
                false => remains.continuation(),
            };
            SiteLoss {
                site: site.clone(),
                survival: match survival {
                    Survival::NoLeader(Obstacle::NoCandidate(_)) => survival,
                    _ if of_store.contains(site) => Survival::NoLeader(Obstacle::Votes),
                    _ => survival,
                },
            }
        };
        sites.into_iter().map(predict).collect()
    }

    /// Returns the problem, unless the cluster survives or the operator has chosen local commits.
    pub fn problem(&self, global: &GlobalConfig) -> Option<Problem> {
        let Survival::NoLeader(obstacle) = &self.survival else {
            return None;
        };
        let remedy = match (obstacle, global.synchronous_cross_site) {
            (Obstacle::Votes, _) => {
                "If a voter is down, start it. Otherwise give each site one vote, with a witness if there are only two sites. \
                 `primacy join --site` and `primacy store members` move votes"
            }
            (Obstacle::NoCandidate(_), _) => {
                "Start or add a member in another site, or remove its tag nofailover"
            }
            (_, CrossSite::PreferLocal | CrossSite::LocalOnly) => return None,
            (_, CrossSite::PreferRemote | CrossSite::RemoteOnly) => {
                "No member outside that may lead is synchronous yet. Check that one streams from the leader, and has no tag nosync"
            }
            (_, CrossSite::Any | CrossSite::Balanced) => {
                "Run `primacy edit-config -s synchronous_cross_site=prefer_remote`"
            }
        };
        let subject = format!("site {}", self.site);
        let text = format!("the loss of {subject} would leave no leader: {obstacle}. {remedy}");
        Some(Problem::new(ProblemKind::SiteNotSurvived, &subject, text))
    }
}

impl std::fmt::Display for Obstacle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Obstacle::Votes => f.write_str("the store needs its votes"),
            Obstacle::LocalCommits => f.write_str("a commit can be confirmed inside it alone"),
            Obstacle::NoCandidate(members) => {
                f.write_str("no member outside may lead")?;
                (members.iter()).try_for_each(|(name, reason)| write!(f, ", {name} {reason}"))
            }
        }
    }
}

/// The cluster after the loss of a site.
struct Remains<'a> {
    cluster: &'a Cluster,
    global: &'a GlobalConfig,
    leader: &'a Member,
    /// The members that still respond.
    members: Vec<&'a Member>,
}

impl Remains<'_> {
    fn failover(&self, site: &String, reports: &Peers) -> Survival {
        let Self {
            cluster, global, ..
        } = self;
        let mut reports = reports.clone();
        reports.retain(|name, _| self.members.iter().any(|it| it.name == *name));
        let forecast = Forecast::new(cluster, global, &reports, None);
        let winner = forecast.winners.first().and_then(|it| cluster.member(it));
        let Some(winner) = winner else {
            let is_outside = |name: &MemberName| {
                (cluster.member(name)).is_some_and(|it| it.data.site.as_ref() != Some(site))
            };
            let mut losers = forecast.losers;
            losers.retain(|(name, _)| is_outside(name));
            let lacks_commits = |rule| {
                matches!(
                    rule,
                    Rule::RaceNotSynchronous | Rule::RaceVotes | Rule::RaceNotCompared
                )
            };
            return Survival::NoLeader(match losers.iter().any(|(_, it)| lacks_commits(it.rule)) {
                true => Obstacle::LocalCommits,
                false => Obstacle::NoCandidate(Vec::from_iter(
                    losers.into_iter().map(|(name, it)| (name, it.text)),
                )),
            });
        };
        Survival::TakesOver {
            member: winner.name.clone(),
            // The conditions of `seal::rules::confirm`.
            needs_lease: self.members.len() * 2 < cluster.members.len()
                || self.voters() <= cluster.sync.quorum as usize,
            blocks_commits: self.is_strict() && self.possible_standbys(winner) == 0,
        }
    }

    fn continuation(&self) -> Survival {
        let sync = &self.cluster.sync;
        let needed = sync.standbys.len().saturating_sub(sync.quorum as usize);
        let timeout = self.global.standby_silence_timeout;
        let possible = self.possible_standbys(self.leader);
        // The leader may choose each other lost standby, before it finds that one silent too.
        let further = (self.cluster.members.len() - self.members.len()).saturating_sub(1) as u32;
        let wait = match possible {
            0 if self.is_strict() => None,
            _ if !self.is_synchronous() || self.voters() >= needed => Some(Duration::ZERO),
            _ if timeout.is_zero() => Some(self.global.ttl),
            0 => Some(timeout + further * 3 * REPLACEMENT_TIME / 2),
            _ => Some(REPLACEMENT_TIME + further * REPLACEMENT_TIME / 2),
        };
        Survival::Continues {
            leader: self.leader.name.clone(),
            wait,
            has_remote_member: (self.members.iter())
                .any(|it| it.data.site != self.leader.data.site),
        }
    }

    fn is_synchronous(&self) -> bool {
        self.global.synchronous_mode != SynchronousMode::Off
    }

    fn is_strict(&self) -> bool {
        self.is_synchronous() && self.global.synchronous_mode_strict
    }

    fn voters(&self) -> usize {
        let members = self.members.iter();
        members
            .filter(|it| self.cluster.sync.has_standby(&it.name))
            .count()
    }

    fn possible_standbys(&self, primary: &Member) -> usize {
        let mode = self.global.synchronous_cross_site;
        let is_possible = |it: &&&Member| {
            it.name != primary.name
                && !it.data.tags.nosync()
                && mode.admits(primary.data.site.as_deref(), it.data.site.as_deref())
        };
        self.members.iter().filter(is_possible).count()
    }
}
