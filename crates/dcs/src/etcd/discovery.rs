//! Finding etcd by the SRV records of a domain.

use std::net::SocketAddr;

use primacy_model::chain;
use primacy_net::{HttpClient, SrvError, SrvResolver, StatusCode};
use tokio::time::Instant;

use super::members::client_urls;

/// The SRV service names, in lookup order. The last two yield peer URLs, from which the client URLs are requested.
const SERVICES: [&str; 6] = [
    "-client-ssl",
    "-client",
    "-ssl",
    "",
    "-server-ssl",
    "-server",
];

/// Where the SRV records of etcd are.
#[derive(Clone, Debug, Default)]
pub struct Discovery {
    pub domain: String,
    /// Distinguishes several clusters in one domain.
    pub suffix: Option<String>,
    /// If empty, the system's name servers are used.
    pub name_servers: Vec<SocketAddr>,
}

impl Discovery {
    /// Returns the endpoints of the first service name that has any, or the reason why there are none.
    pub(super) async fn endpoints(
        &self,
        http: &HttpClient,
        deadline: Instant,
    ) -> Result<Vec<String>, String> {
        let describe = |error: SrvError| chain(&error);
        let resolver = match self.name_servers.as_slice() {
            [] => SrvResolver::of_system().await.map_err(describe)?,
            servers => SrvResolver::new(servers.to_vec()),
        };
        let mut why = format!("the domain {} has no SRV records of etcd", self.domain);
        for service in SERVICES {
            let suffix = self.suffix.iter().map(|suffix| format!("-{suffix}"));
            let suffix: String = suffix.collect();
            let name = format!("_etcd{service}{suffix}._tcp.{}", self.domain);
            let hosts = match resolver.lookup(&name, deadline).await {
                Ok(hosts) => hosts,
                // Some name servers refuse queries for unknown names.
                Err(error) => {
                    why = describe(error);
                    continue;
                }
            };
            let scheme = if service.contains("-ssl") {
                "https"
            } else {
                "http"
            };
            let mut found = Vec::new();
            for (host, port) in hosts {
                let url = format!("{scheme}://{host}:{port}");
                if service.starts_with("-server") {
                    found = of_peer(http, &url, deadline).await;
                    if !found.is_empty() {
                        break;
                    }
                } else {
                    found.push(url);
                }
            }
            if !found.is_empty() {
                return Ok(found);
            }
        }
        Err(why)
    }
}

/// Returns the client URLs that a peer lists, or none on failure.
async fn of_peer(http: &HttpClient, peer: &str, deadline: Instant) -> Vec<String> {
    let url = format!("{peer}/members");
    match http.get(&url, deadline).await {
        Ok(answer) if answer.status == StatusCode::OK => client_urls(&answer.json()),
        Ok(answer) => {
            tracing::debug!("{url} answers {}", answer.status);
            Vec::new()
        }
        Err(error) => {
            tracing::debug!("{error}");
            Vec::new()
        }
    }
}
