//! The router's process: its start, threads, listeners, signals, and stop.
//!
//! The main thread accepts connections and follows the members. Each session stays on one of the other threads.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use primacy_config::{HostPort, RouterConfig, from_environment, layers};
use primacy_model::chain;
use primacy_net::SessionTls;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use socket2::{Domain, Socket, Type};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Handle};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tracing::level_filters::LevelFilter;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::prelude::*;

use crate::login::{LoginOptions, Logins};
use crate::routes::{Port, Routes};
use crate::{Router, members, session, status};

/// Maximum number of threads for sessions. Eight relay more requests than one server can execute.
const WORKERS_MAX: usize = 8;

/// Delay after a failed accept. Exhausted file descriptors take time to become free.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Minimum time between two log lines about failed accepts, which would otherwise fill the log.
const ACCEPT_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Connections that may wait to be accepted, as when all pools start at once. The kernel lowers it to `somaxconn`.
const BACKLOG: i32 = 4096;

/// Runs a router, configured from `path` and the environment, until it is stopped.
pub async fn run(path: Option<&Path>) -> ExitCode {
    match route(path).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("Error: {error}");
            ExitCode::FAILURE
        }
    }
}

async fn route(path: Option<&Path>) -> Result<(), String> {
    set_limits().map_err(|error| format!("cannot turn off core dumps: {error}"))?;
    let config = read_config(path)?;
    start_log(&config.log.level);
    for warning in &config.warnings {
        tracing::warn!("{warning}");
    }
    let tls = SessionTls::new(
        |keyword| Some(config.role.settings.get(keyword)?.expose().to_owned()),
        |variable| std::env::var(variable).ok(),
    );
    let logins = Logins::new(LoginOptions {
        certfile: config.certfile.clone(),
        keyfile: config.keyfile.clone(),
        proxy_from: config
            .proxy_from
            .iter()
            .map(|it| network(it))
            .collect::<Result<_, _>>()?,
        server_tls: tls.clone(),
    });
    let logins =
        logins.map_err(|error| format!("a certificate cannot be used: {}", chain(&error)))?;
    let primary = listen("router.listen", &config.listen).await?;
    let read = listen("router.read_listen", &config.read_listen).await?;
    let http = listen("router.http_listen", &config.http_listen).await?;
    let failed = |error: io::Error| format!("the router cannot start: {error}");
    let router = Arc::new(Router {
        routes: Routes::new(&config, primary.local_addr().map_err(failed)?),
        logins,
        sessions: session::Sessions::default(),
    });
    let workers = Workers::start().map_err(failed)?;
    let mut terminate = signal(SignalKind::terminate()).map_err(failed)?;
    let mut interrupt = signal(SignalKind::interrupt()).map_err(failed)?;
    let mut hangup = signal(SignalKind::hangup()).map_err(failed)?;
    tokio::spawn(status::serve(router.clone(), http));
    tracing::info!(
        "primacy {} routes {} to the primary, and {} to the replicas",
        env!("CARGO_PKG_VERSION"),
        config.listen,
        config.read_listen
    );
    notify_systemd("READY=1");
    let reload = async {
        while hangup.recv().await.is_some() {
            let router = router.clone();
            tokio::task::spawn_blocking(move || match router.logins.reload() {
                Ok(()) => tracing::info!("the router has read its certificates again"),
                Err(error) => {
                    tracing::error!("the router keeps its old certificates: {}", chain(&error))
                }
            });
        }
    };
    let serve = async {
        tokio::select! {
            () = workers.accept(&router, primary, Port::Primary) => {}
            () = workers.accept(&router, read, Port::Read) => {}
            () = reload => {}
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
        notify_systemd("STOPPING=1");
        let limit = router.routes.stop();
        tracing::info!(
            "the router is stopping: it waits up to {} s for open transactions",
            limit.as_secs_f64()
        );
        match tokio::time::timeout(limit, workers.wait_idle()).await {
            Ok(()) => tracing::info!("the router has stopped"),
            Err(_) => tracing::warn!(
                "the router has stopped, and has closed {} connections that were still in use",
                workers.connections()
            ),
        }
    };
    tokio::select! {
        () = serve => Ok(()),
        panic = members::follow(router.clone(), &config, tls) => Err(format!("the router cannot follow the members: {panic}")),
    }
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

/// Binds the first usable address of a host. For `*`, that is a dual-stack socket if the host has IPv6.
async fn listen(key: &str, listen: &HostPort) -> Result<TcpListener, String> {
    let failed = |error| format!("cannot listen on {listen} ({key}): {error}");
    let addresses: Vec<SocketAddr> = match listen.host.as_str() {
        "" | "*" => vec![
            (Ipv6Addr::UNSPECIFIED, listen.port).into(),
            (Ipv4Addr::UNSPECIFIED, listen.port).into(),
        ],
        host => {
            let found = tokio::net::lookup_host((host, listen.port)).await;
            let mut found: Vec<_> = found.map_err(failed)?.collect();
            found.sort_by_key(SocketAddr::is_ipv6);
            found
        }
    };
    let mut result = Err(io::ErrorKind::AddrNotAvailable.into());
    for address in addresses {
        result = bind(address);
        if result
            .as_ref()
            .err()
            .is_none_or(|error| error.kind() == io::ErrorKind::AddrInUse)
        {
            break;
        }
    }
    result.map_err(failed)
}

fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}

/// The runtimes of the threads for sessions. Each connection holds a receiver of its thread's channel, which thus counts them.
struct Workers(Vec<(Handle, watch::Sender<()>)>);

impl Workers {
    fn start() -> io::Result<Self> {
        let count = std::thread::available_parallelism().map_or(1, usize::from);
        let start = |number| {
            let runtime = Builder::new_current_thread().enable_all().build()?;
            let handle = runtime.handle().clone();
            let thread = std::thread::Builder::new().name(format!("sessions-{number}"));
            thread.spawn(move || runtime.block_on(std::future::pending::<()>()))?;
            Ok((handle, watch::Sender::new(())))
        };
        (0..count.min(WORKERS_MAX))
            .map(start)
            .collect::<io::Result<_>>()
            .map(Workers)
    }

    /// Gives each connection to the thread that has the fewest. It never returns.
    async fn accept(&self, router: &Arc<Router>, listener: TcpListener, port: Port) {
        let mut logged: Option<tokio::time::Instant> = None;
        loop {
            let stream = match listener
                .accept()
                .await
                .and_then(|(stream, _)| stream.into_std())
            {
                Ok(stream) => stream,
                Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => continue,
                Err(error) => {
                    if logged.is_none_or(|at| at.elapsed() > ACCEPT_LOG_INTERVAL) {
                        logged = Some(tokio::time::Instant::now());
                        tracing::error!(
                            "cannot accept connections while {} are open: {error}",
                            self.connections()
                        );
                    }
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                    continue;
                }
            };
            if let Some((runtime, count)) = self
                .0
                .iter()
                .min_by_key(|(_, count)| count.receiver_count())
            {
                let (router, counted) = (router.clone(), count.subscribe());
                runtime.spawn(async move {
                    if let Ok(stream) = TcpStream::from_std(stream) {
                        session::serve(router, stream, port).await;
                    }
                    drop(counted);
                });
            }
        }
    }

    fn connections(&self) -> usize {
        self.0.iter().map(|(_, count)| count.receiver_count()).sum()
    }

    async fn wait_idle(&self) {
        for (_, count) in &self.0 {
            count.closed().await;
        }
    }
}
