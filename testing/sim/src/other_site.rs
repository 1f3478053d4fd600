//! A scripted linked site. It reports a role and a term, and sends no WAL. The operator changes this cluster's role with the product's
//! own functions.

use std::time::Duration;

use primacy_config::Map;
use primacy_config::scalar::patch;
use primacy_ha::Event;
use primacy_ha::link::{ROUND_INTERVAL, changes};
use primacy_model::link::{Links, Site, SiteReport, SiteRole};

use crate::faults::{Plan, What};
use crate::invariants::{Invariant, liveness};
use crate::world::{Instant, NodeId, World};

const NAME: &str = "west";

pub(crate) fn link(plan: &mut Plan) {
    let own = Site {
        name: "sim".into(),
        ..Site::default()
    };
    patch(
        &mut plan.dynamic,
        &changes::link(&own, NAME, NAME).primary_patch,
    );
}

pub(crate) fn is_linked(plan: &Plan) -> bool {
    !Links::of(&plan.dynamic).others.is_empty()
}

fn config(world: &World) -> Map {
    let stored = world.store.config.as_ref();
    stored.map_or(&world.plan.dynamic, |it| &it.value).clone()
}

fn is_active(world: &World, what: &What) -> bool {
    world.active.iter().any(|(_, _, it)| it == what)
}

fn report(world: &World) -> SiteReport {
    let own = Links::of(&config(world)).own;
    let is_test = is_active(world, &What::TestOtherSite);
    let (role, term) = if is_test || is_active(world, &What::PromoteOtherSite) {
        let mut theirs = changes::link(&own, NAME, NAME).standby_records;
        let promotion = changes::promote(&theirs, is_test.then_some(&own), world.wall());
        patch(&mut theirs, &promotion);
        (SiteRole::Primary, Links::of(&theirs).own.term)
    } else if is_active(world, &What::DemoteCluster) {
        (SiteRole::Unknown, 0)
    } else {
        (SiteRole::Standby, own.term + 1)
    };
    SiteReport {
        name: NAME.into(),
        role,
        term,
        ..SiteReport::default()
    }
}

/// Gives each agent a report at regular intervals, if the plan has a link.
pub(crate) fn answer(world: &mut World) {
    if !is_linked(&world.plan) {
        return;
    }
    world.after(ROUND_INTERVAL, answer);
    let report = report(world);
    let tasks = world
        .nodes
        .iter()
        .filter_map(|it| Some(it.agent.as_ref()?.task()));
    for task in Vec::from_iter(tasks) {
        let event = Event::SitesAnswered(vec![report.clone()]);
        world.for_agent(task, move |world| world.step(task, event));
    }
}

pub(crate) fn demote_cluster(world: &mut World) {
    let mut config = config(world);
    let section = Map::from_iter([("host".into(), NAME.into())]);
    if let Some(demotion) = changes::demote(&config, section, &[], None) {
        patch(&mut config, &demotion.patch);
        world.write_config(config);
    }
}

pub(crate) fn promote_cluster(world: &mut World) {
    let mut config = config(world);
    let promotion = changes::promote(&config, None, world.wall());
    patch(&mut config, &promotion);
    world.write_config(config);
    let since = world.now();
    world.after(liveness::allowed(world), move |world| {
        require_primary(world, "its promotion", since)
    });
}

/// Requires a primary if a member runs, and no fault has begun or ended since then.
fn require_primary(world: &mut World, event: &str, since: Instant) {
    if world.disturbed_at > since || world.nodes.iter().all(|it| it.agent.is_none()) {
        return world.excused(Invariant::SiteRole, "another fault");
    }
    world.judged(Invariant::SiteRole);
    if !liveness::has_leader(world) {
        let text = format!(
            "the site has no primary after {event}; {}",
            liveness::summary(world)
        );
        world.violate(Invariant::SiteRole, text);
    }
}

/// Judges the last second of a test that lasts so long. Its end counts as another fault.
pub(crate) fn test_begins(world: &mut World, lasts: Duration) {
    world.after(lasts.saturating_sub(Duration::from_secs(1)), |world| {
        let since = world.now().saturating_sub(liveness::allowed(world));
        require_primary(world, "a test of the other site", since);
    });
}

pub(crate) fn became_primary(world: &mut World, node: NodeId) {
    if is_active(world, &What::PromoteOtherSite) {
        let text = format!(
            "{} became the primary of a superseded site",
            World::name(node)
        );
        world.violate(Invariant::SiteRole, text);
    }
}
