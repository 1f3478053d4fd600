//! Agent startup. It reports errors that need an operator, each in one sentence, before it changes anything on disk.

mod boot;
mod join;
mod serve;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{anyhow, bail};
use primacy_config::parameters::Managed;
use primacy_config::{DcsSection, Environment, from_environment};
use primacy_ha::Exit;
use primacy_model::Role;
use primacy_postgres::Server;
use primacy_raft::RaftNode;
use tokio::signal::unix::{SignalKind, signal};

pub(crate) use self::boot::{UnusableConfiguration, exit_code, require_store_volume};
use self::join::join;
use self::serve::{Host, Stopped, serve};
use crate::clock::within;
use crate::configuration::Configuration;
use crate::consul_service::Registrar;
use crate::fencing::Fencing;
use crate::logging::{self, Logging};
use crate::shell::Signals;
use crate::supervisor::SystemdNotifier;
use crate::votes::Votes;
use crate::{problems, settings, stores, watchdog};

/// Maximum time for a check of the binaries or the data directory.
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs the agent, configured from `path` and the environment, until it is stopped.
pub(crate) async fn run(path: Option<PathBuf>) -> ExitCode {
    exit_code(start(path).await)
}

async fn start(path: Option<PathBuf>) -> anyhow::Result<u8> {
    primacy_net::install_crypto_provider();
    // Install the handler early, or SIGHUP would end the process. The reload is deferred until the HA loop runs.
    let hangup = signal(SignalKind::hangup())?;
    if rustix::process::geteuid().is_root() {
        bail!(
            "the agent was started as root, and PostgreSQL refuses to run as root: start it as the user who owns the \
             data directory, usually postgres"
        );
    }
    let (environment, umask) = (environment(), umask());
    must_exist(path.as_deref(), &environment)?;
    boot::require_volumes(path.as_deref(), &environment, umask)?;
    let mut configuration =
        Configuration::load(path, environment, umask).map_err(UnusableConfiguration)?;
    let config = configuration.effective().local.clone();
    watchdog::check(&config.watchdog)?;
    let logging = Logging::install(&config.log, umask)?;
    if let Err(error) = primacy_postgres::raise_priority() {
        tracing::info!(
            "the agent has no priority over queries: {error}. LimitNICE=-15 in its unit permits that"
        );
    }
    for warning in &configuration.effective().warnings {
        tracing::warn!("{warning}");
    }

    if let Some(problem) = primacy_config::problems::open_api(&config) {
        tracing::warn!("{problem}");
    }
    let (server, version) = check_host(&mut configuration).await?;

    let (fencing, fence_supervisor) = Fencing::new(config.fencing, &config.postgresql.data_dir)?;
    let opened = stores::open(&config, &server, within(CHECK_TIMEOUT)).await?;
    let mut signals = Signals {
        terminate: signal(SignalKind::terminate())?,
        interrupt: signal(SignalKind::interrupt())?,
        hangup,
    };
    let mut supervisor = SystemdNotifier::of_process();
    let Some(joined) = join(
        opened.store.clone(),
        &configuration,
        &server,
        &mut signals,
        &mut supervisor,
    )
    .await?
    else {
        return Ok(0);
    };
    let host = Host {
        configuration,
        logging,
        server,
        version,
        fencing,
        fence_supervisor,
        supervisor,
    };
    let node = opened.node.as_ref().map(RaftNode::observer);
    let votes = match (&config.dcs, &opened.node) {
        (DcsSection::Raft(section), Some(node)) => {
            node.observer().set_site(config.site.clone());
            Votes::start(section, node, joined.store.clone(), &config.name, false)
        }
        _ => None,
    };
    let Stopped {
        exit,
        logging,
        is_paused,
    } = serve(
        host,
        joined,
        node,
        Registrar::new(opened.services),
        signals,
        votes.as_ref(),
    )
    .await?;
    if let Some(votes) = votes.filter(|_| exit.code == 0 && !is_paused) {
        votes.hand_over().await;
    }
    if let DcsSection::Raft(section) = &config.dcs {
        problems::warn_of_lost_majority(section, is_paused).await;
    }
    if let Some(node) = opened.node {
        node.shutdown().await;
    }
    report_exit(exit, logging)
}

/// Checks PostgreSQL's programs and files. Returns the server, with the settings for its version, and that version.
async fn check_host(configuration: &mut Configuration) -> anyhow::Result<(Server, u32)> {
    let unseen = configuration.server_settings(None, Role::Uninitialized, Managed::default());
    settings::check_pgpass(&unseen)?;
    let server = Server::new(unseen);
    // Each runs `postgres`, which takes much of the time until the REST API responds.
    let deadline = within(CHECK_TIMEOUT);
    let (version, known) = tokio::join!(server.check(deadline), server.known_parameters(deadline));
    let version = version?;
    if let Err(error) = server.stop_private_server().await {
        tracing::warn!("{}", primacy_model::chain(&error));
    }
    configuration.know(known?);
    if let Some(trial) = configuration.due_trial(version) {
        configuration.trial = trial.run(&server).await;
    }
    server.replace_settings(configuration.server_settings(
        Some(version),
        Role::Uninitialized,
        Managed::default(),
    ));
    Ok((server, version))
}

/// Logs the reason for the exit, closes the log, and returns the exit code.
fn report_exit(exit: Exit, logging: Logging) -> anyhow::Result<u8> {
    if exit.code == 0 {
        tracing::info!("{}", exit.reason);
    } else {
        crate::critical!("{}", exit.reason);
    }
    let logged = logging.close(Duration::from_secs(2));
    if exit.code != 0 {
        return Err(anyhow!(exit.reason));
    }
    Ok(if logged { 0 } else { logging::BROKEN })
}

/// Fails if the path does not exist, unless the environment contains a configuration.
pub(crate) fn must_exist(path: Option<&Path>, environment: &Environment) -> anyhow::Result<()> {
    let nothing_else = environment.configuration.is_none() && environment.tree.is_empty();
    if let Some(path) = path.filter(|path| nothing_else && !path.exists()) {
        bail!("the configuration {} does not exist", path.display());
    }
    if let Some(path) = path.filter(|path| environment.configuration.is_some() && path.exists()) {
        eprintln!(
            "Warning: PATRONI_CONFIGURATION has no effect: the configuration is read from {}",
            path.display()
        );
    }
    Ok(())
}

/// Reads the configuration from the environment, and hides the consumed variables from PostgreSQL and scripts.
pub(crate) fn environment() -> Environment {
    let mut texts = Vec::new();
    for (name, value) in std::env::vars_os() {
        match (name.into_string(), value.into_string()) {
            (Ok(name), Ok(value)) => texts.push((name, value)),
            (Ok(name), Err(_)) if name.starts_with("PATRONI_") => {
                eprintln!("Warning: The environment variable {name} is ignored: it is not UTF-8");
            }
            _ => {}
        }
    }
    let environment = from_environment(texts);
    let mut hidden = environment.consumed.clone();
    // Patroni 4.1 does not read this variable, so existing scripts may.
    hidden.remove("PATRONI_SITE");
    primacy_postgres::withhold(hidden);
    for warning in &environment.warnings {
        eprintln!("Warning: {warning}");
    }
    environment
}

/// Sets the umask to 077 and returns the previous one.
pub(crate) fn umask() -> u32 {
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o077)).bits()
}
