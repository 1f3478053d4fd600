//! Messages that members and clients exchange after the handshake.

use serde::{Deserialize, Serialize};

use crate::command::{Answer, Op, RequestId};
use crate::disk::PersistentState;
use crate::machine::{Event, Item, State};
use crate::members::MemberChange;
use crate::types::{
    AppendRequest, LogId, SnapshotMeta, SnapshotResponse, Vote, VoteRequest, VoteResponse,
};

#[derive(Serialize, Deserialize)]
pub(crate) struct Question<R> {
    /// Unique among the requests in flight on the connection.
    pub(crate) id: u64,
    /// How long the sender waits for the response.
    pub(crate) budget_ms: u64,
    /// The origin of the store that the request is meant for, if the sender knows it. A connection can outlast a host's time in a store,
    /// so the handshake cannot state it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) origin: Option<String>,
    pub(crate) request: R,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Response {
    /// The id of the request.
    pub(crate) id: u64,
    pub(crate) reply: Reply,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Request {
    /// `group` is the name of the sender's group, if known.
    Append {
        group: Option<String>,
        rpc: AppendRequest,
    },
    Vote {
        group: Option<String>,
        rpc: VoteRequest,
    },
    Snapshot {
        /// Absent before release 0.5.0. The state may be older than the group's name.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        group: Option<String>,
        vote: Vote,
        meta: SnapshotMeta,
        state: Box<State>,
    },
    /// Requests the member's persistent state.
    Probe,
    Call(Call),
    /// Changes the group by one step. Level 1.
    ChangeMembers {
        change: MemberChange,
        /// As in [`Call`].
        forwarded: bool,
    },
    /// Creates a new group with the data of this member, without the members that are lost. Level 1.
    Recover {
        /// The name of the former group.
        group: String,
        lost: Vec<String>,
    },
    Watch {
        prefix: String,
    },
}

impl Request {
    /// Returns the sender's vote, if this is a message of the consensus.
    pub(crate) fn vote(&self) -> Option<&Vote> {
        match self {
            Request::Append { rpc, .. } => Some(&rpc.vote),
            Request::Vote { rpc, .. } => Some(&rpc.vote),
            Request::Snapshot { vote, .. } => Some(vote),
            _ => None,
        }
    }
}

/// A request to the store.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Call {
    pub(crate) body: Body,
    /// A member has already forwarded the request, so only the leader may serve it.
    pub(crate) forwarded: bool,
    /// The group of the forwarding member.
    pub(crate) group: Option<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Body {
    Read { prefix: String },
    Change { id: RequestId, op: Op },
}

/// The outcome of [`Request::Append`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum AppendResponse {
    Success,
    /// The member has stored the entries up to this one.
    PartialSuccess(Option<LogId>),
    /// The member is missing the entry that precedes the new ones.
    Conflict,
    HigherVote(Vote),
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Reply {
    Appended(AppendResponse),
    Voted(VoteResponse),
    Installed(SnapshotResponse),
    Standing(Box<PersistentState>),
    /// The result of a read.
    Items(Vec<(String, Item)>),
    Answer(Answer),
    /// Nothing was done: no leader, no quorum, not a member.
    Unavailable {
        reason: String,
    },
    /// The outcome is unknown.
    Lost {
        reason: String,
    },
    /// Watch: a key changed.
    Changed(Event),
    /// Watch: changes may have been missed.
    Resync,
    /// Watch: a keepalive.
    Alive,
}
