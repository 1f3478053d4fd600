//! How long the leader may be silent. A failover that was needless, or that would cost a new copy of the data, must be harder to cause.
//!
//! Only the deposed member knows that it was alive. It publishes a longer timeout in its member key. Every other member repeats that in
//! its own key, so the timeout survives restarts of single agents.

use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use primacy_config::{GlobalConfig, SynchronousMode};
use primacy_model::{Cluster, FalseAlarm, JournalKind, MemberName, Role, TakeoverMethod};

use super::Doubt;
use crate::lease::state::Lease;
use crate::machine::{Action, Machine};
use crate::time::Moment;

/// The default for a leader that would need an operator after a needless failover. Most pauses of a host or a network are shorter.
const WITHOUT_REPAIR: Duration = Duration::from_secs(5);

/// Factor by which a needless failover raises the timeout. A pause that has just exceeded it then has room to vary.
const RAISE: u32 = 3;

/// Time for which a raised timeout applies after the last long silence.
const RAISED_FOR: SignedDuration = SignedDuration::from_hours(1);

/// The limits of the leader's silence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SilenceTimeout {
    /// `primary_silence_timeout`, which sets the pace of the messages.
    pub setting: Duration,
    /// The silence after which the standbys replace the leader.
    pub effective: Duration,
    /// The silence after which the leader's lease has expired anyway.
    pub maximum: Duration,
}

impl SilenceTimeout {
    pub fn of(global: &GlobalConfig, cluster: &Cluster, wall: Timestamp) -> Self {
        let setting = global.primary_silence_timeout;
        let raised = Self::false_alarm(global, cluster, wall).map(|alarm| alarm.timeout);
        let unrepairable = Self::awaits_repair(global, cluster).then_some(WITHOUT_REPAIR);
        let effective = raised.max(unrepairable).unwrap_or_default().max(setting);
        SilenceTimeout {
            setting,
            effective: effective.min(global.ttl),
            maximum: global.ttl,
        }
    }

    /// Returns whether the longer default applies, because the leader could not rejoin by itself.
    pub fn awaits_repair(global: &GlobalConfig, cluster: &Cluster) -> bool {
        let leader = cluster.leader_member();
        !global.has_primary_silence_timeout && leader.is_some_and(|it| it.data.lacks_repair)
    }

    /// Returns the needless failover that determines the timeout.
    pub fn false_alarm(
        global: &GlobalConfig,
        cluster: &Cluster,
        wall: Timestamp,
    ) -> Option<FalseAlarm> {
        let published = cluster.members.iter().filter_map(|it| it.data.false_alarm);
        strongest(published, global, wall)
    }
}

/// A change of the setting ends an alarm. So does an end that is too far away, which comes from a wrong clock.
fn strongest(
    alarms: impl Iterator<Item = FalseAlarm>,
    global: &GlobalConfig,
    wall: Timestamp,
) -> Option<FalseAlarm> {
    let applies = |alarm: &FalseAlarm| {
        let remaining = alarm.until.duration_since(wall);
        alarm.setting.as_millis() == global.primary_silence_timeout.as_millis()
            && remaining.is_positive()
            && remaining < RAISED_FOR * 2
    };
    let alarms = alarms.filter(applies);
    alarms.max_by_key(|alarm| (alarm.timeout, alarm.until))
}

fn leads_alone(me: &MemberName, cluster: &Cluster) -> bool {
    cluster.is_led_by(me) && !Doubt::has_successor(me, cluster)
}

impl Machine {
    /// Returns the silence after which the standbys replace the leader, or zero if they never do.
    pub fn silence_timeout(&self, wall: Timestamp) -> Duration {
        let setting = self.global.primary_silence_timeout;
        let view = self.view.as_ref().filter(|_| !setting.is_zero());
        view.map_or(setting, |it| {
            SilenceTimeout::of(&self.global, it, wall).effective
        })
    }

    /// Raises the timeout if this member learns of its successor while its lease as a primary is still valid.
    pub(crate) fn note_false_alarm(
        &mut self,
        now: Moment,
        wall: Timestamp,
        actions: &mut Vec<Action>,
    ) {
        // The step that learns of a successor may also have begun the demotion, which ends `led`.
        self.raise_after_takeover(now, wall, actions);
        let (global, me) = (&self.global, &self.local.name);
        let Lease::Held { until, .. } = self.lease else {
            return;
        };
        let can_be_deposed = self.memory.role == Role::Primary
            && self.server.process.is_alive()
            && self.memory.demotion.is_none()
            && self.memory.shutdown.is_none()
            && global.synchronous_mode != SynchronousMode::Off
            && !global.primary_silence_timeout.is_zero()
            && !global.pause;
        if !can_be_deposed {
            self.memory.seal.led = None;
        } else if let Some(view) = self.view.as_ref().filter(|it| leads_alone(me, it)) {
            let timeout = SilenceTimeout::of(global, view, wall).effective;
            self.memory.seal.led = Some((until, timeout));
        }
    }

    fn raise_after_takeover(&mut self, now: Moment, wall: Timestamp, actions: &mut Vec<Action>) {
        let (global, me) = (&self.global, &self.local.name);
        let Some(view) = &self.view else { return };
        let memory = &mut self.memory.seal;
        let published = view.members.iter().filter_map(|it| it.data.false_alarm);
        memory.false_alarm = strongest(published.chain(memory.false_alarm), global, wall);
        let Some((until, timeout)) = memory.led.take_if(|_| !leads_alone(me, view)) else {
            return;
        };
        // Without transactions, the successor is in `/sync` before it has the leader key.
        let has_two_writes = self.local.takeover_method == TakeoverMethod::TwoWrites;
        let is_takeover = view
            .leader_name()
            .is_some_and(|it| view.sync.has_leader(it) || it == me && has_two_writes)
            && view.members.iter().all(|it| it.data.seals);
        if now < until && is_takeover {
            let timeout = (timeout * RAISE).min(global.ttl);
            memory.false_alarm = Some(FalseAlarm {
                setting: global.primary_silence_timeout,
                timeout,
                until: wall.saturating_add(RAISED_FOR).unwrap_or(wall),
            });
            let text = format!(
                "this primary was replaced although it was alive: for an hour, the members wait {} s for a silent leader",
                timeout.as_secs_f64()
            );
            self.record(JournalKind::Event, text, now, wall, actions);
        }
    }

    /// Keeps the timeout raised while the pauses continue.
    pub(crate) fn prolong_false_alarm(&mut self, silence: Duration, wall: Timestamp) {
        if let Some(alarm) = &mut self.memory.seal.false_alarm
            && silence >= alarm.setting
        {
            alarm.until = wall.saturating_add(RAISED_FOR).unwrap_or(wall);
        }
    }
}
