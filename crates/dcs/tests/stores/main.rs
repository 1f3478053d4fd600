//! The clients of the stores, on real servers.

mod consul;
mod etcd2;
mod etcd3;
mod etcd3_secured;
mod kubernetes;
mod replicated;
mod zookeeper;
