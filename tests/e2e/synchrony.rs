//! Helpers that observe the two records of synchronous standbys: `synchronous_standby_names` and `/sync`.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use primacy_config::local::RaftTimings;
use primacy_config::{DcsSection, Secret};
use primacy_dcs::{
    Access, Consul, Etcd2, Etcd3, EtcdConfig, Kubernetes, Store, WatchEvent, ZooKeeper,
};
use primacy_model::SyncState;
use primacy_raft::{RaftClient, RaftConfig};
use primacy_testkit::settings::SCOPE;
use primacy_testkit::{StoreKind, TestCluster, sql, wait_until};
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

/// Time between reads of the primary's configuration file.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// A store client that reads and watches `/sync`.
pub(crate) struct Records {
    store: Arc<dyn Store>,
    key: String,
}

impl Records {
    pub(crate) fn of(cluster: &TestCluster) -> Result<Self> {
        let store: Arc<dyn Store> = match cluster.store.kind() {
            StoreKind::Embedded => RaftClient::new(&RaftConfig {
                had_store: false,
                create: true,
                self_addr: None,
                bind_addr: None,
                partner_addrs: cluster.store.hosts(),
                data_dir: PathBuf::new(),
                password: Some(Secret::new(primacy_testkit::store::PASSWORD)),
                timings: RaftTimings::default(),
                tls: None,
            })?
            .store(),
            kind @ (StoreKind::Etcd | StoreKind::Etcd3) => {
                let hosts = cluster.store.hosts();
                let config = EtcdConfig {
                    endpoints: hosts.iter().map(|host| format!("http://{host}")).collect(),
                    ..EtcdConfig::default()
                };
                match kind {
                    StoreKind::Etcd => Arc::new(Etcd2::new(config)?),
                    _ => Arc::new(Etcd3::new(config)?),
                }
            }
            kind @ (StoreKind::Consul | StoreKind::Zookeeper) => {
                let hosts = cluster.store.hosts();
                match section(match kind {
                    StoreKind::Consul => json!({"consul": {"host": hosts[0]}}),
                    _ => json!({"zookeeper": {"hosts": hosts}}),
                })? {
                    DcsSection::Consul(section) => Arc::new(Consul::new(&section, "test".into())),
                    DcsSection::Zookeeper(section) => Arc::new(ZooKeeper::new(&section)),
                    other => anyhow::bail!("unexpected section {}", other.name()),
                }
            }
            StoreKind::ConfigMaps | StoreKind::Endpoints => Arc::new(kubernetes(cluster)?),
        };
        let key = format!("/service/{SCOPE}/sync");
        Ok(Self { store, key })
    }

    pub(crate) async fn sync(&self) -> Result<SyncState> {
        let deadline = Instant::now() + Duration::from_secs(3);
        let snapshot = self.store.read(&self.key, deadline).await?;
        let entry = snapshot.entries.first().context("there is no /sync")?;
        let text = std::str::from_utf8(&entry.value)?;
        Ok(SyncState::from_json(text, entry.version))
    }

    /// Watches for changes of either record from now on.
    pub(crate) async fn moments(&self, cluster: &TestCluster, primary: usize) -> Result<Moments> {
        let file = cluster.agents[primary].data_dir().join("postgresql.conf");
        let mut sync = self.store.watch(&self.key);
        let live = async { while !matches!(sync.recv().await, Some(WatchEvent::Resync) | None) {} };
        tokio::time::timeout(cluster.timing.failover(), live)
            .await
            .context("the store does not let watch")?;
        Ok(Moments {
            sync,
            names: names_in(&file).unwrap_or_default(),
            file,
        })
    }

    /// Waits until all standbys are voters and every commit waits for `count` of them. Returns the leader.
    pub(crate) async fn wait_settled(&self, cluster: &TestCluster, count: usize) -> Result<usize> {
        let leader = cluster.wait_healthy().await?;
        let voters = cluster.agents.len() - 1;
        self.wait_voters(cluster, leader, voters, count).await?;
        Ok(leader)
    }

    /// Waits until the leader has `voters` synchronous standbys and every commit waits for `count` of them.
    pub(crate) async fn wait_voters(
        &self,
        cluster: &TestCluster,
        leader: usize,
        voters: usize,
        count: usize,
    ) -> Result<()> {
        let within = cluster.timing.recovery();
        let port = cluster.agents[leader].postgres_port;
        let what = format!("{voters} members to be synchronous");
        wait_until(&what, within, async || {
            let sync = self.sync().await?;
            ensure!(
                sync.leader.as_ref().map(|name| name.as_str())
                    == Some(&*cluster.agents[leader].name)
                    && sync.standbys.len() == voters
                    && sync.quorum as usize == voters - count,
                "/sync is {sync:?}"
            );
            let names = sql::text(port, "show synchronous_standby_names").await?;
            ensure!(
                names.starts_with(&format!("ANY {count} (")) && names.split(',').count() == voters,
                "the names are {names}"
            );
            Ok(())
        })
        .await
    }
}

/// Changes of the records.
pub(crate) struct Moments {
    sync: mpsc::Receiver<WatchEvent>,
    file: PathBuf,
    names: String,
}

impl Moments {
    /// Waits for the next write of either record; `false` if there is none for `within`.
    pub(crate) async fn next(&mut self, within: Duration) -> bool {
        let deadline = Instant::now() + within;
        loop {
            let written = match names_in(&self.file) {
                Some(names) if names != self.names => {
                    self.names = names;
                    true
                }
                _ => matches!(
                    self.sync.try_recv(),
                    Ok(WatchEvent::Put(_) | WatchEvent::Delete { .. })
                ),
            };
            if written || Instant::now() > deadline {
                return written;
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

fn names_in(file: &std::path::Path) -> Option<String> {
    let text = std::fs::read_to_string(file).ok()?;
    let line = text
        .lines()
        .find(|line| line.starts_with("synchronous_standby_names"))?;
    Some(line.to_owned())
}

/// Changes the dynamic configuration. Retries because the store may have no leader.
pub(crate) async fn configure(cluster: &TestCluster, member: usize, change: Value) -> Result<()> {
    let agent = &cluster.agents[member];
    wait_until(
        &format!("{change}"),
        cluster.timing.failover(),
        async || {
            let answer = agent.send("PATCH", "/config", &change).await?;
            ensure!(answer.status == 200, "{answer:?}");
            Ok(())
        },
    )
    .await
}

pub(crate) fn in_quorum_mode(
    builder: primacy_testkit::ClusterBuilder,
) -> primacy_testkit::ClusterBuilder {
    builder
        .dynamic("synchronous_mode", json!("quorum"))
        .dynamic("synchronous_node_count", json!(1))
}

fn kubernetes(cluster: &TestCluster) -> Result<Kubernetes> {
    let primacy_testkit::store::Store::Kubernetes {
        kubeconfig,
        use_endpoints,
        ..
    } = &cluster.store
    else {
        anyhow::bail!("the cluster is not on Kubernetes");
    };
    let access = Access::Kubeconfig {
        path: kubeconfig.into(),
        context: None,
    };
    let settings = json!({"labels": {"application": "patroni"}, "use_endpoints": use_endpoints});
    let DcsSection::Kubernetes(section) = section(json!({"kubernetes": settings}))? else {
        anyhow::bail!("not the section of Kubernetes");
    };
    Ok(Kubernetes::new(&section, &access, "service", None)?)
}

fn section(config: Value) -> Result<DcsSection> {
    Ok(DcsSection::parse(
        config.as_object().context("no mapping")?,
    )?)
}
