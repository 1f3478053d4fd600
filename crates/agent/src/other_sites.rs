//! Asks the servers of the linked sites beside the HA loop. [`Round`] judges their responses.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use jiff::Timestamp;
use primacy_dcs::{ClusterStore, Expected};
use primacy_ha::Event;
use primacy_ha::link::{
    ANSWER_TIMEOUT, Contacts, ROUND_INTERVAL, Reply, Round, may_be_linked, position,
};
use primacy_model::{Cluster, ConnUrl, MemberData, ReplicationState, Role, WalStatus};
use primacy_postgres::{Error, Server};
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::{Instant, sleep};

use crate::clock::{self, within};
use crate::published::StatusSnapshot;
use crate::seal::silent_standbys::QUERY_TIMEOUT;
use crate::upstream::conninfo;

/// Time between two rounds while there is a problem, so that its end appears soon.
const PROBLEM_INTERVAL: Duration = Duration::from_secs(1);
/// SQLSTATE cannot_connect_now.
const STARTING: &str = "57P03";

pub(crate) struct SiteWatch {
    pub(crate) server: Server,
    pub(crate) store: ClusterStore,
    pub(crate) events: mpsc::UnboundedSender<Event>,
}

impl SiteWatch {
    /// Runs until the agent stops. Without a [`linked_cluster`], it waits for `needed`.
    pub(crate) async fn run(
        self,
        mut published: watch::Receiver<Arc<StatusSnapshot>>,
        needed: Arc<Notify>,
    ) {
        let mut contacts = Contacts::default();
        while published.has_changed().is_ok() {
            let status = Arc::clone(&published.borrow_and_update());
            let Some(cluster) = linked_cluster(&status) else {
                if !status.linked_sites.is_empty() {
                    let _ = self.events.send(Event::SitesAnswered(Vec::new()));
                }
                needed.notified().await;
                continue;
            };
            // A round that spans a switch of sites could see two primaries that never existed together.
            let before = role(&status);
            tokio::select! {
                biased;
                () = async { drop(published.wait_for(|it| role(it) != before).await) } => {}
                () = async { sleep(self.round(&status, cluster, &mut contacts).await).await } => {}
            }
        }
    }

    /// Returns the time until the next round.
    async fn round(
        &self,
        status: &StatusSnapshot,
        cluster: &Cluster,
        contacts: &mut Contacts,
    ) -> Duration {
        let wal = status.observation.wal.as_ref();
        let consumers = match wal.is_some_and(WalStatus::is_primary) {
            true => self
                .server
                .site_consumers(within(QUERY_TIMEOUT))
                .await
                .unwrap_or_default(),
            false => BTreeMap::new(),
        };
        let mut round = Round {
            scope: &status.scope,
            global: &status.global,
            cluster,
            wal,
            observed_at: clock::now() - status.observed_at.elapsed(),
            asked_at: clock::now(),
            wall: Timestamp::now(),
            consumers,
            replies: BTreeMap::new(),
        };
        let requests = round.hosts().into_iter().map(|host| self.ask(status, host));
        round.replies = join_all(requests).await.into_iter().collect();
        let reports = round.reports(contacts);
        let has_problem = reports.iter().any(|it| it.problem.is_some());
        let _ = self.events.send(Event::SitesAnswered(reports));
        if status.holds_lock(Instant::now())
            && let Some((config, stored)) = round.updated_config().zip(cluster.config.as_ref())
        {
            let (expected, deadline) = (
                Expected::Version(stored.version),
                within(status.global.retry_timeout),
            );
            // The next round repeats a write that has failed.
            if let Err(error) = self.store.write_config(&config, expected, deadline).await {
                tracing::debug!("cannot record the addresses of the sites: {error}");
            }
        }
        if has_problem {
            PROBLEM_INTERVAL
        } else {
            ROUND_INTERVAL
        }
    }

    async fn ask(&self, status: &StatusSnapshot, host: String) -> (String, Reply) {
        let own = MemberData {
            conn_url: status.conn_url.clone(),
            ..MemberData::default()
        };
        let address = ConnUrl {
            host: host.clone(),
            port: own.connection().map_or(5432, |it| it.port),
            database: None,
        };
        let wal = status
            .observation
            .wal
            .as_ref()
            .filter(|_| status.global.standby_cluster.is_none());
        let server = conninfo(&address.into());
        let local = wal.and_then(|it| Some((it.timeline_in_use()?, position(it))));
        let reply = match self
            .server
            .ask_site(&server, local, within(ANSWER_TIMEOUT))
            .await
        {
            Ok(answer) => Reply::Answer(answer),
            Err(Error::Refused { code, .. }) if code == STARTING => Reply::Starting,
            Err(error @ Error::Refused { .. }) => Reply::Refused(error.to_string()),
            Err(error) => Reply::Failed(error.to_string()),
        };
        (host, reply)
    }
}

/// Returns the cluster if this member must ask other sites: it leads, or may soon lead or need a copy.
pub(crate) fn linked_cluster(status: &StatusSnapshot) -> Option<&Cluster> {
    // A primary may continue without the store.
    static UNKNOWN: std::sync::LazyLock<Cluster> = std::sync::LazyLock::new(Cluster::default);
    let cluster = status.view.as_deref().unwrap_or(&UNKNOWN);
    // A standby leader releases its lock for a new copy, which the other site's reports permit.
    let has_other_leader = cluster.leader_name().is_some_and(|it| *it != status.name);
    let is_leader_cut_off = cluster.leader_member().is_some_and(|it| {
        it.data.role == Some(Role::StandbyLeader)
            && it.data.replication_state != Some(ReplicationState::Streaming)
    });
    let is_needed =
        status.lease_until.is_some() || !has_other_leader || is_leader_cut_off || !streams(status);
    (is_needed && may_be_linked(&status.scope, &status.global, cluster)).then_some(cluster)
}

fn streams(status: &StatusSnapshot) -> bool {
    let wal = status.observation.wal.as_ref();
    wal.and_then(WalStatus::replication_state) == Some(ReplicationState::Streaming)
}

/// The local facts that must not change during a round.
#[derive(PartialEq, Eq)]
struct LocalRole {
    is_primary: bool,
    streams: bool,
    is_standby_site: bool,
}

fn role(status: &StatusSnapshot) -> LocalRole {
    let wal = status.observation.wal.as_ref();
    LocalRole {
        is_primary: wal.is_some_and(WalStatus::is_primary),
        streams: streams(status),
        is_standby_site: status.global.standby_cluster.is_some(),
    }
}
