//! Membership changes.
//!
//! The configuration lists the initial members. After that the log defines the membership, and the configuration only provides contacts. An
//! operator changes one member at a time, while the group keeps working:
//!
//! 1. The new member starts, finds an established group, and waits outside it ([`crate::join`]).
//! 2. The leader checks the change and adds the member as a learner, which receives the log but does not vote.
//! 3. Once the learner has caught up, it becomes a voter. This takes two entries (joint consensus): until the second is committed, every
//!    decision needs majorities of both the old and the new group. A removal starts at this step.
//!
//! Each intermediate state is safe if the leader fails. The next leader completes step 3 ([`complete`]), and the operator's command retries
//! until the change is done. A removed member learns of its removal from the others and stops participating. It cannot win an election,
//! because its log lacks the removal. A leader that removes itself takes part until that is committed ([`unsent_removal`]).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use itertools::Itertools;
use openraft::alias::StoredMembershipOf;
use openraft::raft::Precondition;
use openraft::rt::WatchReceiver;
use openraft::{BasicNode, EntryPayload};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};

use crate::command::Answer;
use crate::config::{canonical, node_id};
use crate::core::{Core, refused, unavailable};
use crate::disk::PersistentState;
use crate::join::ask;
use crate::level::{self, LEVEL};
use crate::message::Reply;
use crate::overview::Standing;
use crate::sole_voter;
use crate::types::{Group, LogId, Raft};

/// Maximum time for one step. The command repeats its request.
const STEP_TIMEOUT: Duration = Duration::from_secs(2);

/// Time between two requests to a new member that does not respond yet.
const PROBE_INTERVAL: Duration = Duration::from_millis(250);

/// Time between two checks for a change that a former leader has left incomplete.
const COMPLETION_INTERVAL: Duration = Duration::from_secs(1);

/// A new member gets a vote when it lacks at most this many entries: it receives them while the vote is being committed.
const MAX_LAG: u64 = 50;

/// The members according to an entry of the log.
pub(crate) type Membership = StoredMembershipOf<Group>;

/// A change of the group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemberChange {
    /// Adds the member with this address.
    Add(String),
    /// Removes the member with this address.
    Remove(String),
}

/// Writes the arguments of `primacy store members`.
impl std::fmt::Display for MemberChange {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            MemberChange::Add(address) => write!(f, "add {address}"),
            MemberChange::Remove(address) => write!(f, "remove {address}"),
        }
    }
}

/// Returns the addresses of all members, those without a vote included.
pub(crate) fn everyone(membership: &Membership) -> Vec<String> {
    let mut all: Vec<String> = membership
        .nodes()
        .map(|(_, node)| node.addr.clone())
        .collect();
    all.sort();
    all
}

/// Returns the addresses of the members that vote.
pub(crate) fn voters(membership: &Membership) -> Vec<String> {
    let is_voter = |address: &String| votes(membership, address);
    everyone(membership).into_iter().filter(is_voter).collect()
}

pub(crate) fn votes(membership: &Membership, address: &str) -> bool {
    membership.voter_ids().any(|id| id == node_id(address))
}

/// Returns the entry with which `member` has removed itself as the leader, if the remaining voters lack it.
///
/// Those voters still have the joint membership, and may need the member's vote. The member would refuse it, because its log is longer, and
/// cannot stand for election itself. It must therefore drop this entry and all later ones. That loses nothing: these entries are committed by
/// a majority of the remaining voters alone, and a candidate with the joint membership needs such a majority too.
pub(crate) fn unsent_removal(
    member: &str,
    own: &PersistentState,
    others: &[Standing],
) -> Option<LogId> {
    let last = own.membership.as_ref().filter(|it| !votes(it, member))?;
    let entry = (*last.log_id())?;
    let remaining = others
        .iter()
        .filter(|it| votes(last, &it.0))
        .flat_map(|it| &it.1);
    let theirs = remaining
        .filter(|it| it.group == own.group)
        .flat_map(|it| &it.membership)
        .max_by_key(|it| *it.log_id())?;
    let is_joint = theirs.membership().get_joint_config().len() > 1;
    let is_unsent = own.applied < Some(entry) && *theirs.log_id() < Some(entry);
    let is_own = entry.leader_id.node_id == node_id(member);
    (is_own && is_unsent && is_joint && votes(theirs, member)).then_some(entry)
}

impl Core {
    /// Returns the last membership in the log, committed or not, or `None` if no group is known.
    pub(crate) fn membership(&self) -> Option<Membership> {
        let known = match self.metrics() {
            Some(metrics) => Some(metrics.membership_config.as_ref().clone()),
            None => self.incarnation().membership.clone(),
        };
        known.filter(|membership| membership.log_id().is_some())
    }

    /// Warns if this host would not find the store after the loss of its disk, and so might create another one.
    pub(crate) fn compare_configuration(&self) {
        let Some(membership) = self.membership() else {
            return;
        };
        if membership.membership().get_joint_config().len() > 1 {
            return;
        }
        let group = everyone(&membership);
        let is_partner = |it: &String| *it != self.addr && self.configured.contains(it);
        if !self.may_create || group == self.configured || group.iter().any(is_partner) {
            self.problems.resolve("configuration", || {
                "raft: the configuration lists the members of the store".into()
            });
            return;
        }
        let others: Vec<&str> = group
            .iter()
            .map(String::as_str)
            .filter(|it| *it != self.addr)
            .collect();
        self.problems.report(
            "configuration",
            format!(
                "raft: the members of the store are {}, but the configuration lists {}. The store's list counts. Set \
                 raft.partner_addrs to [{}], so that this host finds the store after the loss of its file",
                group.join(", "),
                self.configured.join(", "),
                others.join(", ")
            ),
        );
    }
}

/// Performs the next step of a change on the leader. `Noted` means that the change is complete.
pub(crate) async fn change(core: &Core, raft: &Raft, change: &MemberChange) -> Reply {
    if core.incarnation().replica.read(|state| state.level) < LEVEL
        && !removes_last_old(core, change).await
    {
        return refused(level::missing(core));
    }
    let Some(membership) = core.membership() else {
        return unavailable("the members are not known yet");
    };
    if membership.membership().get_joint_config().len() > 1 {
        return unavailable("another change of the members is not complete yet");
    }
    let reply = match change {
        MemberChange::Add(address) => add(core, raft, &membership, &canonical(address)).await,
        MemberChange::Remove(address) => remove(core, raft, &membership, &canonical(address)).await,
    };
    if core.stop.is_cancelled() {
        // A stopping member cannot reach the others, so its refusal would be unfounded.
        return unavailable(format!("{} is stopping", core.addr));
    }
    reply
}

/// Whether the change removes a lost host that is the only obstacle to changes: all others have reported this release. The lost one
/// may run an older release. If it returns, the others refuse it, because it names other members than they do.
async fn removes_last_old(core: &Core, change: &MemberChange) -> bool {
    let MemberChange::Remove(address) = change else {
        return false;
    };
    let address = canonical(address);
    level::is_only_missing(core, &address)
        && ask(core, vec![address])
            .await
            .iter()
            .all(|it| it.1.is_none())
}

async fn add(core: &Core, raft: &Raft, membership: &Membership, address: &str) -> Reply {
    let id = node_id(address);
    if votes(membership, address) {
        return Reply::Answer(Answer::Noted);
    }
    if membership.membership().get_node(&id).is_none() {
        let mut after = voters(membership);
        after.push(address.to_owned());
        let responds = |standings: &[(String, Option<PersistentState>)]| {
            let own = standings.iter().filter(|it| it.0 == address);
            own.flat_map(|it| &it.1)
                .any(|it| !core.is_given_up(it.group.as_deref()))
        };
        let mut standings = ask(core, after.clone()).await;
        let begun = Instant::now();
        // A member that was just removed or given up opens its file again before it responds.
        while !responds(&standings) && begun.elapsed() < STEP_TIMEOUT {
            sleep(PROBE_INTERVAL).await;
            standings = ask(core, after.clone()).await;
        }
        if core
            .standing()
            .is_ok_and(|own| sole_voter::is_outdated(&core.addr, &own, &standings))
        {
            return unavailable(format!("{}: {}", core.addr, sole_voter::OUTDATED));
        }
        let new = standings.iter().find(|(member, _)| member == address);
        let own_group = core.incarnation().replica.group();
        if let Some(reason) = rejection_reason(
            address,
            new.and_then(|it| it.1.as_ref()),
            own_group.as_deref(),
        ) {
            return refused(reason);
        }
        if let Some(reason) = lacks_quorum(core, &after, &standings) {
            return refused(reason);
        }
        // If this fails, the new member replays the log instead.
        let _ = timeout(STEP_TIMEOUT, compact(raft)).await;
        let mut nodes = nodes_of(membership);
        nodes.insert(id, BasicNode::new(address));
        return match commit(raft, membership, membership.voter_ids().collect(), nodes).await {
            Reply::Answer(_) => unavailable(format!("{address} is copying the data of the store")),
            other => other,
        };
    }
    let metrics = raft.metrics().borrow_watched().clone();
    let matching = metrics
        .replication
        .and_then(|all| all.get(&id).copied().flatten());
    let index = |log: LogId| log.index;
    let lag = metrics.last_log_index.unwrap_or_default()
        - matching
            .map_or(0, index)
            .min(metrics.last_log_index.unwrap_or_default());
    let reports = ask(core, vec![address.to_owned()]).await;
    let is_ready = reports
        .iter()
        .flat_map(|it| &it.1)
        .any(PersistentState::is_able);
    if matching.is_none() || lag > MAX_LAG || !is_ready {
        return unavailable(format!(
            "{address} has not copied all data of the store yet"
        ));
    }
    let after = membership.voter_ids().chain([id]).collect();
    commit(raft, membership, after, nodes_of(membership)).await
}

/// Replaces the log by a snapshot, which a new member copies in one message. A long log would delay the handover of a vote.
async fn compact(raft: &Raft) -> Option<()> {
    let mut metrics = raft.data_metrics();
    let applied = metrics
        .borrow_watched()
        .last_applied
        .filter(|it| it.index > MAX_LAG)?;
    raft.trigger().snapshot().await.ok()?;
    metrics
        .wait_until(|it| it.snapshot >= Some(applied))
        .await
        .ok()?;
    // The other members may still lack the last entries.
    raft.trigger().purge_log(applied.index - MAX_LAG).await.ok()
}

async fn remove(core: &Core, raft: &Raft, membership: &Membership, address: &str) -> Reply {
    let id = node_id(address);
    if membership.membership().get_node(&id).is_none() {
        return Reply::Answer(Answer::Noted);
    }
    if !votes(membership, address) {
        let mut nodes = nodes_of(membership);
        nodes.remove(&id);
        return commit(raft, membership, membership.voter_ids().collect(), nodes).await;
    }
    let mut after = voters(membership);
    after.retain(|member| member != address);
    if after.is_empty() {
        return refused(format!("{address} is the only member of the store"));
    }
    let standings = ask(core, after.clone()).await;
    if let Some(reason) = lacks_quorum(core, &after, &standings) {
        return refused(reason);
    }
    let after = membership.voter_ids().filter(|it| *it != id).collect();
    commit(raft, membership, after, nodes_of(membership)).await
}

/// Returns why a host cannot become a member, if so.
fn rejection_reason(
    address: &str,
    standing: Option<&PersistentState>,
    group: Option<&str>,
) -> Option<String> {
    let Some(standing) = standing else {
        return Some(format!(
            "{address} does not respond: first start the agent or the witness there, with this address as raft.self_addr, \
             the members of the store as raft.partner_addrs, and the same raft.password"
        ));
    };
    if standing.level < LEVEL {
        return Some(format!(
            "{address} runs an older release: upgrade Primacy there"
        ));
    }
    (!standing.is_fresh() && standing.group.as_deref() != group).then(|| {
        format!(
            "{address} has data of another store: stop its agent or witness, move away the file in raft.data_dir, and start \
             it again"
        )
    })
}

/// Returns a reason if the members `after` a change would have no working majority.
fn lacks_quorum(
    core: &Core,
    after: &[String],
    standings: &[(String, Option<PersistentState>)],
) -> Option<String> {
    let is_able = |member: &&String| {
        **member == core.addr
            || standings.iter().any(|(other, standing)| {
                other == *member && standing.as_ref().is_some_and(PersistentState::is_able)
            })
    };
    let (able, unable): (Vec<&String>, Vec<&String>) = after.iter().partition(is_able);
    let needed = after.len() / 2 + 1;
    (able.len() < needed).then(|| {
        let unable = unable.into_iter().join(", ");
        format!(
            "the store would have {} members, of which {needed} must work, but these do not respond or have not caught up: {unable}. \
             Start them, or remove them before this change",
            after.len())
    })
}

type Nodes = BTreeMap<u64, BasicNode>;

fn nodes_of(membership: &Membership) -> Nodes {
    let nodes = membership.nodes();
    nodes.map(|(id, node)| (*id, node.clone())).collect()
}

/// Changes the group from `before` to these voters and members, also if the caller gives up. `nodes` includes a voter that leaves.
///
/// openraft would change one voter with a single entry. [`unsent_removal`] needs the joint membership, also in earlier releases.
async fn commit(raft: &Raft, before: &Membership, voters: BTreeSet<u64>, nodes: Nodes) -> Reply {
    let (raft, before) = (raft.clone(), before.clone());
    let committing = tokio::spawn(async move {
        let mut sets = vec![before.voter_ids().collect(), voters];
        sets.dedup();
        let first = append(&raft, &before, sets, nodes).await?;
        leave_joint(&raft, &first).await
    });
    match timeout(STEP_TIMEOUT, committing).await {
        Ok(Ok(Ok(()))) => Reply::Answer(Answer::Noted),
        Ok(Ok(Err(error))) => unavailable(error),
        Ok(Err(_)) | Err(_) => Reply::Lost {
            reason: "no majority has confirmed the change yet".into(),
        },
    }
}

type ChangeError = Box<dyn std::error::Error + Send + Sync>;

/// Commits and returns a membership, unless another one has replaced `before`.
async fn append(
    raft: &Raft,
    before: &Membership,
    voters: Vec<BTreeSet<u64>>,
    nodes: Nodes,
) -> Result<Membership, ChangeError> {
    let next = openraft::Membership::new(voters, nodes)?;
    let unchanged = Precondition::LastMembershipLogId {
        last_membership_log_id: *before.log_id(),
    };
    let written = raft
        .append_membership(next.clone(), EntryPayload::Blank, [unchanged])
        .await?;
    Ok(Membership::new(Some(written.log_id), next))
}

/// Commits the second entry of a change, if `membership` is a joint one. A member that loses its vote leaves the group.
async fn leave_joint(raft: &Raft, membership: &Membership) -> Result<(), ChangeError> {
    if let [old, .., new] = membership.get_joint_config().as_slice() {
        let mut nodes = nodes_of(membership);
        nodes.retain(|id, _| new.contains(id) || !old.contains(id));
        append(raft, membership, vec![new.clone()], nodes).await?;
    }
    Ok(())
}

/// Completes the changes that a former leader has begun, as long as this member leads.
pub(crate) async fn complete(raft: &Raft) {
    loop {
        sleep(COMPLETION_INTERVAL).await;
        let membership = raft.metrics().borrow_watched().membership_config.clone();
        if let Err(error) = leave_joint(raft, &membership).await {
            tracing::debug!("raft: the change of the members is not complete yet: {error}");
        }
    }
}
