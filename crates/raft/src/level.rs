//! Feature levels. A rolling upgrade has members of two releases in one group, and an old one must never receive
//! what it cannot apply.
//!
//! 1. Each end of a connection states its level in the handshake. A request that needs a higher one is not sent.
//! 2. Once every member of the group has reported a level, the leader records it in the log ([`crate::command::Command::level`]).
//!    From then on the group uses what the level adds, also while a member does not respond.
//! 3. A file that contains such entries has a format that older releases refuse to open ([`crate::disk`]).

use std::time::Duration;

use openraft::EntryPayload;
use tokio::time::Instant;

use crate::command::{Action, Command, Op};
use crate::core::{Core, propose_at_level};
use crate::disk::PersistentState;
use crate::members::everyone;
use crate::message::{Body, Call, Request};
use crate::types::AppendRequest;

/// The level of this release. Release 0.1.0 has level 0. Level 1 adds transactions and changes of the group.
pub(crate) const LEVEL: u32 = 1;

/// Maximum time to wait until the level is in the log. The next exchange tries again.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(2);

/// For fields that members of level 0 do not know.
pub(crate) fn is_zero(level: &u32) -> bool {
    *level == 0
}

impl Op {
    /// The level that a member needs to apply this.
    pub(crate) fn level(&self) -> u32 {
        u32::from(matches!(
            self,
            Op::WriteAll { .. } | Op::ReplaceGroup { .. }
        ))
    }
}

impl Command {
    pub(crate) fn needed_level(&self) -> u32 {
        match &self.action {
            Action::Serve { op, .. } => op.level().max(self.level),
            Action::Lead { .. } | Action::Tick => self.level,
            Action::Replace { .. } => self.level.max(1),
        }
    }
}

impl Request {
    /// The level that a member needs to understand this.
    pub(crate) fn level(&self) -> u32 {
        match self {
            Request::Append { rpc, .. } => entries_level(rpc),
            Request::Snapshot { state, .. } => state.level,
            Request::Call(Call {
                body: Body::Change { op, .. },
                ..
            }) => op.level(),
            Request::ChangeMembers { .. } | Request::Recover { .. } => 1,
            _ => 0,
        }
    }
}

fn entries_level(rpc: &AppendRequest) -> u32 {
    let levels = rpc.entries.iter().map(|entry| match &entry.payload {
        EntryPayload::Normal(command) => command.needed_level(),
        EntryPayload::Blank | EntryPayload::Membership(_) => 0,
    });
    levels.max().unwrap_or_default()
}

/// Records the level of this release in the log once every other member has reported it, if this member leads.
pub(crate) async fn raise(core: &Core, answers: &[(String, Option<PersistentState>)]) {
    let incarnation = core.incarnation();
    if core.identity.level < LEVEL || incarnation.replica.read(|state| state.level) >= LEVEL {
        return;
    }
    // The configuration may list hosts that are not members.
    let Some(membership) = core.membership() else {
        return;
    };
    let has_reported = |member: &String| {
        answers.iter().any(|(address, standing)| {
            address == member && standing.as_ref().is_some_and(|it| it.level >= LEVEL)
        })
    };
    let mut behind = everyone(&membership);
    behind.retain(|member| *member != core.addr && !has_reported(member));
    let is_complete = behind.is_empty();
    *core.behind.lock() = behind;
    let (Some(epoch), Some(raft), true) = (*core.lock_epoch(), incarnation.raft.get(), is_complete)
    else {
        return;
    };
    let deadline = Instant::now() + PROPOSAL_TIMEOUT;
    if let Err(reply) = propose_at_level(raft, epoch, Action::Tick, LEVEL, deadline).await {
        tracing::debug!("raft: the level of the group is not recorded yet: {reply:?}");
    }
}

/// Whether this is the only member that has not reported the level of this release.
pub(crate) fn is_only_missing(core: &Core, member: &str) -> bool {
    matches!(core.behind.lock().as_slice(), [missing] if missing == member)
}

/// Returns why the group cannot do yet what this release can.
pub(crate) fn missing(core: &Core) -> String {
    let behind = core.behind.lock().join(", ");
    if behind.is_empty() {
        return "the members of the store have not agreed on their release yet: try again in a few seconds".into();
    }
    format!(
        "the store can do this only after all its members run this release; these do not respond or run an older one: {behind}"
    )
}
