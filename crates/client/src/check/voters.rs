//! Names the hosts without which writes would stop, and the commands that give the store its proper voters.

use itertools::Itertools;
use primacy_dcs::{Host, Majority, Seats, VoteChange};
use primacy_model::{Cluster, Member, Problem, ProblemKind};

use super::{Facts, endpoint};
use crate::global_config;

/// Returns the hosts without which the embedded store would have no quorum, and the primary would stop. A member's host has its name.
pub fn indispensable_hosts(cluster: &Cluster, store: &Majority) -> Vec<String> {
    // In failsafe mode, the primary continues while all members respond.
    let needs_witness = !global_config(cluster).failsafe_mode;
    let voters = store.indispensable().filter(|_| store.is_embedded);
    let names = voters.filter_map(|voter| {
        let host = endpoint(&voter.address)?.host;
        let is_there = |it: &&Member| {
            it.data
                .connection()
                .is_some_and(|it| it.host.eq_ignore_ascii_case(&host))
        };
        match cluster.members.iter().filter(is_there).at_most_one() {
            Ok(Some(member)) => Some(member.name.to_string()),
            Ok(None) if !needs_witness => None,
            _ => Some(voter.address.clone()),
        }
    });
    names.collect()
}

/// Returns the sentence that names the [`indispensable_hosts`], if there are any.
pub fn quorum_warning(hosts: &[String]) -> Option<String> {
    (!hosts.is_empty()).then(|| {
        format!(
            "Writes stop if {} is lost, because the store then has no quorum",
            hosts.join(" or ")
        )
    })
}

impl Facts<'_> {
    pub(super) fn indispensable_voters(&self) -> Option<Problem> {
        let text = quorum_warning(&indispensable_hosts(
            self.cluster,
            self.store.majority.as_ref()?,
        ))?;
        Some(Problem::new(
            ProblemKind::Indispensable,
            Problem::STORE,
            text,
        ))
    }

    /// Returns the only standby that can confirm commits, if they may not proceed without one.
    pub(super) fn indispensable_standby(&self) -> Option<Problem> {
        let leader = self.cluster.leader_member()?;
        let can_confirm = |it: &&Member| {
            it.name != leader.name
                && self.is_running(it)
                && !it.data.tags.nosync()
                && (self.global.synchronous_cross_site)
                    .admits(leader.data.site.as_deref(), it.data.site.as_deref())
        };
        let name = &self
            .cluster
            .members
            .iter()
            .filter(can_confirm)
            .exactly_one()
            .ok()?
            .name;
        let text = format!(
            "Writes stop if {name} is lost, because no other standby can confirm commits (synchronous_mode_strict)"
        );
        (self.global.synchronous_mode_strict && self.is_synchronous())
            .then(|| Problem::new(ProblemKind::Indispensable, name, text))
    }

    /// Returns the hosts of a cluster of `init`. Whether a witness without a vote runs is unknown, so it counts as silent.
    fn seats(&self) -> Option<Seats> {
        let (store, roster) = (self.store.majority.as_ref()?, &self.store.roster);
        let responds = |host: &Host| self.views().any(|it| it.address == host.address);
        (!roster.hosts.is_empty()).then(|| Seats::new(roster, store, self.cluster, responds))
    }

    /// Returns the names of the hosts that neither have a vote nor are known to run.
    pub(super) fn absent_hosts(&self) -> Option<String> {
        let seats = self.seats()?;
        let absent = seats
            .all
            .iter()
            .filter(|it| it.state.is_none() && !it.responds);
        Some(absent.map(|it| it.host.label()).join(", ")).filter(|it| !it.is_empty())
    }

    /// Adds the commands that correct the voters to the problems of the store.
    pub(super) fn advise_on_votes(&self, problems: &mut Vec<Problem>) {
        let Some(seats) = self.seats() else { return };
        let silent = seats.voters().filter(|it| !it.responds).collect_vec();
        if !silent.is_empty() {
            let commands = silent
                .iter()
                .map(|it| format!("`primacy forget {}`", quoted(it.host.label())))
                .join(", ");
            if let Some(problem) = problems
                .iter_mut()
                .rfind(|it| it.is(ProblemKind::StoreMemberSilent))
            {
                problem.text += &format!(". If a host is lost permanently, run {commands}");
            }
            return;
        }
        // A member of an earlier release is missing among the candidates.
        if self.views().any(|view| {
            self.store
                .roster
                .hosts
                .iter()
                .all(|it| it.address != view.address)
        }) {
            return;
        }
        let command = |change: &VoteChange| match change {
            VoteChange::Add(it) => Some(format!("`primacy store members add {}`", quoted(it))),
            VoteChange::Remove(it) => {
                Some(format!("`primacy store members remove {}`", quoted(it)))
            }
            VoteChange::Complete(_) => None,
        };
        let commands = seats.changes().iter().filter_map(command).join(", then ");
        if commands.is_empty() {
            return;
        }
        let even = problems
            .extract_if(.., |it| it.is(ProblemKind::StoreSize))
            .count();
        let kind = if even > 0 {
            ProblemKind::StoreSize
        } else {
            ProblemKind::StoreVoters
        };
        let run = match self.global.pause || seats.unattended_changes() != seats.changes() {
            true => "Run",
            false => "The agents move them by themselves. If that takes more than a minute, run",
        };
        let mut text = format!(
            "the votes in the store are on {}, and should be on {}. {run} {commands}",
            seats.voters().map(|it| it.host.label()).join(", "),
            seats
                .choose()
                .iter()
                .map(|it| it.host.label())
                .sorted()
                .join(", ")
        );
        // The operator may be halfway from three voters to five.
        let count = seats.voters().count();
        let spare = seats
            .all
            .iter()
            .find(|it| it.state.is_none() && it.responds);
        if let Some(spare) = spare.filter(|_| seats.recorded == Some(count) && count > seats.goal())
        {
            text += &format!(
                ". To have {} voting members instead, run `primacy store members add {}`",
                count + 1,
                quoted(&spare.host.address)
            );
        }
        problems.push(Problem::new(kind, Problem::STORE, text));
    }
}

/// Protects the brackets of an IPv6 address from the shell.
fn quoted(address: &str) -> String {
    match address.starts_with('[') {
        true => format!("'{address}'"),
        false => address.into(),
    }
}
