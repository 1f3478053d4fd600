//! Keeps the votes of a cluster of `primacy init` where [`Seats`] wants them, in agents and witnesses.
//!
//! Commands and other hosts may change the voters at the same time. That is safe, because the store applies one change at a time, and
//! refuses one that leaves no quorum. Nothing changes in a pause: its procedures restart all agents, and the primary needs no store.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, anyhow};
use primacy_client::global_config;
use primacy_config::local::RaftSection;
use primacy_dcs::{ClusterStore, Host, Roster, Seats, StoreMemberState, VoteChange};
use primacy_postgres::Server;
use primacy_raft::{Observer, RaftClient, RaftConfig, RaftNode};
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{sleep, timeout};

use crate::clock::within;

/// Time between two comparisons of the voters with the choice.
const INTERVAL: Duration = Duration::from_secs(2);
/// Comparisons that must confirm a result. A host that stops is gone by then, and `join` has made its own changes.
const CONFIRMATIONS: usize = 2;
/// Time after a failed change. Its cause, such as a firewall, usually lasts.
const RETRY_DELAY: Duration = Duration::from_secs(20);
/// Maximum time for a request to the store. It is longer than an election.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum time for one change. A new voter copies a few megabytes.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum time by which a handover delays the exit. systemd allows a minute for the whole stop.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum time by which the question for the quorum delays a stop. It allows for two probes of a silent host.
const PREPARATION_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum time for the checkpoints before the vote ends. systemd allows a minute until the shutdown begins and extends that.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(45);

pub(crate) struct Votes {
    keeper: Arc<Keeper>,
    task: JoinHandle<()>,
}

struct Keeper {
    own: Host,
    config: RaftConfig,
    node: Observer,
    cluster: ClusterStore,
}

impl Votes {
    /// Returns `None` for a hand-written section, whose voters only an operator changes.
    pub(crate) fn start(
        section: &RaftSection,
        node: &RaftNode,
        cluster: ClusterStore,
        name: &str,
        is_witness: bool,
    ) -> Option<Votes> {
        section.is_generated().then(|| {
            let keeper = Arc::new(Keeper {
                own: Host {
                    address: node.status().addr,
                    name: Some(name.into()),
                    is_witness,
                    ..Host::default()
                },
                config: section.into(),
                node: node.observer(),
                cluster,
            });
            Votes {
                task: tokio::spawn(keeper.clone().run()),
                keeper,
            }
        })
    }

    /// Ends this host's vote before PostgreSQL stops, if the stop ends the quorum anyway and the member is in `/sync`.
    ///
    /// Otherwise the last member would use the last moment of the quorum to continue alone, for the few seconds of its lease. After a
    /// shutdown of all hosts in turn, no majority could then start without that member.
    pub(crate) async fn prepare_stop(&self, server: &Server) {
        if let Ok(Ok(true)) = timeout(PREPARATION_TIMEOUT, self.keeper.must_end_vote_first()).await
        {
            tracing::warn!(
                "stopping this agent ends the quorum of the store, so writes stop until a majority of the voters runs again"
            );
            // Without the store, a primary must stop within the rest of its lease. A failure only makes that less likely.
            let _ = server
                .shorten_shutdown_checkpoint(within(CHECKPOINT_TIMEOUT))
                .await;
            self.keeper.node.stop();
        }
    }

    /// Moves this host's vote to a host without one, if the quorum needs it. The node must still run.
    pub(crate) async fn hand_over(self) {
        self.task.abort();
        let result = timeout(HANDOVER_TIMEOUT, self.keeper.hand_over()).await;
        if let Err(error) =
            result.unwrap_or_else(|_| Err(anyhow!("the store did not respond in time")))
        {
            tracing::warn!("this host could not hand over its vote in the store: {error}");
        }
    }
}

impl Keeper {
    async fn run(self: Arc<Self>) {
        let mut has_met_hosts = false;
        loop {
            if self.register().await && !has_met_hosts {
                has_met_hosts = self.meet_hosts().await.is_ok();
            }
            if let Err(error) = self.settle_while_leading().await {
                tracing::warn!("the voters of the store could not be changed: {error}");
                sleep(RETRY_DELAY).await;
            }
            sleep(INTERVAL).await;
        }
    }

    /// Must be repeated, because a reload may change the site, and `store recover` may empty the store. Returns whether it succeeded.
    async fn register(&self) -> bool {
        let own = Host {
            site: self.node.site(),
            ..self.own.clone()
        };
        if let Err(error) = own
            .register(&**self.cluster.store(), within(REQUEST_TIMEOUT))
            .await
        {
            tracing::debug!("this host could not register in the store: {error}");
            return false;
        }
        true
    }

    /// Hosts without a vote must know each other, to find the store that one of them creates after the loss of all voters.
    /// A host that starts later calls this one.
    async fn meet_hosts(&self) -> Result<()> {
        let roster = Roster::read(&**self.cluster.store(), within(REQUEST_TIMEOUT)).await?;
        for host in roster
            .hosts
            .iter()
            .filter(|it| it.address != self.own.address)
        {
            self.node.add_contact(&host.address);
        }
        Ok(())
    }

    async fn settle_while_leading(&self) -> Result<()> {
        if !self.node.leads() {
            return Ok(());
        }
        let client = self.client().await?;
        let (mut previous, mut confirmations) = (Vec::new(), 0);
        while self.node.leads() {
            // The problem monitor reports a store that does not respond.
            let seats = self.seats(&client).await.unwrap_or_default();
            let changes = seats.unattended_changes();
            confirmations = if changes == previous && !changes.is_empty() {
                confirmations + 1
            } else {
                0
            };
            if confirmations == CONFIRMATIONS {
                return apply(&client, &seats, &changes).await;
            }
            previous = changes;
            sleep(INTERVAL).await;
            self.register().await;
        }
        Ok(())
    }

    /// Returns whether the store works now, and would not without this host's vote.
    async fn is_needed(&self, client: &RaftClient) -> bool {
        let store = client.overview(within(REQUEST_TIMEOUT)).await.majority;
        let has_spare_voter = store.responding() > store.needed();
        // A host that still copies the data counts, because the stop may have interrupted the move of this vote.
        let silent = store
            .members
            .iter()
            .filter(|it| it.state == StoreMemberState::Silent);
        let has_quorum = store.members.len() - silent.count() >= store.needed();
        let has_vote = store.voters().any(|it| it.address == self.own.address);
        has_vote && has_quorum && !has_spare_voter
    }

    async fn hand_over(&self) -> Result<()> {
        let client = self.client().await?;
        if !self.is_needed(&client).await {
            return Ok(());
        }
        let seats = self.seats(&client).await?;
        apply(&client, &seats, &seats.handover(&self.own.address)).await
    }

    /// See [`Votes::prepare_stop`].
    async fn must_end_vote_first(&self) -> Result<bool> {
        let client = self.client().await?;
        if !self.is_needed(&client).await {
            return Ok(false);
        }
        let cluster = self.cluster.read(within(REQUEST_TIMEOUT)).await?;
        let name = self.own.label();
        let has_all_commits = cluster.sync.has_leader(name) || cluster.sync.has_standby(name);
        // In failsafe mode, the remaining primary continues without a quorum.
        Ok(has_all_commits
            && !global_config(&cluster).failsafe_mode
            && self
                .seats(&client)
                .await?
                .stop_ends_quorum(&self.own.address))
    }

    /// Returns no seats in a pause.
    async fn seats(&self, client: &RaftClient) -> Result<Seats> {
        let cluster = self.cluster.read(within(REQUEST_TIMEOUT)).await?;
        if global_config(&cluster).pause {
            return Ok(Seats::default());
        }
        let roster = Roster::read(&**self.cluster.store(), within(REQUEST_TIMEOUT)).await?;
        self.node
            .set_registered(roster.hosts.iter().map(|it| it.address.clone()).collect());
        Ok(client.seats(&roster, &cluster).await)
    }

    /// Reads the certificates, from a disk that may hang.
    async fn client(&self) -> Result<RaftClient> {
        let config = self.config.clone();
        Ok(spawn_blocking(move || RaftClient::new(&config)).await??)
    }
}

async fn apply(client: &RaftClient, seats: &Seats, changes: &[VoteChange]) -> Result<()> {
    for change in changes {
        client
            .change_vote(seats, change, within(CHANGE_TIMEOUT))
            .await
            .map_err(anyhow::Error::msg)?;
        match change {
            VoteChange::Add(address) => tracing::info!("{address} has a vote in the store"),
            VoteChange::Remove(address) => {
                tracing::info!("{address} no longer has a vote in the store")
            }
            VoteChange::Complete(_) => {}
        }
    }
    Ok(())
}
