//! Who may lead if the store does not know the last leader: it is new, was emptied, or the agents use another `scope`, `namespace`, or host.
//!
//! Such a store does not show which member has the acknowledged commits. The last primary may still run while its agent is stopped, and
//! a leader that lacks its commits would have them rewound. Therefore:
//!
//! - A running primary takes the leader lock at once.
//! - A stopped primary waits for `ttl`, so that the agent of a running primary can take the lock first. So do a point-in-time restore,
//!   and every member of a standby cluster, whose settings may be from before a promotion. A member that begins a new standby cluster with
//!   the data of another cluster does not wait.
//! - Data that another program has last run as a primary waits only for `loop_wait`, in which a running agent notices the free lock. An
//!   operator has chosen it as the primary, for example by a restore or an upgrade.
//! - Data that a standby used last never leads by itself. An operator can choose that member with `failover --candidate`.
//!
//! The keys of a store that was recovered or restored, or in which an operation was abandoned, may be older than a failover. The command
//! marks `/sync`. Until a leader has removed that mark, only a running primary or an operator's candidate leads.

use std::time::Duration;

use primacy_model::{Cluster, Lsn, MemberName, Role};

use super::state::RACE_INTERVAL;
use crate::advice::Advice;
use crate::decision::{LogLevel, Step, StoreStep};
use crate::machine::Machine;
use crate::reasons::Reasons;
use crate::rules::Rule;
use crate::server::restore;
use crate::situation::Situation;
use crate::time::Moment;

impl Machine {
    /// Records whether the data last ran under another `scope`, and the store has no cluster of the present one.
    pub fn with_new_scope(mut self, has_new_scope: bool) -> Self {
        self.memory.race.has_new_scope = has_new_scope;
        self
    }

    /// Records whether another program has last run the data as a primary.
    pub fn with_handed_over_data(mut self, is_handed_over: bool) -> Self {
        self.memory.race.is_handed_over = is_handed_over;
        self
    }
}

/// Returns whether this member's data is a standby's that may not lead by itself.
pub(crate) fn needs_operator(s: &Situation<'_>) -> bool {
    let is_standby =
        !s.is_primary() && !s.memory.divergence.is_former_primary() && !restore::is_restore(s);
    is_standby && s.global.standby_cluster.is_none() && !s.memory.race.is_operator_candidate
}

/// Returns what this member does instead of racing for the lock, or `None` if it may race.
pub(crate) fn defer(s: &Situation<'_>, cluster: &Cluster, why: &mut Reasons) -> Option<Step> {
    if s.is_primary() || s.memory.race.is_operator_candidate {
        return None;
    }
    if has_invalid_records(s, cluster) {
        why.record(
            Rule::RaceRecoveredStore,
            "the store was recovered or restored, or an operation was abandoned: a member that is down may have later commits",
        );
        why.summary("waiting for an operator to choose a candidate");
        return Some(Step::Wait);
    }
    if has_been_led(cluster) || s.memory.race.has_new_scope && s.global.standby_cluster.is_some() {
        return None;
    }
    if needs_operator(s) {
        let me = s.me();
        let advice = Advice::of(cluster, s.global);
        let best = advice.as_ref().map_or(Some(me), Advice::candidate);
        let best = best.map_or("MEMBER", |name| name.as_str());
        why.record_and_log(
            Rule::NewStoreStandby,
            LogLevel::Warning,
            format!(
                "the store knows of no earlier leader, and a standby used the data of {me} last: it may lack commits, so it does not \
                 become the primary by itself. First check that `scope`, `namespace`, and the store's hosts are those of the other \
                 members: otherwise a failover creates a second primary. Then start the agent of the last primary. If that server is lost, run \
                 `primacy failover --candidate {best}` after you have started all others. It loses the commits that {best} lacks, and warns \
                 if another member has more"
            ),
        );
        why.summary("waiting for the last primary, or for an operator to choose a candidate");
        return Some(Step::Wait);
    }
    // In maintenance mode only a running primary or a chosen candidate takes the lock.
    let end = wait_end(s).filter(|_| !s.global.pause)?;
    let (time, setting) = wait_time(s);
    why.record_and_log(Rule::NewStoreWait, LogLevel::Warning, format!("the store knows of no earlier leader of this cluster, but {} has its data. Waiting {} s ({setting}) for a running primary", s.me(), time.as_secs()));
    why.summary(format!(
        "waiting for {setting} before the leader race, since another member may run as the primary"
    ));
    Some(Step::WaitUntil(end.min(s.now + RACE_INTERVAL)))
}

/// Returns whether the leader key and `/sync` may name members that are missing commits. A standby cluster has no commits of its own.
pub(crate) fn has_invalid_records(s: &Situation<'_>, cluster: &Cluster) -> bool {
    cluster.sync.is_recovered && s.global.standby_cluster.is_none()
}

/// Returns whether this lock holder has its lock only from such records, and has not begun to use it.
pub(crate) fn has_inherited_lock(s: &Situation<'_>, cluster: &Cluster) -> bool {
    has_invalid_records(s, cluster)
        && !s.is_primary()
        && !s.is_being_promoted()
        && !s.memory.race.has_raced_on_invalid_records
}

/// Releases such a lock. A job must end first, and a running server must show its role.
pub(crate) fn release(s: &Situation<'_>, why: &mut Reasons) -> Option<Step> {
    let may_write = s.server.process.is_alive() && s.may_be_promoted();
    (s.job.is_none() && !may_write).then(|| {
        why.record(
            Rule::RaceRecoveredStore,
            "the leader key is from before the recovery of the store, or from an abandoned operation",
        );
        why.summary("released leader key voluntarily: another member may have led since");
        Step::Store(StoreStep::ReleaseLeader { optime: None })
    })
}

/// Publishes the configuration that this member remembers if there is neither `/config` nor a leader to write it. Without the key
/// `resume` and `edit-config` do not work. The last primary comes first, because its configuration is the newest.
pub(crate) fn publish_configuration(
    s: &Situation<'_>,
    cluster: &Cluster,
    why: &mut Reasons,
) -> Option<Step> {
    let missing = cluster.config.is_none() && cluster.unreadable_config.is_none();
    let system = cluster.initialize.system_identifier();
    let is_foreign = system.is_some() && system != s.server.system_identifier.as_ref();
    if !missing || !cluster.is_unlocked() || is_foreign || wait_end(s).is_some() {
        return None;
    }
    why.record(
        Rule::DataRepairKeys,
        "/config is missing, and no leader has written it in time",
    );
    why.summary("writing the dynamic configuration that this member remembers");
    Some(Step::Store(StoreStep::WriteConfig(None)))
}

/// Returns a member that has the data of an existing cluster, although the store knows of none.
pub(crate) fn standby_with_data<'a>(
    s: &Situation<'a>,
    cluster: &'a Cluster,
) -> Option<&'a MemberName> {
    let mut others = s.others(cluster);
    let standby = others.find(|member| member.data.role == Some(Role::Replica))?;
    Some(&standby.name)
}

/// Every leader publishes its WAL position, and in synchronous mode it writes `/sync` before.
pub(crate) fn has_been_led(cluster: &Cluster) -> bool {
    let is_initialized = cluster.initialize.system_identifier().is_some();
    let has_traces =
        cluster.status.optime > Lsn::ZERO || cluster.history.is_some() || cluster.sync.is_active();
    is_initialized && has_traces
}

/// Returns the time that other members get to take the free lock, and the name of that setting.
fn wait_time(s: &Situation<'_>) -> (Duration, &'static str) {
    let was_primary = s.memory.divergence.is_former_primary() && s.global.standby_cluster.is_none();
    match s.memory.race.is_handed_over && was_primary {
        true => (s.global.loop_wait, "loop_wait"),
        false => (s.global.ttl, "ttl"),
    }
}

/// Returns when other members have had their time to take the free lock, or `None` if that time is over.
fn wait_end(s: &Situation<'_>) -> Option<Moment> {
    let end = s.memory.race.unlocked_since.unwrap_or(s.now) + wait_time(s).0;
    (s.now < end).then_some(end)
}
