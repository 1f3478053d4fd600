//! Access to the store from outside the group, for operators' commands.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::stream::{FuturesUnordered, StreamExt};
use itertools::Itertools;
use parking_lot::Mutex;
use primacy_dcs::watch::{self, Events};
use primacy_dcs::{Store, StoreMember, WatchEvent};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::command::Answer;
use crate::config::canonical;
use crate::contacts::Contacts;
use crate::disk::PersistentState;
use crate::faults::Faults;
use crate::handshake::{Identity, Link};
use crate::members::{MemberChange, Membership, everyone};
use crate::message::{Body, Call, Question, Reply, Request, Response};
use crate::overview::{Overview, of_newest_group};
use crate::peers::{AskError, Lane, Peers};
use crate::recovery::{self, Remains};
use crate::server::KEEPALIVE_INTERVAL;
use crate::store::{RaftStore, Route};
use crate::tls::Tls;
use crate::watch::event;
use crate::{RaftConfig, RaftError};

/// Maximum time without a message before a watch tries another member.
const WATCH_SILENCE_TIMEOUT: Duration = KEEPALIVE_INTERVAL.saturating_mul(3);

/// Time between attempts to start a watch or change the group.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Maximum time for one step of a change of the group.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);

/// A client outside the group. It uses any member that responds.
#[derive(Clone)]
pub struct RaftClient {
    outside: Arc<Outside>,
}

struct Outside {
    peers: Peers,
    members: Vec<String>,
    /// The host that `store recover` may give an empty store.
    heir: Option<String>,
    /// Index of the member that receives the next request.
    current: AtomicUsize,
    /// For each member, the reason why it rejected this client.
    rejections: Mutex<Vec<Option<String>>>,
    #[cfg_attr(not(test), expect(dead_code, reason = "tests set them"))]
    faults: Arc<Faults>,
    _stop: DropGuard,
}

impl RaftClient {
    /// Creates a client for `self_addr`, the members that its agent has saved, and the configured ones. It connects on the first request.
    ///
    /// # Errors
    /// [`RaftError::Config`] if no member is configured, or the certificates cannot be used.
    pub fn new(config: &RaftConfig) -> Result<RaftClient, RaftError> {
        let own = config.self_addr.as_deref().map(canonical);
        let known = own
            .iter()
            .cloned()
            .chain(Contacts::read(config).addresses());
        let members: Vec<String> = known.chain(config.members()).unique().collect();
        if members.is_empty() {
            return Err(RaftError::Config {
                what: "neither self_addr nor partner_addrs is set".into(),
            });
        }
        let stop = CancellationToken::new();
        let faults = Arc::new(Faults::default());
        let tls = config.tls.as_ref().map(Tls::new).transpose()?.map(Arc::new);
        let identity = Arc::new(Identity::new(config, None).with_tls(tls));
        let peers = Peers::new(identity, stop.clone(), faults.clone());
        let rejections = Mutex::new(vec![None; members.len()]);
        let current = AtomicUsize::new(0);
        let _stop = stop.drop_guard();
        Ok(RaftClient {
            outside: Arc::new(Outside {
                peers,
                members,
                current,
                heir: own.filter(|_| !config.create),
                rejections,
                faults,
                _stop,
            }),
        })
    }

    /// Changes the group, and waits until the change is complete.
    ///
    /// # Errors
    /// Why the group refuses the change, or cannot complete it before the deadline.
    pub async fn change_members(
        &self,
        change: &MemberChange,
        deadline: Instant,
    ) -> Result<(), String> {
        let request = Request::ChangeMembers {
            change: change.clone(),
            forwarded: false,
        };
        let incomplete =
            |reason| format!("the change is not complete: {reason}. Run the command again");
        self.insist(None, &request, deadline)
            .await?
            .map_err(incomplete)
    }

    /// Repeats a request to one member, or to any, until it is carried out. The outer error is a refusal, and the inner one is the
    /// last failure before the deadline.
    async fn insist(
        &self,
        only: Option<&str>,
        request: &Request,
        deadline: Instant,
    ) -> Result<Result<(), String>, String> {
        let mut denials = BTreeSet::new();
        loop {
            let (which, any) = self.outside.member();
            let (peers, member) = (&self.outside.peers, only.unwrap_or(any));
            let attempt = deadline.min(Instant::now() + CHANGE_TIMEOUT);
            let reason = match peers.ask(member, Lane::Calls, request, attempt).await {
                Ok(Reply::Answer(Answer::Noted)) => return Ok(Ok(())),
                // Another host may have the former address of a member.
                Err(AskError::Denied(reason)) if only.is_none() && denials.insert(which) => {
                    self.outside.try_next(which);
                    reason
                }
                Ok(Reply::Answer(Answer::Refused { reason })) | Err(AskError::Denied(reason)) => {
                    return Err(reason);
                }
                Ok(Reply::Unavailable { reason } | Reply::Lost { reason }) => reason,
                Ok(_) => "the reply does not fit the request".into(),
                Err(error) => {
                    self.outside.try_next(which);
                    error.to_string()
                }
            };
            if Instant::now() + RETRY_DELAY >= deadline {
                return Ok(Err(reason));
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Asks each member for its state and release.
    pub async fn overview(&self, deadline: Instant) -> Overview {
        Overview::of(self.outside.standings(deadline).await.0)
    }

    /// Finds out what is left after the loss of a majority.
    ///
    /// # Errors
    /// Why there is nothing to recover, or nothing to recover from.
    pub async fn remains(&self, deadline: Instant) -> Result<Remains, String> {
        let (standings, membership) = self.outside.standings(deadline).await;
        let Some(membership) = membership else {
            let remains = self
                .outside
                .heir
                .as_ref()
                .and_then(|own| recovery::without_data(own, &standings));
            return remains
                .ok_or_else(|| "no member of the store responds that knows its members".into());
        };
        recovery::assess(&membership, &standings)
    }

    /// Requests that the survivor create a new group with its data, without the lost members.
    ///
    /// # Errors
    /// Why it refuses, or has not completed it before the deadline.
    pub async fn recover(&self, remains: &Remains, deadline: Instant) -> Result<(), String> {
        let request = Request::Recover {
            group: remains.group.clone(),
            lost: remains.lost.clone(),
        };
        let survivor = Some(remains.survivor.as_str());
        self.insist(survivor, &request, deadline).await?
    }

    /// Returns the name of the group.
    pub(crate) async fn group(&self, deadline: Instant) -> Result<String, String> {
        let (standings, _) = self.outside.standings(deadline).await;
        let mut groups = standings
            .into_iter()
            .filter_map(|(_, answer)| answer?.group);
        groups
            .next()
            .ok_or_else(|| "no member of the store knows its group".into())
    }

    pub fn store(&self) -> Arc<dyn Store> {
        Arc::new(RaftStore::new(self.clone()))
    }

    #[cfg(test)]
    pub(crate) fn faults(&self) -> &Faults {
        &self.outside.faults
    }
}

impl Outside {
    fn member(&self) -> (usize, &str) {
        let which = self.current.load(Ordering::Relaxed) % self.members.len();
        (which, &self.members[which])
    }

    fn try_next(&self, after: usize) {
        self.current
            .store((after + 1) % self.members.len(), Ordering::Relaxed);
    }

    /// Records or clears a member's rejection. Returns all reasons once every member has rejected this client.
    fn denied(&self, which: usize, message: Option<String>) -> Option<String> {
        let mut rejections = self.rejections.lock();
        rejections[which] = message;
        rejections
            .iter()
            .cloned()
            .collect::<Option<Vec<_>>>()
            .map(|all| all.join("; "))
    }

    /// Appends the reasons for which members have refused this client.
    fn with_rejections(&self, reason: String) -> String {
        let rejections = self.rejections.lock();
        rejections
            .iter()
            .flatten()
            .fold(reason, |all, rejection| format!("{all}; {rejection}"))
    }

    /// Watches one member until the connection fails. Starts with `Resync`, because earlier changes may have been missed.
    async fn follow(
        &self,
        member: &str,
        prefix: &str,
        events: &Events,
    ) -> Result<Infallible, AskError> {
        let lost = |reason: &str| AskError::Lost(format!("{member}: {reason}"));
        let Link {
            mut receiver,
            mut sender,
            ..
        } = self.peers.dial(member).await?;
        let request = Request::Watch {
            prefix: prefix.to_owned(),
        };
        let question = Question {
            id: 0,
            budget_ms: 0,
            request,
        };
        sender
            .send(&question)
            .await
            .map_err(|error| lost(&error.to_string()))?;
        let mut begun = false;
        loop {
            let Response { reply, .. } = timeout(WATCH_SILENCE_TIMEOUT, receiver.receive())
                .await
                .map_err(|_| lost("the watch timed out"))?
                .map_err(|error| lost(&error.to_string()))?;
            if !begun {
                begun = true;
                events.report(WatchEvent::Resync).await;
            }
            let event = match reply {
                Reply::Changed(change) => event(&change),
                Reply::Resync => WatchEvent::Resync,
                Reply::Alive => continue,
                Reply::Unavailable { reason } => return Err(AskError::NotSent(reason)),
                _ => return Err(lost("the reply does not fit the request")),
            };
            events.report(event).await;
        }
    }
}

impl Outside {
    /// Requests the persistent state of each member. Also returns the newest membership that any of them knows.
    async fn standings(
        &self,
        deadline: Instant,
    ) -> (Vec<(String, Option<PersistentState>)>, Option<Membership>) {
        let ask = |member: String| async move {
            let asked = self
                .peers
                .ask(&member, Lane::Calls, &Request::Probe, deadline);
            let standing = match timeout_at(deadline, asked).await {
                Ok(Ok(Reply::Standing(standing))) => Some(*standing),
                _ => None,
            };
            (member, standing)
        };
        let mut asked = self.members.clone();
        let mut pending: FuturesUnordered<_> = asked.iter().cloned().map(ask).collect();
        let mut answers = Vec::new();
        // The address of a former member must neither use up the time of a new one, nor delay the result.
        while let Some(answer) = pending.next().await {
            answers.push(answer);
            let (standings, Some(newest)) = of_newest_group(&answers) else {
                continue;
            };
            if standings.iter().all(|it| it.1.is_some()) {
                break;
            }
            for member in everyone(&newest) {
                if !asked.contains(&member) {
                    asked.push(member.clone());
                    pending.push(ask(member));
                }
            }
        }
        of_newest_group(&answers)
    }
}

#[async_trait]
impl Route for RaftClient {
    async fn members(&self, deadline: Instant) -> Vec<StoreMember> {
        self.overview(deadline).await.majority.members
    }

    async fn attempt(&self, body: Body, deadline: Instant) -> Result<Reply, AskError> {
        let (which, member) = self.outside.member();
        let request = Request::Call(Call {
            body,
            forwarded: false,
            group: None,
        });
        let reply = self
            .outside
            .peers
            .ask(member, Lane::Calls, &request, deadline)
            .await;
        if !matches!(reply, Ok(Reply::Items(_) | Reply::Answer(_))) {
            self.outside.try_next(which);
        }
        match reply {
            Err(AskError::Denied(message)) => {
                match self.outside.denied(which, Some(message.clone())) {
                    Some(all) => Err(AskError::Denied(all)),
                    None => Err(AskError::NotSent(message)),
                }
            }
            // A member that is down must not hide that another one refuses the password.
            Err(AskError::NotSent(reason)) => {
                self.outside.denied(which, None);
                Err(AskError::NotSent(self.outside.with_rejections(reason)))
            }
            other => {
                self.outside.denied(which, None);
                other
            }
        }
    }

    fn watch(&self, prefix: &str) -> mpsc::Receiver<WatchEvent> {
        let (outside, prefix) = (self.outside.clone(), prefix.to_owned());
        watch::spawn(|events| async move {
            loop {
                let (which, member) = outside.member();
                let Err(error) = outside.follow(member, &prefix, &events).await;
                tracing::debug!("raft: watch of {prefix}: {error}");
                outside.try_next(which);
                sleep(RETRY_DELAY).await;
            }
        })
    }
}
