//! The event queue, the random number generator, and all state of a run.
//!
//! A run is a function of its [`Plan`]. It reads no clock, starts no thread, and iterates over no unordered collection, so the same plan
//! gives the same events.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::collections::BinaryHeap;
use std::time::Duration;

use jiff::Timestamp;
use primacy_model::Version;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use crate::ceilings::Shares;
use crate::clients::Clients;
use crate::faults::{self, Plan, What};
use crate::history::{Branch, History};
use crate::invariants::failsafe_return::Returns;
use crate::invariants::false_alarm::Alarms;
use crate::invariants::short_outage::Needless;
use crate::invariants::single_writer::Deposed;
use crate::invariants::{self, Invariant, Violation};
use crate::network::Network;
use crate::node::Node;
use crate::postgres::Server;
use crate::report::Report;
use crate::reverts::Reverts;
use crate::store::Store;
use crate::upgrade::Upgrade;

/// The number of a node, from zero. Its member is called `n1` and so on.
pub(crate) type NodeId = usize;

/// True time since the run began. Nodes have clocks of their own.
pub(crate) type Instant = Duration;

/// A scheduled event.
pub(crate) type Happening = Box<dyn FnOnce(&mut World)>;

struct Scheduled {
    at: Instant,
    number: u64,
    what: Happening,
}

impl PartialEq for Scheduled {
    fn eq(&self, other: &Self) -> bool {
        (self.at, self.number) == (other.at, other.number)
    }
}
impl Eq for Scheduled {}
impl PartialOrd for Scheduled {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}
impl Ord for Scheduled {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.at, self.number).cmp(&(other.at, other.number))
    }
}

/// The complete state of a run.
pub(crate) struct World {
    now: Instant,
    queue: BinaryHeap<Reverse<Scheduled>>,
    next_number: u64,
    rng: ChaCha8Rng,
    pub(crate) plan: Plan,
    pub(crate) nodes: Vec<Node>,
    pub(crate) servers: Vec<Server>,
    pub(crate) store: Store,
    pub(crate) network: Network,
    pub(crate) history: History,
    pub(crate) clients: Clients,
    pub(crate) report: Report,
    pub(crate) violation: Option<Violation>,
    /// The active faults, each with its index in the plan and its node.
    pub(crate) active: Vec<(usize, NodeId, What)>,
    /// The faults that have ended, each with the time of its end and its node.
    pub(crate) ended: Vec<(Instant, NodeId, What)>,
    /// When a fault began or ended last.
    pub(crate) disturbed_at: Instant,
    /// The last fault began in a cluster that had recovered from all earlier ones, and no checkpointer has stalled since.
    pub(crate) is_single_fault: bool,
    /// When a checkpointer last began to stall.
    pub(crate) stalled_at: Instant,
    /// The forecast of a fast failover assumes a promotion as quick as that of an idle server.
    pub(crate) quick_promotions_until: Instant,
    /// When the network last delayed the leader's response beyond its deadline. That also happens without a fault.
    pub(crate) pulse_late_at: Instant,
    /// When the network last took up half of the time that a member has to respond about a silent leader.
    pub(crate) request_late_at: Instant,
    pub(crate) alarms: Alarms,
    pub(crate) returns: Returns,
    /// The last time that each leader was replaced because it was silent.
    pub(crate) deposed: BTreeMap<NodeId, Deposed>,
    /// The last member to lose the leader key, and when.
    pub(crate) former_leader: Option<(NodeId, Instant)>,
    /// The candidate that last made the first of two writes, and the version of the leader key that it may still replace.
    pub(crate) half_taken_over: Option<(NodeId, Version)>,
    /// When a watchdog device last reset a host.
    pub(crate) reset_at: Option<Instant>,
    /// When the operator last chose a leader.
    pub(crate) chosen_at: Option<Instant>,
    /// The node that the last fault aimed at the leader hit.
    pub(crate) last_hit: NodeId,
    pub(crate) upgrade: Upgrade,
    pub(crate) reverts: Reverts,
    pub(crate) needless: Needless,
    trace: Option<Vec<String>>,
    /// A hash of all trace events, computed even if tracing is off.
    hash: u64,
}

/// How a run ended.
#[derive(Debug)]
pub struct Outcome {
    pub violation: Option<Violation>,
    pub report: Report,
    /// Equal for equal runs.
    pub hash: u64,
    /// The events in readable form, if they were asked for.
    pub trace: Vec<String>,
}

/// Time that the cluster gets to recover after the faults.
const HEALING: Duration = Duration::from_secs(900);

/// Time between checks for a leader after the faults.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Runs the plan to its end, or to the first violation.
pub fn run(plan: Plan, trace: bool) -> Outcome {
    let mut world = World::new(plan, trace);
    world.run();
    world.report.shares = Shares::of(&world.plan, &world.report);
    Outcome {
        violation: world.violation,
        report: world.report,
        hash: world.hash,
        trace: world.trace.unwrap_or_default(),
    }
}

impl World {
    pub(crate) fn new(plan: Plan, trace: bool) -> Self {
        let mut rng = ChaCha8Rng::seed_from_u64(plan.seed);
        let count = plan.nodes;
        let nodes = (0..count)
            .map(|id| Node::new(id, &plan, &mut rng))
            .collect();
        World {
            now: Duration::ZERO,
            queue: BinaryHeap::new(),
            next_number: 0,
            nodes,
            servers: (0..count).map(|_| Server::default()).collect(),
            store: Store::new(&plan),
            network: Network::new(count),
            history: History::default(),
            clients: Clients::default(),
            report: Report::default(),
            violation: None,
            active: Vec::new(),
            ended: Vec::new(),
            disturbed_at: Duration::ZERO,
            is_single_fault: false,
            stalled_at: Duration::ZERO,
            quick_promotions_until: Duration::ZERO,
            pulse_late_at: Duration::ZERO,
            request_late_at: Duration::ZERO,
            alarms: Alarms::default(),
            returns: Returns::new(),
            deposed: BTreeMap::new(),
            former_leader: None,
            half_taken_over: None,
            reset_at: None,
            chosen_at: None,
            last_hit: 0,
            upgrade: Upgrade::default(),
            reverts: Reverts::default(),
            needless: Needless::default(),
            trace: trace.then(Vec::new),
            hash: 0xcbf2_9ce4_8422_2325,
            rng,
            plan,
        }
    }

    fn run(&mut self) {
        for node in 0..self.nodes.len() {
            let delay = self.millis(0, 3_000);
            self.after(delay, move |world| world.start_agent(node));
            self.schedule_client(node);
        }
        faults::schedule(self);
        self.operator_looks();
        crate::other_site::answer(self);
        let end = self.plan.length;
        self.run_until(end);
        if self.violation.is_none() {
            faults::end_all(self);
            // A fault that overlaps a late one may start after `end`.
            let late = self.plan.faults.iter().filter(|fault| fault.at > end);
            let late = late.map(|fault| fault.at + fault.lasts).max();
            self.await_primary(late.unwrap_or(end));
            self.run_until(end + HEALING / 2);
            faults::reinitialize_diverged(self);
            self.reinitialize_left_behind();
            self.end_upgrade(false);
            self.run_until(end + HEALING);
        }
        if self.violation.is_none() {
            invariants::liveness::check(self);
            invariants::one_version::at_the_end(self);
        }
        self.report.simulated = self.now;
    }

    /// Runs until a member leads after the faults.
    fn await_primary(&mut self, end: Instant) {
        self.run_until(end);
        self.judged(Invariant::LeaderInTime);
        let mut latest = end;
        while self.violation.is_none() && !invariants::liveness::has_leader(self) {
            latest = latest.max(invariants::liveness::deadline(self, end));
            if self.now >= latest {
                return invariants::liveness::late(self, end);
            }
            self.run_until((self.now + POLL_INTERVAL).min(latest));
        }
        self.report.longest_return = self.now - end;
        if self.reset_at >= Some(end) && self.now > end + invariants::liveness::allowed(self) {
            let why = "a watchdog device has reset a host";
            self.excused(Invariant::LeaderInTime, why);
        }
    }

    fn run_until(&mut self, end: Instant) {
        while self.violation.is_none() {
            match self.queue.peek() {
                Some(Reverse(next)) if next.at <= end => {}
                _ => break,
            }
            let Some(Reverse(next)) = self.queue.pop() else {
                break;
            };
            self.now = next.at;
            self.report.events += 1;
            (next.what)(self);
        }
        if self.violation.is_none() {
            self.now = end;
        }
    }

    /// Advances time and ignores violations, which do not apply to scripted servers without agents.
    pub(crate) fn let_pass(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.run_until(end);
            self.violation = None;
        }
    }

    /// True time.
    pub(crate) fn now(&self) -> Instant {
        self.now
    }

    /// The true wall clock; nodes' may be off.
    pub(crate) fn wall(&self) -> Timestamp {
        let start = Timestamp::from_second(1_800_000_000).unwrap_or_default();
        start + self.now
    }

    /// The wall clock of a node.
    pub(crate) fn wall_of(&self, node: NodeId) -> Timestamp {
        self.wall() + jiff::SignedDuration::from_secs(self.nodes[node].wall_offset)
    }

    /// Returns a number that no fault of the plan has as its index.
    pub(crate) fn unplanned_index(&self) -> usize {
        self.plan.faults.len() + self.next_number as usize
    }

    /// Schedules an event.
    pub(crate) fn after(&mut self, delay: Duration, what: impl FnOnce(&mut World) + 'static) {
        self.next_number += 1;
        self.queue.push(Reverse(Scheduled {
            at: self.now + delay,
            number: self.next_number,
            what: Box::new(what),
        }));
    }

    /// Returns a uniformly random duration between `from` and `to` milliseconds, with microsecond precision.
    pub(crate) fn millis(&mut self, from: u64, to: u64) -> Duration {
        Duration::from_micros(self.rng.random_range(from * 1000..=to * 1000))
    }

    /// A number from zero to below `end`.
    pub(crate) fn below(&mut self, end: usize) -> usize {
        self.rng.random_range(0..end)
    }

    /// Returns true with the given probability.
    pub(crate) fn chance(&mut self, in_a_thousand: u32) -> bool {
        self.rng.random_range(0..1000) < in_a_thousand
    }

    /// Adds an event to the hash, and to the trace if tracing is on.
    pub(crate) fn trace(&mut self, text: impl FnOnce(&World) -> String, key: [u64; 3]) {
        for value in [u64::try_from(self.now.as_micros()).unwrap_or(0)]
            .iter()
            .chain(&key)
        {
            self.hash = (self.hash ^ value).wrapping_mul(0x0100_0000_01b3);
        }
        if self.trace.is_some() {
            let line = format!("{:>12.6} {}", self.now.as_secs_f64(), text(self));
            if let Some(trace) = &mut self.trace {
                trace.push(line);
            }
        }
    }

    /// Records the first violation, which ends the run.
    pub(crate) fn violate(&mut self, invariant: Invariant, text: String) {
        if self.violation.is_none() {
            self.trace(|_| format!("VIOLATION of {invariant}: {text}"), [99, 0, 0]);
            self.violation = Some(Violation {
                invariant,
                at: self.now,
                text,
            });
        }
    }

    /// Returns the node's member name.
    pub(crate) fn name(node: NodeId) -> String {
        format!("n{}", node + 1)
    }

    /// The node of that name.
    pub(crate) fn node_of(name: &str) -> Option<NodeId> {
        name.strip_prefix('n')?
            .parse::<usize>()
            .ok()?
            .checked_sub(1)
    }

    /// The branch that a server's WAL is on.
    pub(crate) fn branch_of(&self, node: NodeId) -> Branch {
        self.servers[node].disk.branch
    }
}
