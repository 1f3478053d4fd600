//! Moves silent hosts to the end of a list that libpq uses, such as `standby_cluster.host`.
//!
//! libpq tries the hosts in turn, and a WAL receiver waits minutes for one that drops packets. A host that returns keeps its place,
//! so that its return interrupts nothing.

use std::io::ErrorKind;
use std::time::Duration;

use futures_util::future::join_all;
use itertools::Itertools;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::Server;
use crate::sql::connection::dial;
use crate::sql::conninfo::Conninfo;

/// Maximum time for a connection. It allows for one lost packet, which the kernel sends again after a second.
const SILENCE_TIMEOUT: Duration = Duration::from_millis(1500);

/// Time between two tests of the hosts. Each test costs a server one short process.
const TEST_INTERVAL: Duration = Duration::from_secs(1);

/// The first version that changes `primary_conninfo` without a restart.
const RELOADS_SINCE: u32 = 13;

/// The order of an upstream's hosts. A task keeps it current until this value is dropped.
pub(crate) struct HostOrder {
    configured: Conninfo,
    /// The order, and the number of silent hosts at its end.
    current: watch::Receiver<(Conninfo, usize)>,
}

impl HostOrder {
    fn watch(configured: Conninfo) -> Self {
        let (sender, current) = watch::channel((configured.clone(), 0));
        let mut order = configured.clone();
        tokio::spawn(async move {
            while !sender.is_closed() {
                let tested = test_hosts(&order).await;
                order = tested.0.clone();
                sender.send_replace(tested);
                sleep(TEST_INTERVAL).await;
            }
        });
        HostOrder {
            configured,
            current,
        }
    }

    pub(crate) fn responding_hosts(&self) -> Vec<(String, u16)> {
        let (order, silent) = &*self.current.borrow();
        let addresses = order.addresses().into_iter();
        addresses.dropping_back(*silent).collect()
    }

    pub(crate) fn has_silent_host(&self) -> bool {
        self.current.borrow().1 > 0
    }

    /// Returns the silent hosts, unless all are silent. An open connection may outlast a fault of DNS or of a firewall.
    pub(crate) fn lost_hosts(&self) -> Vec<(String, u16)> {
        let (order, silent) = &*self.current.borrow();
        let mut addresses = order.addresses();
        match addresses.len() - silent {
            0 => Vec::new(),
            responding => addresses.split_off(responding),
        }
    }
}

impl Server {
    /// Keeps testing the hosts of this upstream, if it has several.
    pub(crate) fn watch_hosts(&self, upstream: Option<&Conninfo>, major: u32) {
        let upstream = upstream.filter(|it| it.addresses().len() > 1 && major >= RELOADS_SINCE);
        self.memory(|memory| {
            if memory.host_order.as_ref().map(|it| &it.configured) != upstream {
                memory.host_order = upstream.cloned().map(HostOrder::watch);
            }
        });
    }

    pub(crate) fn in_host_order(&self, upstream: Conninfo) -> Conninfo {
        self.memory(|memory| match &memory.host_order {
            Some(order) if order.configured == upstream => order.current.borrow().0.clone(),
            _ => upstream,
        })
    }
}

pub(crate) async fn silent_last(target: &Conninfo) -> Conninfo {
    test_hosts(target).await.0
}

async fn test_hosts(target: &Conninfo) -> (Conninfo, usize) {
    let addresses = target.addresses();
    if addresses.len() == 1 {
        return (target.clone(), 0);
    }
    let silent = join_all(addresses.iter().map(is_silent)).await;
    let count = silent.iter().filter(|it| **it).count();
    if silent.is_sorted() {
        return (target.clone(), count);
    }
    let ordered = addresses.into_iter().zip(silent).sorted_by_key(|it| it.1);
    let (hosts, ports): (Vec<String>, Vec<u16>) = ordered.map(|it| it.0).unzip();
    let target = target.clone().with("host", &hosts.join(","));
    (target.with("port", &ports.iter().join(",")), count)
}

async fn is_silent((host, port): &(String, u16)) -> bool {
    match timeout(SILENCE_TIMEOUT, dial(host, *port)).await {
        Ok(result) => result.is_err_and(|it| it.kind() != ErrorKind::ConnectionRefused),
        Err(_) => true,
    }
}
