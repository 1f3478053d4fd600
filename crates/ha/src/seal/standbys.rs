//! Finds synchronous standbys for which commits wait in vain.
//!
//! PostgreSQL notices a lost host after `wal_sender_timeout`, a minute by default. So the agent of the primary ends a connection on
//! which nothing happens. That is always safe: the rules replace or remove a standby without a connection, and a live one connects
//! again. If no standby can take its place, the other stalled connections end with it, so that the rules do not choose one of them next.
//!
//! An idle connection does not show when its standby was lost. The pulses of the standby's agent do: if they stop, the silence counts
//! from the last one. Missing pulses alone end no connection, because the agent may only be restarting.

use std::collections::BTreeMap;
use std::time::Duration;

use primacy_config::GlobalConfig;
use primacy_model::{Cluster, Member, MemberName, Observation, StandbyConnection};

use super::Contact;
use crate::time::Moment;

/// Time between two observations while standbys confirm WAL, or fail to.
const INTERVAL: Duration = Duration::from_millis(250);

/// Time between two observations while nothing is written and no pulse is missing. Each costs a query.
const IDLE_INTERVAL: Duration = Duration::from_secs(2);

/// Maximum time for a confirmation if another standby has more WAL and can take the place of this one.
const REPLACEMENT_TIMEOUT: Duration = Duration::from_secs(1);

/// The same if the standby's pulses are missing too. The replacement is then complete within a second.
const LOST_HOST_TIMEOUT: Duration = Duration::from_millis(750);

/// Maximum time for the agent of a standby to respond. A standby whose agent responds may only have a slow disk.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// What a primary knows about its standbys.
#[derive(Clone, Debug, Default)]
pub struct StandbyWatch {
    connections: Vec<Watched>,
    pulses: BTreeMap<MemberName, LastPulse>,
    observed_at: Moment,
    is_busy: bool,
}

#[derive(Clone, Debug)]
struct Watched {
    connection: StandbyConnection,
    changed_at: Moment,
}

impl Watched {
    /// Returns whether the standby owes a confirmation, and has sent nothing between two observations.
    fn is_stalled(&self, now: Moment) -> bool {
        self.connection.has_unconfirmed_wal && now.since(self.changed_at) >= INTERVAL
    }
}

#[derive(Clone, Copy, Debug)]
struct LastPulse {
    received_at: Moment,
    /// When the next pulse is late by a whole interval.
    overdue_at: Moment,
}

/// A standby whose connection should be ended.
#[derive(Clone, Debug, PartialEq)]
pub struct SilentStandby {
    /// The standby, as it has published itself.
    pub member: Member,
    /// The last observation of its connection.
    pub connection: StandbyConnection,
    /// The beginning of its silence.
    pub since: Moment,
    /// If no other standby can take its place: the connection stays if its agent responds within this time.
    pub last_chance: Option<Duration>,
}

impl StandbyWatch {
    /// Returns whether commits may wait for a standby. One that is being added is not in `/sync` yet, and may be lost too.
    pub fn is_needed(cluster: &Cluster, server: &Observation) -> bool {
        let wal = server.wal.as_ref();
        !cluster.sync.standbys.is_empty()
            || wal.is_some_and(|it| !it.synchronous_standby_names.is_empty())
    }

    /// Returns when to observe the connections. A pulse can postpone that.
    pub fn next_observation(&self) -> Moment {
        let earliest = self.observed_at + INTERVAL;
        if self.is_busy {
            // Commits may wait, so observe at the moment from which a host counts as lost.
            let lost =
                |pulse: &LastPulse| pulse.overdue_at.max(pulse.received_at + LOST_HOST_TIMEOUT);
            let ahead = self
                .pulses
                .values()
                .map(lost)
                .filter(|at| *at > self.observed_at);
            return ahead.fold(earliest, Moment::min);
        }
        let overdue = self.pulses.values().map(|pulse| pulse.overdue_at);
        let first = overdue.fold(self.observed_at + IDLE_INTERVAL, Moment::min);
        first.max(earliest)
    }

    /// Records a pulse from the agent of a member.
    pub fn record_pulse(&mut self, sender: &MemberName, global: &GlobalConfig, now: Moment) {
        let pulse = LastPulse {
            received_at: now,
            overdue_at: now + 2 * Contact::interval(global.primary_silence_timeout),
        };
        self.pulses.insert(sender.clone(), pulse);
    }

    /// Forgets everything, because this member is not a primary with synchronous standbys.
    pub fn reset(&mut self, now: Moment) {
        *self = StandbyWatch {
            observed_at: now,
            ..StandbyWatch::default()
        };
    }

    /// Records that an observation has failed.
    pub fn record_failure(&mut self, now: Moment) {
        self.observed_at = now;
    }

    /// Records an observation. Returns whether a connection has ended.
    pub fn record(&mut self, connections: Vec<StandbyConnection>, now: Moment) -> bool {
        let before = std::mem::take(&mut self.connections);
        let previous =
            |new: &StandbyConnection| before.iter().find(|old| old.connection.pid == new.pid);
        let has_ended = before
            .iter()
            .any(|old| connections.iter().all(|new| new.pid != old.connection.pid));
        // A server that has responded after its agent stopped is on a live host.
        self.pulses.retain(|name, pulse| {
            let is_unchanged = |new: &StandbyConnection| {
                previous(new).is_some_and(|old| {
                    old.connection.flushed == new.flushed
                        && old.connection.last_message == new.last_message
                })
            };
            connections.iter().any(|new| {
                name.matches_application_name(&new.application_name)
                    && (self.observed_at < pulse.overdue_at || is_unchanged(new))
            })
        });
        self.observed_at = now;
        self.is_busy = false;
        for new in connections {
            let old = previous(&new);
            self.is_busy |=
                new.holds_up_commits || old.is_none_or(|old| old.connection.flushed != new.flushed);
            let changed_at = old
                .filter(|old| old.connection == new)
                .map_or(now, |old| old.changed_at);
            self.connections.push(Watched {
                connection: new,
                changed_at,
            });
        }
        has_ended
    }

    /// Returns the standbys that have held up commits for too long, after those that would hold them up next.
    pub fn silent(
        &self,
        cluster: &Cluster,
        global: &GlobalConfig,
        now: Moment,
    ) -> Vec<SilentStandby> {
        let overdue = self.overdue(cluster, global, now);
        if overdue.iter().all(|it| it.last_chance.is_none()) {
            return overdue;
        }
        let stalled = self
            .connections
            .iter()
            .filter(|it| !it.connection.holds_up_commits && it.is_stalled(now));
        let spares = stalled.filter_map(|watched| {
            let member = member_of(cluster, &watched.connection)?;
            let stays = member.data.tags.nosync() || must_stay_connected(member, global);
            (!stays).then(|| SilentStandby {
                member: member.clone(),
                connection: watched.connection.clone(),
                since: watched.changed_at,
                last_chance: Some(RESPONSE_TIMEOUT),
            })
        });
        spares.chain(overdue).collect()
    }

    /// Returns the standbys that have held up commits for too long.
    fn overdue(&self, cluster: &Cluster, global: &GlobalConfig, now: Moment) -> Vec<SilentStandby> {
        let timeout = global.standby_silence_timeout;
        let waiting = self
            .connections
            .iter()
            .filter(|it| it.connection.holds_up_commits);
        let silent = waiting.filter_map(|watched| {
            let Watched {
                connection,
                changed_at,
            } = watched;
            let member = member_of(cluster, connection).filter(|_| watched.is_stalled(now))?;
            let has_replacement = self.has_replacement(connection, cluster, global, now);
            if !has_replacement && must_stay_connected(member, global) {
                return None;
            }
            let last_pulse = self.pulses_ended_at(member, now);
            let limit = match (has_replacement, last_pulse) {
                (true, Some(_)) => timeout.min(LOST_HOST_TIMEOUT),
                (true, None) => timeout.min(REPLACEMENT_TIMEOUT),
                (false, _) => timeout.saturating_sub(RESPONSE_TIMEOUT),
            };
            let since = last_pulse.map_or(*changed_at, |at| at.min(*changed_at));
            (now.since(since) >= limit).then(|| SilentStandby {
                member: member.clone(),
                connection: connection.clone(),
                since,
                last_chance: (!has_replacement).then_some(RESPONSE_TIMEOUT),
            })
        });
        silent.collect()
    }

    fn pulses_ended_at(&self, member: &Member, now: Moment) -> Option<Moment> {
        let pulse = self.pulses.get(&member.name)?;
        (now >= pulse.overdue_at).then_some(pulse.received_at)
    }

    /// Returns whether a live standby has more WAL, and may be synchronous instead.
    fn has_replacement(
        &self,
        connection: &StandbyConnection,
        cluster: &Cluster,
        global: &GlobalConfig,
        now: Moment,
    ) -> bool {
        let site = cluster
            .leader_member()
            .and_then(|it| it.data.site.as_deref());
        self.connections
            .iter()
            .filter(|it| it.connection.flushed > connection.flushed && !it.is_stalled(now))
            .filter_map(|it| member_of(cluster, &it.connection))
            .any(|other| {
                self.pulses_ended_at(other, now).is_none()
                    && (global.synchronous_cross_site).admits(site, other.data.site.as_deref())
            })
    }
}

/// A standby connects again only after it has replayed its WAL, and strict mode would hold commits until then.
fn must_stay_connected(member: &Member, global: &GlobalConfig) -> bool {
    global.synchronous_mode_strict && member.data.has_replay_lag
}

fn member_of<'a>(cluster: &'a Cluster, connection: &StandbyConnection) -> Option<&'a Member> {
    let name = &connection.application_name;
    (cluster.members.iter()).find(|it| it.name.matches_application_name(name))
}

#[cfg(test)]
mod tests {
    use primacy_model::Lsn;

    use super::*;
    use crate::tests::world::World;

    const NEVER: u64 = u64::MAX;

    /// What happens to pg2, the synchronous standby, in milliseconds.
    struct Case {
        /// Clients write from then on.
        writes_from: u64,
        pulses_until: u64,
        confirms_until: u64,
        /// pg3 streams, and its agent sends pulses until then.
        spare_until: Option<u64>,
    }

    /// Returns when the connection to pg2 is ended if its agent does not respond, and the number of observations until then.
    fn run(case: &Case) -> (Option<u64>, usize) {
        let world = World::of("pg1");
        let (mut watch, mut observations) = (StandbyWatch::default(), 0);
        for millis in (0..30_000).step_by(10) {
            let now = Moment(Duration::from_millis(millis));
            for (name, until) in [("pg2", Some(case.pulses_until)), ("pg3", case.spare_until)] {
                // Pulses and observations are not in step.
                if millis % 250 == 20 && until.is_some_and(|until| millis <= until) {
                    watch.record_pulse(&name.into(), &world.global, now);
                }
            }
            if now < watch.next_observation() {
                continue;
            }
            let written = |until: u64| millis.min(until).saturating_sub(case.writes_from);
            let connection = |pid, until| StandbyConnection {
                pid,
                application_name: format!("pg{pid}"),
                has_unconfirmed_wal: written(until) < written(NEVER),
                holds_up_commits: pid == 2 && written(until) < written(NEVER),
                flushed: Lsn(written(until)),
                last_message: String::new(),
            };
            let mut connections = vec![connection(2, case.confirms_until)];
            connections.extend(case.spare_until.map(|until| connection(3, until)));
            watch.record(connections, now);
            observations += 1;
            if let Some(silent) = watch.silent(&world.cluster, &world.global, now).pop() {
                let end = now + silent.last_chance.unwrap_or_default();
                return (Some(end.0.as_millis() as u64), observations);
            }
        }
        (None, observations)
    }

    #[test]
    fn a_lost_host_is_replaced_within_a_second_and_removed_within_three() {
        for lost_at in (10_000..12_000).step_by(70) {
            // The primary is busy, or idle until the loss.
            for writes_from in [0, lost_at] {
                for (spare_until, expected) in [(Some(NEVER), 500..=1000), (None, 2250..=2750)] {
                    let (end, _) = run(&Case {
                        writes_from,
                        pulses_until: lost_at,
                        confirms_until: lost_at,
                        spare_until,
                    });
                    let waited = end.unwrap() - lost_at;
                    assert!(expected.contains(&waited), "{waited} ms from {lost_at}");
                }
            }
        }
    }

    #[test]
    fn a_busy_primary_keeps_a_quarter_of_a_second_for_the_replacement() {
        for lost_at in (10_000..10_500).step_by(10) {
            let (end, _) = run(&Case {
                writes_from: 0,
                pulses_until: lost_at,
                confirms_until: lost_at,
                spare_until: Some(NEVER),
            });
            assert!(end.unwrap() - lost_at <= 750, "{end:?} from {lost_at}");
        }
    }

    #[test]
    fn a_standby_that_confirms_stays_although_its_agent_is_down() {
        for writes_from in [0, 20_000] {
            let (end, _) = run(&Case {
                writes_from,
                pulses_until: 10_000,
                confirms_until: NEVER,
                spare_until: Some(NEVER),
            });
            assert_eq!(end, None);
        }
    }

    #[test]
    fn a_stall_counts_from_its_beginning_if_the_pulses_go_on_or_ended_long_before() {
        for pulses_until in [NEVER, 5_000] {
            let (end, _) = run(&Case {
                writes_from: 0,
                pulses_until,
                confirms_until: 10_000,
                spare_until: Some(NEVER),
            });
            assert!((11_000..=11_250).contains(&end.unwrap()), "{end:?}");
        }
    }

    #[test]
    fn a_standby_whose_pulses_are_missing_replaces_no_other() {
        let (end, _) = run(&Case {
            writes_from: 0,
            pulses_until: 10_000,
            confirms_until: 10_000,
            spare_until: Some(10_010),
        });
        // The last pulse came at 9,770.
        assert_eq!(end, Some(12_270));
    }

    #[test]
    fn a_spare_that_stalls_too_is_ended_instead_of_chosen() {
        let world = World::of("pg1");
        let at = |seconds| Moment(Duration::from_secs(seconds));
        // The primary has sent the WAL up to 9.
        let connection = |pid, flushed| StandbyConnection {
            pid,
            application_name: format!("pg{pid}"),
            has_unconfirmed_wal: flushed < 9,
            holds_up_commits: pid == 2 && flushed < 9,
            flushed: Lsn(flushed),
            last_message: String::new(),
        };
        for (what, synchronous, spare, expected) in [
            ("both stall", 5, [5, 5], &[3, 2][..]),
            ("the spare stalls with more WAL", 5, [6, 6], &[3, 2]),
            ("the spare has all WAL", 5, [9, 9], &[2]),
            ("the spare catches up", 5, [1, 2], &[2]),
            ("no commit waits", 9, [5, 5], &[]),
        ] {
            let mut watch = StandbyWatch::default();
            for (now, flushed) in [at(0), at(2)].into_iter().zip(spare) {
                watch.record(
                    vec![connection(2, synchronous), connection(3, flushed)],
                    now,
                );
            }
            let silent = watch.silent(&world.cluster, &world.global, at(2));
            let ended = Vec::from_iter(silent.iter().map(|it| it.connection.pid));
            assert_eq!(ended, expected, "{what}");
        }
    }

    #[test]
    fn strict_mode_keeps_the_connection_of_its_last_standby_while_replay_lags() {
        let (mut world, mut watch) = (World::of("pg1"), StandbyWatch::default());
        world.global.synchronous_mode_strict = true;
        let connection = StandbyConnection {
            pid: 2,
            application_name: "pg2".into(),
            has_unconfirmed_wal: true,
            holds_up_commits: true,
            flushed: Lsn(1),
            last_message: String::new(),
        };
        watch.record(vec![connection], Moment::default());
        for lags in [false, true] {
            world.cluster.members[1].data.has_replay_lag = lags;
            let silent = watch.silent(
                &world.cluster,
                &world.global,
                Moment(Duration::from_secs(5)),
            );
            assert_eq!(silent.is_empty(), lags);
        }
    }

    #[test]
    fn an_idle_primary_observes_every_other_second() {
        let idle = Case {
            writes_from: NEVER,
            pulses_until: NEVER,
            confirms_until: NEVER,
            spare_until: Some(NEVER),
        };
        assert_eq!(run(&idle), (None, 15));
    }
}
