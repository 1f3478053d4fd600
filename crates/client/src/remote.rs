//! The clients for the store and the members, and the cluster that a request is about.

use std::sync::Arc;
use std::time::Duration;

use primacy_config::{GlobalConfig, Map, TimingLimits};
use primacy_dcs::{ClusterStore, Majority, Store, StoreError};
use primacy_model::{Cluster, Member, Problem, ProblemKind};
use primacy_net::Method;
use serde_json::Value;
use tokio::time::Instant;

use crate::Error;
use crate::http::{Answer, MemberApi, REQUEST_TIMEOUT};

/// Maximum time for one request to the store. It outlasts a leader election in the store.
const STORE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time for the members of the store to respond, for which they need no leader.
const STORE_MEMBERS_TIMEOUT: Duration = Duration::from_secs(3);

/// The clients for the store and the members.
pub struct Remote {
    pub namespace: String,
    pub store: Arc<dyn Store>,
    pub members: MemberApi,
    /// The smallest timings that the store allows.
    pub limits: TimingLimits,
}

/// The cluster that a command is about.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    pub scope: String,
    /// The Citus group.
    pub group: Option<u32>,
}

impl Target {
    /// The same cluster's group of that number.
    pub fn in_group(&self, group: u32) -> Target {
        Target {
            group: Some(group),
            ..self.clone()
        }
    }
}

impl Remote {
    pub fn cluster(&self, target: &Target) -> ClusterStore {
        let scope = match target.group {
            Some(group) => format!("{}/{group}", target.scope),
            None => target.scope.clone(),
        };
        ClusterStore::new(self.store.clone(), &self.namespace, &scope)
    }

    pub async fn read(&self, target: &Target) -> Result<Cluster, Error> {
        let error = match self.cluster(target).read(store_deadline()).await {
            Err(error @ StoreError::Unavailable { .. }) => error,
            result => return Ok(result?),
        };
        // If no host responds, the fault may be this host's, and the error names it. The embedded store then shows no members.
        let majority = self
            .majority()
            .await
            .filter(|it| it.is_embedded || it.responding() > 0);
        let divided = |it: &Majority| {
            let text = format!(
                "{} of {} members of the store respond, but no majority confirms a read ({error}). If that lasts, check their logs, \
                 and the network between them",
                it.responding(),
                it.members.len()
            );
            Problem::new(ProblemKind::StoreNoMajority, Problem::STORE, text)
        };
        Err(majority
            .and_then(|it| it.loss().or_else(|| it.is_embedded.then(|| divided(&it))))
            .map_or_else(|| error.into(), |it| Error::NoMajority(Box::new(it))))
    }

    /// Sends a member a request that needs no long operation. See [`MemberApi::call`].
    pub async fn request(
        &self,
        member: &Member,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Answer, String> {
        let members = &self.members;
        members
            .call(member, method, path, body, REQUEST_TIMEOUT)
            .await
    }

    pub async fn get(
        &self,
        member: &Member,
        path: &str,
        limit: Duration,
    ) -> Result<Answer, String> {
        let members = &self.members;
        members.call(member, Method::GET, path, None, limit).await
    }

    /// Asks which members of the store respond.
    pub async fn majority(&self) -> Option<Majority> {
        Majority::of(self.store.as_ref(), Instant::now() + STORE_MEMBERS_TIMEOUT).await
    }
}

pub fn store_deadline() -> Instant {
    Instant::now() + STORE_TIMEOUT
}

/// The cluster-wide settings that commands look at.
pub fn global_config(cluster: &Cluster) -> GlobalConfig {
    let empty = Map::new();
    let dynamic = cluster
        .config
        .as_ref()
        .map_or(&empty, |config| &config.value);
    GlobalConfig::from_dynamic(dynamic, TimingLimits::EMBEDDED).0
}
