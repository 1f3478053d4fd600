//! Failsafe mode beside the heartbeat (the rules and why they are safe: `mod.rs`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use jiff::Timestamp;
use primacy_model::{Cluster, JournalKind, Lsn, MemberName};

use super::bridge;
use super::state::{
    FailsafeAnswer, FailsafeLeader, FailsafePromise, FailsafeReply, FailsafeVerdict,
};
use crate::decision::{LogLevel, Step, StoreStep};
use crate::lease::lost_lease;
use crate::lease::state::Lease;
use crate::machine::{Action, Machine, Pass};
use crate::reasons::Reasons;
use crate::time::Moment;
use crate::{failsafe, slots};

/// Maximum duration of a promise, regardless of the leader's `ttl`.
const PROMISE_MAX: Duration = Duration::from_secs(3600);

impl Machine {
    /// Returns the last value of `/failsafe` that was seen. Returns `None` without the key, or if it serves a bridge: clients take the
    /// value as a sign of `failsafe_mode: true`.
    pub fn failsafe_map(&self) -> Option<&BTreeMap<MemberName, String>> {
        let is_bridge = self.global.bridges_outages || bridge::is_marked(&self.asking.seen);
        (self.asking.has_seen && !is_bridge).then_some(&self.asking.seen)
    }

    /// Returns the last known API addresses of the members. They outlast an outage of the store, and the expiry of the leader's member key.
    pub fn member_urls(&self) -> BTreeSet<String> {
        let views = self.view.iter().chain(&self.last_healthy);
        let members = views.flat_map(|view| &view.members);
        let urls = members.filter_map(|member| member.data.api_url.as_ref());
        urls.chain(self.asking.seen.values()).cloned().collect()
    }

    /// Until when failsafe mode holds: for a leader its right to write, for others their promise.
    pub fn failsafe_until(&self) -> Option<Moment> {
        match (&self.memory.failsafe, self.lease) {
            (failsafe, Lease::Held { until, .. })
                if failsafe.verdict == Some(FailsafeVerdict::Accepted) =>
            {
                Some(until)
            }
            (failsafe, _) => failsafe.promise.as_ref().map(|promise| promise.until),
        }
    }

    /// Returns whether this member leads by its lease in the store, so that it needs no earlier promise.
    pub fn is_lease_renewed(&self) -> bool {
        matches!(
            self.lease,
            Lease::Held {
                failing_since: None,
                ..
            }
        )
    }

    pub(crate) fn saw_failsafe_map(&mut self, cluster: &Cluster, now: Moment) {
        let asking = &mut self.asking;
        let arrived = asking.last_written.as_ref().is_none_or(|(map, sent)| {
            // A write is applied within `ttl`, or never.
            *map == cluster.failsafe || now.since(*sent) >= self.global.ttl
        });
        if arrived || !cluster.is_led_by(&self.local.name) {
            asking.written.clear();
            asking.last_written = None;
            asking.emptied = false;
            asking.marked = false;
        }
        asking.seen.clone_from(&cluster.failsafe);
        asking.has_seen = cluster.has_failsafe;
        asking.support.record(cluster);
        self.memory.failsafe.is_listed = cluster.failsafe.contains_key(&self.local.name);
        if self.global.bridges_outages && self.failsafe_holds(now) {
            // The store is back, and the bridge may end before the next regular renewal.
            self.heartbeat.next_renewal = now;
        }
    }

    /// Records whether the view that has just arrived has a leader.
    pub(crate) fn track_leaderless(&mut self, now: Moment) {
        let period = &mut self.memory.failsafe.leaderless;
        let is_unlocked = self.view.as_ref().is_some_and(Cluster::is_unlocked);
        *period =
            is_unlocked.then(|| bridge::extend(*period, self.read.sent_at, now, self.global.ttl));
    }

    /// Returns the value for `/failsafe`: all members with an address, or none if this leader will not ask for promises.
    pub(crate) fn failsafe_members(&self, view: &Cluster) -> BTreeMap<MemberName, String> {
        let bridges = self.global.bridges_outages
            && self.global.standby_cluster.is_none()
            && self.asking.support.is_complete(view);
        if !self.global.failsafe_mode && !bridges {
            return BTreeMap::new();
        }
        let addresses = view.members.iter();
        let mut map: BTreeMap<MemberName, String> = addresses
            .filter_map(|member| Some((member.name.clone(), member.data.api_url.clone()?)))
            .collect();
        let mark = if bridges { bridge::MARK } else { "" };
        map.insert(self.local.name.clone(), self.local.api_url.clone() + mark);
        map
    }

    /// Empties `/failsafe` before the leader key is released, so that no member waits for the end of a bridge.
    pub(crate) fn end_bridging(&mut self, now: Moment, actions: &mut Vec<Action>) {
        // A member that releases a lock which it did not want has no lease, and another leader may rely on the key.
        if self.global.bridges_outages
            && self.memory.failsafe.is_listed
            && self.lease != Lease::None
        {
            self.write_failsafe(BTreeMap::new(), now, actions);
        }
    }

    /// Writes `/failsafe`. Until the key is read again, it may have the old or the new value.
    pub(crate) fn write_failsafe(
        &mut self,
        map: BTreeMap<MemberName, String>,
        now: Moment,
        actions: &mut Vec<Action>,
    ) {
        let asking = &mut self.asking;
        // Two writes with unknown outcomes may be applied in either order.
        let entries = map.iter().map(|(name, url)| (name.clone(), url.clone()));
        asking.written.extend(entries);
        asking.emptied |= map.is_empty();
        asking.marked |= bridge::is_marked(&map);
        asking.last_written = Some((map.clone(), now));
        actions.push(Action::WriteFailsafe(map));
    }

    /// Returns whether this member leads by promises.
    pub(crate) fn failsafe_holds(&self, now: Moment) -> bool {
        self.lease.is_held(now) && self.memory.failsafe.verdict == Some(FailsafeVerdict::Accepted)
    }

    pub(crate) fn may_ask_for_promises(&self) -> bool {
        let bridges = self.global.bridges_outages && self.memory.failsafe.is_listed;
        (self.global.failsafe_mode || bridges) && !self.global.pause
    }

    /// Returns when to request promises next.
    pub(crate) fn failsafe_due(&self) -> Option<Moment> {
        let Lease::Held {
            failing_since: Some(since),
            ..
        } = self.lease
        else {
            return None;
        };
        let refused = matches!(
            self.memory.failsafe.verdict,
            Some(FailsafeVerdict::Refused(_))
        );
        let idle = !self.may_ask_for_promises()
            || self.memory.demotion.is_some()
            || !(self.may_accept_writes() || self.restarts_primary())
            || self.asking.is_pending
            || refused;
        (!idle).then(|| match self.asking.last {
            Some((asked, _)) if self.is_time_limited() => {
                (asked + self.global.loop_wait).min(self.bridge_stop_time(since))
            }
            Some((asked, _)) => asked + self.global.loop_wait,
            None => since + self.renewal_timeout(),
        })
    }

    /// Returns whether other members may count on the time limit of a bridge.
    fn is_time_limited(&self) -> bool {
        self.global.bridges_outages || self.asking.marked || bridge::is_marked(&self.asking.seen)
    }

    /// Returns when a bridge must be given up, so that PostgreSQL has time for a clean shutdown.
    fn bridge_stop_time(&self, failing_since: Moment) -> Moment {
        failing_since + bridge::MAX_DURATION.saturating_sub(self.global.retry_timeout)
    }

    pub(crate) fn ask_for_promises(
        &mut self,
        now: Moment,
        wall: Timestamp,
        actions: &mut Vec<Action>,
    ) {
        let (
            Some(due),
            Some(deadlines),
            Lease::Held {
                failing_since: Some(since),
                ..
            },
        ) = (self.failsafe_due(), self.deadlines(), self.lease)
        else {
            return;
        };
        if now < due {
            return;
        }
        let (seen, written) = (&self.asking.seen, &self.asking.written);
        let ttl = self.global.ttl;
        let is_limited = self.is_time_limited();
        let members = if self.asking.emptied {
            Err("the mode was off a moment ago, and /failsafe may be empty".into())
        } else if is_limited && now >= self.bridge_stop_time(since) {
            Err(format!(
                "the store has failed for {} s, and longer outages need failsafe_mode: true",
                now.since(since).as_secs()
            ))
        } else {
            failsafe::members_to_ask(&self.local.name, seen, written)
        };
        let relied_on = match is_limited {
            true => ttl.min((since + bridge::MAX_DURATION).since(now)),
            false => ttl,
        };
        self.asking.last = Some((now, relied_on));
        match members {
            Ok(members) => {
                self.asking.is_pending = true;
                let slots = self.slot_positions(now);
                actions.push(Action::AskFailsafe {
                    sent: now,
                    deadline: deadlines.of_promises(now),
                    members,
                    leader: failsafe::question(&self.situation(None, now, wall), slots),
                });
            }
            Err(reason) => self.refused(reason, now, wall, actions),
        }
    }

    fn slot_positions(&self, now: Moment) -> Option<BTreeMap<String, Lsn>> {
        let (wal, cluster) = (self.server.wal.as_ref()?, self.last_healthy.as_ref()?);
        let mut progress = self.memory.slots.clone();
        let published =
            slots::published(&self.local, wal, cluster, &self.global, &mut progress, now);
        Some(published.slots)
    }

    pub(crate) fn members_answered(
        &mut self,
        sent: Moment,
        answers: &BTreeMap<MemberName, FailsafeReply>,
        now: Moment,
        wall: Timestamp,
        actions: &mut Vec<Action>,
    ) {
        self.asking.is_pending = false;
        for (name, reply) in answers {
            if let FailsafeReply::Accepted(Some(position)) = reply {
                let positions = &mut self.memory.failsafe.positions;
                positions.insert(name.clone(), *position);
            }
        }
        let Some((_, ttl)) = self.asking.last.filter(|(asked, _)| *asked == sent) else {
            return;
        };
        // The store may have answered meanwhile, or the lease may have ended: neither is undone by late answers.
        let Lease::Held {
            until,
            failing_since: Some(_),
        } = &mut self.lease
        else {
            return;
        };
        match failsafe::verdict(answers) {
            FailsafeVerdict::Accepted => {
                *until = (*until).max(sent + ttl);
                let verdict = &mut self.memory.failsafe.verdict;
                if verdict.replace(FailsafeVerdict::Accepted).is_none() {
                    self.passes.rerun_requested = true;
                    let text = "failsafe mode: every member accepts this leader without the store";
                    self.record(JournalKind::Event, text.into(), now, wall, actions);
                }
            }
            FailsafeVerdict::Refused(reason) => self.refused(reason, now, wall, actions),
        }
    }

    /// Records a refusal, and demotes the primary without waiting for the store if its time is up.
    ///
    /// The cluster view may predate this member's last write, so it must not decide anything else, such as the synchronous standbys.
    fn refused(&mut self, reason: String, now: Moment, wall: Timestamp, actions: &mut Vec<Action>) {
        let text = format!("failsafe mode cannot keep the leadership: {reason}");
        actions.push(Action::Log(LogLevel::Warning, text.clone()));
        self.record(JournalKind::Event, text, now, wall, actions);
        self.memory.failsafe.verdict = Some(FailsafeVerdict::Refused(reason));
        let situation = self.situation(None, now, wall);
        let needs_store =
            self.view.is_some() && lost_lease(&situation, &mut Reasons::default()).is_none();
        if needs_store || matches!(self.pass, Pass::Acting(_)) {
            self.passes.rerun_requested = true;
        } else {
            self.decide(now, wall, actions);
        }
    }

    /// Stops relying on promises, because the store responds again or the leadership has ended.
    pub(crate) fn leave_failsafe(&mut self) {
        self.memory.failsafe.verdict = None;
        if self.lease != Lease::None {
            self.memory.failsafe.promise = None;
        }
        self.asking.last = None;
        self.asking.found_no_lock = false;
    }

    /// Returns whether promises keep the leadership after a renewal has found no lock. They do so once, and the next renewal creates the key.
    pub(crate) fn survives_expiry(&mut self, now: Moment) -> bool {
        let survives = self.failsafe_holds(now) && !self.asking.found_no_lock;
        self.asking.found_no_lock = survives;
        if survives {
            self.heartbeat.next_renewal = now;
        }
        survives
    }

    /// Records that the state of the lock is unknown.
    pub(crate) fn forget_expiry(&mut self) {
        self.asking.found_no_lock = false;
    }

    /// Another member asks this one to promise not to take over.
    pub(crate) fn asked_for_promise(
        &mut self,
        id: u64,
        leader: FailsafeLeader,
        now: Moment,
        wall: Timestamp,
        actions: &mut Vec<Action>,
    ) {
        let acquiring = self.heartbeat.acquisition_unverified
            || matches!(
                self.pass,
                Pass::Acting(
                    Step::Store(StoreStep::AcquireLeader { .. } | StoreStep::TakeOver(_))
                        | Step::AdoptLease
                )
            );
        let answer = failsafe::answer(&self.situation(None, now, wall), acquiring, &leader);
        let name = leader.name.clone();
        let promise = &mut self.memory.failsafe.promise;
        let text = match &answer {
            FailsafeAnswer::Accepted(_) => {
                let ttl = leader.ttl.unwrap_or_default().min(PROMISE_MAX);
                let mut until = now + self.global.ttl.max(ttl);
                if leader.is_bridging {
                    // No leader relies on a bridge for longer. The limit must not shorten an earlier promise.
                    let earlier = promise.as_ref().map_or(now, |promise| promise.until);
                    until = until.min(now + bridge::MAX_DURATION).max(earlier);
                }
                let before = promise.replace(FailsafePromise { leader, until });
                before
                    .is_none_or(|before| before.leader.name != name || before.until <= now)
                    .then(|| format!("failsafe mode: promised {name} not to take over"))
            }
            FailsafeAnswer::Off => None,
            FailsafeAnswer::RunningAsLeader => Some(format!(
                "failsafe mode: did not accept {name}, I may be the leader myself"
            )),
            FailsafeAnswer::OtherLeader(other) => Some(format!(
                "failsafe mode: did not accept {name}, {other} is known as the leader"
            )),
        };
        if let Some(text) = text {
            actions.push(Action::Log(LogLevel::Info, text.clone()));
            self.record(JournalKind::Event, text, now, wall, actions);
        }
        actions.push(Action::AnswerFailsafe { id, answer });
    }
}
