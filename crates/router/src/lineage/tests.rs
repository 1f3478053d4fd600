use super::Durability::*;
use super::*;

/// A cluster in which `a` is the primary on timeline 2, and `b` and `c` have its WAL up to 1000.
struct World {
    lineage: Lineage,
    now: Instant,
    names: &'static str,
}

impl World {
    fn new(names: &'static str) -> Self {
        let mut world = World {
            lineage: Lineage::default(),
            now: Instant::now(),
            names,
        };
        world.writes(1000);
        world.receives("b", 1000);
        world.receives("c", 1000);
        world
    }

    fn reading(&mut self, timeline: Option<u32>, position: u64) -> Reading {
        self.now += Duration::from_millis(1);
        Reading {
            observation: Observation {
                at: self.now,
                timeline,
                position,
            },
            system_identifier: 1,
            major_version: 15,
            end: position,
            recovered: None,
            received_timeline: timeline.is_none().then_some(2),
            standby_names: self.names.to_owned(),
            durability: Replicated,
        }
    }

    fn leads(&mut self, name: &str, reading: Reading) {
        self.lineage.observe(name, reading);
        self.lineage.follow(name);
    }

    fn writes(&mut self, position: u64) {
        let reading = self.reading(Some(2), position);
        self.leads("a", reading);
    }

    fn receives(&mut self, name: &str, position: u64) {
        let reading = self.reading(None, position);
        self.lineage.observe(name, reading);
    }

    fn recovers(&mut self, name: &str, timeline: u32, end: u64) {
        let mut reading = self.reading(Some(timeline), end + 50);
        reading.recovered = Some(end);
        self.leads(name, reading);
    }

    fn commit(&mut self) -> Mark {
        self.now += Duration::from_millis(1);
        Mark {
            generation: self.lineage.generation(),
            at: self.now,
            durability: Replicated,
        }
    }

    /// Returns the durabilities with which the commit has survived.
    fn kept(&self, mark: Mark) -> Vec<Durability> {
        let is_kept = |durability: &Durability| {
            let durability = *durability;
            (self.lineage.passage(Mark { durability, ..mark })).keeps_commits
        };
        Durability::ALL.into_iter().filter(is_kept).collect()
    }
}

#[test]
fn an_asynchronous_failover_keeps_the_commits_before_a_position_that_it_has() {
    let mut world = World::new("");
    let early = world.commit();
    world.writes(2000);
    let lost = world.commit();
    world.writes(3000);
    let last = world.commit();
    world.recovers("b", 3, 2000);
    assert_eq!(world.kept(early), Durability::ALL);
    assert_eq!((world.kept(lost), world.kept(last)), (vec![], vec![]));

    // A second failover can lose what the first one has kept.
    let later = world.commit();
    world.recovers("c", 4, 1000);
    assert_eq!((world.kept(early), world.kept(later)), (vec![], vec![]));
}

#[test]
fn the_last_commits_count_if_the_successor_had_to_confirm_them() {
    // The standby `b` is promoted with WAL up to 2000. `c` is down, or has the given position.
    for (names, other, expected) in [
        ("b", None, true),
        ("\"B\"", Some(3000), true),
        ("2 (b,c)", None, true),
        ("c", None, false),
        ("c", Some(3000), false),
        ("c", Some(2000), true),
        ("ANY 1 (b,c)", Some(1500), true),
        ("ANY 1 (b,c)", Some(3000), false),
        ("ANY 1 (b,c)", None, false),
        ("*", Some(1500), false),
        ("", Some(1500), false),
    ] {
        let mut world = World::new(names);
        let last = world.commit();
        world.now += 2 * READING_MAX_AGE;
        if let Some(position) = other {
            world.receives("c", position);
        }
        world.receives("b", 2000);
        world.recovers("b", 3, 2000);
        let kept = Vec::from_iter(expected.then_some(Replicated));
        assert_eq!(world.kept(last), kept, "{names}, {other:?}");
    }
}

#[test]
fn a_standby_that_was_named_too_late_proves_nothing() {
    let mut world = World::new("");
    let unconfirmed = world.commit();
    world.names = "b";
    world.writes(2000);
    world.recovers("b", 3, 1000);
    assert_eq!(world.kept(unconfirmed), []);
}

#[test]
fn a_server_keeps_what_it_has_flushed() {
    for (timeline, end, expected) in [
        (2, 2000, vec![Replicated, Local]),
        (3, 2000, vec![Replicated, Local]),
        (2, 1000, vec![]),
    ] {
        let mut world = World::new("");
        world.writes(2000);
        let last = world.commit();
        world.recovers("a", timeline, end);
        assert_eq!(world.kept(last), expected, "{timeline}, {end}");
        assert_eq!(world.lineage.passage(last).emptied_in, Some(1));
    }
}

#[test]
fn an_unflushed_commit_needs_the_insert_position() {
    let mut world = World::new("");
    let commit = world.commit();
    let mut reading = world.reading(Some(2), 2000);
    reading.end = 2100;
    world.leads("a", reading);
    world.recovers("b", 3, 2000);
    assert_eq!(world.kept(commit), [Replicated, Local]);
}

#[test]
fn a_normal_start_and_an_upgrade_keep_everything() {
    for (system_identifier, major_version, position, is_kept) in [
        (1, 15, 2000, true),
        (1, 15, 500, false),
        (2, 17, 500, true),
        (2, 15, 2000, false),
    ] {
        let mut world = World::new("");
        world.recovers("a", 2, 1000);
        let last = world.commit();
        let reading = Reading {
            system_identifier,
            major_version,
            ..world.reading(Some(2), position)
        };
        world.leads("a", reading);
        assert_eq!(world.kept(last).len(), if is_kept { 3 } else { 0 });
        assert_eq!(world.lineage.passage(last).emptied_in, None);
    }
}

#[test]
fn a_skipped_timeline_counts_only_if_the_router_has_missed_nothing() {
    for (timeline, silence, is_kept) in [(4, 0, true), (4, 60, false), (3, 60, true), (2, 0, false)]
    {
        let mut world = World::new("b");
        let commit = world.commit();
        world.writes(2000);
        world.now += Duration::from_secs(silence);
        world.recovers("b", timeline, 9000);
        let kept = !world.kept(commit).is_empty();
        assert_eq!(kept, is_kept, "{timeline}, {silence}");
    }
}

#[test]
fn old_commits_keep_a_bound_on_a_busy_primary() {
    let mut world = World::new("");
    let old = world.commit();
    (1..50_000).for_each(|step| world.writes(1000 + 8 * step));
    assert!(world.lineage.samples.len() <= MAX_SAMPLES);
    world.recovers("b", 3, 200_000);
    assert_eq!(world.kept(old), Durability::ALL);
}

#[test]
fn the_forecast_ignores_a_short_lag() {
    let mut world = World::new("");
    let commit = world.commit();
    world.writes(2000);
    assert!(world.lineage.forecast().covers(commit));
    world.now += 2 * FORECAST_DELAY;
    world.receives("b", 1000);
    world.writes(2000);
    assert!(!world.lineage.forecast().covers(commit));
    world.receives("c", 2000);
    assert!(world.lineage.forecast().covers(commit));
}

#[test]
fn startup_parameters_can_set_the_durability() {
    for (parameters, expected) in [
        ("application_name\0app\0", None),
        ("synchronous_commit\0local\0", Some(Local)),
        ("options\0-c synchronous_commit=off\0", Some(Unflushed)),
        ("options\0-csynchronous_commit=on\0", Some(Replicated)),
        ("options\0--synchronous-commit=local -c a=b\0", Some(Local)),
    ] {
        assert_eq!(Durability::in_parameters(parameters.as_bytes()), expected);
    }
}
