//! Sites: the zones or data centers of the members.
//!
//! A site only changes which members are preferred. It changes neither the order of the writes to `/sync` nor any vote, so a wrong one
//! can cost availability, but no acknowledged commit.

pub(crate) mod loss;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use primacy_config::{CrossSite, GlobalConfig, SynchronousMode};
use primacy_model::{Cluster, Member, MemberName};

use crate::situation::Situation;

/// Maximum time for which a candidate leaves a free lock to a member of the preferred site. That member may respond, and still have lost
/// the store together with its leader. A race in which a member is silent takes two seconds.
const PREFERENCE_TIMEOUT: Duration = Duration::from_secs(5);

/// The rank of a candidate's site in the leader race. With equal WAL, a higher one goes first.
///
/// Patroni 5.0 waits without a time limit for a candidate of a higher rank. Such a candidate must therefore never wait for one of a lower
/// rank, whatever its priority or replay, and the ranks must be the same as Patroni's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SiteRank {
    /// The last leader's site, if the operator has requested another one.
    Abandoned,
    Other,
    /// The requested site, or else that of the last leader.
    Preferred,
}

impl SiteRank {
    pub(crate) fn of(cluster: &Cluster, site: Option<&String>) -> Self {
        let requested = cluster.failover.as_ref().and_then(|it| it.site.as_ref());
        let current = cluster.status.current_site.as_ref();
        match site {
            Some(_) if site == requested.or(current) => SiteRank::Preferred,
            Some(_) if site == current => SiteRank::Abandoned,
            _ => SiteRank::Other,
        }
    }
}

/// Returns whether this member still leaves the free lock to candidates whose site has a higher rank.
pub(crate) fn awaits_better_site(s: &Situation<'_>) -> bool {
    let limit = PREFERENCE_TIMEOUT + s.global.primary_race_backoff;
    let since = s.memory.race.unlocked_since;
    since.is_none_or(|since| s.now.since(since) < limit)
}

/// Returns whether all of these members may confirm the commits of `primary`. After a failover, `/sync` may name its neighbours.
pub(crate) fn admits_all(
    global: &GlobalConfig,
    cluster: &Cluster,
    primary: &MemberName,
    members: &[MemberName],
) -> bool {
    let site = |name| cluster.member(name)?.data.site.as_deref();
    members.iter().all(|it| {
        global
            .synchronous_cross_site
            .admits(site(primary), site(it))
    })
}

/// Applies `synchronous_cross_site` to the candidates for synchronous replication, of which commits need `count`.
///
/// The candidates come in order of preference, those that may lead first. These stay first: with only a remote `nofailover` member as
/// its synchronous standby, the cluster would not even survive the loss of one host.
pub(crate) fn arrange(s: &Situation<'_>, candidates: &mut Vec<&Member>, count: usize) {
    let (mode, own) = (s.global.synchronous_cross_site, s.local.site.as_deref());
    let is_quorum = s.global.synchronous_mode == SynchronousMode::Quorum;
    if mode == CrossSite::Balanced && own.is_some() && !is_quorum {
        return balance(candidates, own);
    }
    candidates.retain(|it| mode.admits(own, it.data.site.as_deref()));
    let is_first_choice = |it: &Member| mode.prefers(own, it.data.site.as_deref());
    candidates.sort_by_key(|it| (it.data.tags.nofailover(), !is_first_choice(it)));
    // In quorum mode, any listed standby can confirm a commit. So the others are listed only to fill a shortage.
    let mut places = 0..count;
    candidates.retain(|it| places.next().is_some() || is_first_choice(it));
}

/// Takes one member of each site in turn, the leader's site last. Members without a site follow all others.
fn balance(candidates: &mut Vec<&Member>, own: Option<&str>) {
    let mut turns = BTreeMap::new();
    let mut ranked: Vec<_> = candidates
        .drain(..)
        .map(|member| {
            let site = member.data.site.as_deref();
            let turn = turns.entry(site).and_modify(|it| *it += 1).or_insert(0);
            let nofailover = member.data.tags.nofailover();
            ((nofailover, site.is_none(), *turn, site == own), member)
        })
        .collect();
    ranked.sort_by_key(|(rank, _)| *rank);
    candidates.extend(ranked.into_iter().map(|(_, member)| member));
}
