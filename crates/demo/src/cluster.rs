//! Starts, kills, freezes, and restarts the three agents, and starts their router and their console.

use std::fs::{File, OpenOptions};
use std::io::{Read, Seek, SeekFrom};
use std::net::SocketAddr;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use nix::sys::signal::Signal;
use nix::unistd::Pid;
use parking_lot::Mutex;
use primacy_net::{Bytes, ClientOptions, HeaderMap, HttpAnswer, HttpClient, Method};
use serde_json::json;
use tokio::time::Instant;
use tokio_postgres::{Config, NoTls};

use crate::events::{DEMO, Events};
use crate::process::{self, ProcessState, signal};
use crate::setup::{MemberLayout, Setup};

/// `POST /switchover` polls for up to 20 s before it answers.
const SWITCHOVER_TIMEOUT: Duration = Duration::from_secs(25);
/// Number of log bytes to show when an agent exits unexpectedly.
const LOG_TAIL: i64 = 2048;
const CONSOLE_LOG: &str = "console.log";

pub(crate) struct Cluster {
    setup: Setup,
    agents: Vec<Mutex<Option<Child>>>,
    router: Mutex<Child>,
    http: HttpClient,
    pub(crate) events: Events,
}

impl Cluster {
    pub(crate) fn start(setup: Setup) -> anyhow::Result<Self> {
        let agents = setup.members.iter().map(|_| Mutex::default()).collect();
        let router = spawn(
            &setup,
            &["router"],
            &setup.router_file("yml"),
            &setup.router_file("log"),
        );
        let cluster = Cluster {
            router: Mutex::new(router.context("cannot start the router")?),
            setup,
            agents,
            http: HttpClient::new(ClientOptions::default()),
            events: Events::default(),
        };
        for member in 0..cluster.members().len() {
            cluster.start_agent(member)?;
        }
        let console = ["console", "--listen=127.0.0.1:0", "--allow-changes", "-c"];
        let (config, log) = (
            cluster.members()[0].config(),
            cluster.directory().join(CONSOLE_LOG),
        );
        spawn(&cluster.setup, &console, &config, &log).context("cannot start the console")?;
        Ok(cluster)
    }

    /// Returns the members. Other methods identify a member by its index in this slice.
    pub(crate) fn members(&self) -> &[MemberLayout] {
        &self.setup.members
    }

    pub(crate) fn directory(&self) -> &Path {
        &self.setup.directory
    }

    pub(crate) fn name(&self, member: usize) -> &str {
        &self.setup.members[member].name
    }

    fn start_agent(&self, member: usize) -> anyhow::Result<()> {
        let place = &self.setup.members[member];
        let agent = spawn(&self.setup, &["agent"], &place.config(), &place.log())
            .with_context(|| format!("cannot start the agent of {}", place.name))?;
        *self.agents[member].lock() = Some(agent);
        Ok(())
    }

    /// Returns the address at which clients reach the primary.
    pub(crate) fn router(&self) -> SocketAddr {
        self.setup.router[0]
    }

    /// Returns the first line that the console has printed: its address, or why it has not started.
    pub(crate) fn console(&self) -> String {
        let log = std::fs::read_to_string(self.directory().join(CONSOLE_LOG)).unwrap_or_default();
        log.lines()
            .next()
            .unwrap_or("The console starts ...")
            .to_owned()
    }

    /// Returns two commands for another terminal. After `sudo`, the user of that terminal cannot read the demo's files.
    pub(crate) fn commands_to_try(&self) -> String {
        let sudo = std::env::var_os("SUDO_USER").map_or("", |_| "sudo ");
        format!(
            "Try: {sudo}PGPASSFILE={} psql -h {} -p {} -U postgres\nTry: {sudo}{} -c {} check",
            self.setup.router_file("pgpass").display(),
            self.router().ip(),
            self.router().port(),
            std::env::args_os().next().unwrap_or_default().display(),
            self.members()[0].config().display()
        )
    }

    /// Adds what the demo has done to the timeline.
    fn record(&self, text: String) {
        self.events.add(DEMO, text);
    }

    /// Returns the agent's pid if it is running.
    fn agent_pid(&self, member: usize) -> Option<Pid> {
        let mut agent = self.agents[member].lock();
        let agent = agent.as_mut()?;
        matches!(agent.try_wait(), Ok(None)).then(|| Pid::from_raw(agent.id() as i32))
    }

    pub(crate) fn agent_state(&self, member: usize) -> ProcessState {
        self.agent_pid(member)
            .map_or(ProcessState::Dead, process::state)
    }

    pub(crate) fn postmaster_state(&self, member: usize) -> ProcessState {
        process::postmaster(&self.members()[member].data_dir())
            .map_or(ProcessState::Dead, process::state)
    }

    pub(crate) fn kill_node(&self, member: usize) {
        if let Some(agent) = self.agent_pid(member) {
            signal(agent, Signal::SIGKILL);
        }
        self.kill_postmaster(member);
        let name = self.name(member);
        self.record(format!("killed {name}: SIGKILL to agent and postmaster"));
    }

    pub(crate) fn kill_postgres(&self, member: usize) {
        self.kill_postmaster(member);
        let name = self.name(member);
        self.record(format!(
            "killed PostgreSQL of {name}: SIGKILL to its postmaster"
        ));
    }

    fn kill_postmaster(&self, member: usize) {
        if let Some(postmaster) = process::postmaster(&self.members()[member].data_dir()) {
            signal(postmaster, Signal::SIGKILL);
        }
    }

    pub(crate) fn freeze(&self, member: usize) {
        if let Some(agent) = self.agent_pid(member) {
            signal(agent, Signal::SIGSTOP);
            let name = self.name(member);
            self.record(format!("froze the agent of {name}: SIGSTOP"));
        }
    }

    /// Restarts a dead agent or resumes a frozen one. A running agent restarts its own server.
    pub(crate) fn bring_back(&self, member: usize) -> anyhow::Result<()> {
        match self.agent_state(member) {
            ProcessState::Alive => {}
            ProcessState::Frozen => {
                if let Some(agent) = self.agent_pid(member) {
                    signal(agent, Signal::SIGCONT);
                }
                let name = self.name(member);
                self.record(format!("let the agent of {name} go on: SIGCONT"));
            }
            ProcessState::Dead => {
                self.start_agent(member)?;
                let name = self.name(member);
                self.record(format!("started the agent of {name} again"));
            }
        }
        Ok(())
    }

    /// Requests a switchover and waits for the response.
    pub(crate) async fn switch_over(&self, leader: usize) -> anyhow::Result<()> {
        let name = self.name(leader);
        self.record(format!("asked for a switchover from {name}"));
        let body = json!({ "leader": name }).to_string();
        let answer = self
            .send(
                leader,
                Method::POST,
                "/switchover",
                body.into(),
                SWITCHOVER_TIMEOUT,
            )
            .await
            .context("the switchover got no answer")?;
        let text = String::from_utf8_lossy(&answer.body).into_owned();
        ensure!(
            answer.status.is_success(),
            "the switchover was refused: {text}"
        );
        self.events.add(DEMO, text);
        Ok(())
    }

    /// Sends a request without a body to the member's REST API.
    pub(crate) async fn ask(
        &self,
        member: usize,
        method: Method,
        path: &str,
        within: Duration,
    ) -> anyhow::Result<HttpAnswer> {
        self.send(member, method, path, Bytes::new(), within).await
    }

    async fn send(
        &self,
        member: usize,
        method: Method,
        path: &str,
        body: Bytes,
        within: Duration,
    ) -> anyhow::Result<HttpAnswer> {
        let url = format!("http://{}{path}", self.members()[member].rest);
        let deadline = Instant::now() + within;
        Ok(self
            .http
            .request(method, &url, HeaderMap::new(), body, deadline)
            .await?)
    }

    /// Opens a session as the superuser; the caller drives the connection.
    pub(crate) async fn connect(
        &self,
        address: SocketAddr,
        application_name: &str,
        within: Duration,
    ) -> anyhow::Result<(
        tokio_postgres::Client,
        tokio_postgres::Connection<tokio_postgres::Socket, tokio_postgres::tls::NoTlsStream>,
    )> {
        let mut config = Config::new();
        config
            .host(address.ip().to_string())
            .port(address.port())
            .user("postgres")
            .dbname("postgres")
            .password(&self.setup.password)
            .application_name(application_name)
            .connect_timeout(within);
        match tokio::time::timeout(within, config.connect(NoTls)).await {
            Ok(session) => Ok(session?),
            Err(_) => bail!("{address} did not open a session within {within:?}"),
        }
    }

    /// Fails with the end of its log if an agent or the router has exited.
    pub(crate) fn check_agents(&self) -> anyhow::Result<()> {
        for (member, place) in self.members().iter().enumerate() {
            if let Some(status) = self.exit_status(member) {
                bail!(
                    "the agent of {} ended with {status}; the end of its log is\n{}",
                    place.name,
                    log_tail(&place.log()).trim_end()
                );
            }
        }
        if let Ok(Some(status)) = self.router.lock().try_wait() {
            let log = log_tail(&self.setup.router_file("log"));
            bail!(
                "the router ended with {status}; the end of its log is\n{}",
                log.trim_end()
            );
        }
        Ok(())
    }

    fn exit_status(&self, member: usize) -> Option<ExitStatus> {
        self.agents[member].lock().as_mut()?.try_wait().ok()?
    }
}

/// Starts a command of this executable in the directory of its configuration.
fn spawn(setup: &Setup, arguments: &[&str], config: &Path, log: &Path) -> anyhow::Result<Child> {
    let directory = config.parent().unwrap_or(&setup.directory);
    let log = OpenOptions::new()
        .append(true)
        .create(true)
        .mode(0o600)
        .open(log)
        .with_context(|| format!("cannot open {}", log.display()))?;
    let mut command = setup.executable.command();
    command
        .args(arguments)
        .arg(config)
        .env(process::MARKER, &setup.directory)
        // The report parses log timestamps as UTC.
        .env("TZ", "UTC")
        // The cleanup must find temporary files, and the agent may have no access to root's TMPDIR.
        .env("TMPDIR", directory)
        .current_dir(directory)
        // Ctrl-C must reach only the demo.
        .process_group(0)
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log);
    Ok(command.spawn()?)
}

fn log_tail(path: &Path) -> String {
    let mut tail = Vec::new();
    if let Ok(mut log) = File::open(path) {
        // If the log is shorter, the seek fails and the whole log is read.
        let _ = log.seek(SeekFrom::End(-LOG_TAIL));
        let _ = log.read_to_end(&mut tail);
    }
    String::from_utf8_lossy(&tail).into_owned()
}
