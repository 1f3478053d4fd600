//! Opens the configured store.

use std::sync::Arc;

use primacy_config::{DcsSection, LocalConfig};
use primacy_dcs::{Access, Consul, Etcd2, Etcd3, Kubernetes, Services, Store, ZooKeeper};
use primacy_postgres::{Server, Starter};
use primacy_raft::{RaftConfig, RaftNode};
use tokio::time::Instant;

pub(crate) struct OpenStore {
    pub(crate) store: Arc<dyn Store>,
    /// The member of the embedded store that runs in this process, when that is the store.
    pub(crate) node: Option<RaftNode>,
    /// The registry of services, when the store is Consul.
    pub(crate) services: Option<Services>,
}

impl OpenStore {
    fn of(store: impl Store + 'static) -> Self {
        OpenStore {
            store: Arc::new(store),
            node: None,
            services: None,
        }
    }
}

/// Opens the store. For the embedded store, this starts a Raft member.
pub(crate) async fn open(
    config: &LocalConfig,
    server: &Server,
    deadline: Instant,
) -> anyhow::Result<OpenStore> {
    Ok(match &config.dcs {
        DcsSection::Consul(section) => {
            let store = Consul::new(section, format!("{}-{}", config.scope, config.name));
            OpenStore {
                services: Some(store.services()),
                ..OpenStore::of(store)
            }
        }
        DcsSection::Etcd(section) => OpenStore::of(Etcd2::new(section.into())?),
        DcsSection::Etcd3(section) => OpenStore::of(Etcd3::new(section.into())?),
        DcsSection::Exhibitor(section) | DcsSection::Zookeeper(section) => {
            OpenStore::of(ZooKeeper::new(section))
        }
        DcsSection::Kubernetes(section) => {
            let access = Access::from_environment(section.context.clone());
            let member = Some(config.name.to_string());
            OpenStore::of(Kubernetes::new(
                section,
                &access,
                &config.namespace,
                member,
            )?)
        }
        DcsSection::Raft(section) => {
            let mut raft = RaftConfig::from(section);
            // Data that comes from Patroni, from a backup, or from another cluster may begin a store.
            raft.had_store = server.has_run_as_member(deadline).await
                && matches!(server.last_starter(deadline).await, Starter::Agent(it) if it == config.scope);
            let node = RaftNode::start(raft).await?;
            OpenStore {
                store: node.store(),
                node: Some(node),
                services: None,
            }
        }
    })
}
