//! `primacy-sim`: runs many seeds, replays one, or minimizes a failing one.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use clap::builder::PossibleValuesParser;
use clap::{Parser, Subcommand};
use primacy_ha::Rule;
use primacy_sim::{Plan, QUIET_SEEDS, Report, Violation, lowest_seed, minimise, run, theme_names};

/// With the system's allocator, a third of the time is spent in malloc.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The hours of faults in a seed. The ceilings were measured with this length.
const LENGTH: f64 = 2.0;

/// Run the high-availability machine in a simulated world
#[derive(Debug, Parser)]
struct Options {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run one seed after the other until --hours have passed or --failures seeds have failed
    Run {
        /// The first seed; without it, one that was never used
        #[arg(long)]
        seed: Option<u64>,
        /// Cluster-hours in all
        #[arg(long, default_value_t = 1000.0)]
        hours: f64,
        /// Hours of faults per seed
        #[arg(long, default_value_t = LENGTH)]
        length: f64,
        /// Threads; all cores if absent
        #[arg(long)]
        jobs: Option<usize>,
        /// Stop after this many failed seeds
        #[arg(long, default_value_t = 1)]
        failures: usize,
        /// Run only the seeds with this theme (see themes.rs)
        #[arg(long, value_parser = PossibleValuesParser::new(theme_names()))]
        theme: Option<String>,
    },
    /// Run one seed, or one case from a file, and print what happens
    Replay {
        /// A seed or a file
        what: String,
        /// Hours of faults, for a seed
        #[arg(long, default_value_t = LENGTH)]
        length: f64,
        /// Print every event
        #[arg(long)]
        trace: bool,
    },
    /// Make a failing seed or case smaller, and print it as a case
    Minimise {
        /// A seed or a file
        what: String,
        /// Hours of faults, for a seed
        #[arg(long, default_value_t = LENGTH)]
        length: f64,
    },
}

fn main() -> Result<ExitCode> {
    match Options::parse().command {
        Command::Run {
            seed,
            hours: total,
            length,
            jobs,
            failures,
            theme,
        } => {
            let mut seed = seed.unwrap_or_else(|| QUIET_SEEDS + u64::from(rand::random::<u32>()));
            let lowest = theme.as_deref().map_or(0, lowest_seed);
            if seed < lowest {
                seed += lowest;
            }
            let draw = |seed| {
                Some(Plan::draw(seed, hours(length)))
                    .filter(|plan| theme.is_none() || plan.theme == theme)
            };
            println!("seeds from {seed} on, {length} hours of faults each");
            // Another length, or a theme alone, has other shares of excused cases.
            let has_ceilings = length == LENGTH && (theme.is_none() || lowest == QUIET_SEEDS);
            Ok(run_many(seed, total, draw, jobs, failures, has_ceilings))
        }
        Command::Replay {
            what,
            length,
            trace,
        } => {
            let outcome = run(plan(&what, length)?, trace);
            for line in &outcome.trace {
                println!("{line}");
            }
            print!("{}", outcome.report);
            println!("hash {:016x}", outcome.hash);
            Ok(verdict(outcome.violation.as_ref()))
        }
        Command::Minimise { what, length } => {
            let plan = plan(&what, length)?;
            let smaller = minimise(&plan, |plan| {
                eprintln!("{} faults, {:?}", plan.faults.len(), plan.length)
            });
            let (plan, outcome) = smaller.context("it does not fail")?;
            println!("{}", serde_json::to_string_pretty(&plan)?);
            Ok(verdict(outcome.violation.as_ref()))
        }
    }
}

fn verdict(violation: Option<&Violation>) -> ExitCode {
    match violation {
        None => ExitCode::SUCCESS,
        Some(violation) => {
            eprintln!(
                "VIOLATION of {} at {:?}: {}",
                violation.invariant, violation.at, violation.text
            );
            ExitCode::FAILURE
        }
    }
}

fn plan(what: &str, length: f64) -> Result<Plan> {
    match what.parse() {
        Ok(seed) => Ok(Plan::draw(seed, hours(length))),
        Err(_) => {
            let path = PathBuf::from(what);
            let text = std::fs::read_to_string(&path)
                .with_context(|| format!("cannot read {}", path.display()))?;
            serde_json::from_str(&text).with_context(|| format!("{} is no case", path.display()))
        }
    }
}

fn hours(hours: f64) -> Duration {
    Duration::from_secs_f64(hours * 3600.0)
}

/// Runs consecutive seeds in parallel, starting at `first`.
fn run_many(
    first: u64,
    total: f64,
    draw: impl Fn(u64) -> Option<Plan> + Sync,
    jobs: Option<usize>,
    failures: usize,
    has_ceilings: bool,
) -> ExitCode {
    let jobs = jobs
        .or_else(|| std::thread::available_parallelism().ok().map(usize::from))
        .unwrap_or(1);
    let begin = Instant::now();
    let next = AtomicU64::new(first);
    let sum = Mutex::new((Report::default(), Vec::new()));
    std::thread::scope(|scope| {
        for _ in 0..jobs {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    let Some(plan) = draw(seed) else { continue };
                    let outcome = run(plan, false);
                    let mut sum = sum.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
                    sum.0.add(&outcome.report);
                    if let Some(violation) = outcome.violation {
                        println!(
                            "seed {seed}: {} at {:?}: {}",
                            violation.invariant, violation.at, violation.text
                        );
                        sum.1.push(seed);
                    }
                    if sum.0.simulated >= hours(total) || sum.1.len() >= failures {
                        return;
                    }
                }
            });
        }
    });
    let (report, failed) = sum
        .into_inner()
        .unwrap_or_else(|poisoned| poisoned.into_inner());
    print!("{report}");
    let applied: BTreeSet<Rule> = report.rules.keys().map(|(rule, _)| *rule).collect();
    let unused = Rule::ALL.iter().filter(|rule| !applied.contains(rule));
    let unused: Vec<&str> = unused.map(|rule| rule.id()).collect();
    println!("rules that were never applied: {}", unused.join(", "));
    let elapsed = begin.elapsed();
    let mut exceeded = report.shares.exceeded();
    exceeded.retain(|_| has_ceilings);
    // The release gate repeats only the failed seeds if they end the line, which would not show a ceiling again.
    let ceilings = match exceeded.is_empty() {
        true => String::new(),
        false => format!(
            "; FAILED with too many excused cases: {}",
            exceeded.join("; ")
        ),
    };
    println!(
        "{:.0} cluster-hours per second, {elapsed:.0?} in all; {} seeds failed: {failed:?}{ceilings}",
        report.simulated.as_secs_f64() / 3600.0 / elapsed.as_secs_f64(),
        failed.len()
    );
    if failed.is_empty() && exceeded.is_empty() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}
