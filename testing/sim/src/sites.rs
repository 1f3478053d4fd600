//! Gives members sites, and applies faults to whole sites.

use std::time::Duration;

use rand::RngExt;
use rand::seq::IndexedRandom;
use rand_chacha::ChaCha8Rng;
use serde_json::json;

use crate::faults::{self, Fault, Plan, Target, What, draw_fault, whole_millis};
use crate::invariants::short_outage::SETTLING;
use crate::invariants::site_forecast;
use crate::world::{NodeId, World};

const SETTING: &str = "synchronous_cross_site";
const MODES: [&str; 6] = [
    "any",
    "prefer_remote",
    "remote_only",
    "prefer_local",
    "local_only",
    "balanced",
];
/// Every division of three to five members into at least two sites.
const LAYOUTS: [&str; 12] = [
    "aab", "abc", "aaab", "aabb", "aabc", "abcd", "aaaab", "aaabb", "aaabc", "aabbc", "aabcd",
    "abcde",
];
pub(crate) const LOSSES: [What; 3] = [What::KillNode, What::Isolate, What::SuspendNode];

pub(crate) fn name(letter: char) -> Option<String> {
    (letter != '-').then(|| letter.into())
}

/// Gives a plan the members and sites of one layout.
pub(crate) fn divide(plan: &mut Plan, rng: &mut ChaCha8Rng) {
    plan.sites = LAYOUTS[rng.random_range(0..LAYOUTS.len())].into();
    plan.nodes = plan.sites.len();
    plan.tags = None;
    plan.dynamic
        .insert(SETTING.into(), json!(MODES.choose(rng)));
}

/// Adds sites to a plan, and faults that lose or change them.
pub(crate) fn add(plan: &mut Plan, rng: &mut ChaCha8Rng) {
    let letter = |rng: &mut ChaCha8Rng| *b"aaaabbbbcc-".choose(rng).unwrap_or(&b'-') as char;
    let mode = |rng: &mut ChaCha8Rng| json!(MODES.choose(rng));
    plan.sites = (0..plan.nodes).map(|_| letter(rng)).collect();
    plan.dynamic.insert(SETTING.into(), mode(rng));
    for _ in 0..rng.random_range(0..12) {
        let at = whole_millis(rng.random_range(0.0..plan.length.as_secs_f64()));
        let mut fault = draw_fault(rng, at, plan.nodes);
        let site = Target::SiteOf(rng.random_range(0..plan.nodes));
        (fault.target, fault.what) = match rng.random_range(0..8) {
            0 => (fault.target, What::Configure(SETTING.into(), mode(rng))),
            1 => (fault.target, What::SetSite(letter(rng))),
            2 => (site, What::CutFromStore),
            number => (site, LOSSES[number % LOSSES.len()].clone()),
        };
        plan.faults.push(fault);
    }
    plan.faults.sort_by_key(|fault| fault.at);
}

/// Returns a plan for each layout and setting. It loses the site of each member in turn, and has no other fault.
pub fn site_plans() -> impl Iterator<Item = Plan> {
    let synchronous = [json!(true), json!("quorum")].map(|mode| MODES.map(|it| (mode.clone(), it)));
    let settings = [synchronous.concat(), vec![(json!(false), MODES[0])]].concat();
    let cases = LAYOUTS
        .into_iter()
        .flat_map(move |sites| settings.clone().into_iter().map(move |it| (sites, it)));
    cases.zip(1..).map(|((sites, (mode, cross_site)), seed)| {
        let (lasts, drawn) = (
            Duration::from_secs(100),
            Plan::draw(seed, Duration::from_secs(1)),
        );
        let period = lasts + SETTLING + Duration::from_secs(10);
        let loss = |node| Fault {
            at: period * (node as u32 + 1),
            lasts,
            target: Target::SiteOf(node),
            what: What::KillNode,
        };
        let dynamic = json!({
            "synchronous_mode": mode,
            SETTING: cross_site,
            "synchronous_mode_strict": seed % 5 == 0,
            "synchronous_node_count": if seed % 3 == 0 { 2 } else { 1 },
            "postgresql": {"use_pg_rewind": true, "use_slots": false},
        });
        Plan {
            nodes: sites.len(),
            sites: sites.into(),
            length: period * (sites.len() as u32 + 1),
            dynamic: dynamic.as_object().cloned().unwrap_or_default(),
            faults: (0..sites.len()).map(loss).collect(),
            without_rewind: false,
            watchdog_margin: None,
            local_commits: None,
            tags: None,
            theme: None,
            ..drawn
        }
    })
}

/// Begins a fault on every node in the site of `node`.
pub(crate) fn begin(world: &mut World, node: NodeId, fault: &Fault) {
    let site = world.nodes[node].site.clone();
    let nodes = Vec::from_iter((0..world.nodes.len()).filter(|it| world.nodes[*it].site == site));
    if LOSSES.contains(&fault.what)
        && let Some(site) = &site
    {
        site_forecast::site_is_lost(world, site, &nodes, fault.lasts);
    }
    for node in nodes {
        faults::inject(world, node, fault.what.clone(), fault.lasts);
    }
}
