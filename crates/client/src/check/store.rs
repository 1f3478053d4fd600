//! Judges whether the store would work without the leader's host.

use std::collections::BTreeSet;

use itertools::Itertools;
use primacy_dcs::{Majority, StoreMemberState};
use primacy_model::{Problem, ProblemKind, StoreView};

use super::{Facts, StoreFacts, endpoint, indispensable_hosts, is_local, quorum_warning};

impl Facts<'_> {
    /// Stops counting each voter that does not respond to its own agent. With a full disk, it responds to others now and then.
    pub(crate) fn discount_failing_voters(&mut self) {
        let failing = self.views().filter(|it| it.unreached.contains(&it.address));
        let failing = failing.map(|it| it.address.clone()).collect_vec();
        for voter in self
            .store
            .majority
            .iter_mut()
            .flat_map(|it| &mut it.members)
        {
            if failing.contains(&voter.address) {
                voter.state = StoreMemberState::CatchingUp;
            }
        }
    }

    pub(super) fn store_problems(&self) -> Vec<Problem> {
        let StoreFacts {
            majority,
            read_time,
            problems,
            ..
        } = &self.store;
        let mut found = problems.clone();
        if let Some(links) = self.describe_links() {
            let text =
                format!("{links}, although both run. Check the firewall and the certificates");
            found.push(Problem::new(
                ProblemKind::StoreMemberSilent,
                Problem::STORE,
                text,
            ));
        }
        found.extend(self.members_without_store());
        let mut states = majority
            .iter()
            .flat_map(|it| &it.members)
            .map(|it| it.state);
        if states.contains(&StoreMemberState::CatchingUp) {
            // The agents know the reason, such as a full disk. Of equal problems, the first is shown.
            let reported = self
                .members
                .values()
                .flatten()
                .flat_map(|it| it.problems.iter().flatten());
            found.extend(
                reported
                    .filter(|it| it.is(ProblemKind::StoreMemberSilent))
                    .cloned(),
            );
        }
        found.extend(majority.iter().flat_map(Majority::problems));
        self.advise_on_votes(&mut found);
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

    /// Returns a problem for each member that reaches no other running voter. Its agent reports that only after `retry_timeout`.
    fn members_without_store(&self) -> impl Iterator<Item = Problem> {
        self.members.keys().filter_map(|name| {
            let view = self.of(name)?.store.as_ref()?;
            let store = self.store.majority.as_ref()?;
            let others = store.voters().filter(|it| it.address != view.address);
            let are_unreached = others.map(|it| view.unreached.contains(&it.address));
            let text = format!("{name} cannot reach any other voting member of the embedded store. Check its network and its firewall");
            (are_unreached.reduce(|a, b| a && b)?).then(|| Problem::new(ProblemKind::StoreUnreachable, name, text))
        })
    }

    pub(super) fn views(&self) -> impl Iterator<Item = &StoreView> {
        self.members
            .keys()
            .filter_map(|it| self.of(it)?.store.as_ref())
    }

    /// Returns each pair of running members of which the first cannot reach the second.
    fn broken_links(&self) -> Vec<(&str, &str)> {
        let runs = |address: &str| {
            self.store
                .majority
                .iter()
                .flat_map(Majority::voters)
                .any(|it| it.address == address)
        };
        let links = self.views().flat_map(|view| {
            view.unreached
                .iter()
                .map(|it| (view.address.as_str(), it.as_str()))
        });
        links.filter(|it| it.0 != it.1 && runs(it.1)).collect()
    }

    fn describe_links(&self) -> Option<String> {
        let links = self
            .broken_links()
            .into_iter()
            .unique_by(|&(from, to)| (from.min(to), from.max(to)));
        Some(
            links
                .map(|(from, to)| format!("in the store, {from} cannot reach {to}"))
                .join("; "),
        )
        .filter(|it| !it.is_empty())
    }

    /// Returns whether the leader's host also runs the leader of an external store. The store's next leader starts all leases again.
    pub(super) fn leader_hosts_store_leader(&self) -> bool {
        let host = self
            .cluster
            .leader_member()
            .and_then(|it| Some(it.data.connection()?.host));
        let external = self.store.majority.iter().filter(|it| !it.is_embedded);
        external
            .flat_map(|it| &it.members)
            .filter(|it| it.state == StoreMemberState::Leader)
            .filter_map(|it| endpoint(&it.address))
            .any(|it| !is_local(&it.host) && Some(it.host) == host)
    }

    /// Returns the problem of a store whose other members could not form a majority.
    pub(super) fn majority_lost_with_leader(&self) -> Option<Problem> {
        let majority = self
            .store
            .majority
            .as_ref()
            // This host may not be allowed to reach all members of an external store.
            .filter(|it| it.is_embedded || it.loss().is_none())?;
        let leader = self.cluster.leader_member()?;
        let host = leader.data.connection()?.host;
        let is_member = |host: &str| {
            self.cluster
                .members
                .iter()
                .filter_map(|it| it.data.connection())
                .any(|it| it.host == host)
        };
        let mut survivors = majority
            .voters()
            .map(|it| it.address.as_str())
            .collect_vec();
        let lost = survivors.iter().position(|address| {
            match self.of(&leader.name).and_then(|it| it.store.as_ref()) {
                Some(view) => view.address == *address,
                // The leader's agent may take part in the embedded store under another address.
                None => endpoint(address).is_some_and(|it| {
                    it.host == host || majority.is_embedded && !is_member(&it.host)
                }),
            }
        });
        match lost {
            Some(index) => _ = survivors.remove(index),
            None if majority.is_embedded => {}
            None => return None,
        }
        // One member must reach a majority.
        let broken = self.broken_links();
        let reach = |one: &str| {
            survivors
                .iter()
                .filter(|other| !broken.contains(&(one, other)) && !broken.contains(&(other, one)))
                .count()
        };
        let count = survivors.iter().map(|it| reach(it)).max().unwrap_or(0);
        let remedy = match self.describe_links().filter(|_| count < survivors.len()) {
            Some(links) => format!(": {links}"),
            None => match self.absent_hosts() {
                Some(hosts) => format!(". Start or add another one, such as {hosts}"),
                None => ". Start or add another one".into(),
            },
        };
        let hosts = indispensable_hosts(self.cluster, majority);
        let others = quorum_warning(&hosts)
            .filter(|_| majority.responding() > 1)
            .map(|it| format!(". {it}"))
            .unwrap_or_default();
        let text = format!(
            "without the host of {}, {count} of {} members of the store would respond, and {} are needed{remedy}{others}",
            leader.name,
            majority.members.len(),
            majority.needed()
        );
        (count < majority.needed()).then(|| {
            Problem::new(ProblemKind::StoreNoMajority, Problem::STORE, text).about(&leader.name)
        })
    }
}
