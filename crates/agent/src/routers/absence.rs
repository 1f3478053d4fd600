//! Finds the routers that no longer poll this agent. Their clients work until the next change of primary.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use itertools::Itertools;
use primacy_model::routing::RoutingRequest;
use primacy_model::{Problem, ProblemKind};
use tokio::time::Instant;

/// Maximum time between two polls. It allows for a lost response, and for a restart by systemd.
const POLL_TIMEOUT: Duration = Duration::from_secs(5);

/// Time for which a router is missed. Its host may be gone on purpose, and a critical problem cannot be acknowledged.
const ABSENCE_MAX_AGE: Duration = Duration::from_secs(300);

pub(super) struct Attendance {
    began: Instant,
    /// By the caller's address and the router's own, which a restart keeps.
    polls: BTreeMap<(IpAddr, String), LastPoll>,
}

struct LastPoll {
    at: Instant,
    /// The id of the process. Its address changes when it has reached a server.
    router: String,
    /// Routers of release 0.2.0 do not announce their stop.
    promises_more: bool,
}

impl Default for Attendance {
    fn default() -> Self {
        Attendance {
            began: Instant::now(),
            polls: BTreeMap::new(),
        }
    }
}

impl Attendance {
    pub(super) fn record(&mut self, caller: IpAddr, request: &RoutingRequest, now: Instant) {
        self.polls
            .retain(|_, it| now < it.at + ABSENCE_MAX_AGE && it.router != request.router);
        let key = (caller, request.address.clone());
        if self.polls.len() < super::MAX_POLLS || self.polls.contains_key(&key) {
            self.polls.insert(
                key,
                LastPoll {
                    at: now,
                    router: request.router.clone(),
                    promises_more: request.v >= 2 && !request.stopping,
                },
            );
        }
    }

    /// `logged_in` has the addresses of the routers in PostgreSQL. Only their number is compared, because a proxy may change them.
    pub(super) fn problem(
        &self,
        scope: &str,
        member: &str,
        logged_in: &[String],
        now: Instant,
    ) -> Option<Problem> {
        let recent = self
            .polls
            .iter()
            .filter(|(_, it)| now < it.at + ABSENCE_MAX_AGE);
        let (lost, present): (Vec<_>, Vec<_>) =
            recent.partition(|(_, it)| it.promises_more && now > it.at + POLL_TIMEOUT);
        let (subject, text) = if logged_in.len() > present.len() && now > self.began + POLL_TIMEOUT
        {
            let polls = |host: &String| present.iter().any(|(key, _)| key.0.to_string() == *host);
            let hosts = logged_in.iter().filter(|it| !polls(it)).join(", ");
            (
                member,
                format!(
                    "the router on {hosts} does not reach the agent of {member}, or is refused: its clients cannot follow a failover"
                ),
            )
        } else if !lost.is_empty() {
            let hosts = lost.iter().map(|(key, _)| key.0).dedup().join(", ");
            (
                scope,
                format!("the router on {hosts} has vanished without a clean stop"),
            )
        } else {
            return None;
        };
        Some(Problem::new(
            ProblemKind::RouterLost,
            subject,
            format!("{text}. Read its log"),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_router_that_should_poll_is_missed() {
        for (v, stopping, is_logged_in, seconds, expected) in [
            (2, false, true, 1, None),
            (2, false, true, 10, Some("pg1")),
            (2, false, true, 1000, Some("pg1")),
            (2, false, false, 10, Some("shop")),
            (2, false, false, 1000, None),
            (2, true, false, 10, None),
            (1, false, false, 10, None),
            (1, false, true, 1000, Some("pg1")),
        ] {
            let (mut attendance, now) = (Attendance::default(), Instant::now());
            attendance.record(
                [10, 0, 0, 20].into(),
                &RoutingRequest {
                    v,
                    stopping,
                    ..Default::default()
                },
                now,
            );
            let hosts = Vec::from_iter(is_logged_in.then(|| "10.0.0.20".to_owned()));
            let problem =
                attendance.problem("shop", "pg1", &hosts, now + Duration::from_secs(seconds));
            assert_eq!(
                problem.map(|it| it.member).as_deref(),
                expected,
                "{v} {stopping} {is_logged_in} {seconds}"
            );
        }
    }
}
