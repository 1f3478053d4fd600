//! A real etcd cluster whose members can be frozen, killed and started again.

use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use nix::sys::signal::Signal;
use nix::unistd::Pid;
use serde_json::{Value, json};

use crate::daemon::Daemon;
use crate::disk::Disk;
use crate::http;
use crate::network::{self, Machine, Network, free_port};
use crate::scratch::Scratch;
use crate::wait::wait_until;

/// Maximum time for a start or an election on a busy machine.
const TEST_TIMEOUT: Duration = Duration::from_secs(30);

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// An etcd cluster. Dropping it removes its processes and data.
#[derive(Debug)]
pub struct EtcdCluster {
    scratch: Scratch,
    members: Vec<Member>,
    /// The file systems of the members' data, if they can hang.
    disks: Vec<Disk>,
    extra_arguments: Vec<String>,
}

#[derive(Debug)]
struct Member {
    machine: Option<Machine>,
    client_port: u16,
    peer_port: u16,
    /// Whether the member was added to the running cluster.
    is_added: bool,
    is_removed: bool,
    process: Daemon,
}

impl Member {
    fn new(machine: Option<Machine>) -> Result<Member> {
        Ok(Member {
            client_port: free_port(&machine)?,
            peer_port: free_port(&machine)?,
            machine,
            is_added: false,
            is_removed: false,
            process: Daemon::default(),
        })
    }

    fn address(&self) -> Ipv4Addr {
        network::address_of(&self.machine)
    }
}

impl EtcdCluster {
    /// Starts a cluster and waits until it has a leader.
    pub async fn start(members: usize) -> Result<Self> {
        Self::start_with(members, &[]).await
    }

    /// Like [`Self::start`], with extra arguments for every member.
    pub async fn start_with(members: usize, extra_arguments: &[&str]) -> Result<Self> {
        let machines = (0..members).map(|_| None).collect();
        Self::run(machines, extra_arguments, false).await
    }

    /// Like [`Self::start_with`], with each member's data on a disk that can hang.
    pub async fn start_on_disks(members: usize, extra_arguments: &[&str]) -> Result<Self> {
        let machines = (0..members).map(|_| None).collect();
        Self::run(machines, extra_arguments, true).await
    }

    /// Starts one member on each of the network's first three machines.
    pub async fn start_on(network: &Network, extra_arguments: &[&str]) -> Result<Self> {
        let machines = (0..3).map(|member| Some(network.machine(member).clone()));
        Self::run(machines.collect(), extra_arguments, false).await
    }

    pub(crate) async fn run(
        machines: Vec<Option<Machine>>,
        extra_arguments: &[&str],
        on_disks: bool,
    ) -> Result<Self> {
        let mut cluster = EtcdCluster {
            scratch: Scratch::new()?,
            members: machines
                .into_iter()
                .map(Member::new)
                .collect::<Result<_>>()?,
            disks: Vec::new(),
            extra_arguments: extra_arguments.iter().map(ToString::to_string).collect(),
        };
        if on_disks {
            let account = cluster.scratch.account();
            cluster.disks = Disk::mount_for_servers(&cluster.data_dirs(), account)?;
        }
        cluster.start_all()?;
        cluster.wait_healthy().await?;
        Ok(cluster)
    }

    pub fn members(&self) -> usize {
        self.members.len()
    }

    /// The member's address for clients: `127.0.0.1:2379`.
    pub fn host(&self, member: usize) -> String {
        let member = &self.members[member];
        format!("{}:{}", member.address(), member.client_port)
    }

    pub fn ports(&self) -> Vec<u16> {
        let ports = |member: &Member| [member.client_port, member.peer_port];
        self.members.iter().flat_map(ports).collect()
    }

    /// The URLs of all members, for clients.
    pub fn endpoints(&self) -> Vec<String> {
        (0..self.members.len())
            .map(|member| format!("http://{}", self.host(member)))
            .collect()
    }

    /// Starts a member, with the data that it had if it ran before. Nothing happens if it runs.
    ///
    /// # Errors
    /// etcd cannot be executed.
    pub fn start_member(&self, member: usize) -> Result<()> {
        let url = |member: &Member, port: u16| format!("http://{}:{port}", member.address());
        let peers = (0..).zip(&self.members);
        let peers: Vec<String> = peers
            .filter(|(_, member)| !member.is_removed)
            .map(|(index, member): (usize, _)| {
                format!("etcd{index}={}", url(member, member.peer_port))
            })
            .collect();
        let own = &self.members[member];
        let (client_url, peer_url) = (url(own, own.client_port), url(own, own.peer_port));
        let dir = self.scratch.path().join(format!("etcd{member}"));
        self.scratch.account().create_dir(&dir)?;
        let mut command = self.scratch.command_on(own.machine.as_ref(), "etcd");
        command.arg(format!("--name=etcd{member}"));
        command.arg(format!("--data-dir={}", dir.join("data").display()));
        command.arg(format!("--listen-client-urls={client_url}"));
        command.arg(format!("--advertise-client-urls={client_url}"));
        command.arg(format!("--listen-peer-urls={peer_url}"));
        command.arg(format!("--initial-advertise-peer-urls={peer_url}"));
        command.arg(format!("--initial-cluster={}", peers.join(",")));
        command.args(own.is_added.then_some("--initial-cluster-state=existing"));
        command.args(&self.extra_arguments);
        own.process.start(&dir.join("etcd.log"), || command)
    }

    /// Adds a member at a new address, and then removes and stops `old`.
    pub async fn replace_member(&mut self, old: usize) -> Result<()> {
        let change = async |port, path: &str, body: Value| {
            // etcd refuses a change until all members have been connected for five seconds.
            wait_until(path, TEST_TIMEOUT, async || {
                let answer = http::request(port, "POST", path, Some(&body), TEST_TIMEOUT).await?;
                ensure!(answer.status == 200, "{}", answer.body);
                answer.json()
            })
            .await
        };
        let mut new = Member::new(None)?;
        new.is_added = true;
        let (old_port, new_port) = (self.members[old].client_port, new.client_port);
        let peer = json!({"peerURLs": [format!("http://{}:{}", new.address(), new.peer_port)]});
        let added = change(old_port, "/v3beta/cluster/member/add", peer).await?;
        self.members.push(new);
        self.start_member(self.members.len() - 1)?;
        self.wait_healthy().await?;
        let id = json!({"ID": added["header"]["member_id"]});
        change(new_port, "/v3beta/cluster/member/remove", id).await?;
        self.members[old].is_removed = true;
        self.kill_member(old)?;
        self.wait_healthy().await
    }

    pub fn data_dirs(&self) -> Vec<PathBuf> {
        let dir = |member| self.scratch.path().join(format!("etcd{member}/data"));
        (0..self.members.len()).map(dir).collect()
    }

    /// Starts every member that does not run.
    pub fn start_all(&self) -> Result<()> {
        (0..self.members.len()).try_for_each(|member| self.start_member(member))
    }

    /// Kills a member. Nothing happens if it does not run.
    pub fn kill_member(&self, member: usize) -> Result<()> {
        self.members[member].process.kill()
    }

    /// Sends SIGSTOP to a member. Its connections stay open.
    pub fn freeze_member(&self, member: usize) {
        self.members[member].process.signal(Signal::SIGSTOP);
    }

    pub fn thaw_member(&self, member: usize) {
        self.members[member].process.signal(Signal::SIGCONT);
    }

    /// Freezes a member's disk and triggers a write. The member still responds to requests that need no disk.
    ///
    /// # Errors
    /// The cluster was not started by [`EtcdCluster::start_on_disks`].
    pub async fn hang_disk(&self, member: usize) -> Result<()> {
        self.disk(member)?.freeze()?;
        let body = json!({"key": BASE64_STANDARD.encode("/hanging"), "value": ""});
        let path = "/v3beta/kv/put";
        // There may be no response.
        let port = self.members[member].client_port;
        let _ = http::request(port, "POST", path, Some(&body), RESPONSE_TIMEOUT).await;
        Ok(())
    }

    /// The disk of a member.
    ///
    /// # Errors
    /// The cluster was not started by [`EtcdCluster::start_on_disks`].
    pub fn disk(&self, member: usize) -> Result<&Disk> {
        let disk = self.disks.get(member);
        disk.context("the member has no disk of its own")
    }

    pub fn pid(&self, member: usize) -> Option<Pid> {
        self.members[member].process.pid()
    }

    /// Creates the cluster again, empty, with the same members and URLs. Another token gives it another cluster id.
    ///
    /// # Errors
    /// As [`EtcdCluster::start`], and if the data cannot be deleted.
    pub async fn create_again(&mut self, token: &str) -> Result<()> {
        for number in 0..self.members.len() {
            self.kill_member(number)?;
            let data = self.scratch.path().join(format!("etcd{number}/data"));
            std::fs::remove_dir_all(data)?;
        }
        self.extra_arguments
            .push(format!("--initial-cluster-token={token}"));
        self.start_all()?;
        self.wait_healthy().await
    }

    /// Returns the member that reports itself as the leader.
    pub async fn leader(&self) -> Result<usize> {
        for (number, member) in self.members.iter().enumerate() {
            if !member.process.is_running() {
                continue;
            }
            let path = "/v3beta/maintenance/status";
            let Ok(answer) = http::request(
                member.client_port,
                "POST",
                path,
                Some(&json!({})),
                RESPONSE_TIMEOUT,
            )
            .await
            else {
                continue;
            };
            let status = answer.json()?;
            if status["leader"].is_string() && status["leader"] == status["header"]["member_id"] {
                return Ok(number);
            }
        }
        bail!("etcd has no leader")
    }

    /// Deletes an existing key.
    ///
    /// # Errors
    /// The first member does not answer, or there is no such key.
    pub async fn delete(&self, key: &str) -> Result<()> {
        let body = json!({"key": BASE64_STANDARD.encode(key)});
        let port = self.members[0].client_port;
        let path = "/v3beta/kv/deleterange";
        let answer = http::request(port, "POST", path, Some(&body), RESPONSE_TIMEOUT).await?;
        ensure!(answer.json()?["deleted"] == "1", "{}", answer.body);
        Ok(())
    }

    /// Returns the whole seconds until the lease of this key expires.
    pub async fn lease_left(&self, key: &str) -> Result<Duration> {
        let port = self.members[self.leader().await?].client_port;
        let post = async |path, body| {
            let answer = http::request(port, "POST", path, Some(&body), RESPONSE_TIMEOUT).await?;
            answer.json()
        };
        let range = json!({"key": BASE64_STANDARD.encode(key)});
        let lease = json!({"ID": post("/v3beta/kv/range", range).await?["kvs"][0]["lease"]});
        let answer = post("/v3beta/kv/lease/timetolive", lease).await?;
        let seconds = answer["TTL"].as_str().unwrap_or_default().parse()?;
        Ok(Duration::from_secs(seconds))
    }

    /// Raises or ends the alarm with which etcd refuses writes at its quota.
    pub async fn set_full(&self, is_full: bool) -> Result<()> {
        let action = if is_full { "ACTIVATE" } else { "DEACTIVATE" };
        let body = json!({"action": action, "memberID": "1", "alarm": "NOSPACE"});
        let (port, path) = (self.members[0].client_port, "/v3beta/maintenance/alarm");
        let answer = http::request(port, "POST", path, Some(&body), RESPONSE_TIMEOUT).await?;
        ensure!(answer.status == 200, "{}", answer.body);
        Ok(())
    }

    /// The running members' metrics, in Prometheus' text format.
    pub async fn metrics(&self) -> Result<Vec<String>> {
        let mut metrics = Vec::new();
        for member in &self.members {
            if member.process.is_running() {
                let answer = http::request(
                    member.client_port,
                    "GET",
                    "/metrics",
                    None,
                    RESPONSE_TIMEOUT,
                )
                .await?;
                metrics.push(answer.body);
            }
        }
        Ok(metrics)
    }

    /// Waits until every running member sees a leader and serves.
    pub async fn wait_healthy(&self) -> Result<()> {
        wait_until("etcd to be healthy", TEST_TIMEOUT, async || {
            for (number, member) in self.members.iter().enumerate() {
                if member.process.is_running() {
                    let health =
                        http::request(member.client_port, "GET", "/health", None, RESPONSE_TIMEOUT)
                            .await?;
                    ensure!(health.status == 200, "member {number}: {}", health.body);
                }
            }
            self.leader().await.map(drop)
        })
        .await
    }
}
