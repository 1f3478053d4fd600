//! Sequences of related faults ("storms") in a harmful order.
//!
//! Independent random faults take thousands of hours to hit a bug that needs three faults in order within seconds. So half of the seeds
//! have a theme: one storm that repeats with different delays, and few other faults.

use std::time::Duration;

use rand::RngExt;
use rand::seq::IndexedRandom;
use rand_chacha::ChaCha8Rng;
use serde_json::{Value, json};

use crate::faults::{Fault, Plan, Target, What, draw_fault, whole_millis};
use crate::invariants::short_outage::SETTLING;
use crate::sites::{self, LOSSES};

/// The share of independent faults that a seed with a theme keeps.
const KEPT: f64 = 0.1;
/// Minimum seconds between two storms, in which the cluster recovers.
const REST: f64 = 45.0;

/// The builder of one storm. Times are in seconds.
struct Storm<'a> {
    rng: &'a mut ChaCha8Rng,
    /// The cluster's `ttl`.
    ttl: f64,
    nodes: usize,
    begin: f64,
    faults: Vec<Fault>,
}

/// The settings that a theme needs, and its storm.
struct Theme {
    name: &'static str,
    /// How often it is drawn, relative to the others.
    weight: u32,
    prepare: fn(&mut Plan, &mut ChaCha8Rng),
    storm: fn(&mut Storm<'_>),
}

const THEMES: &[Theme] = &[
    Theme {
        name: "agent-away-when-a-pause-ends",
        weight: 1,
        prepare: |_, _| {},
        storm: agent_away_when_a_pause_ends,
    },
    Theme {
        name: "former-primary-of-a-pause",
        weight: 1,
        prepare: |_, _| {},
        storm: former_primary_of_a_pause,
    },
    Theme {
        name: "frozen-as-soon-as-it-leads",
        weight: 1,
        prepare: patient,
        storm: frozen_as_soon_as_it_leads,
    },
    Theme {
        name: "late-writes-of-sync",
        weight: 1,
        prepare: synchronous,
        storm: late_writes_of_sync,
    },
    Theme {
        name: "standbys-come-and-go",
        weight: 1,
        prepare: quorum_of_many,
        storm: standbys_come_and_go,
    },
    Theme {
        name: "promises-that-end",
        weight: 1,
        prepare: |plan, _| set(plan, "failsafe_mode", json!(true)),
        storm: promises_that_end,
    },
    Theme {
        name: "only-a-diverged-member-is-left",
        weight: 1,
        prepare: |plan, _| set(plan, "synchronous_mode", json!(false)),
        storm: only_a_diverged_member_is_left,
    },
    Theme {
        name: "slow-recovery",
        weight: 1,
        prepare: |_, _| {},
        storm: slow_recovery,
    },
    Theme {
        name: "weak-network",
        weight: 1,
        prepare: synchronous,
        storm: weak_network,
    },
    Theme {
        name: "no-space-for-wal",
        weight: 1,
        prepare: |_, _| {},
        storm: no_space_for_wal,
    },
    Theme {
        name: "commits-that-are-not-waited-for",
        weight: 1,
        prepare: |plan, rng| {
            synchronous(plan, rng);
            plan.impatient_clients = true;
        },
        storm: commits_that_are_not_waited_for,
    },
    Theme {
        name: "rewinds-that-break-off",
        weight: 1,
        prepare: |_, _| {},
        storm: rewinds_that_break_off,
    },
    Theme {
        name: "promises-that-hold",
        weight: 1,
        prepare: |plan, _| set(plan, "failsafe_mode", json!(true)),
        storm: promises_that_hold,
    },
    Theme {
        name: "promotions-that-outlive-their-agent",
        weight: 1,
        prepare: |_, _| {},
        storm: promotions_that_outlive_their_agent,
    },
    Theme {
        name: "return-during-a-bridge",
        weight: 1,
        prepare: |plan, _| {
            asynchronous_pair(plan);
            plan.dynamic.shift_remove("failsafe_mode");
        },
        storm: return_during_a_bridge,
    },
    Theme {
        name: "slow-takeover",
        weight: 3,
        prepare: |plan, rng| {
            patient(plan, rng);
            set(plan, "synchronous_mode", json!("quorum"));
            set(plan, "synchronous_mode_strict", json!(true));
            plan.two_writes = true;
        },
        storm: slow_takeover,
    },
    Theme {
        name: "successor-leaves",
        weight: 3,
        prepare: |plan, rng| {
            patient(plan, rng);
            set(plan, "synchronous_mode", json!(true));
            plan.nodes = 2;
        },
        storm: successor_leaves,
    },
    Theme {
        name: "one-host-lost",
        weight: 3,
        prepare: synchronous,
        storm: one_host_lost,
    },
    Theme {
        name: "disturbed-takeover",
        weight: 6,
        prepare: |plan, rng| {
            synchronous(plan, rng);
            if rng.random_bool(0.5) {
                quorum_of_many(plan, rng);
            }
        },
        storm: disturbed_takeover,
    },
    Theme {
        name: "voter-restarts-before-replay",
        weight: 2,
        prepare: |plan, _| {
            plan.nodes = 3;
            set(plan, "synchronous_mode", json!("quorum"));
            set(plan, "synchronous_node_count", json!(1));
        },
        storm: voter_restarts_before_replay,
    },
    Theme {
        name: "agent-dies-after-a-late-renewal",
        weight: 2,
        prepare: |plan, rng| {
            patient(plan, rng);
            asynchronous_pair(plan);
        },
        storm: agent_dies_after_a_late_renewal,
    },
    Theme {
        name: "promise-is-forgotten",
        weight: 2,
        prepare: |plan, _| {
            asynchronous_pair(plan);
            set(plan, "failsafe_mode", json!(true));
        },
        storm: promise_is_forgotten,
    },
    Theme {
        name: "switchover-without-leader",
        weight: 2,
        prepare: synchronous,
        storm: switchover_without_leader,
    },
    Theme {
        name: "switchover-without-stream",
        weight: 3,
        prepare: |plan, rng| {
            if rng.random_bool(0.6) {
                set(plan, "synchronous_mode", json!(false));
            }
            if rng.random_bool(0.5) {
                plan.tags = Some((1, json!({"replicatefrom": crate::world::World::name(0)})));
            }
        },
        storm: switchover_without_stream,
    },
    Theme {
        name: "interrupted-switchover",
        weight: 4,
        prepare: |plan, rng| {
            if rng.random_bool(0.6) {
                set(plan, "synchronous_mode", json!(false));
            }
        },
        storm: interrupted_switchover,
    },
    Theme {
        name: "slow-replay",
        weight: 3,
        prepare: |plan, rng| {
            if rng.random_bool(0.8) {
                synchronous(plan, rng);
            }
        },
        storm: slow_replay,
    },
    Theme {
        name: "slow-dns-or-link",
        weight: 1,
        prepare: synchronous,
        storm: slow_dns_or_link,
    },
    Theme {
        name: "no-new-connections",
        weight: 2,
        prepare: synchronous,
        storm: no_new_connections,
    },
    Theme {
        name: "short-pauses",
        weight: 3,
        prepare: |plan, rng| {
            synchronous(plan, rng);
            plan.nodes = plan.nodes.max(3);
        },
        storm: short_pauses,
    },
    Theme {
        name: "too-few-seals",
        weight: 1,
        prepare: |plan, _| {
            plan.nodes = 4;
            set(plan, "synchronous_mode", json!("quorum"));
            set(plan, "synchronous_node_count", json!(1));
        },
        storm: too_few_seals,
    },
    Theme {
        name: "older-disk",
        weight: 4,
        prepare: |plan, rng| {
            if rng.random_bool(0.7) {
                synchronous(plan, rng);
            }
        },
        storm: older_disk,
    },
    Theme {
        name: "recovered-store",
        weight: 2,
        prepare: |plan, rng| {
            if rng.random_bool(0.8) {
                synchronous(plan, rng);
            }
        },
        storm: recovered_store,
    },
    Theme {
        name: "watchdog-without-store",
        weight: 1,
        prepare: |plan, rng| plan.watchdog_margin = Some([5, 1][rng.random_range(0..2)]),
        storm: watchdog_without_store,
    },
    Theme {
        name: "standby-cluster",
        weight: 1,
        prepare: |plan, rng| {
            if rng.random_bool(0.8) {
                synchronous(plan, rng);
            }
            crate::other_site::link(plan);
            // The other site sends no WAL, so it could not repair a member that has diverged before the demotion.
            plan.faults.clear();
            plan.tags = None;
        },
        storm: standby_cluster,
    },
];

/// The theme of all seeds from [`UPGRADE_SEEDS`] on, and of no other.
pub(crate) const UPGRADE_THEME: &str = "major-upgrade";
pub const UPGRADE_SEEDS: u64 = 1_000_000_000_000;

const UPGRADE: Theme = Theme {
    name: UPGRADE_THEME,
    weight: 0,
    prepare: |_, _| {},
    storm: major_upgrade,
};

/// The first of the seeds that can be quiet. They end at [`UPGRADE_SEEDS`].
pub const QUIET_SEEDS: u64 = 10_000_000_000;
/// The number of consecutive seeds among which each quiet theme occurs once.
const QUIET_PERIOD: u64 = 25;

/// The themes without other faults. Their invariants apply only to a cluster that has recovered from all earlier faults, which is rare in
/// the other seeds.
const QUIET_THEMES: &[Theme] = &[
    Theme {
        name: "quiet-host",
        weight: 0,
        prepare: |plan, rng| {
            let mode = [json!(true), json!("quorum")][rng.random_range(0..2)].clone();
            set(plan, "synchronous_mode", mode);
            set(plan, "synchronous_mode_strict", json!(false));
            if rng.random_bool(0.25) {
                set(plan, "leader_ttl", json!(4));
            }
            plan.tags = None;
        },
        storm: quiet_host,
    },
    Theme {
        name: "quiet-site",
        weight: 0,
        prepare: sites::divide,
        storm: quiet_site,
    },
    Theme {
        name: "quiet-replay",
        weight: 0,
        prepare: |plan, rng| {
            if rng.random_bool(0.8) {
                synchronous(plan, rng);
            }
        },
        storm: quiet_replay,
    },
    Theme {
        name: "quiet-store",
        weight: 0,
        prepare: |plan, rng| plan.watchdog_margin = Some([5, 1][rng.random_range(0..2)]),
        storm: watchdog_without_store,
    },
];

/// Returns the names of all themes.
pub fn theme_names() -> impl Iterator<Item = &'static str> {
    let themes = THEMES.iter().chain(QUIET_THEMES).chain([&UPGRADE]);
    themes.map(|theme| theme.name)
}

/// Returns the lowest seed that can have this theme.
pub fn lowest_seed(theme: &str) -> u64 {
    match theme {
        UPGRADE_THEME => UPGRADE_SEEDS,
        _ if is_quiet(theme) => QUIET_SEEDS,
        _ => 0,
    }
}

pub(crate) fn is_quiet(theme: &str) -> bool {
    QUIET_THEMES.iter().any(|it| it.name == theme)
}

/// Gives every second plan a theme.
pub(crate) fn direct(plan: &mut Plan, rng: &mut ChaCha8Rng) {
    let theme = if plan.seed >= UPGRADE_SEEDS {
        &UPGRADE
    } else if plan.seed >= QUIET_SEEDS
        && let Some(theme) = QUIET_THEMES.get((plan.seed % QUIET_PERIOD) as usize)
    {
        plan.faults.clear();
        plan.local_commits = None;
        theme
    } else if rng.random_bool(0.5) {
        return;
    } else {
        let theme = THEMES.choose_weighted(rng, |theme| theme.weight);
        theme.expect("the weights are positive")
    };
    plan.theme = Some(theme.name.into());
    (theme.prepare)(plan, rng);
    plan.faults.retain(|_| rng.random_bool(KEPT));
    let ttl = plan.dynamic.get("ttl").and_then(Value::as_f64);
    let ttl = ttl.unwrap_or(30.0);
    let is_synchronous = plan.dynamic["synchronous_mode"] != false;
    let ends_alarms = is_synchronous && (is_quiet(theme.name) || rng.random_bool(0.8));
    let mut silence_timeouts = [1.001, 1.0].into_iter().cycle();
    let mut begin = 60.0;
    while whole_millis(begin) < plan.length {
        let mut storm = Storm {
            rng,
            ttl,
            nodes: plan.nodes,
            begin,
            faults: Vec::new(),
        };
        (theme.storm)(&mut storm);
        let ends = storm.faults.iter().map(|fault| fault.at + fault.lasts);
        let end = ends.max().unwrap_or(Duration::ZERO).as_secs_f64();
        if ends_alarms {
            // A needless failover raises the timeout for an hour, and later storms would cause no takeover. A new setting ends that.
            let what = What::Configure(
                "primary_silence_timeout".into(),
                json!(silence_timeouts.next()),
            );
            storm.add(end - begin + REST / 2.0, 0.0, Target::Node(0), what);
        }
        let length = plan.length;
        let faults = storm.faults.into_iter().filter(|fault| fault.at < length);
        plan.faults.extend(faults);
        begin = end + REST + rng.random_range(0.0..ttl);
    }
    plan.faults.sort_by_key(|fault| fault.at);
}

fn set(plan: &mut Plan, key: &str, value: Value) {
    plan.dynamic.insert(key.into(), value);
}

/// Configures synchronous replication and short store timeouts.
fn synchronous(plan: &mut Plan, rng: &mut ChaCha8Rng) {
    let (ttl, loop_wait, retry_timeout) = [(8, 2, 2), (20, 5, 5)][rng.random_range(0..2)];
    set(plan, "ttl", json!(ttl));
    set(plan, "loop_wait", json!(loop_wait));
    set(plan, "retry_timeout", json!(retry_timeout));
    let mode = [json!(true), json!("quorum")][rng.random_range(0..2)].clone();
    set(plan, "synchronous_mode", mode);
}

/// Configures long timeouts, so that a store response can take longer than a failover.
fn patient(plan: &mut Plan, rng: &mut ChaCha8Rng) {
    let (ttl, retry_timeout) = [(30, 10), (60, 20)][rng.random_range(0..2)];
    set(plan, "ttl", json!(ttl));
    set(plan, "loop_wait", json!(10));
    set(plan, "retry_timeout", json!(retry_timeout));
    set(plan, "synchronous_mode", json!(false));
    set(plan, "failsafe_mode", json!(false));
}

/// Configures two members, of which the standby may always lead.
fn asynchronous_pair(plan: &mut Plan) {
    plan.nodes = 2;
    set(plan, "synchronous_mode", json!(false));
    set(plan, "maximum_lag_on_failover", json!(1_u64 << 40));
}

fn quorum_of_many(plan: &mut Plan, rng: &mut ChaCha8Rng) {
    plan.nodes = rng.random_range(4..=5);
    set(plan, "synchronous_mode", json!("quorum"));
}

impl Storm<'_> {
    fn between(&mut self, from: f64, to: f64) -> f64 {
        self.rng.random_range(from..to)
    }

    fn one_of<T: Clone>(&mut self, choices: &[T]) -> T {
        choices[self.rng.random_range(0..choices.len())].clone()
    }

    fn other(&mut self) -> Target {
        Target::Other(self.rng.random_range(0..self.nodes))
    }

    /// Adds a fault that starts `after` seconds into the storm.
    fn add(&mut self, after: f64, lasts: f64, target: Target, what: What) {
        let at = whole_millis(self.begin + after);
        let lasts = whole_millis(lasts);
        self.faults.push(Fault {
            at,
            lasts,
            target,
            what,
        });
    }
}

/// Seconds in which a site takes a new role, with the longest `ttl`.
const ROLE_CHANGE: f64 = 150.0;

/// The site is demoted, or loses all hosts while the other site is tested or takes over.
fn standby_cluster(storm: &mut Storm<'_>) {
    let down = 2.0 * storm.ttl;
    match storm.rng.random_range(0..4) {
        0 => storm.add(
            0.0,
            down + 2.0 * ROLE_CHANGE,
            Target::Node(0),
            What::TestOtherSite,
        ),
        1 => storm.add(down, ROLE_CHANGE, Target::Node(0), What::PromoteOtherSite),
        _ => return demoted_and_promoted(storm),
    }
    for node in 0..storm.nodes {
        let lasts = down + storm.between(0.0, 20.0);
        storm.add(5.0, lasts, Target::Node(node), What::KillNode);
    }
    storm.add(
        down + 2.0 * ROLE_CHANGE,
        1.0,
        Target::Node(0),
        What::BusyClients,
    );
}

/// A standby cluster changes its leader, replaces members, and restarts agents. Any one member may be left for its promotion.
fn demoted_and_promoted(storm: &mut Storm<'_>) {
    let mut at = 30.0;
    for _ in 0..storm.rng.random_range(0..4) {
        let other = storm.other();
        let (target, what) = storm.one_of(&[
            (Target::Leader, What::Switchover { candidate: None }),
            (Target::Leader, What::KillAgent),
            (Target::Leader, What::KillNode),
            (other, What::KillAgent),
            (other, What::Reinitialize),
        ]);
        let lasts = storm.between(1.0, 2.0 * storm.ttl);
        storm.add(at, lasts, target, what);
        at += lasts + 60.0;
    }
    let (survivor, delay) = (
        storm.rng.random_range(0..storm.nodes),
        storm.between(0.1, 2.0 * storm.ttl),
    );
    for node in (0..storm.nodes).filter(|it| *it != survivor) {
        if storm.rng.random_bool(0.8) {
            storm.add(at, delay + ROLE_CHANGE, Target::Node(node), What::KillNode);
        }
    }
    storm.add(0.0, at + delay, Target::Node(0), What::DemoteCluster);
    storm.add(
        at + delay + ROLE_CHANGE + 60.0,
        1.0,
        Target::Node(0),
        What::BusyClients,
    );
}

/// The agent is down and the fence disarmed when a pause ends. The next agent finds a primary without a lease, and fails before it gets
/// one.
fn agent_away_when_a_pause_ends(storm: &mut Storm<'_>) {
    let pause = storm.between(10.0, 40.0);
    let away = pause - storm.between(0.0, 10.0);
    let back = pause + storm.between(0.0, storm.ttl);
    storm.add(0.0, pause, Target::Leader, What::Pause);
    storm.add(away, back - away, Target::Leader, What::KillAgent);
    let slow = storm.one_of(&[
        What::AnswersOfStoreLate,
        What::RequestsToStoreLate,
        What::StoreSlow,
        What::CutAnswersOfStore,
        What::CutFromStore,
    ]);
    let (before, lasts) = (storm.between(0.0, 5.0), storm.between(5.0, 60.0));
    storm.add(back - before, lasts, Target::LastLeader, slow);
    let blow = storm.one_of(&[
        What::FreezeAgent,
        What::FreezeAgent,
        What::SuspendNode,
        What::KillAgent,
        What::CutFromStore,
    ]);
    let (soon, lasts) = (storm.between(0.0, 10.0), storm.between(90.0, 200.0));
    storm.add(back + soon, lasts, Target::LastLeader, blow);
}

/// The leader's writes arrive long after their timeout, while standbys come and go.
fn late_writes_of_sync(storm: &mut Storm<'_>) {
    let lasts = storm.between(10.0, 60.0);
    let late = storm.one_of(&[
        What::RequestsToStoreLate,
        What::RequestsToStoreLate,
        What::StoreSlow,
        What::AnswersOfStoreLate,
    ]);
    storm.add(0.0, lasts, Target::Leader, late);
    let mut at = 0.0;
    while at < lasts {
        at += storm.between(0.2, 6.0);
        let short = storm.between(0.2, 8.0);
        let target = storm.other();
        let what = storm.one_of(&[
            What::CutFromMembers,
            What::KillPostmaster,
            What::SuspendNode,
            What::TerminateAgent,
            What::KillNode,
        ]);
        storm.add(at, short, target, what);
        if storm.rng.random_bool(0.2) {
            let what = storm.one_of(&[
                What::KillAgent,
                What::KillPostmaster,
                What::Switchover { candidate: None },
                What::FreezeAgent,
                What::CutFromStore,
                What::RequestsToStoreLate,
            ]);
            let (soon, short) = (storm.between(0.0, 2.0), storm.between(0.2, 8.0));
            storm.add(at + soon, short, Target::Leader, what);
        }
    }
}

/// A primary keeps running through a pause without an agent. Another member leads afterwards, and fails when that agent returns.
fn former_primary_of_a_pause(storm: &mut Storm<'_>) {
    let pause = storm.between(10.0, 20.0);
    let away = pause - storm.between(0.0, 8.0);
    let lost = pause + storm.ttl + storm.between(0.0, 15.0);
    let back = lost + storm.between(-10.0, storm.ttl);
    storm.add(0.0, pause, Target::Leader, What::Pause);
    storm.add(away, back - away, Target::Leader, What::KillAgent);
    let lasts = storm.between(60.0, 180.0);
    storm.add(lost, lasts, Target::Leader, What::KillNode);
    if storm.rng.random_bool(0.7) {
        let (soon, lasts) = (storm.between(-5.0, 5.0), storm.between(30.0, 180.0));
        let target = storm.other();
        storm.add(lost + soon, lasts, target, What::KillNode);
    }
}

/// The store is recovered from a copy that has missed a change of the leader or of its standbys. The last leader may be down then.
fn recovered_store(storm: &mut Storm<'_>) {
    let (age, other) = (storm.ttl + storm.between(5.0, 30.0), storm.other());
    storm.add(0.0, age, Target::Node(0), What::RecoverStore);
    let (target, what) = storm.one_of(&[
        (Target::Leader, What::Switchover { candidate: None }),
        (Target::Leader, What::KillNode),
        (other, What::KillNode),
    ]);
    let lasts = storm.between(5.0, age + 30.0);
    storm.add(1.0, lasts, target, what);
    if storm.rng.random_bool(0.6) {
        let (at, lasts) = (age + storm.between(-3.0, 3.0), storm.between(30.0, 150.0));
        storm.add(at, lasts, Target::Leader, What::KillNode);
    }
    // The operator chooses a leader only after a time without faults.
    storm.add(
        age + storm.ttl + 300.0,
        1.0,
        Target::Node(0),
        What::BusyClients,
    );
}

/// A member takes the lock while the store's answers are late, and is frozen before the first renewal.
fn frozen_as_soon_as_it_leads(storm: &mut Storm<'_>) {
    let frozen = storm.between(8.0, 35.0);
    for node in 0..storm.nodes {
        storm.add(0.0, frozen, Target::Node(node), What::AnswersOfStoreLate);
    }
    let (change, lasts) = (storm.between(0.0, 4.0), storm.between(1.0, 60.0));
    let what = storm.one_of(&[
        What::Switchover { candidate: None },
        What::TerminateAgent,
        What::KillNode,
    ]);
    storm.add(change, lasts, Target::Leader, what);
    let lasts = storm.ttl * 1.5 + storm.between(5.0, 20.0);
    let what = storm.one_of(&[What::FreezeAgent, What::KillAgent]);
    storm.add(frozen, lasts, Target::Leader, what);
}

/// In quorum mode, several standbys are lost and return while the names and `/sync` still follow the change before.
fn standbys_come_and_go(storm: &mut Storm<'_>) {
    let lasts = storm.between(20.0, 90.0);
    let mut at = 0.0;
    while at < lasts {
        at += storm.between(0.1, 6.0);
        let short = storm.between(0.5, 20.0);
        let target = storm.other();
        let count = storm.rng.random_range(1..=3);
        let what = storm.one_of(&[
            What::CutFromMembers,
            What::CutFromMembers,
            What::KillPostmaster,
            What::SuspendNode,
            What::KillNode,
            What::SlowDisk,
            What::Configure("synchronous_node_count".into(), json!(count)),
        ]);
        storm.add(at, short, target, what);
    }
    if storm.rng.random_bool(0.3) {
        let short = storm.between(1.0, 20.0);
        storm.add(lasts, short, Target::Leader, What::KillNode);
    }
}

/// A leader that relies on failsafe promises goes silent, and the agents that promised are restarted.
fn promises_that_end(storm: &mut Storm<'_>) {
    let silent = storm.ttl * storm.between(0.7, 3.0);
    let lasts = storm.ttl * 1.5 + storm.between(5.0, 20.0);
    storm.add(0.0, silent + lasts, Target::Leader, What::CutFromStore);
    if storm.rng.random_bool(0.4) {
        return mode_is_switched_off(storm, silent, lasts);
    }
    let what = storm.one_of(&[
        What::FreezeAgent,
        What::FreezeAgent,
        What::CutFromMembers,
        What::SuspendNode,
    ]);
    storm.add(silent, lasts, Target::LastLeader, what);
    for _ in 0..storm.rng.random_range(0..=2) {
        let (soon, short) = (storm.between(-3.0, 5.0), storm.between(0.2, 4.0));
        let target = storm.other();
        storm.add(silent + soon, short, target, What::KillAgent);
    }
}

/// Members stop promising or forget their promises, and cannot reach the leader, which does not know that failsafe mode is off.
fn mode_is_switched_off(storm: &mut Storm<'_>, after: f64, lasts: f64) {
    let switched = |on: bool| What::Configure("failsafe_mode".into(), json!(on));
    if storm.rng.random_bool(0.5) {
        storm.add(0.0, after + lasts, Target::LastLeader, What::SilenceApi);
    } else {
        let (soon, short) = (storm.between(0.0, 3.0), storm.between(0.2, 4.0));
        let target = storm.other();
        storm.add(after + soon, short, target, What::KillAgent);
    }
    storm.add(after, 1.0, Target::Leader, switched(false));
    storm.add(after + lasts, 1.0, Target::Leader, switched(true));
}

/// A former primary returns with diverged WAL, and the new leader fails before the rewind.
fn only_a_diverged_member_is_left(storm: &mut Storm<'_>) {
    let apart = storm.between(0.0, 20.0);
    let cut = storm.ttl + storm.between(2.0, 10.0);
    storm.add(0.0, apart + cut, Target::Leader, What::CutFromMembers);
    storm.add(apart, cut, Target::LastLeader, What::Isolate);
    let back = apart + cut;
    let (lost, lasts) = (storm.between(-1.0, 20.0), storm.between(40.0, 120.0));
    let what = storm.one_of(&[What::KillNode, What::Isolate]);
    storm.add(back + lost, lasts, Target::Leader, what);
    if storm.rng.random_bool(0.7) {
        let (soon, lasts) = (storm.between(-5.0, 5.0), storm.between(30.0, 120.0));
        let target = storm.other();
        storm.add(back + lost + soon, lasts, target, What::KillNode);
    }
}

/// A primary or its successor starts very slowly, sometimes exceeding `primary_start_timeout`.
fn slow_recovery(storm: &mut Storm<'_>) {
    let slow = 10.0 * 40f64.powf(storm.between(0.0, 1.0));
    storm.add(0.0, slow, Target::Leader, What::SlowStart);
    let blow = storm.one_of(&[
        What::KillPostmaster,
        What::CrashBackend,
        What::KillNode,
        What::Restart,
        What::SuspendNode,
        What::KillAgent,
    ]);
    let (soon, lasts) = (storm.between(0.0, 5.0), storm.between(0.5, 20.0));
    storm.add(soon, lasts, Target::LastLeader, blow);
    if storm.rng.random_bool(0.5) {
        // Also slow down a possible successor.
        let (soon, lasts) = (storm.between(0.0, 10.0), storm.between(10.0, 120.0));
        let target = storm.other();
        storm.add(soon, lasts, target, What::SlowStart);
    }
    let next = storm.one_of(&[
        What::CutFromStore,
        What::KillPostmaster,
        What::KillAgent,
        What::FreezeAgent,
        What::StoreWithoutMajority,
        What::Switchover { candidate: None },
    ]);
    let target = storm.one_of(&[Target::Leader, Target::LastLeader]);
    let (later, lasts) = (storm.between(2.0, slow), storm.between(1.0, 60.0));
    storm.add(later, lasts, target, next);
}

/// The leader changes while links are slow and lossy.
fn weak_network(storm: &mut Storm<'_>) {
    let lasts = storm.between(20.0, 180.0);
    for _ in 0..storm.rng.random_range(1..=3) {
        let to = storm.rng.random_range(0..storm.nodes);
        let what = storm.one_of(&[
            What::SlowNetwork,
            What::LossyNetwork,
            What::SlowLink(to),
            What::LossyLink(to),
        ]);
        let other = storm.other();
        let target = storm.one_of(&[Target::Leader, other]);
        storm.add(0.0, lasts, target, what);
    }
    let mut at = 0.0;
    while at < lasts {
        at += storm.between(1.0, 30.0);
        let what = storm.one_of(&[
            What::KillPostmaster,
            What::KillAgent,
            What::KillNode,
            What::CrashBackend,
            What::Switchover { candidate: None },
            What::CutFromStore,
            What::CutFromMembers,
            What::FreezeAgent,
        ]);
        let short = storm.between(0.2, 40.0);
        let other = storm.other();
        let target = storm.one_of(&[Target::Leader, Target::Leader, other]);
        storm.add(at, short, target, what);
    }
}

/// The WAL disk of the leader, and possibly of other members, is temporarily full.
fn no_space_for_wal(storm: &mut Storm<'_>) {
    let full = storm.between(1.0, 120.0);
    storm.add(0.0, full, Target::Leader, What::FillWal);
    for _ in 0..storm.rng.random_range(0..=2) {
        let (soon, lasts) = (storm.between(0.0, 20.0), storm.between(1.0, 120.0));
        let target = storm.other();
        storm.add(soon, lasts, target, What::FillWal);
    }
    if storm.rng.random_bool(0.5) {
        let what = storm.one_of(&[
            What::KillAgent,
            What::Switchover { candidate: None },
            What::CutFromStore,
            What::Restart,
            What::Pause,
        ]);
        let (soon, lasts) = (storm.between(0.0, full), storm.between(1.0, 40.0));
        storm.add(soon, lasts, Target::Leader, what);
    }
}

/// Commits wait for standbys that are away, are cancelled, and the primary is lost or crashes.
fn commits_that_are_not_waited_for(storm: &mut Storm<'_>) {
    let lasts = storm.between(5.0, 40.0);
    for node in 0..storm.nodes {
        if storm.rng.random_bool(0.7) {
            let (soon, away) = (storm.between(0.0, 5.0), storm.between(3.0, lasts));
            let what = storm.one_of(&[
                What::CutFromMembers,
                What::SuspendNode,
                What::KillPostmaster,
                What::SlowNetwork,
            ]);
            storm.add(soon, away, Target::Other(node), what);
        }
    }
    let (after, away) = (storm.between(0.0, lasts), storm.between(1.0, 60.0));
    let what = storm.one_of(&[
        What::CrashBackend,
        What::KillPostmaster,
        What::KillNode,
        What::Isolate,
        What::Switchover { candidate: None },
    ]);
    storm.add(after, away, Target::Leader, what);
}

/// A former primary loses its agent, its host, its source, or its disk space during a rewind.
fn rewinds_that_break_off(storm: &mut Storm<'_>) {
    let away = storm.ttl * storm.between(1.2, 2.0) + 5.0;
    let what = storm.one_of(&[What::Isolate, What::Isolate, What::KillNode]);
    storm.add(0.0, away, Target::Leader, what);
    for _ in 0..storm.rng.random_range(1..=3) {
        let (after, lasts) = (storm.between(0.0, 25.0), storm.between(0.5, 40.0));
        let (target, what) = storm.one_of(&[
            (Target::LastLeader, What::KillAgent),
            (Target::LastLeader, What::KillAgent),
            (Target::LastLeader, What::KillNode),
            (Target::LastLeader, What::FillWal),
            (Target::LastLeader, What::CutFromMembers),
            (Target::Leader, What::CrashBackend),
            (Target::Leader, What::KillPostmaster),
            (Target::Leader, What::KillNode),
        ]);
        storm.add(away + after, lasts, target, what);
    }
}

/// The leader loses the store and relies on promises. Its key may have expired when the store returns.
fn promises_that_hold(storm: &mut Storm<'_>) {
    let lasts = storm.ttl * storm.between(0.3, 3.0);
    let what = storm.one_of(&[
        What::CutFromStore,
        What::CutToStore,
        What::CutAnswersOfStore,
        What::StoreWithoutMajority,
    ]);
    storm.add(0.0, lasts, Target::Leader, what);
    // The store may be hard to reach when it is back.
    if storm.rng.random_bool(0.5) {
        let (soon, late) = (storm.between(0.0, lasts), storm.between(1.0, 20.0));
        let what = storm.one_of(&[
            What::AnswersOfStoreLate,
            What::RequestsToStoreLate,
            What::StoreSlow,
            What::SlowNetwork,
        ]);
        storm.add(soon, late, Target::LastLeader, what);
    }
}

/// A promotion takes minutes, possibly in a pause, and its agent is away long enough for another member to lead.
fn promotions_that_outlive_their_agent(storm: &mut Storm<'_>) {
    let slow = storm.between(30.0, 300.0);
    for node in 0..storm.nodes {
        if storm.rng.random_bool(0.7) {
            storm.add(0.0, slow, Target::Other(node), What::SlowStart);
        }
    }
    let what = storm.one_of(&[
        What::KillNode,
        What::KillNode,
        What::Isolate,
        What::Switchover { candidate: None },
    ]);
    let lasts = storm.ttl + storm.between(5.0, 60.0);
    storm.add(1.0, lasts, Target::Leader, what);
    let asked = storm.ttl + storm.between(1.0, 15.0);
    if storm.rng.random_bool(0.6) {
        let (soon, lasts) = (storm.between(-5.0, 10.0), storm.between(5.0, 60.0));
        storm.add(asked + soon, lasts, Target::Leader, What::Pause);
    }
    let blow = storm.one_of(&[
        What::KillAgent,
        What::KillAgent,
        What::KillAgent,
        What::FreezeAgent,
        What::CutFromStore,
        What::SuspendNode,
        What::StoreWithoutMajority,
    ]);
    let (soon, lasts) = (
        storm.between(0.0, 30.0),
        storm.ttl * storm.between(0.1, 3.0),
    );
    storm.add(asked + soon, lasts, Target::Leader, blow);
}

/// A member returns with an older disk. The members that have what it lacks may be away at that moment.
fn older_disk(storm: &mut Storm<'_>) {
    let (at, other) = (SETTLING.as_secs_f64(), storm.other());
    let target = storm.one_of(&[Target::Leader, Target::Leader, other]);
    let age = 0.5 * 100f64.powf(storm.between(0.0, 1.0));
    storm.add(at - age, age, target, What::RevertDisk);
    storm.add(at - 3.0, 3.0, target, What::BusyClients);
    if storm.between(0.0, 1.0) < 0.3 {
        // Shared storage returns, or snapshots that were taken seconds apart.
        for other in (1..storm.nodes).skip(storm.one_of(&[0, 1])) {
            let age = age * storm.between(0.2, 1.0);
            storm.add(at - age, age, Target::Other(other), What::RevertDisk);
        }
        return;
    }
    let away = match target {
        Target::Leader => (1..storm.nodes).map(Target::Other).collect(),
        _ => vec![Target::Leader],
    };
    let what = storm.one_of(&[Some(What::KillNode), Some(What::CutFromMembers), None]);
    for (target, what) in away.into_iter().zip(what.into_iter().cycle()) {
        let lasts = storm.between(5.0, 3.0 * storm.ttl);
        storm.add(at - 0.01, lasts, target, what);
    }
}

/// The leader of a cluster that has recovered from earlier faults gets no renewal.
fn watchdog_without_store(storm: &mut Storm<'_>) {
    let what = storm.one_of(&[
        What::StoreWithoutMajority,
        What::CutFromStore,
        What::CutToStore,
        What::CutAnswersOfStore,
    ]);
    let lasts = storm.between(storm.ttl / 2.0, 200.0);
    storm.add(SETTLING.as_secs_f64(), lasts, Target::Leader, what);
}

/// A cluster that has recovered from earlier faults loses one host or one link.
fn one_host_lost(storm: &mut Storm<'_>) {
    let (other, peer) = (storm.other(), storm.rng.random_range(0..storm.nodes));
    let target = storm.one_of(&[Target::Leader, other]);
    let what = storm.one_of(&[
        What::KillNode,
        What::Isolate,
        What::SuspendNode,
        What::CutFromOne(peer),
    ]);
    let lasts = storm.between(10.0, 40.0);
    storm.add(SETTLING.as_secs_f64(), lasts, target, what);
}

/// A settled cluster loses one host.
fn quiet_host(storm: &mut Storm<'_>) {
    let other = storm.other();
    let (target, what) = (
        storm.one_of(&[Target::Leader, other]),
        storm.one_of(&LOSSES),
    );
    let lasts = storm.between(10.0, 40.0);
    storm.add(SETTLING.as_secs_f64(), lasts, target, what);
}

/// A settled cluster loses one site for longer than any forecast.
fn quiet_site(storm: &mut Storm<'_>) {
    let site = Target::SiteOf(storm.rng.random_range(0..storm.nodes));
    let (lasts, what) = (storm.ttl + storm.between(25.0, 40.0), storm.one_of(&LOSSES));
    storm.add(SETTLING.as_secs_f64(), lasts, site, what);
}

/// The leader is lost or asked to switch over, at a time when the agents know the replay lag of all standbys.
fn quiet_replay(storm: &mut Storm<'_>) {
    for node in 0..storm.nodes {
        storm.add(0.0, 120.0, Target::Node(node), What::SlowReplay);
    }
    let megabytes = storm.rng.random_range(1..60);
    storm.add(1.0, 0.0, Target::Leader, What::BulkWrite(megabytes));
    let what = storm.one_of(&[
        What::Isolate,
        What::KillNode,
        What::ScheduledSwitchover,
        What::Switchover { candidate: None },
    ]);
    let (at, lasts) = (storm.between(12.0, 40.0), storm.between(10.0, 40.0));
    storm.add(at, lasts, Target::Leader, what);
}

/// The leader is silent for a few seconds. Some standbys are behind, and something happens in the middle of their takeover.
fn disturbed_takeover(storm: &mut Storm<'_>) {
    const SILENT_AT: f64 = 8.0;
    for _ in 0..storm.rng.random_range(0..4) {
        let (target, at) = (storm.other(), storm.between(4.0, SILENT_AT + 1.0));
        let what = storm.one_of(&[
            What::SlowDisk,
            What::RequestsToStoreLate,
            What::AnswersOfStoreLate,
        ]);
        storm.add(at, 15.0, target, what);
    }
    let silence = storm.one_of(&[What::CutFromMembers, What::Isolate, What::SuspendNode]);
    let lasts = storm.between(1.0, 6.0);
    storm.add(SILENT_AT, lasts, Target::Leader, silence);
    if storm.rng.random_bool(0.5) {
        let lasts = storm.between(1.0, storm.ttl);
        storm.add(
            SILENT_AT + 0.01,
            lasts,
            Target::LastLeader,
            What::CutFromStore,
        );
    }
    for _ in 0..storm.rng.random_range(0..3) {
        let (target, at) = (storm.other(), SILENT_AT + storm.between(0.5, 3.0));
        let what = storm.one_of(&[
            What::KillAgent,
            What::KillAgent,
            What::TerminateAgent,
            What::KillPostmaster,
            What::CrashBackend,
            What::FreezeAgent,
            What::CutFromStore,
            What::RequestsToStoreLate,
            What::Pause,
        ]);
        let lasts = storm.between(0.1, 3.0);
        storm.add(at, lasts, target, what);
    }
}

/// The leader loses only its standbys. The writes of both sides take so long that they overlap.
fn slow_takeover(storm: &mut Storm<'_>) {
    let lasts = storm.between(2.0, 8.0);
    storm.add(0.0, lasts, Target::Leader, What::CutFromMembers);
    for node in 0..storm.nodes {
        let late = storm.between(0.9, 1.3);
        let lasts = storm.between(0.3, 3.0);
        storm.add(late, lasts, Target::Node(node), What::RequestsToStoreLate);
    }
    storm.add(1.0, 15.0, Target::LastLeader, What::RequestsToStoreLate);
}

/// The new leader has released the key when the deposed one returns with a valid lease.
fn successor_leaves(storm: &mut Storm<'_>) {
    let lasts = storm.between(10.0, 20.0);
    let silence = storm.one_of(&[What::Isolate, What::SuspendNode]);
    storm.add(0.0, lasts, Target::Leader, silence);
    storm.add(6.0, 0.0, Target::Leader, What::TerminateAgent);
    let gone = storm.between(7.0, 10.0);
    storm.add(gone, storm.ttl, Target::LastLeader, What::KillNode);
}

/// A member that has left `/failsafe` returns to the store while the isolated leader bridges the outage.
fn return_during_a_bridge(storm: &mut Storm<'_>) {
    let isolated_at = 2.0 * storm.ttl;
    let away = isolated_at + storm.between(0.0, 60.0);
    storm.add(0.0, away, Target::Other(0), What::KillNode);
    let lasts = storm.between(30.0, 240.0);
    storm.add(isolated_at, lasts, Target::Leader, What::Isolate);
}

/// The only standby with the last commits restarts when the leader is lost, and reports less WAL than the other one.
fn voter_restarts_before_replay(storm: &mut Storm<'_>) {
    let lost = storm.between(10.0, 20.0);
    let lasts = storm.ttl * storm.between(0.3, 2.0);
    storm.add(0.0, lost + lasts, Target::Other(0), What::StallReplay);
    storm.add(5.0, lost - 4.9, Target::Other(1), What::CutFromMembers);
    let restart = storm.one_of(&[What::KillPostmaster, What::CrashBackend, What::KillNode]);
    storm.add(lost, 0.5, Target::Other(0), restart);
    storm.add(lost, lasts + 20.0, Target::Leader, What::KillNode);
}

/// The response to the leader's last renewal is late, and then only the fence can stop its server.
fn agent_dies_after_a_late_renewal(storm: &mut Storm<'_>) {
    let dies = storm.between(15.0, 30.0);
    storm.add(0.0, dies, Target::Leader, What::AnswersOfStoreLate);
    storm.add(dies, storm.ttl + 20.0, Target::LastLeader, What::KillAgent);
}

/// The standby's agent restarts while a frozen leader relies on its promise. Failsafe mode may have been switched off meanwhile.
fn promise_is_forgotten(storm: &mut Storm<'_>) {
    let (frozen, lasts) = (storm.ttl * storm.between(1.1, 2.0), 2.0 * storm.ttl);
    storm.add(0.0, frozen + lasts, Target::Leader, What::CutFromStore);
    storm.add(frozen, lasts, Target::LastLeader, What::FreezeAgent);
    // The leader key has expired, so `Other` would not exclude the leader.
    let target = Target::Node(storm.one_of(&[0, 1]));
    storm.add(frozen, 1.0, target, What::KillAgent);
    if storm.rng.random_bool(0.5) {
        for (at, on) in [(frozen, false), (frozen + lasts, true)] {
            let what = What::Configure("failsafe_mode".into(), json!(on));
            storm.add(at, 1.0, target, what);
        }
    }
}

/// The leader is lost before it can refuse a switchover to a standby that lacks commits.
fn switchover_without_leader(storm: &mut Storm<'_>) {
    let (behind, lost) = (storm.other(), storm.between(5.0, 15.0));
    storm.add(0.0, lost + 0.1, behind, What::CutFromMembers);
    storm.add(lost, storm.ttl + 20.0, Target::Leader, What::KillNode);
    let candidate = Some(storm.rng.random_range(0..storm.nodes));
    storm.add(
        lost + 0.1,
        0.0,
        Target::Leader,
        What::Switchover { candidate },
    );
}

/// Standbys have replay lag, and may have given failsafe promises, when the leader falls silent or a switchover is due.
fn slow_replay(storm: &mut Storm<'_>) {
    for node in 0..storm.nodes {
        if storm.rng.random_bool(0.7) {
            storm.add(0.0, 150.0, Target::Node(node), What::SlowReplay);
        }
    }
    let megabytes = storm.rng.random_range(1..100);
    storm.add(1.0, 0.0, Target::Leader, What::BulkWrite(megabytes));
    let (at, lasts) = (storm.between(2.0, 40.0), storm.between(2.0, 40.0));
    if storm.rng.random_bool(0.2) {
        storm.add(1.0, at - 1.5, Target::Leader, What::StoreWithoutMajority);
    }
    let candidate = Some(storm.rng.random_range(0..storm.nodes));
    let what = storm.one_of(&[
        What::Isolate,
        What::KillNode,
        What::ScheduledSwitchover,
        What::Switchover { candidate },
        What::Switchover { candidate: None },
    ]);
    storm.add(at, lasts, Target::Leader, what);
    if storm.rng.random_bool(0.2) {
        let later = whole_millis(storm.begin + at + storm.between(0.0, 20.0));
        let fault = draw_fault(storm.rng, later, storm.nodes);
        storm.faults.push(fault);
    }
}

/// Streams end just before or during a switchover, and a standby may fail while the lock passes to it.
fn switchover_without_stream(storm: &mut Storm<'_>) {
    storm.add(0.0, 8.0, Target::Leader, What::BusyClients);
    let candidate = Some(storm.rng.random_range(0..storm.nodes));
    let what = storm.one_of(&[
        What::ScheduledSwitchover,
        What::Switchover { candidate },
        What::Switchover { candidate: None },
    ]);
    storm.add(3.0, 1.0, Target::Leader, what);
    for node in 0..storm.nodes {
        if storm.rng.random_bool(0.5) {
            let (at, lasts) = (storm.between(2.0, 5.0), storm.between(1.0, 30.0));
            storm.add(at, lasts, Target::Node(node), What::RejectStream);
        }
    }
    if storm.rng.random_bool(0.5) {
        let what = storm.one_of(&[
            What::KillNode,
            What::CutFromStore,
            What::SilenceApi,
            What::SlowNetwork,
        ]);
        let at = storm.between(3.0, 6.0);
        storm.add(at, 20.0, Target::Other(0), what);
    }
}

/// An operator acts during the checkpoint, the stop, the handover, or the promotion of a switchover. The stop may be unclean.
fn interrupted_switchover(storm: &mut Storm<'_>) {
    storm.add(0.0, 8.0, Target::Leader, What::BusyClients);
    let candidate = Some(storm.rng.random_range(0..storm.nodes));
    let candidate = storm.one_of(&[candidate, None]);
    storm.add(3.0, 1.0, Target::Leader, What::Switchover { candidate });
    let other = storm.other();
    let (target, what) = storm.one_of(&[
        (Target::Leader, What::CancelSwitchover),
        (Target::Leader, What::ScheduledSwitchover),
        (Target::Leader, What::Switchover { candidate: None }),
        (other, What::Failover),
        (Target::Leader, What::Pause),
        (Target::LastLeader, What::Restart),
        (other, What::Restart),
        (Target::LastLeader, What::TerminateAgent),
        (other, What::TerminateAgent),
        (other, What::Reinitialize),
    ]);
    let (at, lasts) = (storm.between(3.0, 6.0), storm.between(1.0, 30.0));
    storm.add(at, lasts, target, what);
    if storm.rng.random_bool(0.4) {
        let what = storm.one_of(&[What::CrashBackend, What::KillPostmaster, What::FillDisk]);
        let at = storm.between(2.5, 5.0);
        storm.add(at, 10.0, Target::Leader, what);
    }
}

/// The leader is healthy, but name lookups are slow or fail, or its link has a delay.
fn slow_dns_or_link(storm: &mut Storm<'_>) {
    let lasts = storm.between(2.0, 40.0);
    match storm.one_of(&[What::SlowDns, What::NoDns, What::Delay]) {
        What::Delay => storm.add(0.0, lasts, Target::Leader, What::Delay),
        what => {
            for node in 0..storm.nodes {
                storm.add(0.0, lasts, Target::Node(node), what.clone());
            }
        }
    }
}

/// Commits flow, but the leader accepts no connections. Its agent may be frozen, and one standby may have lost it completely.
fn no_new_connections(storm: &mut Storm<'_>) {
    let lasts = storm.between(2.0, 5.0);
    storm.add(0.0, lasts + 3.0, Target::Leader, What::BusyClients);
    storm.add(2.0, lasts, Target::Leader, What::IgnoreConnections);
    if storm.rng.random_bool(0.7) {
        storm.add(2.0, lasts, Target::Leader, What::FreezeAgent);
    }
    if storm.rng.random_bool(0.3) {
        let peer = storm.rng.random_range(0..storm.nodes);
        storm.add(2.0, lasts, Target::Leader, What::CutFromOne(peer));
    }
}

/// The host of a busy leader pauses, and sends more WAL when it wakes. One standby may have missed the last commits.
fn short_pauses(storm: &mut Storm<'_>) {
    let lasts = storm.between(1.0, 3.0);
    storm.add(0.0, lasts + 4.0, Target::Leader, What::BusyClients);
    if storm.rng.random_bool(0.5) {
        let peer = storm.rng.random_range(0..storm.nodes);
        storm.add(0.7, lasts + 0.3, Target::Leader, What::CutFromOne(peer));
    }
    storm.add(1.0, lasts, Target::Leader, What::SuspendNode);
}

/// A takeover needs the seals of all three voters, and no candidate can count that many.
fn too_few_seals(storm: &mut Storm<'_>) {
    let lasts = storm.between(2.0, 5.0);
    storm.add(0.0, lasts + 3.0, Target::Leader, What::BusyClients);
    storm.add(0.5, lasts, Target::Leader, What::CutFromMembers);
    storm.add(0.5, lasts + 2.0, Target::Leader, What::CutFromStore);
    if storm.rng.random_bool(0.5) {
        // The only voter that gets all seals lacks commits, and cannot copy them.
        storm.add(0.0, 0.5, Target::Other(0), What::CutFromMembers);
        storm.add(0.0, lasts, Target::Other(0), What::SilenceApi);
        return storm.add(0.0, lasts, Target::Other(0), What::NoDns);
    }
    // One voter cannot seal, and the agents of the others may restart after their promises.
    storm.add(0.5, lasts, Target::Other(0), What::CutFromStore);
    for voter in 1..=2 {
        if storm.rng.random_bool(0.7) {
            let (at, away) = (storm.between(1.8, 2.4), storm.between(0.1, 0.5));
            storm.add(at, away, Target::Other(voter), What::KillAgent);
        }
    }
}

/// An upgrade takes about ten seconds. Up to three faults and an abort hit any of its steps, and others hit the end of a kept member.
fn major_upgrade(storm: &mut Storm<'_>) {
    let (keep, kept) = (storm.rng.random_bool(0.3), storm.other());
    storm.add(0.0, 0.0, kept, What::Upgrade { keep });
    if storm.rng.random_bool(0.25) {
        let (after, delay) = (storm.between(0.0, 12.0), storm.between(0.0, 1.0));
        storm.add(after, delay, kept, What::AbortUpgrade);
    }
    disturb(storm, 0.0, 14.0);
    if keep {
        let (after, reverts) = (storm.between(8.0, 90.0), storm.rng.random_bool(0.6));
        storm.add(after, 0.0, kept, What::EndUpgrade { reverts });
        disturb(storm, after - 3.0, after + 6.0);
    }
    let ends = storm.faults.iter().map(|fault| fault.at + fault.lasts);
    let end = ends.max().unwrap_or_default().as_secs_f64() - storm.begin + storm.ttl;
    storm.add(end, 0.0, kept, What::EndUpgrade { reverts: false });
    storm.add(end, 0.0, kept, What::ReinitializeLeftBehind);
}

/// Adds up to three faults of any kind that begin in this period of the storm.
fn disturb(storm: &mut Storm<'_>, from: f64, to: f64) {
    for _ in 0..storm.rng.random_range(0..=3) {
        let at = whole_millis(storm.begin + storm.between(from, to));
        let mut fault = draw_fault(storm.rng, at, storm.nodes);
        if storm.rng.random_bool(0.25) {
            fault.what = storm.one_of(&[
                What::RequestsToStoreLate,
                What::AnswersOfStoreLate,
                What::StoreLosesAnswers(600),
                What::StallReplay,
                What::SlowStart,
            ]);
        }
        storm.faults.push(fault);
    }
}
