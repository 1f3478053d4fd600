use std::collections::VecDeque;

use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use self::Event::*;
use super::*;

const LEASE_MS: u64 = 20_000;

#[derive(Clone, Copy, Debug)]
enum Event {
    /// A server starts, on this timeline or in recovery.
    Starts(&'static str, Option<u32>),
    /// The same, for a server with another system identifier.
    StartsForeign(&'static str, Option<u32>),
    Shows(&'static str, Option<u32>, u64),
    Stops(&'static str),
    Silent(&'static str, bool),
    Leads(&'static str),
    Follows(&'static str),
    Reports(&'static str, fn(&mut RoutingResponse)),
    /// The leader, or a replica, announces a phase of a drain.
    Drains(&'static str, DrainPhase),
    Unreachable(&'static str),
    Passes(u64),
}

struct World {
    topology: Topology,
    now: Instant,
}

fn response(name: &str, leader: bool) -> RoutingResponse {
    RoutingResponse {
        name: name.to_owned(),
        leader,
        lease_ms: Some(LEASE_MS),
        readable: !leader,
        ..RoutingResponse::default()
    }
}

impl World {
    /// Returns a cluster in which `a` leads on timeline 2, and `b` and `c` follow.
    fn healthy() -> World {
        let mut world = World {
            topology: Topology::new(Duration::from_secs(4)),
            now: Instant::now(),
        };
        let start = [
            Starts("a", Some(2)),
            Starts("b", None),
            Starts("c", None),
            Leads("a"),
            Follows("b"),
            Follows("c"),
        ];
        for event in start {
            world.apply(event);
        }
        world
    }

    fn apply(&mut self, event: Event) -> Plan {
        self.now += Duration::from_millis(1);
        let (topology, now) = (&mut self.topology, self.now);
        let observation = |timeline, position| Observation {
            at: now,
            timeline,
            position,
        };
        match event {
            Starts(name, timeline) => topology.start_run(name, 1, observation(timeline, 1)),
            StartsForeign(name, timeline) => topology.start_run(name, 2, observation(timeline, 1)),
            Shows(name, timeline, position) => {
                topology.observe(name, observation(timeline, position))
            }
            Stops(name) => topology.end_run(name),
            Silent(name, is_silent) => topology.set_silent(name, is_silent, now),
            Leads(name) => topology.report(&response(name, true), now, now),
            Follows(name) => topology.report(&response(name, false), now, now),
            Reports(name, change) => {
                let mut response = response(name, false);
                change(&mut response);
                topology.report(&response, now, now);
            }
            Drains(name, phase) => {
                let mut response = response(name, name == "a");
                response.drain = Some(DrainNotice {
                    passes: false,
                    round: 7,
                    phase,
                    max_ms: 1500,
                });
                topology.report(&response, now, now);
            }
            Unreachable(name) => topology.miss_report(name),
            Passes(ms) => self.now += Duration::from_millis(ms),
        }
        self.topology.decide(self.now)
    }
}

/// Applies each step to a healthy cluster, and compares the orders of `a`, `b`, and `c` for the port, and its targets.
#[track_caller]
fn check(port: Port, steps: &[(&[Event], &str)]) {
    let mut world = World::healthy();
    for (events, expected) in steps {
        let plan = events
            .iter()
            .map(|event| world.apply(*event))
            .collect::<Vec<_>>()
            .pop()
            .unwrap();
        let orders =
            ["a", "b", "c"].map(
                |name| match plan.orders.get(name).map(|it| it[port as usize]) {
                    Some(Order::Relay) => "relay",
                    Some(Order::Hold) => "hold",
                    Some(Order::Drain { round: 7 }) => "drain",
                    Some(Order::Leave { lags: false }) => "leave",
                    Some(Order::Leave { lags: true }) => "lags",
                    Some(Order::Escape) => "escape",
                    None => "gone",
                    Some(order) => panic!("{order:?}"),
                },
            );
        let found = format!(
            "{} [{}]",
            orders.join(" "),
            plan.targets[port as usize].join(" ")
        );
        assert_eq!(found, *expected, "after {events:?}");
    }
}

const ON_A: &str = "relay leave leave [a]";
const HELD: &str = "hold leave leave []";

#[test]
fn a_leader_becomes_the_primary_when_its_recovery_ends() {
    check(
        Port::Primary,
        &[
            (&[Stops("a"), Follows("a")], "gone leave leave []"),
            (&[Leads("b")], "gone hold leave [b]"),
            (&[Shows("b", Some(3), 1)], "gone relay leave [b]"),
        ],
    );
}

#[test]
fn no_server_is_chosen_without_a_claim() {
    check(
        Port::Primary,
        &[
            (&[Shows("c", Some(3), 1)], ON_A),
            (
                &[Stops("a"), Passes(LEASE_MS), Starts("a", Some(2))],
                "leave leave leave []",
            ),
            (&[Leads("a")], ON_A),
        ],
    );
}

#[test]
fn the_primary_stays_without_its_agent_and_without_the_store() {
    check(
        Port::Primary,
        &[
            (&[Unreachable("a"), Passes(2 * LEASE_MS)], ON_A),
            (&[Follows("a")], ON_A),
        ],
    );
}

#[test]
fn a_deposed_leader_is_ignored_although_it_believes_in_its_lease() {
    check(
        Port::Primary,
        &[
            (&[Leads("b")], "hold hold leave [b]"),
            (&[Shows("b", Some(3), 1)], "gone relay leave [b]"),
            (&[Starts("a", Some(2)), Leads("a")], "leave relay leave [b]"),
            (
                &[Stops("b"), Follows("b"), Leads("a")],
                "leave gone leave []",
            ),
            (&[Shows("a", Some(4), 1)], "relay gone leave [a]"),
        ],
    );
}

#[test]
fn equal_timelines_hold_until_one_claim_ends() {
    check(
        Port::Primary,
        &[
            (&[Shows("b", Some(2), 1), Leads("b")], HELD),
            (&[Passes(LEASE_MS / 2), Leads("b")], HELD),
            (&[Passes(LEASE_MS / 2)], "gone relay leave [b]"),
        ],
    );
}

#[test]
fn a_rightful_leader_on_an_older_timeline_is_accepted() {
    check(
        Port::Primary,
        &[(
            &[Stops("a"), Follows("a"), Shows("b", Some(1), 1), Leads("b")],
            "gone relay leave [b]",
        )],
    );
    // The router has not seen this member without the lock, so only time shows that its claim is not an old one.
    let renewal = [Passes(LEASE_MS - 1000), Leads("c")];
    check(
        Port::Primary,
        &[
            (
                &[
                    Shows("b", Some(3), 1),
                    Leads("b"),
                    Stops("b"),
                    Follows("b"),
                    Follows("a"),
                ],
                "gone gone leave []",
            ),
            (&[Shows("c", Some(3), 1), Leads("c")], "gone gone leave []"),
            (&renewal.repeat(3), "gone gone leave []"),
            (&renewal, "gone gone relay [c]"),
        ],
    );
}

#[test]
fn a_claim_without_a_time_ends_with_a_failed_request() {
    let paused = Reports("b", |it| (it.leader, it.lease_ms) = (true, None));
    check(
        Port::Primary,
        &[
            (&[paused, Passes(2 * LEASE_MS)], "hold hold leave [b]"),
            (&[Unreachable("b")], ON_A),
        ],
    );
}

#[test]
fn a_standby_leader_counts_as_the_primary() {
    let leads = |name| Reports(name, |it| (it.leader, it.standby_cluster) = (true, true));
    check(
        Port::Primary,
        &[
            (
                &[Stops("a"), Follows("a"), leads("b")],
                "gone relay leave [b]",
            ),
            (&[leads("c")], "gone hold leave []"),
            (&[Follows("b")], "gone gone relay [c]"),
        ],
    );
}

#[test]
fn a_seal_holds_for_a_limited_time_and_only_the_old_primary() {
    let sealed = Reports("c", |it| it.sealed = true);
    check(
        Port::Primary,
        &[
            (&[sealed], HELD),
            (&[Follows("c")], ON_A),
            (&[sealed, Passes(5000), sealed], ON_A),
            (
                &[
                    Follows("c"),
                    sealed,
                    Leads("b"),
                    Shows("b", Some(3), 1),
                    sealed,
                ],
                "gone relay leave [b]",
            ),
        ],
    );
}

#[test]
fn a_silent_server_is_held() {
    check(
        Port::Primary,
        &[
            (&[Silent("a", true), Passes(2000)], HELD),
            (&[Silent("a", false)], ON_A),
        ],
    );
    check(
        Port::Read,
        &[
            (
                &[Silent("b", true), Silent("c", true)],
                "leave hold hold []",
            ),
            (&[Passes(1000)], "relay escape escape [a]"),
            (&[Silent("c", false)], "leave escape relay [c]"),
            (&[Drains("b", DrainPhase::Hold)], "leave escape relay [c]"),
            (&[Silent("a", true)], "hold escape relay [c]"),
            (&[Passes(9000)], "escape gone relay [c]"),
            (&[Stops("c"), Passes(9000)], "hold gone gone []"),
        ],
    );
}

#[test]
fn a_hold_ends_by_itself_only_if_the_server_still_runs() {
    const DRAINED: &str = "drain leave leave []";
    check(
        Port::Primary,
        &[
            (&[Drains("a", DrainPhase::Wait)], ON_A),
            (&[Drains("a", DrainPhase::Hold)], DRAINED),
            (&[Drains("a", DrainPhase::Wait)], ON_A),
            (
                &[
                    Drains("a", DrainPhase::Hold),
                    Passes(1500),
                    Drains("a", DrainPhase::Hold),
                ],
                DRAINED,
            ),
            (&[Shows("a", Some(2), 1)], ON_A),
            (
                &[
                    Drains("a", DrainPhase::Stop),
                    Shows("a", Some(2), 1),
                    Unreachable("a"),
                ],
                DRAINED,
            ),
            (
                &[
                    Stops("a"),
                    Starts("a", Some(2)),
                    Drains("a", DrainPhase::Stop),
                ],
                ON_A,
            ),
        ],
    );
}

#[test]
fn a_stop_counts_only_while_the_agent_reports_it() {
    let mut world = World::healthy();
    for (event, expected) in [
        (Drains("a", DrainPhase::Hold), false),
        (Drains("a", DrainPhase::Stop), true),
        (Stops("a"), true),
        (Unreachable("a"), false),
        (Drains("a", DrainPhase::Stop), true),
        (Leads("a"), false),
    ] {
        world.apply(event);
        assert_eq!(world.topology.is_stopping("a"), expected, "{event:?}");
    }
}

#[test]
fn a_draining_or_unreadable_replica_leaves_the_read_port() {
    check(
        Port::Read,
        &[
            (&[Passes(0)], "leave relay relay [b c]"),
            (&[Drains("b", DrainPhase::Wait)], "leave leave relay [c]"),
            (&[Unreachable("b")], "leave relay relay [b c]"),
            (&[Drains("b", DrainPhase::Hold)], "leave drain relay [c]"),
            (
                &[Reports("c", |it| it.readable = false)],
                "relay drain leave [a]",
            ),
        ],
    );
}

#[test]
fn a_replica_leaves_at_max_lag_and_returns_at_half() {
    let writes = |position| Shows("a", Some(2), position);
    check(
        Port::Read,
        &[
            (
                &[writes(100), Passes(3000), writes(200), Shows("b", None, 50)],
                "leave relay relay [b c]",
            ),
            (
                &[Passes(1000), Shows("b", None, 50), Shows("c", None, 100)],
                "leave lags relay [c]",
            ),
            (
                &[Passes(1000), Shows("b", None, 100), Shows("c", None, 100)],
                "leave lags relay [c]",
            ),
            (&[Shows("b", None, 200)], "leave relay relay [b c]"),
            (
                &[Passes(2000), Shows("c", None, 100), Stops("a")],
                "gone relay leave [b]",
            ),
            (&[Stops("b")], "gone gone leave []"),
            (&[Passes(10_000)], "gone gone relay [c]"),
        ],
    );
}

#[test]
fn no_replica_begins_to_lag_behind_a_silent_primary() {
    let is_lost = [Shows("a", Some(2), 100), Silent("a", true), Passes(5000)];
    let steps = [&is_lost[..], &[Shows("b", None, 1), Shows("c", None, 1)]].concat();
    check(Port::Read, &[(&steps, "escape relay relay [b c]")]);
}

#[test]
fn a_lagging_replica_serves_readers_when_the_primary_stays_silent() {
    let falls_behind = [
        Stops("b"),
        Shows("a", Some(2), 100),
        Passes(5000),
        Shows("a", Some(2), 200),
        Shows("c", None, 1),
    ];
    check(
        Port::Read,
        &[
            (&falls_behind, "relay gone lags [a]"),
            (&[Silent("a", true), Passes(9000)], "hold gone lags []"),
            (&[Passes(1000)], "escape gone relay [c]"),
            (&[Silent("a", false)], "relay gone lags [a]"),
        ],
    );
}

#[test]
fn a_partly_flushed_record_is_no_lag() {
    let events = [
        Shows("a", Some(2), 1 << 20),
        Passes(9000),
        Shows("b", None, (1 << 20) - 40),
        Shows("c", None, 1 << 19),
    ];
    check(Port::Read, &[(&events, "leave relay lags [b]")]);
}

#[test]
fn another_system_counts_only_when_the_old_one_is_gone() {
    check(
        Port::Primary,
        &[
            (&[Stops("b"), StartsForeign("b", Some(9)), Leads("b")], ON_A),
            (&[Stops("a"), Follows("a")], "gone leave leave []"),
            (&[Shows("b", Some(1), 1), Stops("c")], "gone relay gone [b]"),
        ],
    );
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), cases: 1000, ..ProptestConfig::default() })]

    /// Members are promoted at any time, deposed leaders keep their claims, responses are late, and connections break.
    #[test]
    fn an_older_primary_is_never_selected(steps in prop::collection::vec((0..3_usize, 0..12_u8, 0..250_u64), 0..200)) {
        let mut world = World::healthy();
        // The timeline of each member that believes that it leads.
        let mut timelines = [Some(2), None, None];
        let mut in_flight: [VecDeque<(RoutingResponse, Instant)>; 3] = Default::default();
        let (mut newest, mut used) = (2, 2);
        for (index, action, ms) in steps {
            let name = ["a", "b", "c"][index];
            let is_connected = world.topology.members[name].run.is_some();
            let mut event = Passes(ms);
            match action {
                0 if timelines[index].is_none() => {
                    newest += 1;
                    timelines[index] = Some(newest);
                }
                // A demotion restarts the server.
                1 if timelines[index].take().is_some() => event = Stops(name),
                2 => event = Stops(name),
                3 => event = Unreachable(name),
                4..=6 if is_connected => event = Shows(name, timelines[index], 1),
                4..=6 => event = Starts(name, timelines[index]),
                7..=8 => in_flight[index].push_back((response(name, timelines[index].is_some()), world.now)),
                _ => {
                    if let Some((response, sent)) = in_flight[index].pop_front() {
                        world.topology.report(&response, sent, world.now);
                    }
                }
            }
            let plan = world.apply(event);
            let relaying: Vec<_> = plan.orders.iter().filter(|(_, orders)| orders[0] == Order::Relay).collect();
            prop_assert!(relaying.len() <= 1);
            if let Some((name, _)) = relaying.first() {
                let timeline = world.topology.members[*name].timeline().unwrap();
                prop_assert!(timeline >= used, "{name} has timeline {timeline} after {used}");
                used = timeline;
            }
        }
        // Once the router has current responses, it uses a new leader at once.
        world.apply(Starts("b", Some(newest + 1)));
        for name in ["a", "c"] {
            world.apply(Follows(name));
        }
        prop_assert_eq!(&world.apply(Leads("b")).targets[0], &["b"]);
    }
}
