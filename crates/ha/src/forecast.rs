//! Predicts the leader race for the case that the leader disappears now.
//!
//! The forecast has no rules of its own. It builds the situation of each member from what that member reports, and applies the rules of
//! the real race. It assumes agents that have run for longer than `ttl`, and whose `pre_promote` has not failed.

use std::time::Duration;

use jiff::Timestamp;
use primacy_config::{GlobalConfig, Watchdog};
use primacy_model::{
    Cluster, FailoverRequest, Member, MemberName, Observation, Problem, ProblemKind, Role, State,
    TakeoverMethod, Version, WalStatus, readable_size,
};

use crate::decision::Reason;
use crate::lease::state::Lease;
use crate::race::lost_race;
use crate::race::state::{PeerReport, Peers};
use crate::replay::ReplayMeter;
use crate::rules::Rule;
use crate::seal::SealAnswers;
use crate::situation::{Local, Memory, Situation, StoreView};
use crate::switchover::{refusal as switchover_refusal, successor};
use crate::time::Moment;

/// The predicted result of a leader race.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Forecast {
    /// The members that would try to take the lock. The fastest one gets it.
    pub winners: Vec<MemberName>,
    /// The other members except the leader, each with the rule that excludes it. The text continues a sentence that begins with the name.
    pub losers: Vec<(MemberName, Reason)>,
}

impl Forecast {
    /// Time for the leader race and the promotion.
    pub const PROMOTION_TIME: Duration = Duration::from_secs(1);

    /// Predicts a failover, or a switchover to the member `chosen`.
    pub fn new(
        cluster: &Cluster,
        global: &GlobalConfig,
        reports: &Peers,
        chosen: Option<&MemberName>,
    ) -> Self {
        let leader = cluster.leader_name();
        let unlocked = Cluster {
            leader: None,
            failover: chosen.map(|candidate| FailoverRequest {
                candidate: Some(candidate.clone()),
                ..switchover_request(cluster)
            }),
            ..cluster.clone()
        };
        let mut peers = reports.clone();
        peers.retain(|name, _| Some(name) != leader);
        let race = Race {
            before: cluster,
            unlocked: &unlocked,
            global,
            peers: &peers,
        };
        let mut forecast = Forecast::default();
        for member in cluster
            .members
            .iter()
            .filter(|it| Some(&it.name) != leader && chosen.is_none_or(|name| *name == it.name))
        {
            match race.exclusion(member) {
                None => forecast.winners.push(member.name.clone()),
                Some(reason) => forecast.losers.push((member.name.clone(), reason)),
            }
        }
        forecast
    }

    /// Returns the members to which the leader could switch over, its own choice first. `site` limits them to one site.
    pub fn successors(
        cluster: &Cluster,
        global: &GlobalConfig,
        reports: &Peers,
        site: Option<String>,
    ) -> Vec<MemberName> {
        let (Some(leader), Some(any_report)) =
            (cluster.leader_name(), reports.values().flatten().next())
        else {
            return Vec::new();
        };
        let request = FailoverRequest {
            site,
            ..switchover_request(cluster)
        };
        let race = Race {
            before: cluster,
            unlocked: &Cluster {
                failover: Some(request.clone()),
                ..cluster.clone()
            },
            global,
            peers: reports,
        };
        // The choice reads nothing of the leader's own report.
        race.in_situation(leader, any_report, |situation| {
            let mut able = successor::able(situation, cluster, &request);
            successor::rank(situation, cluster, &mut able, |_| false);
            able.into_iter().map(|(name, _)| name.clone()).collect()
        })
    }

    /// Returns how many members could take over. That includes those that only leave the lock to a better one.
    pub fn candidates(&self) -> usize {
        let yields = |rule| {
            matches!(
                rule,
                Rule::RacePeerAhead
                    | Rule::RacePeerSite
                    | Rule::RacePeerPriority
                    | Rule::RacePeerReplay
            )
        };
        match self.winners.len() {
            0 => 0,
            winners => winners + self.losers.iter().filter(|(_, it)| yields(it.rule)).count(),
        }
    }

    /// Returns the problem of the cluster `scope` if no member would win.
    pub fn problem(&self, scope: &str) -> Option<Problem> {
        let reasons = self
            .losers
            .iter()
            .map(|(name, it)| format!("{name} {} [{}]", it.text, it.rule.id()));
        let reasons = match self.losers.is_empty() {
            true => "the cluster has no other member. Start one".to_owned(),
            false => reasons.collect::<Vec<_>>().join(", "),
        };
        let text = format!("no member can take over: {reasons}");
        self.winners
            .is_empty()
            .then(|| Problem::new(ProblemKind::NoCandidate, scope, text))
    }
}

struct Race<'a> {
    before: &'a Cluster,
    unlocked: &'a Cluster,
    global: &'a GlobalConfig,
    peers: &'a Peers,
}

impl Race<'_> {
    fn exclusion(&self, member: &Member) -> Option<Reason> {
        let data = &member.data;
        let excluded = |rule, text: &str| {
            Some(Reason {
                rule,
                text: text.to_owned(),
            })
        };
        // The member has applied these rules itself, to facts that only it knows.
        let Some(Some(report)) = self.peers.get(&member.name) else {
            return match data.state.filter(|state| *state != State::Running) {
                Some(state) => excluded(
                    Rule::RaceNotResponding,
                    &format!("is in the state '{}'", state.as_str()),
                ),
                None => excluded(Rule::RaceNotResponding, "does not respond"),
            };
        };
        if let Some(reason) = &data.withdrawn {
            return excluded(Rule::RaceDiverged, &format!("reports \"{reason}\""));
        }
        if report.pre_promote_failed {
            return excluded(
                Rule::RacePrePromoteFailed,
                "had a failure of its pre_promote script less than ttl ago",
            );
        }
        if report.watchdog_failed {
            return excluded(
                Rule::RaceWatchdog,
                "cannot use its required watchdog device",
            );
        }

        let Reason { rule, text } = self.apply_rules(member, report)?;
        let text = match rule {
            Rule::RaceLag | Rule::SwitchoverLag => format!(
                "is {} behind (maximum_lag_on_failover: {})",
                readable_size(report.position.behind(self.before.status.optime)),
                readable_size(self.global.maximum_lag_on_failover)
            ),
            Rule::RaceNofailover => "has the tag nofailover".into(),
            Rule::RaceNotSynchronous => "is not a synchronous standby".into(),
            _ if self.unlocked.failover.is_some() => format!("would be refused: {text}"),
            _ => format!("would report \"{text}\""),
        };
        Some(Reason { rule, text })
    }

    /// The leader judges the candidate of a switchover. In a race, each member judges itself.
    fn apply_rules(&self, member: &Member, report: &PeerReport) -> Option<Reason> {
        self.in_situation(&member.name, report, |situation| match self.leader() {
            Some(_) => switchover_refusal(situation, self.unlocked),
            None => lost_race(situation, self.unlocked),
        })
    }

    /// Returns the leader that must step down in a switchover.
    fn leader(&self) -> Option<&MemberName> {
        self.unlocked.failover.as_ref()?.leader.as_ref()
    }

    /// Calls `rules` with the situation of the member `name`, or in a switchover with that of the leader.
    fn in_situation<T>(
        &self,
        name: &MemberName,
        report: &PeerReport,
        rules: impl FnOnce(&Situation<'_>) -> T,
    ) -> T {
        let leader = self.leader();
        let wal = WalStatus {
            replay_lsn: report.position,
            replay_timeline: report.timeline,
            ..WalStatus::default()
        };
        let situation = Situation {
            now: Moment::default() + self.global.ttl,
            wall: Timestamp::UNIX_EPOCH,
            local: &local(leader.unwrap_or(name), report),
            global: self.global,
            store: StoreView::Seen(self.unlocked),
            last_healthy: Some(self.before),
            lease: Lease::None,
            server: &Observation {
                wal: Some(wal),
                ..Observation::default()
            },
            memory: &Memory {
                role: Role::Replica,
                replay: ReplayMeter::showing(report.replay),
                last_timeline: leader
                    .map_or(report.timeline, |it| self.before.member(it)?.data.timeline),
                ..Memory::default()
            },
            job: None,
            peers: Some(self.peers),
            answers: &SealAnswers::default(),
        };
        rules(&situation)
    }
}

fn switchover_request(cluster: &Cluster) -> FailoverRequest {
    FailoverRequest {
        leader: cluster.leader_name().cloned(),
        candidate: None,
        site: None,
        max_downtime: None,
        handed_over_at: None,
        scheduled_at: None,
        version: Version(0),
    }
}

/// Returns the settings of a member. The race reads only its name, its site, and its tags.
fn local(name: &MemberName, report: &PeerReport) -> Local {
    Local {
        name: name.clone(),
        site: report.site.clone(),
        tags: report.tags.clone(),
        conn_url: String::new(),
        api_url: String::new(),
        proxy_url: None,
        may_bootstrap: false,
        custom_bootstrap: false,
        replica_methods: Vec::new(),
        methods_without_source: Default::default(),
        use_pg_rewind: false,
        remove_on_rewind_failure: false,
        remove_on_divergence: false,
        watchdog: Watchdog::default(),
        fence_required: false,
        citus_databases: Vec::new(),
        takeover_method: TakeoverMethod::Unsupported,
    }
}
