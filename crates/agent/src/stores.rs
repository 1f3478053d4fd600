//! Opens the configured store.

use std::sync::Arc;

use primacy_config::{DcsSection, LocalConfig};
use primacy_dcs::{
    Consul, ConsulConfig, Credentials, Etcd2, Etcd3, Kubernetes, KubernetesConfig, Services, Store,
    ZooKeeper,
};
use primacy_raft::RaftNode;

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
pub(crate) async fn open(config: &LocalConfig) -> anyhow::Result<OpenStore> {
    Ok(match &config.dcs {
        DcsSection::Consul(section) => {
            let store = Consul::new(ConsulConfig {
                session_name: format!("{}-{}", config.scope, config.name),
                ..section.into()
            });
            OpenStore {
                services: Some(store.services()),
                ..OpenStore::of(store)
            }
        }
        DcsSection::Etcd(section) => OpenStore::of(Etcd2::new(section.into())?),
        DcsSection::Etcd3(section) => OpenStore::of(Etcd3::new(section.into())?),
        DcsSection::Exhibitor(section) | DcsSection::Zookeeper(section) => {
            OpenStore::of(ZooKeeper::new(section.into()))
        }
        DcsSection::Kubernetes(section) => OpenStore::of(Kubernetes::new(KubernetesConfig {
            member: Some(config.name.to_string()),
            bypass_api_service: section.bypass_api_service,
            ..KubernetesConfig::new(section, &config.namespace)
        })?),
        DcsSection::Raft(section) => {
            let node = RaftNode::start(section.into()).await?;
            OpenStore {
                store: node.store(),
                node: Some(node),
                services: None,
            }
        }
    })
}

/// Returns the agent's credentials for the store.
pub(crate) fn user(section: &DcsSection) -> Option<Credentials> {
    match section {
        DcsSection::Consul(section) => Credentials::of_token(section),
        DcsSection::Etcd(section) | DcsSection::Etcd3(section) => Credentials::of(section),
        _ => None,
    }
}
