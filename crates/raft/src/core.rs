//! A member's shared state and request handling.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use openraft::ReadPolicy;
use openraft::errors::{ClientWriteError, Fatal, ForwardReason, RaftError};
use openraft::raft::AppendError;
use openraft::rt::WatchReceiver;
use parking_lot::{Mutex, MutexGuard, RwLock};
use primacy_dcs::{WatchEvent, boottime};
use tokio::sync::{Notify, broadcast, mpsc};
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::clock::LeaderEpoch;
use crate::command::{Action, Answer, Command};
use crate::config::node_id;
use crate::contacts::{CALLER_MAX_AGE, Contacts};
use crate::disk::{Disk, DiskError, PersistentState};
use crate::elections::Elections;
use crate::faults::Faults;
use crate::handshake::Identity;
use crate::level;
use crate::lineage::{is_other_store, origin};
use crate::members::{self, MemberChange, Membership, everyone};
use crate::message::{AppendResponse, Body, Call, Reply, Request};
use crate::peers::{AskError, Lane, Peers};
use crate::probes::Probes;
use crate::proposals::Proposals;
use crate::recovery;
use crate::replica::{Notice, Replica};
use crate::reports::ProblemLog;
use crate::routes::{RETRY_DELAY, Routes};
use crate::sole_voter;
use crate::types::{Group, LogId, Metrics, Raft, Snapshot};
use crate::watch::event;

/// Events that one watcher may leave unread before its backlog grows in the replica.
const WATCH_QUEUE: usize = 64;

/// State shared by the tasks of a member.
pub(crate) struct Core {
    pub(crate) addr: String,
    pub(crate) site: Mutex<Option<String>>,
    /// The configured members, including this one. They form the initial group, and later serve as contacts.
    pub(crate) configured: Vec<String>,
    /// Member addresses learned from other members.
    pub(crate) learned: Mutex<Contacts>,
    /// `raft.create`.
    pub(crate) may_create: bool,
    /// See [`crate::RaftConfig::had_store`].
    pub(crate) had_store: bool,
    /// See [`crate::given_up`]. It is also in the file, unless the disk fails.
    pub(crate) given_up: Mutex<BTreeSet<String>>,
    pub(crate) probes: Arc<Probes>,
    /// The members of the group, if it runs without this host. This host then forwards its requests to them.
    pub(crate) outside: Mutex<Option<Vec<String>>>,
    pub(crate) identity: Arc<Identity>,
    pub(crate) incarnation: RwLock<Arc<Incarnation>>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) proposals: Proposals,
    pub(crate) routes: Routes,
    /// Set while this member leads and may serve requests.
    pub(crate) epoch: Mutex<Option<LeaderEpoch>>,
    /// The member's file was lost or old, and the member has not caught up.
    pub(crate) recovering: AtomicBool,
    /// The member stopped participating, usually because of its disk, and has not rejoined.
    pub(crate) has_failed: AtomicBool,
    /// The disk error that has ended an earlier incarnation, until the member stores entries again.
    pub(crate) disk_failure: Mutex<Option<String>>,
    /// Why the member does not participate.
    pub(crate) obstacle: Mutex<Option<String>>,
    /// The new group that this member must create alone; see [`crate::recovery`].
    pub(crate) successor: Mutex<Option<recovery::Successor>>,
    /// Notified when `successor` is set.
    pub(crate) succession: Notify,
    /// The other members that have not reported the level of this release yet.
    pub(crate) behind: Mutex<Vec<String>>,
    pub(crate) stop: CancellationToken,
    pub(crate) tasks: TaskTracker,
    pub(crate) faults: Arc<Faults>,
    pub(crate) problems: ProblemLog,
}

/// A member's state from opening its file to closing it. openraft stops permanently after a disk error. The member then starts a new
/// incarnation from the file, as if its process had restarted.
pub(crate) struct Incarnation {
    pub(crate) disk: Arc<Disk>,
    pub(crate) replica: Replica,
    /// Set once the member has joined.
    pub(crate) raft: OnceLock<Raft>,
    pub(crate) elections: Arc<Elections>,
    /// The members according to the file when it was opened.
    pub(crate) membership: Option<Membership>,
}

impl Incarnation {
    pub(crate) fn new(disk: Arc<Disk>, replica: Replica) -> Result<Arc<Incarnation>, DiskError> {
        Ok(Arc::new(Incarnation {
            membership: disk.membership()?,
            disk,
            replica,
            raft: OnceLock::new(),
            elections: Arc::default(),
        }))
    }
}

impl Core {
    /// Returns the current incarnation. It has its own replica and file handle, so that earlier incarnations cannot affect it.
    pub(crate) fn incarnation(&self) -> Arc<Incarnation> {
        self.incarnation.read().clone()
    }

    pub(crate) fn begin(&self, incarnation: Arc<Incarnation>) {
        *self.incarnation.write() = incarnation;
    }

    /// Answers a partner (`from` is its address) or a client.
    pub(crate) async fn answer(
        &self,
        from: Option<&str>,
        request: Request,
        deadline: Instant,
    ) -> Reply {
        let incarnation = self.incarnation();
        match request {
            Request::Call(_) | Request::ChangeMembers { .. }
                if from.is_some() && self.outside.lock().is_some() =>
            {
                unavailable(format!("{} is not a member of the store", self.addr))
            }
            Request::Probe => match self.standing() {
                Ok(standing) => {
                    self.note_caller(from);
                    Reply::Standing(Box::new(standing))
                }
                Err(error) => unavailable(error),
            },
            Request::Call(call) => self.call(call, deadline).await,
            Request::ChangeMembers { change, forwarded } => {
                self.change_members(change, forwarded, deadline).await
            }
            Request::Recover { group, lost } if from.is_none() => {
                recovery::recover(self, &group, &lost).await
            }
            Request::Watch { .. } => unavailable("a watch needs a connection of its own"),
            _ if from.is_none() => unavailable("only members take part in the consensus"),
            request => match incarnation.raft.get() {
                Some(raft) => self.take_part(raft, request).await,
                None => unavailable(self.obstacle().unwrap_or_else(|| "still joining".into())),
            },
        }
    }

    async fn take_part(&self, raft: &Raft, request: Request) -> Reply {
        if !self.recovering.load(Ordering::Relaxed)
            && let Some((membership, vote)) = self.membership().zip(request.vote())
            && sole_voter::is_other_history(&self.addr, &membership, vote)
        {
            return unavailable("this member has the only vote, according to its file");
        }
        match request {
            Request::Append { group, rpc } => match self.follow(group).await {
                Some(reason) => unavailable(reason),
                None => match raft.append_entries(rpc).await {
                    // The result names the last entry of the request.
                    Ok(Ok(_)) => Reply::Appended(AppendResponse::Success),
                    Ok(Err(AppendError::Conflict { .. })) => {
                        Reply::Appended(AppendResponse::Conflict)
                    }
                    Ok(Err(AppendError::HigherVote(vote))) => {
                        Reply::Appended(AppendResponse::HigherVote(vote))
                    }
                    Err(error) => unavailable(error),
                },
            },
            Request::Vote { group, rpc } => match self.foreign(group.as_deref()) {
                Some(reason) => unavailable(reason),
                None if !self.may_vote_for(rpc.last_log_id) => unavailable(
                    "this member's file was lost or old: before it has caught up, it only votes for a candidate that has \
                     everything that this member may have acknowledged",
                ),
                None => raft.vote(rpc).await.map_or_else(unavailable, Reply::Voted),
            },
            Request::Snapshot {
                group,
                vote,
                meta,
                state,
            } => match self.follow(group.or_else(|| state.group.clone())).await {
                Some(reason) => unavailable(reason),
                None => raft
                    .install_full_snapshot(
                        vote,
                        Snapshot {
                            meta,
                            snapshot: *state,
                        },
                    )
                    .await
                    .map_or_else(unavailable, Reply::Installed),
            },
            Request::Probe
            | Request::Call(_)
            | Request::ChangeMembers { .. }
            | Request::Recover { .. }
            | Request::Watch { .. } => unavailable("not about the consensus"),
        }
    }

    /// Whether this member may vote for a candidate with this last log entry, as far as its own file is concerned.
    fn may_vote_for(&self, candidate: Option<LogId>) -> bool {
        !self.recovering.load(Ordering::Relaxed)
            || self
                .incarnation()
                .disk
                .standing()
                .is_ok_and(|standing| candidate >= standing.recovering)
    }

    /// Takes the name of a leader's group, or returns why this member refuses that leader. The name cannot come from the log, because
    /// that begins with the name of the former group after a recovery.
    async fn follow(&self, group: Option<String>) -> Option<String> {
        if let Some(reason) = self.foreign(group.as_deref()) {
            return Some(reason);
        }
        let saved = self.incarnation().replica.name_group(group?).await;
        saved.err().map(|error| error.to_string())
    }

    /// Members whose files come from different groups must not mix their logs.
    fn foreign(&self, theirs: Option<&str>) -> Option<String> {
        if self.is_given_up(theirs) {
            return Some("an operator has given up this store, and replaced it".into());
        }
        let ours = self.incarnation().replica.group()?;
        let theirs = theirs.filter(|theirs| *theirs != ours)?;
        let reason = format!(
            "{} belongs to group {ours}, not to group {theirs}: one of the two is an older group of this store. \
             Stop the members of the older group, and delete their store files",
            self.addr
        );
        self.problems.report(theirs, format!("raft: {reason}"));
        Some(reason)
    }

    /// Returns the group that this host belongs to, or has last used without a vote, unless an operator has given it up.
    pub(crate) fn known_group(&self) -> Option<String> {
        let own = self.incarnation().replica.group();
        let group = own.or_else(|| self.learned.lock().group.clone());
        group.filter(|it| !self.is_given_up(Some(it)))
    }

    /// Returns why this host refuses a request that is meant for the store of this origin, if so. See [`crate::lineage`].
    pub(crate) fn wrong_store(&self, expected: Option<&str>) -> Option<String> {
        let is_successor = || {
            let replica = &self.incarnation().replica;
            replica.read(|state| state.replaced.iter().any(|it| Some(origin(it)) == expected))
        };
        (is_other_store(expected, self.known_group().as_deref()) && !is_successor()).then(|| {
            format!(
                "{} belongs to a different store. If it serves another cluster now, remove it from raft.partner_addrs",
                self.addr
            )
        })
    }

    /// Returns this member's vote, log position, and membership.
    pub(crate) fn standing(&self) -> Result<PersistentState, DiskError> {
        let incarnation = self.incarnation();
        let saved = incarnation.disk.standing()?;
        let Contacts { lost, group, .. } = self.learned.lock().clone();
        let given_up = self.given_up.lock().clone();
        let had_store = self.had_store || group.is_some() || !given_up.is_empty();
        Ok(PersistentState {
            lost,
            had_store: had_store && saved.is_fresh(),
            membership: self.membership(),
            applied: incarnation.replica.applied(),
            replaced: incarnation.replica.read(|state| state.replaced.clone()),
            level: self.identity.level,
            group_level: incarnation.replica.read(|state| state.level),
            given_up,
            disk_failure: (incarnation.disk.failure()).or_else(|| self.disk_failure.lock().clone()),
            silent: self.probes.silent_for(Duration::ZERO),
            site: self.site.lock().clone(),
            release: Some(env!("CARGO_PKG_VERSION").into()),
            ..saved
        })
    }

    /// The addresses at which the other members may be found.
    pub(crate) fn contacts(&self) -> Vec<String> {
        let mut all = self.learned.lock().addresses();
        all.extend(self.configured.iter().cloned());
        all.extend(self.membership().iter().flat_map(everyone));
        all.remove(&self.addr);
        all.into_iter().collect()
    }

    /// Records the addresses in the newest of these memberships, and the name of the group. Another store has no part in that.
    pub(crate) fn learn_contacts<'a>(&self, known: impl Iterator<Item = &'a PersistentState>) {
        let group = self.known_group();
        let known = known.filter(|it| !is_other_store(group.as_deref(), it.group.as_deref()));
        let known = known.filter_map(|it| Some((it, it.membership.as_ref()?)));
        let own = (self.incarnation().replica.group()).filter(|_| group.is_some());
        let mut learned = self.learned.lock();
        if let Some((state, newest)) = known.max_by_key(|(_, membership)| *membership.log_id()) {
            learned.members = everyone(newest).into_iter().collect();
            learned.group = state.group.clone().or(learned.group.take());
            learned.callers = &learned.callers - &self.probes.silent_for(CALLER_MAX_AGE);
        }
        learned.group = own.or(learned.group.take());
    }

    pub(crate) fn note_caller(&self, caller: Option<&str>) {
        if !self.may_create {
            self.learned
                .lock()
                .callers
                .extend(caller.map(str::to_owned));
        }
    }

    /// Announces the group's origin in future requests, and its actual members in future handshakes, once the group is established.
    pub(crate) fn announce_group(&self) {
        self.identity.set_origin(self.known_group().as_deref());
        if let (Some(_), Some(membership)) = (self.incarnation().replica.group(), self.membership())
        {
            self.identity.set_group(everyone(&membership));
        }
    }

    pub(crate) fn is_outside(&self) -> bool {
        self.outside.lock().is_some()
    }

    pub(crate) fn set_outside(&self, group: Option<Vec<String>>) {
        *self.outside.lock() = group;
    }

    async fn change_members(
        &self,
        change: MemberChange,
        forwarded: bool,
        deadline: Instant,
    ) -> Reply {
        let incarnation = self.incarnation();
        let leads = self.lock_epoch().is_some();
        if let Some(raft) = incarnation.raft.get().filter(|_| leads) {
            return members::change(self, raft, &change).await;
        }
        let voters = self.outside.lock().clone();
        let request = Request::ChangeMembers {
            change,
            forwarded: voters.is_none(),
        };
        let result = match (voters, self.leader().filter(|it| *it != self.addr)) {
            (Some(voters), _) if !forwarded => {
                self.routes.send_once(&voters, &request, deadline).await
            }
            (None, Some(leader)) if !forwarded => {
                self.peers
                    .ask(&leader, Lane::Calls, &request, deadline)
                    .await
            }
            _ => return self.no_leader(),
        };
        relayed(&request, result)
    }

    /// Avoids the words "no leader", which operators would read as a statement about the primary.
    fn no_leader(&self) -> Reply {
        unavailable(format!(
            "{} finds no majority of the embedded store",
            self.addr
        ))
    }

    /// Carries out a request to the store, here or at the leader.
    pub(crate) async fn call(&self, call: Call, deadline: Instant) -> Reply {
        // Clients and members of release 0.1.0 do not check the size.
        if let Body::Change { op, .. } = &call.body
            && let Some(reason) = op.oversized()
        {
            return refused(reason);
        }
        let outside = self.outside.lock().clone();
        if let Some(others) = outside.filter(|_| !call.forwarded) {
            // The caller must get the reason before it gives up, or it blames this host.
            let result = self
                .routes
                .call(&others, call.clone(), deadline - RETRY_DELAY / 2)
                .await;
            return relayed(&Request::Call(call), result);
        }
        if let Some(reason) = self.obstacle() {
            return Reply::Unavailable { reason };
        }
        if let Some(reason) = self.foreign(call.group.as_deref()) {
            return Reply::Unavailable { reason };
        }
        let incarnation = self.incarnation();
        let Some(raft) = incarnation.raft.get() else {
            return unavailable("this member has not joined yet");
        };
        let epoch = *self.lock_epoch();
        if let Some(epoch) = epoch {
            return match call.body {
                Body::Read { prefix } => self.read(&incarnation, raft, &prefix, deadline).await,
                Body::Change { op, .. }
                    if op.level() > incarnation.replica.read(|state| state.level) =>
                {
                    refused(level::missing(self))
                }
                Body::Change { id, op } => {
                    let shared = self.proposals.answer_to(&id);
                    let commit = || propose(raft, epoch, Action::Serve { id, op }, deadline);
                    match shared.get_or_try_init(commit).await.cloned() {
                        Ok(Answer::Superseded) => unavailable("the leader has just changed"),
                        Ok(answer) => Reply::Answer(answer),
                        Err(reply) => reply,
                    }
                }
            };
        }
        let Some(leader) = self.leader().filter(|leader| *leader != self.addr) else {
            return self.no_leader();
        };
        if call.forwarded {
            return unavailable(format!("{} does not lead, {leader} does", self.addr));
        }
        let request = Request::Call(Call {
            forwarded: true,
            group: incarnation.replica.group(),
            ..call
        });
        // A leader that hangs or is cut off never responds. The caller repeats the request as soon as there is another one.
        let asked = node_id(&leader);
        let mut metrics = raft.server_metrics();
        let replaced = async {
            let other = metrics.wait_until(|it| it.current_leader.is_some_and(|id| id != asked));
            other.await.is_ok()
        };
        tokio::select! {
            result = self.peers.ask(&leader, Lane::Calls, &request, deadline) => relayed(&request, result),
            true = replaced => Reply::Lost {
                reason: format!("{leader} was replaced as the leader before it responded"),
            },
        }
    }

    async fn read(
        &self,
        incarnation: &Incarnation,
        raft: &Raft,
        prefix: &str,
        deadline: Instant,
    ) -> Reply {
        match timeout_at(deadline, raft.ensure_linearizable(ReadPolicy::ReadIndex)).await {
            Ok(Ok(_)) => Reply::Items(incarnation.replica.read(|state| {
                let below = state.keys.range(prefix.to_owned()..);
                let below = below.take_while(|(key, _)| key.starts_with(prefix));
                below
                    .map(|(key, item)| (key.clone(), item.clone()))
                    .collect()
            })),
            // The library's error contains the whole membership as a debug value.
            Ok(Err(_)) | Err(_) => self.no_leader(),
        }
    }

    /// Reports changes below the prefix from now on.
    pub(crate) fn watch(&self, prefix: &str) -> mpsc::Receiver<WatchEvent> {
        let (events, receiver) = mpsc::channel(WATCH_QUEUE);
        let mut notices = self.incarnation().replica.subscribe();
        let prefix = prefix.to_owned();
        let stop = self.stop.clone();
        self.tasks.spawn(async move {
            loop {
                let notice = tokio::select! {
                    () = stop.cancelled() => return,
                    () = events.closed() => return,
                    notice = notices.recv() => notice,
                };
                let event = match notice {
                    Ok(Notice::Changed(change)) if !change.key().starts_with(&prefix) => continue,
                    Ok(Notice::Changed(change)) => event(&change),
                    Ok(Notice::Replaced) | Err(broadcast::error::RecvError::Lagged(_)) => {
                        WatchEvent::Resync
                    }
                    Err(broadcast::error::RecvError::Closed) => return,
                };
                tokio::select! {
                    () = stop.cancelled() => return,
                    sent = events.send(event) => if sent.is_err() { return },
                }
            }
        });
        receiver
    }

    pub(crate) fn leader(&self) -> Option<String> {
        let metrics = self.metrics()?;
        let leader = metrics.current_leader?;
        metrics
            .membership_config
            .membership()
            .get_node(&leader)
            .map(|node| node.addr.clone())
    }

    pub(crate) fn metrics(&self) -> Option<Metrics> {
        Some(
            self.incarnation()
                .raft
                .get()?
                .metrics()
                .borrow_watched()
                .clone(),
        )
    }

    /// Returns why this member does not participate, or `None` if it does.
    pub(crate) fn obstacle(&self) -> Option<String> {
        if let Some(metrics) = self.metrics()
            && let Err(fatal) = metrics.running_state
        {
            let cause = self.cause_of(&fatal);
            return Some(format!("the raft core of {} stopped: {cause}", self.addr));
        }
        self.obstacle.lock().clone()
    }

    /// Returns why openraft has stopped. Its own text for a failed write contains the names of types.
    pub(crate) fn cause_of(&self, fatal: &Fatal<Group>) -> String {
        let of_disk = match fatal {
            Fatal::StorageError(_) => self.incarnation().disk.failure(),
            _ => None,
        };
        of_disk.unwrap_or_else(|| fatal.to_string())
    }

    pub(crate) fn set_obstacle(&self, obstacle: Option<String>) {
        *self.obstacle.lock() = obstacle;
    }

    pub(crate) fn lock_successor(&self) -> MutexGuard<'_, Option<recovery::Successor>> {
        self.successor.lock()
    }

    pub(crate) fn lock_epoch(&self) -> MutexGuard<'_, Option<LeaderEpoch>> {
        self.epoch.lock()
    }
}

/// Puts a command in the log and waits until it is applied.
pub(crate) async fn propose(
    raft: &Raft,
    epoch: LeaderEpoch,
    action: Action,
    deadline: Instant,
) -> Result<Answer, Reply> {
    propose_at_level(raft, epoch, action, 0, deadline).await
}

/// Like [`propose`], and also records that every member supports `level`.
pub(crate) async fn propose_at_level(
    raft: &Raft,
    epoch: LeaderEpoch,
    action: Action,
    level: u32,
    deadline: Instant,
) -> Result<Answer, Reply> {
    let command = Command {
        reign: epoch.index,
        at: epoch.at(boottime()),
        action,
        level,
    };
    match timeout_at(deadline, raft.client_write(command)).await {
        Ok(Ok(done)) => Ok(done.data),
        // The entry never reached the log.
        Ok(Err(RaftError::APIError(ClientWriteError::ForwardToLeader(refusal)))) => {
            Err(unavailable(match refusal.reason {
                ForwardReason::LeaseExpired => "the leader of the embedded store finds no majority",
                _ => "the leader has just changed",
            }))
        }
        Ok(Err(RaftError::APIError(ClientWriteError::LogEntryDiscarded(_)))) => Err(Reply::Lost {
            reason: "the leader was replaced before a majority confirmed the write".into(),
        }),
        Ok(Err(error)) => Err(Reply::Lost {
            reason: error.to_string(),
        }),
        Err(_) => Err(Reply::Lost {
            reason: "no majority confirmed the write in time".into(),
        }),
    }
}

/// Returns the reply to a request that was forwarded with this result.
fn relayed(request: &Request, result: Result<Reply, AskError>) -> Reply {
    match result {
        Ok(reply) => reply,
        Err(AskError::Lost(reason)) => Reply::Lost { reason },
        Err(AskError::Denied(reason)) if request.level() > 0 => refused(reason),
        Err(error) => unavailable(error),
    }
}

pub(crate) fn refused(reason: String) -> Reply {
    Reply::Answer(Answer::Refused { reason })
}

pub(crate) fn unavailable(reason: impl ToString) -> Reply {
    Reply::Unavailable {
        reason: reason.to_string(),
    }
}
