//! What would make a failover faster, and its price: Primacy on all members, synchronous mode, or a short lease.

use std::fmt;
use std::time::Duration;

use itertools::Itertools;
use primacy_config::SynchronousMode;
use primacy_model::{Member, MemberName};

use super::Facts;
use crate::escape;

/// The first major release of Patroni that has all keys and requests which Primacy expects of other members.
const FIRST_PEER_RELEASE: u32 = 4;

#[derive(Debug, PartialEq, Eq)]
pub enum Prospect {
    /// These members have a release of Patroni that must be updated before one is replaced.
    UpdateFirst(Vec<MemberName>),
    /// From PostgreSQL 19 on, Primacy's default is higher than Patroni's. A standby with less than its primary stops its replay.
    SetLocksFirst,
    /// These members keep the fast failover off. Without them, the standbys would replace a leader after this silence.
    ReplacePatroni(Vec<MemberName>, Duration),
    /// With the time that the candidate needs to confirm a commit now.
    SynchronousMode {
        flush_lag: Option<Duration>,
        needs_primacy: bool,
    },
    ShortLease,
    /// The writers that the verdict names keep the fast failover off.
    SynchronousWriters,
}

impl Facts<'_> {
    pub(super) fn prospects(&self, candidate: &MemberName) -> Vec<Prospect> {
        let (global, members) = (&self.global, self.cluster.members.iter());
        let patroni = members
            .filter(|it| it.data.version.is_some() && it.data.release.is_none() && !it.data.seals)
            .collect_vec();
        let is_old = |it: &&&Member| {
            let major = it
                .data
                .version
                .as_ref()
                .and_then(|it| it.split('.').next()?.parse().ok());
            major.is_some_and(|it: u32| it < FIRST_PEER_RELEASE)
        };
        let old = patroni
            .iter()
            .filter(is_old)
            .map(|it| it.name.clone())
            .collect_vec();
        let mut found = Vec::from_iter((!old.is_empty()).then_some(Prospect::UpdateFirst(old)));
        if !patroni.is_empty() && self.has_default_locks_of_19() {
            found.push(Prospect::SetLocksFirst);
        }
        let silence = global.primary_silence_timeout;
        // The operator has already chosen.
        if global.standby_cluster.is_some() || silence.is_zero() || global.leader_ttl.is_some() {
            return found;
        }
        if global.synchronous_mode == SynchronousMode::Off {
            let mut lags = self
                .leaders_profile()
                .into_iter()
                .flat_map(|it| &it.flush_lags);
            let lag = lags.find(|(name, _)| candidate.matches_application_name(name));
            found.push(Prospect::SynchronousMode {
                flush_lag: lag.map(|(_, micros)| Duration::from_micros(*micros)),
                needs_primacy: !patroni.is_empty(),
            });
            found.push(Prospect::ShortLease);
        } else if !patroni.is_empty() {
            let names = patroni.iter().map(|it| it.name.clone());
            found.push(Prospect::ReplacePatroni(names.collect(), silence));
        } else if self.commits_wait() && self.has_asynchronous_writers() {
            found.push(Prospect::SynchronousWriters);
        }
        found
    }

    fn has_default_locks_of_19(&self) -> bool {
        let mut versions = self
            .members
            .values()
            .flatten()
            .map(|it| it.status.server_version);
        let section = self
            .cluster
            .config
            .as_ref()
            .and_then(|it| it.value.get("postgresql"));
        versions.any(|it| it >= Some(190_000))
            && section.is_none_or(|it| it["parameters"]["max_locks_per_transaction"].is_null())
    }
}

impl fmt::Display for Prospect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let list = |names: &[MemberName]| escape::line(&names.iter().join(", "));
        match self {
            Prospect::UpdateFirst(names) => write!(f, "Patroni on {} is older than release {FIRST_PEER_RELEASE}. Update it before you replace a member.", list(names)),
            Prospect::ReplacePatroni(names, silence) => write!(
                f,
                "With Primacy on {}, the standbys would replace a leader after {} s of silence, even if it only stalls (without a working pg_rewind, by default after 5 s).",
                list(names),
                silence.as_secs_f64()
            ),
            Prospect::SynchronousMode { flush_lag, needs_primacy } => {
                let condition = if *needs_primacy { " and Primacy on all members" } else { "" };
                let lag = flush_lag.map(|it| format!(" ({:.1} ms now)", it.as_secs_f64() * 1000.0));
                write!(
                    f,
                    "With synchronous_mode{condition}, it would take about 1 s, and lose no commit. Each commit would wait for a standby{}, and for 1 to 2.5 s if that is lost.",
                    lag.unwrap_or_default()
                )
            }
            Prospect::SetLocksFirst => f.write_str("Patroni and Primacy have different defaults on PostgreSQL 19, which can stop a standby's replay. Before you replace a member, run `patronictl edit-config -p max_locks_per_transaction=64`."),
            Prospect::SynchronousWriters => f.write_str("The standbys wait for the leader's lease, because a needless failover would lose those commits. For a fast failover, set synchronous_commit = on there, with ALTER SUBSCRIPTION, ALTER ROLE, or ALTER DATABASE."),
            Prospect::ShortLease => f.write_str("With Primacy's leader_ttl: 4, it would take about 5 s. A stall of 2.5 s would then stop a healthy primary, which can lose commits."),
        }
    }
}
