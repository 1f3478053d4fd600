//! Finds the problems of single members, and separates them from those of this command's own connections.

use itertools::Itertools;
use primacy_ha::Forecast;
use primacy_model::api::StatusDocument;
use primacy_model::{Member, MemberName, PeerContact, Problem, ProblemKind, State};

use super::causes::{self, HOST};
use super::{Facts, MemberFacts, endpoint, is_local};
use crate::http::ErrorKind;
use crate::status::Status;

/// The problems that explain why a server does not run.
const EXPLANATIONS: [ProblemKind; 4] = [
    ProblemKind::StartFailed,
    ProblemKind::NotOpen,
    ProblemKind::UpgradeKept,
    ProblemKind::UpgradeLeftBehind,
];

impl Facts<'_> {
    /// Returns the member's response, unless another agent has sent it.
    pub(super) fn of(&self, name: &MemberName) -> Option<&MemberFacts> {
        let facts = self.members.get(name)?.as_ref().ok()?;
        self.other_agent(name, facts).is_none().then_some(facts)
    }

    fn other_agent(&self, name: &str, facts: &MemberFacts) -> Option<String> {
        let agent = &facts.status.agent;
        let scope = agent.scope.as_deref().filter(|it| *it != self.scope);
        let other = agent.name.as_deref().filter(|it| *it != name);
        scope
            .map(|it| format!("a member of cluster {it}"))
            .or(other.map(str::to_owned))
    }

    /// Returns the state that the agent reports now, or else that in its key.
    pub(super) fn state(&self, member: &Member) -> Option<State> {
        let reported = self.of(&member.name).and_then(|it| it.status.known_state());
        reported.or(member.data.state)
    }

    pub(super) fn is_running(&self, member: &Member) -> bool {
        self.state(member).is_none_or(|it| it == State::Running)
    }

    /// Returns the result of each other agent's request to this member.
    fn contacts<'a>(
        &'a self,
        name: &'a MemberName,
    ) -> impl Iterator<Item = (&'a MemberName, &'a PeerContact)> {
        let callers = self.members.keys();
        callers.filter_map(move |caller| Some((caller, self.of(caller)?.peers.get(name)?)))
    }

    /// Returns whether an agent that this command cannot reach probably runs.
    pub(super) fn is_hidden(&self, name: &MemberName) -> bool {
        let Some(Err(error)) = self.members.get(name) else {
            return false;
        };
        error.kind == ErrorKind::Tls
            || self.members.values().all(Result::is_err)
            || self
                .contacts(name)
                .any(|(_, it)| !matches!(it, PeerContact::Unreached(_)))
    }

    /// Returns the members without whose responses no verdict is possible, although they probably run.
    pub(super) fn hidden_candidates(
        &self,
        forecast: &Forecast,
        chosen: Option<&MemberName>,
    ) -> Vec<&MemberName> {
        let cluster = self.cluster;
        let is_known = cluster
            .problems()
            .iter()
            .any(|it| it.is(ProblemKind::NoCandidate));
        if cluster.is_unlocked() || is_known || self.global.pause && chosen.is_none() {
            return Vec::new();
        }
        let is_needed = |it: &Member| {
            cluster.is_led_by(&it.name)
                || forecast.winners.is_empty()
                    && chosen.is_none_or(|name| *name == it.name)
                    && !it.data.tags.nofailover()
                    && (!self.is_synchronous() || cluster.sync.has_standby(&it.name))
        };
        let hidden = cluster
            .members
            .iter()
            .filter(|it| self.is_running(it) && self.is_hidden(&it.name));
        match hidden.clone().any(is_needed) {
            true => hidden.map(|it| &it.name).collect(),
            false => Vec::new(),
        }
    }

    pub(super) fn member_problems(&self, member: &Member) -> Vec<Problem> {
        let name = &member.name;
        let mut problems = match (self.members.get(name), self.of(name)) {
            (None, _) => return Vec::new(),
            (_, Some(facts)) => facts
                .problems
                .clone()
                .unwrap_or_else(|| self.patroni_problems(member, facts)),
            _ => member.data.problems.clone(),
        };
        // Agents of earlier releases also log in to members that have stopped.
        problems.retain(|problem| {
            let mut running = self
                .cluster
                .members
                .iter()
                .filter(|it| self.is_running(it) && self.of(&it.name).is_some());
            !problem.is(ProblemKind::CannotFollow)
                || running.any(|it| problem.is_about(ProblemKind::CannotFollow, &it.name))
        });
        let is_explained = problems
            .iter()
            .any(|it| EXPLANATIONS.iter().any(|kind| it.is(*kind)));
        let is_lost = self.members[name].is_err() && !self.is_hidden(name);
        let mut report = |kind, text: String| {
            let problem = Problem::new(kind, name, text);
            problems.push(if is_lost {
                problem.about(HOST)
            } else {
                problem
            })
        };
        let state = self.state(member).filter(|it| *it != State::Running);
        match (&self.members[name], state) {
            (_, Some(_)) if is_explained => {}
            (_, Some(State::Stopped)) => report(ProblemKind::Stopped, format!("{name} is stopped")),
            (_, Some(state)) => report(
                ProblemKind::Stopped,
                format!("{name} is not available: its state is '{state}'"),
            ),
            (Err(error), None) if self.is_hidden(name) => {
                report(
                    ProblemKind::Unreachable,
                    format!("this command cannot reach the agent of {name}: {error}"),
                );
            }
            (Err(error), None) => report(
                ProblemKind::Unreachable,
                format!("the agent of {name} does not respond: {error}"),
            ),
            (Ok(facts), None) => match self.other_agent(name, facts) {
                Some(other) => report(
                    ProblemKind::Address,
                    format!(
                        "{other} responds at the REST API address of {name}. Correct restapi.connect_address"
                    ),
                ),
                None => problems.extend(self.isolation(name).chain(self.local_address(member))),
            },
        }
        problems
    }

    /// Returns a problem for each agent that cannot use the REST API of this member, which responds to this command.
    fn isolation<'a>(&'a self, name: &'a MemberName) -> impl Iterator<Item = Problem> {
        let needs_permission = self.global.failsafe_mode || self.has_fast_failover();
        self.contacts(name).filter_map(move |(caller, contact)| {
            let text = match contact {
                PeerContact::Unreached(error) => {
                    format!("{caller} cannot reach the agent of {name}, so a leader race would ignore {name}: {error}")
                }
                PeerContact::Refused(code) if needs_permission => format!(
                    "the agent of {name} refuses the requests of {caller} (status code {code}), which the fast failover and failsafe \
                     mode need. Check restapi.allowlist and ctl.authentication"
                ),
                _ => return None,
            };
            Some(Problem::new(ProblemKind::Isolated, caller, text))
        })
    }

    /// Returns whether all agents that responded can send protected requests to each other.
    pub(super) fn agents_cooperate(&self) -> bool {
        let responding = self.members.keys().filter(|it| self.of(it).is_some());
        responding
            .flat_map(|it| self.contacts(it))
            .all(|(_, it)| *it == PeerContact::Accepted)
    }

    /// Returns the problem of a member on a host of its own whose PostgreSQL has a loopback address.
    fn local_address(&self, member: &Member) -> Option<Problem> {
        let remote_host = |it: &Member| {
            Some(endpoint(it.data.api_url.as_ref()?)?.host).filter(|it| !is_local(it))
        };
        let has_several_hosts = !self
            .cluster
            .members
            .iter()
            .filter_map(remote_host)
            .all_equal();
        let host = member.data.connection()?.host;
        let text = format!(
            "{} publishes the address {host}, at which other hosts reach themselves. Correct postgresql.connect_address",
            member.name
        );
        (has_several_hosts && is_local(&host) && !member.data.tags.nofailover())
            .then(|| Problem::new(ProblemKind::Address, &member.name, text))
    }

    /// Returns a problem for each member whose key is gone, and whose slot the leader still retains.
    pub(super) fn absent_members(&self) -> impl Iterator<Item = Problem> {
        self.cluster.absent_members().map(causes::absent)
    }

    /// Returns whether the member is a running replica that does not stream.
    pub(super) fn lacks_stream(&self, name: &MemberName, status: &StatusDocument) -> bool {
        // Early releases of Patroni 3 show that only on the upstream.
        let upstreams = self.members.values().flatten();
        let mut senders = upstreams.flat_map(|it| it.status.senders_to(name));
        let is_served = senders.any(|it| it.state.as_deref() == Some("streaming"));
        status.has_role(primacy_model::Role::Replica)
            && status.is_running()
            && !status.streams()
            && !is_served
    }

    /// Returns the problems that the status of a Patroni member shows.
    fn patroni_problems(&self, member: &Member, facts: &MemberFacts) -> Vec<Problem> {
        let name = &member.name;
        let mut problems = Vec::new();
        let status = Status::of(&facts.status);
        if facts.has_other_history {
            let text = format!(
                "{name} has diverged from the primary, and Patroni has not noticed. A failover to it loses all commits since then. \
                 Save the rows that only {name} has, then run `primacy reinit {} {name}`",
                self.scope
            );
            problems.push(Problem::new(ProblemKind::OtherHistory, name, text));
        } else if self.lacks_stream(name, &facts.status) && !member.data.tags.nostream() {
            problems.push(Problem::new(
                ProblemKind::NotStreaming,
                name,
                format!(
                    "{name} receives no WAL from its upstream. PostgreSQL's log contains the reason"
                ),
            ));
        }
        // Without a leader, the server may be a restore at its target, which would promote itself.
        if status.is_replay_paused && !self.cluster.is_unlocked() {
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
}
