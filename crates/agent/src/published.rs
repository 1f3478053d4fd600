//! The agent's status as an immutable snapshot, replaced after every step of the HA loop. Readers share no lock with the loop.

use std::collections::BTreeSet;
use std::sync::Arc;

use primacy_config::GlobalConfig;
use primacy_ha::SealCounts;
use primacy_model::{
    Cluster, MemberName, Observation, PendingRestart, ProblemKind, Role, ScheduledRestart, State,
    Tags, Timeline, Version,
};
use serde_json::Value;
use tokio::time::Instant;

use crate::diagnosis::{Diagnosis, Failures};

#[derive(Clone, Debug)]
pub struct StatusSnapshot {
    /// Name of the cluster.
    pub scope: String,
    /// Name of this member.
    pub name: MemberName,
    /// The last cluster view. It is valid until `view_until`, and is discarded when a read fails.
    pub view: Option<Arc<Cluster>>,
    /// `ttl` after the view was read.
    pub view_until: Instant,
    /// The last cluster-wide configuration that could be read.
    pub global: Arc<GlobalConfig>,
    /// The last value of `/failsafe` that was seen, if it was an object.
    pub failsafe_map: Option<Value>,
    /// The last known API addresses of the members.
    pub member_urls: BTreeSet<String>,
    /// The addresses in this member's key, which are known without the store.
    pub api_url: Option<String>,
    pub conn_url: Option<String>,
    /// The lifecycle state of PostgreSQL.
    pub state: State,
    /// The role that the agent assumes PostgreSQL to have.
    pub role: Role,
    pub observation: Arc<Observation>,
    pub observed_at: Instant,
    /// The deadline of the leader lease, or `None` without the leader lock.
    pub lease_until: Option<Instant>,
    /// The time at which failsafe mode expires.
    pub failsafe_until: Option<Instant>,
    /// The member leads, and its last renewal has succeeded.
    pub is_lease_renewed: bool,
    pub site: Option<String>,
    /// The effective tags.
    pub tags: Tags,
    /// The tags without temporary overrides, such as `nosync` before a restart.
    pub configured_tags: Tags,
    /// The rows of the server may differ from the leader's, so it must serve no reads.
    pub may_have_diverged: bool,
    /// See [`primacy_ha::Machine::may_have_lost_wal`].
    pub may_have_lost_wal: bool,
    /// See [`primacy_ha::Machine::is_former_primary`].
    pub is_former_primary: bool,
    /// See [`primacy_ha::Memory::handovers`].
    pub handovers: u64,
    pub replay: primacy_ha::ReplayMeter,
    /// Why the member's data may not lead or be replaced, and the text.
    pub data_problem: Option<(ProblemKind, String)>,
    /// The primary without an agent for which the leader race waits.
    pub unmanaged_primary: Option<primacy_model::ConnUrl>,
    /// What this member knows about the linked sites, if it asks them.
    pub linked_sites: Vec<primacy_model::link::SiteReport>,
    /// The member to choose while none leads.
    pub advice: Option<primacy_ha::Advice>,
    /// The primary that wrote the end of the local WAL, and its timeline.
    pub wal_writer: Option<(MemberName, Timeline)>,
    /// Seconds since the epoch of the last successful DCS read.
    pub dcs_last_seen: i64,
    /// Parameters that wait for a restart.
    pub pending_restart: Option<PendingRestart>,
    pub scheduled_restart: Option<ScheduledRestart>,
    /// The name of the running job.
    pub job: Option<String>,
    /// The watchdog is required but unusable.
    pub watchdog_failed: bool,
    /// `pre_promote` has failed less than `ttl` ago.
    pub pre_promote_failed: bool,
    /// `armed`, `fired`, or `failed`; `None` while the fence is disarmed.
    pub fence: Option<&'static str>,
    /// The version of `/sync` for which this member refuses WAL.
    pub sealed: Option<Version>,
    /// Since when the leader has not responded.
    pub leader_silent_since: Option<Instant>,
    /// Failovers before the lease has expired.
    pub seal_counts: SealCounts,
    /// The slots that this member has dropped as the leader, because their members were absent for `member_slots_ttl`.
    pub expired_slots: Vec<String>,
    /// Logical slots whose consumers may have read WAL that a failover has removed, and when that was found.
    pub diverged_consumers: Option<(Instant, Vec<String>)>,
    /// A problem with a major upgrade, and its text.
    pub upgrade_problem: Option<(ProblemKind, String)>,
    /// When the next pass of the loop is due.
    pub next_pass: Instant,
    pub postmaster_alive: bool,
    pub failures: Failures,
    pub diagnosis: Arc<Diagnosis>,
    pub verdict: Option<Arc<primacy_model::Verdict>>,
}

impl StatusSnapshot {
    /// Returns whether a restore is replacing the data that this member has.
    pub(crate) fn is_discarded(&self) -> bool {
        let own = self
            .observation
            .wal
            .as_ref()
            .and_then(|it| it.timeline_in_use());
        self.global.pause
            && self
                .global
                .backup
                .discarded_timeline
                .is_some_and(|it| own <= Some(it))
    }

    /// Returns whether this member holds the leader lock. The lease deadline decides, not the cluster view.
    pub fn holds_lock(&self, now: Instant) -> bool {
        self.lease_until.is_some_and(|until| now < until)
    }

    /// Returns the end of the failsafe promise that binds this member.
    pub fn promise_end(&self, now: Instant) -> Option<Instant> {
        (self.failsafe_until).filter(|end| now < *end && !self.holds_lock(now))
    }

    /// Returns the cluster view unless it has expired or is empty. If all keys were deleted, a paused primary continues without a view.
    pub fn view(&self, now: Instant) -> Option<&Cluster> {
        let view = self.view.as_deref().filter(|_| now < self.view_until)?;
        (*view != Cluster::default()).then_some(view)
    }
}
