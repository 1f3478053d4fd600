//! The repeatable simulations: fixed seeds, and every case that failed once.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Mutex;
use std::thread;
use std::time::Duration;

use primacy_sim::{
    Invariant, Plan, QUIET_SEEDS, Report, UPGRADE_SEEDS, lowest_seed, run, site_plans, theme_names,
};

const HOURS: Duration = Duration::from_secs(2 * 3600);

fn holds(name: &str, plan: Plan) -> Report {
    let text = serde_json::to_string(&plan).unwrap_or_default();
    let outcome = run(plan, false);
    if let Some(violation) = outcome.violation {
        panic!(
            "{name}: {} at {:?}: {}\nreplay with `primacy-sim replay`; the plan: {text}",
            violation.invariant, violation.at, violation.text
        );
    }
    outcome.report
}

/// Everything that is found depends on it.
#[test]
fn a_seed_is_one_run_to_the_letter() {
    for seed in [7, 400, 990_007, 65_537_000] {
        let twice = [(); 2].map(|()| run(Plan::draw(seed, HOURS / 4), true));
        assert_eq!(twice[0].hash, twice[1].hash, "seed {seed}");
        assert_eq!(twice[0].trace, twice[1].trace, "seed {seed}");
        let text = serde_json::to_string(&Plan::draw(seed, HOURS / 4)).expect("a plan is JSON");
        let read = serde_json::from_str(&text).expect("and is read again");
        assert_eq!(run(read, false).hash, twice[0].hash, "seed {seed}");
    }
}

/// Runs the plans on all cores, and returns the sum of their reports.
fn all_hold(plans: impl Iterator<Item = (String, Plan)> + Send) -> Report {
    let (plans, sum) = (Mutex::new(plans), Mutex::new(Report::default()));
    let next = || plans.lock().unwrap().next();
    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().unwrap().get() {
            scope.spawn(|| {
                while let Some((name, plan)) = next() {
                    let report = holds(&name, plan);
                    sum.lock().unwrap().add(&report);
                }
            });
        }
    });
    sum.into_inner().unwrap()
}

fn seeds_hold(seeds: BTreeSet<u64>, duration: Duration) -> Report {
    let plan = |seed| (format!("seed {seed}"), Plan::draw(seed, duration));
    all_hold(seeds.into_iter().map(plan))
}

fn first_seed_of_each_theme(duration: Duration) -> BTreeSet<u64> {
    let first = |theme| {
        (lowest_seed(theme) + 1..)
            .find(|seed| Plan::draw(*seed, duration).theme.as_deref() == Some(theme))
    };
    theme_names().filter_map(first).collect()
}

#[test]
fn a_seed_of_each_theme() {
    seeds_hold(first_seed_of_each_theme(HOURS / 4), HOURS / 4);
}

/// The first hundred seeds, three with major upgrades, three of each quiet theme, and the first seed of each theme.
#[test]
#[ignore = "make sim-seeds"]
fn fixed_seeds() {
    let mut seeds = first_seed_of_each_theme(HOURS);
    seeds.extend((1..=100).chain(UPGRADE_SEEDS + 1..=UPGRADE_SEEDS + 3));
    let is_quiet = |seed: &u64| {
        let theme = Plan::draw(*seed, HOURS).theme;
        theme.is_some_and(|it| lowest_seed(&it) == QUIET_SEEDS)
    };
    seeds.extend((QUIET_SEEDS + 1..).filter(is_quiet).take(12));
    let sum = seeds_hold(seeds, HOURS);
    for phase in ["finished", "aborted", "reverted"] {
        assert!(sum.upgrades.contains_key(phase), "no upgrade was {phase}");
    }
    println!("{sum}");
    assert_eq!(sum.shares.exceeded(), [""; 0], "too many excused cases");
    for invariant in Invariant::ALL {
        assert!(
            sum.judged.contains_key(invariant),
            "no seed has judged {invariant}"
        );
    }
}

fn sites_are_lost_as_predicted(step: usize) {
    let plans = site_plans().step_by(step);
    let sum = all_hold(plans.map(|plan| (format!("sites {}", plan.sites), plan)));
    println!("{sum}");
    assert!(sum.judged[&Invariant::SiteForecast] > 500 / step as u64);
}

#[test]
fn the_loss_of_a_site_in_some_layouts() {
    sites_are_lost_as_predicted(20);
}

#[test]
#[ignore = "make sim-seeds"]
fn the_loss_of_a_site_in_all_layouts() {
    sites_are_lost_as_predicted(1);
}

/// Each failed once, and was made smaller.
#[test]
fn cases_that_failed_once() {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("cases");
    let sum = all_hold(
        std::fs::read_dir(&directory)
            .expect("the cases")
            .map(|entry| {
                let path = entry.expect("a case").path();
                let text = std::fs::read_to_string(&path).expect("a case");
                let plan = serde_json::from_str(&text).expect("a case is a plan");
                (path.display().to_string(), plan)
            }),
    );
    assert!(!sum.judged.is_empty());
}

#[test]
fn mutants_name_invariants_and_themes_that_exist() {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("mutants");
    for entry in std::fs::read_dir(&directory).expect("the mutants") {
        let text = std::fs::read_to_string(entry.expect("a mutant").path()).expect("a mutant");
        let (head, _) = text[2..].split_once(':').expect("a first line");
        let (invariants, theme) = head.split_once(" with ").unwrap_or((head, ""));
        assert!(
            theme.is_empty() || theme_names().any(|name| name == theme),
            "{head}"
        );
        for name in invariants.split(", ") {
            let mut known = Invariant::ALL.iter();
            assert!(known.any(|known| known.to_string() == name), "{head}");
        }
    }
}
