//! Takeovers on a store without transactions.
//!
//! The candidate writes `/sync` first, and then replaces the version of the leader key that it has read. The second write may come
//! late, or never. Until then, the old leader must remain unable to acknowledge commits:
//!
//! 1. The first write ends all seals. So no member begins to follow a lock owner while `/sync` names another leader.
//! 2. The old leader could free itself from its standbys by writing `/sync`. Instead, it gives up the leader key, after which the
//!    second write cannot apply.
//!
//! The winner of a leader race also holds the key before `/sync` names it. It may write `/sync`: no candidate has read its version
//! of the leader key, because a takeover needs a leader that `/sync` names.

use primacy_model::{Cluster, MemberName, TakeoverMethod};

use crate::decision::{DemotionMode, Step, StoreStep};
use crate::leader::demotion::demote;
use crate::reasons::Reasons;
use crate::rules::Rule;
use crate::situation::Situation;

/// Returns the member that may have begun to replace the lock owner.
pub(super) fn successor<'a>(s: &Situation<'_>, cluster: &'a Cluster) -> Option<&'a MemberName> {
    let keys_differ = !cluster.sync.has_leader(cluster.leader_name()?);
    let is_possible =
        s.local.takeover_method == TakeoverMethod::TwoWrites && s.global.standby_cluster.is_none();
    cluster
        .sync
        .leader
        .as_ref()
        .filter(|_| keys_differ && is_possible)
}

/// Returns how a deposed lock owner gives up the leader key.
pub(crate) fn give_up(s: &Situation<'_>, cluster: &Cluster, why: &mut Reasons) -> Option<Step> {
    let successor = successor(s, cluster).filter(|_| !s.memory.seal.may_claim_sync)?;
    why.record(
        Rule::SealDeposed,
        format!("this member holds the leader key, but /sync names {successor} as the leader"),
    );
    if s.server.process.is_alive() && !s.global.pause {
        why.summary(format!("demoting self because {successor} is taking over"));
        return Some(demote(s, DemotionMode::Immediate));
    }
    why.summary(format!(
        "released leader key voluntarily: {successor} is taking over"
    ));
    Some(Step::Store(StoreStep::ReleaseLeader { optime: None }))
}
