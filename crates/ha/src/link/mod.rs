//! Rules for linked sites: a cluster of `init` and the standby clusters that it has invited.
//!
//! The sites share no store, so no rule can guarantee that only one accepts writes. A site that starts asks the others first. A site that
//! runs is never stopped, because the other one may have been promoted for a test.
//!
//! Only a promotion in a site's absence supersedes it. Either site can prove that it was no such promotion, and then makes both terms
//! equal: the promoted one if it finds its upstream writable, and the other one if it sees the promotion while it accepts writes.

pub mod changes;
mod lag;
mod records;
mod round;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod two_sites_tests;

use std::time::Duration;

use primacy_model::link::{SiteReport, SiteRole};
use primacy_model::{Cluster, ProblemKind, ReplicationState, Role};

pub use self::records::{announcement, may_be_linked};
pub use self::round::{Contacts, Reply, Round};
use crate::decision::{Source, Step};
use crate::machine::Machine;
use crate::reasons::Reasons;
use crate::rewind::state::RewindState;
use crate::rules::Rule;
use crate::situation::Situation;
use crate::standby_cluster::remote;
use crate::time::Moment;

/// Maximum time for the servers of the other sites to respond. A site that starts waits this long for a lost one.
pub const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
/// Time between two rounds while nothing is wrong. A round costs each server of the other site one login.
pub const ROUND_INTERVAL: Duration = Duration::from_secs(3);
/// Maximum age of the reports that permit a start. The next round has ended by then.
const REPORT_MAX_AGE: Duration = Duration::from_secs(7);
/// The multiple of `ttl` without a primary after which a promotion is the start of the site. A failover takes one. This covers a
/// site that was lost with its network, and whose agents kept running.
const IDLE_TTLS: u32 = 3;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct LinkProgress {
    pub reports: Vec<SiteReport>,
    reported_at: Option<Moment>,
    /// When this site last had a primary, or was a standby cluster.
    active_at: Option<Moment>,
    /// The other primary site with the highest term. It is remembered while that site is unreachable, so that a network failure
    /// cannot make this one writable.
    rival: Option<SiteReport>,
    /// This is a standby cluster, and `/sync` has been empty since its demotion.
    pub(crate) was_sync_cleared: bool,
}

impl LinkProgress {
    fn record(&mut self, reports: Vec<SiteReport>, now: Moment) {
        let is_silent = |rival: &SiteReport| {
            (reports.iter()).any(|it| it.name == rival.name && it.role == SiteRole::Unknown)
        };
        let primaries = reports
            .iter()
            .filter(|it| matches!(it.role, SiteRole::Primary | SiteRole::ReadOnly));
        let known = self.rival.take().filter(is_silent);
        self.rival = primaries.cloned().chain(known).max_by_key(|it| it.term);
        self.reported_at = (!reports.is_empty()).then_some(now);
        self.reports = reports;
    }
}

fn is_starting(s: &Situation<'_>) -> bool {
    let is_long_ago = |at| s.now.since(at) > IDLE_TTLS * s.global.ttl;
    !s.global.links.others.is_empty()
        && s.global.standby_cluster.is_none()
        && s.memory.link.active_at.is_none_or(is_long_ago)
        && !s.is_being_promoted()
}

/// Returns the site whose promotion keeps this one from starting.
fn successor<'a>(s: &Situation<'a>) -> Option<&'a str> {
    let rival = s.memory.link.rival.as_ref()?;
    (is_starting(s) && rival.term > s.global.links.own.term).then_some(rival.name.as_str())
}

fn superseded(scope: &str, successor: &str) -> String {
    format!(
        "{scope} stays read-only, because the site {successor} was promoted in its absence. If that was a test, or {successor} is lost, \
         run `primacy promote-cluster {scope}`. If the applications now use {successor}, run `primacy demote-cluster {scope}`, which \
         gives up the commits that {successor} lacks"
    )
}

/// Delays the first promotion of a site until the other sites were asked, and prevents it if one has taken over.
pub(crate) fn before_promotion(s: &Situation<'_>, why: &mut Reasons) -> Option<Step> {
    if let Some(name) = successor(s) {
        why.record(
            Rule::StandbyClusterSuperseded,
            format!("{name} was promoted in the absence of this site"),
        );
        why.summary(format!(
            "staying read-only, because the site {name} has been promoted"
        ));
        return Some(Step::Wait);
    }
    let is_recent = |at| s.now.since(at) < REPORT_MAX_AGE;
    if !is_starting(s) || s.memory.link.reported_at.is_some_and(is_recent) {
        return None;
    }
    why.record(
        Rule::StandbyClusterSuperseded,
        "this site starts, and another one may have been promoted",
    );
    why.summary("asking the other site before the promotion");
    Some(Step::Wait)
}

/// Returns the primary site as the source of a copy, if it responds, and no other member leads and streams from it.
pub(crate) fn copy_source(s: &Situation<'_>, cluster: &Cluster) -> Option<Source> {
    let upstream = s.global.upstream_site()?;
    let mut reports = s.memory.link.reports.iter();
    let responds = reports.any(|it| it.name == upstream.name && it.role == SiteRole::Primary);
    let has_leader = cluster.leader_member().is_some_and(|it| {
        it.name != *s.me() && it.data.replication_state == Some(ReplicationState::Streaming)
    });
    remote::source(s.global).filter(|_| responds && !has_leader)
}

/// Returns whether this is a member of a linked standby site that receives WAL.
pub(crate) fn streams(s: &Situation<'_>) -> bool {
    let state = s.wal().and_then(|it| it.replication_state());
    s.global.upstream_site().is_some() && state == Some(ReplicationState::Streaming)
}

impl Machine {
    /// The rules of this module do not depend on the time of day.
    fn link_situation(&self, now: Moment) -> Situation<'_> {
        self.situation(None, now, jiff::Timestamp::UNIX_EPOCH)
    }

    pub(crate) fn sites_answered(&mut self, reports: Vec<SiteReport>, now: Moment) {
        self.memory.link.record(reports, now);
        self.passes.rerun_requested |= is_starting(&self.link_situation(now));
    }

    pub(crate) fn note_site_activity(&mut self, now: Moment) {
        let leader = self.view.as_ref().and_then(Cluster::leader_member);
        let has_primary = self.server.wal.as_ref().is_some_and(|wal| {
            wal.is_primary()
                || wal.replication_state() == Some(ReplicationState::Streaming)
                    && leader.is_some_and(|it| it.data.role == Some(Role::Primary))
        });
        if has_primary || self.view.is_some() && self.global.standby_cluster.is_some() {
            self.memory.link.active_at = Some(now);
            self.memory.link.rival = None;
        }
        if self.global.standby_cluster.is_some() {
            // After a rewind, the next promotion may use the same timeline number again.
            self.memory.promotion.history_done = None;
        }
        let is_cleared = self.view.as_ref().is_some_and(|it| !it.sync.is_active());
        self.memory.link.was_sync_cleared = self.global.standby_cluster.is_some()
            && (self.memory.link.was_sync_cleared || is_cleared);
    }

    /// Returns whether `reinit` works without another member that leads.
    pub(crate) fn can_copy_other_site(&self) -> bool {
        let s = self.link_situation(self.observed_at);
        (self.view.as_ref()).is_some_and(|view| copy_source(&s, view).is_some())
    }

    /// Returns the step that an operator must take for a site that has returned.
    pub fn site_problem(&self, scope: &str, now: Moment) -> Option<(ProblemKind, String)> {
        let (s, me) = (self.link_situation(now), &self.local.name);
        if let Some(name) = successor(&s).filter(|_| self.lease.is_held(now)) {
            return Some((ProblemKind::SiteSuperseded, superseded(scope, name)));
        }
        let upstream = &self.global.upstream_site()?.name;
        let is_replaced = self.local.remove_on_rewind_failure || self.local.remove_on_divergence;
        let needs_copy = match self.memory.divergence.state() {
            RewindState::Failed => !is_replaced,
            RewindState::Needed => !s.can_rewind(),
            _ => false,
        };
        (needs_copy && self.job.is_none()).then(|| {
            let text = format!(
                "{me} has WAL that {upstream} lacks, and cannot be rewound. `primacy reinit {scope} {me}` saves its commits as files, \
                 and makes a new copy. Commits whose WAL has left pg_wal are not saved: dump or copy the data first if you need them"
            );
            (ProblemKind::NeedsCopy, text)
        })
    }
}
