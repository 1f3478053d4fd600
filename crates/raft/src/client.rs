//! Access to the store from outside the group, for operators' commands.

use std::collections::BTreeSet;
use std::collections::btree_map::{BTreeMap, Entry};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::stream::{FuturesUnordered, StreamExt};
use itertools::Itertools;
use primacy_dcs::{Store, StoreMember, WatchEvent, watch};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::command::Answer;
use crate::config::canonical;
use crate::contacts::Contacts;
use crate::disk::PersistentState;
use crate::faults::Faults;
use crate::handshake::Identity;
use crate::join::drop_other_stores;
use crate::members::{MemberChange, Membership, everyone};
use crate::message::{Body, Call, Reply, Request};
use crate::overview::{Overview, Standing, of_newest_group};
use crate::peers::{AskError, Lane, Peers};
use crate::probes::SILENT_HOST_TIMEOUT;
use crate::recovery::{self, Remains};
use crate::remote_watch;
use crate::replica::Notice;
use crate::routes::Routes;
use crate::store::{RaftStore, Route};
use crate::tls::Tls;
use crate::watch::event;
use crate::{RaftConfig, RaftError};

/// Time between attempts to change the group.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Maximum time for one step of a change of the group.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);

/// A client outside the group. It uses any member that responds.
#[derive(Clone)]
pub struct RaftClient {
    outside: Arc<Outside>,
}

struct Outside {
    routes: Routes,
    members: Vec<String>,
    /// The members that the agent of this host has last seen.
    saved: BTreeSet<String>,
    /// The host that `store recover` may give an empty store.
    heir: Option<String>,
    /// `raft.create`, which is set in a hand-written section.
    may_create: bool,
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
        let contacts = Contacts::read(config);
        let known = own.iter().cloned().chain(contacts.addresses());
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
        identity.set_origin(contacts.group.as_deref());
        let peers = Peers::new(identity, stop.clone(), faults.clone());
        let _stop = stop.drop_guard();
        Ok(RaftClient {
            outside: Arc::new(Outside {
                routes: Routes::new(Arc::new(peers)),
                members,
                saved: contacts.members,
                heir: own,
                may_create: config.create,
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
        self.insist(&self.outside.members, &request, deadline)
            .await?
            .map_err(incomplete)
    }

    /// Repeats a request to any of the hosts until it is carried out. The outer error is a refusal, and the inner one is the
    /// last failure before the deadline.
    async fn insist(
        &self,
        hosts: &[String],
        request: &Request,
        deadline: Instant,
    ) -> Result<Result<(), String>, String> {
        loop {
            let attempt = deadline.min(Instant::now() + CHANGE_TIMEOUT);
            let reason = match self.outside.routes.send_once(hosts, request, attempt).await {
                Ok(Reply::Answer(Answer::Noted)) => return Ok(Ok(())),
                Ok(Reply::Answer(Answer::Refused { reason })) | Err(AskError::Denied(reason)) => {
                    return Err(reason);
                }
                Ok(_) => "the reply does not fit the request".into(),
                Err(error) => error.to_string(),
            };
            if Instant::now() + RETRY_DELAY >= deadline {
                return Ok(Err(reason));
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Asks each member for its state and release.
    pub async fn overview(&self, deadline: Instant) -> Overview {
        self.outside.overview(&self.outside.probe(deadline).await)
    }

    /// Finds out what is left after the loss of a majority. If a majority responds by the deadline, a trial of the store follows.
    ///
    /// # Errors
    /// Why there is nothing to recover, or nothing to recover from.
    pub async fn remains(&self, deadline: Instant) -> Result<Remains, String> {
        let mut answers = self.outside.probe(deadline).await;
        // The recovery would give up hosts that may run the store with the wanted data.
        if let Some(reason) = self.outside.overview(&answers).second_store() {
            return Err(reason);
        }
        let origin = self.outside.routes.peers.identity.origin();
        drop_other_stores(origin.as_deref(), &mut answers);
        let mut remains = recovery::remains(self.outside.heir.as_deref(), &answers)?;
        let (store, limit) = (self.store(), Instant::now() + recovery::TRIAL_TIMEOUT);
        if remains.has_majority {
            let trial = store.read(recovery::TRIAL_PREFIX, limit).await;
            remains.obstacle = Some(trial.err().ok_or(recovery::WORKS)?.to_string());
        }
        Ok(remains)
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
        let survivor = std::slice::from_ref(&remains.survivor);
        self.insist(survivor, &request, deadline).await?
    }

    /// Returns whether the host at this address responds, and so could be given a vote.
    pub(crate) async fn can_vote(&self, address: &str, deadline: Instant) -> bool {
        let asked = self
            .outside
            .routes
            .peers
            .ask(address, Lane::Calls, &Request::Probe, deadline);
        matches!(
            timeout_at(deadline, asked).await,
            Ok(Ok(Reply::Standing(it))) if it.disk_failure.is_none()
        )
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
    /// Requests the persistent state of each member. Also returns the newest membership that any of them knows.
    async fn standings(&self, deadline: Instant) -> (Vec<Standing>, Option<Membership>) {
        self.of_members(&self.probe(deadline).await)
    }

    fn overview(&self, answers: &[Standing]) -> Overview {
        Overview::of(self.of_members(answers).0).with_unrelated(answers)
    }

    fn of_members(&self, answers: &[Standing]) -> (Vec<Standing>, Option<Membership>) {
        let (mut standings, membership) = of_newest_group(answers);
        if membership.is_none() && !self.may_create && !self.saved.is_empty() {
            // Only hosts without a vote respond.
            standings.retain(|it| self.saved.contains(&it.0));
        }
        (standings, membership)
    }

    /// Returns the response of each host, also of those that are not members.
    async fn probe(&self, deadline: Instant) -> Vec<Standing> {
        let ask = |member: String| async move {
            let asked = self
                .routes
                .peers
                .ask(&member, Lane::Calls, &Request::Probe, deadline);
            match asked.await {
                Ok(Reply::Standing(standing)) => (member, Some(*standing)),
                _ => (member, None),
            }
        };
        let mut answers: BTreeMap<String, Option<PersistentState>> =
            self.members.iter().map(|it| (it.clone(), None)).collect();
        let mut pending: FuturesUnordered<_> = self.members.iter().cloned().map(ask).collect();
        let mut limit = deadline;
        // The address of a former member must neither use up the time of a new one, nor delay the result.
        while let Ok(Some((host, standing))) = timeout_at(limit, pending.next()).await {
            answers.insert(host, standing);
            let (standings, Some(newest)) = of_newest_group(&Vec::from_iter(answers.clone()))
            else {
                continue;
            };
            let missing = standings.iter().filter(|it| it.1.is_none()).collect_vec();
            // With hand-written sections, the other hosts may have replaced the store of a sole voter.
            if missing.is_empty() && (standings.len() > 1 || !self.may_create) {
                break;
            }
            let misses_them =
                |other: &PersistentState| missing.iter().all(|it| other.silent.contains(&it.0));
            limit = match answers.values().flatten().all(misses_them) {
                true => deadline.min(Instant::now() + SILENT_HOST_TIMEOUT),
                false => deadline,
            };
            for member in everyone(&newest) {
                if let Entry::Vacant(unasked) = answers.entry(member.clone()) {
                    unasked.insert(None);
                    pending.push(ask(member));
                }
            }
        }
        answers.into_iter().collect()
    }
}

#[async_trait]
impl Route for RaftClient {
    async fn members(&self, deadline: Instant) -> Vec<StoreMember> {
        let answers = self.outside.probe(deadline).await;
        // If no host responds, the fault may be this host's.
        if answers.iter().all(|it| it.1.is_none()) {
            return Vec::new();
        }
        self.outside.overview(&answers).majority.members
    }

    async fn attempt(&self, body: Body, deadline: Instant) -> Result<Reply, AskError> {
        let call = Call {
            body,
            forwarded: false,
            group: None,
        };
        let Outside {
            routes, members, ..
        } = &*self.outside;
        routes.call(members, call, deadline).await
    }

    fn watch(&self, prefix: &str) -> mpsc::Receiver<WatchEvent> {
        let (outside, prefix) = (self.outside.clone(), prefix.to_owned());
        watch::spawn(|events| async move {
            let report = |notice| {
                events.report(match notice {
                    Notice::Changed(change) => event(&change),
                    Notice::Replaced => WatchEvent::Resync,
                })
            };
            loop {
                remote_watch::follow(&outside.routes, &outside.members, &prefix, report).await;
            }
        })
    }
}
