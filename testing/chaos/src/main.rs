//! Injects seeded, overlapping faults into real clusters, and checks that they keep their promises on commits and heal by themselves.

mod address;
mod check;
mod contents;
mod data_loss;
mod explanations;
mod inject;
mod life;
mod losses;
mod new_timeline;
mod own_commits;
mod readers;
mod schedule;
mod sites;
mod tampering;
mod twins;
mod verdicts;
mod zones;

use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use clap::{Parser, Subcommand, ValueEnum};
use primacy_testkit::pool::{Habit, Pool};
use primacy_testkit::router::NETWORK_RULES;
use primacy_testkit::transactions::Transactions;
use primacy_testkit::{
    Agent, ClusterBuilder, Router, StoreKind, Target, TestCluster, Writer, account, sql,
};
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde_json::{Value, json};

use address::Address;
use check::{Outcome, Summary};
use inject::Record;
use own_commits::OwnCommits;
use readers::Readers;
use schedule::{Fault, Scenario, burst, data_loss, loss, pick, switchover, tampering};
use verdicts::Observer;

/// The number of bursts of faults in a round, which then takes seven to twelve minutes. Tamperings and two switchovers precede each burst,
/// and a scenario follows it. The leader loses its data before one of the bursts, and its host after the last one.
const BURSTS: usize = 4;
/// The size of each member's disk: enough for the WAL that a primary keeps, and for a second copy of the data.
const DISK_MEGABYTES: u32 = 1000;
/// Time between commits. About 20 per second leave the machine free for other work.
const WRITE_INTERVAL: Duration = Duration::from_millis(45);
/// Time before a writer tries a standby again. It limits the precision of the longest outage.
const STANDBY_RETRY_DELAY: Duration = Duration::from_millis(200);
/// The clients of the router, and the time that each spends in a transaction.
const ROUTED_CLIENTS: usize = 4;
const TRANSACTION_DELAY: Duration = Duration::from_millis(100);

/// Inject overlapping faults into real clusters. The seed chooses each setting that is not given. Needs root
#[derive(Debug, Parser)]
#[command(args_conflicts_with_subcommands = true)]
struct Options {
    #[command(subcommand)]
    schedule: Option<Schedule>,
    /// The executable of the agents, the router, and the commands [default: the one of this build]
    #[arg(long)]
    executable: Option<PathBuf>,
    /// The seed of the first round; each later round adds 1 [default: random]
    #[arg(long)]
    seed: Option<u64>,
    /// No round starts after this time; 0 runs one round
    #[arg(long, default_value_t = 10)]
    minutes: u64,
    /// End each round after this burst, to repeat an early failure quickly
    #[arg(long)]
    last_burst: Option<usize>,
    /// Inject only these scenarios, in this order
    #[arg(long, value_delimiter = ',')]
    only: Vec<Scenario>,
    /// Whether archive_mode is on, so that each clean stop of a primary begins a new WAL file
    #[arg(long)]
    archive: Option<bool>,
    /// The value of synchronous_mode
    #[arg(long)]
    mode: Option<Mode>,
    /// The value of synchronous_mode_strict
    #[arg(long)]
    strict: Option<bool>,
    /// Whether one member runs Patroni. It cannot use the store raft
    #[arg(long)]
    patroni: Option<bool>,
    /// Give each member a site and a failover_priority, which the seed chooses
    #[arg(long)]
    zones: bool,
    /// The number of members
    #[arg(long, value_parser = clap::value_parser!(u8).range(2..=7))]
    members: Option<u8>,
    /// raft or etcd3; with three members also etcd, consul, zookeeper, or kubernetes
    #[arg(long, value_parser = |name: &str| StoreKind::of_section(name).ok_or("unknown store"))]
    store: Option<StoreKind>,
    /// The number of further sessions behind the router. Each sends a query about every ten seconds
    #[arg(long, default_value_t = 0)]
    sessions: usize,
    /// The number of changes to files and settings before each burst; 8 if the option has no value
    #[arg(long, default_value_t = 1, default_missing_value = "8", num_args = 0..=1)]
    tampering: usize,
}

#[derive(Debug, Subcommand)]
enum Schedule {
    Life(life::Options),
    Sites(sites::Options),
}

#[derive(Debug, Clone, Copy, PartialEq, ValueEnum)]
enum Mode {
    On,
    Quorum,
    Off,
}

#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn main() -> Result<()> {
    let options = Options::parse();
    ensure!(account::is_root(), "network namespaces need root");
    match &options.schedule {
        Some(Schedule::Life(options)) => return life::run(options).await,
        Some(Schedule::Sites(options)) => return sites::run(options).await,
        None => {}
    }
    let first = options.seed.unwrap_or_else(|| rand::random::<u32>().into());
    let (start, mut total, mut rounds) = (Instant::now(), Summary::default(), 0);
    loop {
        let seed = first.wrapping_add(rounds);
        let summary = round(&options, seed).await.with_context(|| {
            format!(
                "the round failed; repeat it with the same options and --seed {seed} --minutes 0"
            )
        })?;
        log(&format!("seed {seed} passed: {summary}"));
        total.add(&summary);
        rounds += 1;
        if start.elapsed().as_secs() / 60 >= options.minutes {
            total.explanations.verify_shares()?;
            log(&format!(
                "{rounds} rounds from seed {first} passed: {total}"
            ));
            return Ok(());
        }
    }
}

/// Runs one schedule on a new cluster.
async fn round(options: &Options, seed: u64) -> Result<Summary> {
    let mut dice = ChaCha8Rng::seed_from_u64(seed);
    let mut scenario_dice = dice.clone();
    scenario_dice.set_stream(2);
    let has_archive = options.archive.unwrap_or(scenario_dice.random());
    let (builder, settings, patroni) = configure(options, has_archive, &mut dice)?;
    log(&format!("seed {seed}: {settings}"));
    let mut cluster = match options.zones {
        true => zones::prepare(builder, seed).await?,
        false => builder.prepare().await?,
    };
    let ttl = cluster.timing.ttl;
    // With dice of its own, the number of tamperings does not shift the other faults.
    let mut own_dice = dice.clone();
    own_dice.set_stream(1);
    let (data_loss_at, data_loss) = (own_dice.random_range(0..BURSTS), data_loss(&mut own_dice));
    let mut scenarios = Scenario::value_variants().to_vec();
    scenarios.shuffle(&mut scenario_dice);
    // Patroni's standby crashes at each start with a half-received file of the new timeline.
    scenarios.retain(|it| patroni.is_none() || !matches!(it, Scenario::SecondFault));
    let mut scenario = |it: &Scenario| it.faults(&mut scenario_dice, ttl, has_archive);
    let only = Vec::from_iter(options.only.iter().map(&mut scenario));
    let mut schedule = Vec::new();
    for number in 0..BURSTS {
        schedule.extend((0..options.tampering).map(|_| tampering(&mut own_dice)));
        schedule.extend((number == data_loss_at).then(|| data_loss.clone()));
        schedule.extend([
            switchover(&mut dice, ttl),
            switchover(&mut dice, ttl),
            burst(&mut dice, ttl),
        ]);
        schedule.extend(scenarios.get(number).map(&mut scenario));
    }
    schedule.push(loss(&mut dice, ttl));
    if !only.is_empty() {
        schedule = only;
    }
    schedule.truncate(options.last_burst.unwrap_or(usize::MAX));
    // The logs and the configuration must survive the faults of the disks.
    for agent in &cluster.agents {
        std::fs::File::open(&agent.config)?.sync_all()?;
        std::os::unix::fs::symlink(outside_log(agent), agent.log_file())?;
    }
    let writers = (1..).zip(&cluster.agents).map(|(number, agent)| {
        let target = Target::Server(agent.postgres_port);
        Writer::paced(number, target, WRITE_INTERVAL, STANDBY_RETRY_DELAY)
    });
    let writers: Vec<Writer> = writers.collect();
    let mut record = Record {
        patroni,
        ..Record::default()
    };
    let outcome = disturb(
        &mut cluster,
        &writers,
        &schedule,
        options.sessions,
        &mut record,
    )
    .await;
    let result = check::commits(&cluster, writers, &record, outcome).await;
    if result.is_err() {
        log(&format!("seed {seed} FAILED: {settings}"));
        keep_evidence(&cluster, seed, &schedule).await;
    }
    // The ends of the logs, which a failed test prints, rarely show a cause that is minutes old.
    cluster.pass();
    result
}

fn outside_log(agent: &Agent) -> PathBuf {
    agent.dir.with_extension("log")
}

/// Starts the cluster, and injects each burst.
async fn disturb(
    cluster: &mut TestCluster,
    writers: &[Writer],
    schedule: &[Vec<Fault>],
    sessions: usize,
    record: &mut Record,
) -> Result<Outcome> {
    let address = Address::watch(cluster, record.patroni)?;
    cluster.start_all()?;
    check::healed(cluster, writers)
        .await
        .context("the new cluster does not start")?;
    let router = Router::start_with(cluster, json!({"commit_outcome": true})).await?;
    let pool = Pool::start(&[router.port], sessions, Habit::IDLE).await?;
    let mut clients = Transactions::start(router.port, ROUTED_CLIENTS, TRANSACTION_DELAY).await?;
    clients.allows_losses = !cluster.synchronous;
    let mut readers = Readers::start(router.read_port).await?;
    let own_commits = OwnCommits::start(router.port).await?;
    sql::execute(router.port, twins::CREATE_TABLE).await?;
    contents::verify(cluster).await?;
    let observer = Observer::start(cluster, router.port).await?;
    let mut longest_healing = Duration::ZERO;
    for (number, burst) in (1..).zip(schedule) {
        inject::run(cluster, writers, burst, &address, record).await?;
        let (leader, healing) = check::healed(cluster, writers).await?;
        log(&format!(
            "healed {:.1} s after burst {number}",
            healing.as_secs_f64()
        ));
        let rows = contents::verify(cluster).await?;
        log(&format!("all members have the same {rows} rows"));
        if let Some(served) = &record.served_twin {
            bail!("{served} with a row that the leader never had");
        }
        address.verify(cluster, leader).await?;
        if sessions > 0 {
            let (failed, slowest) = pool.take();
            log(&format!(
                "{failed} queries of the pool failed, and the slowest took {:.1} s",
                slowest.as_secs_f64()
            ));
        }
        longest_healing = longest_healing.max(healing);
        clients.wait_progress(2).await?;
        own_commits.verify().await?;
        readers.verify(&record.faults).await?;
    }
    let observations = observer.stop(record.faults.clone()).await?;
    let routed_commits = [clients.commit_times(), own_commits.commit_times()].concat();
    drop(own_commits);
    let routed = clients.audit().await?;
    router.pass()?;
    Ok(Outcome {
        longest_healing,
        longest_overlap: address.longest_overlap(),
        routed,
        routed_commits,
        observations,
    })
}

/// Returns the cluster's builder, a description, and the member that runs Patroni. Draws the same numbers whatever the options are,
/// so they do not shift the schedule.
fn configure(
    options: &Options,
    has_archive: bool,
    dice: &mut impl RngExt,
) -> Result<(ClusterBuilder, String, Option<usize>)> {
    use StoreKind::{Embedded, Etcd3};
    let is_flexible = options
        .store
        .is_none_or(|it| [Embedded, Etcd3].contains(&it));
    let members = pick(dice, &[2, 3, 3, 3, 3, 4, 5]);
    let members = options
        .members
        .unwrap_or(if is_flexible { members } else { 3 });
    ensure!(is_flexible || members == 3, "this store needs --members 3");
    let mode = options
        .mode
        .unwrap_or(pick(dice, &[Mode::On, Mode::Quorum, Mode::Off, Mode::Off]));
    // Most users of Patroni have asynchronous clusters on etcd.
    let is_usual = mode == Mode::Off;
    let has_patroni = options
        .patroni
        .unwrap_or(dice.random_ratio(1, 3) && is_usual && options.store.is_none());
    let store = pick(
        dice,
        &[Embedded, if is_usual { Etcd3 } else { Embedded }, Etcd3],
    );
    // An embedded store of two members would stop with each of them.
    let store = options.store.unwrap_or(if members == 2 || has_patroni {
        Etcd3
    } else {
        store
    });
    ensure!(
        !has_patroni || store != Embedded,
        "Patroni needs another --store"
    );
    let patroni = has_patroni.then_some(1);
    let mode = match mode {
        Mode::On => json!(true),
        Mode::Quorum => json!("quorum"),
        Mode::Off => json!(false),
    };
    let dynamic = [
        ("synchronous_mode", mode),
        (
            "synchronous_mode_strict",
            json!(options.strict.unwrap_or(dice.random())),
        ),
        (
            "synchronous_node_count",
            json!(pick(dice, &[1, 1, 2]).min(members - 1)),
        ),
        (
            "failsafe_mode",
            json!(pick(dice, &[None, None, Some(true), Some(false)])),
        ),
    ];

    // Each commit that waits beyond its writer's timeout keeps a connection.
    let parameters = json!({"parameters": {"max_connections": 100 + options.sessions}});
    let own = std::env::current_exe()?.with_file_name("primacy");
    let mut builder = TestCluster::builder(store, options.executable.as_ref().unwrap_or(&own))
        .on_network()
        .ext4_disks(DISK_MEGABYTES)
        .postgresql("pg_hba", json!(NETWORK_RULES))
        .postgresql("pg_ident", json!(["operators root postgres"]))
        .postgresql("callbacks", address::callbacks())
        .members(members.into())
        .patroni(patroni.as_slice())
        .merge_dynamic("postgresql", &parameters)
        // Without this setting, an interrupted pg_rewind needs an operator.
        .postgresql("remove_data_directory_on_rewind_failure", Value::Bool(true));
    if members == 2 && store == Etcd3 {
        builder = builder.store_apart();
    }
    let mut description = format!("{members} members, store {}", store.section_name());
    if has_archive {
        // The WAL files of the many clean stops must fit on the disks.
        let archive =
            json!({"archive_mode": "on", "archive_command": "/bin/true", "max_wal_size": "128MB"});
        builder = builder.merge_dynamic("postgresql", &json!({"parameters": archive}));
        description += ", archive_mode on";
    }
    for (key, value) in dynamic.into_iter().filter(|(_, value)| !value.is_null()) {
        description += &format!(", {key} {value}");
        builder = builder.dynamic(key, value);
    }
    if let Some(member) = patroni {
        description += &format!(", Patroni on pg{}", member + 1);
    }
    Ok((builder, description, patroni))
}

/// Prints the schedule and the members' states, and copies their directories with logs, journals, and data.
async fn keep_evidence(cluster: &TestCluster, seed: u64, schedule: &[Vec<Fault>]) {
    for (number, burst) in (1..).zip(schedule) {
        for fault in burst {
            println!("burst {number}: {fault}");
        }
    }
    for agent in &cluster.agents {
        match agent.get("/patroni").await {
            Ok(status) => println!("{}: {status}", agent.name),
            Err(error) => println!("{}: {error:#}", agent.name),
        }
    }
    let kept = format!("/var/tmp/primacy-chaos-{seed}-{}", std::process::id());
    let directories =
        (cluster.agents.iter()).flat_map(|agent| [agent.dir.clone(), outside_log(agent)]);
    // The servers still run, so `cp` may report a file that has vanished.
    let copied = std::fs::create_dir(&kept).and_then(|()| {
        Command::new("cp")
            .args(["-a", "--sparse=always"])
            .args(directories)
            .arg(&kept)
            .status()
    });
    match copied {
        Ok(_) => println!("logs, journals, and data are in {kept}"),
        Err(error) => println!("cannot copy the members' directories to {kept}: {error}"),
    }
}

fn log(text: &str) {
    println!("{} {text}", clock(Instant::now()));
}

/// Returns the local time of day of a past instant, for comparison with the members' logs.
fn clock(instant: Instant) -> String {
    let time = jiff::ZonedDateTime::now().time() - instant.elapsed();
    format!("{time:.3}")
}
