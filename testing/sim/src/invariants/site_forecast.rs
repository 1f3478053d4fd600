//! The loss of a site has the result that `check` predicts.

use std::collections::BTreeSet;
use std::time::Duration;

use primacy_config::{CrossSite, SynchronousMode};
use primacy_ha::{Forecast, Machine, Obstacle, SilenceTimeout, SiteLoss, Survival};

use super::{Invariant, liveness, short_outage};
use crate::faults;
use crate::world::{NodeId, World};

/// Time beyond a prediction. It includes the pauses of the clients.
const MARGIN: Duration = Duration::from_millis(1500);
/// The same for a fast failover.
const FAST_MARGIN: Duration = Duration::from_secs(1);
/// Time after the lease for the race, the promotion, and the first commit.
const AFTER_LEASE: Duration = Duration::from_secs(15);
/// Time for confirmations that were on their way when the site was lost.
const IN_FLIGHT: Duration = Duration::from_millis(500);

pub(crate) fn site_is_lost(world: &mut World, site: &str, nodes: &[NodeId], lasts: Duration) {
    let cluster = world.store.read();
    let is_in_site = |node| world.machine(node).and_then(Machine::site) == Some(site);
    let agents = || world.nodes.iter().filter_map(|node| node.agent.as_ref());
    let excuses = [
        (
            !short_outage::is_settled(world),
            "the cluster has not settled",
        ),
        (
            (0..world.nodes.len()).any(|it| is_in_site(it) != nodes.contains(&it)),
            "a site has changed",
        ),
        (world.plan.local_commits.is_some(), "local commits"),
        (cluster.failover.is_some(), "a request in /failover"),
        (
            agents().any(|it| it.contact.is_backing_off())
                || cluster
                    .members
                    .iter()
                    .any(|it| it.data.false_alarm.is_some()),
            "the timeout is raised",
        ),
    ];
    if let Some(why) = super::first(excuses) {
        return world.excused(Invariant::SiteForecast, why);
    }
    let Some(global) = world.machine(nodes[0]).map(|it| it.global().clone()) else {
        return world.excused(Invariant::SiteForecast, "an agent is down");
    };
    let reports = (0..world.nodes.len()).map(|it| (World::name(it).into(), world.peer_report(it)));
    let losses = SiteLoss::all(&cluster, &global, &reports.collect(), &BTreeSet::new());
    let Some(SiteLoss { survival, .. }) = losses.into_iter().find(|it| it.site == site) else {
        return world.excused(Invariant::SiteForecast, "there is no forecast for the site");
    };
    // A true forecast is not enough: these settings exist to prevent this one. Tags may leave no remote standby.
    let wants_remote = matches!(
        global.synchronous_cross_site,
        CrossSite::PreferRemote | CrossSite::RemoteOnly
    );
    if wants_remote
        && world.plan.tags.is_none()
        && survival == Survival::NoLeader(Obstacle::LocalCommits)
    {
        let text = format!(
            "site {site} confirms commits alone, in spite of synchronous_cross_site; {}",
            liveness::summary(world)
        );
        return world.violate(Invariant::SiteForecast, text);
    }
    let is_fast = global.synchronous_mode != SynchronousMode::Off && !world.plan.without_rewind;
    let printed =
        SilenceTimeout::of(&global, &cluster, world.wall()).effective + Forecast::PROMOTION_TIME;
    // In strict mode, a standby must also follow.
    let fast = printed + FAST_MARGIN * (1 + u32::from(global.synchronous_mode_strict));
    let slow = global.ttl + global.primary_race_backoff + AFTER_LEASE;
    let (limit, leads, commits) = match survival {
        Survival::NoLeader(_) => (slow, false, false),
        Survival::TakesOver {
            needs_lease,
            blocks_commits,
            ..
        } => (
            if is_fast && !needs_lease { fast } else { slow },
            true,
            !blocks_commits,
        ),
        Survival::Continues { wait, .. } => {
            (wait.map_or(slow, |it| it + MARGIN), true, wait.is_some())
        }
    };
    if !faults::outlasts(world, lasts, limit) {
        return world.excused(Invariant::SiteForecast, "the site returns within the limit");
    }
    let (lost_at, site, nodes) = (world.now(), site.to_owned(), nodes.to_vec());
    world.quick_promotions_until = lost_at + fast;
    world.hurry_clients();
    world.after(limit, move |world| {
        if faults::since(world, lost_at).count() > nodes.len() || world.stalled_at >= lost_at {
            return world.excused(Invariant::SiteForecast, "a second fault, or a stalled checkpointer");
        }
        world.judged(Invariant::SiteForecast);
        let leader = world.store.leader.as_ref().map(|it| it.value);
        let has_leader = leader.is_some_and(|it| !nodes.contains(&it));
        // A site that is only cut off keeps committing on its own standbys until the lease expires.
        let has_commits = has_leader && world.clients.confirmed_at >= lost_at + IN_FLIGHT;
        if (has_leader, has_commits) != (leads, commits) {
            let text = format!(
                "{limit:?} after the loss of site {site}, predicted as {survival:?}: leader {has_leader}, commits {has_commits}; {}",
                liveness::summary(world)
            );
            world.violate(Invariant::SiteForecast, text);
        }
    });
}
