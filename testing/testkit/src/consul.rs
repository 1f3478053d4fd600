//! A real Consul cluster whose servers can be frozen, killed, and started again.

use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use nix::unistd::Pid;
use serde_json::{Value, json};

use crate::daemon::Daemon;
use crate::disk::Disk;
use crate::http;
use crate::network::{self, Machine, Network, free_port};
use crate::scratch::Scratch;
use crate::wait::wait_until;

/// Installed by `scripts/program.sh`.
const CONSUL: &str = "/var/tmp/primacy-test-consul/usr/bin/consul";

/// Maximum time for a start or an election on a busy machine.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum time for the catalog to show the state of a service.
///
/// A Consul agent suspends its synchronization with the servers while it registers a service. If a full synchronization is due at that
/// moment, the agent publishes no results of checks for 15 to 30 s. Full synchronizations are frequent just after the agent starts.
pub const CATALOG_TIMEOUT: Duration = Duration::from_secs(60);

/// Three Consul servers, plus a client agent if there is no test network. Dropping the cluster removes its processes and data.
#[derive(Debug)]
pub struct ConsulCluster {
    scratch: Scratch,
    /// The servers first.
    agents: Vec<Agent>,
    /// The file systems of the servers' data, if they can hang.
    disks: Vec<Disk>,
    settings: Value,
}

#[derive(Debug)]
struct Agent {
    machine: Option<Machine>,
    is_server: bool,
    http_port: u16,
    dns_port: u16,
    server_port: u16,
    serf_port: u16,
    process: Daemon,
}

impl Agent {
    fn new(machine: Option<Machine>, is_server: bool) -> Result<Self> {
        Ok(Agent {
            is_server,
            http_port: free_port(&machine)?,
            dns_port: free_port(&machine)?,
            server_port: free_port(&machine)?,
            serf_port: free_port(&machine)?,
            process: Daemon::default(),
            machine,
        })
    }

    fn address(&self) -> Ipv4Addr {
        network::address_of(&self.machine)
    }
}

impl ConsulCluster {
    /// Starts the cluster with these settings in addition, and waits until it has a leader.
    pub async fn start(settings: Value) -> Result<Self> {
        let agents = [true, true, true, false].map(|is_server| Agent::new(None, is_server));
        Self::run(agents.into_iter().collect::<Result<_>>()?, settings, false).await
    }

    /// Like [`Self::start`], with each server's data on a disk that can hang.
    pub async fn start_on_disks(settings: Value) -> Result<Self> {
        let agents = [true, true, true, false].map(|is_server| Agent::new(None, is_server));
        Self::run(agents.into_iter().collect::<Result<_>>()?, settings, true).await
    }

    /// Starts one server on each of the network's first three machines.
    pub async fn start_on(network: &Network) -> Result<Self> {
        let agents = (0..3).map(|index| Agent::new(Some(network.machine(index).clone()), true));
        Self::run(agents.collect::<Result<_>>()?, json!({}), false).await
    }

    async fn run(agents: Vec<Agent>, settings: Value, on_disks: bool) -> Result<Self> {
        let mut cluster = ConsulCluster {
            scratch: Scratch::new()?,
            agents,
            disks: Vec::new(),
            settings,
        };
        if on_disks {
            let account = cluster.scratch.account();
            cluster.disks = Disk::mount_for_servers(&cluster.data_dirs(), account)?;
        }
        cluster.start_all()?;
        cluster.wait_healthy().await?;
        Ok(cluster)
    }

    /// Returns the HTTP address for a member: that of the Consul agent on its machine, or else of the client agent.
    pub fn host(&self, member: usize) -> String {
        let own = self.agents.get(member).filter(|it| it.machine.is_some());
        let agent = own.unwrap_or(&self.agents[self.agents.len() - 1]);
        format!("{}:{}", agent.address(), agent.http_port)
    }

    /// Sends a request to the Consul agent of a member, and returns the response.
    pub async fn request(&self, member: usize, method: &str, path: &str) -> Result<http::Response> {
        let host = self.host(member);
        let (_, port) = host.rsplit_once(':').context("no port")?;
        let answer = http::request(port.parse()?, method, path, None, TEST_TIMEOUT).await?;
        ensure!(answer.status == 200, "{path}: {}", answer.body);
        Ok(answer)
    }

    /// Returns the DNS port of the client agent.
    pub fn dns_port(&self) -> u16 {
        self.agents[self.agents.len() - 1].dns_port
    }

    pub fn ports(&self) -> Vec<u16> {
        let ports = |agent: &Agent| [agent.http_port, agent.server_port, agent.serf_port];
        self.agents.iter().flat_map(ports).collect()
    }

    pub fn data_dirs(&self) -> Vec<PathBuf> {
        let dir = |server| self.scratch.path().join(format!("consul{server}/data"));
        (0..3).map(dir).collect()
    }

    /// Starts every agent that does not run, with the data that it had if it ran before.
    pub fn start_all(&self) -> Result<()> {
        (0..self.agents.len()).try_for_each(|agent| self.start_agent(agent))
    }

    fn start_agent(&self, index: usize) -> Result<()> {
        let agent = &self.agents[index];
        let address = agent.address().to_string();
        let servers = self.agents.iter().filter(|it| it.is_server);
        let join: Vec<String> = servers
            .map(|it| format!("{}:{}", it.address(), it.serf_port))
            .collect();
        let dir = self.scratch.path().join(format!("consul{index}"));
        self.scratch.account().create_dir(&dir)?;
        let mut settings = json!({
            "node_name": format!("consul{index}"),
            "server": agent.is_server,
            "data_dir": dir.join("data"),
            "bind_addr": address,
            "client_addr": address,
            "retry_join": join,
            "retry_interval": "1s",
            "ports": {
                "http": agent.http_port, "dns": agent.dns_port, "server": agent.server_port,
                "serf_lan": agent.serf_port, "serf_wan": -1, "grpc": -1,
            },
            "performance": {"raft_multiplier": 1},
            // Killed servers must be able to rejoin.
            "autopilot": {"cleanup_dead_servers": false},
            "leave_on_terminate": false,
            "disable_update_check": true,
        });
        if agent.is_server {
            settings["bootstrap_expect"] = json!(join.len());
        }
        for (key, value) in self.settings.as_object().into_iter().flatten() {
            settings[key] = value.clone();
        }
        let file = dir.join("consul.json");
        std::fs::write(&file, settings.to_string())?;
        agent.process.start(&dir.join("consul.log"), || {
            let machine = agent.machine.as_ref();
            let mut command = self.scratch.command_on(machine, CONSUL);
            command.arg("agent").arg("-config-file").arg(file);
            command
        })
    }

    /// Kills a server. Nothing happens if it does not run.
    pub fn kill_server(&self, server: usize) -> Result<()> {
        self.agents[server].process.kill()
    }

    /// Sends SIGSTOP to a server. Its connections stay open.
    pub fn freeze_server(&self, server: usize) {
        self.agents[server].process.signal(Signal::SIGSTOP);
    }

    pub fn thaw_server(&self, server: usize) {
        self.agents[server].process.signal(Signal::SIGCONT);
    }

    /// The disk of a server.
    ///
    /// # Errors
    /// The cluster was not started by [`ConsulCluster::start_on_disks`].
    pub fn disk(&self, server: usize) -> Result<&Disk> {
        let disk = self.disks.get(server);
        disk.context("the server has no disk of its own")
    }

    pub fn pid(&self, server: usize) -> Option<Pid> {
        self.agents[server].process.pid()
    }

    pub async fn leader(&self) -> Result<usize> {
        let mut last = json!(null);
        for agent in self.agents.iter().filter(|it| it.process.is_running()) {
            let path = "/v1/status/leader";
            let Ok(answer) =
                http::request(agent.http_port, "GET", path, None, RESPONSE_TIMEOUT).await
            else {
                continue;
            };
            last = answer.json().unwrap_or_default();
            let is_it =
                |it: &Agent| last == format!("{}:{}", it.address(), it.server_port).as_str();
            if let Some(leader) = self.agents.iter().position(is_it) {
                return Ok(leader);
            }
        }
        Err(anyhow::anyhow!("Consul has no leader: {last}"))
    }

    /// Waits until every running agent reaches a leader.
    pub async fn wait_healthy(&self) -> Result<()> {
        wait_until("Consul to be healthy", TEST_TIMEOUT, async || {
            for agent in self.agents.iter().filter(|it| it.process.is_running()) {
                let answer = http::request(
                    agent.http_port,
                    "GET",
                    "/v1/kv/?keys&consistent",
                    None,
                    RESPONSE_TIMEOUT,
                )
                .await?;
                ensure!(matches!(answer.status, 200 | 404), "{}", answer.body);
            }
            self.leader().await.map(drop)
        })
        .await
    }

    pub fn log(&self, agent: usize) -> PathBuf {
        self.scratch
            .path()
            .join(format!("consul{agent}/consul.log"))
    }
}
