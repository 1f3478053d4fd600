//! The network implementation for openraft.

use std::sync::Arc;
use std::time::Duration;

use openraft::error::{
    Fatal, NetworkError, RPCError, RaftError, ReplicationClosed, StreamingError, Unreachable,
};
use openraft::network::{Backoff, RPCOption, RaftNetwork, RaftNetworkFactory};
use openraft::{AnyError, BasicNode};
use tokio::time::Instant;

use crate::message::{Reply, Request};
use crate::peers::{AskError, Lane, Peers};
use crate::replica::Replica;
use crate::types::{
    AppendRequest, AppendResponse, Group, Snapshot, SnapshotResponse, Vote, VoteRequest,
    VoteResponse,
};

/// Time between attempts to reach a member. A returning member must receive a heartbeat before its election timeout.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Creates a client for each of the other members.
pub(crate) struct Network {
    pub(crate) peers: Arc<Peers>,
    pub(crate) replica: Replica,
}

/// Sends Raft requests to one member.
pub(crate) struct PeerClient {
    addr: String,
    peers: Arc<Peers>,
    replica: Replica,
}

enum PeerError {
    Unreachable(Unreachable),
    Network(NetworkError),
}

impl RaftNetworkFactory<Group> for Network {
    type Network = PeerClient;

    async fn new_client(&mut self, _target: u64, node: &BasicNode) -> PeerClient {
        PeerClient {
            addr: node.addr.clone(),
            peers: self.peers.clone(),
            replica: self.replica.clone(),
        }
    }
}

impl PeerClient {
    async fn ask(
        &self,
        lane: Lane,
        request: &Request,
        option: &RPCOption,
    ) -> Result<Reply, PeerError> {
        let deadline = Instant::now() + option.hard_ttl();
        let far =
            |reason: String| PeerError::Unreachable(Unreachable::new(&AnyError::error(reason)));
        match self.peers.ask(&self.addr, lane, request, deadline).await {
            Ok(Reply::Unavailable { reason }) => Err(far(reason)),
            Ok(reply) => Ok(reply),
            Err(AskError::Lost(reason)) => Err(PeerError::Network(NetworkError::new(
                &AnyError::error(reason),
            ))),
            Err(error) => Err(far(error.to_string())),
        }
    }
}

fn unexpected() -> PeerError {
    PeerError::Unreachable(Unreachable::new(&AnyError::error(
        "the reply does not fit the request",
    )))
}

impl<E: std::error::Error> From<PeerError> for RPCError<u64, BasicNode, RaftError<u64, E>> {
    fn from(error: PeerError) -> Self {
        match error {
            PeerError::Unreachable(error) => RPCError::Unreachable(error),
            PeerError::Network(error) => RPCError::Network(error),
        }
    }
}

impl From<PeerError> for StreamingError<Group, Fatal<u64>> {
    fn from(error: PeerError) -> Self {
        match error {
            PeerError::Unreachable(error) => StreamingError::Unreachable(error),
            PeerError::Network(error) => StreamingError::Network(error),
        }
    }
}

impl RaftNetwork<Group> for PeerClient {
    async fn append_entries(
        &mut self,
        rpc: AppendRequest,
        option: RPCOption,
    ) -> Result<AppendResponse, RPCError<u64, BasicNode, RaftError<u64>>> {
        let request = Request::Append {
            group: self.replica.group(),
            rpc,
        };
        match self.ask(Lane::Raft, &request, &option).await? {
            Reply::Appended(response) => Ok(response),
            _ => Err(unexpected().into()),
        }
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest,
        option: RPCOption,
    ) -> Result<VoteResponse, RPCError<u64, BasicNode, RaftError<u64>>> {
        let request = Request::Vote {
            group: self.replica.group(),
            rpc,
        };
        match self.ask(Lane::Raft, &request, &option).await? {
            Reply::Voted(response) => Ok(response),
            _ => Err(unexpected().into()),
        }
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse, StreamingError<Group, Fatal<u64>>> {
        let request = Request::Snapshot {
            vote,
            meta: snapshot.meta,
            state: snapshot.snapshot,
        };
        tokio::select! {
            closed = cancel => Err(StreamingError::Closed(closed)),
            reply = self.ask(Lane::Bulk, &request, &option) => match reply? {
                Reply::Installed(response) => Ok(response),
                _ => Err(unexpected().into()),
            },
        }
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::repeat(RETRY_DELAY))
    }
}
