//! What the facts do not prove: doubts about the verdict, and the parts that were not tested.

use itertools::Itertools;
use primacy_ha::Forecast;
use primacy_model::{Member, MemberName, Problem, Severity, State};

use super::report::Doubt;
use super::{Facts, Failover, Report, change};

/// The limits of every test.
const NEVER_TESTED: [&str; 2] = [
    "the promotion itself, and the results of scripts (`primacy drill` tests them)",
    "passwords in pg_hba.conf, arguments of commands, and settings that sessions change themselves",
];

impl Facts<'_> {
    /// Withdraws the verdict if these facts cannot support it.
    pub(super) fn add_doubt(
        &self,
        report: &mut Report,
        forecast: &Forecast,
        hidden: &[&MemberName],
    ) {
        let is_critical = |it: &Problem| it.severity == Severity::Critical;
        if self.store.is_outdated {
            // Bad news about a former leader is as wrong as good news.
            let reason = "the leader changed during the tests, or the store stopped responding";
            report.failover = Failover::Fails(reason.into());
            report.doubt = Some(Doubt::Outdated);
            report.incident = None;
        } else if let Some(Err(error)) = hidden.first().and_then(|it| self.members.get(*it)) {
            let names = hidden.iter().join(", ");
            report.failover = Failover::Fails(format!(
                "this command cannot reach the agents of {names}: {error}"
            ));
            report.doubt = Some(Doubt::Untested);
            report.not_tested.clear();
        } else if let Failover::Works { .. } = report.failover
            && let Some(reason) = self.missing_evidence(forecast)
        {
            report.failover = Failover::Fails(reason);
            report.doubt = Some(Doubt::Untested);
        } else if forecast.winners.is_empty()
            && !report.is_switchover
            && let Some(name) = self.unstarted_candidate()
        {
            report.failover = Failover::Fails(format!(
                "the agent of {name} has not started PostgreSQL yet, so its WAL position is unknown"
            ));
            report.doubt = Some(Doubt::Untested);
        } else if report.status() == 2
            && !self.global.pause
            && report
                .problems
                .iter()
                .filter(|it| is_critical(it))
                .all(change::is_transient)
            && let Some(sign) = self.change()
        {
            let withheld = report
                .problems
                .extract_if(.., |it| is_critical(it))
                .collect();
            report.doubt = Some(Doubt::Change { sign, withheld });
        }
    }

    /// Returns a possible successor whose server is stopped without a fault, while the leader is down. After a boot, its agent first tries
    /// to compare the WAL with the leader's, and starts the server when the lease has expired.
    fn unstarted_candidate(&self) -> Option<&MemberName> {
        let leader = self.cluster.leader_name()?;
        let is_unstarted = |member: &&Member| {
            let problems = self.of(&member.name).and_then(|it| it.problems.as_ref());
            self.state(member) == Some(State::Stopped)
                && problems.is_some_and(|it| it.iter().all(|it| *it.member != *member.name))
                && !member.data.tags.nofailover()
                && (!self.is_synchronous() || self.cluster.sync.has_standby(&member.name))
        };
        let member = self.cluster.members.iter().find(is_unstarted)?;
        (self.of(leader).is_none() && !self.global.pause).then_some(&member.name)
    }

    /// Returns why these facts cannot support the promise that a change of leader would work.
    fn missing_evidence(&self, forecast: &Forecast) -> Option<String> {
        // Nobody can ask such a leader, and it may be waiting or starting instead of serving.
        if let Some(name) = self.cluster.leader_name()
            && self.cluster.leader_member().is_none()
        {
            return Some(format!(
                "{name} holds the leader lock, but has not published its member key"
            ));
        }
        let mut needed = forecast.winners.iter().chain(self.cluster.leader_name());
        needed.find_map(|name| {
            let error = self.of(name)?.trial_error.as_ref()?;
            Some(format!("{name} did not run its tests: {error}"))
        })
    }

    pub(super) fn not_tested(&self, untested: &[MemberName]) -> Vec<String> {
        let mut items = Vec::new();
        if !untested.is_empty() {
            let names = untested.iter().join(", ");
            items.push(format!("logins, files, slots, disks, and the archive on {names} (Patroni, or an older release)"));
        }
        let mut parts = Vec::new();
        for member in self
            .cluster
            .leader_member()
            .into_iter()
            .chain(self.possible_leaders())
        {
            let name = &member.name;
            let unknown = match self.cluster.is_led_by(name) {
                true => {
                    "synchronous_commit of roles and databases, and differences from the standbys"
                }
                false => "differences from the leader in settings, access rules, and extensions",
            };
            match self.of(name).and_then(|it| it.profile.as_ref()) {
                Some(Ok(profile)) => {
                    parts.extend(profile.untested.iter().map(|it| (it.clone(), name)))
                }
                Some(Err(error)) => parts.push((format!("{unknown} ({error})"), name)),
                None => parts.push((unknown.to_owned(), name)),
            }
        }
        for part in parts.iter().map(|(part, _)| part).unique() {
            let names = parts
                .iter()
                .filter(|(it, _)| it == part)
                .map(|(_, name)| name)
                .join(", ");
            items.push(format!("on {names}: {part}"));
        }
        if let Some((file, exists)) = self.archived() {
            let is_open = |it: &&Member| {
                self.of(&it.name)
                    .is_some_and(|it| it.has_fetched.is_none_or(|has| !has && !exists))
            };
            let names = self
                .possible_leaders()
                .filter(is_open)
                .map(|it| &it.name)
                .join(", ");
            items.extend((!names.is_empty()).then(|| {
                format!("on {names}: the archive (no restore_command has returned {file})")
            }));
        }
        if self.store.majority.is_none() {
            let quorum = "whether the DCS keeps its quorum without the leader's host (it does not list its servers)";
            items.push(quorum.into());
        }
        items.extend(self.untested_sites());
        items.extend(NEVER_TESTED.map(String::from));
        items
    }
}
