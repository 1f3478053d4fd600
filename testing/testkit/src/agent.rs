//! One member of a test cluster: the agent's process, and the server that it owns.

use std::collections::BTreeSet;
use std::fs::OpenOptions;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Child, ExitStatus};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use nix::sys::signal::Signal;
use nix::unistd::Pid;
use serde_json::Value;

use crate::certificates::Certificates;
use crate::http::{self, Response};
use crate::network::{self, Machine};
use crate::programs::CommandLine;
use crate::scratch::Scratch;
use crate::wait::wait_until;
use crate::{priority, processes};

/// Maximum time for a read request. It allows for a machine that stalls for seconds.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
const OPERATION_TIMEOUT: Duration = Duration::from_secs(60);

/// A snapshot of a member's processes.
#[derive(Debug)]
pub struct Node {
    /// The agent and its descendants, except PostgreSQL.
    pub agent: BTreeSet<Pid>,
    /// The postmaster and its children.
    pub server: BTreeSet<Pid>,
}

/// A member's paths and ports, and its agent process if it is running.
#[derive(Debug)]
pub struct Agent {
    pub name: String,
    pub dir: PathBuf,
    pub config: PathBuf,
    pub postgres_port: u16,
    pub rest_port: u16,
    /// Where the member runs, if not on the test's own machine.
    machine: Option<Machine>,
    /// The certificates for REST requests, if the API requires them.
    certificates: Option<Certificates>,
    command: CommandLine,
    environment: Vec<(String, String)>,
    process: Option<Child>,
}

impl Agent {
    /// Creates a member without starting its agent. `dir` and `config` must exist.
    pub fn new(
        name: &str,
        dir: &Path,
        config: &Path,
        ports: (u16, u16),
        machine: Option<Machine>,
        command: &CommandLine,
    ) -> Self {
        Self {
            name: name.to_owned(),
            dir: dir.to_owned(),
            config: config.to_owned(),
            postgres_port: ports.0,
            rest_port: ports.1,
            machine,
            certificates: None,
            command: command.clone(),
            environment: Vec::new(),
            process: None,
        }
    }

    /// Sets the certificates for REST requests.
    pub fn with_certificates(mut self, certificates: Option<&Certificates>) -> Self {
        self.certificates = certificates.cloned();
        self
    }

    /// The address that the other members reach this one at.
    pub fn address(&self) -> Ipv4Addr {
        network::address_of(&self.machine)
    }

    pub fn data_dir(&self) -> PathBuf {
        self.dir.join("data")
    }

    pub fn log_file(&self) -> PathBuf {
        self.dir.join("agent.log")
    }

    /// Returns the agent's log, including earlier runs.
    pub fn log(&self) -> String {
        std::fs::read(self.log_file())
            .map(|text| String::from_utf8_lossy(&text).into_owned())
            .unwrap_or_default()
    }

    /// Sets the command for future starts of the agent.
    pub fn run_by(&mut self, command: &CommandLine) {
        self.command = command.clone();
    }

    /// Sets an environment variable for future starts of the agent.
    pub fn set_variable(&mut self, name: &str, value: &str) {
        self.environment.push((name.to_owned(), value.to_owned()));
    }

    pub fn start(&mut self, scratch: &Scratch) -> Result<()> {
        ensure!(
            self.pid().is_none(),
            "the agent of {} runs already",
            self.name
        );
        let log = OpenOptions::new()
            .create(true)
            .append(true)
            .open(self.log_file())?;
        let is_primacy = self.command.arguments == ["agent"];
        let mut command = match is_primacy {
            true => scratch.command_on(self.machine.as_ref(), "setsid"),
            false => scratch.command_on(self.machine.as_ref(), &self.command.program),
        };
        command
            .args(is_primacy.then_some(&self.command.program))
            .args(&self.command.arguments)
            .arg(&self.config)
            .envs(self.environment.iter().map(|(name, value)| (name, value)))
            .current_dir(&self.dir)
            .stdin(std::process::Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log);
        let child = match is_primacy {
            true => priority::spawn(command),
            false => command.spawn(),
        };
        let child =
            child.with_context(|| format!("cannot run {}", self.command.program.display()))?;
        self.process = Some(child);
        Ok(())
    }

    /// The agent's pid, while it runs.
    pub fn pid(&self) -> Option<Pid> {
        let pid = Pid::from_raw(i32::try_from(self.process.as_ref()?.id()).ok()?);
        processes::alive(pid).then_some(pid)
    }

    /// The postmaster's pid, while it runs.
    pub fn postmaster_pid(&self) -> Option<Pid> {
        processes::postmaster_pid(&self.data_dir())
    }

    pub fn signal(&self, signal: Signal) -> Result<()> {
        let pid = self
            .pid()
            .with_context(|| format!("the agent of {} does not run", self.name))?;
        processes::signal(pid, signal);
        Ok(())
    }

    pub fn sigstop(&self) -> Result<()> {
        self.signal(Signal::SIGSTOP)
    }

    pub fn sigcont(&self) -> Result<()> {
        self.signal(Signal::SIGCONT)
    }

    pub fn sighup(&self) -> Result<()> {
        self.signal(Signal::SIGHUP)
    }

    /// Kills the agent but not its children.
    pub async fn sigkill(&mut self) -> Result<()> {
        self.signal(Signal::SIGKILL)?;
        self.wait_exit(Duration::from_secs(10)).await?;
        Ok(())
    }

    /// Sends SIGTERM and waits for the agent to exit.
    pub async fn sigterm(&mut self, within: Duration) -> Result<ExitStatus> {
        self.signal(Signal::SIGTERM)?;
        self.wait_exit(within).await
    }

    pub async fn wait_exit(&mut self, within: Duration) -> Result<ExitStatus> {
        let name = self.name.clone();
        let Some(mut child) = self.process.take() else {
            bail!("the agent of {name} was not started")
        };
        let ended = tokio::time::timeout(within, async {
            loop {
                if let Some(status) = child.try_wait()? {
                    return Ok::<_, std::io::Error>(status);
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        })
        .await;
        match ended {
            Ok(status) => Ok(status?),
            Err(_) => {
                self.process = Some(child);
                bail!("the agent of {name} did not end within {within:?}")
            }
        }
    }

    /// Kills only the postmaster. Its children exit on their own.
    pub fn sigkill_postmaster(&self) -> Result<Pid> {
        let pid = self
            .postmaster_pid()
            .with_context(|| format!("no postmaster runs on {}", self.name))?;
        processes::signal(pid, Signal::SIGKILL);
        Ok(pid)
    }

    /// All processes of the member.
    pub fn node(&self) -> Node {
        let with_children = |root: Option<Pid>| -> BTreeSet<Pid> {
            let below = root.into_iter().flat_map(processes::descendants);
            root.into_iter().chain(below).collect()
        };
        let server = with_children(self.postmaster_pid());
        let mut agent = with_children(self.pid());
        agent.retain(|pid| !server.contains(pid));
        Node { agent, server }
    }

    /// Simulates the loss of the host: kills the agent, the server, and all their descendants.
    pub async fn kill_node(&mut self) -> Result<()> {
        let postmaster = self.postmaster_pid();
        let Node { agent, server } = self.node();
        if self.pid().is_some() {
            self.sigkill().await?;
        }
        for pid in server.into_iter().chain(agent) {
            processes::signal(pid, Signal::SIGKILL);
        }
        let what = format!("the server of {} to be dead", self.name);
        wait_until(&what, Duration::from_secs(10), async || {
            ensure!(
                postmaster.is_none_or(|pid| !processes::alive(pid)),
                "the postmaster is alive"
            );
            Ok(())
        })
        .await
    }

    /// Returns the status code of `OPTIONS path`, which is HAProxy's health check.
    pub async fn check(&self, path: &str) -> Result<u16> {
        Ok(self
            .request("OPTIONS", path, None, RESPONSE_TIMEOUT)
            .await?
            .status)
    }

    /// Returns the JSON response to `GET path`.
    pub async fn get(&self, path: &str) -> Result<Value> {
        self.request("GET", path, None, RESPONSE_TIMEOUT)
            .await?
            .json()
    }

    /// Sends a REST request with a timeout that is long enough for a switchover.
    pub async fn send(&self, method: &str, path: &str, body: &Value) -> Result<Response> {
        self.request(method, path, Some(body), OPERATION_TIMEOUT)
            .await
    }

    async fn request(
        &self,
        method: &str,
        path: &str,
        body: Option<&Value>,
        within: Duration,
    ) -> Result<Response> {
        let port = self.rest_port;
        match &self.certificates {
            None => http::request(port, method, path, body, within).await,
            Some(certificates) => certificates.request(port, method, path, body, within).await,
        }
    }
}
