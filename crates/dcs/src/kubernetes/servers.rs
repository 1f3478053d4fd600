//! Which API server to ask: the configured address, or with `bypass_api_service` the servers behind it, one after the other.

use std::time::Duration;

use parking_lot::Mutex;
use primacy_net::{
    Bytes, ClientOptions, HeaderMap, HttpClient, Method, StatusCode, TlsClientOptions, Verify,
};
use serde_json::Value;
use tokio::time::Instant;

use super::access::Login;

/// Time between two readings of the servers' addresses.
const REFRESH_INTERVAL: Duration = Duration::from_secs(10);

/// Maximum time to wait for the addresses.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) struct Servers {
    /// The address of the service, or that of the kubeconfig file.
    service: String,
    /// A client that skips host name verification, because the servers' certificates need not contain their addresses.
    direct: HttpClient,
    state: Mutex<State>,
}

struct State {
    is_bypassed: bool,
    /// The servers behind the service, and the service itself in case that all of them were replaced. The first one is asked.
    servers: Vec<String>,
    refreshed: Option<Instant>,
}

impl Servers {
    pub(super) fn new(
        login: &Login,
        is_bypassed: bool,
        options: impl Fn(TlsClientOptions) -> ClientOptions,
    ) -> Self {
        let mut tls = login.tls.clone();
        if tls.verify == Verify::Full {
            tls.verify = Verify::Chain;
        }
        Servers {
            service: login.server.clone(),
            direct: HttpClient::new(options(tls)),
            state: Mutex::new(State {
                is_bypassed,
                servers: Vec::new(),
                refreshed: None,
            }),
        }
    }

    /// Returns the server to ask, and the client to do it with.
    pub(super) fn current<'a>(&'a self, http: &'a HttpClient) -> (&'a HttpClient, String) {
        match self.state.lock().servers.first() {
            Some(server) if *server != self.service => (&self.direct, server.clone()),
            _ => (http, self.service.clone()),
        }
    }

    /// Asks another server next time.
    pub(super) fn fail(&self, server: &str) {
        let mut state = self.state.lock();
        if state.servers.first().is_some_and(|first| first == server) {
            state.servers.rotate_left(1);
        }
    }

    /// Reads the addresses again if that is due.
    pub(super) async fn refresh(&self, http: &HttpClient, login: &Login) {
        {
            let mut state = self.state.lock();
            let is_recent = state
                .refreshed
                .is_some_and(|at| at.elapsed() < REFRESH_INTERVAL);
            if !state.is_bypassed || is_recent {
                return;
            }
            state.refreshed = Some(Instant::now());
        }
        let (http, server) = self.current(http);
        let url = format!("{server}/api/v1/namespaces/default/endpoints/kubernetes");
        let mut headers = HeaderMap::new();
        if let Some(value) = login.authorization().await {
            headers.insert("authorization", value);
        }
        let limit = Instant::now() + REFRESH_TIMEOUT;
        let asked = http.request(Method::GET, &url, headers, Bytes::new(), limit);
        let Ok(answer) = asked.await else {
            self.fail(&server);
            return;
        };
        if answer.status == StatusCode::FORBIDDEN {
            tracing::warn!(
                "bypass_api_service is off: the service account may not get the endpoints `kubernetes` in the namespace default"
            );
            let mut state = self.state.lock();
            state.is_bypassed = false;
            state.servers.clear();
            return;
        }
        let endpoints = answer.json();
        let mut found = addresses(&endpoints);
        let mut state = self.state.lock();
        // The server in use stays the first one, with its open connections.
        let current = state.servers.first().cloned();
        if found.is_empty() {
            return;
        }
        if let Some(at) = current.and_then(|it| found.iter().position(|known| *known == it)) {
            found.rotate_left(at);
        }
        found.push(self.service.clone());
        state.servers = found;
    }
}

/// Returns the URLs of the API servers.
fn addresses(endpoints: &Value) -> Vec<String> {
    let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
    let mut found = Vec::new();
    for subset in list(&endpoints["subsets"]) {
        let ports = list(&subset["ports"]);
        let port = ports.iter().find(|port| port["name"] == "https");
        let Some(port) = port.and_then(|port| port["port"].as_u64()) else {
            continue;
        };
        for address in list(&subset["addresses"]) {
            match address["ip"].as_str() {
                Some(ip) if ip.contains(':') => found.push(format!("https://[{ip}]:{port}")),
                Some(ip) => found.push(format!("https://{ip}:{port}")),
                None => {}
            }
        }
    }
    // Agents should not all ask the same server.
    let start = rand::random_range(0..found.len().max(1));
    found.rotate_left(start);
    found
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn servers_behind_the_service() {
        let port = json!([{"name": "https", "port": 6443}]);
        let endpoints = json!({"subsets": [
            {"addresses": [{"ip": "10.0.0.1"}, {"ip": "fd00::1"}], "ports": port},
            {"notReadyAddresses": [{"ip": "10.0.0.3"}], "ports": port},
        ]});
        let mut found = addresses(&endpoints);
        found.sort();
        assert_eq!(found, ["https://10.0.0.1:6443", "https://[fd00::1]:6443"]);
        assert!(addresses(&Value::Null).is_empty());
    }
}
