//! Consul's registry of services, through which clients find the members of a cluster by DNS.

use std::sync::Arc;

use primacy_net::StatusCode;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::api::{Api, percent_encode};
use crate::StoreError;

/// The services of the agent that this host uses.
#[derive(Clone)]
pub struct Services {
    api: Arc<Api>,
}

/// One instance of a service, with an HTTP check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Service {
    /// Unique on the agent.
    pub id: String,
    /// The first part of `NAME.service.consul`.
    pub name: String,
    /// Host name or address for clients.
    pub address: String,
    pub port: u16,
    /// Each makes `TAG.NAME.service.consul` a name of the instance.
    pub tags: Vec<String>,
    /// The URL that responds with 200 as long as the tags are true.
    pub check_url: String,
    /// Time between two checks, in Consul's notation: `5s`.
    pub check_interval: String,
    /// The name that the certificate at the URL must have.
    pub check_server_name: Option<String>,
    /// Seconds of failed checks after which Consul removes the instance.
    pub remove_after: u64,
}

impl Service {
    fn body(&self) -> Value {
        let mut check = json!({
            "HTTP": self.check_url,
            "Interval": self.check_interval,
            "DeregisterCriticalServiceAfter": format!("{}s", self.remove_after),
        });
        if let Some(name) = &self.check_server_name {
            check["TLSServerName"] = json!(name);
        }
        json!({
            "ID": self.id,
            "Name": self.name,
            "Address": self.address,
            "Port": self.port,
            "Tags": self.tags,
            "Check": check,
        })
    }
}

impl Services {
    pub(super) fn new(api: Arc<Api>) -> Self {
        Services { api }
    }

    /// Registers the instance, and replaces any with the same id.
    pub async fn register(&self, service: &Service, deadline: Instant) -> Result<(), StoreError> {
        let path = "/agent/service/register?replace-existing-checks=true";
        self.api
            .put(path, &service.body(), deadline)
            .await
            .map(drop)
    }

    /// Returns whether the agent has an instance.
    pub async fn has(&self, id: &str, deadline: Instant) -> Result<bool, StoreError> {
        let path = format!("/agent/service/{}", percent_encode(id));
        let answer = self.api.get(&path, deadline).await?;
        Ok(answer.status != StatusCode::NOT_FOUND)
    }

    /// Removes an instance. Succeeds if it is not registered.
    pub async fn deregister(&self, id: &str, deadline: Instant) -> Result<(), StoreError> {
        let path = format!("/agent/service/deregister/{}", percent_encode(id));
        match self.api.put(&path, &Value::Null, deadline).await {
            Err(StoreError::Refused { reason, .. }) if reason.contains("Unknown service") => Ok(()),
            result => result.map(drop),
        }
    }
}
