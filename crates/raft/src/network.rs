//! The network implementation for openraft.
//!
//! An append is abandoned after one heartbeat interval, and openraft repeats it. Large entries, a slow disk, or a busy host can make each
//! attempt take longer, although the member stores the entries. So the next attempt first asks whether the member has them, or can take them.

use std::sync::Arc;
use std::time::Duration;

use openraft::BasicNode;
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::v2::RaftNetworkV2;
use openraft::network::{Backoff, RPCOption, RaftNetworkFactory};
use openraft::raft::AppendError;
use tokio::time::Instant;

use crate::elections::{Elections, VOTE_TIMEOUT};
use crate::machine::State;
use crate::message::{AppendResponse, Reply, Request};
use crate::peers::{AskError, Lane, Peers};
use crate::replica::Replica;
use crate::types::{
    AppendRequest, AppendResult, Group, LogId, Snapshot, SnapshotResponse, Vote, VoteRequest,
    VoteResponse,
};

/// Time between attempts to reach a member. A returning member must receive a heartbeat before its election timeout.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Creates a client for each of the other members.
pub(crate) struct Network {
    pub(crate) peers: Arc<Peers>,
    pub(crate) replica: Replica,
    pub(crate) elections: Arc<Elections>,
}

/// Sends Raft requests to one member.
pub(crate) struct PeerClient {
    addr: String,
    peers: Arc<Peers>,
    replica: Replica,
    elections: Arc<Elections>,
    /// The last entry of an append whose response has not arrived.
    unconfirmed: Option<LogId>,
}

enum PeerError {
    Unreachable(Unreachable<Group>),
    Network(NetworkError<Group>),
}

impl RaftNetworkFactory<Group> for Network {
    type Network = PeerClient;

    async fn new_client(&mut self, _target: u64, node: &BasicNode) -> PeerClient {
        PeerClient {
            addr: node.addr.clone(),
            peers: self.peers.clone(),
            replica: self.replica.clone(),
            elections: self.elections.clone(),
            unconfirmed: None,
        }
    }
}

impl PeerClient {
    async fn append(
        &self,
        rpc: AppendRequest,
        option: &RPCOption,
    ) -> Result<AppendResult, PeerError> {
        if self.elections.gives_way() {
            let reason = Unreachable::from_string("this leader has lost its majority");
            return Err(PeerError::Unreachable(reason));
        }
        let (previous, last) = (rpc.prev_log_id, rpc.last_log_id());
        let request = Request::Append {
            group: self.replica.group(),
            rpc,
        };
        let Reply::Appended(response) = self.ask(Lane::Raft, &request, option).await? else {
            return Err(unexpected());
        };
        Ok(match response {
            AppendResponse::Success => Ok(last),
            AppendResponse::PartialSuccess(stored) => Ok(stored),
            AppendResponse::Conflict => Err(AppendError::Conflict {
                log_id: previous.ok_or_else(unexpected)?,
                hint: None,
            }),
            AppendResponse::HigherVote(vote) => Err(AppendError::HigherVote(vote)),
        })
    }

    async fn ask(
        &self,
        lane: Lane,
        request: &Request,
        option: &RPCOption,
    ) -> Result<Reply, PeerError> {
        let deadline = Instant::now() + option.hard_ttl();
        let far = |reason: String| PeerError::Unreachable(Unreachable::from_string(reason));
        match self.peers.ask(&self.addr, lane, request, deadline).await {
            Ok(Reply::Unavailable { reason }) => Err(far(reason)),
            Ok(reply) => Ok(reply),
            Err(AskError::Lost(reason)) => {
                Err(PeerError::Network(NetworkError::from_string(reason)))
            }
            Err(error) => Err(far(error.to_string())),
        }
    }
}

fn unexpected() -> PeerError {
    PeerError::Unreachable(Unreachable::from_string(
        "the reply does not fit the request",
    ))
}

impl From<PeerError> for RPCError<Group> {
    fn from(error: PeerError) -> Self {
        match error {
            PeerError::Unreachable(error) => RPCError::Unreachable(error),
            PeerError::Network(error) => RPCError::Network(error),
        }
    }
}

impl From<PeerError> for StreamingError<Group> {
    fn from(error: PeerError) -> Self {
        match error {
            PeerError::Unreachable(error) => StreamingError::Unreachable(error),
            PeerError::Network(error) => StreamingError::Network(error),
        }
    }
}

impl RaftNetworkV2<Group> for PeerClient {
    type SnapshotData = State;

    async fn append_entries(
        &mut self,
        rpc: AppendRequest,
        option: RPCOption,
    ) -> Result<AppendResult, RPCError<Group>> {
        let Some(last) = rpc.entries.last().map(|entry| entry.log_id) else {
            return Ok(self.append(rpc, &option).await?);
        };
        if let Some(sent) = self.unconfirmed
            && rpc.entries.iter().any(|entry| entry.log_id == sent)
        {
            // An empty append succeeds only if the member has `prev_log_id` and all entries before it.
            let question = |prev_log_id| AppendRequest {
                vote: rpc.vote,
                prev_log_id,
                entries: Vec::new(),
                leader_commit: rpc.leader_commit,
            };
            match self.append(question(Some(sent)), &option).await? {
                Err(AppendError::Conflict { .. }) => {}
                result => return Ok(result),
            }
            // The lost response may have been a conflict, which the same entries would meet again, and again too late.
            if let Err(refusal) = self.append(question(rpc.prev_log_id), &option).await? {
                return Ok(Err(refusal));
            }
        }
        self.unconfirmed = Some(last);
        let response = self.append(rpc, &option).await?;
        self.unconfirmed = None;
        Ok(response)
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest,
        _option: RPCOption,
    ) -> Result<VoteResponse, RPCError<Group>> {
        let (own_log, began) = (rpc.last_log_id, Instant::now());
        let option = RPCOption::new(VOTE_TIMEOUT);
        let request = Request::Vote {
            group: self.replica.group(),
            rpc,
        };
        match self.ask(Lane::Raft, &request, &option).await? {
            Reply::Voted(response) => {
                self.elections.answered(&response, own_log, began);
                Ok(response)
            }
            _ => Err(unexpected().into()),
        }
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse, StreamingError<Group>> {
        let request = Request::Snapshot {
            group: self.replica.group(),
            vote,
            meta: snapshot.meta,
            state: Box::new(snapshot.snapshot),
        };
        tokio::select! {
            closed = cancel => Err(StreamingError::Closed(closed)),
            reply = self.ask(Lane::Bulk, &request, &option) => match reply? {
                Reply::Installed(response) => Ok(response),
                _ => Err(unexpected().into()),
            },
        }
    }

    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(std::iter::repeat(RETRY_DELAY)))
    }
}
