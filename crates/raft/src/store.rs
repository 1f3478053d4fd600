//! Implements [`Store`] over any route to the leader.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::Mutex;
use primacy_dcs::{
    Change, Outcome, Renewal, Snapshot, Store, StoreError, StoreMember, Unchanged, WatchEvent,
    Write,
};
use primacy_model::{Session, TakeoverMethod, Version};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout_at};

use crate::clock::millis;
use crate::command::{Answer, Op, RequestId};
use crate::core::Core;
use crate::detour;
use crate::machine::Item;
use crate::message::{Body, Reply};
use crate::peers::AskError;
use crate::routes::RETRY_DELAY;
use crate::watch::entry;

const KIND: &str = "raft";

/// Maximum time to wait for a response before the request is sent again. It is longer than an election, so the next attempt reaches the new
/// leader.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);

/// A route to the leader: through the local member, or from outside the group.
#[async_trait]
pub(crate) trait Route: Send + Sync + 'static {
    /// Sends the request once.
    async fn attempt(&self, body: Body, deadline: Instant) -> Result<Reply, AskError>;

    fn watch(&self, prefix: &str) -> mpsc::Receiver<WatchEvent>;

    /// Returns whether all further attempts would fail.
    fn is_closed(&self) -> bool {
        false
    }

    /// See [`Store::members`]. Only clients show them.
    async fn members(&self, _deadline: Instant) -> Vec<StoreMember> {
        Vec::new()
    }
}

#[async_trait]
impl Route for Arc<Core> {
    async fn attempt(&self, body: Body, deadline: Instant) -> Result<Reply, AskError> {
        Ok(detour::call(self, body, deadline).await)
    }

    fn watch(&self, prefix: &str) -> mpsc::Receiver<WatchEvent> {
        Core::watch(self, prefix)
    }

    fn is_closed(&self) -> bool {
        self.stop.is_cancelled()
    }
}

pub(crate) struct RaftStore<R> {
    route: R,
    /// Identifies this handle's requests, so that the leader recognizes retries.
    client: String,
    requests: Mutex<Requests>,
}

#[derive(Default)]
struct Requests {
    next: u64,
    open: BTreeSet<u64>,
}

enum Settled {
    Items(Vec<(String, Item)>),
    Answer(Answer),
}

impl<R: Route> RaftStore<R> {
    pub(crate) fn new(route: R) -> Self {
        let client = format!("{:032x}", rand::random::<u128>());
        RaftStore {
            route,
            client,
            requests: Mutex::default(),
        }
    }

    /// Retries the request until it has a definite result or the deadline passes.
    async fn settle(&self, body: Body, deadline: Instant) -> Result<Settled, StoreError> {
        let mut lost = None;
        let mut refused = "the deadline of the request had passed".to_owned();
        while Instant::now() < deadline {
            if self.route.is_closed() {
                refused = "this host has stopped its part of the store".to_owned();
                break;
            }
            let until = deadline.min(Instant::now() + ATTEMPT_TIMEOUT);
            let attempt = timeout_at(until, self.route.attempt(body.clone(), until)).await;
            match attempt {
                Ok(Ok(Reply::Items(items))) => return Ok(Settled::Items(items)),
                Ok(Ok(Reply::Answer(Answer::Forgotten))) => {
                    lost = Some("the store no longer has the request's result".to_owned());
                    break;
                }
                Ok(Ok(Reply::Answer(answer))) => return Ok(Settled::Answer(answer)),
                Ok(Ok(Reply::Unavailable { reason }) | Err(AskError::NotSent(reason))) => {
                    refused = reason
                }
                Ok(Ok(Reply::Lost { reason }) | Err(AskError::Lost(reason))) => lost = Some(reason),
                Ok(Err(AskError::Denied(reason))) if lost.is_none() => {
                    return Err(StoreError::refused(KIND, reason));
                }
                Ok(Err(AskError::Denied(reason))) => refused = reason,
                Ok(Ok(_)) => lost = Some("the reply does not fit the request".to_owned()),
                Err(_) => lost = Some("no answer in time".to_owned()),
            }
            if deadline.saturating_duration_since(Instant::now()) <= RETRY_DELAY {
                break;
            }
            sleep(RETRY_DELAY).await;
        }
        Err(match lost {
            Some(reason) if matches!(body, Body::Change { .. }) => {
                StoreError::unknown(KIND, reason)
            }
            Some(reason) => StoreError::unavailable(KIND, reason),
            None => StoreError::unavailable(KIND, refused),
        })
    }

    pub(crate) async fn change(&self, op: Op, deadline: Instant) -> Result<Answer, StoreError> {
        if let Some(reason) = op.oversized() {
            return Err(StoreError::refused(KIND, reason));
        }
        let request = Open::begin(self);
        let body = Body::Change {
            id: request.id.clone(),
            op,
        };
        match self.settle(body, deadline).await? {
            Settled::Answer(Answer::NoSuchLease) => Err(StoreError::lease_expired(
                KIND,
                "the key's lease has expired or was revoked",
            )),
            Settled::Answer(Answer::Refused { reason }) => Err(StoreError::refused(KIND, reason)),
            Settled::Answer(answer) => Ok(answer),
            Settled::Items(_) => Err(unexpected_answer()),
        }
    }
}

/// An open request. Dropping it ends the request: once a later request has reported that, delayed copies have no effect.
struct Open<'a> {
    id: RequestId,
    requests: &'a Mutex<Requests>,
}

impl<'a> Open<'a> {
    fn begin<R>(store: &'a RaftStore<R>) -> Self {
        let mut requests = store.requests.lock();
        let seq = requests.next;
        requests.next += 1;
        requests.open.insert(seq);
        let settled = requests.open.first().copied().unwrap_or(seq);
        Open {
            id: RequestId {
                client: store.client.clone(),
                seq,
                settled,
            },
            requests: &store.requests,
        }
    }
}

impl Drop for Open<'_> {
    fn drop(&mut self) {
        self.requests.lock().open.remove(&self.id.seq);
    }
}

/// Returns the error for a result of the wrong type, perhaps from another release. The request was applied.
fn unexpected_answer() -> StoreError {
    StoreError::unknown(KIND, "the reply does not fit the request")
}

#[async_trait]
impl<R: Route> Store for RaftStore<R> {
    async fn read(&self, prefix: &str, deadline: Instant) -> Result<Snapshot, StoreError> {
        match self
            .settle(
                Body::Read {
                    prefix: prefix.to_owned(),
                },
                deadline,
            )
            .await?
        {
            Settled::Items(items) => Ok(Snapshot {
                entries: items
                    .into_iter()
                    .map(|(key, item)| entry(key, item))
                    .collect(),
                revision: None,
            }),
            Settled::Answer(_) => Err(StoreError::unavailable(
                KIND,
                "the reply does not fit the request",
            )),
        }
    }

    async fn write(&self, write: Write, deadline: Instant) -> Result<Outcome, StoreError> {
        match self.change(write.into(), deadline).await? {
            Answer::Done { version } => Ok(Outcome::Done(Version(version))),
            Answer::ConditionFailed => Ok(Outcome::ConditionFailed),
            _ => Err(unexpected_answer()),
        }
    }

    async fn write_all(
        &self,
        conditions: &[Unchanged],
        changes: &[(String, Change)],
        deadline: Instant,
    ) -> Result<Outcome, StoreError> {
        let condition = |it: &Unchanged| (it.key.clone(), it.version.map(|version| version.0));
        let op = Op::WriteAll {
            conditions: conditions.iter().map(condition).collect(),
            changes: changes.iter().map(Into::into).collect(),
        };
        match self.change(op, deadline).await? {
            Answer::Done { version } => Ok(Outcome::Done(Version(version))),
            Answer::ConditionFailed => Ok(Outcome::ConditionFailed),
            _ => Err(unexpected_answer()),
        }
    }

    fn takeover_method(&self) -> TakeoverMethod {
        TakeoverMethod::Transaction
    }

    async fn grant_lease(&self, ttl: Duration, deadline: Instant) -> Result<Session, StoreError> {
        match self
            .change(Op::GrantLease { ttl: millis(ttl) }, deadline)
            .await?
        {
            Answer::Granted { lease } => Ok(Session(lease)),
            _ => Err(unexpected_answer()),
        }
    }

    async fn renew_lease(&self, lease: &Session, deadline: Instant) -> Result<Renewal, StoreError> {
        match self
            .change(
                Op::RenewLease {
                    lease: lease.0.clone(),
                },
                deadline,
            )
            .await?
        {
            Answer::Renewed => Ok(Renewal::Renewed { revision: None }),
            Answer::Expired => Ok(Renewal::Expired),
            _ => Err(unexpected_answer()),
        }
    }

    async fn revoke_lease(&self, lease: &Session, deadline: Instant) -> Result<(), StoreError> {
        match self
            .change(
                Op::RevokeLease {
                    lease: lease.0.clone(),
                },
                deadline,
            )
            .await?
        {
            Answer::Done { .. } => Ok(()),
            _ => Err(unexpected_answer()),
        }
    }

    async fn delete_prefix(&self, prefix: &str, deadline: Instant) -> Result<(), StoreError> {
        match self
            .change(
                Op::DeletePrefix {
                    prefix: prefix.to_owned(),
                },
                deadline,
            )
            .await?
        {
            Answer::Done { .. } => Ok(()),
            _ => Err(unexpected_answer()),
        }
    }

    fn watch(&self, prefix: &str) -> mpsc::Receiver<WatchEvent> {
        self.route.watch(prefix)
    }

    async fn members(&self, deadline: Instant) -> Result<Vec<StoreMember>, StoreError> {
        Ok(self.route.members(deadline).await)
    }

    fn kind(&self) -> &'static str {
        KIND
    }
}
