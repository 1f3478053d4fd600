//! Writes the keys that describe this member: its member key and, as the leader, `/status` and `/failsafe`.

use std::time::Duration;

use primacy_model::MemberData;

use super::{Action, Machine};
use crate::lease::state::Lease;
use crate::member;
use crate::slots::published;
use crate::time::Moment;

impl Machine {
    pub(crate) fn write_status(&mut self, now: Moment, actions: &mut Vec<Action>) {
        let (Some(view), Some(wal)) = (&self.view, &self.server.wal) else {
            return;
        };
        let confirmed = matches!(
            self.lease,
            Lease::Held {
                failing_since: None,
                ..
            }
        );
        // Another leader may have forgotten a member.
        if !view.is_unlocked() && !view.is_led_by(&self.local.name) {
            self.memory
                .slots
                .seen
                .retain(|name, _| view.status.retain_slots.contains(name));
        }
        let leads = wal.is_primary() || self.global.standby_cluster.is_some();
        // The lower position would replace the proof of the loss.
        if !confirmed || !view.is_led_by(&self.local.name) || !leads || self.has_lost_wal() {
            return;
        }
        let flushed = self.flushed_wal(view, wal);
        let mut status = published(
            &self.local,
            wal,
            view,
            &self.global,
            &mut self.memory.slots,
            now,
        );
        status.flushed = flushed;
        if self.published.status.as_ref() != Some(&status) || view.status != status {
            self.published.status = Some(status.clone());
            actions.push(Action::WriteStatus(status));
        }
        let map = self.failsafe_members(view);
        if map != view.failsafe {
            self.write_failsafe(map, now, actions);
        }
    }

    /// Makes the next pass publish the member key, because a field that the shell adds has changed.
    pub fn republish_member(&mut self) {
        self.published.member = None;
    }

    /// Publishes the member key after every regular pass, and immediately if a field changes on which other members act.
    pub(crate) fn publish_member(&mut self, now: Moment, actions: &mut Vec<Action>) {
        let mut data = member::data(
            &self.local,
            &self.global,
            &self.memory,
            &self.server,
            self.job.as_ref(),
        );
        data.may_have_diverged |= self.may_share_timeline_number();
        data.short_lease = self.accepts_short_lease();
        data.upgrade = self.upgrade_progress(now);
        let missing = self
            .view
            .as_ref()
            .is_some_and(|view| view.member(&self.local.name).is_none());
        let due =
            now.since(self.published.at) + Duration::from_millis(200) >= self.global.loop_wait;
        let is_published = self.published.member.as_ref().is_some_and(|published| {
            let calm = |data: &MemberData| MemberData {
                xlog_location: None,
                receive_lsn: None,
                replay_lsn: None,
                ..data.clone()
            };
            calm(published) == calm(&data)
        });
        if missing || due || !is_published {
            self.published.member = Some(data.clone());
            self.published.at = now;
            actions.push(Action::PublishMember(Box::new(data)));
        }
    }
}
