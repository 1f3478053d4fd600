//! What a member knows about differences between its WAL and the leader's.

use primacy_model::{Lsn, MemberName, SystemIdentifier, Timeline};

use crate::rules::Rule;
use crate::time::Moment;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum RewindState {
    /// No comparison has been requested.
    #[default]
    Initial,
    /// The local WAL must be compared with the leader's.
    Check {
        /// The time of the last failed comparison, and the number of failures.
        undecided: Option<(Moment, u32)>,
    },
    /// The position in a stopped standby's control file is part of the leader's history. Only replay shows whether its WAL goes further, so
    /// it must not stream until then.
    AwaitingReplay,
    /// The local WAL has diverged.
    Needed,
    /// The local WAL has not diverged.
    NotNeeded,
    /// pg_rewind succeeded, and the server has not started since.
    Succeeded,
    /// pg_rewind failed, and runs again only after a change of the configuration.
    Failed,
}

/// The leader and timeline for which a comparison is valid.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct LeaderKey {
    pub(super) name: MemberName,
    /// A leader publishes none while it restarts.
    pub(super) timeline: Option<Timeline>,
}

/// The server that has replaced a former primary.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Successor {
    /// No other member leads, so the local WAL may still be the cluster's.
    #[default]
    Nobody,
    /// Another server may write WAL, but the local server does not run as a standby yet, or the leader is not promoted yet.
    Expected,
    /// The local server runs as a standby beside another primary.
    Serving,
}

/// Whether the local WAL may come from a primary of this cluster, although the cluster has been demoted to follow another one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Demotion {
    /// The WAL has matched or was replaced, so a marker is outdated.
    Settled,
    /// This agent has seen no demotion. A previous one may have left a marker.
    #[default]
    NotSeen,
    /// The comparison must wait, because the cluster's own primary still runs, or a new copy needs its source's WAL first.
    Deferred,
    Unverified,
}

/// Everything that a member knows about the question whether its WAL has diverged. Other modules only report what has happened.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Divergence {
    pub(super) state: RewindState,
    /// The end of a timeline in `/history`, beyond which the local WAL continues.
    pub(super) left_history: Option<(Timeline, Lsn)>,
    /// A previous agent found a divergence, and the WAL has not been compared since.
    pub(super) found_earlier: bool,
    /// A primary wrote the local WAL. It has not matched a later primary's by content. That it streams is no proof.
    pub(super) former_primary: bool,
    pub(super) demotion: Demotion,
    /// For a member with a history of its own: who could confirm its WAL now.
    pub(super) successor: Successor,
    /// The last comparison of a member with a history of its own found no record that both servers have.
    pub(super) is_unverifiable: bool,
    /// In a race with votes: the later primary that `/sync` names, if this member is a former primary.
    pub(super) superseded_by: Option<MemberName>,
    /// The last timeline in `pg_wal` before the start. The control file shows only what a standby has replayed.
    pub(super) timeline_in_files: Option<Timeline>,
    /// The leader has lost WAL that this member has.
    pub(super) is_newer: bool,
    /// The system identifier of the primary, if the last comparison has found another one than the local.
    pub(super) other_system: Option<SystemIdentifier>,
    /// The leader and timeline with which the local WAL was last compared.
    pub(super) compared_with: Option<LeaderKey>,
    /// When the WAL was last compared with that leader's, or streamed from it.
    pub(super) compared_at: Option<Moment>,
    /// When the WAL was last compared with the remote primary of a standby cluster.
    pub(super) remote_compared_at: Option<Moment>,
    /// Since this became a standby cluster, the local WAL has matched the remote primary's, or was replaced. A stream from the standby
    /// leader does not count, because the whole site may have diverged.
    pub(super) has_matched_remote: bool,
    /// A rewind was postponed since the last comparison, because its source was not ready.
    pub(super) is_rewind_postponed: bool,
}

impl Divergence {
    pub fn state(&self) -> RewindState {
        self.state
    }

    pub(crate) fn is_former_primary(&self) -> bool {
        self.former_primary
    }

    pub(crate) fn superseded_by(&self) -> Option<&MemberName> {
        self.superseded_by.as_ref()
    }

    /// Returns the leader with whose WAL the local one was last compared.
    pub(crate) fn compared_with(&self) -> Option<&MemberName> {
        self.compared_with.as_ref().map(|it| &it.name)
    }

    /// Returns whether this agent has found a divergence that is not repaired.
    pub(crate) fn has_diverged(&self) -> bool {
        matches!(self.state, RewindState::Needed | RewindState::Failed)
    }

    /// Returns whether this or a previous agent has found a divergence that is not repaired.
    pub(crate) fn was_found(&self) -> bool {
        self.has_diverged() || self.found_earlier
    }

    /// Returns whether this member was a primary, or followed a primary of a cluster that has been demoted since.
    pub(crate) fn has_own_history(&self) -> bool {
        self.former_primary || self.demotion == Demotion::Unverified
    }

    /// Returns whether this member has a history of its own, and another server may write WAL that it must match.
    pub(crate) fn is_unverified(&self) -> bool {
        self.has_own_history() && self.successor != Successor::Nobody
    }

    /// Returns whether the local WAL may be a history of its own, which only a comparison by content can rule out. A standby that has only
    /// ever followed has none.
    pub(crate) fn needs_proof(&self) -> bool {
        self.has_own_history() || self.found_earlier
    }

    /// Returns whether this member needs a new copy, unless the missing WAL returns to the archive.
    pub(crate) fn is_unverifiable(&self) -> bool {
        self.has_own_history() && self.is_unverifiable
    }

    /// Returns whether the server must not call `restore_command`. The archive has the successor's WAL, which PostgreSQL would replay onto
    /// other data if only its position and the number of its timeline fit.
    pub fn withholds_archive(&self) -> bool {
        self.was_found() || self.is_unverifiable() || self.is_unverified()
    }

    /// Returns why the rows of this server may differ from the leader's.
    pub fn suspicion(&self) -> Option<(Rule, String)> {
        if let Some((timeline, at)) = self.left_history {
            let text =
                format!("the cluster left timeline {timeline} at {at}, but my WAL continues on it");
            return Some((Rule::RaceDiverged, text));
        }
        if let Some(name) = &self.superseded_by {
            // The later primary kept this member in /sync as a standby. But the local WAL may be on a different timeline with the same
            // number, and be longer.
            let text = format!(
                "I was a primary, the leader in /sync is {name}, and my WAL has not been compared with a later primary's"
            );
            return Some((Rule::RaceReplacedPrimary, text));
        }
        if self.was_found() {
            let text = "my WAL has diverged from the last leader's, so it may lack acknowledged commits whatever its position";
            return Some((Rule::RaceDiverged, text.to_owned()));
        }
        let is_replaced = self.has_own_history() && self.successor == Successor::Serving;
        (is_replaced || self.is_unverifiable()).then(|| {
            let text = match self.former_primary {
                true => "I was a primary, and my WAL has not matched that of the primary that has replaced me",
                false => "my cluster was demoted, and my WAL has not matched that of the present primary",
            };
            (Rule::RaceReplacedPrimary, text.to_owned())
        })
    }

    /// Returns a copy with the time of the last comparison from `later`. That time advances in each pass of a standby that streams.
    pub(crate) fn at_time_of(&self, later: &Self) -> Self {
        Divergence {
            compared_at: later.compared_at,
            ..self.clone()
        }
    }

    /// The server may write WAL and die before the agent sees it as a primary.
    pub(crate) fn promoted(&mut self) {
        self.is_unverifiable = false;
        self.former_primary = true;
        self.state = RewindState::Initial;
    }

    pub(crate) fn ran_as_primary(&mut self) {
        self.is_unverifiable = false;
        self.other_system = None;
        self.demotion = Demotion::Settled;
        self.former_primary = true;
        self.state = RewindState::Initial;
    }

    /// Records that the files show a primary's data. A comparison since then takes precedence.
    pub(crate) fn saw_files_of_a_primary(&mut self) {
        self.former_primary |= self.state == RewindState::Initial;
    }

    /// Records that the local WAL may come from a primary of this cluster, which is a standby cluster now.
    pub(crate) fn cluster_demoted(&mut self) {
        self.demotion = Demotion::Deferred;
        self.has_matched_remote = false;
    }

    pub(crate) fn demoted(&mut self) {
        if self.state != RewindState::Needed {
            self.state = RewindState::Check { undecided: None };
        }
    }

    /// A rewound server that is not ready must keep its upstream, because it needs the source's WAL to become consistent.
    pub(crate) fn started(&mut self, is_ready: bool) {
        if self.state == RewindState::Succeeded {
            self.state = match is_ready {
                true => RewindState::Initial,
                false => RewindState::NotNeeded,
            };
        }
    }

    pub(crate) fn copied(&mut self) {
        self.is_unverifiable = false;
        self.has_matched_remote = true;
        self.other_system = None;
        self.demotion = Demotion::Settled;
        self.former_primary = false;
        self.state = RewindState::NotNeeded;
    }

    pub(crate) fn copy_failed(&mut self) {
        self.state = RewindState::Initial;
    }

    pub(crate) fn rewound(&mut self) {
        self.has_matched_remote = true;
        self.demotion = Demotion::Settled;
        self.former_primary = false;
        self.state = RewindState::Succeeded;
    }

    pub(crate) fn rewind_postponed(&mut self) {
        self.is_rewind_postponed = true;
    }

    pub(crate) fn was_rewind_tried(&self) -> bool {
        self.is_rewind_postponed || self.state == RewindState::Failed
    }

    pub(crate) fn rewind_failed(&mut self) {
        self.state = RewindState::Failed;
    }

    /// The operator may have removed the cause of a failed rewind. One that has written leaves a marker, which prevents another one.
    pub(crate) fn reconfigured(&mut self) {
        if self.state == RewindState::Failed {
            self.state = RewindState::Needed;
        }
    }

    /// An operator may have done anything to the server during a pause.
    pub(crate) fn pause_ended(&mut self) {
        self.state = RewindState::Initial;
        self.compared_with = None;
    }

    /// A major upgrade has replaced the data.
    pub(crate) fn upgraded(&mut self) {
        *self = Divergence::default().at_time_of(self);
    }

    /// Records the stream of a standby that needs no proof. The upstream would refuse to send its timeline to one that is past a switch point.
    pub(super) fn streamed(&mut self) {
        self.other_system = None;
        if matches!(
            self.state,
            RewindState::Check { .. } | RewindState::AwaitingReplay | RewindState::Succeeded
        ) {
            self.state = RewindState::NotNeeded;
        }
    }
}

/// Shortcuts for table tests.
#[cfg(test)]
impl Divergence {
    pub(crate) fn set(&mut self, state: RewindState) {
        self.state = state;
    }

    pub(crate) fn set_former_primary(&mut self) {
        self.former_primary = true;
    }

    pub(crate) fn set_found_earlier(&mut self) {
        self.found_earlier = true;
    }

    pub(crate) fn set_superseded_by(&mut self, name: Option<MemberName>) {
        self.superseded_by = name;
    }

    pub(crate) fn set_left_history(&mut self, end: Option<(Timeline, Lsn)>) {
        self.left_history = end;
    }
}
