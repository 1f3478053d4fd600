//! Saves lost commits before a rewind or a clone erases them, and records the result.

use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use primacy_ha::Source;
use primacy_model::{Cluster, JournalEvent, JournalRecord, Lsn, Member, MemberName, Promotion};
use primacy_net::HttpClient;
use primacy_postgres::{SalvageRequest, Server};
use tokio_util::sync::CancellationToken;

use crate::clock::within;
use crate::journal::Journal;
use crate::peers::{ASK_TIMEOUT, route};
use crate::upstream::conninfo;

/// The entries of the leader's journal that are searched for its promotion.
const JOURNAL_ENTRIES: usize = 500;
/// Maximum time from the promotion according to `/history` to its entry in the journal. Both times are from the leader's clock.
const HISTORY_MARGIN: SignedDuration = SignedDuration::from_secs(5);

pub(crate) struct Salvager {
    member: MemberName,
    /// `None` if this member leads a standby cluster.
    leader: Option<Member>,
    promoted_at: Option<Timestamp>,
    cluster: Cluster,
    peers: HttpClient,
    journal: Arc<Journal>,
}

impl Salvager {
    pub(crate) fn new(
        member: &MemberName,
        cluster: Option<&Cluster>,
        peers: &HttpClient,
        journal: &Arc<Journal>,
    ) -> Self {
        let leader = cluster
            .and_then(Cluster::leader_member)
            .filter(|it| it.name != *member);
        let last = cluster.and_then(|it| it.history.as_ref()?.entries.last());
        let last = last.filter(|it| {
            leader.is_some_and(|leader| leader.data.timeline == Some(it.timeline.next()))
        });
        Salvager {
            member: member.clone(),
            leader: leader.cloned(),
            promoted_at: last.and_then(|it| it.timestamp.as_ref()?.parse().ok()),
            cluster: cluster.cloned().unwrap_or_default(),
            peers: peers.clone(),
            journal: Arc::clone(journal),
        }
    }

    /// Saves what the source of a rewind lacks.
    pub(crate) async fn before_rewind(
        &self,
        server: &Server,
        source: &Source,
        cancel: &CancellationToken,
    ) {
        let leader = self.leader.as_ref();
        let leader = leader
            .filter(|it| it.data.connection().map(Into::into).as_ref() == Some(&source.connection));
        let request = SalvageRequest {
            leader: conninfo(&source.connection),
            leader_name: leader.map_or_else(|| source.to_string(), |it| it.name.to_string()),
            has_diverged: true,
            cancel: cancel.clone(),
        };
        self.save(server, &request, leader).await;
    }

    /// Saves what the leader lacks. The source of a new copy may be a standby that lags.
    pub(crate) async fn before_copy(
        &self,
        server: &Server,
        source: &Source,
        has_diverged: bool,
        cancel: &CancellationToken,
    ) {
        let leader = self.leader.as_ref();
        let address = leader.and_then(|it| it.data.connection()).map(Into::into);
        let request = SalvageRequest {
            leader: conninfo(address.as_ref().unwrap_or(&source.connection)),
            leader_name: leader.map_or_else(|| source.to_string(), |it| it.name.to_string()),
            has_diverged,
            cancel: cancel.clone(),
        };
        self.save(server, &request, leader).await;
    }

    async fn save(&self, server: &Server, request: &SalvageRequest, leader: Option<&Member>) {
        let promotion = |fork| self.promotion(server, leader, fork);
        let Some(lost) = server.salvage(request, promotion).await else {
            return;
        };
        let text = lost.describe(&self.member);
        match lost.may_be_missed() {
            true => tracing::warn!("{text}"),
            false => tracing::info!("{text}"),
        }
        let event = JournalEvent::LostCommits(Box::new(lost));
        self.journal.keep_event(&self.member, text, Some(event));
    }

    /// Returns the promotion at an earlier `fork`, or else the last one of the leader.
    async fn promotion(
        &self,
        server: &Server,
        leader: Option<&Member>,
        fork: Option<Lsn>,
    ) -> Option<(Promotion, Lsn)> {
        let leader = leader?;
        let found = match fork {
            Some(fork) => self.earlier_promotion(fork).await,
            None => self.last_promotion(leader, self.promoted_at).await,
        };
        // Asynchronous writers got success without waiting for a standby, so even a confirmed standby may lack their commits.
        // After a reboot, only the leader's catalogs show them.
        let all_waited =
            !leader.data.has_asynchronous_writers && server.asynchronous_writers().is_empty();
        found.filter(|(promotion, _)| all_waited || *promotion != Promotion::Confirmed)
    }

    async fn earlier_promotion(&self, fork: Lsn) -> Option<(Promotion, Lsn)> {
        let entries = self.cluster.history.as_ref()?.entries.iter();
        let index = entries.clone().position(|it| it.switch_lsn == fork)?;
        let mut entries = entries.skip(index);
        let (entry, next) = (entries.next()?, entries.next()?);
        let member = self.cluster.member(entry.new_leader.as_deref()?)?;
        let at = entry.timestamp.as_ref()?.parse().ok()?;
        // The member may have been promoted again within the margin.
        let found = self.last_promotion(member, Some(at)).await;
        found.filter(|(_, position)| *position < next.switch_lsn)
    }

    /// Only a member's own journal shows what `/sync` was when it took over. Patroni has none.
    async fn last_promotion(
        &self,
        member: &Member,
        promoted_at: Option<Timestamp>,
    ) -> Option<(Promotion, Lsn)> {
        let until = promoted_at.and_then(|at| at.checked_add(HISTORY_MARGIN).ok());
        let until = until.map(|at| format!("&until={at}")).unwrap_or_default();
        let url = route(
            member.data.api_url.as_ref()?,
            &format!("journal?limit={JOURNAL_ENTRIES}{until}"),
        )?;
        let response = self.peers.get(&url, within(ASK_TIMEOUT)).await.ok()?;
        let records: Vec<JournalRecord> = serde_json::from_slice(&response.body).ok()?;
        primacy_client::history::last_promotion(&records)
    }
}
