//! Shortens the lease of the leader key to `leader_ttl`. Member keys, failsafe promises, and all waits for other members keep `ttl`.
//!
//! Why it is safe, also beside a member that joins later and does not know the setting:
//!
//! 1. Other members learn the end of a lease from the store. On Kubernetes and Consul, the leader's record contains its duration.
//! 2. Members assume that a leader key which expires has existed for `ttl`, so that no leadership fits between two of their reads. A
//!    key is therefore acquired, adopted, and created again after failsafe promises for `ttl`, and shortened only `ttl` later.
//! 3. A request for a shorter lease may be applied although its response is lost. The leader relies on the shorter lease from the
//!    moment when it sends the request. It relies on a longer one only after the response.
//! 4. A new agent does not know which lease its predecessor held, and assumes the short one.

use std::time::Duration;

use primacy_config::{GlobalConfig, WatchdogMode, renewal_interval};
use primacy_model::{Cluster, Member};

use super::deadlines::device_timeout;
use super::state::Lease;
use crate::decision::LogLevel;
use crate::machine::{Action, Machine};
use crate::time::Moment;

#[derive(Debug, Default)]
pub(crate) struct ShortLease {
    /// The earliest time for a short lease. `None` unless this member leads by a lease of the store.
    allowed_at: Option<Moment>,
    /// The short lease that the leader key may have.
    in_use: Option<Duration>,
    /// The short lease of the last confirmed renewal.
    confirmed: Option<Duration>,
}

/// Returns the members that keep `leader_ttl` from having an effect.
pub fn members_without_short_lease(cluster: &Cluster) -> impl Iterator<Item = &Member> {
    // On Kubernetes, a pod is a member before its agent has published anything.
    let members = cluster.members.iter();
    members.filter(|member| member.data.api_url.is_some() && !member.data.short_lease)
}

/// Returns `leader_ttl` if it has an effect in this cluster. A pause has no failovers, so a short lease would only be a risk.
pub fn short_lease(global: &GlobalConfig, cluster: &Cluster) -> Option<Duration> {
    let applies = |_: &Duration| members_without_short_lease(cluster).next().is_none();
    global.leader_ttl.filter(|_| !global.pause).filter(applies)
}

impl Machine {
    /// Returns the duration of the lease in the pending request.
    pub fn requested_ttl(&self) -> Duration {
        self.heartbeat.requested_ttl
    }

    /// Returns whether this member can lead with `leader_ttl`. Its watchdog must outlast a failed renewal, and is activated only under
    /// a lease of `ttl`.
    pub(crate) fn accepts_short_lease(&self) -> bool {
        let Some(lease) = self.global.leader_ttl else {
            return false;
        };
        let is_active = self.memory.watchdog.active;
        let uses_watchdog = match self.local.watchdog.mode {
            WatchdogMode::Off => false,
            WatchdogMode::Automatic => is_active || self.server.watchdog_usable,
            WatchdogMode::Required => true,
        };
        !uses_watchdog
            || device_timeout(&self.local.watchdog, lease) > 2 * renewal_interval(lease)
                && (is_active || self.lease == Lease::None)
    }

    /// Returns the longest timeout of the watchdog that the short lease permits.
    pub(crate) fn watchdog_limit(&self) -> Duration {
        let lease = self.heartbeat.short.in_use;
        // A margin that was raised meanwhile applies from the next renewal on, which requests `ttl`.
        let limit =
            |lease| device_timeout(&self.local.watchdog, lease).max(2 * renewal_interval(lease));
        lease.map_or(Duration::MAX, limit)
    }

    /// Returns the time between two renewals.
    pub(crate) fn renewal_interval(&self) -> Duration {
        self.within_short_lease(self.global.loop_wait)
    }

    pub(crate) fn within_short_lease(&self, time: Duration) -> Duration {
        let lease = self.heartbeat.short.in_use;
        lease.map_or(time, |lease| time.min(renewal_interval(lease)))
    }

    fn cluster_short_lease(&self) -> Option<Duration> {
        let view = self.view.as_ref().or(self.last_healthy.as_ref())?;
        short_lease(&self.global, view)
    }

    /// Tracks how long this member has led. Other members make a pass per renewal, because their watch may be connected to the
    /// leader's host, and then reports no expiry.
    pub(super) fn follow_short_lease(&mut self, now: Moment) {
        if self.lease == Lease::None {
            self.heartbeat.short = ShortLease::default();
            if let Some(lease) = self.cluster_short_lease() {
                let due = self.passes.observing_since + renewal_interval(lease);
                self.passes.next = self.passes.next.min(due);
            }
        } else if self.failsafe_holds(now) {
            self.heartbeat.short.allowed_at = None;
            self.heartbeat.short.in_use = None;
        } else {
            let allowed_at = &mut self.heartbeat.short.allowed_at;
            allowed_at.get_or_insert(now + self.global.ttl);
        }
    }

    /// Chooses the duration of the lease for the renewal that is sent now.
    pub(super) fn choose_lease(&mut self, now: Moment) {
        let wanted = self.cluster_short_lease();
        let wanted = wanted.filter(|_| self.accepts_short_lease());
        let Lease::Held {
            until,
            failing_since,
        } = &mut self.lease
        else {
            return;
        };
        let short = &mut self.heartbeat.short;
        let is_allowed = short.allowed_at.is_some_and(|at| now >= at)
            && (failing_since.is_none() || short.in_use.is_some());
        let wanted = wanted.filter(|_| is_allowed);
        if let Some(lease) = wanted {
            short.in_use = Some(short.in_use.map_or(lease, |held| held.min(lease)));
            *until = (now + lease).min(*until);
        }
        self.heartbeat.requested_ttl = wanted.unwrap_or(self.global.ttl);
    }

    /// Records that the store has confirmed the requested lease.
    pub(super) fn confirm_lease(&mut self, actions: &mut Vec<Action>) {
        let requested = self.heartbeat.requested_ttl;
        let short = &mut self.heartbeat.short;
        short.in_use = (requested < self.global.ttl).then_some(requested);
        if std::mem::replace(&mut short.confirmed, short.in_use) != short.in_use {
            let text = format!(
                "the leader key now has a lease of {} s",
                requested.as_secs()
            );
            actions.push(Action::Log(LogLevel::Info, text));
            // The member key must leave the previous lease, which is no longer renewed.
            self.published.member = None;
            self.passes.rerun_requested = true;
        }
    }
}
