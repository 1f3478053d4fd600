//! Publishes the flushed positions, and compares the local WAL with them.

use std::collections::BTreeMap;

use primacy_model::{Cluster, FlushedWal, Lsn, Role, Timeline, WalStatus, slot_name};

use super::published;
use super::state::LostWal;
use crate::machine::Machine;
use crate::time::Moment;

/// The smallest size of a WAL page that is in use. PostgreSQL flushes and sends a part of a record only up to the end of a page.
const PAGE_SIZE: u64 = 8192;

/// The end of the local WAL.
#[derive(Clone, Copy)]
struct WalEnd {
    timeline: Timeline,
    position: Lsn,
    /// A standby does not report the part of an incomplete record that it had received before its start.
    omits_partial_record: bool,
}

impl WalEnd {
    fn lacks(self, timeline: Timeline, position: Lsn) -> bool {
        let may_be_partial = self.omits_partial_record && position.0.is_multiple_of(PAGE_SIZE);
        self.timeline <= timeline && self.position < position && !may_be_partial
    }
}

impl Machine {
    /// Returns whether this member has less WAL than it had. Its position then proves nothing about the commits that it has confirmed.
    pub fn has_lost_wal(&self) -> bool {
        self.memory.own_wal.lost.is_some()
    }

    /// Also returns true until a new agent has first compared the local WAL with the store. Other members must not count its vote.
    pub fn may_have_lost_wal(&self) -> bool {
        self.has_lost_wal() || !self.memory.own_wal.is_compared
    }

    /// Updates the finding that this member has lost WAL.
    pub(crate) fn note_lost_wal(&mut self, now: Moment) {
        let Some(view) = &self.view else { return };
        let found = self.find_loss(view);
        let is_chosen = self.is_chosen(view, found.is_some());
        let is_over =
            is_chosen || self.global.standby_cluster.is_some() || self.has_caught_up(view);
        let is_published = self.has_published_timeline(view);
        let is_compared = self.job.is_none() && self.wal_end().is_some();
        let own = &mut self.memory.own_wal;
        own.is_compared |= is_compared;
        own.promoted_from
            .take_if(|_| is_published || !view.is_led_by(&self.local.name) && !view.is_unlocked());
        own.first_view_at.get_or_insert(now);
        own.is_chosen = is_chosen;
        own.lost = own
            .lost
            .take()
            .filter(|_| !is_over)
            .or(found.filter(|_| !is_chosen));
    }

    fn is_chosen(&self, view: &Cluster, is_behind: bool) -> bool {
        let leads = view.is_led_by(&self.local.name);
        let is_published = self.has_published_timeline(view) && !is_behind;
        let chooses = self.memory.race.is_operator_candidate
            || self.memory.bootstrapping.is_some()
            || self.server.restore
            || self.global.pause && self.server.wal.as_ref().is_some_and(WalStatus::is_primary);
        let lasts = self.memory.own_wal.is_chosen && leads;
        !is_published && (chooses && (leads || view.is_unlocked()) || lasts)
    }

    /// Returns whether the server is a primary, and `/status` describes it.
    fn has_published_timeline(&self, view: &Cluster) -> bool {
        let timeline = self.server.wal.as_ref().and_then(|wal| wal.timeline);
        published(view, &self.server)
            .is_some_and(|it| it.primary == self.local.name && Some(it.timeline) == timeline)
    }

    fn wal_end(&self) -> Option<WalEnd> {
        let Some(wal) = &self.server.wal else {
            return self.server.wal_end.map(|(timeline, position)| WalEnd {
                timeline,
                position,
                omits_partial_record: false,
            });
        };
        (!wal.is_replaying_local_wal).then_some(WalEnd {
            timeline: wal.timeline_in_use()?,
            position: wal.position(),
            omits_partial_record: !wal.is_primary(),
        })
    }

    fn find_loss(&self, view: &Cluster) -> Option<LostWal> {
        // A job may change the files.
        let is_at_rest = self.job.is_none() && self.global.standby_cluster.is_none();
        let flushed = published(view, &self.server).filter(|_| is_at_rest)?;
        let (me, end, timeline) = (&self.local.name, self.wal_end()?, flushed.timeline);
        let wal = self.server.wal.as_ref();
        // The observation may be older than the view, which matters while WAL arrives or is written.
        let receives = wal.is_some_and(|wal| wal.receiver.is_some()) && !view.is_unlocked();
        let own = flushed.members.get(me).filter(|_| !receives);
        let mut known: Vec<_> = own.map(|position| (None, *position)).into_iter().collect();
        if flushed.primary == *me && !receives && !wal.is_some_and(WalStatus::is_primary) {
            let keys = view
                .members
                .iter()
                .filter(|it| it.data.role == Some(Role::Replica));
            let keys =
                keys.filter_map(|it| Some((&it.name, it.data.timeline, it.data.xlog_location?)));
            let reports = self
                .passes
                .peers
                .iter()
                .flatten()
                .filter_map(|(name, report)| {
                    let report = report.as_ref().filter(|it| it.in_recovery)?;
                    Some((name, report.timeline, report.position))
                });
            let standbys = keys.chain(reports).filter(|(name, theirs, _)| {
                flushed.followers.get(*name) == Some(&timeline) && *theirs == Some(timeline)
            });
            known.extend(standbys.map(|(name, _, position)| (Some(name), position)));
        }
        // WAL on an earlier timeline may be longer, but not that of the primary that has begun the later one.
        let lacks_timeline = flushed.primary == *me && end.timeline < timeline;
        known.retain(|(_, position)| lacks_timeline || end.lacks(timeline, *position));
        let (standby, position) = known.into_iter().max_by_key(|(_, position)| *position)?;
        Some(LostWal {
            end: end.position,
            end_timeline: end.timeline,
            timeline,
            position,
            standby: standby.cloned(),
            was_primary: wal.is_some_and(WalStatus::is_primary),
        })
    }

    fn has_caught_up(&self, view: &Cluster) -> bool {
        let (Some(lost), Some(wal)) = (&self.memory.own_wal.lost, &self.server.wal) else {
            return self.has_files_again();
        };
        let follows = wal.receiver.is_some() || self.local.tags.nostream();
        let (timeline, position) = match view.leader_member().filter(|_| follows) {
            // A leader with older data may never reach the timeline or the position of the lost WAL.
            Some(leader) => (
                lost.timeline
                    .min(leader.data.timeline.unwrap_or(lost.timeline)),
                lost.position.min(view.status.optime),
            ),
            None => (lost.timeline, lost.position),
        };
        let may_have_replaced = lost.was_primary && self.memory.divergence.is_former_primary();
        !may_have_replaced && (wal.timeline_in_use(), wal.position()) >= (Some(timeline), position)
    }

    /// Returns whether an operator has put the right files in place.
    fn has_files_again(&self) -> bool {
        let (Some(lost), Some(end)) = (&self.memory.own_wal.lost, self.server.wal_end) else {
            return false;
        };
        !lost.was_primary && end >= (lost.timeline, lost.position)
    }

    /// Records a promotion that is about to begin.
    pub(crate) fn note_promotion(&mut self) {
        let own = &mut self.memory.own_wal;
        let timeline = self
            .server
            .wal
            .as_ref()
            .and_then(WalStatus::timeline_in_use);
        own.promoted_from = own.promoted_from.or(timeline);
    }

    /// Returns the positions that a primary publishes.
    pub(crate) fn flushed_wal(&self, view: &Cluster, wal: &WalStatus) -> Option<FlushedWal> {
        let (me, own, timeline) = (&self.local.name, &self.memory.own_wal, wal.timeline?);
        let last = published(view, &self.server);
        let continues = |last: &&FlushedWal| {
            let from = own.promoted_from.unwrap_or(timeline);
            last.primary == *me && !own.is_chosen && from <= last.timeline
        };
        let mut members = BTreeMap::from([(me.clone(), wal.flush_lsn)]);
        for name in view.sync.standbys.iter().filter(|name| *name != me) {
            let senders = wal
                .senders
                .iter()
                .filter(|it| name.matches_application_name(&it.application_name));
            let reported = senders.filter_map(|it| it.flush_lsn).min();
            // A standby that is absent, or returns with less WAL, may still be elected.
            let earlier = last.and_then(|last| last.members.get(name).copied());
            let position = reported.max(earlier).map(|it| it.min(wal.flush_lsn));
            members.extend(position.map(|position| (name.clone(), position)));
        }
        let streaming = || wal.senders.iter().filter(|it| it.state == "streaming");
        let names = view.members.iter().map(|it| &it.name);
        let followers = names.filter(|name| {
            streaming().any(|it| name.matches_application_name(&it.application_name))
        });
        let earlier = last
            .filter(continues)
            .into_iter()
            .flat_map(|last| last.followers.clone())
            .filter(|(name, _)| view.forgotten_member() != Some(&slot_name(name)));
        Some(FlushedWal {
            followers: earlier
                .chain(followers.map(|name| (name.clone(), timeline)))
                .collect(),
            system: self.server.system_identifier.clone()?,
            primary: me.clone(),
            conn_url: Some(self.local.conn_url.clone()),
            timeline,
            members,
        })
    }
}
