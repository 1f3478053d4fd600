//! Collects the facts from which [`Seats`] chooses the voters, and applies its changes.

use std::time::Duration;

use futures_util::future::join_all;
use primacy_dcs::{Host, Roster, Seats, VoteChange};
use primacy_model::Cluster;
use tokio::time::Instant;

use crate::probes::SILENT_HOST_TIMEOUT;
use crate::{MemberChange, RaftClient};

/// Maximum time for a host to respond, including the TLS handshake.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

impl RaftClient {
    /// Asks these hosts and the members of the store for their states.
    pub async fn seats(&self, roster: &Roster, cluster: &Cluster) -> Seats {
        let overview = &self.overview(Instant::now() + RESPONSE_TIMEOUT).await;
        let has_no_vote = |host: &&Host| {
            overview
                .majority
                .members
                .iter()
                .all(|it| it.address != host.address)
        };
        let probes = roster
            .hosts
            .iter()
            .filter(has_no_vote)
            .map(|it| async move {
                let is_silent = overview.silent.contains(&it.address);
                let deadline = Instant::now()
                    + if is_silent {
                        SILENT_HOST_TIMEOUT
                    } else {
                        RESPONSE_TIMEOUT
                    };
                self.can_vote(&it.address, deadline)
                    .await
                    .then_some(&it.address)
            });
        let able = join_all(probes).await;
        Seats::new(roster, &overview.majority, cluster, |it| {
            able.contains(&Some(&it.address))
        })
    }

    /// Applies one of the changes of `seats`. It first records their goal, so that the agents continue after an interruption.
    ///
    /// # Errors
    /// As for [`RaftClient::change_members`].
    pub async fn change_vote(
        &self,
        seats: &Seats,
        change: &VoteChange,
        deadline: Instant,
    ) -> Result<(), String> {
        if seats.recorded != Some(seats.goal()) {
            Roster::set_wanted_voters(&*self.store(), seats.goal(), deadline)
                .await
                .map_err(|error| error.to_string())?;
        }
        let request = match change.clone() {
            VoteChange::Add(it) | VoteChange::Complete(it) => MemberChange::Add(it),
            VoteChange::Remove(it) => MemberChange::Remove(it),
        };
        let result = self.change_members(&request, deadline).await;
        if let VoteChange::Add(address) = change {
            let deadline = Instant::now() + RESPONSE_TIMEOUT;
            if result.is_ok() {
                let _ = Host::set_removed(&*self.store(), address, false, deadline).await;
            } else {
                // A host that stays a learner would be reported as a missing voter.
                let _ = self
                    .change_members(&MemberChange::Remove(address.clone()), deadline)
                    .await;
            }
        }
        result
    }
}
