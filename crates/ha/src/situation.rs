use std::collections::BTreeSet;

use jiff::Timestamp;
use primacy_config::{GlobalConfig, SynchronousMode, Watchdog};
use primacy_model::{
    Cluster, Member, MemberName, Observation, PendingRestart, Process, Readiness, Role,
    ScheduledRestart, State, Tags, TakeoverMethod, Timeline, WalStatus,
};

use crate::bootstrap::state::BootstrapPhase;
use crate::decision::Job;
use crate::failsafe::state::Failsafe;
use crate::follow::state::FollowProgress;
use crate::leader::state::{Demotion, PromotionProgress};
use crate::lease::state::{FenceState, Lease};
use crate::link::LinkProgress;
use crate::lost_wal::state::OwnWal;
use crate::operation::state::{PendingOperation, Shutdown};
use crate::race::state::{Peers, RaceProgress};
use crate::replay::ReplayMeter;
use crate::replication::state::SyncProgress;
use crate::rewind::state::Divergence;
use crate::rules::Rule;
use crate::seal::{SealAnswers, SealProgress};
use crate::server::state::{JobInFlight, StartProgress};
use crate::slots::state::SlotsProgress;
use crate::switchover::catch_up::{CatchUp, Postponements};
use crate::time::Moment;
use crate::upgrade::state::UpgradeProgress;
use crate::watchdog::state::WatchdogProgress;

/// An immutable snapshot of everything on which a decision may depend.
#[derive(Clone, Copy, Debug)]
pub struct Situation<'a> {
    /// The monotonic time, for deadlines.
    pub now: Moment,
    /// The wall-clock time, for schedules.
    pub wall: Timestamp,
    /// This member's local configuration.
    pub local: &'a Local,
    /// The cluster-wide configuration.
    pub global: &'a GlobalConfig,
    /// The cluster view.
    pub store: StoreView<'a>,
    /// The newest view that had a leader, or the first one: its members take part in a race even after
    /// their keys are gone.
    pub last_healthy: Option<&'a Cluster>,
    pub lease: Lease,
    pub server: &'a Observation,
    pub memory: &'a Memory,
    pub job: Option<&'a JobInFlight>,
    /// The reports of the other members, if they were asked in this pass.
    pub peers: Option<&'a Peers>,
    /// The members' responses about a silent leader.
    pub answers: &'a SealAnswers,
}

/// The result of reading the store in this pass.
#[derive(Clone, Copy, Debug)]
pub enum StoreView<'a> {
    Seen(&'a Cluster),
    /// The store did not respond within `retry_timeout`.
    Unreachable,
}

/// This member's local configuration.
#[derive(Clone, Debug, PartialEq)]
pub struct Local {
    pub name: MemberName,
    pub site: Option<String>,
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
    /// A custom command replaces initdb.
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
    /// `fencing.mode` is `required`: this member may not lead without the fence.
    pub fence_required: bool,
    /// The databases that Citus distributes.
    pub citus_databases: Vec<String>,
    /// How the store replaces a silent leader.
    pub takeover_method: TakeoverMethod,
}

/// State that persists between passes. The machine writes it, and the rules read it.
#[derive(Clone, Debug, PartialEq)]
pub struct Memory {
    /// When this process began.
    pub began: Moment,
    /// The store has responded since this process began.
    pub store_seen: bool,
    /// The server's role, as far as the agent knows.
    pub role: Role,
    /// The server's lifecycle state.
    pub state: State,
    /// The server was seen healthy since this process began.
    pub joined: bool,
    /// Set while this member bootstraps the cluster.
    pub bootstrapping: Option<BootstrapPhase>,
    /// The demotion in progress.
    pub demotion: Option<Demotion>,
    /// The wait for the candidates of a switchover.
    pub catch_up: Option<CatchUp>,
    pub postponements: Option<Postponements>,
    pub handover: Option<crate::Handover>,
    /// How often this agent has released the lock to a successor that had its shutdown checkpoint.
    pub handovers: u64,
    pub fence: FenceState,
    pub watchdog: WatchdogProgress,
    /// Set when the agent is shutting down.
    pub shutdown: Option<Shutdown>,
    /// An operator's request that has not started yet.
    pub operation: Option<PendingOperation>,
    /// Synchronous standbys.
    pub sync: SyncProgress,
    /// When this member asked to leave synchronous replication.
    pub sync_withdrawn_at: Option<Moment>,
    /// Parameters that wait for a restart. A new postmaster clears them, and the agent compares the files every 10 s.
    pub pending_restart: Option<PendingRestart>,
    /// A restart that was scheduled.
    pub scheduled_restart: Option<ScheduledRestart>,
    /// The timeline last seen in use here.
    pub last_timeline: Option<Timeline>,
    pub slots: SlotsProgress,
    pub failsafe: Failsafe,
    /// The silence of the leader, and what standbys do about it.
    pub seal: SealProgress,
    /// The progress of starting PostgreSQL.
    pub start: StartProgress,
    /// Whether the local WAL differs from the leader's.
    pub divergence: Divergence,
    /// Whether the local WAL is complete.
    pub own_wal: OwnWal,
    /// What a member remembers for the leader race.
    pub race: RaceProgress,
    /// The WAL that this standby has yet to replay.
    pub replay: ReplayMeter,
    /// The steps before and after a promotion.
    pub promotion: PromotionProgress,
    /// The connection of a standby to its upstream.
    pub follow: FollowProgress,
    /// What the linked sites have answered.
    pub link: LinkProgress,
    /// A major upgrade.
    pub upgrade: UpgradeProgress,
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
            demotion: None,
            catch_up: None,
            postponements: None,
            handover: None,
            handovers: 0,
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
            own_wal: OwnWal::default(),
            race: RaceProgress::default(),
            replay: ReplayMeter::default(),
            promotion: PromotionProgress::default(),
            follow: FollowProgress::default(),
            link: LinkProgress::default(),
            upgrade: UpgradeProgress::default(),
        }
    }
}

impl Memory {
    /// Returns whether a promotion was requested, or `job` will request one, and the server is not known to have completed it.
    pub(crate) fn is_being_promoted(
        &self,
        server: &Observation,
        job: Option<&JobInFlight>,
    ) -> bool {
        let is_requested = self.role == Role::Promoted
            || server.promoting
            || job.is_some_and(|job| job.job == Job::Promote);
        is_requested && !server.wal.as_ref().is_some_and(WalStatus::is_primary)
    }

    pub(crate) fn is_closed_standby(&self, server: &Observation) -> bool {
        matches!(server.process, Process::Running(_))
            && server.readiness == Readiness::Rejecting
            && server.recovery_signal
            && !self.role.accepts_writes()
    }

    /// Returns why this member may not be a candidate, regardless of its WAL position. An operator's choice overrides this, because the
    /// member may have the last copy of the data.
    pub(crate) fn disqualification(&self) -> Option<(Rule, String)> {
        if self.race.is_operator_candidate {
            return None;
        }
        if self.sync.names_prevent_promotion {
            let text = "synchronous_standby_names has no effect here, and strict mode needs it; the log names the cause";
            return Some((Rule::SyncNamesFailed, text.to_owned()));
        }
        let lost = self.own_wal.lost();
        let lost = lost.map(|lost| (Rule::DataLostWal, format!("I have lost WAL: {lost}")));
        lost.or_else(|| self.divergence.suspicion())
    }
}

impl<'a> Situation<'a> {
    /// This member's name.
    pub(crate) fn me(&self) -> &'a MemberName {
        &self.local.name
    }

    /// Returns the result of the status query.
    pub(crate) fn wal(&self) -> Option<&'a WalStatus> {
        self.server.wal.as_ref()
    }

    /// Returns whether the server is a primary. If it does not respond, its last known role decides, and a recent promotion counts.
    pub(crate) fn is_primary(&self) -> bool {
        match self.wal() {
            Some(wal) => wal.is_primary(),
            None => self.server.process.is_alive() && self.memory.role.accepts_writes(),
        }
    }

    /// Returns whether the standbys have replaced this primary, which still runs.
    pub(crate) fn is_deposed(&self, cluster: &Cluster) -> bool {
        self.memory.seal.is_doubted
            && self.server.process.is_alive()
            && crate::Doubt::has_successor(self.me(), cluster)
    }

    /// Returns whether the server is a standby that runs and accepts no connections. It may need WAL from its upstream first.
    pub(crate) fn is_closed_standby(&self) -> bool {
        self.memory.is_closed_standby(self.server)
    }

    /// Returns whether the server may still become a primary, because it is unresponsive or being promoted. The lock must then be kept
    /// until its role is known or it has stopped.
    pub(crate) fn may_be_promoted(&self) -> bool {
        self.wal().is_none() || self.is_being_promoted()
    }

    /// Returns whether a promotion that this or a previous agent requested has not completed.
    pub(crate) fn is_being_promoted(&self) -> bool {
        self.wal().is_some() && self.memory.is_being_promoted(self.server, None)
    }

    /// Synchronous replication is wanted.
    pub(crate) fn wants_sync(&self) -> bool {
        self.global.synchronous_mode != SynchronousMode::Off
    }

    /// Synchronous replication is wanted and published: only members of `/sync` may be promoted.
    pub(crate) fn sync_is_active(&self, cluster: &Cluster) -> bool {
        self.wants_sync() && cluster.sync.is_active()
    }

    /// Returns whether a candidate needs votes. That holds while `/sync` has a quorum, even after a change of mode, because any single
    /// member may lack a commit.
    pub(crate) fn needs_votes(&self, cluster: &Cluster) -> bool {
        self.sync_is_active(cluster)
            && (self.global.synchronous_mode == SynchronousMode::Quorum || cluster.sync.quorum > 0)
    }

    /// Returns whether the local WAL is known to have diverged from the leader's.
    pub(crate) fn has_diverged(&self) -> bool {
        self.memory.divergence.has_diverged()
    }

    /// Returns whether the `synchronous_standby_names` that sessions show is in effect.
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
