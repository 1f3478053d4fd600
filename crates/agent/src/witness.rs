//! The witness: a member of the embedded store without PostgreSQL, so that two agents can lose any one
//! machine.

use std::path::PathBuf;
use std::pin::Pin;
use std::process::ExitCode;
use std::time::Duration;

use primacy_config::{WitnessConfig, layers};
use primacy_dcs::ClusterStore;
use primacy_model::chain;
use primacy_raft::RaftNode;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{MissedTickBehavior, interval};

use crate::logging::{self, LogHandle, Logging};
use crate::startup::{
    UnusableConfiguration, environment, exit_code, must_exist, require_store_volume, umask,
};
use crate::supervisor::SystemdNotifier;
use crate::votes::Votes;

/// Time between two updates of the reported status.
const STATUS_INTERVAL: Duration = Duration::from_secs(1);

/// Runs the witness, configured from `path` and the environment, until it is stopped.
pub fn run(path: Option<PathBuf>) -> Pin<Box<dyn Future<Output = ExitCode>>> {
    Box::pin(run_witness(path))
}

async fn run_witness(path: Option<PathBuf>) -> ExitCode {
    exit_code(witness(path).await)
}

async fn witness(path: Option<PathBuf>) -> anyhow::Result<u8> {
    let (environment, umask) = (environment(), umask());
    must_exist(path.as_deref(), &environment)?;
    let read = move || WitnessConfig::from_local(layers::load(path.as_deref(), &environment)?);
    let mut config = read().map_err(UnusableConfiguration)?;
    require_store_volume(&config.raft)?;
    let logging = Logging::install(&config.log, umask)?;
    tracing::info!("primacy {} runs as a witness", env!("CARGO_PKG_VERSION"));
    for warning in &config.warnings {
        tracing::warn!("{warning}");
    }
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut hangup = signal(SignalKind::hangup())?;
    let node = RaftNode::start((&config.raft).into()).await?;
    let votes = keep_votes(&config, &node);
    let mut supervisor = SystemdNotifier::of_process();
    supervisor.ready();
    let mut status_ticks = interval(STATUS_INTERVAL);
    status_ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut last_status = String::new();
    loop {
        node.observer().set_site(config.site.clone());
        let ping = supervisor.due();
        tokio::select! {
            _ = status_ticks.tick() => {
                let state = state(&node);
                if last_status != state {
                    tracing::info!("{state}");
                    supervisor.status(&state);
                    last_status = state;
                }
            }
            () = crate::clock::until(ping) => supervisor.tick(true),
            _ = hangup.recv() => {
                supervisor.reloading();
                // Use a blocking thread, so that a hung disk cannot stall the Raft member.
                let (read, handle) = (read.clone(), logging.handle());
                let former = config.clone();
                let reread = tokio::task::spawn_blocking(move || reload(read, &handle, former));
                tokio::select! {
                    reread = reread => config = reread.unwrap_or(config),
                    _ = terminate.recv() => break,
                    _ = interrupt.recv() => break,
                }
                supervisor.reloaded();
            }
            _ = terminate.recv() => break,
            _ = interrupt.recv() => break,
        }
    }
    supervisor.stopping();
    if let Some(votes) = votes {
        votes.hand_over().await;
    }
    crate::problems::warn_of_lost_majority(&config.raft, false).await;
    node.shutdown().await;
    tracing::info!("the witness has stopped on request");
    let logged = logging.close(Duration::from_secs(2));
    Ok(if logged { 0 } else { logging::BROKEN })
}

fn keep_votes(config: &WitnessConfig, node: &RaftNode) -> Option<Votes> {
    let text = |key: &str| config.tree[key].as_str();
    let cluster = ClusterStore::new(
        node.store(),
        text("namespace").unwrap_or("service"),
        text("scope")?,
    );
    node.observer().set_site(config.site.clone());
    Votes::start(&config.raft, node, cluster, text("name")?, true)
}

/// Rereads and returns the configuration. Only the site and the log settings take effect without a restart.
fn reload(
    read: impl FnOnce() -> Result<WitnessConfig, primacy_config::ConfigError>,
    log: &LogHandle,
    former: WitnessConfig,
) -> WitnessConfig {
    let config = match read() {
        Ok(config) if config.tree == former.tree => {
            tracing::info!("No local configuration items changed.");
            return former;
        }
        Ok(config) => config,
        Err(error) => {
            let error = chain(&error);
            tracing::error!("the configuration cannot be reloaded, the old one stays: {error}");
            return former;
        }
    };
    if config.raft != former.raft {
        tracing::warn!("the raft section changed: restart the witness to apply it");
    }
    if let Err(error) = log.reconfigure(&config.log) {
        tracing::error!("the log section cannot be used: {error}");
    }
    config
}

fn state(node: &RaftNode) -> String {
    let status = node.status();
    let leader = status.leader.as_deref().unwrap_or("no member");
    format!(
        "I am {}, a witness: {}; {leader} leads the store",
        status.addr, status.state
    )
}
