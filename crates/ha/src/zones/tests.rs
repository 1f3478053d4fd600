use std::time::Duration;

use primacy_config::CrossSite::{self, *};
use primacy_config::SynchronousMode::{self, On, Quorum};
use primacy_model::Tags;
use serde_json::json;

use crate::tests::world::{NOW, POSITION, World, member};
use crate::{LocalStep, Rule, Step, StoreStep};

const HERE: u64 = POSITION.0;

/// Builds the primary pg1 without synchronous standbys. All other members stream from it.
fn streaming(sites: &str, mode: SynchronousMode, cross_site: CrossSite, count: u32) -> World {
    let names = &["pg1", "pg2", "pg3", "pg4", "pg5"][..sites.len()];
    let senders: Vec<_> = names[1..].iter().map(|name| (*name, "async")).collect();
    World::of("pg1")
        .sync("pg1", &[])
        .with(|w| {
            w.cluster.members = names.iter().map(|name| member(name)).collect();
            w.global.synchronous_mode = mode;
            w.global.synchronous_cross_site = cross_site;
            w.global.synchronous_node_count = count;
        })
        .sites(sites)
        .names("", &senders)
}

fn arranged(world: &World) -> String {
    world.inspect(|s| {
        let mut members = world.cluster.members[1..].iter().collect();
        super::arrange(
            s,
            &mut members,
            world.global.synchronous_node_count as usize,
        );
        members.iter().map(|it| &it.name[2..]).collect()
    })
}

fn names(value: &str) -> Step {
    Step::Local(LocalStep::SetSynchronousStandbyNames(Some(value.into())))
}

fn wins(world: &World) -> bool {
    matches!(world.step(), Step::Store(StoreStep::AcquireLeader { .. }))
}

#[test]
fn sync_candidates_follow_synchronous_cross_site() {
    for (sites, mode, cross_site, count, expected) in [
        ("aabb", On, Any, 1, "234"),
        ("aabb", On, PreferRemote, 1, "34"),
        ("aabb", On, PreferRemote, 3, "342"),
        ("aa-", On, PreferRemote, 1, "2"),
        ("aa-b", On, RemoteOnly, 3, "4"),
        ("ab-a", On, LocalOnly, 3, "4"),
        ("abba", On, PreferLocal, 2, "42"),
        ("-ab", On, RemoteOnly, 1, "23"),
        ("aabbc", On, Balanced, 1, "3524"),
        ("a-ab", On, Balanced, 1, "432"),
        // The neighbour could confirm a commit alone.
        ("aabb", Quorum, PreferRemote, 1, "34"),
        ("aaab", Quorum, PreferRemote, 2, "42"),
        ("aabb", Quorum, Balanced, 1, "234"),
    ] {
        let world = streaming(sites, mode, cross_site, count);
        assert_eq!(
            arranged(&world),
            expected,
            "{sites} {mode:?} {cross_site:?} {count}"
        );
    }
}

#[test]
fn sync_remove_replaces_the_neighbour_with_a_remote_member_that_may_lead() {
    let world = || {
        streaming("aab", On, PreferRemote, 1)
            .sync("pg1", &["pg2"])
            .names("pg2", &[("pg2", "sync"), ("pg3", "async")])
    };
    let step = world().because(Rule::SyncRemove);
    assert!(matches!(step, Step::Store(StoreStep::WriteSync(sync)) if sync.standbys.is_empty()));
    assert_eq!(world().sync("pg1", &[]).step(), names("pg3"));
    let tags = Tags::from_json(&json!({"nofailover": true}));
    assert_eq!(
        world()
            .with(|w| w.cluster.members[2].data.tags = tags)
            .step(),
        Step::Wait
    );
}

#[test]
fn sync_strict_lets_no_neighbour_confirm_with_remote_only() {
    let world = streaming("aa", On, RemoteOnly, 1)
        .sync("pg1", &["pg2"])
        .names("pg2", &[("pg2", "sync")])
        .with(|w| w.global.synchronous_mode_strict = true);
    let Step::Local(LocalStep::SetSynchronousStandbyNames(Some(value))) =
        world.because(Rule::SyncStrict)
    else {
        panic!("the names stay");
    };
    assert_eq!(
        value.trim_matches('"'),
        primacy_config::parameters::STRICT_PLACEHOLDER
    );
}

#[test]
fn race_peer_site_decides_between_equal_positions_for_a_limited_time() {
    let race = |position| {
        World::unlocked("pg2")
            .peers(&[("pg3", Some(position))])
            .sites("aba")
    };
    let since = |seconds| {
        race(HERE).with(|w| w.memory.race.unlocked_since = Some(NOW - Duration::from_secs(seconds)))
    };
    since(4).because(Rule::RacePeerSite);
    assert!(!wins(&since(4)) && !wins(&race(HERE).tags(json!({"failover_priority": 9}))));
    assert!(wins(&since(5)) && wins(&race(HERE - 1)));
    assert!(wins(&World::unlocked("pg2").silence().sites("aba")));
}

#[test]
fn race_peer_priority_decides_only_within_a_site() {
    let race = |sites| {
        World::unlocked("pg2")
            .peers(&[("pg3", Some(HERE))])
            .sites(sites)
            .with(|w| {
                for report in w.peers.iter_mut().flatten().flat_map(|(_, it)| it) {
                    report.tags = Tags::from_json(&json!({"failover_priority": 9}));
                }
            })
    };
    assert!(wins(&race("aab")) && !wins(&race("aaa")) && !wins(&race("abc")));
}

/// Patroni in the other site would wait for this member for ever.
#[test]
fn race_peer_site_outranks_priority_after_the_timeout_too() {
    let race = |sites| {
        World::unlocked("pg2")
            .peers(&[("pg3", Some(HERE))])
            .sites(sites)
            .with(|w| {
                w.memory.race.unlocked_since = Some(NOW - Duration::from_secs(8));
                for report in w.peers.iter_mut().flatten().flat_map(|(_, it)| it) {
                    report.tags = Tags::from_json(&json!({"failover_priority": 9}));
                }
            })
    };
    assert!(wins(&race("aab")) && wins(&race("aa-")));
    for sites in ["aaa", "aba", "abc"] {
        assert!(!wins(&race(sites)), "{sites}");
    }
}

#[test]
fn race_peer_site_prefers_any_other_site_if_the_requested_one_has_no_candidate() {
    let race = |me, other, priority: u32| {
        World::unlocked(me)
            .peers(&[(other, Some(HERE))])
            .failover(Some("pg1"), None)
            .sites("aab")
            .tags(json!({"failover_priority": 2}))
            .with(|w| {
                w.cluster.failover.as_mut().unwrap().site = Some("c".into());
                for report in w.peers.iter_mut().flatten().flat_map(|(_, it)| it) {
                    report.tags = Tags::from_json(&json!({"failover_priority": priority}));
                }
            })
    };
    assert!(wins(&race("pg3", "pg2", 9)) && !wins(&race("pg2", "pg3", 1)));
}

#[test]
fn switchover_candidates_include_one_of_the_requested_site() {
    let to = |site: &str, world: World| {
        let mut world = world.failover(Some("pg1"), None).sites("aab");
        world.cluster.failover.as_mut().unwrap().site = Some(site.into());
        world
    };
    let leader = || World::of("pg1").peers(&[("pg2", Some(HERE)), ("pg3", Some(HERE))]);
    let is_refused = |step| matches!(step, Step::Store(StoreStep::ClearFailover(_)));
    assert!(!is_refused(to("b", leader()).step()));
    assert!(is_refused(
        to("c", leader()).because(Rule::SwitchoverCandidates)
    ));
    assert!(is_refused(
        to("b", World::of("pg1").peers(&[("pg2", Some(HERE))])).step()
    ));
    let race = |me, other| to("b", World::unlocked(me).peers(&[(other, Some(HERE))]));
    assert!(wins(&race("pg3", "pg2")) && !wins(&race("pg2", "pg3")));
}

#[test]
fn a_copy_comes_from_the_own_site() {
    for (sites, expected) in [
        ("abb", "replica 'pg3'"),
        ("aab", "leader 'pg1'"),
        ("aaa", "replica 'pg3'"),
        ("abc", "replica 'pg3'"),
        ("--b", "replica 'pg3'"),
    ] {
        let mut world = World::of("pg2").sites(sites);
        world.cluster.members[2].data.tags = Tags::from_json(&json!({"clonefrom": true}));
        let source = world.inspect(|s| crate::bootstrap::clone_source(s, &world.cluster));
        assert_eq!(source.unwrap().name, expected, "{sites}");
    }
}
