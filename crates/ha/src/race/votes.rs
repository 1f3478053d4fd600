//! Counts the votes that a candidate needs while `/sync` has a quorum q.
//!
//! Any q+1 members of `/sync`, its primary included, contain one that has a given acknowledged commit (`replication/quorum`). A takeover or
//! a promotion keeps that true for the commits of both primaries, because it keeps the members and q. So a candidate in `/sync` needs q
//! votes, and a vote must prove: *the candidate has every acknowledged commit that the voter has.*
//!
//! 1. A member that is ahead never votes, not even a deposed primary. Its last WAL was never acknowledged, but an earlier part may have
//!    been, with the confirmation of a successor that is now lost.
//! 2. A member on an earlier timeline votes. The primary that began the candidate's timeline had all commits acknowledged until then.
//! 3. On timelines of the same number, positions prove nothing if different primaries wrote them. That happens if a promotion was lost
//!    before the next leader received its WAL. So members report the *writer* of their WAL, and different writers give no vote.
//! 4. Patroni and a restarted standby do not know the writer. Their votes count between two regular candidates, or no cluster would
//!    recover from a power failure. A member that may not be promoted may have diverged, so its vote needs a known writer on both sides.
//! 5. A former primary that `/sync` lists as a standby may be the only member left with a commit, so it is a candidate. It counts only
//!    voters whose WAL it wrote itself. None of these q+1 members has WAL of a later primary, so no later primary has acknowledged a
//!    commit. It still publishes `nofailover`, so that no member waits for it if those votes are missing.
//! 6. Rules 2 and 4 trust the numbers of timelines. That is safe while all members of `/sync` have streamed from its leader. Until then,
//!    one of them may be on the timeline of a lost promotion, and have missed the later leader. So each new leader records in `/sync` the
//!    timeline from which it is promoted. A vote of a member on a later one needs a known writer on both sides. Patroni never knows it,
//!    and its votes still count.
//!
//! `testing/seal-model` checks the rules, and has a counterexample against each shortcut in rules 1, 3, 5, and 6.

use primacy_config::SynchronousMode;
use primacy_model::{Cluster, Lsn, MemberName, Observation, Timeline};

use super::members::failover_limitation;
use super::position::WalPosition;
use super::state::PeerReport;
use crate::machine::Machine;
use crate::reasons::Reasons;
use crate::rules::Rule;
use crate::situation::{Memory, Situation};

pub(super) struct Votes {
    count: i64,
    pub(super) is_peer_ahead: bool,
}

impl Votes {
    pub(super) fn begin(s: &Situation<'_>, cluster: &Cluster) -> Self {
        let own = if cluster.sync.has_member(s.me()) {
            0
        } else {
            -1
        };
        Votes {
            count: own,
            is_peer_ahead: false,
        }
    }

    /// Counts the vote of a standby, or records why it gives none.
    pub(super) fn add(
        &mut self,
        s: &Situation<'_>,
        cluster: &Cluster,
        mine: WalPosition,
        name: &MemberName,
        peer: &PeerReport,
        why: &mut Reasons,
    ) {
        if s.needs_votes(cluster)
            && let Some(reason) = objection(s, mine, peer, may_be_ambiguous(cluster, name, peer))
        {
            why.record(Rule::RaceVotes, format!("{name} cannot vote {reason}"));
            return;
        }
        why.record(
            Rule::RacePeerAhead,
            format!(
                "{name} is not ahead of my wal position ({})",
                WalPosition::of_peer(peer).compared_with(mine)
            ),
        );
        if peer.position > Lsn::ZERO && cluster.sync.has_member(name) {
            self.count += 1;
        }
    }

    pub(super) fn suffice(
        &self,
        s: &Situation<'_>,
        cluster: &Cluster,
        mine: WalPosition,
        why: &mut Reasons,
    ) -> bool {
        if !s.needs_votes(cluster) {
            why.record(
                Rule::RaceWon,
                format!("no member is ahead of my WAL position {}", mine.position),
            );
            return true;
        }
        let needed = i64::from(cluster.sync.quorum);
        if self.count >= needed {
            why.record(
                Rule::RaceVotes,
                format!("{} votes >= quorum {needed}", self.count),
            );
            return true;
        }
        let led_last = s.last_healthy.and_then(Cluster::leader_name);
        let led_last = led_last.is_none_or(|leader| leader == s.me());
        if !self.is_peer_ahead && cluster.sync.has_leader(s.me()) && led_last {
            why.record(
                Rule::RaceVotes,
                "I was the primary, and no member is ahead of me",
            );
            return true;
        }
        why.record(
            Rule::RaceVotes,
            format!("{} votes < quorum {needed}", self.count),
        );
        false
    }
}

/// Returns whether the number of the standby's timeline may also be that of another one (rule 6).
fn may_be_ambiguous(cluster: &Cluster, name: &MemberName, peer: &PeerReport) -> bool {
    let is_patroni = cluster
        .member(name)
        .is_some_and(|it| it.data.release.is_none());
    let is_later = |from| peer.timeline.is_none_or(|timeline| timeline > from);
    !is_patroni && cluster.sync.promoted_from.is_some_and(is_later)
}

/// Returns [`primacy_model::SyncState::promoted_from`] for the write that names this standby as the leader.
pub(crate) fn promoted_from(s: &Situation<'_>, cluster: &Cluster) -> Option<Timeline> {
    let own = s
        .wal()
        .and_then(|wal| wal.timeline_in_use())
        .unwrap_or(Timeline(1));
    let lowest = cluster
        .sync
        .promoted_from
        .map_or(own, |earlier| earlier.min(own));
    (s.global.synchronous_mode == SynchronousMode::Quorum).then_some(lowest)
}

/// Returns why this member may lack a commit that the standby has.
fn objection(
    s: &Situation<'_>,
    mine: WalPosition,
    peer: &PeerReport,
    is_ambiguous: bool,
) -> Option<String> {
    let theirs = WalPosition::of_peer(peer);
    if peer.is_replaying_local_wal {
        return Some("before it has replayed the WAL that it had before its restart".into());
    }
    if theirs.is_ahead_of(mine) {
        return Some(format!(
            "because it is ahead of me ({})",
            theirs.compared_with(mine)
        ));
    }
    let needs_writer = is_ambiguous || s.memory.divergence.superseded_by().is_some();
    let timelines = peer.timeline.zip(mine.timeline);
    if !needs_writer && timelines.is_some_and(|(theirs, mine)| theirs < mine) {
        return None;
    }
    let is_same_number = timelines.is_some_and(|(theirs, mine)| theirs == mine);
    match (&peer.wal_writer, wal_writer(s.me(), s.memory, s.server)) {
        (Some(theirs), Some((mine, _))) if theirs != mine => Some(format!(
            "because {theirs} wrote its WAL, and {mine} wrote mine"
        )),
        (Some(_), Some(_)) if is_same_number => None,
        _ if needs_writer || failover_limitation(peer).is_some() => {
            Some("because its WAL may be on another timeline than mine".into())
        }
        _ => None,
    }
}

/// Returns the primary that wrote the end of the local WAL, and its timeline, if the agent knows them.
fn wal_writer<'a>(
    me: &'a MemberName,
    memory: &'a Memory,
    server: &Observation,
) -> Option<(&'a MemberName, Timeline)> {
    let timeline = server.wal.as_ref()?.timeline_in_use()?;
    if memory.divergence.is_former_primary() {
        return Some((me, timeline));
    }
    let followed = memory.seal.followed.as_ref()?;
    (server.process.postmaster() == Some(followed.server) && followed.timeline == timeline)
        .then_some((&followed.name, timeline))
}

/// Returns whether this member is a former primary that races although it publishes `nofailover` (rule 5). A request in `/failover` could
/// let it win without votes.
pub(super) fn races_as_former_primary(s: &Situation<'_>, cluster: &Cluster) -> bool {
    let divergence = &s.memory.divergence;
    divergence.superseded_by().is_some()
        && !divergence.was_found()
        && s.needs_votes(cluster)
        && cluster.sync.quorum > 0
        && cluster.failover.is_none()
}

impl Machine {
    /// Returns the writer of the local WAL for `GET /patroni`, and the timeline for which it is valid. Only quorum mode reports it.
    pub fn wal_writer(&self) -> Option<(MemberName, Timeline)> {
        let (name, timeline) = wal_writer(&self.local.name, &self.memory, &self.server)?;
        (self.global.synchronous_mode == SynchronousMode::Quorum).then(|| (name.clone(), timeline))
    }
}
