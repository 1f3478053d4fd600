//! Health checks for load balancers and supervisors. This module does no I/O.

use primacy_config::scalar;
use primacy_model::{Lsn, ReplicationState, Role, State};
use serde_json::Value;
use tokio::time::Instant;

use super::route::{Query, collapse};
use super::status::{Standby, Status};
use crate::published::StatusSnapshot;

/// The code that a health check is answered with: 200 or 503.
pub(crate) fn check(path: &str, query: &Query, status: &Status<'_>) -> u16 {
    let path = collapse(path);
    if passes(&path, query, status) {
        200
    } else {
        503
    }
}

fn passes(path: &str, query: &Query, status: &Status<'_>) -> bool {
    let contains = |words: &[&str]| words.iter().any(|word| path.contains(word));
    let base = Base::new(query, status);
    // The leader checks ignore tags.
    if path == "/" {
        return base.primary;
    } else if contains(&["standby_leader", "standby-leader"]) {
        return base.standby;
    } else if contains(&["leader"]) {
        return base.leader;
    } else if contains(&["master", "primary", "read-write"]) {
        return base.primary;
    }
    let synchronous = status.standby == Some(Standby::Synchronous);
    let quorum = status.standby == Some(Standby::Quorum);
    let leads = base.leader_serves_reads && (base.primary || !status.published.may_have_diverged);
    let passes = if contains(&["replica"]) {
        base.replica
    } else if contains(&["read-only"]) && !contains(&["sync", "quorum"]) {
        leads || base.replica
    } else if contains(&["health"]) {
        status.is_running()
    } else if status.published.view(status.now).is_none() {
        false
    } else {
        match path {
            "/sync" | "/synchronous" => base.replica && synchronous,
            "/quorum" => base.replica && quorum,
            "/async" | "/asynchronous" => base.replica && status.standby.is_none(),
            "/read-only-quorum" => leads || (base.replica && quorum),
            "/read-only-sync" | "/read-only-synchronous" => leads || (base.replica && synchronous),
            _ => false,
        }
    };
    passes && tags_match(query, status)
}

/// The results that every health check combines.
struct Base {
    leader: bool,
    /// Unlike Patroni's, false for a leader that does not accept writes: it is still being promoted, starting, or stopped.
    primary: bool,
    standby: bool,
    replica: bool,
    /// The read-only checks pass on this leader. As in Patroni, its lock decides, not its server.
    leader_serves_reads: bool,
}

impl Base {
    fn new(query: &Query, status: &Status<'_>) -> Self {
        let published = status.published;
        let replica = replica_passes(query, status);
        let role = status.role;
        // A standby leader may have the rows of a test, and routers and load balancers would send clients to it.
        let is_verified = !published.may_have_diverged;
        // A paused primary accepts writes without a lease, also while a new agent has not yet taken over the lease of its key.
        let is_unopposed = published.view(status.now).is_none_or(|view| {
            view.is_led_by(&published.name) && !published.holds_lock(status.now)
        });
        if is_unopposed && published.global.pause {
            let primary = role == Role::Primary;
            let standby = role == Role::StandbyLeader && is_verified;
            return Base {
                leader: primary || standby,
                primary: primary && status.accepts_writes,
                standby,
                replica,
                leader_serves_reads: primary || standby,
            };
        }
        // Check the lease deadline at response time: an agent that was frozen must not claim a lock that another member may now hold.
        // A takeover does not wait for the lease, so the same holds for the deadline of a doubt.
        match (
            published.holds_lock(status.now) && !status.is_doubted,
            published.global.standby_cluster.is_some(),
        ) {
            (true, true) => {
                let standby = matches!(role, Role::Replica | Role::StandbyLeader) && is_verified;
                Base {
                    leader: is_verified,
                    primary: false,
                    standby,
                    replica: false,
                    leader_serves_reads: standby,
                }
            }
            (true, false) => Base {
                leader: true,
                primary: status.accepts_writes,
                standby: false,
                replica,
                leader_serves_reads: true,
            },
            (false, _) => Base {
                leader: false,
                primary: false,
                standby: false,
                replica,
                leader_serves_reads: false,
            },
        }
    }
}

fn replica_passes(query: &Query, status: &Status<'_>) -> bool {
    let lagging = query
        .get("lag")
        .and_then(bytes)
        .is_some_and(|limit| exceeds(status, status.replayed(), limit));
    let state_fits = query.get("replication_state").is_none_or(|wanted| {
        status
            .replication_state
            .is_some_and(|state| state.as_str() == wanted)
    });
    !status.tags.noloadbalance()
        && !status.published.may_have_diverged
        && !status.published.is_discarded()
        && !lagging
        && status.role == Role::Replica
        && status.is_running()
        && state_fits
}

/// Whether the position is further than `limit` bytes behind the leader, as far as that is known.
fn exceeds(status: &Status<'_>, position: Option<Lsn>, limit: i128) -> bool {
    let leader = i128::from(status.leader_position().0);
    leader > 0 && leader > i128::from(position.unwrap_or_default().0) + limit
}

/// `None` for a text that is not a size; on health checks that means no limit.
fn bytes(text: &str) -> Option<i128> {
    scalar::parse_int_in(&Value::from(text), Some("B")).map(i128::from)
}

/// Returns whether all tags in the query have the requested values. A predefined tag that is false counts as absent.
fn tags_match(query: &Query, status: &Status<'_>) -> bool {
    let tags = &status.published.configured_tags;
    query.tags().all(|(name, wanted)| match tags.get(name) {
        None | Some(Value::Null) => false,
        Some(Value::String(value)) => value == wanted,
        Some(value) => scalar::python_str(value).to_lowercase() == wanted,
    })
}

/// Returns the status code of `GET /liveness`, which fails if the HA loop is stuck.
pub(crate) fn liveness(published: &StatusSnapshot, now: Instant) -> u16 {
    let primary = published.role == Role::Primary && published.postmaster_alive;
    let timeout = published.global.ttl * if primary { 1 } else { 2 };
    if published.global.pause || published.next_pass + timeout > now {
        200
    } else {
        503
    }
}

/// Why a member is not ready.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum NotReady {
    #[error("PostgreSQL is not running")]
    NotRunning,
    #[error("PostgreSQL replication state is not streaming")]
    NotStreaming,
    #[error("DCS is not accessible")]
    NoDcs,
    #[error("Replication {mode} lag {lag} exceeds maximum allowable {limit}")]
    Lagging {
        mode: &'static str,
        lag: i128,
        limit: i128,
    },
}

/// Returns whether the readiness of this member depends on the status of the server.
pub(crate) fn readiness_needs_status(published: &StatusSnapshot, now: Instant) -> bool {
    !published.holds_lock(now) && published.state == State::Running
}

/// GET `/readiness`.
pub(crate) fn readiness(query: &Query, status: &Status<'_>) -> Result<(), NotReady> {
    let published = status.published;
    if published.holds_lock(status.now) {
        return Ok(());
    }
    if published.state != State::Running {
        return Err(NotReady::NotRunning);
    }
    if status.replication_state != Some(ReplicationState::Streaming) {
        return Err(NotReady::NotStreaming);
    }
    if published.view(status.now).is_none() && status.receiver_end().is_none() {
        return if status.is_failsafe_active() {
            Ok(())
        } else {
            Err(NotReady::NoDcs)
        };
    }
    let (mode, position) = match query.get("mode") {
        Some("write") => ("write", status.received()),
        _ => ("apply", status.replayed()),
    };
    let limit = query
        .get("lag")
        .and_then(bytes)
        .unwrap_or_else(|| i128::from(published.global.maximum_lag_on_failover));
    let position = position.unwrap_or_default();
    // Negative if this standby is ahead of the leader's last reported position.
    let lag = i128::from(status.leader_position().0) - i128::from(position.0);
    if lag > limit {
        Err(NotReady::Lagging { mode, lag, limit })
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lags_are_sizes() {
        const MB: i128 = 1024 * 1024;
        let cases = [
            ("1048576", Some(MB)),
            ("16kB", Some(16_384)),
            ("1024kB", Some(MB)),
            ("10MB", Some(10 * MB)),
            ("10 MB", Some(10 * MB)),
            ("+10MB", Some(10 * MB)),
            ("1.5MB", Some(MB + MB / 2)),
            ("1GB", Some(1024 * MB)),
            ("1TB", Some(1024 * 1024 * MB)),
            ("0x10", Some(16)),
            ("010", Some(8)),
            ("1e3", Some(1000)),
            ("-1", Some(-1)),
            ("1M", None),
            ("1mb", None),
            ("1kb", None),
            ("08", None),
            ("abc", None),
            ("", None),
        ];
        for (text, expected) in cases {
            assert_eq!(bytes(text), expected, "{text}");
        }
    }
}
