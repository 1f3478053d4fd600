//! Finding ZooKeeper's servers through Exhibitor.

use std::time::Duration;

use parking_lot::Mutex;
use primacy_config::HostPort;
use primacy_net::{ClientOptions, HttpClient, StatusCode};
use rand::seq::SliceRandom;
use serde_json::Value;
use tokio::time::Instant;

/// Maximum time for the response of one Exhibitor, as in Patroni.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(3100);

pub(super) struct Exhibitor {
    http: HttpClient,
    hosts: Vec<String>,
    port: u16,
    poll_interval: Duration,
    known: Mutex<Known>,
}

#[derive(Default)]
struct Known {
    servers: Vec<HostPort>,
    next_poll: Option<Instant>,
}

impl Exhibitor {
    pub(super) fn new(hosts: Vec<String>, port: u16, poll_interval: Duration) -> Self {
        Exhibitor {
            http: HttpClient::new(ClientOptions::default()),
            hosts,
            port,
            poll_interval,
            known: Mutex::default(),
        }
    }

    /// Asks for the servers if the last answer is old. `None`: they have not changed.
    ///
    /// # Errors
    /// No Exhibitor answers, and no servers are known yet.
    pub(super) async fn changed_servers(
        &self,
        limit: Instant,
    ) -> Result<Option<Vec<HostPort>>, String> {
        let mut exhibitors = self.hosts.clone();
        {
            let mut known = self.known.lock();
            if known.next_poll.is_some_and(|next| Instant::now() < next) {
                return Ok(None);
            }
            if !known.servers.is_empty() {
                // Concurrent calls use the known servers meanwhile.
                known.next_poll = Some(Instant::now() + RESPONSE_TIMEOUT);
            }
            // Exhibitor runs beside each server.
            exhibitors.extend(known.servers.iter().map(|server| server.host.clone()));
        }
        exhibitors.sort();
        exhibitors.dedup();
        exhibitors.shuffle(&mut rand::rng());
        let mut reason = String::from("exhibitor.hosts is empty");
        for host in exhibitors {
            match self
                .ask(&host, limit.min(Instant::now() + RESPONSE_TIMEOUT))
                .await
            {
                Ok(servers) => {
                    let mut known = self.known.lock();
                    known.next_poll = Some(Instant::now() + self.poll_interval);
                    if known.servers == servers {
                        return Ok(None);
                    }
                    tracing::info!("Exhibitor lists {} ZooKeeper servers", servers.len());
                    known.servers.clone_from(&servers);
                    return Ok(Some(servers));
                }
                Err(error) => reason = error,
            }
        }
        match self.known.lock().servers.is_empty() {
            true => Err(reason),
            false => Ok(None),
        }
    }

    async fn ask(&self, host: &str, limit: Instant) -> Result<Vec<HostPort>, String> {
        let address = HostPort {
            host: host.to_owned(),
            port: self.port,
        };
        let url = format!("http://{address}/exhibitor/v1/cluster/list");
        let answer = self.http.get(&url, limit).await;
        let answer = answer.map_err(|error| error.to_string())?;
        if answer.status != StatusCode::OK {
            return Err(format!("Exhibitor at {address} answers {}", answer.status));
        }
        servers(&answer.json()).ok_or_else(|| format!("{address} does not answer like Exhibitor"))
    }
}

/// Reads `{"servers": [HOST, …], "port": PORT}`. An empty list is invalid.
fn servers(list: &Value) -> Option<Vec<HostPort>> {
    let port = u16::try_from(list["port"].as_u64()?).ok()?;
    let hosts = list["servers"].as_array()?.iter();
    let server = |host: &Value| {
        let host = host.as_str()?.to_owned();
        Some(HostPort { host, port })
    };
    let mut servers: Vec<HostPort> = hosts.map(server).collect::<Option<_>>()?;
    servers.sort_by(|a, b| a.host.cmp(&b.host));
    Some(servers).filter(|servers| !servers.is_empty())
}
