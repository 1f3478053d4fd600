//! A real ZooKeeper ensemble whose members can be frozen, killed, and started again.

use std::fmt::Write;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use nix::unistd::Pid;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::certificates::Certificates;
use crate::daemon::Daemon;
use crate::disk::Disk;
use crate::network::{self, Machine, Network, free_port};
use crate::scratch::Scratch;
use crate::wait::wait_until;

/// The class path: Debian's ZooKeeper, an undeclared Netty dependency, and a logger that writes to standard error.
const CLASSES: &str = "/usr/share/java/zookeeper.jar:/usr/share/java/netty-codec.jar:/usr/share/java/slf4j-simple.jar";

/// Maximum time for three JVMs to start, or for an election, on a busy machine.
const TEST_TIMEOUT: Duration = Duration::from_secs(90);

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The user `demo` with the password `sécret`, for SASL.
const USERS: &str =
    "Server { org.apache.zookeeper.server.auth.DigestLoginModule required user_demo=\"sécret\"; };";

/// Three servers, or one. Dropping the ensemble removes their processes and data.
#[derive(Debug)]
pub struct Ensemble {
    scratch: Scratch,
    servers: Vec<Server>,
    /// The file systems of the servers' data, if they can hang.
    disks: Vec<Disk>,
    certificates: Option<Certificates>,
    /// Lines of `zoo.cfg` that override the usual ones.
    settings: String,
}

#[derive(Debug)]
struct Server {
    machine: Option<Machine>,
    client_port: u16,
    tls_port: u16,
    peer_port: u16,
    election_port: u16,
    process: Daemon,
}

impl Server {
    fn new(machine: Option<Machine>) -> Result<Self> {
        Ok(Server {
            client_port: free_port(&machine)?,
            tls_port: free_port(&machine)?,
            peer_port: free_port(&machine)?,
            election_port: free_port(&machine)?,
            process: Daemon::default(),
            machine,
        })
    }

    fn address(&self) -> Ipv4Addr {
        network::address_of(&self.machine)
    }

    /// Returns the output of the `srvr` command.
    async fn status(&self) -> Result<String> {
        let asking = async {
            let mut stream = TcpStream::connect((self.address(), self.client_port)).await?;
            stream.write_all(b"srvr").await?;
            let mut status = String::new();
            stream.read_to_string(&mut status).await?;
            anyhow::Ok(status)
        };
        timeout(RESPONSE_TIMEOUT, asking).await?
    }
}

impl Ensemble {
    /// Starts the ensemble, and waits until it has a leader.
    pub async fn start() -> Result<Self> {
        Self::start_with(3, "").await
    }

    /// Starts this many servers, with more lines in their `zoo.cfg`.
    pub async fn start_with(servers: usize, settings: &str) -> Result<Self> {
        Self::run(vec![None; servers], false, false, settings).await
    }

    /// As [`Ensemble::start`], with the data of each server on a disk that can hang.
    pub async fn start_on_disks() -> Result<Self> {
        Self::run(vec![None; 3], false, true, "").await
    }

    /// As [`Ensemble::start`]; the servers also have ports for TLS, where they ask for a certificate.
    pub async fn start_with_tls() -> Result<Self> {
        Self::run(vec![None; 3], true, false, "").await
    }

    /// Starts one server on each of the network's first three machines.
    pub async fn start_on(network: &Network) -> Result<Self> {
        let machines = [0, 1, 2].map(|index| Some(network.machine(index).clone()));
        Self::run(machines.into(), false, false, "").await
    }

    async fn run(
        machines: Vec<Option<Machine>>,
        with_tls: bool,
        on_disks: bool,
        settings: &str,
    ) -> Result<Self> {
        let scratch = Scratch::new()?;
        let certificates = with_tls.then(|| Certificates::issue(&scratch));
        let mut ensemble = Ensemble {
            certificates: certificates.transpose()?,
            servers: machines
                .into_iter()
                .map(Server::new)
                .collect::<Result<_>>()?,
            disks: Vec::new(),
            settings: settings.into(),
            scratch,
        };
        if on_disks {
            let account = ensemble.scratch.account();
            ensemble.disks = Disk::mount_for_servers(&ensemble.data_dirs(), account)?;
        }
        ensemble.start_all()?;
        ensemble.wait_healthy().await?;
        Ok(ensemble)
    }

    /// A server's address for clients.
    pub fn host(&self, server: usize) -> String {
        let server = &self.servers[server];
        format!("{}:{}", server.address(), server.client_port)
    }

    /// A server's port for clients with TLS.
    pub fn tls_port(&self, server: usize) -> u16 {
        self.servers[server].tls_port
    }

    /// The certificates of an ensemble with TLS.
    pub fn certificates(&self) -> Option<&Certificates> {
        self.certificates.as_ref()
    }

    pub fn ports(&self) -> Vec<u16> {
        let ports = |it: &Server| [it.client_port, it.peer_port, it.election_port];
        self.servers.iter().flat_map(ports).collect()
    }

    pub fn data_dirs(&self) -> Vec<PathBuf> {
        (0..self.servers.len())
            .map(|server| self.data_dir(server))
            .collect()
    }

    fn data_dir(&self, server: usize) -> PathBuf {
        self.scratch.path().join(format!("zookeeper{server}"))
    }

    /// Starts every server that does not run, with the data that it had if it ran before.
    pub fn start_all(&self) -> Result<()> {
        (0..self.servers.len()).try_for_each(|server| self.start_server(server))
    }

    /// Restarts all servers, with these lines in their `zoo.cfg`.
    pub async fn restart_with(&mut self, settings: &str) -> Result<()> {
        self.settings = settings.into();
        (0..self.servers.len()).try_for_each(|server| self.kill_server(server))?;
        self.start_all()?;
        self.wait_healthy().await
    }

    fn start_server(&self, index: usize) -> Result<()> {
        let server = &self.servers[index];
        let dir = self.data_dir(index);
        let account = self.scratch.account();
        account.create_dir(&dir)?;
        account.write(&dir.join("myid"), &index.to_string())?;
        let mut settings = format!(
            "dataDir={}\nclientPort={}\nclientPortAddress={}\ntickTime=500\ninitLimit=20\nsyncLimit=10\n\
             maxSessionTimeout=60000\nadmin.enableServer=false\n4lw.commands.whitelist=srvr\n",
            dir.display(),
            server.client_port,
            server.address()
        );
        for (number, it) in self.servers.iter().enumerate() {
            let (peer, election) = (it.peer_port, it.election_port);
            writeln!(
                settings,
                "server.{number}={}:{peer}:{election}",
                it.address()
            )?;
        }
        if let Some(certificates) = &self.certificates {
            let (own, authority) = (
                certificates.file("member-both.pem"),
                certificates.file("ca.pem"),
            );
            write!(
                settings,
                "secureClientPort={}\nserverCnxnFactory=org.apache.zookeeper.server.NettyServerCnxnFactory\n\
                 ssl.keyStore.location={own}\nssl.keyStore.type=PEM\nssl.trustStore.location={authority}\n\
                 ssl.trustStore.type=PEM\nssl.hostnameVerification=false\n",
                server.tls_port
            )?;
        }
        let file = dir.join("zoo.cfg");
        account.write(&file, &(settings + &self.settings))?;
        let users = dir.join("jaas.conf");
        account.write(&users, USERS)?;
        let log = self.scratch.path().join(format!("zookeeper{index}.log"));
        server.process.start(&log, || {
            let mut command = self.scratch.command_on(server.machine.as_ref(), "java");
            // Reduce memory use and startup time.
            command.args([
                "-Xmx96m",
                "-XX:+UseSerialGC",
                "-XX:TieredStopAtLevel=1",
                "-cp",
                CLASSES,
            ]);
            command.arg(format!(
                "-Djava.security.auth.login.config={}",
                users.display()
            ));
            command.arg("org.apache.zookeeper.server.quorum.QuorumPeerMain");
            command.arg(file);
            command
        })
    }

    /// Kills a server. Nothing happens if it does not run.
    pub fn kill_server(&self, server: usize) -> Result<()> {
        self.servers[server].process.kill()
    }

    /// Stops a server: its connections stay, and it does not respond.
    pub fn freeze_server(&self, server: usize) {
        self.servers[server].process.signal(Signal::SIGSTOP);
    }

    pub fn thaw_server(&self, server: usize) {
        self.servers[server].process.signal(Signal::SIGCONT);
    }

    /// The disk of a server.
    ///
    /// # Errors
    /// The ensemble was not started by [`Ensemble::start_on_disks`].
    pub fn disk(&self, server: usize) -> Result<&Disk> {
        let disk = self.disks.get(server);
        disk.context("the server has no disk of its own")
    }

    pub fn pid(&self, server: usize) -> Option<Pid> {
        self.servers[server].process.pid()
    }

    pub async fn leader(&self) -> Result<usize> {
        for (index, server) in self.servers.iter().enumerate() {
            let status = server.status().await.unwrap_or_default();
            if status.contains("Mode: leader") || status.contains("Mode: standalone") {
                return Ok(index);
            }
        }
        None.context("ZooKeeper has no leader")
    }

    /// Waits until every running server follows a leader or leads.
    pub async fn wait_healthy(&self) -> Result<()> {
        wait_until("ZooKeeper to be healthy", TEST_TIMEOUT, async || {
            for server in self.servers.iter().filter(|it| it.process.is_running()) {
                let status = server.status().await?;
                ensure!(status.contains("Mode: "), "{status}");
            }
            self.leader().await.map(drop)
        })
        .await
    }
}
