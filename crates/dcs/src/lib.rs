//! The distributed configuration store: the contract ([`Store`]), the cluster view over any store
//! ([`ClusterStore`]), and the stores themselves: [`Consul`], [`Etcd2`], [`Etcd3`], [`Kubernetes`], [`ZooKeeper`], and
//! [`MemoryStore`] for tests.

mod budget;
mod clock;
mod cluster;
mod consul;
mod etcd;
mod etcd2;
mod etcd3;
#[cfg(test)]
mod fuzz;
mod hosts;
mod http;
mod kubernetes;
mod majority;
mod memory;
mod migration;
mod minimum;
mod mirror;
mod namespace;
mod store;
mod takeover;
mod upgrade;
mod voters;
pub mod watch;
mod zookeeper;

pub use clock::boottime;
pub use cluster::{ClusterStore, Expected, Subject};
pub use consul::{Consul, Service, Services};
pub use etcd::{Discovery, EtcdConfig, EtcdError};
pub use etcd2::Etcd2;
pub use etcd3::Etcd3;
pub use hosts::{Host, Roster};
pub use kubernetes::{Access, Kubernetes, KubernetesError};
pub use majority::Majority;
pub use memory::{Fault, MemoryStore};
pub use migration::{Migration, Obstacle, Progress};
pub use mirror::Mirror;
pub use namespace::Namespace;
pub use store::{
    Change, Condition, Credentials, Entry, Outcome, Renewal, Snapshot, Store, StoreError,
    StoreMember, StoreMemberState, Unchanged, WatchEvent, Write,
};
pub use takeover::Takeover;
pub use voters::{Seat, Seats, VoteChange};
pub use zookeeper::ZooKeeper;
