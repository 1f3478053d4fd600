//! A seeded schedule of backups, faults, and restores. After each step, the periods of `backup list` are compared with a ledger of the
//! acknowledged commits.

mod checks;
mod hosts;
mod ledger;
mod periods;
mod repositories;
mod schedule;
mod steps;
mod writer;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use anyhow::{Context, Result};
use jiff::Timestamp;
use primacy_testkit::programs::{self, upgrade_target};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use self::checks::Tally;
use self::hosts::{Hosts, Layout};
use self::ledger::Ledger;
use self::schedule::Step;
use self::steps::Due;
use self::writer::Writer;

/// Environment variable with the random seed. Timing still differs between runs.
const SEED: &str = "PRIMACY_TEST_SEED";
/// Environment variable with the minimum number of steps, or with their names.
const STEPS: &str = "PRIMACY_TEST_STEPS";
/// Environment variable with the path of Debian's newest pgBackRest. `scripts/test.py` sets it.
const NEWEST_PGBACKREST: &str = "PRIMACY_TEST_NEWEST_PGBACKREST";

const SHORT: &str = "CutLeader Flood LoseLeader Repair ReturnEmpty Backup Replace Timer ReplaceEarlier Timer Vanish Timer";
const DAMAGE: &str = "Verify DamageWal Timer DamageBackup Timer Verify";
const STRAY: &str = "CutSecond Write Switchover Repair RestoreSecond Stray Verify LoseAll Return";
/// A number of steps that includes almost every kind of incident.
const LONG: &str = "60";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn short_with_pgbackrest() -> Result<()> {
    run(&programs::pgbackrest()?, SHORT, None).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damaged_files_with_pgbackrest() -> Result<()> {
    run(&programs::pgbackrest()?, DAMAGE, None).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn known_damage_without_the_store_with_pgbackrest() -> Result<()> {
    run(
        &programs::pgbackrest()?,
        "DamageBackup Timer LoseAll Return",
        None,
    )
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn second_repository_and_stray_timeline_with_pgbackrest() -> Result<()> {
    run(&programs::pgbackrest()?, STRAY, None).await
}

/// Without a restartpoint since the fork, the standby could follow the copy's timeline.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn blackout_after_a_stray_timeline_with_pgbackrest() -> Result<()> {
    run(&programs::pgbackrest()?, "Flood Stray LoseAll Return", None).await
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn installed_pgbackrest() -> Result<()> {
        run(&programs::pgbackrest()?, LONG, None).await
    }

    /// The pgBackRest of Debian 12 knows no version after 15, and the one that comes with 13 none after that.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn installed_pgbackrest_and_upgrade_from_13() -> Result<()> {
        run(
            "/usr/bin/pgbackrest".as_ref(),
            LONG,
            Some(upgrade_target()?),
        )
        .await
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn newest_pgbackrest_and_upgrade() -> Result<()> {
        let program = std::env::var_os(NEWEST_PGBACKREST)
            .with_context(|| format!("run this test with make, or set {NEWEST_PGBACKREST}"))?;
        run(program.as_ref(), LONG, Some(upgrade_target()?)).await
    }
}

/// A schedule in progress.
struct Run {
    hosts: Hosts,
    ledger: Rc<RefCell<Ledger>>,
    writer: Writer,
    dice: StdRng,
    due: Due,
    /// The last target of `restore --replace`.
    replaced_to: Option<Timestamp>,
    /// The command that it has printed to undo it.
    way_back: Option<String>,
    /// Times of commits whose WAL has vanished.
    holes: Vec<Timestamp>,
    /// A restore tries a damaged WAL file, which might have been repaired.
    has_damaged_wal: bool,
    /// The timelines that test copies have archived, and when.
    strays: Vec<(u32, Timestamp)>,
    /// The end of the last backup in the second repository.
    second_backup: Option<Timestamp>,
    /// The ends of periods that were restored, with their timelines.
    tried_ends: BTreeSet<(Timestamp, u32)>,
    tally: Tally,
}

async fn run(pgbackrest: &Path, steps: &str, upgrade: Option<(u32, PathBuf)>) -> Result<()> {
    let seed = std::env::var(SEED).ok().and_then(|seed| seed.parse().ok());
    let seed = seed.unwrap_or_else(rand::random);
    let mut dice = StdRng::seed_from_u64(seed);
    // These choices come before the schedule, so that the seed also repeats them for a list of steps.
    let (layout, later_dice) = (Layout::random(&mut dice), StdRng::from_rng(&mut dice));
    let steps = std::env::var(STEPS).unwrap_or(steps.into());
    let steps = match steps.parse() {
        Ok(length) => schedule::random(length, upgrade.is_some(), &mut dice),
        Err(_) => schedule::parse(&steps)?,
    };
    let repetition = format!("{SEED}={seed} {STEPS}='{}'", schedule::names(&steps));
    println!("{repetition}\n{layout:?}");

    let hosts = Hosts::start(
        &layout,
        steps.contains(&Step::CutSecond),
        pgbackrest,
        upgrade,
    )
    .await?;
    let ledger = Rc::new(RefCell::new(Ledger::new()));
    let mut run = Run {
        writer: Writer::start(&hosts.cluster, &ledger).await?,
        hosts,
        ledger,
        dice: later_dice,
        due: Due::No,
        replaced_to: None,
        way_back: None,
        holes: Vec::new(),
        has_damaged_wal: false,
        strays: Vec::new(),
        second_backup: None,
        tried_ends: BTreeSet::new(),
        tally: Tally::default(),
    };
    run.enable().await?;
    run.check().await?;
    for (number, step) in (1..).zip(&steps) {
        let result = run.step(*step).await;
        result.with_context(|| format!("step {number}, {step:?}, of {repetition}"))?;
    }
    run.check_members().await?;
    println!(
        "{} steps with {}: {}",
        steps.len(),
        run.hosts.pgbackrest(0, &["version"]).await?.trim(),
        run.tally
    );
    run.hosts.cluster.pass();
    Ok(())
}

impl Run {
    async fn step(&mut self, step: Step) -> Result<()> {
        let is_busy = self.dice.random_bool(0.7) && step.allows_writes();
        let (time, load) = (ledger::now(), if is_busy { "busy" } else { "idle" });
        println!("{} {step:?}, {load}", periods::format(time));
        let writer = self.writer.clone();
        tokio::select! {
            result = self.perform(step) => result?,
            never = writer.keep_writing(), if is_busy => match never {},
        }
        self.check().await
    }
}
