//! Rules for linked sites: a cluster of `init` and the standby clusters that it has invited.
//!
//! The sites share no store, so no rule can guarantee that only one accepts writes while they cannot reach each other. Each promotion
//! records its purpose instead. One for production gets the highest term, and supersedes the other sites: they stop accepting writes when
//! they see it, and a site that starts asks the others first. A promotion for a test has no effect on any other site.

pub mod changes;
mod lag;
mod records;
mod round;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod two_sites_tests;

use std::time::Duration;

use primacy_model::link::{Purpose, SiteReport, SiteRole};
use primacy_model::{Cluster, ProblemKind, ReplicationState, Role};

pub use self::records::{announcement, may_be_linked};
pub use self::round::{Contacts, Reply, Round, position};
use crate::decision::{DemotionMode, LogLevel, Source, Step};
use crate::leader::demotion::demote;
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
    /// The other site in production with the highest term. It is remembered while that site is unreachable, so that a network failure
    /// cannot make this one writable before `/config` has the record.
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
            .filter(|it| matches!(it.role, SiteRole::Primary | SiteRole::ReadOnly))
            .filter(|it| Purpose::may_be_production(it.purpose));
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

/// Returns whether a site in production with this term supersedes this one.
fn is_outranked(s: &Situation<'_>, term: u64) -> bool {
    let own = &s.global.links.own;
    s.global.standby_cluster.is_none() && Purpose::may_be_production(own.purpose) && term > own.term
}

/// Returns the site whose promotion keeps the members of this one from being promoted.
fn successor<'a>(s: &Situation<'a>) -> Option<&'a str> {
    let reported = s.memory.link.rival.iter();
    let reported = reported.map(|it| (&it.name, it.term, it.purpose));
    let recorded = s.global.links.others.values();
    let recorded = recorded.map(|it| (&it.name, it.term, it.purpose));
    // Without a purpose, a higher term may also be that of a test or of a standby cluster.
    let mut rivals = (reported.filter(|it| it.2.is_some() || is_starting(s)))
        .chain(recorded.filter(|it| it.2 == Some(Purpose::Production)));
    let (name, ..) = rivals.find(|it| is_outranked(s, it.1))?;
    (!s.is_being_promoted()).then_some(name.as_str())
}

/// Stops a primary whose site has been replaced. The other site must have accepted writes, so that one of the two always does. A primary
/// in maintenance mode is left to the operator.
pub(crate) fn stop_superseded(
    s: &Situation<'_>,
    mode: DemotionMode,
    why: &mut Reasons,
) -> Option<Step> {
    let rival = s.memory.link.rival.as_ref()?;
    let is_replaced = rival.role == SiteRole::Primary
        && rival.purpose == Some(Purpose::Production)
        && is_outranked(s, rival.term);
    if !is_replaced || !s.is_primary() || s.job.is_some() || s.global.pause {
        return None;
    }
    let name = &rival.name;
    why.record_and_log(
        Rule::StandbyClusterSuperseded,
        LogLevel::Warning,
        format!("the site {name} has been promoted in place of this one, and accepts writes"),
    );
    why.summary(format!(
        "demoting self because the site {name} has been promoted"
    ));
    Some(demote(s, mode))
}

fn superseded(scope: &str, successor: &str) -> String {
    format!(
        "{scope} stays read-only, because the site {successor} was promoted in its place. If the applications now use {successor}, run \
         `primacy demote-cluster {scope}`, which gives up the commits that {successor} lacks. If that promotion was a mistake, or \
         {successor} is lost, run `primacy promote-cluster {scope}`, which makes {successor} read-only instead"
    )
}

/// Delays the first promotion of a site until the other sites were asked, and prevents it if one has taken over.
pub(crate) fn before_promotion(s: &Situation<'_>, why: &mut Reasons) -> Option<Step> {
    if let Some(name) = successor(s) {
        why.record(
            Rule::StandbyClusterSuperseded,
            format!("{name} was promoted in place of this site"),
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

/// Returns the primary site as the source of a copy, if no other member leads and streams from it. A linked site must respond. Any other
/// is used only in place of members that may have diverged from it.
pub(crate) fn copy_source(s: &Situation<'_>, cluster: &Cluster) -> Option<Source> {
    let mut reports = s.memory.link.reports.iter();
    let is_usable = match s.global.upstream_site() {
        Some(site) => reports.any(|it| it.name == site.name && it.role == SiteRole::Primary),
        None => match cluster.leader_member() {
            Some(leader) => leader.data.may_have_diverged,
            None => s.has_diverged() || s.memory.divergence.is_unverified(),
        },
    };
    let has_leader = cluster.leader_member().is_some_and(|it| {
        it.name != *s.me() && it.data.replication_state == Some(ReplicationState::Streaming)
    });
    remote::source(s.global).filter(|_| is_usable && !has_leader)
}

/// Returns whether this is a member of a standby cluster that receives WAL.
pub(crate) fn streams(s: &Situation<'_>) -> bool {
    let state = s.wal().and_then(|it| it.replication_state());
    s.global.standby_cluster.is_some() && state == Some(ReplicationState::Streaming)
}

impl Machine {
    /// The rules of this module do not depend on the time of day.
    fn link_situation(&self, now: Moment) -> Situation<'_> {
        self.situation(None, now, jiff::Timestamp::UNIX_EPOCH)
    }

    pub(crate) fn sites_answered(&mut self, reports: Vec<SiteReport>, now: Moment) {
        let rival = |link: &LinkProgress| (link.rival.as_ref()).map(|it| (it.role, it.term));
        let before = rival(&self.memory.link);
        self.memory.link.record(reports, now);
        self.passes.rerun_requested |=
            before != rival(&self.memory.link) || is_starting(&self.link_situation(now));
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
        if let Some(name) = successor(&s).filter(|_| self.lease.is_held(now) && !s.is_primary()) {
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
