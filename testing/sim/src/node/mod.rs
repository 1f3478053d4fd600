//! One host with its agent and its fence. Mirrors the shell of `primacy-agent` on the models.

mod actions;
mod fence;
mod keys;
mod process;
mod steps;
mod tasks;
pub(crate) mod watchdog;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use primacy_config::Watchdog;
use primacy_ha::{Contact, FenceOrder, Local, Machine, Moment, StandbyWatch};
use primacy_leases::Leases;
use primacy_model::{MemberName, PostmasterIdentity, Status, Tags, TakeoverMethod, Version};
use rand::RngExt;
use rand_chacha::ChaCha8Rng;
use serde_json::{Map, Value};

use crate::doubt::Verifier;
use crate::failsafe::Answered;
use crate::faults::Plan;
use crate::invariants::explained::Leaderless;
use crate::pulse::PulseClient;
use crate::seal::SealAnswered;
use crate::world::{Happening, Instant, NodeId, World};

/// Time before the deadline at which the fence acts (`fencing.rs` of the agent).
const FENCE_MARGIN: Duration = Duration::from_millis(250);
/// Time that the fence takes to confirm an order.
const FENCE_ANSWER: Duration = Duration::from_millis(3);
/// Maximum time to wait for another member's response.
const ASK_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum time after a pause until a second primary is stopped.
const STOP_AFTER_PAUSE: Duration = Duration::from_secs(60);
/// Time that an agent gets to disconnect from the old upstream after it learns of a new leader.
const REPOINTING: Duration = Duration::from_secs(2);
/// Delay before the service manager restarts an agent that exited.
const SUPERVISOR: Duration = Duration::from_secs(5);

/// Identifies one agent process. A restarted agent has a new number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AgentTask {
    pub(crate) node: NodeId,
    number: u64,
}

/// A host.
pub(crate) struct Node {
    id: NodeId,
    pub(crate) agent: Option<Agent>,
    /// The number of faults that freeze the agent. `suspended` counts those that freeze the whole host.
    pub(crate) frozen: u32,
    pub(crate) suspended: u32,
    /// How many faults keep the agent from being started.
    pub(crate) out: u32,
    /// The number of faults that drop watch events.
    pub(crate) deaf: u32,
    /// Events that wait for the frozen agent to resume.
    inbox: VecDeque<(AgentTask, Happening)>,
    /// Events that wait for the hung server to resume, each with the `life` to which it belongs.
    pub(crate) stalled: Vec<(u64, Happening)>,
    /// The number of agents that were started.
    pub(crate) agents: u64,
    fence: Fence,
    /// When the watchdog device resets the host, if it counts.
    pub(crate) resets_at: Option<Instant>,
    watchdog: Watchdog,
    /// Clock drift in parts per million. Positive is fast.
    drift: i64,
    /// Error of the wall clock in seconds.
    pub(crate) wall_offset: i64,
    /// `patroni.dynamic.json`.
    dynamic: Map<String, Value>,
    pub(crate) tags: Tags,
    pub(crate) site: Option<String>,
    /// `remove_data_directory_on_diverged_timelines`.
    remove_diverged: bool,
    /// `fencing.mode` is `required`.
    fence_required: bool,
    /// `use_pg_rewind` is off.
    without_rewind: bool,
    takeover_method: TakeoverMethod,
    /// The previous agent considered the cluster paused.
    last_paused: bool,
    /// When an agent here last learned that a pause is over.
    pause_left_at: Instant,
    /// Why another member was allowed to take the leader lock while this server ran as a primary in maintenance mode.
    pub(crate) replaced_in_pause: Option<&'static str>,
    /// An operator asked for a new copy.
    pub(crate) reinitialize_asked: bool,
    /// The member has promised to refuse WAL until `/sync` has a later version than this, and when it did.
    pub(crate) refuses_until_after: Option<(Version, Instant)>,
    /// The standby from which the member has last copied WAL before a takeover.
    pub(crate) copies_from: Option<NodeId>,
}

/// The fence process, which survives the agent.
#[derive(Debug, Default)]
struct Fence {
    armed: Option<(Moment, PostmasterIdentity)>,
    /// Incremented at every change, so that earlier alarms are ignored.
    number: u64,
}

/// The agent's process.
pub(crate) struct Agent {
    task: AgentTask,
    pub(crate) name: MemberName,
    pub(crate) machine: Machine,
    /// State of the invariant checks.
    pub(crate) leaderless: Leaderless,
    tick_at: Option<Instant>,
    leases: Arc<Leases<keys::SimulatedKeys>>,
    tasks: Vec<tasks::Task>,
    /// Goes with the member key, if that follows in the same step.
    status: Option<Status>,
    /// `may_have_diverged` in the last member key that the machine has queued, if it saw no leader then. The store may not have that key yet.
    pub(crate) leaderless_doubt: Option<bool>,
    watched: Option<PostmasterIdentity>,
    fence_order: FenceOrder,
    pub(crate) cancelled: bool,
    pub(crate) job_number: u64,
    pub(crate) since: Instant,
    /// The leader that the agent knows, and when it learned of it.
    leader: Option<(NodeId, Instant)>,
    questions: u64,
    failsafe_questions: BTreeMap<u64, Answered>,
    seal_questions: BTreeMap<u64, SealAnswered>,
    pub(crate) contact: Contact,
    pub(crate) pulses: PulseClient,
    pub(crate) standbys: StandbyWatch,
    pub(crate) verifier: Verifier,
    /// When the agent first read the store, which the real one does before it starts its machine.
    pub(crate) joined_at: Option<Instant>,
    /// The servers of former leaders that the agent could not reach when it last asked them.
    pub(crate) unreached: Vec<NodeId>,
}

impl Agent {
    pub(crate) fn task(&self) -> AgentTask {
        self.task
    }

    /// Registers another member's seal request and returns its id.
    pub(crate) fn ask(&mut self, answered: SealAnswered) -> u64 {
        self.questions += 1;
        self.seal_questions.insert(self.questions, answered);
        self.questions
    }

    pub(crate) fn answered(&mut self, id: u64) -> Option<SealAnswered> {
        self.seal_questions.remove(&id)
    }
}

impl Node {
    pub(crate) fn new(id: NodeId, plan: &Plan, rng: &mut ChaCha8Rng) -> Self {
        Node {
            id,
            agent: None,
            frozen: 0,
            suspended: 0,
            out: 0,
            deaf: 0,
            inbox: VecDeque::new(),
            stalled: Vec::new(),
            agents: 0,
            fence: Fence::default(),
            resets_at: None,
            watchdog: Watchdog {
                safety_margin: plan.watchdog_margin.unwrap_or(5),
                ..Watchdog::default()
            },
            drift: rng.random_range(-200..=200),
            wall_offset: 0,
            dynamic: plan.dynamic.clone(),
            tags: match &plan.tags {
                Some((of, tags)) if *of == id => Tags::from_json(tags),
                _ => Tags::default(),
            },
            site: plan.sites.chars().nth(id).and_then(crate::sites::name),
            without_rewind: plan.without_rewind,
            takeover_method: match plan.two_writes {
                true => TakeoverMethod::TwoWrites,
                false => TakeoverMethod::Transaction,
            },
            fence_required: plan.fence_required,
            remove_diverged: plan.remove_diverged,
            last_paused: false,
            pause_left_at: Duration::ZERO,
            replaced_in_pause: None,
            reinitialize_asked: false,
            refuses_until_after: None,
            copies_from: None,
        }
    }

    fn local(&self) -> Local {
        let name = World::name(self.id);
        Local {
            conn_url: format!("postgres://{name}:5432/postgres"),
            api_url: format!("http://{name}:8008/patroni"),
            name: name.into(),
            site: self.site.clone(),
            tags: self.tags.clone(),
            proxy_url: None,
            watchdog: self.watchdog.clone(),
            fence_required: self.fence_required,
            citus_databases: Vec::new(),
            takeover_method: self.takeover_method,
            may_bootstrap: true,
            custom_bootstrap: false,
            replica_methods: Vec::new(),
            methods_without_source: Default::default(),
            use_pg_rewind: !self.without_rewind,
            remove_on_rewind_failure: self.remove_diverged,
            remove_on_divergence: self.remove_diverged,
        }
    }

    /// Converts true time to the node's clock.
    pub(crate) fn moment(&self, at: Instant) -> Moment {
        let nanos = i128::try_from(at.as_nanos()).unwrap_or(0);
        let mine = nanos + nanos * i128::from(self.drift) / 1_000_000;
        // Each host's clock has a different origin.
        Moment(
            Duration::from_secs(1_000 * (self.id as u64 + 1))
                + Duration::from_nanos(u64::try_from(mine).unwrap_or(0)),
        )
    }

    /// Converts the node's clock to true time.
    pub(crate) fn true_time(&self, moment: Moment) -> Instant {
        let mine = moment
            .0
            .saturating_sub(Duration::from_secs(1_000 * (self.id as u64 + 1)));
        let nanos = i128::try_from(mine.as_nanos()).unwrap_or(0);
        let at = nanos * 1_000_000 / (1_000_000 + i128::from(self.drift));
        // Rounded up: an alarm never comes before its time.
        Duration::from_nanos(u64::try_from(at).unwrap_or(0)) + Duration::from_nanos(2_000)
    }

    pub(crate) fn still(&self) -> bool {
        self.frozen > 0 || self.suspended > 0
    }
}

impl World {
    pub(crate) fn removes_diverged(&self, node: NodeId) -> bool {
        self.nodes[node].remove_diverged
    }
}

/// The node that an upstream names.
pub(crate) fn upstream_of(upstream: &primacy_ha::Upstream) -> Option<NodeId> {
    match upstream {
        primacy_ha::Upstream::Nobody | primacy_ha::Upstream::Remote(_) => None,
        primacy_ha::Upstream::Member { name, .. } => World::node_of(name),
    }
}
