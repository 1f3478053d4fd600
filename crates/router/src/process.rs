//! The router's process: its start, signals, and stop.
//!
//! The main thread accepts connections and follows the members.

use std::io;
use std::net::IpAddr;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::pin::Pin;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use primacy_config::{RouterConfig, Warning, from_environment, layers};
use primacy_model::chain;
use primacy_net::{SessionTls, TlsError, Validity};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::signal::unix::{SignalKind, signal};
use tracing::level_filters::LevelFilter;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::prelude::*;

use crate::listeners::listen;
use crate::login::{LoginOptions, Logins};
use crate::members::{self, Agents, Connector};
use crate::routes::{Port, Routes};
use crate::workers::Workers;
use crate::{Router, handover, session, status};

/// Time for which a replaced router serves as before, so that its last logins and their first requests succeed.
const REPLACED_DELAY: Duration = Duration::from_secs(3);
/// Maximum time for the last sessions to send their clients an error, and for the last report to the agents.
const FAREWELL_TIMEOUT: Duration = Duration::from_millis(500);

/// Runs a router, configured from `path` and the environment, until it is stopped.
pub fn run(path: Option<&Path>) -> Pin<Box<dyn Future<Output = ExitCode> + '_>> {
    Box::pin(async move { exit_code(route(path).await) })
}

/// Reads the configuration and its certificates as a start would, and connects to nothing.
pub fn validate(path: Option<&Path>) -> ExitCode {
    exit_code(read_config(path).and_then(|config| {
        config
            .warnings
            .iter()
            .for_each(|warning| eprintln!("Warning: {warning}"));
        Logins::new(login_options(&config)?)
            .map(drop)
            .map_err(bad_certificate)
    }))
}

fn exit_code(result: Result<(), String>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("Error: {error}");
            ExitCode::FAILURE
        }
    }
}

async fn route(path: Option<&Path>) -> Result<(), String> {
    // After an update of the package, the link to the executable no longer has its path.
    let executable = std::env::current_exe().unwrap_or_else(|_| "primacy".into());
    set_limits().map_err(|error| format!("cannot turn off core dumps: {error}"))?;
    let config = read_config(path)?;
    start_log(&config.log.level);
    for warning in &config.warnings {
        tracing::warn!("{warning}");
    }
    let logins = Logins::new(login_options(&config)?).map_err(bad_certificate)?;
    let failed = |error: io::Error| format!("the router cannot start: {error}");
    let inherited = handover::inherit().map_err(failed)?;
    let (is_successor, mut inherited) = (inherited.is_some(), inherited.unwrap_or_default());
    let primary = listen("router.listen", &config.listen, &mut inherited).await?;
    let read = listen("router.read_listen", &config.read_listen, &mut inherited).await?;
    let http = listen("router.http_listen", &config.http_listen, &mut inherited).await?;
    drop(inherited);
    let [first, second, third] =
        [&primary, &read, &http].map(|it| it.as_fd().try_clone_to_owned().map_err(failed));
    let sockets = [first?, second?, third?];
    let connector = Arc::new(Connector::new(config.role.clone(), server_tls(&config)));
    let routes = Routes::new(&config, primary.local_addr().map_err(failed)?);
    let router = Arc::new(Router {
        config,
        routes,
        logins,
        certificate: Default::default(),
        sessions: session::Sessions::default(),
    });
    note_certificate(&router, &router.config);
    let agents = Arc::new(Agents::new(router.clone()));
    let workers = Workers::start().map_err(failed)?;
    let mut terminate = signal(SignalKind::terminate()).map_err(failed)?;
    let mut interrupt = signal(SignalKind::interrupt()).map_err(failed)?;
    let mut hangup = signal(SignalKind::hangup()).map_err(failed)?;
    let mut update = signal(SignalKind::user_defined2()).map_err(failed)?;
    let reloads = async {
        while hangup.recv().await.is_some() {
            let (path, router, agents, connector) = (
                path.map(Path::to_owned),
                router.clone(),
                agents.clone(),
                connector.clone(),
            );
            let _ = tokio::task::spawn_blocking(move || {
                match reload(path.as_deref(), &router, &agents, &connector) {
                    Ok(()) => tracing::info!(
                        "the router has read its certificates again, and its passwords"
                    ),
                    Err(error) => tracing::error!(
                        "the router keeps its old certificates and passwords: {error}"
                    ),
                }
            })
            .await;
        }
    };
    let successor = async move {
        loop {
            update.recv().await;
            match handover::start_successor(&executable, &sockets).await {
                Ok(id) => return id,
                Err(error) => tracing::error!(
                    "the router continues, because a new process could not replace it: {error}"
                ),
            }
        }
    };
    let serve = async {
        if is_successor {
            tokio::select! {
                () = router.routes.ready() => handover::take_over().map_err(failed)?,
                _ = terminate.recv() => return Ok(()),
            };
        } else {
            notify_systemd("READY=1");
        }
        let status = tokio::spawn(status::serve(router.clone(), http));
        let RouterConfig {
            listen,
            read_listen,
            ..
        } = &router.config;
        tracing::info!(
            "primacy {} routes {listen} to the primary, and {read_listen} to the replicas",
            env!("CARGO_PKG_VERSION")
        );
        let successor = tokio::select! {
            () = workers.accept(&router, primary, Port::Primary) => None,
            () = workers.accept(&router, read, Port::Read) => None,
            () = reloads => None,
            id = successor => Some(id),
            _ = terminate.recv() => None,
            _ = interrupt.recv() => None,
        };
        if let Some(id) = successor {
            status.abort();
            notify_systemd(&format!("MAINPID={id}"));
            tracing::info!("process {id} has replaced this router");
            tokio::time::sleep(REPLACED_DELAY).await;
        } else {
            notify_systemd("STOPPING=1");
        }
        stop(&router, &workers).await;
        let _ = tokio::time::timeout(FAREWELL_TIMEOUT, agents.take_leave()).await;
        Ok(())
    };
    tokio::select! {
        result = serve => result,
        panic = members::follow(router.clone(), agents.clone(), connector.clone()) => Err(format!("the router cannot follow the members: {panic}")),
    }
}

async fn stop(router: &Router, workers: &Workers) {
    let limit = router.routes.stop();
    tracing::info!(
        "the router is stopping: it waits up to {} s for open transactions",
        limit.as_secs_f64()
    );
    if tokio::time::timeout(limit, workers.wait_idle())
        .await
        .is_ok()
    {
        return tracing::info!("the router has stopped");
    }
    let open = workers.connections();
    router.routes.abandon();
    let _ = tokio::time::timeout(FAREWELL_TIMEOUT, workers.wait_idle()).await;
    tracing::warn!(
        "the router has stopped, and has closed {open} connections that were still in use"
    );
}

/// Takes the passwords and certificates of the present configuration. After an error, nothing has changed. Blocks.
fn reload(
    path: Option<&Path>,
    router: &Router,
    agents: &Agents,
    connector: &Connector,
) -> Result<(), String> {
    let config = read_config(path)?;
    router
        .logins
        .reload(&login_options(&config)?)
        .map_err(bad_certificate)?;
    note_certificate(router, &config);
    connector.reload(config.role.clone(), server_tls(&config));
    agents.reload(&config.ctl);
    let RouterConfig {
        role,
        ctl,
        certfile,
        keyfile,
        warnings,
        ..
    } = router.config.clone();
    if router.config
        != (RouterConfig {
            role,
            ctl,
            certfile,
            keyfile,
            warnings,
            ..config
        })
    {
        tracing::warn!(
            "other settings have changed too. They take effect in a new process: send SIGUSR2"
        );
    }
    Ok(())
}

/// Records the dates of the certificate that was just loaded, so that the agents can warn of its end.
fn note_certificate(router: &Router, config: &RouterConfig) {
    let text = config
        .certfile
        .as_ref()
        .and_then(|it| std::fs::read(it).ok());
    *router.certificate.lock() = text.and_then(|it| Validity::of_pem(&it));
}

fn server_tls(config: &RouterConfig) -> SessionTls {
    SessionTls::new(
        |keyword| Some(config.role.settings.get(keyword)?.expose().to_owned()),
        |variable| std::env::var(variable).ok(),
    )
}

fn login_options(config: &RouterConfig) -> Result<LoginOptions, String> {
    Ok(LoginOptions {
        certfile: config.certfile.clone(),
        keyfile: config.keyfile.clone(),
        proxy_from: config
            .proxy_from
            .iter()
            .map(|it| network(it))
            .collect::<Result<_, _>>()?,
        server_tls: server_tls(config),
    })
}

fn bad_certificate(error: TlsError) -> String {
    format!("a certificate cannot be used: {}", chain(&error))
}

fn read_config(path: Option<&Path>) -> Result<RouterConfig, String> {
    // `layers::load` would ignore a path that does not exist.
    if let Some(path) = path.filter(|path| !path.exists()) {
        return Err(format!(
            "the configuration {} does not exist",
            path.display()
        ));
    }
    let variables = std::env::vars_os()
        .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
    let environment = from_environment(variables);
    let config = layers::load(path, &environment).and_then(|tree| RouterConfig::from_local(&tree));
    let mut config =
        config.map_err(|error| format!("the configuration cannot be used: {}", chain(&error)))?;
    config.warnings.extend(environment.warnings);
    if config.certfile.is_some() && !server_tls(&config).verifies() {
        let text = "clients can verify this router, but it verifies no server: set sslmode and sslrootcert in postgresql.authentication.router";
        config.warnings.push(Warning(text.into()));
    }
    // systemd sets this variable.
    config.members_file = config
        .members_file
        .or_else(|| Some(Path::new(&std::env::var_os("STATE_DIRECTORY")?).join("members.json")));
    Ok(config)
}

fn network(text: &str) -> Result<IpNet, String> {
    let network = text
        .parse()
        .or_else(|_| text.parse::<IpAddr>().map(IpNet::from));
    network.map_err(|_| {
        format!(
            "router.proxy_from has {text:?}: expected an address, or a network such as 10.0.0.0/24"
        )
    })
}

/// Logs to standard error. `log.dir` does not apply, because the file there is the agent's.
fn start_log(level: &str) {
    let level = match level.to_ascii_uppercase().as_str() {
        "DEBUG" | "NOTSET" => LevelFilter::DEBUG,
        "WARN" | "WARNING" => LevelFilter::WARN,
        "ERROR" | "CRITICAL" | "FATAL" => LevelFilter::ERROR,
        _ => LevelFilter::INFO,
    };
    // Libraries log queries with their parameters, and the notices of servers.
    let filter = Targets::new()
        .with_target("primacy", level)
        .with_default(level.min(LevelFilter::WARN));
    let lines = tracing_subscriber::fmt::layer()
        .with_writer(io::stderr)
        .with_ansi(false)
        .with_target(false);
    tracing_subscriber::registry()
        .with(lines.log_internal_errors(false))
        .with(filter)
        .init();
}

/// Turns off core dumps, which would contain login keys, and allows as many sockets as the system does.
fn set_limits() -> io::Result<()> {
    let files = getrlimit(Resource::Nofile).maximum;
    // The router also works with the lower limit.
    let _ = setrlimit(
        Resource::Nofile,
        Rlimit {
            current: files,
            maximum: files,
        },
    );
    setrlimit(
        Resource::Core,
        Rlimit {
            current: Some(0),
            maximum: Some(0),
        },
    )?;
    // The limit does not apply if the kernel pipes dumps to a program.
    #[cfg(target_os = "linux")]
    rustix::process::set_dumpable_behavior(rustix::process::DumpableBehavior::NotDumpable)?;
    Ok(())
}

fn notify_systemd(state: &str) {
    if let (Some(path), Ok(socket)) = (std::env::var_os("NOTIFY_SOCKET"), UnixDatagram::unbound())
        && !path.as_bytes().starts_with(b"@")
    {
        let _ = socket.send_to(state.as_bytes(), path);
    }
}
