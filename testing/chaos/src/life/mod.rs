//! A seeded schedule of what happens to a cluster of `primacy init` over the years, one event at a time.
//!
//! [`schedule`] chooses the steps, and [`steps`] performs them. [`operator`] has the procedures of the manual. [`oracle`] compares the
//! result with the ledger, and with the [`forecast`] of `check`.

mod discarded;
pub(crate) mod forecast;
mod interruption;
pub(crate) mod operator;
mod oracle;
mod power;
mod renewal;
mod schedule;
mod second_site;
mod site_switch;
mod snapshot;
mod steps;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use primacy_testkit::hosts::{Clients, Host, Hosts, Layout, Node, Origin, Roles};
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use serde_json::Value;

use self::oracle::Oracle;
use self::schedule::{Plan, Step};
use self::snapshot::Snapshot;
use crate::log;

/// Time between the commits of each client. It leaves the machine free for other clusters.
pub(crate) const WRITE_INTERVAL: Duration = Duration::from_millis(150);

/// Let the hosts of a cluster of `primacy init` join, leave, reboot, stay away, and return
#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// The executable to test [default: the one of this build]
    #[arg(long)]
    executable: Option<PathBuf>,
    /// The seed of the first cluster; each later one adds 1 [default: random]
    #[arg(long)]
    seed: Option<u64>,
    /// The number of clusters, which run one after the other
    #[arg(long, default_value_t = 1)]
    seeds: u64,
    /// The number of steps for each cluster, or a list such as 'recover:sync return lose:pg2'
    #[arg(long, default_value = "20")]
    steps: Plan,
    /// The first hosts and their zones, such as 'adopt member member' or 'init member:a member:b witness:c' [default: by the seed]
    #[arg(long)]
    cluster: Option<Layout>,
    /// Begin with the step `link`, which adds a second site
    #[arg(long)]
    two_sites: bool,
    /// Run PostgreSQL with `fsync = off`. The schedule must then fail with lost rows, which shows that its power cuts are real
    #[arg(long)]
    no_fsync: bool,
}

/// A cluster in the course of its schedule.
struct Life {
    hosts: Hosts,
    clients: Clients,
    origin: Origin,
    /// The members and witnesses in service.
    nodes: Vec<Node>,
    /// The members of the second site, if there is one.
    west: Vec<Node>,
    given_up: Vec<GivenUp>,
    newest_host: Host,
    snapshot: Option<Snapshot>,
    /// Chooses orders and delays within the steps. It does not choose the steps, so that a list of them repeats a seed.
    dice: ChaCha8Rng,
    oracle: Oracle,
}

/// Hosts that the operator gave up together. They are off, and have their files.
struct GivenUp {
    nodes: Vec<Node>,
    /// The remaining voters of that time. The hosts can learn what has happened only while one of these is in service.
    informed: Vec<Node>,
}

/// The state of a cluster between two steps.
struct Calm {
    roles: Roles,
    voters: Vec<Node>,
    /// The report of `check`.
    report: Value,
    /// That of the second site, or null.
    west_report: Value,
}

pub(crate) async fn run(options: &Options) -> Result<()> {
    let own = std::env::current_exe()?.with_file_name("primacy");
    let executable = options.executable.as_ref().unwrap_or(&own);
    let first = options.seed.unwrap_or_else(|| rand::random::<u32>().into());
    let mut failed = Vec::new();
    for seed in (0..options.seeds).map(|it| first.wrapping_add(it)) {
        if !passes(options, executable, seed).await? {
            failed.push(seed);
        }
    }
    ensure!(failed.is_empty(), "these seeds failed: {failed:?}");
    Ok(())
}

async fn passes(options: &Options, executable: &Path, seed: u64) -> Result<bool> {
    let mut dice = ChaCha8Rng::seed_from_u64(seed);
    let layout = options
        .cluster
        .clone()
        .unwrap_or(schedule::layout(&mut dice)?);
    let logs = format!("/var/tmp/primacy-life-{seed}-{}", std::process::id());
    log(&format!("seed {seed}: {layout}; the logs are in {logs}"));
    let hosts = Hosts::with_disks(executable, logs.as_ref()).await?;
    let mut life = Life {
        clients: Clients::start(&hosts, WRITE_INTERVAL)?,
        hosts,
        origin: layout.origin,
        nodes: layout.nodes.clone(),
        west: Vec::new(),
        given_up: Vec::new(),
        newest_host: Host(layout.nodes.len().try_into()?),
        snapshot: None,
        dice: ChaCha8Rng::seed_from_u64(!seed),
        oracle: Oracle::new(),
    };
    let mut begun = Vec::new();
    let result = life.follow(&layout, options, &mut dice, &mut begun).await;
    match &result {
        Ok(()) => life.log(&format!(
            "seed {seed} passed {} steps: {}",
            begun.len(),
            life.summary()
        )),
        Err(error) => {
            let steps: Vec<_> = begun.iter().map(Step::to_string).collect();
            life.log(&format!(
                "seed {seed} FAILED after {} steps: {error:#}\nThe logs are in {logs}. To repeat it:\n    \
                 make chaos ARGS=\"life --executable {} --seed {seed} --cluster '{layout}' --steps '{}'{}\"",
                steps.len(), executable.display(), steps.join(" "), if options.no_fsync { " --no-fsync" } else { "" }
            ));
            life.investigate().await;
        }
    }
    life.hosts.keep_logs().await?;
    Ok(result.is_ok())
}

impl Life {
    async fn follow(
        &mut self,
        layout: &Layout,
        options: &Options,
        dice: &mut ChaCha8Rng,
        begun: &mut Vec<Step>,
    ) -> Result<()> {
        self.hosts.create_cluster(layout).await?;
        for member in Node::members(&layout.nodes) {
            self.clients.add(member.host);
        }
        self.oracle.step_began = Instant::now();
        let mut calm = self.verify().await?;
        if options.no_fsync {
            self.turn_fsync_off(calm.roles.leader).await?;
        }
        let mut link = options.two_sites.then_some("link".parse()?);
        let skipped = usize::from(options.two_sites);
        while let Some(step) = link.take().or_else(|| {
            options.steps.next(&begun[skipped..], dice, |it| {
                self.subject(it, &calm).is_some()
            })
        }) {
            begun.push(step);
            let subject = self
                .subject(step, &calm)
                .with_context(|| format!("{step} is not possible in this cluster"))?;
            self.log(&format!(
                "step {}, {step}: {}",
                begun.len(),
                self.describe(&calm)
            ));
            self.oracle.step_began = Instant::now();
            self.perform(step, subject, &calm).await?;
            calm = self.verify().await?;
        }
        ensure!(
            self.oracle.faults.is_empty(),
            "{}",
            self.oracle.faults.join("; ")
        );
        Ok(())
    }

    fn describe(&self, calm: &Calm) -> String {
        let describe = |node: &Node| {
            let marks = [
                (*node == calm.roles.leader, " leader"),
                (Some(*node) == calm.roles.synchronous, " sync"),
                (node.is_witness, " witness"),
                (calm.voters.contains(node), " voter"),
            ];
            let marks: String = marks.iter().filter(|it| it.0).map(|it| it.1).collect();
            let zone = node.zone.map(|it| format!(":{it}")).unwrap_or_default();
            format!("{}{zone}{marks}", node.host)
        };
        Vec::from_iter(self.nodes.iter().map(describe)).join(", ")
    }

    fn log(&self, text: &str) {
        log(text);
        self.hosts.note(&format!("=== {text}"));
    }
}
