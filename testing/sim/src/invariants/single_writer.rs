//! No two servers acknowledge commits to clients at the same time.
//!
//! Each promotion begins a branch, and branches are numbered in the order of their promotions. So once a commit was
//! acknowledged on a branch, none may be on an earlier one: that would be an old primary which goes on after its
//! successor's first.
//!
//! A leader that was deposed by its standbys may live until its lease expires. It may still acknowledge a commit whose confirmation
//! was on its way, if the new primary has the commit. Commits that wait for no standby (`synchronous_commit` `off` or `local`, or a
//! cancelled wait) are lost, so it may acknowledge those only until its agent can have suspended it.
//!
//! Nothing stops a primary in maintenance mode. So another member may replace it only if that member cannot reach it, or if an operator
//! says so.

use std::time::Duration;

use super::Invariant;
use crate::faults::{self, What};
use crate::history::Branch;
use crate::world::{Instant, NodeId, World};

/// Maximum time for which the network holds up a pulse, or the news of a takeover.
const LATE_MESSAGE: Duration = Duration::from_secs(10);

/// A leader that its standbys have deposed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Deposed {
    pub(crate) node: NodeId,
    pub(crate) at: Instant,
    /// The silence after which its agent suspends it.
    pub(crate) silence_timeout: Duration,
    /// The end of its lease.
    pub(crate) until: Instant,
}

/// Returns the takeover that has deposed this node, if its lease has not expired.
pub(crate) fn deposed(world: &World, node: NodeId) -> Option<Deposed> {
    let deposed = world.deposed.get(&node).copied();
    deposed.filter(|it| world.now() < it.until)
}

/// Records why `node` may take the leader lock beside a primary in maintenance mode. `is_takeover` says that the leader is silent.
pub(crate) fn leader_taken(world: &mut World, node: NodeId, is_takeover: bool) {
    world.nodes[node].replaced_in_pause = None;
    world.deposed.remove(&node);
    for other in (0..world.nodes.len()).filter(|other| *other != node) {
        let server = &world.servers[other];
        if server.running.is_none()
            || world.has_standby_signal(other)
            || !world.takes_for_paused(other)
        {
            continue;
        }
        let request = world.store.read().failover;
        let candidate = request.and_then(|it| World::node_of(&it.candidate?));
        let agent = world.nodes[node].agent.as_ref();
        let is_unreached = agent.is_some_and(|it| it.unreached.contains(&other));
        let why = super::first([
            (
                is_unreached || is_takeover && world.store.is_led_by(other),
                "the successor could not reach a primary in maintenance mode",
            ),
            (
                candidate == Some(node),
                "an operator has chosen the successor of a primary in maintenance mode",
            ),
        ]);
        if let Some(why) = why
            && world.nodes[other].replaced_in_pause.is_none()
        {
            world.nodes[other].replaced_in_pause = Some(why);
            // Until now, its standbys may have confirmed commits that the successor has not seen in the race.
            if !is_takeover && world.has_promised(other) {
                let disk = &world.servers[node].disk;
                world.guarantee_only(&[(disk.branch, disk.flushed)], why);
            }
        }
    }
}

/// Returns why this node may still be a primary although another member has taken the leader lock in or after maintenance mode.
pub(crate) fn replaced_in_pause(world: &World, node: NodeId) -> Option<&'static str> {
    (world.nodes[node].replaced_in_pause).filter(|_| world.takes_for_paused(node))
}

/// `waited` is the position of a commit that standbys have confirmed.
pub(crate) fn acknowledged(world: &mut World, node: NodeId, branch: Branch, waited: Option<u64>) {
    if world
        .machine(node)
        .is_some_and(|it| it.memory().bootstrapping.is_some())
    {
        let why = "a new cluster that has not been published";
        return world.excused(Invariant::SingleWriter, why);
    }
    let newest = world.clients.newest.unwrap_or(branch);
    let is_known = |position| world.history.contains(newest, u64::MAX, branch, position);
    // A leader that was deposed during a promotion may complete it after its successor's.
    let is_replaced = branch < newest || !world.store.is_led_by(node);
    let deposed = deposed(world, node).filter(|_| is_replaced);
    let why = deposed.and_then(|deposed| match waited {
        Some(position) => {
            is_known(position).then_some("the successor of a deposed leader has the commit")
        }
        None => why_not_suspended(world, deposed),
    });
    let is_left_running = is_replaced
        && waited.is_none()
        && world.deposed.contains_key(&node)
        && world.takes_for_paused(node);
    let why = why.or(is_left_running.then_some(
        "an unconfirmed commit of a deposed leader that maintenance mode keeps running",
    ));
    if let Some(why) = why.or_else(|| replaced_in_pause(world, node)) {
        return world.excused(Invariant::SingleWriter, why);
    }
    world.judged(Invariant::SingleWriter);
    if branch < newest {
        let (old, new) = (
            world.history.timeline(branch),
            world.history.timeline(newest),
        );
        let text = format!(
            "{} acknowledged a commit on timeline {old} (branch {branch}) after one was on timeline {new} (branch {newest})",
            World::name(node)
        );
        return world.violate(Invariant::SingleWriter, text);
    }
    world.clients.newest = Some(branch);
}

/// Returns why a deposed leader may still acknowledge a commit that waits for no standby.
fn why_not_suspended(world: &World, deposed: Deposed) -> Option<&'static str> {
    // The last pulse may arrive just after the takeover. An agent that wakes late gives the store half of the timeout.
    let notice = deposed.silence_timeout * 3 / 2;
    let since = |time| faults::since(world, world.now().saturating_sub(time));
    let agent = world.nodes[deposed.node].agent.as_ref();
    let joined_at = agent.and_then(|it| it.joined_at);
    let was_frozen = since(notice).any(|(node, what)| {
        node == deposed.node && matches!(what, What::FreezeAgent | What::SuspendNode)
    });
    // A member that has not heard of the takeover still sends its pulses to the deposed leader.
    let is_late = since(notice + LATE_MESSAGE).any(|(_, what)| {
        what.delays_messages()
            || matches!(what, What::StoreLosesAnswers(_) | What::AnswersOfStoreLate)
    });
    super::first([
        (
            world.now() < deposed.at + notice,
            "an unconfirmed commit, before a deposed leader can doubt",
        ),
        (
            was_frozen || joined_at.is_none_or(|at| at + notice > deposed.at),
            "an unconfirmed commit of a deposed leader whose agent is down, frozen, or new",
        ),
        (
            is_late && world.now() < deposed.at + notice + LATE_MESSAGE,
            "an unconfirmed commit, while a slow network delays the doubt",
        ),
    ])
}
