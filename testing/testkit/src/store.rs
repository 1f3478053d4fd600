//! Starts the store of a test cluster and generates its configuration.

use std::net::Ipv4Addr;
use std::path::Path;

use anyhow::{Result, bail};
use nix::unistd::Pid;
use serde_json::{Value, json};

use crate::cluster::StoreKind;
use crate::consul::ConsulCluster;
use crate::etcd::EtcdCluster;
use crate::kubernetes::{self, KubernetesCluster};
use crate::network::{Network, address_of, free_port};
use crate::servers::Servers;
use crate::settings::SCOPE;
use crate::zookeeper::Ensemble;

/// The shared password of the embedded store.
pub const PASSWORD: &str = "raft secret";

/// Enables version 2 of the API, which has a separate key space.
const ETCD_ARGUMENTS: [&str; 1] = ["--enable-v2"];

#[derive(Debug)]
pub enum Store {
    /// The store inside the agents, with their Raft addresses.
    Embedded {
        addresses: Vec<String>,
        /// Number of initial members, which appear in every configuration. Later members appear only in their own.
        founders: usize,
    },
    Etcd(EtcdCluster),
    Etcd3(EtcdCluster),
    Consul(ConsulCluster),
    Zookeeper(Ensemble),
    Kubernetes {
        cluster: Box<KubernetesCluster>,
        use_endpoints: bool,
        /// The path of the agents' kubeconfig file.
        kubeconfig: String,
    },
}

impl Store {
    /// Starts a store. `members` includes witnesses. With a network, the store's servers run on the members' machines.
    pub async fn start(kind: StoreKind, members: usize, network: Option<&Network>) -> Result<Self> {
        match kind {
            StoreKind::Embedded => {
                let address = |member| -> Result<String> {
                    let machine = network.map(|network| network.machine(member).clone());
                    let port = free_port(&machine)?;
                    Ok(format!("{}:{port}", address_of(&machine)))
                };
                let addresses: Result<Vec<String>> = (0..members).map(address).collect();
                Ok(Self::Embedded {
                    addresses: addresses?,
                    founders: members,
                })
            }
            StoreKind::Etcd | StoreKind::Etcd3 => {
                let etcd = match network {
                    None => EtcdCluster::start_with(3, &ETCD_ARGUMENTS).await?,
                    Some(network) => EtcdCluster::start_on(network, &ETCD_ARGUMENTS).await?,
                };
                Ok(match kind {
                    StoreKind::Etcd => Self::Etcd(etcd),
                    _ => Self::Etcd3(etcd),
                })
            }
            StoreKind::Consul => {
                let consul = match network {
                    None => ConsulCluster::start(json!({})).await?,
                    Some(network) => ConsulCluster::start_on(network).await?,
                };
                Ok(Self::Consul(consul))
            }
            StoreKind::Zookeeper => {
                let zookeeper = match network {
                    None => Ensemble::start().await?,
                    Some(network) => Ensemble::start_on(network).await?,
                };
                Ok(Self::Zookeeper(zookeeper))
            }
            StoreKind::ConfigMaps | StoreKind::Endpoints => {
                let cluster = match network {
                    None => KubernetesCluster::start().await?,
                    Some(network) => {
                        let etcd = EtcdCluster::start_on(network, &[]).await?;
                        KubernetesCluster::start_on(etcd, network.own_address()).await?
                    }
                };
                Self::kubernetes(kind, cluster)
            }
        }
    }

    /// Starts a store with the data of each of its servers on a disk that can hang.
    ///
    /// # Errors
    /// The test may not mount, or the store is embedded.
    pub(crate) async fn start_on_disks(kind: StoreKind) -> Result<Self> {
        Ok(match kind {
            StoreKind::Embedded => bail!("the embedded store has no servers"),
            StoreKind::Etcd => Self::Etcd(EtcdCluster::start_on_disks(3, &ETCD_ARGUMENTS).await?),
            StoreKind::Etcd3 => Self::Etcd3(EtcdCluster::start_on_disks(3, &ETCD_ARGUMENTS).await?),
            StoreKind::Consul => Self::Consul(ConsulCluster::start_on_disks(json!({})).await?),
            StoreKind::Zookeeper => Self::Zookeeper(Ensemble::start_on_disks().await?),
            StoreKind::ConfigMaps | StoreKind::Endpoints => {
                let etcd = EtcdCluster::start_on_disks(3, &[]).await?;
                let cluster = KubernetesCluster::start_on(etcd, Ipv4Addr::LOCALHOST).await?;
                Self::kubernetes(kind, cluster)?
            }
        })
    }

    fn kubernetes(kind: StoreKind, cluster: KubernetesCluster) -> Result<Self> {
        Ok(Self::Kubernetes {
            kubeconfig: cluster.kubeconfig("agent", kubernetes::AGENT)?,
            use_endpoints: kind == StoreKind::Endpoints,
            cluster: Box::new(cluster),
        })
    }

    /// The servers of the store, unless it is embedded. For Kubernetes, these are the servers of its etcd.
    pub(crate) fn own_servers(&self) -> Option<&dyn Servers> {
        match self {
            Self::Embedded { .. } => None,
            Self::Kubernetes { cluster, .. } => Some(cluster.etcd()),
            Self::Etcd(etcd) | Self::Etcd3(etcd) => Some(etcd),
            Self::Consul(consul) => Some(consul),
            Self::Zookeeper(zookeeper) => Some(zookeeper),
        }
    }

    /// The processes of its servers. The embedded store has none.
    pub fn pids(&self) -> Vec<Pid> {
        if let Self::Kubernetes { cluster, .. } = self {
            return cluster.pids();
        }
        let servers = self.own_servers().into_iter();
        servers
            .flat_map(|it| (0..3).filter_map(|server| it.pid(server)))
            .collect()
    }

    /// All ports that its members and its clients use.
    pub fn ports(&self) -> Vec<u16> {
        if let Self::Kubernetes { cluster, .. } = self {
            return cluster.ports();
        }
        if let Some(servers) = self.own_servers() {
            return servers.ports();
        }
        let port = |address: &String| address.rsplit(':').next()?.parse().ok();
        self.hosts().iter().filter_map(port).collect()
    }

    pub fn kind(&self) -> StoreKind {
        match self {
            Self::Embedded { .. } => StoreKind::Embedded,
            Self::Etcd(_) => StoreKind::Etcd,
            Self::Etcd3(_) => StoreKind::Etcd3,
            Self::Consul(_) => StoreKind::Consul,
            Self::Zookeeper(_) => StoreKind::Zookeeper,
            Self::Kubernetes { use_endpoints, .. } => match use_endpoints {
                true => StoreKind::Endpoints,
                false => StoreKind::ConfigMaps,
            },
        }
    }

    /// The addresses that members reach the store at.
    pub fn hosts(&self) -> Vec<String> {
        match self {
            Self::Embedded { addresses, .. } => addresses.clone(),
            Self::Consul(consul) => vec![consul.host(0)],
            Self::Kubernetes { cluster, .. } => vec![cluster.address()],
            Self::Etcd(_) | Self::Etcd3(_) | Self::Zookeeper(_) => {
                let servers = self.own_servers().into_iter();
                servers
                    .flat_map(|it| (0..3).map(|server| it.host(server)))
                    .collect()
            }
        }
    }

    /// Prepares the store for a member of this name, before its agent starts.
    pub async fn admit(&self, name: &str, member: usize) -> Result<()> {
        match self {
            Self::Kubernetes { cluster, .. } => {
                let ip = format!("192.0.2.{}", member + 1);
                cluster.create_pod(name, SCOPE, &ip).await
            }
            _ => Ok(()),
        }
    }

    /// Returns the environment variables that agents and commands need.
    pub fn environment(&self) -> Vec<(String, String)> {
        match self {
            Self::Kubernetes { kubeconfig, .. } => {
                vec![("KUBECONFIG".to_owned(), kubeconfig.clone())]
            }
            _ => Vec::new(),
        }
    }

    /// The section's value for one member, which keeps its files in `dir`.
    pub fn section(&self, member: usize, dir: &Path) -> Value {
        match self {
            Self::Embedded {
                addresses,
                founders,
            } => {
                let own = &addresses[member];
                let partners = addresses.iter().take(*founders);
                let partners: Vec<&String> = partners.filter(|address| *address != own).collect();
                json!({
                    "self_addr": own,
                    "partner_addrs": partners,
                    "data_dir": dir.join("raft"),
                    "password": PASSWORD,
                })
            }
            Self::Etcd(_) | Self::Etcd3(_) | Self::Zookeeper(_) => {
                json!({ "hosts": self.hosts() })
            }
            Self::Consul(consul) => {
                json!({ "host": consul.host(member), "register_service": true })
            }
            Self::Kubernetes { use_endpoints, .. } => json!({
                "context": "test",
                "labels": {"application": "patroni"},
                "use_endpoints": use_endpoints,
            }),
        }
    }
}
