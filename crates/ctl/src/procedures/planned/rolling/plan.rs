//! Decides which members a rolling restart restarts, in which order, and when it may continue.

use std::collections::BTreeMap;
use std::fmt;

use jiff::Timestamp;
use primacy_config::SynchronousMode;
use primacy_model::{Lsn, Member, MemberName, readable_size};

use crate::procedures::planned::require;
use crate::procedures::planned::snapshot::{Snapshot, Status};

/// Parameters that a standby needs at least as high as its primary.
const MATCHED_PARAMETERS: [&str; 5] = [
    "max_connections",
    "max_locks_per_transaction",
    "max_prepared_transactions",
    "max_wal_senders",
    "max_worker_processes",
];

/// The members that need a restart.
#[derive(Clone, Copy)]
pub(super) enum Selection {
    All,
    /// Those whose server started before this time of this host's clock.
    StartedBefore(Timestamp),
    /// Those with a pending restart, or with a newer PostgreSQL installed.
    Pending,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    RestartStandby(MemberName),
    /// Contains the reason why no switchover replaces this step.
    RestartLeader(MemberName, String),
    /// Contains the leader. Its demotion restarts its server.
    Switchover(MemberName),
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Step::RestartStandby(name) => write!(f, "restart {name}"),
            Step::RestartLeader(name, reason) => write!(
                f,
                "restart the leader {name} in place, because {reason}. Writes stop until it runs again"
            ),
            Step::Switchover(name) => write!(
                f,
                "switch over to a standby, which restarts {name}. Writes stop for about a second"
            ),
        }
    }
}

pub(super) struct Plan {
    /// The members at the start. Each must be back before the next step.
    members: Vec<MemberName>,
    /// The start time of each server to restart. Any other time shows a restart, whatever the clocks say.
    selected: BTreeMap<MemberName, Timestamp>,
    selection: Selection,
    may_switch_over: bool,
    /// A standby could take over at the start. One that was just restarted needs a moment to be a candidate again.
    had_candidate: bool,
    /// The number of synchronous standbys at the start.
    synchronous: usize,
}

impl Plan {
    /// `outdated` names the members on which a newer PostgreSQL is installed.
    pub(super) fn new(
        snapshot: &Snapshot,
        selection: Selection,
        outdated: &[&str],
        may_switch_over: bool,
    ) -> Self {
        let select = |name: &MemberName| {
            let status = snapshot.status(name).ok()?;
            let is_selected = match selection {
                Selection::All => true,
                Selection::StartedBefore(time) => {
                    status.started_at.duration_since(time) < status.clock_offset
                }
                Selection::Pending => {
                    status.has_pending_restart || outdated.contains(&name.as_str())
                }
            };
            is_selected.then(|| (name.clone(), status.started_at))
        };
        // The leader may leave out a member that cannot take over.
        let is_synchronous = |it: &&Member| {
            snapshot.cluster.sync.has_standby(&it.name) && !it.data.tags.nofailover()
        };
        Plan {
            members: snapshot.statuses.keys().cloned().collect(),
            selected: snapshot.statuses.keys().filter_map(select).collect(),
            selection,
            may_switch_over,
            had_candidate: !candidates(snapshot).is_empty(),
            synchronous: synchronous_candidates(snapshot)
                .filter(is_synchronous)
                .count(),
        }
    }

    pub(super) fn is_due(&self, snapshot: &Snapshot, name: &MemberName) -> bool {
        let started_at = self.selected.get(name);
        started_at.is_some_and(|at| {
            snapshot
                .status(name)
                .ok()
                .is_none_or(|it| it.started_at == *at)
        })
    }

    /// Returns the remaining steps.
    pub(super) fn steps(&self, snapshot: &Snapshot) -> Result<Vec<Step>, String> {
        let (leader, status) = snapshot.leader()?;
        let standbys = snapshot.standbys().map(|it| &it.name);
        let mut due: Vec<_> = standbys.filter(|it| self.is_due(snapshot, it)).collect();
        due.sort_by_key(|it| snapshot.cluster.sync.has_standby(it));
        let restart = |name: &MemberName| Step::RestartStandby(name.clone());
        let mut steps: Vec<Step> = due.into_iter().map(restart).collect();
        if !self.is_due(snapshot, &leader.name) {
            return Ok(steps);
        }
        let in_place = |reason: &str| Step::RestartLeader(leader.name.clone(), reason.into());
        if let Some(parameter) = lowered(status) {
            let reason = format!("the standbys cannot lower {parameter} before it");
            steps.insert(0, in_place(&reason));
        } else if !self.may_switch_over {
            steps.push(in_place("--no-switchover is given"));
        } else if !self.had_candidate {
            steps.push(in_place("no standby can take over"));
        } else {
            steps.push(Step::Switchover(leader.name.clone()));
        }
        Ok(steps)
    }

    /// Returns why the next step must wait. `mark` is a position that the leader had after the last step.
    pub(super) fn require_ready(&self, snapshot: &Snapshot, mark: Lsn) -> Result<(), String> {
        require_healthy(snapshot)?;
        // A restarting standby publishes `nosync`, so the tags do not show how many there will be.
        require_synchronous(snapshot, self.synchronous)?;
        for name in &self.members {
            let status = snapshot.status(name)?;
            if self.is_due(snapshot, name) {
                // A standby reads the lower value of its primary from the WAL.
                require!(
                    lowered(status).is_none() || status.replayed >= mark,
                    "{name} has not replayed the leader's restart yet"
                );
            } else if matches!(self.selection, Selection::Pending) {
                require!(
                    !status.has_pending_restart || !self.selected.contains_key(name),
                    "{name} was restarted, and still has a pending restart. `primacy list` shows the reason"
                );
            }
        }
        Ok(())
    }
}

/// Returns why the cluster cannot spare a member now.
pub(super) fn require_healthy(snapshot: &Snapshot) -> Result<(), String> {
    let Snapshot {
        cluster, global, ..
    } = snapshot;
    snapshot.require_unpaused()?;
    require!(
        cluster.failover.is_none(),
        "a switchover is requested. Wait for it, or delete it with `primacy flush`"
    );
    let (leader, upstream) = snapshot.leader()?;
    require!(
        upstream.is_primary || upstream.is_standby_leader,
        "the leader {} is not promoted yet",
        leader.name
    );
    for Member { name, data, .. } in snapshot.standbys() {
        let status = snapshot.status(name)?;
        // A standby opens a new stream only when it has replayed its own WAL.
        let streams_later = status.is_replaying_local_wal || status.is_replay_delayed;
        if data.tags.nostream() || data.tags.nofailover() && streams_later {
            continue;
        }
        require!(
            status.streams && status.timeline == upstream.timeline && !status.is_replay_paused,
            "{name} does not stream from the leader, or does not replay. `primacy check` prints the reason"
        );
        let lag = status.position.behind(upstream.position);
        require!(
            lag <= global.maximum_lag_on_failover,
            "{name} is {} behind, more than maximum_lag_on_failover",
            readable_size(lag)
        );
    }
    // The leader may leave out a member that cannot take over.
    let eligible = synchronous_candidates(snapshot).filter(|it| !it.data.tags.nofailover());
    require_synchronous(snapshot, eligible.count())
}

/// Fails unless this number of standbys is synchronous, or as many of them as the settings ask for.
fn require_synchronous(snapshot: &Snapshot, count: usize) -> Result<(), String> {
    let (cluster, global, (leader, _)) = (&snapshot.cluster, &snapshot.global, snapshot.leader()?);
    let wanted = match global.synchronous_mode {
        SynchronousMode::Off => 0,
        SynchronousMode::On => count.min(global.synchronous_node_count as usize),
        SynchronousMode::Quorum => count,
    };
    let confirmed = match cluster.sync.has_leader(&leader.name) {
        true => cluster.sync.standbys.len(),
        false => 0,
    };
    require!(
        confirmed >= wanted,
        "the cluster has {confirmed} of {wanted} synchronous standbys"
    );
    Ok(())
}

/// Returns the standbys to which a switchover is allowed.
pub(super) fn candidates(snapshot: &Snapshot) -> Vec<&Member> {
    let is_asynchronous = snapshot.global.synchronous_mode == SynchronousMode::Off;
    let may_lead = |it: &&Member| {
        !it.data.tags.nofailover()
            && !it.data.tags.nostream()
            && (is_asynchronous || snapshot.cluster.sync.has_standby(&it.name))
    };
    snapshot.standbys().filter(may_lead).collect()
}

/// Returns the standby during whose restart all commits wait.
pub(super) fn indispensable_standby(snapshot: &Snapshot) -> Option<&MemberName> {
    let global = &snapshot.global;
    let is_strict =
        global.synchronous_mode != SynchronousMode::Off && global.synchronous_mode_strict;
    match Vec::from_iter(synchronous_candidates(snapshot))[..] {
        [only] if is_strict => Some(&only.name),
        _ => None,
    }
}

fn synchronous_candidates(snapshot: &Snapshot) -> impl Iterator<Item = &Member> {
    snapshot.standbys().filter(|it| {
        !it.data.tags.nosync() && !it.data.tags.nostream() && it.replicates_from().is_none()
    })
}

/// Returns a parameter that standbys must match, and that a restart lowers.
fn lowered(status: &Status) -> Option<&'static str> {
    MATCHED_PARAMETERS.into_iter().find(|name| {
        let values = status.pending.reasons.get(*name);
        values.is_some_and(|(old, new)| {
            new.parse::<u64>()
                .is_ok_and(|new| Some(new) < old.parse().ok())
        })
    })
}

#[cfg(test)]
mod tests {
    use itertools::Itertools;
    use jiff::SignedDuration;
    use primacy_model::{SyncState, Timeline};
    use serde_json::json;

    use super::*;
    use crate::procedures::planned::snapshot::tests::{POSITION, assert_obstacle};

    type Change = fn(&mut Snapshot);

    /// `a` leads, and `b` is its synchronous standby.
    fn cluster(change: Change) -> Snapshot {
        let mut snapshot =
            Snapshot::of("demo", &["a", "b", "c"], json!({"synchronous_mode": true}));
        snapshot.cluster.sync = SyncState {
            leader: Some("a".into()),
            standbys: vec!["b".into()],
            ..SyncState::default()
        };
        change(&mut snapshot);
        snapshot
    }

    fn pend(snapshot: &mut Snapshot, member: &str, value: &str) {
        let status = snapshot.edit(member);
        status.has_pending_restart = true;
        status.pending =
            json!({"max_connections": {"old_value": "100", "new_value": value}}).into();
    }

    fn at(seconds: i64) -> Timestamp {
        Timestamp::from_second(seconds).unwrap()
    }

    fn order(plan: &Plan, snapshot: &Snapshot) -> String {
        let word = |step| match step {
            Step::RestartStandby(name) => name.to_string(),
            Step::RestartLeader(name, _) => format!("leader:{name}"),
            Step::Switchover(name) => format!("switch:{name}"),
        };
        plan.steps(snapshot)
            .unwrap()
            .into_iter()
            .map(word)
            .join(" ")
    }

    #[test]
    fn a_restarted_synchronous_standby_is_awaited_for_the_switchover() {
        let before = cluster(|it| it.tag("c", "nosync"));
        let plan = Plan::new(&before, Selection::All, &[], true);
        let after = cluster(|it| {
            for name in ["b", "c"] {
                it.tag(name, "nosync");
                it.edit(name).started_at = at(60);
            }
            it.cluster.sync.standbys.clear();
        });
        assert_eq!(order(&plan, &after), "switch:a");
        let obstacle = plan.require_ready(&after, POSITION).unwrap_err();
        assert_eq!(obstacle, "the cluster has 0 of 1 synchronous standbys");
    }

    #[test]
    fn order_of_the_steps() {
        use Selection::{All, Pending, StartedBefore};
        let rows: [(Selection, Change, &str); 9] = [
            (All, |_| {}, "c b switch:a"),
            (All, |it| it.tag("b", "nofailover"), "c b leader:a"),
            (All, |it| pend(it, "a", "200"), "c b switch:a"),
            (All, |it| pend(it, "a", "99"), "leader:a c b"),
            (Pending, |_| {}, ""),
            (Pending, |it| pend(it, "b", "99"), "b"),
            (
                StartedBefore(at(50)),
                |it| it.edit("c").started_at = at(60),
                "b switch:a",
            ),
            (
                StartedBefore(at(50)),
                |it| {
                    it.edit("c").started_at = at(60);
                    it.edit("c").clock_offset = SignedDuration::from_secs(20);
                },
                "c b switch:a",
            ),
            (
                StartedBefore(at(50)),
                |it| it.edit("a").clock_offset = SignedDuration::from_secs(-60),
                "c b",
            ),
        ];
        for (selection, change, expected) in rows {
            let snapshot = cluster(change);
            let plan = Plan::new(&snapshot, selection, &[], true);
            assert_eq!(order(&plan, &snapshot), expected);
        }
        let snapshot = cluster(|_| {});
        let outdated = Plan::new(&snapshot, Pending, &["a", "c"], false);
        assert_eq!(order(&outdated, &snapshot), "c leader:a");
    }

    #[test]
    fn the_plan_follows_restarts_and_a_new_leader() {
        let plan = Plan::new(&cluster(|_| {}), Selection::All, &[], true);
        let later = cluster(|it| {
            // This clock was set back.
            it.edit("a").started_at = at(-5);
            it.cluster.leader.as_mut().unwrap().name = "b".into();
            it.cluster.sync.standbys = vec!["a".into()];
        });
        assert_eq!(order(&plan, &later), "c switch:b");
    }

    #[test]
    fn obstacles_of_the_next_step() {
        let rows: [(Change, &str); 13] = [
            (|_| {}, ""),
            (|it| it.global.pause = true, "is paused"),
            (|it| it.cluster.leader = None, "has no leader"),
            (|it| it.remove("c"), "c has left"),
            (|it| it.edit("c").streams = false, "c does not stream"),
            (
                |it| it.edit("c").timeline = Some(Timeline(2)),
                "c does not stream",
            ),
            (
                |it| {
                    it.edit("c").streams = false;
                    it.tag("c", "nostream");
                },
                "",
            ),
            (|it| it.edit("c").position = Lsn(1), "behind"),
            (|it| it.cluster.sync.standbys.clear(), "0 of 1"),
            (
                |it| it.global.synchronous_mode = SynchronousMode::Quorum,
                "1 of 2",
            ),
            (|it| it.global.synchronous_node_count = 5, "1 of 2"),
            (|it| it.edit("c").replayed = Lsn(1), "c has not replayed"),
            (
                |it| it.edit("c").started_at = at(9),
                "still has a pending restart",
            ),
        ];
        let lowering = |change: Change| {
            let mut snapshot = cluster(|it| pend(it, "c", "99"));
            change(&mut snapshot);
            snapshot
        };
        let plan = Plan::new(&lowering(|_| {}), Selection::Pending, &[], true);
        for (change, expected) in rows {
            assert_obstacle(plan.require_ready(&lowering(change), POSITION), expected);
        }
    }

    #[test]
    fn commits_wait_only_for_the_last_standby_of_strict_mode() {
        let mut snapshot = cluster(|it| it.global.synchronous_mode_strict = true);
        assert_eq!(indispensable_standby(&snapshot), None);
        snapshot.tag("c", "nosync");
        assert_eq!(indispensable_standby(&snapshot), Some(&"b".into()));
    }
}
