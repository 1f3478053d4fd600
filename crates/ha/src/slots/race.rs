//! Lets a member with incomplete slots defer to an equally advanced candidate that may have better ones.

use std::collections::BTreeSet;
use std::time::Duration;

use primacy_model::{Cluster, MemberName, SlotKind, Tags};

use super::ahead_of_holders;
use crate::race::failover_limitation;
use crate::race::position::WalPosition;
use crate::reasons::Reasons;
use crate::rules::Rule;
use crate::situation::Situation;
use crate::time::Moment;
use crate::zones::SiteRank;

/// Time left to the other candidates. A race with an unresponsive member takes two seconds, so a winner has the lock by then.
const BETTER_SLOTS_DELAY: Duration = Duration::from_secs(3);

/// Returns until when this member, which would win the race, leaves the lock to others.
pub(crate) fn defer_to_better_slots(
    s: &Situation<'_>,
    cluster: &Cluster,
    why: &mut Reasons,
) -> Option<Moment> {
    let until = s.memory.race.unlocked_since? + BETTER_SLOTS_DELAY;
    let chosen = cluster.failover.is_some();
    if s.now >= until || chosen || s.is_primary() || s.global.standby_cluster.is_some() {
        return None;
    }
    let lacking = lacking(s, cluster);
    if lacking.is_empty() {
        return None;
    }
    let other = as_good(s, cluster)?;
    let lacking: Vec<&str> = lacking.iter().map(String::as_str).collect();
    why.record(
        Rule::RaceBetterSlots,
        format!(
            "replication slots that are incomplete here: {}; {other} has as much WAL, and may have better slots",
            lacking.join(", ")
        ),
    );
    Some(until)
}

/// Returns the slots that are missing here, or may lack data that they had on the former leader.
fn lacking(s: &Situation<'_>, cluster: &Cluster) -> BTreeSet<String> {
    let Some(existing) = s.wal().and_then(|wal| wal.slots.as_ref()) else {
        return BTreeSet::new();
    };
    let is_here = |name: &str| existing.iter().any(|slot| slot.name == name);
    let permanent = s.global.permanent_slots.iter();
    let missing = permanent.filter(|(name, slot)| {
        matches!(slot.kind, SlotKind::Logical { .. })
            && cluster.status.slots.contains_key(*name)
            && !is_here(name)
    });
    let mut lacking: BTreeSet<String> = missing.map(|(name, _)| name.clone()).collect();
    lacking.extend(s.memory.slots.unready.keys().cloned());
    lacking.extend(ahead_of_holders(cluster, s.global, existing));
    lacking
}

/// Returns another member that could also win.
fn as_good<'a>(s: &Situation<'a>, cluster: &Cluster) -> Option<&'a MemberName> {
    let rank = |site: &Option<String>, tags: &Tags| {
        (
            SiteRank::of(cluster, site.as_ref()),
            tags.failover_priority(),
        )
    };
    let (mine, own) = (
        WalPosition::of(s.wal()?),
        rank(&s.local.site, &s.local.tags),
    );
    let found = s.peers?.iter().find(|(name, peer)| {
        peer.as_ref().is_some_and(|peer| {
            peer.in_recovery
                && failover_limitation(peer).is_none()
                && WalPosition::of_peer(peer).equals(mine)
                && rank(&peer.site, &peer.tags) >= own
                && (!s.sync_is_active(cluster) || cluster.sync.has_member(name))
        })
    });
    found.map(|(name, _)| name)
}
