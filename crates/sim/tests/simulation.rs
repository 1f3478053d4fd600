//! The simulations of every test run: fixed seeds, and every case that failed once.

use std::path::Path;
use std::time::Duration;

use primacy_sim::{Invariant, Plan, Report, UPGRADE_SEEDS, UPGRADE_THEME, run, theme_names};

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

/// The first hundred seeds, three with major upgrades, and the first seed of each theme that they lack.
#[test]
fn seeds_that_are_always_run() {
    let mut missing: Vec<&str> = theme_names().filter(|it| *it != UPGRADE_THEME).collect();
    let mut sum = Report::default();
    for seed in UPGRADE_SEEDS + 1..=UPGRADE_SEEDS + 3 {
        sum.add(&holds(&format!("seed {seed}"), Plan::draw(seed, HOURS)));
    }
    for phase in ["finished", "aborted", "reverted"] {
        assert!(sum.upgrades.contains_key(phase), "no upgrade was {phase}");
    }
    for seed in 1.. {
        let plan = Plan::draw(seed, HOURS);
        let found = missing.extract_if(.., |name| plan.theme.as_deref() == Some(*name));
        if found.count() > 0 || seed <= 100 {
            sum.add(&holds(&format!("seed {seed}"), plan));
        } else if missing.is_empty() {
            break;
        }
    }
    println!("{sum}");
    for invariant in Invariant::ALL {
        assert!(
            sum.judged.contains_key(invariant),
            "no seed has judged {invariant}"
        );
    }
}

/// Each failed once, and was made smaller.
#[test]
fn cases_that_failed_once() {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("cases");
    let mut cases = 0;
    for entry in std::fs::read_dir(&directory).expect("the cases") {
        let path = entry.expect("a case").path();
        let text = std::fs::read_to_string(&path).expect("a case");
        let plan = serde_json::from_str(&text).expect("a case is a plan");
        holds(&path.display().to_string(), plan);
        cases += 1;
    }
    assert!(cases > 0);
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
