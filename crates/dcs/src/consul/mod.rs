//! Consul's key-value store and sessions, through its HTTP API.
//!
//! Hazards:
//! 1. Consul and a session's owner may disagree on whether it has expired. Consul expires a session twice its TTL after the last renewal,
//!    whose time only Consul's leader knows. See [`Store::renew_lease`] below.
//! 2. A put keeps the key's previous session, and a put of the same value has no effect. Each put therefore deletes the key first, in the
//!    same transaction.
//! 3. The store looks empty to a token without permission. See [`Store::read`] below.
//! 4. Only consistent reads are never stale, so all reads are consistent, regardless of the `consistency` setting.
//! 5. A session can end before its time, while its owner relies on it. See [`renewals`].

mod api;
mod renewals;
mod services;
mod transaction;
mod watch;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::Mutex;
use primacy_config::local::ConsulSection;
use primacy_model::{Problem, Session, TakeoverMethod, Version};
use primacy_net::{Method, StatusCode};
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

use self::api::{Api, percent_encode};
use self::renewals::Renewals;
pub use self::services::{Service, Services};
use self::transaction::{Guard, Transaction};
use crate::budget::Backoff;
use crate::http::Repeat;
use crate::minimum::Minimum;
use crate::{
    Change, Condition, Credentials, Outcome, Renewal, Snapshot, Store, StoreError, StoreMember,
    StoreMemberState, Unchanged, WatchEvent, Write,
};

const KIND: &str = "consul";

/// Minimum time to live that Consul accepts for sessions, unless it is configured otherwise.
const DEFAULT_MINIMUM: Duration = Duration::from_secs(10);

/// Gossip states of a Consul agent. An agent that has left stays listed for days.
const ALIVE: u64 = 1;
const LEFT: u64 = 3;

/// Maximum time for the check of the agent's configuration.
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// A store in Consul.
pub struct Consul {
    api: Arc<Api>,
    checks: Vec<String>,
    session_name: String,
    /// The last matching value and version of each key used in a value condition. Consul can compare only versions, not values.
    seen: Mutex<HashMap<String, (Vec<u8>, Version)>>,
    renewals: Arc<Renewals>,
    minimum: Minimum,
    checked_agent: AtomicBool,
}

impl Consul {
    /// Creates the store without connecting. Consul shows `session_name` for its sessions.
    pub fn new(section: &ConsulSection, session_name: String) -> Self {
        Consul {
            api: Arc::new(Api::new(section)),
            checks: section.checks.clone(),
            session_name,
            seen: Mutex::default(),
            renewals: Arc::default(),
            minimum: Minimum::default(),
            checked_agent: AtomicBool::new(false),
        }
    }

    /// The registry of services in the same Consul.
    pub fn services(&self) -> Services {
        Services::new(Arc::clone(&self.api))
    }

    /// Translates a condition into checks of a transaction. `None`: the condition does not hold.
    async fn guard(&self, write: &Write, deadline: Instant) -> Result<Option<Guard>, StoreError> {
        let (key, value) = match &write.condition {
            Condition::Always => return Ok(Some(Guard::Nothing)),
            Condition::Absent => return Ok(Some(Guard::Absent(write.key.clone()))),
            Condition::Version(version) => {
                return Ok(Some(Guard::Version(write.key.clone(), *version)));
            }
            Condition::Value(value) => (&write.key, value),
            Condition::Holds { key, value } => (key, value),
        };
        if let Some(version) = self.seen_version(key, value) {
            return Ok(Some(Guard::Version(key.clone(), version)));
        }
        let snapshot = self.read(key, deadline).await?;
        let found = snapshot.entries.into_iter().find(|entry| entry.key == *key);
        let Some(entry) = found.filter(|entry| entry.value == *value) else {
            return Ok(None);
        };
        let mut seen = self.seen.lock();
        seen.insert(key.clone(), (entry.value, entry.version));
        Ok(Some(Guard::Version(key.clone(), entry.version)))
    }

    fn seen_version(&self, key: &str, value: &[u8]) -> Option<Version> {
        let seen = self.seen.lock();
        let (known, version) = seen.get(key)?;
        (known == value).then_some(*version)
    }

    /// Applies the write, and `always` with it, if the condition holds.
    async fn transact(
        &self,
        write: &Write,
        always: Option<&Write>,
        deadline: Instant,
    ) -> Result<Outcome, StoreError> {
        loop {
            let Some(guard) = self.guard(write, deadline).await? else {
                return Ok(Outcome::ConditionFailed);
            };
            let mut transaction = Transaction::guarded(&guard);
            self.renewals
                .add(&mut transaction, &write.key, &write.change);
            if let Some(always) = always {
                self.renewals
                    .add(&mut transaction, &always.key, &always.change);
            }
            let outcome = self
                .api
                .transact(&transaction, Repeat::Never, deadline)
                .await?;
            if outcome != Outcome::ConditionFailed && write.change == Change::Delete {
                self.renewals.deleted(&write.key);
            }
            // Another version may have the same value: read it again.
            let (Outcome::ConditionFailed, Guard::Version(key, _)) = (outcome, &guard) else {
                return Ok(outcome);
            };
            let mut seen = self.seen.lock();
            if seen.remove(key).is_none() {
                return Ok(outcome);
            }
        }
    }

    async fn create_session(
        &self,
        ttl: Duration,
        deadline: Instant,
    ) -> Result<Result<Session, Duration>, StoreError> {
        let body = json!({
            "Name": self.session_name,
            "TTL": format!("{}ms", ttl.as_millis()),
            // The next leader takes the lock as soon as it is free.
            "LockDelay": "0s",
            "Behavior": "delete",
            "Checks": self.checks,
        });
        let created = self.api.put("/session/create", &body, deadline).await;
        let answer = match created {
            Err(StoreError::Refused { reason, .. }) if reason.contains("Invalid Session TTL") => {
                return Ok(Err(minimum_of(&reason).unwrap_or(DEFAULT_MINIMUM)));
            }
            answer => answer?,
        };
        let id = answer.json()["ID"]
            .as_str()
            .map(|id| Session(id.to_owned()));
        id.map(Ok)
            .ok_or_else(|| StoreError::unavailable(KIND, "a session was created without an id"))
    }
}

#[async_trait]
impl Store for Consul {
    async fn read(&self, prefix: &str, deadline: Instant) -> Result<Snapshot, StoreError> {
        let path = format!(
            "/kv/{}?recurse&consistent",
            percent_encode(relative(prefix))
        );
        let answer = self.api.get(&path, deadline).await?;
        let entries = transaction::entries(&answer.json());
        if entries.is_empty() {
            // A read hides keys that the token may not read, but a transaction reports the missing permission.
            let probe = Transaction::guarded(&Guard::Absent(prefix.to_owned()));
            self.api.transact(&probe, Repeat::Never, deadline).await?;
        }
        let entries = self.renewals.filter(entries, deadline).await;
        Ok(Snapshot::new(entries, None))
    }

    async fn write(&self, write: Write, deadline: Instant) -> Result<Outcome, StoreError> {
        self.transact(&write, None, deadline).await
    }

    async fn write_both(
        &self,
        conditional: Write,
        always: Write,
        deadline: Instant,
    ) -> Result<Outcome, StoreError> {
        let outcome = self.transact(&conditional, Some(&always), deadline).await?;
        if outcome == Outcome::ConditionFailed {
            self.write(always, deadline).await?;
        }
        Ok(outcome)
    }

    async fn write_all(
        &self,
        conditions: &[Unchanged],
        changes: &[(String, Change)],
        deadline: Instant,
    ) -> Result<Outcome, StoreError> {
        let guards = conditions.iter().map(|condition| match condition.version {
            Some(version) => Guard::Version(condition.key.clone(), version),
            None => Guard::Absent(condition.key.clone()),
        });
        let mut transaction = Transaction::guarded_by_all(&guards.collect::<Vec<_>>());
        for (key, change) in changes {
            self.renewals.add(&mut transaction, key, change);
        }
        self.api
            .transact(&transaction, Repeat::Never, deadline)
            .await
    }

    fn takeover_method(&self) -> TakeoverMethod {
        TakeoverMethod::Transaction
    }

    async fn grant_lease(&self, ttl: Duration, deadline: Instant) -> Result<Session, StoreError> {
        if !self.checked_agent.swap(true, Ordering::Relaxed) {
            tokio::spawn(check_agent(Arc::clone(&self.api)));
        }
        self.renewals.granting(ttl);
        let option = "Consul's session_ttl_min";
        match self.create_session(ttl / 2, deadline).await? {
            Ok(session) => {
                self.minimum.record(ttl, ttl, option);
                Ok(session)
            }
            // The same error names the minimum if the request exceeds the maximum. So short a session would end before the lease.
            Err(minimum) if minimum <= ttl / 2 => Err(StoreError::refused(
                KIND,
                format!(
                    "no session can last for ttl ({} s): lower ttl to two days or less",
                    ttl.as_secs()
                ),
            )),
            Err(minimum) => {
                if self.minimum.record(ttl, minimum * 2, option) {
                    tracing::warn!(
                        "Consul ends sessions after {} s at the earliest, not after {} s as requested, so a failover takes \
                         longer than ttl. Raise ttl, or lower Consul's session_ttl_min",
                        minimum.as_secs_f64() * 2.0,
                        ttl.as_secs_f64()
                    );
                }
                let created = self.create_session(minimum, deadline).await?;
                created.map_err(|minimum| {
                    StoreError::refused(
                        KIND,
                        format!(
                            "no session can have a time to live of {} s",
                            minimum.as_secs_f64()
                        ),
                    )
                })
            }
        }
    }

    /// Only Consul's leader tracks renewals. A leader that was deposed while frozen can confirm a renewal that its successor never sees. A
    /// transaction or a consistent read therefore immediately precedes the renewal, to show that requests reach the current leader.
    async fn renew_lease(&self, lease: &Session, deadline: Instant) -> Result<Renewal, StoreError> {
        let id = percent_encode(&lease.0);
        let (info, renew) = (
            format!("/session/info/{id}?consistent"),
            format!("/session/renew/{id}"),
        );
        let mut backoff = Backoff::new();
        loop {
            // The results are ignored: the session may outlive its leader key, and Consul hides sessions that the token may not read.
            match self.renewals.before_renewal(lease) {
                Some(record) => _ = self.api.transact(&record, Repeat::Freely, deadline).await?,
                None => _ = self.api.get(&info, deadline).await?,
            }
            let renewed = self
                .api
                .call(Method::PUT, &renew, &Value::Null, Repeat::Never, deadline)
                .await;
            return match renewed {
                Err(StoreError::Unknown { store, reason }) => {
                    if let Some(next_round) = backoff.next_round(deadline) {
                        sleep_until(next_round).await;
                        continue;
                    }
                    Err(StoreError::Unavailable { store, reason })
                }
                Err(error) => Err(error),
                Ok(answer) if answer.status == StatusCode::NOT_FOUND => Ok(Renewal::Expired),
                Ok(_) => Ok(Renewal::Renewed { revision: None }),
            };
        }
    }

    async fn revoke_lease(&self, lease: &Session, deadline: Instant) -> Result<(), StoreError> {
        let path = format!("/session/destroy/{}", percent_encode(&lease.0));
        self.api.put(&path, &Value::Null, deadline).await.map(drop)
    }

    async fn delete_prefix(&self, prefix: &str, deadline: Instant) -> Result<(), StoreError> {
        let deletion = Transaction::deletion_of_all(prefix);
        self.api
            .transact(&deletion, Repeat::Never, deadline)
            .await
            .map(drop)
    }

    fn watch(&self, prefix: &str) -> mpsc::Receiver<WatchEvent> {
        let (api, renewals) = (Arc::clone(&self.api), Arc::clone(&self.renewals));
        crate::watch::spawn(|events| watch::run(api, renewals, prefix.into(), events))
    }

    async fn members(&self, deadline: Instant) -> Result<Vec<StoreMember>, StoreError> {
        let leader = self.api.get("/status/leader", deadline).await?.json();
        let agents = self.api.get("/agent/members", deadline).await?.json();
        let server = |agent: &Value| {
            let tags = &agent["Tags"];
            let (host, port) = (agent["Addr"].as_str()?, tags["port"].as_str()?);
            let address = format!("{host}:{port}");
            let is_server = tags["role"] == "consul" && agent["Status"] != LEFT;
            is_server.then(|| StoreMember {
                site: None,
                state: match agent["Status"].as_u64() {
                    Some(ALIVE) if leader == address.as_str() => StoreMemberState::Leader,
                    Some(ALIVE) => StoreMemberState::Follower,
                    _ => StoreMemberState::Silent,
                },
                address,
            })
        };
        let agents = agents.as_array().into_iter().flatten();
        Ok(agents.filter_map(server).collect())
    }

    /// A token is a password without a user name.
    fn authenticate_as(&self, user: Option<Credentials>) {
        self.api.use_token(user.map(|user| user.password));
    }

    fn problems(&self) -> Vec<Problem> {
        self.minimum.problems()
    }

    fn kind(&self) -> &'static str {
        KIND
    }
}

/// Warns if a restart of Consul's agent deletes the leader key, by SIGTERM or by SIGINT. The token may not permit the check.
async fn check_agent(api: Arc<Api>) {
    let Ok(answer) = api.get("/agent/self", Instant::now() + CHECK_TIMEOUT).await else {
        return;
    };
    let settings = &answer.json()["DebugConfig"];
    if settings["LeaveOnTerm"] == true || settings["SkipLeaveOnInt"] == false {
        tracing::warn!(
            "Consul's agent leaves its cluster whenever it is stopped, which deletes the leader key: set \
             leave_on_terminate to false and skip_leave_on_interrupt to true in its configuration"
        );
    }
}

/// Consul's keys begin without a slash.
fn relative(key: &str) -> &str {
    key.strip_prefix('/').unwrap_or(key)
}

/// Reads "must be between [10s=24h0m0s]".
fn minimum_of(reason: &str) -> Option<Duration> {
    let (_, bounds) = reason.split_once("between [")?;
    let (minimum, _) = bounds.split_once('=')?;
    let digits = minimum.len()
        - minimum
            .trim_start_matches(|c: char| c.is_ascii_digit())
            .len();
    let (number, unit) = minimum.split_at(digits);
    let number = number.parse().ok()?;
    match unit {
        "ms" => Some(Duration::from_millis(number)),
        "s" => Some(Duration::from_secs(number)),
        "m0s" => Some(Duration::from_secs(number * 60)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_minimum_is_read_from_the_refusal() {
        for (bounds, minimum) in [
            ("[10s=24h0m0s]", Some(10_000)),
            ("[500ms=24h0m0s]", Some(500)),
            ("[2m0s=24h0m0s]", Some(120_000)),
            ("[1h0m0s=24h0m0s]", None),
            ("", None),
        ] {
            let text = format!("Invalid Session TTL '5000000000', must be between {bounds}");
            let expected = minimum.map(Duration::from_millis);
            assert_eq!(minimum_of(&text), expected, "{bounds}");
        }
    }
}
