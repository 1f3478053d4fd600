//! No two servers acknowledge commits to clients at the same time, except in a pause, and a deposed leader until its lease expires.
//!
//! Each promotion begins a branch, and branches are numbered in the order of their promotions. So once a commit was
//! acknowledged on a branch, none may be on an earlier one: that would be an old primary which goes on after its
//! successor's first. In pause a parallel primary is tolerated.
//!
//! A leader that was deposed by its standbys may live until its lease expires. It may still acknowledge a commit whose confirmation
//! was on its way, if the new primary has the commit. It also acknowledges commits that wait for no standby (`synchronous_commit`
//! `off` or `local`, or a cancelled wait), and those are lost.

use super::Invariant;
use crate::history::Branch;
use crate::world::{Instant, NodeId, World};

/// A leader that its standbys have deposed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Deposed {
    pub(crate) node: NodeId,
    /// The end of its lease.
    pub(crate) until: Instant,
}

/// Whether the node is a leader that its standbys have deposed, and its lease has not expired.
pub(crate) fn is_deposed(world: &World, node: NodeId) -> bool {
    let deposed = world.deposed.as_ref();
    deposed.is_some_and(|deposed| deposed.node == node && world.now() < deposed.until)
}

/// `waited` is the position of a commit that standbys have confirmed.
pub(crate) fn acknowledged(world: &mut World, node: NodeId, branch: Branch, waited: Option<u64>) {
    if world.takes_for_paused(node) {
        return world.excused(Invariant::SingleWriter, "pause");
    }
    let newest = world.clients.newest.unwrap_or(branch);
    let is_known = |position| world.history.contains(newest, u64::MAX, branch, position);
    // A leader that was deposed during a promotion may complete it after its successor's.
    let is_replaced = branch < newest || !world.store.is_led_by(node);
    if is_replaced && is_deposed(world, node) && waited.is_none_or(is_known) {
        let why = match waited {
            Some(_) => "the successor of a deposed leader has the commit",
            None => "the commit of a deposed leader waits for no standby",
        };
        return world.excused(Invariant::SingleWriter, why);
    }
    world.judged(Invariant::SingleWriter);
    match world.clients.newest {
        Some(newest) if branch < newest => {
            let (old, new) = (
                world.history.timeline(branch),
                world.history.timeline(newest),
            );
            let text = format!(
                "{} acknowledged a commit on timeline {old} (branch {branch}) after one was on timeline {new} (branch {newest})",
                World::name(node)
            );
            world.violate(Invariant::SingleWriter, text);
        }
        _ => world.clients.newest = Some(branch),
    }
}
