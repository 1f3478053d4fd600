//! Collects the facts from which [`Seats`] chooses the voters, and applies its changes.

use std::time::Duration;

use futures_util::future::join_all;
use primacy_dcs::{Host, Seats, VoteChange};
use primacy_model::Cluster;
use tokio::time::Instant;

use crate::{MemberChange, RaftClient};

/// Maximum time for a host to respond, including the TLS handshake.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

impl RaftClient {
    /// Asks these hosts and the members of the store for their states.
    pub async fn seats(&self, hosts: &[Host], cluster: &Cluster) -> Seats {
        let deadline = Instant::now() + RESPONSE_TIMEOUT;
        let probes = hosts.iter().map(|it| async move {
            self.can_vote(&it.address, deadline)
                .await
                .then_some(&it.address)
        });
        let (able, overview) = tokio::join!(join_all(probes), self.overview(deadline));
        Seats::new(hosts, &overview.majority, cluster, |it| {
            able.contains(&Some(&it.address))
        })
    }

    /// Applies one change.
    ///
    /// # Errors
    /// As for [`RaftClient::change_members`].
    pub async fn change_vote(&self, change: &VoteChange, deadline: Instant) -> Result<(), String> {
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
