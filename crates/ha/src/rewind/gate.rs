//! The condition of every rewind and every new copy that no operator has requested.
//!
//! A divergence only shows that two histories differ. Usually the leader's is the right one: a failover gives up WAL that no standby has
//! confirmed, or in asynchronous mode WAL that was not sent yet. There are two exceptions:
//!
//! 1. The source belongs to another system. Its timelines say nothing about the local data.
//! 2. The leader itself wrote the WAL that it lacks. A standby receives only WAL that its primary has flushed, so the leader's disk has
//!    lost it, and its commits were acknowledged. A marker keeps this finding, because the next leader publishes other facts.
//!
//! `reinit` is not subject to this rule. Neither is the data that a promotion by an operator has left behind ([`crate::lost_wal`]).

use primacy_model::{Cluster, DataDirectory, MemberName, Observation, ProblemKind, Timeline};

use super::state::{RewindState, Successor};
use crate::decision::Reason;
use crate::machine::{Action, Machine};
use crate::reasons::Reasons;
use crate::rules::Rule;
use crate::situation::{Memory, Situation};

/// What `/status` shows about a standby that has diverged.
#[derive(PartialEq)]
enum Evidence {
    Nothing,
    LeaderHasLostWal,
    /// The leader has not published yet whether an operator has chosen its new timeline.
    Outdated,
}

fn evidence(me: &MemberName, memory: &Memory, server: &Observation, cluster: &Cluster) -> Evidence {
    let (Some(leader), Some(flushed)) = (cluster.leader_member(), &cluster.status.flushed) else {
        return Evidence::Nothing;
    };
    // On Kubernetes, Patroni keeps the record of the last agent.
    let is_leaders_wal = leader.data.release.is_some()
        && flushed.primary == leader.name
        && server.system_identifier.as_ref() == Some(&flushed.system)
        && !memory.divergence.former_primary
        && own_timeline(memory, server).is_some_and(|it| flushed.followers.get(me) == Some(&it));
    match (
        is_leaders_wal,
        leader.data.timeline == Some(flushed.timeline),
    ) {
        (false, _) => Evidence::Nothing,
        (true, true) => Evidence::LeaderHasLostWal,
        (true, false) => Evidence::Outdated,
    }
}

fn own_timeline(memory: &Memory, server: &Observation) -> Option<Timeline> {
    let running = server.wal.as_ref().and_then(|wal| wal.timeline_in_use());
    let control = server.control.as_ref();
    let recorded = control.and_then(|it| it.min_recovery_timeline.max(it.checkpoint_timeline));
    let in_files = memory.divergence.timeline_in_files;
    running.or(in_files.max(recorded)).or(memory.last_timeline)
}

/// Returns why the local data must not be rewound or replaced now.
pub(super) fn refusal(s: &Situation<'_>, cluster: &Cluster) -> Option<Reason> {
    let known = &s.memory.divergence;
    let reason = |rule, text: String| Some(Reason { rule, text });
    // In a pause, an agent continues with the data of another system.
    let clusters = cluster.initialize.system_identifier();
    let own = s.server.system_identifier.as_ref();
    let other = clusters.filter(|it| own.is_some_and(|own| own != *it));
    if let Some(system) = known.other_system.as_ref().or(other) {
        let text = format!("the source belongs to another system, {system}");
        return reason(Rule::DivergenceOtherSystem, text);
    }
    if known.is_newer {
        let text = "the leader has lost WAL that this member has received from it";
        return reason(Rule::DivergenceNewerCopy, text.into());
    }
    // An interrupted rewind has passed this rule, and has left nothing to protect.
    let is_valid = s.server.data_directory == DataDirectory::Valid;
    // A standby cluster is compared with the remote primary, about which `/status` shows nothing.
    if is_valid
        && s.global.standby_cluster.is_none()
        && evidence(s.me(), s.memory, s.server, cluster) != Evidence::Nothing
    {
        let text = "the leader wrote the WAL that it lacks, and has not published why";
        return reason(Rule::DivergenceNewerCopy, text.into());
    }
    None
}

/// Returns whether the local data may be rewound or replaced, and otherwise records why not.
pub(super) fn permits(s: &Situation<'_>, cluster: &Cluster, why: &mut Reasons) -> bool {
    let refusal = refusal(s, cluster);
    let is_permitted = refusal.is_none();
    why.reasons.extend(refusal);
    is_permitted
}

impl Machine {
    /// Records that this member has the newer copy, for as long as it has diverged.
    pub(crate) fn remember_newer_copy(&mut self, actions: &mut Vec<Action>) {
        if !self.server.process.is_alive() {
            self.memory.divergence.timeline_in_files =
                self.server.wal_end.map(|(timeline, _)| timeline);
        }
        if self.server.data_directory != DataDirectory::Valid {
            self.memory.divergence.is_newer = false;
            return;
        }
        let found = |view| {
            evidence(&self.local.name, &self.memory, &self.server, view)
                == Evidence::LeaderHasLostWal
        };
        let is_found = self.memory.divergence.has_diverged()
            && self.global.standby_cluster.is_none()
            && self.view.as_ref().is_some_and(found);
        let known = &mut self.memory.divergence;
        known.is_newer =
            known.was_found() && (known.is_newer || self.server.newer_copy || is_found);
        match (known.is_newer, self.server.newer_copy) {
            // A job may replace the data directory.
            (true, false) if self.job.is_none() => actions.push(Action::RememberNewerCopy),
            (false, true) => actions.push(Action::ForgetNewerCopy),
            _ => {}
        }
    }

    /// Returns why this member keeps data that the cluster does not use.
    pub(crate) fn reason_to_keep_data(&self, scope: &str) -> Option<(ProblemKind, String)> {
        let (known, me) = (&self.memory.divergence, &self.local.name);
        if let Some(theirs) = &known.other_system {
            let own = self.server.system_identifier.as_ref()?;
            let text = format!(
                "the upstream of {me} has the system identifier {theirs}, and {me} has {own}. {me} keeps its data, which is the last \
                 state that it has of its own system. Correct standby_cluster.host. After a major upgrade or a new initdb of the \
                 upstream, create this cluster again"
            );
            return Some((ProblemKind::OtherSystem, text));
        }
        if known.is_newer {
            let text = format!(
                "{me} has the newer copy: the leader has lost commits that it had sent to {me}, which keeps its data. Save the rows that \
                 you need, then run `primacy reinit {scope} {me}`. Or give up the leader's later commits: stop its agent, and run \
                 `primacy failover {scope} --candidate {me}`"
            );
            return Some((ProblemKind::NewerCopy, text));
        }
        let past = match known.former_primary {
            true => "was a primary",
            false => "followed a primary of this cluster before its demotion",
        };
        if known.is_unverifiable() {
            let remedy = match self.global.standby_cluster {
                Some(_) => {
                    "Set standby_cluster.restore_command to read the archive of the primary cluster"
                }
                None => "Repair the archive",
            };
            let text = format!(
                "{me} {past}, and may have rows that the current primary does not have. Their WAL cannot be compared, because the \
                 primary has removed it, and no restore_command has returned it. {me} keeps its data, and does not replicate or serve \
                 reads. {remedy}, or run `primacy reinit {scope} {me}`"
            );
            return Some((ProblemKind::Diverged, text));
        }
        let has_failed = matches!(known.state, RewindState::Check { undecided: Some(_) });
        if has_failed
            && known.has_own_history()
            && known.successor == Successor::Serving
            && self.memory.own_wal.lost().is_none()
        {
            let text = format!(
                "{me} {past}, and does not replicate or serve reads until its WAL has matched the current primary's. If that lasts, \
                 check whether {me} can open a replication connection to that server. The log of its agent states the error. \
                 If it cannot, or if its replay is delayed, run `primacy reinit {scope} {me}`"
            );
            return Some((ProblemKind::Diverged, text));
        }
        None
    }
}
