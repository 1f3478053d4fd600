//! etcd's v3 API through its JSON gateway.

mod call;
#[cfg(test)]
mod fuzz;
mod releases;
mod watch;
mod wire;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use primacy_config::DcsSection;
use primacy_model::{Problem, ProblemKind, Session, TakeoverMethod, Version};
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::time::Instant;

use self::call::{Call, Gateway};
use crate::etcd::{Api, EtcdConfig, EtcdError, Pool};
use crate::http::Repeat;
use crate::minimum::Minimum;
use crate::{
    Change, Credentials, Outcome, Renewal, Snapshot, Store, StoreError, StoreMember, Unchanged,
    WatchEvent, Write,
};

/// Maximum time to find out whether etcd refuses its member list. A refusal comes at once.
const REFUSAL_TIMEOUT: std::time::Duration = std::time::Duration::from_millis(500);

const KIND: &str = "etcd3";

/// A store in an etcd cluster.
pub struct Etcd3 {
    pool: Arc<Pool<Gateway>>,
    minimum: Minimum,
    /// The last status had the alarm NOSPACE. An idle cluster sends no write that would show it.
    is_full: AtomicBool,
}

impl Etcd3 {
    /// Creates the store without connecting. Needs a tokio runtime.
    ///
    /// # Errors
    /// No endpoint, or one that is not a URL.
    pub fn new(config: EtcdConfig) -> Result<Self, EtcdError> {
        Ok(Etcd3 {
            pool: config.pool()?,
            minimum: Minimum::default(),
            is_full: AtomicBool::default(),
        })
    }

    async fn call(
        &self,
        path: &'static str,
        body: &Value,
        repeat: Repeat,
        deadline: Instant,
    ) -> Result<Value, StoreError> {
        let call = Call::new(path, body);
        self.pool.send(&call, repeat, deadline).await
    }

    async fn transact(&self, body: &Value, deadline: Instant) -> Result<Outcome, StoreError> {
        let answer = self.call("/kv/txn", body, Repeat::Never, deadline).await?;
        Ok(match answer["succeeded"].as_bool() {
            Some(true) => Outcome::Done(Version(wire::header(&answer).revision)),
            _ => Outcome::ConditionFailed,
        })
    }

    /// Whether every endpoint is known to run a release that renews leases safely.
    fn renews_safely(&self) -> bool {
        let releases = self.pool.endpoints.releases();
        let is_safe = |release: &String| releases::renews_safely(release);
        releases
            .iter()
            .all(|(_, release)| release.as_ref().is_some_and(is_safe))
    }
}

#[async_trait]
impl Store for Etcd3 {
    async fn read(&self, prefix: &str, deadline: Instant) -> Result<Snapshot, StoreError> {
        let range = wire::range(prefix);
        let answer = self
            .call("/kv/range", &range, Repeat::Freely, deadline)
            .await?;
        self.pool.api.remember_readable(prefix);
        let pairs = answer["kvs"].as_array().into_iter().flatten();
        let revision = Some(Version(wire::header(&answer).revision));
        Ok(Snapshot::new(pairs.map(wire::entry).collect(), revision))
    }

    async fn write(&self, write: Write, deadline: Instant) -> Result<Outcome, StoreError> {
        self.transact(&wire::transaction(&write), deadline).await
    }

    async fn write_both(
        &self,
        conditional: Write,
        always: Write,
        deadline: Instant,
    ) -> Result<Outcome, StoreError> {
        let transaction = wire::transaction_of_both(&conditional, &always);
        self.transact(&transaction, deadline).await
    }

    async fn write_all(
        &self,
        conditions: &[Unchanged],
        changes: &[(String, Change)],
        deadline: Instant,
    ) -> Result<Outcome, StoreError> {
        let transaction = wire::transaction_of_all(conditions, changes);
        self.transact(&transaction, deadline).await
    }

    fn takeover_method(&self) -> TakeoverMethod {
        TakeoverMethod::Transaction
    }

    async fn grant_lease(&self, ttl: Duration, deadline: Instant) -> Result<Session, StoreError> {
        // Retrying is safe: an orphaned lease just expires.
        let seconds = ttl.as_millis().div_ceil(1000).max(1);
        let body = json!({"TTL": seconds.to_string()});
        let answer = self
            .call("/lease/grant", &body, Repeat::Freely, deadline)
            .await?;
        let granted = wire::number(&answer["TTL"]);
        let option = "etcd's --election-timeout";
        if self
            .minimum
            .record(ttl, Duration::from_secs(granted), option)
        {
            tracing::warn!(
                "etcd grants leases of at least {granted} s, not of {seconds} s as requested, so a failover takes \
                 longer than ttl. Raise ttl, or lower etcd's --election-timeout"
            );
        }
        let lease = wire::text_number(&answer["ID"]);
        lease
            .map(Session)
            .ok_or_else(|| StoreError::unavailable(KIND, "a lease was granted without an id"))
    }

    async fn renew_lease(&self, lease: &Session, deadline: Instant) -> Result<Renewal, StoreError> {
        let body = json!({"ID": lease.0});
        loop {
            let renewal = self.call("/lease/keepalive", &body, Repeat::Freely, deadline);
            let (answer, revision) = if self.renews_safely() {
                let answer = renewal.await?;
                // etcd fills the header before it renews, so this revision is a lower bound.
                let revision = wire::header(&answer).revision;
                (answer, revision)
            } else {
                // A leader that was elected after this point gives every lease its full time again. One that was
                // deposed before it has an older term than the answer to this read, which comes from a majority.
                let probe = self.pool.api.probe();
                let read = self.pool.send(&probe, Repeat::Freely, deadline);
                let (answer, read) = tokio::try_join!(renewal, read)?;
                let (then, now) = (wire::header(&answer), wire::header(&read));
                if then.cluster != now.cluster || then.term < now.term {
                    continue;
                }
                (answer, now.revision)
            };
            return Ok(match wire::number(&answer["TTL"]) {
                0 => Renewal::Expired,
                _ => Renewal::Renewed {
                    revision: Some(Version(revision)),
                },
            });
        }
    }

    async fn revoke_lease(&self, lease: &Session, deadline: Instant) -> Result<(), StoreError> {
        let (path, body) = (self.pool.api.revoke_path(), json!({"ID": lease.0}));
        match self.call(path, &body, Repeat::Freely, deadline).await {
            Err(error) if !error.is_lease_expired() => Err(error),
            _ => Ok(()),
        }
    }

    async fn delete_prefix(&self, prefix: &str, deadline: Instant) -> Result<(), StoreError> {
        let range = wire::range(prefix);
        self.call("/kv/deleterange", &range, Repeat::Never, deadline)
            .await
            .map(drop)
    }

    fn watch(&self, prefix: &str) -> mpsc::Receiver<WatchEvent> {
        self.pool.api.expect_readable(prefix);
        crate::watch::spawn(|events| watch::run(Arc::clone(&self.pool), prefix.into(), events))
    }

    async fn members(&self, deadline: Instant) -> Result<Vec<StoreMember>, StoreError> {
        let leader = async {
            let path = "/maintenance/status";
            let status = self.call(path, &json!({}), Repeat::Freely, deadline).await;
            let status = status.ok()?;
            let is_full = status["errors"].to_string().contains("NOSPACE");
            self.is_full.store(is_full, Ordering::Relaxed);
            Some(wire::number(&status["leader"]))
        };
        let error = match self.pool.members(leader, deadline).await {
            Err(error) => error,
            members => return members,
        };
        let limit = deadline.min(Instant::now() + REFUSAL_TIMEOUT);
        Err(
            match self
                .call("/cluster/member/list", &json!({}), Repeat::Freely, limit)
                .await
            {
                Err(StoreError::Refused { store, reason }) => StoreError::refused(
                    store,
                    format!(
                        "{reason}. etcd 3.4.42, 3.5.28, and 3.6.9 show their members only to the role root; later releases permit it again"
                    ),
                ),
                _ => error,
            },
        )
    }

    fn problems(&self) -> Vec<Problem> {
        let releases = self
            .pool
            .endpoints
            .releases()
            .into_iter()
            .filter_map(|(_, release)| release);
        let oldest = releases
            .filter(|release| !releases::renews_safely(release))
            .min();
        let problem = |release| {
            let text = format!(
                "etcd {release} can confirm an expired lease while its disk hangs. Update it to 3.4.31, 3.5.13, or later"
            );
            Problem::new(ProblemKind::StoreRelease, Problem::STORE, text)
        };
        let mut problems = self.minimum.problems();
        problems.extend(oldest.map(problem));
        // Only the next request for the members could show that the alarm has ended.
        if self.is_full.swap(false, Ordering::Relaxed) {
            problems.push(Problem::of_refused_write("etcd has the alarm NOSPACE"));
        }
        problems
    }

    fn authenticate_as(&self, user: Option<Credentials>) {
        self.pool.api.authenticate_as(user);
    }

    fn suggest_servers(&self, section: &DcsSection) {
        if let DcsSection::Etcd3(section) = section {
            self.pool.suggest(section);
        }
    }

    fn kind(&self) -> &'static str {
        KIND
    }
}
