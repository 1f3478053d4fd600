//! Sends a request to whichever of several hosts can serve it: for commands, and for hosts without a vote.
//!
//! A host that has failed, or has not responded yet, is asked last by later requests. So a silent host delays only one request.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use itertools::Itertools;
use parking_lot::Mutex;
use primacy_net::Staggered;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::message::{Call, Reply, Request};
use crate::peers::{AskError, Lane, Peers};

/// Time between two requests to a host that cannot serve them yet. An election spans several of them.
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(50);

pub(crate) struct Routes {
    pub(crate) peers: Arc<Peers>,
    /// When each host was last asked, unless it has served a request since.
    unserved: Mutex<HashMap<String, Instant>>,
    /// The host that has served the last request.
    pub(crate) serving: watch::Sender<String>,
}

impl Routes {
    pub(crate) fn new(peers: Arc<Peers>) -> Self {
        Routes {
            peers,
            unserved: Mutex::default(),
            serving: watch::Sender::default(),
        }
    }

    /// Returns the hosts, the most promising first.
    pub(crate) fn ordered<'a>(&self, hosts: &'a [String]) -> Vec<&'a str> {
        let unserved = self.unserved.lock();
        let hosts = hosts.iter().map(String::as_str);
        hosts.sorted_by_key(|it| unserved.get(*it)).collect()
    }

    /// Several hosts may receive the call. The store applies a change once, because all copies have the same id.
    pub(crate) async fn call(
        &self,
        hosts: &[String],
        call: Call,
        deadline: Instant,
    ) -> Result<Reply, AskError> {
        let request = &Request::Call(call);
        let hosts = &self.ordered(hosts);
        let ask = |rank: usize, is_repeated: bool| async move {
            if is_repeated {
                sleep(RETRY_DELAY).await;
            }
            (rank, self.ask(hosts[rank], request, deadline).await)
        };
        let mut attempts = Staggered::new((0..hosts.len()).map(|rank| ask(rank, false)));
        let mut failures = BTreeMap::new();
        while let Some((rank, result)) = attempts.next().await {
            let Err(failure) = result else { return result };
            // A later refusal does not make the outcome of an earlier copy known.
            if !matches!(failures.get(&rank), Some(AskError::Lost(_))) {
                failures.insert(rank, failure);
            }
            // The others may elect a leader while one host stays silent.
            if failures.len() < hosts.len() && Instant::now() + 2 * RETRY_DELAY < deadline {
                attempts.push(ask(rank, true));
            }
        }
        Err(combined(failures.into_values().collect()))
    }

    /// Sends a request without an id to one host only: the first that responds to a probe.
    pub(crate) async fn send_once(
        &self,
        hosts: &[String],
        request: &Request,
        deadline: Instant,
    ) -> Result<Reply, AskError> {
        let hosts = &self.ordered(hosts);
        let probes = Staggered::new((0..hosts.len()).map(|rank| async move {
            self.ask(hosts[rank], &Request::Probe, deadline).await?;
            Ok(hosts[rank])
        }));
        let host = probes.first_success().await.map_err(combined)?;
        self.ask(host, request, deadline).await
    }

    /// Returns an error unless the host has served the request.
    async fn ask(
        &self,
        host: &str,
        request: &Request,
        deadline: Instant,
    ) -> Result<Reply, AskError> {
        self.unserved.lock().insert(host.into(), Instant::now());
        match self.peers.ask(host, Lane::Calls, request, deadline).await? {
            Reply::Unavailable { reason } => Err(AskError::NotSent(reason)),
            Reply::Lost { reason } => Err(AskError::Lost(reason)),
            reply => {
                self.unserved.lock().remove(host);
                self.serving
                    .send_if_modified(|it| std::mem::replace(it, host.into()) != host);
                Ok(reply)
            }
        }
    }
}

/// Returns one error with all reasons. A single denial is not final, because another host may have the former address of a member.
pub(crate) fn combined(failures: Vec<AskError>) -> AskError {
    let reasons = failures
        .iter()
        .map(AskError::to_string)
        .sorted()
        .dedup()
        .join("; ");
    if failures.iter().any(|it| matches!(it, AskError::Lost(_))) {
        AskError::Lost(reasons)
    } else if failures.iter().all(|it| matches!(it, AskError::Denied(_))) {
        AskError::Denied(reasons)
    } else {
        AskError::NotSent(reasons)
    }
}
