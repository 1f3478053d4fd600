//! What an operator has given up stays given up.
//!
//! Each host that learns of a replaced group ([`crate::recovery`]) records its name in its own file, and reports it to all other hosts. A
//! host whose data belongs to such a group never uses that data again: it sets the data aside, and continues as a new host. Its file keeps
//! the names, so it neither joins nor uses the former group, even while the new one is unreachable.

use std::collections::BTreeSet;

use tokio::time::Instant;

use crate::core::Core;
use crate::disk::PersistentState;
use crate::lineage::supersedes;
use crate::log::blocking;
use crate::message::Request;
use crate::overview::Standing;
use crate::peers::Lane;
use crate::probes::PROBE_TIMEOUT;

impl PersistentState {
    /// Returns all groups that the host knows to be replaced.
    pub(crate) fn former_groups(&self) -> impl Iterator<Item = &String> {
        self.replaced.union(&self.given_up)
    }
}

impl Core {
    pub(crate) fn is_given_up(&self, group: Option<&str>) -> bool {
        group.is_some_and(|group| self.given_up.lock().contains(group))
    }

    pub(crate) fn has_given_up_data(&self) -> bool {
        self.is_given_up(self.incarnation().replica.group().as_deref())
    }
}

/// Records the replaced groups that these hosts know, and drops the answers of those groups' members.
pub(crate) async fn learn(core: &Core, answers: &mut [Standing]) {
    let incarnation = core.incarnation();
    let applied = incarnation.replica.read(|state| state.replaced.clone());
    let own = incarnation.replica.group();
    let known = {
        let states = || answers.iter().flat_map(|it| &it.1);
        let mut known = core.given_up.lock();
        known.extend(
            states()
                .flat_map(PersistentState::former_groups)
                .cloned()
                .chain(applied),
        );
        let groups = states().flat_map(|it| &it.group).chain(&own);
        let current = Vec::from_iter(groups.filter(|it| !known.contains(*it)));
        // With a hand-written section, a contact may now serve another cluster. A recovery of this cluster has given up this host.
        let has_given_up_this_host = |group: &String| {
            states().any(|it| it.group.as_ref() == Some(group) && it.lost.contains(&core.addr))
        };
        let is_superseded = |group: &&String| {
            current.iter().any(|it| {
                let is_own = own.as_ref() == Some(*group) && has_given_up_this_host(it);
                supersedes(it, group, !core.may_create || is_own)
            })
        };
        known.extend(current.iter().copied().filter(is_superseded).cloned());
        known.clone()
    };
    for (_, answer) in answers {
        answer.take_if(|it| core.is_given_up(it.group.as_deref()));
    }
    if incarnation
        .disk
        .given_up()
        .is_ok_and(|saved| saved != known)
        && let Err(error) =
            blocking(&incarnation.disk, move |disk| disk.save_given_up(&known)).await
    {
        core.problems.report(
            "given up",
            format!("raft: cannot record that a former store was given up: {error}"),
        );
    }
}

/// Learns the given-up hosts from these answers, and calls them without waiting. Such a host does not know the hosts that have joined later,
/// but it probes each caller. Hosts with a hand-written section ignore their callers.
pub(crate) fn call_lost_hosts(core: &Core, answers: &[Standing]) {
    let own = core.incarnation().replica.group();
    let mut learned = core.learned.lock();
    let states = answers.iter().flat_map(|it| &it.1);
    let states = states.filter(|it| !core.may_create || own.is_some() && it.group == own);
    learned.lost.extend(states.flat_map(|it| &it.lost).cloned());
    if core.may_create {
        return;
    }
    let is_unasked =
        |host: &&String| **host != core.addr && answers.iter().all(|it| it.0 != **host);
    for host in learned.lost.iter().filter(is_unasked) {
        let host = host.clone();
        let (peers, deadline) = (core.peers.clone(), Instant::now() + PROBE_TIMEOUT);
        tokio::spawn(async move {
            drop(
                peers
                    .ask(&host, Lane::Calls, &Request::Probe, deadline)
                    .await,
            )
        });
    }
}

/// Drops the answers of members whose group was replaced.
pub(crate) fn without_replaced(answers: &[Standing]) -> Vec<Standing> {
    let known = answers.iter().filter_map(|(_, answer)| answer.as_ref());
    let replaced: BTreeSet<&String> = known.flat_map(PersistentState::former_groups).collect();
    let counts = |answer: &PersistentState| {
        answer
            .group
            .as_ref()
            .is_none_or(|it| !replaced.contains(it))
    };
    answers
        .iter()
        .map(|(address, answer)| (address.clone(), answer.clone().filter(counts)))
        .collect()
}
