//! The last known addresses of the members, for access control on the routes between them.
//!
//! Members need these routes when the store fails, and DNS may fail with it. So host names are resolved in advance, and a name that no
//! longer resolves keeps its addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use futures_util::future::join_all;
use parking_lot::Mutex;
use primacy_config::Effective;
use tokio::sync::watch;

use super::{Api, access, host};
use crate::published::StatusSnapshot;

/// The addresses of the members' host names.
#[derive(Clone, Default)]
pub(super) struct KnownAddresses(Arc<Mutex<BTreeMap<String, Vec<IpAddr>>>>);

impl KnownAddresses {
    /// Returns the addresses without a request to the resolver.
    pub(super) fn get(&self, status: &StatusSnapshot) -> Vec<IpAddr> {
        let known = self.0.lock();
        let addresses = |host: String| match access::literal(&host) {
            Some(address) => vec![address],
            None => known.get(&host).cloned().unwrap_or_default(),
        };
        hosts(status).into_iter().flat_map(addresses).collect()
    }

    pub(super) async fn refresh(&self, status: &StatusSnapshot) {
        let hosts = hosts(status);
        self.0.lock().retain(|host, _| hosts.contains(host));
        let resolve = |host: String| async move {
            match access::lookup(&host).await {
                Ok(addresses) => drop(self.0.lock().insert(host, addresses)),
                Err(reason) => tracing::debug!("Failed to resolve {host}: {reason}"),
            }
        };
        join_all(hosts.into_iter().map(resolve)).await;
    }
}

fn hosts(status: &StatusSnapshot) -> BTreeSet<String> {
    let urls = status.member_urls.iter();
    urls.filter_map(|url| host(url)).collect()
}

impl Api {
    /// Returns a task that resolves the members' names once per `loop_wait` while `allowlist_include_members` is on.
    pub(crate) fn resolve_members_forever(
        &self,
        configuration: watch::Receiver<Arc<Effective>>,
    ) -> impl Future<Output = ()> + use<> {
        let (addresses, published) = (self.known_addresses.clone(), self.published.clone());
        async move {
            loop {
                let status = Arc::clone(&published.borrow());
                if configuration
                    .borrow()
                    .local
                    .restapi
                    .allowlist_include_members
                {
                    addresses.refresh(&status).await;
                }
                tokio::time::sleep(status.global.loop_wait).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::tests::replica;

    #[tokio::test]
    async fn a_name_that_no_longer_resolves_keeps_its_address() {
        let urls = [
            "http://no..name:8008/patroni?bridge=1",
            "http://[fd00::1]:8008/patroni",
        ];
        let mut status = replica();
        status.member_urls = urls.map(String::from).into();
        let [named, literal] = ["192.0.2.1", "fd00::1"].map(|it| it.parse::<IpAddr>().unwrap());
        let known = KnownAddresses::default();
        known.0.lock().insert("no..name".into(), vec![named]);
        known.0.lock().insert("left".into(), vec![named]);
        known.refresh(&status).await;
        assert_eq!(
            BTreeSet::from_iter(known.get(&status)),
            [named, literal].into()
        );
        assert!(!known.0.lock().contains_key("left"));
    }
}
