//! Type definitions for openraft.

use openraft::BasicNode;
use openraft::alias::{
    CommittedLeaderIdOf, DefaultEntryOf, LogIdOf, SnapshotMetaOf, SnapshotOf, VoteOf,
};

use crate::command::{Answer, Command};
use crate::machine::State;
use crate::replica::Replica;

openraft::declare_raft_types!(
    pub(crate) Group:
        D = Command,
        R = Answer,
        NodeId = u64,
        Node = BasicNode,
);

pub(crate) type Raft = openraft::Raft<Group, Replica>;
pub(crate) type Entry = DefaultEntryOf<Group>;
pub(crate) type LeaderId = CommittedLeaderIdOf<Group>;
pub(crate) type LogId = LogIdOf<Group>;
pub(crate) type Vote = VoteOf<Group>;
pub(crate) type SnapshotMeta = SnapshotMetaOf<Group>;
pub(crate) type Snapshot = SnapshotOf<Group, State>;
pub(crate) type AppendRequest = openraft::raft::AppendEntriesRequest<Group>;
pub(crate) type AppendResult = openraft::raft::AppendResult<Group>;
pub(crate) type VoteRequest = openraft::raft::VoteRequest<Group>;
pub(crate) type VoteResponse = openraft::raft::VoteResponse<Group>;
pub(crate) type SnapshotResponse = openraft::raft::SnapshotResponse<Group>;
pub(crate) type Metrics = openraft::RaftMetrics<Group>;
