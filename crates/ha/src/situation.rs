use std::collections::BTreeSet;

use jiff::Timestamp;
use primacy_config::{GlobalConfig, SynchronousMode, Watchdog};
use primacy_model::{
    Cluster, Member, MemberName, Observation, PendingRestart, Role, ScheduledRestart, State, Tags,
    TakeoverMethod, Timeline, WalStatus,
};

use crate::failsafe::state::Failsafe;
use crate::follow::state::FollowProgress;
use crate::leader::state::{Demotion, PromotionProgress};
use crate::lease::state::{FenceState, Lease};
use crate::operation::state::{PendingOperation, Shutdown};
use crate::race::state::{Peers, RaceProgress};
use crate::replication::state::SyncProgress;
use crate::rewind::state::{Divergence, RewindState};
use crate::rules::Rule;
use crate::seal::{SealAnswers, SealProgress};
use crate::server::state::{JobInFlight, StartProgress};
use crate::slots::state::SlotsProgress;
use crate::time::Moment;
use crate::watchdog::state::WatchdogProgress;

/// Everything that a decision may depend on: a complete, immutable picture of one instant.
#[derive(Clone, Copy, Debug)]
pub struct Situation<'a> {
    /// The instant, for deadlines.
    pub now: Moment,
    /// The instant, for schedules that people made.
    pub wall: Timestamp,
    /// This member, as its configuration has it.
    pub local: &'a Local,
    /// The cluster-wide configuration.
    pub global: &'a GlobalConfig,
    /// The cluster, as the DCS has it.
    pub store: StoreView<'a>,
    /// The newest view that had a leader, or the first one: its members take part in a race even after
    /// their keys are gone.
    pub last_healthy: Option<&'a Cluster>,
    /// What this member knows of its leadership.
    pub lease: Lease,
    /// The server.
    pub server: &'a Observation,
    /// What earlier passes left.
    pub memory: &'a Memory,
    /// The long action under way.
    pub job: Option<&'a JobInFlight>,
    /// What the members answered, if they were asked in this pass.
    pub peers: Option<&'a Peers>,
    /// What they answered about a silent leader.
    pub answers: &'a SealAnswers,
}

/// The DCS in this pass.
#[derive(Clone, Copy, Debug)]
pub enum StoreView<'a> {
    /// It answered.
    Seen(&'a Cluster),
    /// It did not answer within `retry_timeout`.
    Unreachable,
}

/// What this member is, from its local configuration.
#[derive(Clone, Debug, PartialEq)]
pub struct Local {
    /// Its name.
    pub name: MemberName,
    /// Configured tags.
    pub tags: Tags,
    /// `conn_url` of the member key.
    pub conn_url: String,
    /// `api_url` of the member key.
    pub api_url: String,
    /// `proxy_url` of the member key.
    pub proxy_url: Option<String>,
    /// The configuration has a `bootstrap` section: this member may start a new cluster.
    pub may_bootstrap: bool,
    /// It makes a new cluster by a command of its own instead of initdb.
    pub custom_bootstrap: bool,
    /// `create_replica_methods`.
    pub replica_methods: Vec<String>,
    /// The methods that work without a source.
    pub methods_without_source: BTreeSet<String>,
    /// `use_pg_rewind`.
    pub use_pg_rewind: bool,
    /// `remove_data_directory_on_rewind_failure`.
    pub remove_on_rewind_failure: bool,
    /// `remove_data_directory_on_diverged_timelines`.
    pub remove_on_divergence: bool,
    /// The watchdog device.
    pub watchdog: Watchdog,
    /// `fencing.mode` is `required`: nobody leads here without the fence.
    pub fence_required: bool,
    /// The database that is distributed, in a Citus cluster.
    pub citus_database: Option<String>,
    /// How the store replaces a silent leader.
    pub takeover_method: TakeoverMethod,
}

/// What earlier passes left for later ones. The machine writes it, decisions read it.
#[derive(Clone, Debug, PartialEq)]
pub struct Memory {
    /// When this process began.
    pub began: Moment,
    /// The store has answered since then.
    pub store_seen: bool,
    /// What the agent takes its server for.
    pub role: Role,
    /// What is being done to the server.
    pub state: State,
    /// The server was seen healthy since this process began.
    pub joined: bool,
    /// A new cluster is being made here: the result of what follows the first start, once known.
    pub bootstrapping: Option<Option<bool>>,
    /// Divergence and rewind.
    pub rewind: RewindState,
    /// A leadership is being ended.
    pub demotion: Option<Demotion>,
    /// The fence.
    pub fence: FenceState,
    /// The watchdog device.
    pub watchdog: WatchdogProgress,
    /// The agent is to end.
    pub shutdown: Option<Shutdown>,
    /// What an operator asked for and has not been begun.
    pub operation: Option<PendingOperation>,
    /// Synchronous standbys.
    pub sync: SyncProgress,
    /// When this member asked to leave synchronous replication.
    pub sync_withdrawn_at: Option<Moment>,
    /// Parameters that wait for a restart.
    pub pending_restart: Option<PendingRestart>,
    /// A restart that was scheduled.
    pub scheduled_restart: Option<ScheduledRestart>,
    /// The timeline last seen in use here.
    pub last_timeline: Option<Timeline>,
    /// Replication slots.
    pub slots: SlotsProgress,
    /// Failsafe mode.
    pub failsafe: Failsafe,
    /// The silence of the leader, and what standbys do about it.
    pub seal: SealProgress,
    /// The progress of starting PostgreSQL.
    pub start: StartProgress,
    /// Evidence that the local WAL may differ from the leader's.
    pub divergence: Divergence,
    /// What a member remembers for the leader race.
    pub race: RaceProgress,
    /// The steps before and after a promotion.
    pub promotion: PromotionProgress,
    /// The connection of a standby to its upstream.
    pub follow: FollowProgress,
}

impl Default for Memory {
    fn default() -> Self {
        Memory {
            began: Moment::default(),
            store_seen: false,
            role: Role::Uninitialized,
            state: State::Stopped,
            joined: false,
            bootstrapping: None,
            rewind: RewindState::Initial,
            demotion: None,
            fence: FenceState::default(),
            watchdog: WatchdogProgress::default(),
            shutdown: None,
            operation: None,
            sync: SyncProgress::default(),
            sync_withdrawn_at: None,
            pending_restart: None,
            scheduled_restart: None,
            last_timeline: None,
            slots: SlotsProgress::default(),
            failsafe: Failsafe::default(),
            seal: SealProgress::default(),
            start: StartProgress::default(),
            divergence: Divergence::default(),
            race: RaceProgress::default(),
            promotion: PromotionProgress::default(),
            follow: FollowProgress::default(),
        }
    }
}

impl Memory {
    /// Why, however far its WAL goes, it is not what clients were told: the rule, and what shows it. An operator who
    /// chooses this member all the same has it: it may be all that is left.
    pub(crate) fn disqualification(&self) -> Option<(Rule, String)> {
        if self.race.is_operator_candidate {
            return None;
        }
        if self.sync.names_prevent_promotion {
            let text = "synchronous_standby_names has no effect here, and strict mode needs it; the log names the cause";
            return Some((Rule::SyncNamesFailed, text.to_owned()));
        }
        self.may_have_diverged()
    }

    /// Why the rows of this server may differ from the leader's.
    pub fn may_have_diverged(&self) -> Option<(Rule, String)> {
        if let Some((timeline, at)) = self.divergence.left_history {
            let text =
                format!("the cluster left timeline {timeline} at {at}, and my WAL goes on there");
            return Some((Rule::RaceDiverged, text));
        }
        if let Some(name) = &self.divergence.superseded_by {
            // Whoever won after it named it in /sync as one of those that may
            // be synchronous; its own WAL may be on a timeline of the number that the winner's has, and longer.
            let text = format!(
                "I was a primary, the one in /sync is {name}, and my WAL was not compared with that of a primary since"
            );
            return Some((Rule::RaceReplacedPrimary, text));
        }
        let left = self.has_diverged() || self.divergence.found_earlier;
        left.then(|| {
            let text = "my WAL left the last leader's: however much of it there is, it is not what clients were told";
            (Rule::RaceDiverged, text.to_owned())
        })
    }

    pub(crate) fn has_diverged(&self) -> bool {
        matches!(self.rewind, RewindState::Needed | RewindState::Failed)
    }
}

impl<'a> Situation<'a> {
    /// This member's name.
    pub(crate) fn me(&self) -> &'a MemberName {
        &self.local.name
    }

    /// The status query's answer.
    pub(crate) fn wal(&self) -> Option<&'a WalStatus> {
        self.server.wal.as_ref()
    }

    /// Whether the server is a primary: what it says, or, when it says nothing, what it was. A server that
    /// was promoted a moment ago counts.
    pub(crate) fn is_primary(&self) -> bool {
        match self.wal() {
            Some(wal) => wal.is_primary(),
            None => self.server.process.is_alive() && self.memory.role.accepts_writes(),
        }
    }

    /// A server that is no primary may become one yet, since it says nothing or was asked to: its lock is not given up before
    /// it is known, or stopped.
    pub(crate) fn may_be_promoted(&self) -> bool {
        self.wal().is_none() || self.is_being_promoted()
    }

    /// A standby that was asked to promote, by this agent or one before it, and has not come to the end of it.
    pub(crate) fn is_being_promoted(&self) -> bool {
        let asked = self.memory.role == Role::Promoted || self.server.promoting;
        asked && self.wal().is_some_and(|wal| !wal.is_primary())
    }

    /// Synchronous replication is wanted.
    pub(crate) fn wants_sync(&self) -> bool {
        self.global.synchronous_mode != SynchronousMode::Off
    }

    /// Synchronous replication is wanted and published: only members of `/sync` may be promoted.
    pub(crate) fn sync_is_active(&self, cluster: &Cluster) -> bool {
        self.wants_sync() && cluster.sync.is_active()
    }

    /// A candidate needs the votes of `/sync`'s members. What was committed by quorum stays so for as long as `/sync`
    /// says it, also after the mode was switched: any one of its members alone may lack a commit then.
    pub(crate) fn needs_votes(&self, cluster: &Cluster) -> bool {
        self.sync_is_active(cluster)
            && (self.global.synchronous_mode == SynchronousMode::Quorum || cluster.sync.quorum > 0)
    }

    /// The local WAL is known to have left the leader's.
    pub(crate) fn has_diverged(&self) -> bool {
        self.memory.has_diverged()
    }

    /// Commits wait as the `synchronous_standby_names` that sessions show say.
    pub(crate) fn names_are_obeyed(&self) -> bool {
        self.wal()
            .is_some_and(|wal| self.memory.sync.obeys(&wal.synchronous_standby_names))
    }

    /// When `synchronous_standby_names` may be tried again; `None` if it did not fail. A standby that failed before its
    /// promotion leaves time for another member, as after a failed `pre_promote`.
    pub(crate) fn next_names_attempt(&self) -> Option<Moment> {
        let delay = match self.is_primary() {
            true => self.global.loop_wait,
            false => self.global.ttl,
        };
        let at = self.memory.sync.names_failed_at? + delay;
        (self.now < at).then_some(at)
    }

    /// The members except this one.
    pub(crate) fn others(&self, cluster: &'a Cluster) -> impl Iterator<Item = &'a Member> {
        let me = self.me();
        cluster
            .members
            .iter()
            .filter(move |member| member.name != *me)
    }

    /// Divergence can be repaired here.
    pub(crate) fn can_repair_divergence(&self) -> bool {
        self.can_rewind() || self.local.remove_on_divergence
    }

    /// pg_rewind can be used, as far as is known.
    pub(crate) fn can_rewind(&self) -> bool {
        let rewindable = self
            .server
            .control
            .as_ref()
            .is_none_or(|control| control.rewindable);
        self.local.use_pg_rewind && rewindable
    }
}
