//! Gives hosts a vote in the store. The votes go from one to three: with two, the loss of either host would stop the primary.

use itertools::Itertools;
use primacy_dcs::{StoreMember, StoreMemberState};
use primacy_model::Cluster;
use primacy_raft::MemberChange;
use tokio::time::Instant;

use super::invitation::{Invitation, endpoint};
use crate::Failure;
use crate::context::Context;
use crate::embedded::{CHANGE_TIMEOUT, STATUS_TIMEOUT, embedded};
use crate::procedures::steps::Progress;

const VOTES: usize = 3;

/// Returns whether the store has its three votes.
pub(super) async fn settle(
    context: &Context,
    invitation: &Invitation,
    cluster: &Cluster,
) -> Result<bool, Failure> {
    let (client, remote, progress) = (
        embedded(context)?,
        context.connect()?,
        Progress::of(context),
    );
    let own = endpoint(&invitation.address, invitation.cluster.store_port);
    let mut hosts = vec![own.clone()];
    for member in &cluster.members {
        if remote.get(member, "liveness", STATUS_TIMEOUT).await.is_ok() {
            hosts.extend(
                member
                    .data
                    .connection()
                    .map(|it| endpoint(&it.host, invitation.cluster.store_port)),
            );
        }
    }
    let voters = client
        .overview(Instant::now() + STATUS_TIMEOUT)
        .await
        .majority
        .members;
    let added = additions(&voters, &hosts);
    for address in &added {
        client
            .change_members(
                &MemberChange::Add(address.clone()),
                Instant::now() + CHANGE_TIMEOUT,
            )
            .await
            .map_err(Failure::refused)?;
        progress.step(format!("{address} has a vote in the store."));
    }
    let all = voters
        .iter()
        .map(|it| &it.address)
        .chain(&added)
        .unique()
        .collect_vec();
    if let Some(silent) = voters
        .iter()
        .find(|it| it.state == StoreMemberState::Silent)
        .filter(|_| !all.contains(&&own))
    {
        progress.step(format!("{0} has a vote, and does not respond. If it is lost, run `primacy store members remove {0}`, then `primacy store members add {own}`.", silent.address));
    }
    Ok(all.len() >= VOTES)
}

fn additions(voters: &[StoreMember], hosts: &[String]) -> Vec<String> {
    let missing = VOTES.saturating_sub(voters.len());
    let new = hosts
        .iter()
        .unique()
        .filter(|host| voters.iter().all(|it| it.address != **host))
        .take(missing)
        .collect_vec();
    let interrupted = voters
        .iter()
        .filter(|it| it.state == StoreMemberState::CatchingUp)
        .map(|it| &it.address);
    if new.len() < missing {
        Vec::new()
    } else {
        interrupted.chain(new).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use StoreMemberState::*;

    #[test]
    fn votes_go_from_one_to_three() {
        for (states, hosts, expected) in [
            (&[Leader][..], "bab", ""),
            (&[Leader], "cabc", "cb"),
            (&[Leader, CatchingUp], "cabc", "bc"),
            (&[Leader, Follower], "dabc", "d"),
            (&[Leader, Follower, Silent], "dab", ""),
        ] {
            let voters = states
                .iter()
                .zip('a'..)
                .map(|(state, name)| StoreMember {
                    site: None,
                    address: name.into(),
                    state: *state,
                })
                .collect_vec();
            assert_eq!(
                additions(&voters, &hosts.chars().map(String::from).collect_vec()).concat(),
                expected,
                "{states:?}"
            );
        }
    }
}
