//! Gives hosts a vote in the store. The votes go from one to three: with two, the loss of either host would stop the primary.
//! They spread over the sites, so that the store survives the loss of one.

use itertools::Itertools;
use primacy_dcs::{StoreMember, StoreMemberState};
use primacy_model::Cluster;
use primacy_raft::MemberChange;
use tokio::time::Instant;

use super::invitation::{Role, endpoint};
use super::record::Record;
use crate::Failure;
use crate::context::Context;
use crate::embedded::{CHANGE_TIMEOUT, STATUS_TIMEOUT, embedded};
use crate::procedures::steps::Progress;

const VOTES: usize = 3;

/// Returns whether the store has its three votes.
pub(super) async fn settle(
    context: &Context,
    record: &Record,
    cluster: &Cluster,
) -> Result<bool, Failure> {
    let (client, remote, progress) = (
        embedded(context)?,
        context.connect()?,
        Progress::of(context),
    );
    let address = |host: &str| endpoint(host, record.invitation.cluster.store_port);
    let own = address(&record.invitation.address);
    let mut hosts = vec![own.clone()];
    for member in &cluster.members {
        if remote.get(member, "liveness", STATUS_TIMEOUT).await.is_ok() {
            hosts.extend(member.data.connection().map(|it| address(&it.host)));
        }
    }
    let voters = client
        .overview(Instant::now() + STATUS_TIMEOUT)
        .await
        .majority
        .members;
    let mut former = record.former_addresses.iter().map(|it| address(it));
    let replaced = (former
        .find(|it| *it != own && voters.iter().any(|voter| voter.address == *it)))
    .or_else(|| surplus(&voters, &own, record.site.as_ref()));
    let mut added = additions(&voters, &hosts);
    if replaced.is_some() && !added.contains(&own) && voters.iter().all(|it| it.address != own) {
        added.push(own.clone());
    }
    let change = async |change| {
        let result = client
            .change_members(&change, Instant::now() + CHANGE_TIMEOUT)
            .await;
        result.map_err(Failure::refused)
    };
    for address in &added {
        change(MemberChange::Add(address.clone())).await?;
        progress.step(format!("{address} has a vote in the store."));
    }
    if let Some(address) = &replaced {
        change(MemberChange::Remove(address.clone())).await?;
        progress.step(format!("{address} no longer has one."));
    }
    let all = voters.iter().map(|it| &it.address).chain(&added).unique();
    let all = all
        .filter(|it| Some(*it) != replaced.as_ref())
        .collect_vec();
    if let Some(silent) = voters
        .iter()
        .find(|it| it.state == StoreMemberState::Silent)
        .filter(|_| !all.contains(&&own))
    {
        progress.step(format!("{0} has a vote, and does not respond. If it is lost, run `primacy store members remove {0}`, then `primacy store members add {own}`.", silent.address));
    }
    if record.invitation.role == Role::Witness && all.len() >= VOTES && !all.contains(&&own) {
        progress.step("This witness has no vote. It gets one if another site has two, and --site names a new one.");
    }
    Ok(all.len() >= VOTES)
}

/// Returns the voter whose vote should move to this host: the second one of a site, if this host's site has none.
fn surplus(voters: &[StoreMember], own: &str, site: Option<&String>) -> Option<String> {
    let others = voters.iter().filter(|it| it.address != own).collect_vec();
    let count = |site| {
        others
            .iter()
            .filter(|it| it.site.as_ref() == Some(site))
            .count()
    };
    // An operator has chosen more votes, or a voter without a site may not respond.
    if others.len() != VOTES || count(site?) > 0 || others.iter().any(|it| it.site.is_none()) {
        return None;
    }
    let mut followers = others
        .iter()
        .filter(|it| it.state == StoreMemberState::Follower);
    let found = followers.rfind(|it| it.site.as_ref().is_some_and(|site| count(site) > 1));
    found.map(|it| it.address.clone())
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
    fn a_new_site_gets_the_second_vote_of_another() {
        for (sites, own, expected) in [
            ("aab", "c", Some("1")),
            ("aaa", "b", Some("2")),
            ("aab", "b", None),
            ("abc", "d", None),
            ("aa", "b", None),
            ("aabbc", "d", None),
        ] {
            let voter = |(number, site): (usize, char)| StoreMember {
                address: number.to_string(),
                state: if number == 0 { Leader } else { Follower },
                site: Some(site.into()),
            };
            let voters = sites.chars().enumerate().map(voter).collect_vec();
            assert_eq!(
                surplus(&voters, "own", Some(&own.into())).as_deref(),
                expected,
                "{sites}"
            );
        }
    }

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
