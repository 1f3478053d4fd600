//! Rounds of tests, disasters, and switchovers between a primary cluster and its standby cluster, while hosts and the link between them fail.
//!
//! [`rounds`] has the order of events, [`faults`] the failures that overlap them, and [`operator`] the commands of standby-cluster.md.
//! [`oracle`] checks who has written, and what the members serve.

mod creation;
mod faults;
mod operator;
mod oracle;
mod rounds;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use clap::ValueEnum;
use primacy_testkit::hosts::{Clients, Host, Hosts, Node};
use rand::SeedableRng;
use rand::seq::SliceRandom;
use rand_chacha::ChaCha8Rng;

use self::rounds::Round;
use crate::life::WRITE_INTERVAL;
use crate::log;

/// Test, promote, demote, and switch two sites of three members each, while their hosts and the link between them fail
#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// The executable to test [default: the one of this build]
    #[arg(long)]
    executable: Option<PathBuf>,
    /// The seed of the rounds and faults [default: random]
    #[arg(long)]
    seed: Option<u64>,
    /// No round starts after this time
    #[arg(long, default_value_t = 10)]
    minutes: u64,
    /// Run only these rounds, in this order
    #[arg(long, value_delimiter = ',')]
    only: Vec<Round>,
    /// Configure both clusters manually, so that they are not linked
    #[arg(long)]
    manual: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Site {
    Shop,
    West,
}

impl Site {
    const BOTH: [Site; 2] = [Site::Shop, Site::West];

    fn other(self) -> Site {
        match self {
            Site::Shop => Site::West,
            Site::West => Site::Shop,
        }
    }

    fn scope(self) -> &'static str {
        match self {
            Site::Shop => "shop",
            Site::West => "west",
        }
    }

    fn nodes(self) -> [Node; 3] {
        [1, 2, 3].map(|it| Node::member(Host(3 * self as u8 + it), None))
    }

    /// Returns whether the client with this number writes in the site. The router belongs to `shop`.
    fn has_writer(self, writer: i32) -> bool {
        (writer > 3) == (self == Site::West)
    }

    /// Returns the addresses of the members, as in `standby_cluster.host`.
    fn addresses(self) -> String {
        self.nodes().map(|it| it.host.address()).join(",")
    }
}

/// Both sites in the course of their rounds.
struct Sites {
    hosts: Hosts,
    clients: Clients,
    is_linked: bool,
    /// The site whose commits the operator keeps.
    production: Site,
    /// The hosts without power.
    off: Vec<Node>,
    is_cut: bool,
    dice: ChaCha8Rng,
    /// The number of members that the operator had to reinitialize.
    copies: usize,
}

pub(crate) async fn run(options: &Options) -> Result<()> {
    let own = std::env::current_exe()?.with_file_name("primacy");
    let executable = options.executable.as_ref().unwrap_or(&own);
    let seed = options.seed.unwrap_or_else(|| rand::random::<u32>().into());
    let logs = format!("/var/tmp/primacy-sites-{seed}-{}", std::process::id());
    log(&format!("seed {seed}; the logs are in {logs}"));
    let hosts = Hosts::with_disks(executable, logs.as_ref()).await?;
    let mut sites = Sites {
        clients: Clients::start(&hosts, WRITE_INTERVAL)?,
        hosts,
        is_linked: !options.manual,
        production: Site::Shop,
        off: Vec::new(),
        is_cut: false,
        dice: ChaCha8Rng::seed_from_u64(seed),
        copies: 0,
    };
    let result = sites.follow(options).await;
    if result.is_err() {
        sites.investigate().await;
    }
    sites.hosts.keep_logs().await?;
    let rounds = result.with_context(|| {
        format!("the logs are in {logs}; repeat the run with the same options and --seed {seed}")
    })?;
    log(&format!(
        "seed {seed} passed {rounds} rounds, with {} commits and {} reinitialized members",
        sites.clients.ledger().acknowledged.len(),
        sites.copies
    ));
    Ok(())
}

impl Sites {
    /// Returns the number of rounds.
    async fn follow(&mut self, options: &Options) -> Result<usize> {
        self.create().await?;
        self.settle().await?;
        let end = Instant::now() + Duration::from_secs(60 * options.minutes);
        let (mut pending, mut count) = (options.only.clone(), 0);
        pending.reverse();
        loop {
            if pending.is_empty() && options.only.is_empty() && Instant::now() < end {
                pending = Round::value_variants().to_vec();
                pending.shuffle(&mut self.dice);
            }
            let is_due = !options.only.is_empty() || Instant::now() < end;
            let Some(round) = pending.pop().filter(|_| is_due) else {
                return Ok(count);
            };
            count += 1;
            let production = self.production.scope();
            self.log(&format!(
                "round {count}, {round:?}: {production} is production"
            ));
            self.perform(round).await?;
        }
    }

    /// Returns the members of the site that have power.
    fn running(&self, site: Site) -> Vec<Node> {
        Node::without(&site.nodes(), &self.off)
    }

    fn log(&self, text: &str) {
        log(text);
        self.hosts.note(&format!("=== {text}"));
    }

    /// Adds each member's view to the log of the commands, after a failure.
    async fn investigate(&self) {
        let script = "for command in list show-config check; do timeout 10 primacy $command 2>&1 || true; done";
        for node in Site::BOTH.map(|it| self.running(it)).concat() {
            let _ = self.hosts.run(node.host, script).await;
        }
    }
}
