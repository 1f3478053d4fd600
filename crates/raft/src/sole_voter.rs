//! Keeps the old file of a sole voter from overruling the store.
//!
//! A sole voter is its own majority. If its host returns to a snapshot after other hosts have got votes, it can commit a second history
//! alone. That history may be longer than the real one, and use the same terms and positions, so Raft's comparisons mean nothing. Only the
//! memberships show which file is old: no other host can change the members of a sole voter's group.
//!
//! - After a boot, a sole voter waits a limited time for the other hosts. It must start without them, because they may be lost.
//! - It refuses the messages of later leaders, which would mix the two histories.
//! - When a host reports later voters, it sets its whole file aside, and joins like a host that has lost its file.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::disk::PersistentState;
use crate::members::{Membership, voters};
use crate::overview::Standing;
use crate::types::Vote;

/// Maximum time from the boot until a sole voter serves without a response from each host. It allows for a switch or a VPN that comes
/// up late. A later restart of the agent does not wait, because the primary's lease would expire meanwhile.
const NETWORK_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) const OUTDATED: &str =
    "its file is from a time when it had the only vote, and the voters have changed since";

/// Returns the membership in which `member` has the only vote. A member that catches up may only be replaying such a time.
fn sole_membership<'a>(member: &str, own: &'a PersistentState) -> Option<&'a Membership> {
    let membership = own.membership.as_ref()?;
    (own.recovering.is_none() && voters(membership) == [member]).then_some(membership)
}

/// Returns whether `member` takes itself for the sole voter, although another host knows later voters.
pub(crate) fn is_outdated(member: &str, own: &PersistentState, others: &[Standing]) -> bool {
    sole_membership(member, own).is_some_and(|sole| {
        let states = others.iter().flat_map(|it| &it.1);
        states
            .filter(|it| own.group.is_some() && it.group == own.group)
            .flat_map(|it| &it.membership)
            .any(|it| it.log_id() > sole.log_id() && voters(it) != [member])
    })
}

/// Returns whether a message with this vote comes from another history. The leader that gave `member` the only vote may still send some.
pub(crate) fn is_other_history(member: &str, membership: &Membership, vote: &Vote) -> bool {
    voters(membership) == [member]
        && membership
            .log_id()
            .is_some_and(|it| vote.leader_id > it.leader_id)
}

/// Returns why a sole voter does not serve yet, if so. `uptime` is the time since the boot.
///
/// It waits for all `hosts` of the cluster, because one that has no vote knows no later voters. With hand-written files, these are unknown,
/// and any response ends the wait.
pub(crate) fn reason_to_wait(
    member: &str,
    own: &PersistentState,
    others: &[Standing],
    hosts: &BTreeSet<String>,
    uptime: Duration,
) -> Option<String> {
    sole_membership(member, own)?;
    // An operator who recovers the store has given up the silent hosts.
    let silent = others
        .iter()
        .filter(|it| it.1.is_none() && !own.lost.contains(&it.0));
    let is_isolated = others.iter().all(|it| it.1.is_none());
    let expected = silent.filter(|it| hosts.contains(&it.0) || hosts.is_empty() && is_isolated);
    let expected: Vec<&str> = expected.map(|it| it.0.as_str()).collect();
    (!expected.is_empty() && uptime < NETWORK_TIMEOUT).then(|| {
        format!(
            "this host has the only vote, and waits for {}, which may have a newer store. It continues alone {} s after its boot",
            expected.join(", "),
            NETWORK_TIMEOUT.as_secs()
        )
    })
}
