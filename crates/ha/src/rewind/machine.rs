//! Schedules the comparisons of the local WAL, and records their results.

use std::time::Duration;

use primacy_config::SynchronousMode;
use primacy_model::{Cluster, ControlState, DataDirectory, Member, Role, WalStatus};

use super::state::{Demotion, Divergence, LeaderKey, RewindState, Successor};
use crate::decision::Job;
use crate::machine::observation::comes_from;
use crate::machine::{Action, Comparison, JobReport, Machine};
use crate::standby_cluster::remote;
use crate::time::Moment;

/// Minimum time between comparisons with the primary while a member receives no WAL.
const COMPARISON_INTERVAL: Duration = Duration::from_secs(30);

impl Machine {
    /// Applies what the store shows about the local WAL: `/history`, and a later leader in `/sync`.
    pub(crate) fn compare_with_store(&mut self) {
        let Some(view) = &self.view else { return };
        let known = &mut self.memory.divergence;
        if let Some(wal) = &self.server.wal {
            // A demoted cluster may have given up the timelines of its `/history`. The remote primary decides instead.
            let left_history = match wal.is_primary() || remote::source(&self.global).is_some() {
                true => None,
                false => view.left_timeline_before(wal.timeline_in_use(), wal.position()),
            };
            if left_history.is_some() && known.left_history.is_none() {
                // The next comparison is due at once, because it starts the repair.
                known.compared_at = None;
            }
            known.left_history = left_history;
        }
        let votes_count = view.is_unlocked()
            && self.global.synchronous_mode != SynchronousMode::Off
            && view.sync.quorum > 0;
        let in_sync = view.sync.leader.as_ref();
        known.superseded_by = in_sync
            .filter(|name| votes_count && known.former_primary && **name != self.local.name)
            .cloned();
        let leader = view.leader_name().filter(|it| **it != self.local.name);
        let leader_role = leader.and_then(|it| view.member(it)?.data.role);
        let (is_expected, is_serving) = match self.global.standby_cluster {
            // With only an archive, a standby cluster has no server to compare with.
            Some(_) => (
                remote::source(&self.global).is_some(),
                !view.is_unlocked() || super::has_verified_candidate(view, &self.local.name),
            ),
            None => (leader.is_some(), leader_role == Some(Role::Primary)),
        };
        let is_primary = self.server.wal.as_ref().map(WalStatus::is_primary);
        // A restore needs its archive, and replaces the local history.
        let is_expected = is_expected && is_primary != Some(true) && !self.server.restore;
        known.successor = match (is_expected, is_serving && is_primary.is_some()) {
            (false, _) => Successor::Nobody,
            (true, false) => Successor::Expected,
            (true, true) => Successor::Serving,
        };
        // A base backup has written no WAL of its own, and may need the archive to become consistent.
        known.former_primary &= !self.server.backup_label;
    }

    /// Returns whether this former primary has no leader to compare with, although another member has led since. Both may have created a
    /// timeline of the same number. `/history` then names only the first of them, so the record of the last primary takes precedence.
    pub(crate) fn may_share_timeline_number(&self) -> bool {
        let own = self
            .server
            .wal
            .as_ref()
            .and_then(WalStatus::timeline_in_use);
        let view = self
            .view
            .as_ref()
            .filter(|it| it.is_unlocked() && self.memory.divergence.former_primary);
        let published = view.and_then(|view| crate::lost_wal::published(view, &self.server));
        if let Some(last) = published.filter(|it| own.is_some_and(|own| own <= it.timeline)) {
            return last.primary != self.local.name;
        }
        let promotion = view.and_then(|view| {
            view.own_history()
                .iter()
                .find(|it| Some(it.timeline.next()) == own)
        });
        promotion
            .and_then(|it| it.new_leader.as_deref())
            .is_some_and(|name| name != self.local.name.as_str())
    }

    /// Schedules a comparison with a leader from which this member does not stream.
    pub(crate) fn compare_with_leader(&mut self, now: Moment) {
        let Some(leader) = self.view.as_ref().and_then(Cluster::leader_member) else {
            return;
        };
        let wal = self.server.wal.as_ref();
        if wal.is_some_and(WalStatus::is_primary) || leader.name == self.local.name {
            self.memory.divergence.compared_with = None;
            return;
        }
        let job = self.job.as_ref().map(|job| &job.job);
        // The result of a running comparison applies to the leader with which it started.
        if leader.data.role != Some(Role::Primary)
            || matches!(job, Some(Job::CheckDivergence { .. }))
        {
            return;
        }
        let key = leader_key(leader);
        let restarts = key.timeline.is_none();
        let known = &self.memory.divergence;
        let last = known.compared_with.as_ref();
        let compared = last.is_some_and(|with| answers_for(with, &key));
        let Some(wal) = wal else {
            // In pause, keep the rewind state, which also shows why the server was stopped.
            let is_stopped = !self.server.process.is_alive() && !self.global.pause;
            let at_rest =
                job.is_none() && (is_stopped || self.memory.is_closed_standby(&self.server));
            if at_rest && self.is_copy_of(&key) {
                self.memory.divergence.compared_with = Some(key);
            } else if at_rest && !compared {
                self.memory.divergence.compare_again(key, now);
            }
            return;
        };
        // `Initial` means that the last result was discarded. Also, the old upstream may have sent more WAL since the last comparison.
        let is_outdated = known.state == RewindState::Initial || is_due(known.compared_at, now);
        if self.streams_from(leader, wal) && !known.needs_proof() && !self.server.diverged {
            self.memory.promotion.attempts = 0;
            let known = &mut self.memory.divergence;
            known.compared_with = Some(key);
            known.compared_at = Some(now);
            known.streamed();
        } else if !compared || !restarts && is_outdated {
            self.memory.divergence.compare_again(key, now);
        }
    }

    /// Schedules a comparison if a member of a standby cluster does not stream, or has never matched the remote cluster. That
    /// cluster may have switched to a timeline that excludes the local WAL, and nothing in this cluster's store would show it.
    pub(crate) fn compare_with_remote(&mut self, now: Moment) {
        let known = &mut self.memory.divergence;
        let Some(section) = &self.global.standby_cluster else {
            known.remote_compared_at = None;
            known.has_matched_remote = false;
            return;
        };
        let Some(wal) = self.server.wal.as_ref().filter(|wal| !wal.is_primary()) else {
            return;
        };
        let receiver = wal.receiver.as_ref();
        let needs_proof = known.needs_proof() || self.server.diverged;
        if known.demotion == Demotion::Deferred {
            known.remote_compared_at = None;
            return;
        }
        let reachable = section.host.is_some() || section.port.is_some();
        if receiver.is_some_and(|receiver| receiver.status == "streaming") && !needs_proof {
            let sender = receiver.and_then(|receiver| receiver.sender_host.as_deref());
            known.has_matched_remote |= self
                .global
                .upstream_hosts()
                .any(|host| Some(host) == sender);
            // A replica whose agent has missed a whole test can stream the other site's WAL from its leader onto different data.
            if known.has_matched_remote || !reachable {
                known.remote_compared_at = None;
                known.streamed();
                return;
            }
        }
        let settled = matches!(known.state, RewindState::Initial | RewindState::NotNeeded);
        if is_due(known.remote_compared_at, now) && reachable && settled && !self.global.pause {
            known.remote_compared_at = Some(now);
            known.state = RewindState::Check { undecided: None };
        }
    }

    /// Returns whether the data is that of a primary which has not yet been found to match another leader.
    pub fn is_former_primary(&self) -> bool {
        self.memory.divergence.former_primary
    }

    /// Returns whether the local WAL may be a history that the cluster gives up.
    pub fn may_have_own_history(&self) -> bool {
        self.memory.divergence.has_own_history()
    }

    /// Records the result of a comparison.
    pub(crate) fn compared(&mut self, report: JobReport, now: Moment) {
        let is_at_rest = self.is_standby_at_rest();
        let is_led = (self.view.as_ref().and_then(Cluster::leader_name))
            .is_some_and(|it| *it != self.local.name);
        let known = &mut self.memory.divergence;
        known.is_rewind_postponed = false;
        // The agent may have been down for a whole test, in which its server followed a primary of this cluster.
        if matches!(report, JobReport::Compared(Comparison::Contradicted))
            && is_led
            && !known.has_matched_remote
            && matches!(known.demotion, Demotion::NotSeen | Demotion::Settled)
        {
            known.demotion = Demotion::Unverified;
        }
        let needs_proof = known.needs_proof();
        match &report {
            JobReport::OtherSystem(system) => known.other_system = Some(system.clone()),
            JobReport::Compared(Comparison::Unverifiable) => {
                known.other_system = None;
                known.is_unverifiable = known.has_own_history();
            }
            JobReport::Compared(Comparison::Diverged | Comparison::Same) | JobReport::SameToEnd => {
                known.other_system = None;
                known.is_unverifiable = false;
            }
            _ => {}
        }
        let failures = match known.state {
            RewindState::Check {
                undecided: Some((_, failures)),
            } => failures,
            _ => 0,
        };
        known.state = match report {
            JobReport::Compared(Comparison::Diverged) => RewindState::Needed,
            JobReport::Compared(Comparison::Same) if is_at_rest => RewindState::AwaitingReplay,
            JobReport::Compared(Comparison::Same) | JobReport::SameToEnd => RewindState::NotNeeded,
            // The histories suffice for a standby that has only followed. It may have to wait for the missing WAL, as any standby does.
            JobReport::Compared(Comparison::Unverifiable) if !needs_proof => RewindState::NotNeeded,
            _ => RewindState::Check {
                undecided: Some((now, failures.saturating_add(1))),
            },
        };
        let has_matched = known.state == RewindState::NotNeeded;
        known.has_matched_remote |= has_matched;
        known.former_primary &= !has_matched;
        if has_matched && known.demotion == Demotion::Unverified {
            known.demotion = Demotion::Settled;
        }
    }

    /// Keeps a previous agent's findings about the WAL until the server is compared again, is rewound, or becomes a primary.
    pub(crate) fn remember_wal(&mut self, actions: &mut Vec<Action>) {
        if self.server.data_directory != DataDirectory::Valid {
            return;
        }
        let wal = self.server.wal.as_ref();
        let is_primary = wal.is_some_and(WalStatus::is_primary);
        let known = &mut self.memory.divergence;
        let open = matches!(
            known.state,
            RewindState::Initial | RewindState::Check { .. } | RewindState::AwaitingReplay
        );
        known.found_earlier = self.server.diverged && open && !is_primary;
        if self.server.diverged && !known.was_found() {
            actions.push(Action::ForgetDivergence);
        }
        if self.server.former_primary && (is_primary || !known.former_primary) {
            actions.push(Action::ForgetFormerPrimary);
        }
    }

    /// Records that the new copy needs no comparison with the current leader.
    pub(crate) fn begins_copy(&mut self) {
        let leader = self.view.as_ref().and_then(Cluster::leader_member);
        self.memory.divergence.compared_with = leader.map(leader_key);
    }

    /// Returns whether this standby streams the leader's timeline.
    fn streams_from(&self, leader: &Member, wal: &WalStatus) -> bool {
        wal.receiver.as_ref().is_some_and(|receiver| {
            // The member in `replicatefrom` may be a lost primary, whose timeline only has the same number.
            let is_relay =
                |it: &Member| it.data.role == Some(Role::Replica) && comes_from(receiver, it);
            let cascades = self.local.tags.replicatefrom().is_some()
                && self.view.iter().flat_map(|it| &it.members).any(is_relay);
            receiver.status == "streaming"
                && receiver.timeline.is_some()
                && receiver.timeline == leader.data.timeline
                && (cascades || comes_from(receiver, leader))
        })
    }

    /// Whether the data is a copy of this leader that began before the leader had published its timeline. It needs no comparison,
    /// and it may have to stream from the leader before anybody can connect.
    fn is_copy_of(&self, leader: &LeaderKey) -> bool {
        let control = self.server.control.as_ref();
        let is_from = |source: &LeaderKey| source.name == leader.name && source.timeline.is_none();
        self.memory.start.copied
            && (self.memory.divergence.compared_with.as_ref()).is_some_and(is_from)
            && leader.timeline.is_some()
            && control.is_some_and(|control| control.checkpoint_timeline == leader.timeline)
    }

    /// Returns whether the server is stopped and its control file shows a standby.
    fn is_standby_at_rest(&self) -> bool {
        let control = self.server.control.as_ref();
        !self.server.process.is_alive()
            && control.is_some_and(|control| {
                matches!(
                    control.state,
                    ControlState::ShutDownInRecovery | ControlState::InArchiveRecovery
                )
            })
    }
}

impl Divergence {
    fn compare_again(&mut self, key: LeaderKey, now: Moment) {
        self.compared_with = Some(key);
        self.compared_at = Some(now);
        if !self.has_diverged() && !matches!(self.state, RewindState::Check { .. }) {
            self.state = RewindState::Check { undecided: None };
        }
    }
}

fn is_due(compared_at: Option<Moment>, now: Moment) -> bool {
    compared_at.is_none_or(|at| now.since(at) >= COMPARISON_INTERVAL)
}

fn leader_key(leader: &Member) -> LeaderKey {
    LeaderKey {
        name: leader.name.clone(),
        timeline: leader.data.timeline,
    }
}

/// Returns whether a comparison is still valid. A restarting leader publishes no timeline, which must not invalidate the comparison: if
/// that leader fails, this member may be the only candidate.
fn answers_for(compared: &LeaderKey, current: &LeaderKey) -> bool {
    compared.name == current.name
        && (current.timeline.is_none() || compared.timeline == current.timeline)
}
