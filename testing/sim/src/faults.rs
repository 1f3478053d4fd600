//! Fault plans. A plan is generated from a seed, and can be printed, replayed, and minimized.

use std::time::Duration;

use primacy_ha::{Machine, OperatorRequest, RewindState};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use crate::invariants::{Invariant, host_stays_up, short_outage};
use crate::network::{End, Network};
use crate::world::{Instant, NodeId, World};
use crate::{other_site, sites, themes};

/// The complete input of a run.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Plan {
    /// The seed of the random numbers during the run.
    pub seed: u64,
    /// The number of members.
    pub nodes: usize,
    /// The period in which faults occur. The cluster gets time to recover afterwards.
    #[serde(with = "millis", rename = "length_ms")]
    pub length: Duration,
    /// The cluster's dynamic configuration at the start.
    pub dynamic: Map<String, Value>,
    /// `remove_data_directory_on_diverged_timelines`. Without it, an operator reinitializes such members at the end.
    #[serde(default)]
    pub remove_diverged: bool,
    /// `use_pg_rewind` is off, so diverged members are reinitialized.
    #[serde(default)]
    pub without_rewind: bool,
    /// `fencing.mode` is `required`.
    #[serde(default)]
    pub fence_required: bool,
    /// Some commits are cancelled while they wait for standbys, or their backends are terminated.
    #[serde(default)]
    pub impatient_clients: bool,
    /// The store has no transactions, like Kubernetes.
    #[serde(default)]
    pub two_writes: bool,
    /// Connections to the REST API have a TLS handshake.
    #[serde(default)]
    pub tls: bool,
    /// `watchdog.safety_margin`, if the hosts have watchdog devices.
    #[serde(default)]
    pub watchdog_margin: Option<i64>,
    /// The member whose server reports `synchronous_commit: local`.
    #[serde(default)]
    pub local_commits: Option<usize>,
    /// The tags of a member, if one has any.
    #[serde(default)]
    pub tags: Option<(usize, Value)>,
    /// The site of each member at the start, as one letter. `-` and a missing letter stand for none.
    #[serde(default)]
    pub sites: String,
    /// The name of the theme, if the seed has one.
    #[serde(default)]
    pub theme: Option<String>,
    /// Sorted by start time.
    pub faults: Vec<Fault>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Fault {
    /// The start time.
    #[serde(with = "millis", rename = "at_ms")]
    pub at: Duration,
    /// The duration, ignored for instantaneous faults.
    #[serde(with = "millis", rename = "for_ms")]
    pub lasts: Duration,
    /// The affected node.
    pub target: Target,
    pub what: What,
}

/// A node, chosen when the fault begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Target {
    /// The leader, or any node if none leads.
    Leader,
    /// An index into the nodes that do not lead.
    Other(usize),
    /// An index into all nodes.
    Node(usize),
    /// The node that the last `Leader` fault hit, even if it no longer leads.
    LastLeader,
    /// All nodes that share the site of this one.
    SiteOf(usize),
}

/// A failure or an operator's action.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[allow(missing_docs)]
pub enum What {
    KillAgent,
    TerminateAgent,
    KillPostmaster,
    KillNode,
    FreezeAgent,
    SuspendNode,
    HangServer,
    FillDisk,
    /// The separate WAL disk is full. Clients write until PostgreSQL panics.
    FillWal,
    SlowDisk,
    /// At the end of the fault's duration, the host restarts with the disk that it had at the beginning.
    RevertDisk,
    /// The data directory cannot be read.
    LockDisk,
    /// Recovery and promotions stall.
    SlowStart,
    /// A standby receives and confirms WAL, but does not replay it.
    StallReplay,
    /// A firewall ends a standby's stream, and rejects new ones. Its agent stays reachable.
    RejectStream,
    /// A standby replays 1 MB per second.
    SlowReplay,
    /// A primary writes so many megabytes at once.
    BulkWrite(u64),
    /// A backend crashes, and the postmaster runs crash recovery.
    CrashBackend,
    CutFromStore,
    CutToStore,
    CutAnswersOfStore,
    CutFromMembers,
    CutFromOne(usize),
    CutOneWay(usize),
    /// All links of the node are slow, including those to the store.
    SlowNetwork,
    /// All links of the node lose packets.
    LossyNetwork,
    SlowLink(usize),
    LossyLink(usize),
    /// The node's API does not respond, but its own requests work.
    SilenceApi,
    /// The node's name lookups take up to seconds.
    SlowDns,
    /// The node's name lookups fail.
    NoDns,
    /// A round trip to or from the node takes 150 ms longer.
    Delay,
    /// New connections to the node's API and PostgreSQL get no response, and established ones work. With `FreezeAgent`, this is a host
    /// whose agent and postmaster are frozen.
    IgnoreConnections,
    /// Clients commit more than ten times per second.
    BusyClients,
    Isolate,
    MissWatches,
    JumpWallClock(i64),
    StoreWithoutMajority,
    StoreChangesLeader,
    StoreSlow,
    /// The store refuses writes, except for deletions.
    StoreFull,
    /// At the end of the fault's duration, the store loses its majority. It is then recovered with the keys that it had at the beginning.
    RecoverStore,
    AnswersOfStoreLate,
    RequestsToStoreLate,
    StoreLosesAnswers(u32),
    Switchover {
        candidate: Option<usize>,
    },
    /// A switchover that is scheduled for the end of the fault's duration.
    ScheduledSwitchover,
    CancelSwitchover,
    /// An operator asks for a failover to the target.
    Failover,
    Pause,
    Restart,
    Reinitialize,
    /// A forced reinitialization, which cancels the running job.
    ReinitializeAtOnce,
    Configure(String, Value),
    /// The node's next agent has this site.
    SetSite(char),
    /// `primacy upgrade`, optionally with the node as the kept member.
    Upgrade {
        keep: bool,
    },
    /// `primacy upgrade --abort`, whose write arrives at the end of the fault's duration.
    AbortUpgrade,
    /// `primacy upgrade --finish` or `--revert`.
    EndUpgrade {
        reverts: bool,
    },
    ReinitializeLeftBehind,
    /// `demote-cluster`, and `promote-cluster` at the end of the fault's duration.
    DemoteCluster,
    /// The linked site is promoted while this one accepts writes.
    TestOtherSite,
    /// The linked site is promoted while all hosts of this one are down. At the end, the operator promotes this one again.
    PromoteOtherSite,
}

impl What {
    /// Returns whether the fault is no reason for a failover, however long it lasts.
    pub(crate) fn is_harmless(&self) -> bool {
        matches!(
            self,
            What::SlowDns | What::NoDns | What::Delay | What::BusyClients
        )
    }

    /// Returns whether the fault can hold up a pulse, a takeover, or the news of it for seconds.
    pub(crate) fn delays_messages(&self) -> bool {
        matches!(
            self,
            What::SlowNetwork
                | What::LossyNetwork
                | What::SlowLink(_)
                | What::LossyLink(_)
                | What::RequestsToStoreLate
        )
    }

    pub(crate) fn is_store_outage(&self) -> bool {
        matches!(
            self,
            What::StoreWithoutMajority
                | What::CutFromStore
                | What::CutToStore
                | What::CutAnswersOfStore
                | What::StoreFull
        )
    }

    /// Returns whether the fault affects all members, whatever its target.
    pub(crate) fn affects_all(&self) -> bool {
        matches!(
            self,
            What::StoreWithoutMajority
                | What::StoreSlow
                | What::StoreFull
                | What::RecoverStore
                | What::StoreLosesAnswers(_)
                | What::Switchover { .. }
                | What::ScheduledSwitchover
                | What::CancelSwitchover
                | What::Failover
                | What::Pause
                | What::DemoteCluster
                | What::PromoteOtherSite
                | What::Configure(..)
                | What::Upgrade { .. }
                | What::AbortUpgrade
                | What::EndUpgrade { .. }
        )
    }
}

mod millis {
    use std::time::Duration;

    use serde::{Deserialize, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(value: &Duration, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_u64(u64::try_from(value.as_millis()).unwrap_or(u64::MAX))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Duration, D::Error> {
        u64::deserialize(from).map(Duration::from_millis)
    }
}

impl Plan {
    /// Generates the plan of a seed. Another commit may generate another plan.
    pub fn draw(seed: u64, length: Duration) -> Plan {
        let mut rng = ChaCha8Rng::seed_from_u64(seed ^ 0x5eed_0f91_a25e_ed00);
        let nodes = [3, 3, 3, 3, 2, 5, 4][rng.random_range(0..7)];
        let (ttl, loop_wait, retry_timeout) =
            [(30, 10, 10), (20, 5, 5), (8, 2, 2), (60, 10, 20)][rng.random_range(0..4)];
        let mode = [json!(false), json!(true), json!("quorum")][rng.random_range(0..3)].clone();
        let start_timeout = [0, 5, 300][rng.random_range(0..3)];
        let dynamic = json!({
            "ttl": ttl,
            "loop_wait": loop_wait,
            "retry_timeout": retry_timeout,
            "synchronous_mode": mode,
            "synchronous_mode_strict": rng.random_bool(0.25),
            "synchronous_node_count": rng.random_range(1..=2),
            "primary_start_timeout": start_timeout,
            "failsafe_mode": rng.random_bool(0.3),
            "maximum_lag_on_failover": 1_048_576,
            "postgresql": {"use_pg_rewind": true, "use_slots": false},
        });
        let remove_diverged = rng.random_bool(0.5);
        let mut dynamic = dynamic.as_object().cloned().unwrap_or_default();
        let without_rewind = remove_diverged && rng.random_bool(0.2);
        let tags = [
            json!({"nofailover": true}),
            json!({"nosync": true}),
            json!({"failover_priority": 2}),
        ];
        let tags = rng.random_bool(0.3).then(|| {
            let tags = &tags[rng.random_range(0..tags.len())];
            (rng.random_range(0..nodes), tags.clone())
        });
        if rng.random_bool(0.5) {
            let timeout = [10, 20][rng.random_range(0..2)];
            dynamic.insert("primary_hang_timeout".into(), json!(timeout));
        }
        if rng.random_bool(0.2) {
            dynamic.insert("primary_race_backoff".into(), json!(5));
        }
        let fence_required = rng.random_bool(0.2);
        if dynamic["failsafe_mode"] == false && rng.random_ratio(2, 3) {
            dynamic.shift_remove("failsafe_mode");
        }
        // Some runs have one fault at a time, some have storms.
        let pause = [30.0, 120.0, 400.0][rng.random_range(0..3)];
        let mut faults = Vec::new();
        let mut at = 60.0;
        loop {
            at += -pause * (1.0 - rng.random::<f64>()).ln();
            if Duration::from_secs_f64(at) >= length {
                break;
            }
            // Some faults overlap with others.
            let together = if rng.random_bool(0.4) {
                rng.random_range(1..3)
            } else {
                0
            };
            for _ in 0..=together {
                let offset = if together > 0 {
                    rng.random_range(0.0..15.0)
                } else {
                    0.0
                };
                faults.push(draw_fault(&mut rng, whole_millis(at + offset), nodes));
            }
        }
        add_rare_faults(&mut faults, &mut rng, length, nodes);
        // A link becomes congested and then fails completely.
        for _ in 0..rng.random_range(0..3) {
            let at = rng.random_range(0.0..length.as_secs_f64());
            let late = draw_fault(&mut rng, whole_millis(at), nodes);
            let cut = Fault {
                at: late.at + late.lasts,
                lasts: whole_millis(rng.random_range(10.0..90.0)),
                target: late.target,
                what: What::CutFromStore,
            };
            let what = What::AnswersOfStoreLate;
            faults.extend([Fault { what, ..late }, cut]);
        }
        faults.sort_by_key(|fault| fault.at);
        let mut plan = Plan {
            seed,
            nodes,
            length,
            dynamic,
            remove_diverged,
            without_rewind,
            fence_required,
            impatient_clients: rng.random_bool(0.5),
            tls: rng.random_bool(0.5),
            two_writes: rng.random_bool(0.4),
            watchdog_margin: None,
            local_commits: rng.random_bool(0.08).then(|| rng.random_range(0..nodes)),
            tags,
            sites: String::new(),
            theme: None,
            faults,
        };
        themes::direct(&mut plan, &mut rng);
        // A theme times its faults by `ttl`.
        if plan.theme.is_none() && rng.random_bool(0.25) {
            plan.dynamic.insert("leader_ttl".into(), json!(4));
        }
        if plan.theme.is_none() && rng.random_bool(0.25) {
            plan.watchdog_margin = Some([5, 5, 1, -1][rng.random_range(0..4)]);
        }
        if plan.theme.is_none() && start_timeout == 300 && rng.random_bool(0.7) {
            plan.dynamic.shift_remove("primary_start_timeout");
        }
        let is_quiet = plan.theme.as_deref().is_some_and(themes::is_quiet);
        if rng.random_bool(0.3) && !other_site::is_linked(&plan) && !is_quiet {
            sites::add(&mut plan, &mut rng);
        }
        plan
    }
}

/// Adds up to three of each fault that [`draw_fault`] omits.
fn add_rare_faults(faults: &mut Vec<Fault>, rng: &mut ChaCha8Rng, length: Duration, nodes: usize) {
    let before = faults.len();
    let other = rng.random_range(0..nodes);
    for what in [
        What::ScheduledSwitchover,
        What::ReinitializeAtOnce,
        What::SlowStart,
        What::StallReplay,
        What::CrashBackend,
        What::FillWal,
        What::SlowNetwork,
        What::LossyNetwork,
        What::SlowLink(other),
        What::LossyLink(other),
        What::SilenceApi,
        What::RequestsToStoreLate,
        What::SlowDns,
        What::NoDns,
        What::Delay,
        What::IgnoreConnections,
        What::BusyClients,
        What::RevertDisk,
        What::LockDisk,
        What::StoreFull,
    ] {
        for _ in 0..rng.random_range(0..4) {
            // Half of them come with another fault.
            let at = match before > 0 && rng.random_bool(0.5) {
                true => faults[rng.random_range(0..before)].at,
                false => whole_millis(rng.random_range(0.0..length.as_secs_f64())),
            };
            let fault = draw_fault(rng, at, nodes);
            let lasts = match what {
                // Sometimes longer than primary_start_timeout, which is at most 300 s.
                What::SlowStart => whole_millis(5.0 * 80f64.powf(rng.random::<f64>())),
                _ => fault.lasts,
            };
            let what = what.clone();
            faults.push(Fault {
                what,
                lasts,
                ..fault
            });
        }
    }
}

/// Truncates to the precision of plan files, so that a saved plan replays identically.
pub(crate) fn whole_millis(seconds: f64) -> Duration {
    Duration::from_millis((seconds * 1000.0) as u64)
}

pub(crate) fn draw_fault(rng: &mut ChaCha8Rng, at: Duration, nodes: usize) -> Fault {
    let target = match rng.random_range(0..10) {
        0..6 => Target::Leader,
        6..9 => Target::Other(rng.random_range(0..nodes)),
        _ => Target::Node(rng.random_range(0..nodes)),
    };
    // Log-uniform between half a second and three minutes.
    let lasts = whole_millis(0.5 * 360f64.powf(rng.random::<f64>()));
    let other = rng.random_range(0..nodes);
    let what = match rng.random_range(0..100) {
        0..6 => What::KillAgent,
        6..9 => What::TerminateAgent,
        9..17 => What::KillPostmaster,
        17..25 => What::KillNode,
        25..32 => What::FreezeAgent,
        32..38 => What::SuspendNode,
        38..42 => What::HangServer,
        42..45 => What::FillDisk,
        45..48 => What::SlowDisk,
        48..52 => What::CutFromStore,
        52..54 => What::CutToStore,
        54..56 => What::CutAnswersOfStore,
        56..60 => What::CutFromMembers,
        60..62 => What::CutFromOne(other),
        62..65 => What::CutOneWay(other),
        65..71 => What::Isolate,
        71..73 => What::MissWatches,
        73..74 => What::JumpWallClock(rng.random_range(-100_000..100_000)),
        74..78 => What::StoreWithoutMajority,
        78..80 => What::StoreChangesLeader,
        80..82 => What::StoreSlow,
        82..85 => What::StoreLosesAnswers(rng.random_range(50..600)),
        85..90 => What::Switchover {
            candidate: rng.random_bool(0.5).then_some(other),
        },
        90..91 => What::Pause,
        91..94 => What::Restart,
        94..96 => What::Reinitialize,
        _ => match rng.random_range(0..4) {
            0 => What::Configure("synchronous_mode".into(), json!("quorum")),
            1 => What::Configure("synchronous_mode".into(), json!(true)),
            2 => What::Configure("synchronous_mode".into(), json!(false)),
            _ => What::Configure(
                "synchronous_node_count".into(),
                json!(rng.random_range(1..3)),
            ),
        },
    };
    Fault {
        at,
        lasts,
        target,
        what,
    }
}

/// Puts all faults into the queue.
pub(crate) fn schedule(world: &mut World) {
    for index in 0..world.plan.faults.len() {
        let at = world.plan.faults[index].at;
        world.after(at, move |world| begin(world, index));
    }
}

fn begin(world: &mut World, index: usize) {
    let fault = world.plan.faults[index].clone();
    let leader = world.store.leader.as_ref().map(|leader| leader.value);
    let count = world.nodes.len();
    let node = match fault.target {
        Target::Leader => leader.unwrap_or(index % count),
        Target::LastLeader => world.last_hit,
        Target::Other(number) => {
            let others: Vec<NodeId> = (0..count).filter(|node| Some(*node) != leader).collect();
            others[number % others.len()]
        }
        Target::Node(number) => number % count,
        Target::SiteOf(number) => return sites::begin(world, number % count, &fault),
    };
    if fault.target == Target::Leader {
        world.last_hit = node;
    }
    start(
        world,
        index,
        node,
        resolve(fault.what, node, count),
        fault.lasts,
    );
}

/// Begins a fault that is the consequence of another one.
pub(crate) fn inject(world: &mut World, node: NodeId, what: What, lasts: Duration) {
    start(world, world.unplanned_index(), node, what, lasts);
}

fn start(world: &mut World, index: usize, node: NodeId, what: What, lasts: Duration) {
    *world.report.faults.entry(kind(&what)).or_default() += 1;
    let traced = what.clone();
    world.trace(
        move |_| format!("FAULT {} {traced:?} for {lasts:?}", World::name(node),),
        [40, index as u64, node as u64],
    );
    world.is_single_fault = short_outage::is_settled(world);
    short_outage::fault_begins(world, node, &what, lasts);
    host_stays_up::fault_begins(world, &what, lasts);
    world.disturbed_at = world.now();
    apply(world, node, &what, lasts, true);
    world.active.push((index, node, what));
    world.after(lasts, move |world| end(world, index));
}

/// Maps the peer number of a fault to an existing node other than `node`.
fn resolve(what: What, node: NodeId, count: usize) -> What {
    let other = |number: usize| {
        let number = number % count;
        if number == node {
            (number + 1) % count
        } else {
            number
        }
    };
    match what {
        What::CutFromOne(number) => What::CutFromOne(other(number)),
        What::CutOneWay(number) => What::CutOneWay(other(number)),
        What::SlowLink(number) => What::SlowLink(other(number)),
        What::LossyLink(number) => What::LossyLink(other(number)),
        What::Switchover { candidate } => What::Switchover {
            candidate: candidate.map(other),
        },
        what => what,
    }
}

fn end(world: &mut World, index: usize) {
    if let Some(position) = world
        .active
        .iter()
        .position(|(number, _, _)| *number == index)
    {
        world.disturbed_at = world.now();
        let (_, node, what) = world.active.remove(position);
        world.ended.push((world.now(), node, what.clone()));
        apply(world, node, &what, Duration::ZERO, false);
    }
}

/// Returns the faults that are active, or have ended since then.
pub(crate) fn since(world: &World, since: Instant) -> impl Iterator<Item = (NodeId, &What)> {
    let ended = world.ended.iter().rev();
    let ended = ended.take_while(move |(at, ..)| *at >= since);
    let active = world.active.iter().map(|(_, node, what)| (*node, what));
    active.chain(ended.map(|(_, node, what)| (*node, what)))
}

/// Returns whether a fault that begins now and `lasts` so long is still active after `time`. All faults end with the plan's period.
pub(crate) fn outlasts(world: &World, lasts: Duration, time: Duration) -> bool {
    lasts > time && world.now() + time < world.plan.length
}

/// Ends all active faults.
pub(crate) fn end_all(world: &mut World) {
    world.disturbed_at = world.now();
    while let Some((index, ..)) = world.active.first() {
        end(world, *index);
    }
    world.network.mend_all();
    for node in 0..world.nodes.len() {
        world.start_agent(node);
    }
    world.pump_all();
}

fn apply(world: &mut World, node: NodeId, what: &What, lasts: Duration, begins: bool) {
    let count = world.nodes.len();
    match what {
        What::KillAgent => {
            out(world, node, begins);
            if begins {
                world.kill_agent(node);
            }
        }
        What::TerminateAgent => {
            if begins {
                world.terminate_agent(node);
            }
        }
        What::KillPostmaster => {
            if begins {
                world.kill_server(node, "SIGKILL");
            }
        }
        What::KillNode => {
            out(world, node, begins);
            if begins {
                world.kill_agent(node);
                world.lose_fence(node);
                world.nodes[node].resets_at = None;
                world.kill_server(node, "machine");
            }
        }
        What::FreezeAgent => {
            count_fault(&mut world.nodes[node].frozen, begins);
            if !begins {
                world.thaw(node);
            }
        }
        What::SuspendNode => {
            count_fault(&mut world.nodes[node].suspended, begins);
            let now = world.now();
            world.servers[node].hang(begins, now);
            if !begins {
                world.thaw(node);
                world.unstall(node);
            }
        }
        What::HangServer => {
            let now = world.now();
            world.servers[node].hang(begins, now);
            if !begins {
                world.unstall(node);
            }
        }
        What::FillDisk => count_fault(&mut world.servers[node].full, begins),
        What::FillWal => count_fault(&mut world.servers[node].wal_full, begins),
        What::SlowStart => count_fault(&mut world.servers[node].slow_start, begins),
        What::StallReplay => world.stall_replay(node, begins),
        What::RejectStream => world.reject_stream(node, begins),
        What::SlowReplay => count_fault(&mut world.servers[node].replay.faults, begins),
        What::BulkWrite(megabytes) if begins => world.write_bulk(node, *megabytes),
        What::BulkWrite(_) => {}
        What::CrashBackend => {
            if begins && world.servers[node].hung == 0 {
                world.crash_restart(node, "SIGKILL of a backend");
            }
        }
        What::SlowDisk => count_fault(&mut world.servers[node].slow, begins),
        What::RevertDisk if begins => world.revert_disk(node, lasts),
        What::RevertDisk => {}
        What::LockDisk => count_fault(&mut world.servers[node].unreadable, begins),
        What::StoreFull => count_fault(&mut world.store.full, begins),
        What::CutFromStore => {
            link(world, End::Node(node), End::Store, begins);
            link(world, End::Store, End::Node(node), begins);
        }
        What::CutToStore => link(world, End::Node(node), End::Store, begins),
        What::CutAnswersOfStore => link(world, End::Store, End::Node(node), begins),
        What::CutFromMembers => {
            for other in (0..count).filter(|other| *other != node) {
                both(world, node, other, begins);
            }
        }
        What::CutFromOne(other) => both(world, node, *other, begins),
        What::CutOneWay(other) => link(world, End::Node(node), End::Node(*other), begins),
        What::SlowNetwork => weaken(world, node, &everybody(world, node), Network::slow, begins),
        What::LossyNetwork => weaken(world, node, &everybody(world, node), Network::lossy, begins),
        What::SlowLink(other) => weaken(world, node, &[End::Node(*other)], Network::slow, begins),
        What::LossyLink(other) => weaken(world, node, &[End::Node(*other)], Network::lossy, begins),
        What::SilenceApi => count_fault(&mut world.network.silent_api[node], begins),
        What::SlowDns => count_fault(&mut world.network.slow_dns[node], begins),
        What::NoDns => count_fault(&mut world.network.no_dns[node], begins),
        What::Delay => count_fault(&mut world.network.distant[node], begins),
        What::IgnoreConnections => {
            count_fault(&mut world.network.ignores_connections[node], begins)
        }
        What::BusyClients => {
            if begins {
                world.keep_busy(world.now() + lasts);
            }
        }
        What::Isolate => {
            for other in (0..count).filter(|other| *other != node) {
                both(world, node, other, begins);
            }
            link(world, End::Node(node), End::Store, begins);
            link(world, End::Store, End::Node(node), begins);
        }
        What::MissWatches => count_fault(&mut world.nodes[node].deaf, begins),
        What::JumpWallClock(seconds) => {
            if begins {
                world.nodes[node].wall_offset += seconds;
            }
        }
        What::StoreWithoutMajority => {
            count_fault(&mut world.store.down, begins);
            if !begins && world.store.down == 0 {
                world.store_returns();
            }
        }
        What::StoreChangesLeader => {
            if begins {
                world.renew_all_leases();
            }
        }
        What::RecoverStore if begins => world.recover_store(lasts),
        What::RecoverStore => {}
        What::StoreSlow => count_fault(&mut world.network.slow_store, begins),
        What::AnswersOfStoreLate => count_fault(&mut world.network.late_store[node], begins),
        What::RequestsToStoreLate => count_fault(&mut world.network.late_requests[node], begins),
        What::StoreLosesAnswers(often) => {
            world.network.lossy_store = if begins { *often } else { 0 }
        }
        What::Switchover { candidate } => {
            if begins && let Some(leader) = world.store.leader.as_ref().map(|leader| leader.value) {
                let candidate = candidate
                    .filter(|candidate| *candidate != leader)
                    .map(World::name);
                let text = json!({"leader": World::name(leader), "member": candidate}).to_string();
                world.write_failover(&text, None);
            }
        }
        What::ScheduledSwitchover => {
            if begins && let Some(leader) = world.store.leader.as_ref().map(|leader| leader.value) {
                let at = (world.wall() + lasts).to_string();
                let text = json!({"leader": World::name(leader), "scheduled_at": at}).to_string();
                world.write_failover(&text, None);
            }
        }
        What::CancelSwitchover => {
            if begins {
                world.write_failover(primacy_model::FailoverRequest::CLEARED, None);
            }
        }
        What::Failover => {
            // In synchronous mode, the operator's choice would end the guarantee.
            let sync = world.store.sync.as_ref().filter(|it| it.is_active());
            if begins && sync.is_none() && world.store.leader.is_some() {
                if world.clients.switchover.take().is_some() {
                    let why = "an operator has forced a failover";
                    world.excused(Invariant::LosslessSwitchover, why);
                }
                world.chosen_at = Some(world.now());
                world.write_failover(&json!({"member": World::name(node)}).to_string(), None);
            }
        }
        What::Pause => configure(world, "pause", json!(begins)),
        What::Restart => {
            if begins {
                let request = OperatorRequest::Restart {
                    id: 1,
                    role: None,
                    below_version: None,
                    pending: false,
                    timeout: None,
                };
                world.operate(node, request);
            }
        }
        What::Reinitialize => {
            if begins {
                reinitialize(world, node, false);
            }
        }
        What::ReinitializeAtOnce => {
            if begins {
                reinitialize(world, node, true);
            }
        }
        What::Configure(key, value) => {
            if begins {
                configure(world, key, value.clone());
            }
        }
        What::SetSite(letter) if begins => world.nodes[node].site = sites::name(*letter),
        What::SetSite(_) => {}
        What::DemoteCluster if begins => other_site::demote_cluster(world),
        What::PromoteOtherSite if begins => world.judged(Invariant::SiteRole),
        What::DemoteCluster | What::PromoteOtherSite => other_site::promote_cluster(world),
        What::TestOtherSite if begins => other_site::test_begins(world, lasts),
        What::TestOtherSite => {}
        What::AbortUpgrade => world.abort_upgrade(begins),
        What::Upgrade { keep } if begins => world.begin_upgrade(keep.then_some(node)),
        What::EndUpgrade { reverts } if begins => world.end_upgrade(*reverts),
        What::ReinitializeLeftBehind if begins => world.reinitialize_left_behind(),
        What::Upgrade { .. } | What::EndUpgrade { .. } | What::ReinitializeLeftBehind => {}
    }
}

pub(crate) fn count_fault(counter: &mut u32, begins: bool) {
    *counter = if begins {
        *counter + 1
    } else {
        counter.saturating_sub(1)
    };
}

fn out(world: &mut World, node: NodeId, begins: bool) {
    count_fault(&mut world.nodes[node].out, begins);
    if !begins {
        world.start_agent(node);
    }
}

fn link(world: &mut World, from: End, to: End, begins: bool) {
    if begins {
        world.network.cut(from, to);
    } else {
        world.network.mend(from, to);
    }
    if let (End::Node(from), End::Node(to)) = (from, to) {
        if begins {
            world.link_cut(from, to);
        } else {
            world.pump_all();
        }
    }
}

fn everybody(world: &World, but: NodeId) -> Vec<End> {
    let nodes = (0..world.nodes.len()).filter(|node| *node != but);
    nodes.map(End::Node).chain([End::Store]).collect()
}

/// Starts or ends a fault on the links between a node and `ends`, in both directions.
fn weaken(
    world: &mut World,
    node: NodeId,
    ends: &[End],
    how: fn(&mut Network, End, End) -> &mut u32,
    begins: bool,
) {
    for end in ends {
        count_fault(how(&mut world.network, End::Node(node), *end), begins);
        count_fault(how(&mut world.network, *end, End::Node(node)), begins);
    }
}

fn both(world: &mut World, one: NodeId, other: NodeId, begins: bool) {
    link(world, End::Node(one), End::Node(other), begins);
    link(world, End::Node(other), End::Node(one), begins);
}

/// `edit-config`.
fn configure(world: &mut World, key: &str, value: Value) {
    let Some(config) = &world.store.config else {
        return;
    };
    let mut dynamic = config.value.clone();
    dynamic.insert(key.to_owned(), value);
    world.write_config(dynamic);
    if world.synchronous_mode() == primacy_config::SynchronousMode::Off {
        world.history_of_commits().forget_guarantees();
    }
}

fn kind(what: &What) -> &'static str {
    match what {
        What::KillAgent => "agent killed",
        What::TerminateAgent => "agent terminated",
        What::KillPostmaster => "postmaster killed",
        What::KillNode => "machine lost",
        What::FreezeAgent => "agent frozen",
        What::SuspendNode => "machine suspended",
        What::HangServer => "server hangs",
        What::FillDisk => "disk full",
        What::FillWal => "disk of the WAL full",
        What::SlowDisk => "disk slow",
        What::RevertDisk => "disk returns to a snapshot",
        What::LockDisk => "disk unreadable",
        What::StoreFull => "store full",
        What::SlowStart => "start slow",
        What::StallReplay => "replay stalled",
        What::RejectStream => "stream rejected",
        What::SlowReplay => "replay slow",
        What::BulkWrite(_) => "bulk write",
        What::CrashBackend => "backend crashed",
        What::CutFromStore => "cut from the store",
        What::CutToStore => "cut towards the store",
        What::CutAnswersOfStore => "cut from the store's answers",
        What::CutFromMembers => "cut from all members",
        What::CutFromOne(_) => "cut from one member",
        What::CutOneWay(_) => "cut from one member, one way",
        What::SlowNetwork => "network slow",
        What::LossyNetwork => "network lossy",
        What::SlowLink(_) => "link slow",
        What::LossyLink(_) => "link lossy",
        What::SilenceApi => "API silent",
        What::SlowDns => "DNS slow",
        What::NoDns => "DNS down",
        What::Delay => "lasting delay",
        What::IgnoreConnections => "new connections ignored",
        What::BusyClients => "clients busy",
        What::Isolate => "isolated",
        What::MissWatches => "watches missed",
        What::JumpWallClock(_) => "wall clock jumps",
        What::StoreWithoutMajority => "store without majority",
        What::StoreChangesLeader => "store changes its leader",
        What::RecoverStore => "store recovered from an outdated copy",
        What::StoreSlow => "store slow",
        What::AnswersOfStoreLate => "store's answers late",
        What::RequestsToStoreLate => "requests to the store late",
        What::StoreLosesAnswers(_) => "store's answers lost",
        What::Switchover { .. } => "switchover",
        What::ScheduledSwitchover => "switchover, scheduled",
        What::CancelSwitchover => "switchover, cancelled",
        What::Failover => "failover",
        What::Pause => "pause",
        What::Restart => "restart",
        What::Reinitialize => "reinitialize",
        What::ReinitializeAtOnce => "reinitialize, at once",
        What::Configure(..) => "configuration changed",
        What::SetSite(_) => "site changed",
        What::DemoteCluster => "cluster demoted",
        What::TestOtherSite => "other site tested",
        What::PromoteOtherSite => "other site promoted",
        What::Upgrade { .. } => "upgrade",
        What::AbortUpgrade => "upgrade aborted",
        What::EndUpgrade { .. } => "upgrade finished or reverted",
        What::ReinitializeLeftBehind => "reinitialize, after a revert",
    }
}

pub(crate) fn reinitialize(world: &mut World, node: NodeId, force: bool) {
    world.nodes[node].reinitialize_asked = true;
    let request = OperatorRequest::Reinitialize {
        id: 2,
        force,
        from_leader: false,
    };
    world.operate(node, request);
}

/// Reinitializes the members whose rewind failed, as an operator would.
pub(crate) fn reinitialize_diverged(world: &mut World) {
    for node in 0..world.nodes.len() {
        let failed = |machine: &Machine| machine.memory().divergence.state() == RewindState::Failed;
        let half_rewound = world.servers[node].disk.half_rewound;
        if half_rewound || world.machine(node).is_some_and(failed) {
            let why = "the operator reinitializes a member whose rewind has failed";
            world.excused(Invariant::Healed, why);
            reinitialize(world, node, false);
        }
    }
}
