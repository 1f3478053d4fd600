//! Requests the state of other hosts, and remembers which of them are silent.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use crate::disk::PersistentState;
use crate::message::{Reply, Request};
use crate::peers::{Lane, Peers};

/// Maximum time to wait for the response to a probe.
pub(crate) const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum time to wait for a host that is known to be silent. It allows for a new connection to a host that has returned.
pub(crate) const SILENT_HOST_TIMEOUT: Duration = Duration::from_millis(300);

/// The result of the last probes of each host.
#[derive(Default)]
pub(crate) struct Probes {
    pub(crate) responses: Mutex<BTreeMap<String, (Instant, PersistentState)>>,
    silent_since: Mutex<BTreeMap<String, Instant>>,
}

impl Probes {
    /// The probe continues after the caller's wait, so that a slow host does not count as silent for ever.
    pub(crate) async fn ask(
        self: &Arc<Self>,
        peers: &Arc<Peers>,
        host: &str,
    ) -> Option<PersistentState> {
        let is_silent = self.silent_since.lock().contains_key(host);
        let probe = tokio::spawn(self.clone().probe(peers.clone(), host.to_owned()));
        match is_silent {
            true => timeout(SILENT_HOST_TIMEOUT, probe).await.ok()?.ok()?,
            false => probe.await.ok()?,
        }
    }

    async fn probe(self: Arc<Self>, peers: Arc<Peers>, host: String) -> Option<PersistentState> {
        let began = Instant::now();
        let reply = peers
            .ask(&host, Lane::Calls, &Request::Probe, began + PROBE_TIMEOUT)
            .await;
        let Ok(Reply::Standing(standing)) = reply else {
            self.silent_since.lock().entry(host).or_insert(began);
            return None;
        };
        self.silent_since.lock().remove(&host);
        self.responses
            .lock()
            .insert(host, (Instant::now(), (*standing).clone()));
        Some(*standing)
    }

    /// Returns the hosts that have answered no probe for at least this time.
    pub(crate) fn silent_for(&self, duration: Duration) -> BTreeSet<String> {
        let hosts = self.silent_since.lock();
        let hosts = hosts
            .iter()
            .filter(|(_, since)| since.elapsed() >= duration);
        hosts.map(|(host, _)| host.clone()).collect()
    }
}
