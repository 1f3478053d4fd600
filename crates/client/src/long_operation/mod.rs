//! Which long operation owns a cluster, what may begin meanwhile, and who may end its pause. This module does no I/O.
//!
//! No HA decision reads these records, so they never delay a failover. Patroni and releases before 0.5.0 can end a pause and leave its
//! records. So those count only in a pause, and [`review_edit`] removes them before the next one.

#[cfg(test)]
mod tests;

use std::fmt;

use itertools::Itertools;
use jiff::Timestamp;
use primacy_config::Map;
use primacy_model::{Cluster, Member, ProblemKind, Role, UpgradePhase};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use self::Kind::{Drill, Rekey, Restore, RollingRestart, SiteSwitchover, StoreMigration, Upgrade};
use crate::global_config;
use crate::operations::pause::{REKEY, is_for_restore, rekeyed_leader, replaced_authority};

/// The key of the configuration that has the [`Claim`].
const CLAIM: &str = "x-primacy-operation";

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    Restore,
    Rekey,
    StoreMigration,
    Upgrade,
    SiteSwitchover,
    RollingRestart,
    Drill,
}

impl Kind {
    pub fn name(self) -> String {
        json!(self).as_str().unwrap_or_default().into()
    }

    fn command(self) -> &'static str {
        match self {
            Restore => "restore --replace",
            Rekey => "rekey",
            StoreMigration => "store migrate",
            Upgrade => "upgrade",
            SiteSwitchover => "switchover-site",
            RollingRestart => "restart --rolling",
            Drill => "drill",
        }
    }

    /// Returns the sentences that say how to continue or end the operation.
    pub fn remedy(self) -> &'static str {
        match self {
            Restore => {
                "A restore has paused the cluster. If its command has ended, repeat it on that host, or run `primacy restore --abort` there."
            }
            Rekey => {
                "Run `primacy join --rekey` for each remaining host, and only then end the pause."
            }
            StoreMigration => "If `primacy store migrate` has ended, repeat it.",
            Upgrade => {
                "`primacy upgrade` follows it. Before its commit, `primacy upgrade --abort` ends it."
            }
            SiteSwitchover => {
                "If its command has ended, run it again in the standby site, towards the other one."
            }
            RollingRestart | Drill => "Wait for its end.",
        }
    }

    pub fn pauses(self) -> bool {
        matches!(self, Restore | Rekey | StoreMigration)
    }

    fn may_begin_during(self, running: Kind, is_same_host: bool) -> bool {
        match (self, running) {
            // A repeated command continues its operation.
            (Restore, Restore) | (RollingRestart, RollingRestart) | (Drill, Drill) => is_same_host,
            // An emergency does not wait for planned work, which stops when it sees the pause.
            (Restore, SiteSwitchover) | (Restore | Rekey, RollingRestart | Drill) => true,
            _ => self == running,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    pub kind: Kind,
    pub host: String,
    /// Its nanoseconds also identify the command.
    pub since: Timestamp,
    /// An operator had paused the cluster before.
    pub was_paused: bool,
    /// Only an operation without a pause expires.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub until: Option<Timestamp>,
}

impl Claim {
    pub(crate) fn in_config(config: &Map) -> Option<Self> {
        Claim::deserialize(config.get(CLAIM)?).ok()
    }

    pub(crate) fn write(&self, config: &mut Map) {
        config.insert(CLAIM.into(), json!(self));
        if self.kind.pauses() {
            config.insert("pause".into(), true.into());
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LongOperation {
    pub kind: Kind,
    /// `None` if only the operation's own record of its progress shows it.
    pub claim: Option<Claim>,
}

impl LongOperation {
    pub fn of(cluster: &Cluster, now: Timestamp) -> Option<Self> {
        Self::all(cluster, now).next()
    }

    /// Returns the operation that holds the pause.
    pub fn pausing(cluster: &Cluster) -> Option<Self> {
        Self::all(cluster, Timestamp::MAX).find(|it| it.kind.pauses())
    }

    /// Commands of earlier releases claim nothing, so there may be several.
    pub(crate) fn all(cluster: &Cluster, now: Timestamp) -> impl Iterator<Item = Self> {
        let global = global_config(cluster);
        let config = cluster.config.as_ref().map(|it| &it.value);
        let claim = config
            .and_then(Claim::in_config)
            .filter(|it| match it.kind.pauses() {
                true => global.pause,
                false => it.until > Some(now),
            });
        // With `--keep`, a committed upgrade stays unfinished for days of normal work.
        let is_upgrading = cluster.refusal_during_upgrade().is_some()
            || (cluster.upgrade_record()).is_some_and(|it| it.phase == UpgradePhase::Preparing);
        let is_demoted = global.standby_cluster.is_some()
            && config.is_some_and(|it| it.contains_key(primacy_model::link::SWITCH_KEY));
        let recorded = [
            is_upgrading.then_some(Upgrade),
            is_for_restore(cluster).then_some(Restore),
            rekeyed_leader(cluster).map(|_| Rekey),
            claim.as_ref().map(|it| it.kind),
            is_demoted.then_some(SiteSwitchover),
        ];
        recorded
            .into_iter()
            .flatten()
            .unique()
            .map(move |kind| LongOperation {
                kind,
                claim: claim.clone().filter(|it| it.kind == kind),
            })
    }

    /// Returns the operation and its remedy, without a final period.
    pub fn advice(&self) -> String {
        format!("{self}. {}", self.kind.remedy().trim_end_matches('.'))
    }

    /// Like [`Self::advice`], with the way out after the loss of a host.
    pub fn refusal(&self) -> String {
        let advice = self.advice();
        let condition = match (self.kind, &self.claim) {
            (Upgrade, _) => return advice,
            (SiteSwitchover, None) => {
                return format!(
                    "{advice}. If the other site is lost, run `primacy promote-cluster`"
                );
            }
            (Restore, _) => "that host is lost, and its PostgreSQL has stopped",
            (Rekey | StoreMigration, _) => "the primary is lost, and its PostgreSQL has stopped",
            (SiteSwitchover | RollingRestart | Drill, _) => "it was killed, or its host is lost",
        };
        format!(
            "{advice}. If {condition}, run `primacy resume --abandon {}`",
            self.kind.name()
        )
    }
}

impl fmt::Display for LongOperation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "`primacy {}` is not complete", self.kind.command())?;
        match &self.claim {
            Some(Claim { host, since, .. }) => write!(f, " (begun on {host} at {since:.0})"),
            None => Ok(()),
        }
    }
}

/// Returns the operation that keeps `kind` from beginning on `host`.
pub fn obstacle(
    cluster: &Cluster,
    kind: Kind,
    host: &str,
    now: Timestamp,
) -> Option<LongOperation> {
    LongOperation::all(cluster, now).find(|running| {
        let is_same_host = running.claim.as_ref().is_none_or(|it| it.host == host);
        !kind.may_begin_during(running.kind, is_same_host)
    })
}

/// Returns how to end the present pause, without a final period.
pub fn pause_advice(cluster: &Cluster) -> String {
    LongOperation::pausing(cluster).map_or("Run `primacy resume`".into(), |it| it.advice())
}

/// Removes the claim of `kind`, and the other records with which it holds the pause.
pub(crate) fn remove_records(config: &mut Map, kind: Kind) {
    if Claim::in_config(config).is_some_and(|it| it.kind == kind) {
        config.shift_remove(CLAIM);
    }
    match (kind, config.get_mut("backup")) {
        (Restore, Some(Value::Object(backup))) => backup.shift_remove("discarded_timeline"),
        (Rekey, _) => config.shift_remove(REKEY),
        _ => None,
    };
}

/// Returns the cluster as it would be with this configuration.
pub(crate) fn with_config(cluster: &Cluster, config: &Map) -> Cluster {
    let mut cluster = cluster.clone();
    if let Some(stored) = &mut cluster.config {
        stored.value.clone_from(config);
    }
    cluster
}

/// A leader whose agent must respond before a pause ends. Otherwise its server would stay a primary beside the next one.
#[derive(Debug)]
pub struct RequiredLeader {
    pub member: Member,
    /// The error if it does not respond.
    pub refusal: String,
}

/// Judges an operator's change of the configuration. If a pause begins or ends, it also removes the records of the last one from `edited`.
/// `authority` is the CA with which this host verifies the members.
///
/// # Errors
/// The change ends a pause that must last, or removes the record that protects it.
pub fn review_edit(
    cluster: &Cluster,
    edited: &mut Map,
    authority: Option<&str>,
) -> Result<Option<RequiredLeader>, String> {
    let after = with_config(cluster, edited);
    let remaining = LongOperation::all(&after, Timestamp::MAX).collect_vec();
    let (was_paused, global) = (global_config(cluster).pause, global_config(&after));
    let mut required = None;
    for ended in LongOperation::all(cluster, Timestamp::MAX).filter(|it| !remaining.contains(it)) {
        match ended.kind {
            // The restore of an earlier release ends its own pause with this change.
            Restore if ended.claim.is_none() && global.backup.discarded_timeline.is_none() => {}
            Restore => return Err(ended.refusal()),
            // A response of the leader to this host does not show that the round is complete.
            Rekey if authority.is_some() && authority == replaced_authority(cluster) => {
                return Err(format!(
                    "`primacy rekey` is not complete, and this host still has the former keys. {} \
                     To continue without the hosts that have the new keys, run `primacy resume --abandon rekey`",
                    Rekey.remedy()
                ));
            }
            Rekey => required = leader_of_rekey(cluster),
            StoreMigration => {
                // A key without a lease is a placeholder or a copy, so the primary uses the other store.
                let leader = cluster.leader_member().filter(|it| it.session.is_some());
                required = Some(RequiredLeader {
                    member: leader.ok_or_else(|| ended.refusal())?.clone(),
                    refusal: ended.refusal(),
                });
            }
            Upgrade | SiteSwitchover | RollingRestart | Drill => {}
        }
    }
    if was_paused && !global.pause {
        refuse_foreign_primary(cluster)?;
    }
    if was_paused != global.pause {
        for kind in [Restore, Rekey, StoreMigration] {
            remove_records(edited, kind);
        }
    }
    Ok(required)
}

fn leader_of_rekey(cluster: &Cluster) -> Option<RequiredLeader> {
    let member = rekeyed_leader(cluster)?;
    let refusal = format!(
        "{} led before or during `primacy rekey`, and does not respond with the new keys. It may still accept writes. Run `join --rekey` for it. \
         If it is lost, make sure that its PostgreSQL has stopped, and run `primacy failover` first",
        member.name
    );
    Some(RequiredLeader { member, refusal })
}

/// Fails if a primary runs with other files while the leader lock is free. Its agent cannot log in, or it would have taken the lock.
pub(crate) fn refuse_foreign_primary(cluster: &Cluster) -> Result<(), String> {
    let is_foreign = |Member { data, .. }: &&Member| {
        data.role != Some(Role::Replica)
            && data
                .problems
                .iter()
                .any(|it| it.is(ProblemKind::OtherFiles))
    };
    match cluster.members.iter().find(is_foreign) {
        Some(Member { name, .. }) if cluster.is_unlocked() => Err(format!(
            "another program has started the primary {name} with other configuration files, and no member leads. \
             A standby would take over without its latest commits. Run `primacy restart` for {name} first"
        )),
        _ => Ok(()),
    }
}
