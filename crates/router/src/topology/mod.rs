//! Decides which server each port uses, and what sessions must do on each server. It does no I/O and reads no clock.
//!
//! The main hazard is a deposed leader that still runs and believes in its lease. The opposite hazard is a hold that never ends, so each
//! hold that a report causes has a time limit.

mod lag;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use primacy_model::routing::{DrainNotice, DrainPhase, Port, RoutingResponse};

use self::lag::Positions;
pub(crate) use self::lag::whole_records;
use crate::routes::Order;

/// Maximum time for which a seal holds sessions. A takeover is faster, and a standby without the store stays sealed indefinitely.
const SEAL_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum time for which sessions wait for a silent replica before they leave it. It outlasts a few lost packets.
const SILENT_REPLICA_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum silence before a replica counts as crashed, which ends its open requests. It outlasts the stalls of an overloaded host.
const LOST_REPLICA_TIMEOUT: Duration = Duration::from_secs(10);

/// Time without a primary after which readers prefer a lagging replica to no server. A restart and a fast failover are shorter.
const STALE_READS_DELAY: Duration = Duration::from_secs(10);

/// Maximum time for which a suspect claim is ignored while no other member claims the lock. A deposed leader cannot renew its lease for
/// this long, but a replica that missed a timeline can become the rightful leader on an older one.
const SUSPICION_TIMEOUT: Duration = Duration::from_secs(60);

/// The result of a query on a control connection.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Observation {
    /// The time at which the query was sent.
    pub(crate) at: Instant,
    /// `None` during recovery.
    pub(crate) timeline: Option<u32>,
    /// The flushed WAL position, or the replayed one during recovery.
    pub(crate) position: u64,
}

/// One run of a member's PostgreSQL.
struct Run {
    system_identifier: i64,
    observation: Observation,
    /// The last time at which the server was known not to be shutting down.
    alive_at: Instant,
    silent_since: Option<Instant>,
    /// `None` until the position could be compared with the primary's.
    lags: Option<bool>,
}

struct Drain {
    notice: DrainNotice,
    since: Instant,
    /// The server that the notice was meant for has stopped.
    is_over: bool,
}

#[derive(Clone, Copy)]
struct Claim {
    /// `None`: until the next response or failed request.
    until: Option<Instant>,
    /// The start of the time in which only this member has claimed the lock.
    unrivaled_since: Instant,
}

#[derive(Default)]
struct Member {
    claim: Option<Claim>,
    /// The sending time of the last request to which the agent responded that it does not lead.
    disclaimed_at: Option<Instant>,
    is_standby_cluster: bool,
    is_readable: bool,
    sealed_since: Option<Instant>,
    drain: Option<Drain>,
    /// The agent's last response has announced that it stops the server now.
    is_stopping: bool,
    run: Option<Run>,
}

impl Member {
    fn timeline(&self) -> Option<u32> {
        self.run.as_ref()?.observation.timeline
    }

    fn silent_since(&self) -> Option<Instant> {
        self.run.as_ref()?.silent_since
    }

    fn is_silent_for(&self, duration: Duration, now: Instant) -> bool {
        self.silent_since()
            .is_some_and(|since| now >= since + duration)
    }

    /// Returns the drain in effect. A hold ends if the server still runs after the time limit, because the agent may have died.
    fn drain(&self) -> Option<DrainNotice> {
        let drain = self.drain.as_ref().filter(|drain| !drain.is_over)?;
        let age = self
            .run
            .as_ref()?
            .alive_at
            .saturating_duration_since(drain.since);
        let is_current = age < Duration::from_millis(drain.notice.max_ms);
        (is_current || drain.notice.phase == DrainPhase::Wait).then_some(drain.notice)
    }

    fn end_run(&mut self) {
        self.run = None;
        if let Some(drain) = &mut self.drain {
            drain.is_over = true;
        }
    }
}

/// The member that was last selected as the primary.
struct Selection {
    name: String,
    at: Instant,
    system_identifier: i64,
    /// The last timeline on which the member accepted writes. It is 0 for a standby leader.
    timeline: u32,
    /// False once the selected run has ended.
    is_running: bool,
}

/// What sessions must do.
#[derive(Debug, Default)]
pub(crate) struct Plan {
    /// The orders for the primary port and the read port. The server of a member without an entry is gone.
    pub(crate) orders: BTreeMap<String, [Order; 2]>,
    /// The members that new sessions of each port may use.
    pub(crate) targets: [Vec<String>; 2],
    pub(crate) primary: Option<String>,
}

pub(crate) struct Topology {
    members: BTreeMap<String, Member>,
    selection: Option<Selection>,
    positions: Positions,
    /// The last time at which there was a responsive primary to compare the replicas with, or else the time of the first decision.
    compared_at: Option<Instant>,
}

impl Topology {
    pub(crate) fn new(max_lag: Duration) -> Self {
        Topology {
            members: BTreeMap::new(),
            selection: None,
            positions: Positions::new(max_lag),
            compared_at: None,
        }
    }

    /// Records an agent's response to a request that was sent at `sent`.
    pub(crate) fn report(&mut self, report: &RoutingResponse, sent: Instant, now: Instant) {
        let member = self.members.entry(report.name.clone()).or_default();
        member.claim = report.leader.then(|| Claim {
            until: report
                .lease_ms
                .and_then(|ms| sent.checked_add(Duration::from_millis(ms))),
            unrivaled_since: member.claim.map_or(now, |claim| claim.unrivaled_since),
        });
        if !report.leader {
            member.disclaimed_at = Some(sent);
        }
        member.is_standby_cluster = report.standby_cluster;
        member.is_readable = report.readable;
        member.is_stopping = report.drain.is_some_and(|it| it.phase == DrainPhase::Stop);
        member.sealed_since = report.sealed.then(|| member.sealed_since.unwrap_or(now));
        let step = |notice: DrainNotice| (notice.round, notice.phase);
        if member.drain.as_ref().map(|drain| step(drain.notice)) != report.drain.map(step) {
            member.drain = report.drain.map(|notice| Drain {
                notice,
                since: now,
                is_over: member.run.is_none(),
            });
        }
    }

    /// Records a failed request to an agent. It ends what the agent reported without a time limit.
    pub(crate) fn miss_report(&mut self, name: &str) {
        if let Some(member) = self.members.get_mut(name) {
            member.claim.take_if(|claim| claim.until.is_none());
            member.is_stopping = false;
            member
                .drain
                .take_if(|drain| drain.notice.phase == DrainPhase::Wait);
        }
    }

    pub(crate) fn forget(&mut self, name: &str) {
        self.end_run(name);
        self.members.remove(name);
    }

    pub(crate) fn start_run(&mut self, name: &str, system_identifier: i64, first: Observation) {
        self.members.entry(name.to_owned()).or_default().run = Some(Run {
            system_identifier,
            observation: first,
            alive_at: first.at,
            silent_since: None,
            lags: None,
        });
    }

    pub(crate) fn end_run(&mut self, name: &str) {
        if let Some(member) = self.members.get_mut(name) {
            member.end_run();
        }
        if let Some(selection) = self.selection.as_mut().filter(|it| it.name == name) {
            selection.is_running = false;
        }
    }

    pub(crate) fn observe(&mut self, name: &str, observation: Observation) {
        if let Some(run) = self.run(name) {
            run.observation = observation;
        }
        self.note_alive(name, observation.at);
    }

    /// Records that the server was not shutting down at `at`.
    pub(crate) fn note_alive(&mut self, name: &str, at: Instant) {
        if let Some(run) = self.run(name) {
            run.alive_at = at;
        }
    }

    pub(crate) fn set_silent(&mut self, name: &str, is_silent: bool, now: Instant) {
        if let Some(run) = self.run(name) {
            run.silent_since = is_silent.then(|| run.silent_since.unwrap_or(now));
        }
    }

    fn run(&mut self, name: &str) -> Option<&mut Run> {
        self.members.get_mut(name)?.run.as_mut()
    }

    pub(crate) fn drain(&self, name: &str) -> Option<DrainNotice> {
        self.members.get(name)?.drain()
    }

    pub(crate) fn is_stopping(&self, name: &str) -> bool {
        self.members.get(name).is_some_and(|it| it.is_stopping)
    }

    /// Returns whether the member claims the lock, and its server does not accept writes yet.
    pub(crate) fn is_promoting(&self, name: &str) -> bool {
        self.members.get(name).is_some_and(|member| {
            let is_ready =
                member.timeline().is_some() || (member.is_standby_cluster && member.run.is_some());
            member.claim.is_some() && !is_ready
        })
    }

    /// Returns whether the member's server belongs to another cluster than the last primary. When all servers of that cluster are gone,
    /// the router accepts a new one: an upgrade with `pg_upgrade` changes the system identifier.
    pub(crate) fn is_foreign(&self, name: &str) -> bool {
        let identifier = |member: &Member| Some(member.run.as_ref()?.system_identifier);
        let own = self.members.get(name).and_then(identifier);
        let known = self.selection.as_ref().map(|it| it.system_identifier);
        own.is_some()
            && known.is_some()
            && own != known
            && self.members.values().any(|it| identifier(it) == known)
    }

    /// Selects the primary, and returns the orders. Call it after each event, and regularly for the time limits.
    pub(crate) fn decide(&mut self, now: Instant) -> Plan {
        self.compared_at.get_or_insert(now);
        self.expire_claims(now);
        self.select(now);
        self.end_lost_replicas(now);
        let primary = self.selection.as_mut().filter(|it| it.is_running);
        if let Some(selection) = primary
            && let Some(run) = self
                .members
                .get(&selection.name)
                .and_then(|it| it.run.as_ref())
        {
            selection.timeline = run.observation.timeline.unwrap_or(0);
            // No replica can catch up with a silent primary, so none begins to lag behind it.
            if run.silent_since.is_none() {
                self.positions.record(run.observation);
                self.compared_at = Some(now);
                for run in self.members.values_mut().filter_map(|it| it.run.as_mut()) {
                    run.lags = self.positions.lags(run.observation, run.lags);
                }
            }
        }
        self.plan(now)
    }

    /// Ends the runs of replicas that stay silent. The kernel of a server that stands still acknowledges packets, so TCP never gives up.
    fn end_lost_replicas(&mut self, now: Instant) {
        let primary = self.primary().cloned();
        for (name, member) in &mut self.members {
            if Some(name) != primary.as_ref() && member.is_silent_for(LOST_REPLICA_TIMEOUT, now) {
                member.end_run();
            }
        }
    }

    fn expire_claims(&mut self, now: Instant) {
        for member in self.members.values_mut() {
            member
                .claim
                .take_if(|claim| claim.until.is_some_and(|until| until <= now));
        }
        let claims = self.members.values_mut().filter_map(|it| it.claim.as_mut());
        let claims: Vec<&mut Claim> = claims.collect();
        if claims.len() > 1 {
            claims
                .into_iter()
                .for_each(|claim| claim.unrivaled_since = now);
        }
    }

    /// Returns the members whose claims count. A claim is suspect if it may be older than the last selection.
    fn claimants(&self, now: Instant) -> impl Iterator<Item = (&String, &Member)> {
        self.members.iter().filter(move |(name, member)| {
            let (Some(claim), false) = (member.claim, self.is_foreign(name)) else {
                return false;
            };
            let Some(last) = &self.selection else {
                return true;
            };
            last.name == **name
                // The leaders of a standby cluster accept no writes, and their timelines do not differ.
                || (last.timeline == 0 && member.is_standby_cluster)
                || member.timeline() > Some(last.timeline)
                || member.run.as_ref().is_some_and(|run| run.system_identifier != last.system_identifier)
                || member.disclaimed_at.is_some_and(|at| at >= last.at)
                || now >= claim.unrivaled_since + SUSPICION_TIMEOUT
        })
    }

    /// Selects the claimant with the highest timeline, unless another claimant has the same one.
    fn select(&mut self, now: Instant) {
        let ready = self
            .claimants(now)
            .filter(|(name, _)| !self.is_promoting(name));
        let mut ready: Vec<_> = ready
            .map(|(name, member)| (member.timeline(), name, member))
            .collect();
        ready.sort_by_key(|(timeline, ..)| *timeline);
        let Some((timeline, name, member)) = ready.pop() else {
            return;
        };
        let is_tie = ready.last().is_some_and(|(other, ..)| *other == timeline);
        let is_selected = self.primary() == Some(name);
        let (Some(run), false) = (&member.run, is_tie || is_selected) else {
            return;
        };
        let selection = Selection {
            name: name.clone(),
            at: now,
            system_identifier: run.system_identifier,
            timeline: timeline.unwrap_or(0),
            is_running: true,
        };
        if let Some(old) = self.primary().cloned() {
            self.end_run(&old);
        }
        self.selection = Some(selection);
        self.positions.clear();
    }

    fn primary(&self) -> Option<&String> {
        self.selection
            .as_ref()
            .filter(|it| it.is_running)
            .map(|it| &it.name)
    }

    /// Returns whether a standby has recently sealed itself against the current primary.
    fn is_sealed(&self, now: Instant) -> bool {
        let selected_at = self.selection.as_ref().map(|it| it.at);
        let mut seals = self
            .members
            .values()
            .filter_map(|member| member.sealed_since);
        seals.any(|since| Some(since) > selected_at && now < since + SEAL_TIMEOUT)
    }

    /// Returns the replicas that the read port may use.
    fn replicas(&self, now: Instant) -> Vec<&String> {
        let usable = self.members.iter().filter_map(|(name, member)| {
            let run = member.run.as_ref()?;
            let is_usable = member.is_readable
                && run.observation.timeline.is_none()
                && member.drain().is_none()
                && !member.is_silent_for(SILENT_REPLICA_TIMEOUT, now)
                && self.primary() != Some(name)
                && !self.is_foreign(name);
            is_usable.then_some((name, run.lags))
        });
        let (current, behind): (Vec<_>, Vec<_>) =
            usable.partition(|(_, lags)| *lags == Some(false));
        let awaits_primary = (self.compared_at).is_none_or(|at| now < at + STALE_READS_DELAY);
        let chosen = match current.is_empty() && !awaits_primary {
            true => behind,
            false => current,
        };
        chosen.into_iter().map(|(name, _)| name).collect()
    }

    fn plan(&self, now: Instant) -> Plan {
        let primary = self.primary();
        let rivals = self.claimants(now).map(|(name, _)| name);
        let rivals: Vec<&String> = rivals.filter(|name| Some(*name) != primary).collect();
        let is_contested = !rivals.is_empty() || self.is_sealed(now);
        let replicas = self.replicas(now);
        let mut plan = Plan {
            primary: primary.cloned(),
            ..Plan::default()
        };
        for (name, member) in &self.members {
            let Some(run) = &member.run else {
                continue;
            };
            let is_primary = Some(name) == primary;
            let relay = match member.silent_since().is_some() || (is_primary && is_contested) {
                true => Order::Hold,
                false => Order::Relay,
            };
            let is_next = rivals.contains(&name) && self.is_promoting(name);
            let write = match (is_primary, is_next) {
                (true, _) => relay,
                (false, true) => Order::Hold,
                (false, false) => Order::Leave { lags: false },
            };
            let serves_reads = replicas.contains(&name) || (is_primary && replicas.is_empty());
            let read = match serves_reads || member.silent_since().is_some() {
                true => relay,
                false => Order::Leave {
                    lags: primary.is_some() && !is_primary && run.lags == Some(true),
                },
            };
            let mut orders = match member.drain().filter(|it| it.phase != DrainPhase::Wait) {
                Some(DrainNotice { round, .. }) => [Order::Drain { round }; 2],
                None => [write, read],
            };
            if !serves_reads && member.is_silent_for(SILENT_REPLICA_TIMEOUT, now) {
                orders[Port::Read as usize] = Order::Escape;
            }
            for port in [Port::Primary, Port::Read] {
                let logs_in_early =
                    port == Port::Primary && is_next && member.silent_since().is_none();
                match orders[port as usize] {
                    Order::Hold if logs_in_early => {}
                    Order::Relay => {}
                    _ => continue,
                }
                plan.targets[port as usize].push(name.clone());
            }
            plan.orders.insert(name.clone(), orders);
        }
        plan
    }
}
