//! Runs HAProxy in front of a test cluster, with the packaged sample configuration.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use tokio::net::TcpStream;

use crate::certificates::Certificates;
use crate::client::Client;
use crate::cluster::TestCluster;
use crate::ports;
use crate::sample::Sample;
use crate::wait::wait_until;

/// A running HAProxy. It ends with the cluster's scratch directory.
#[derive(Debug)]
pub struct HaProxy {
    /// Connections to this port reach the primary.
    pub primary_port: u16,
    /// Connections to this port reach a replica.
    pub replica_port: u16,
    pub process: Client,
    config: PathBuf,
}

impl HaProxy {
    /// Starts HAProxy in front of the three servers. It uses a client certificate if the agents require one.
    ///
    /// # Errors
    /// HAProxy is not installed (`make setup` does it), or does not listen within ten seconds.
    pub async fn start(cluster: &TestCluster) -> Result<Self> {
        let servers = cluster.agents.iter().map(|agent| agent.postgres_port);
        Self::start_before(cluster, &servers.collect::<Vec<_>>()).await
    }

    /// Like [`Self::start`], with one backend port for each member.
    pub async fn start_before(cluster: &TestCluster, servers: &[u16]) -> Result<Self> {
        Self::start_adapted(cluster, servers, Ok).await
    }

    /// Like [`Self::start_before`], with a change of the sample.
    pub async fn start_adapted(
        cluster: &TestCluster,
        servers: &[u16],
        adapt: impl FnOnce(Sample) -> Result<Sample>,
    ) -> Result<Self> {
        let (primary_port, replica_port) = (ports::free()?, ports::free()?);
        let mut sample = match &cluster.certificates {
            None => Sample::read("haproxy.cfg")?.with("*:7000", &local(ports::free()?))?,
            Some(certificates) => with_files(Sample::read("haproxy-tls.cfg")?, certificates)?,
        };
        let verdict = ports::free()?;
        sample = sample
            .with("127.0.0.1:7001", &local(verdict))?
            .with("port 7001", &format!("port {verdict}"))?
            .with("127.0.0.1:7002", &local(ports::free()?))?
            .with("*:5000", &local(primary_port))?
            .with("*:5001", &local(replica_port))?;
        for (number, (agent, server)) in (1..).zip(cluster.agents.iter().zip(servers)) {
            let (theirs, ours) = (
                format!("10.0.0.1{number}:5432"),
                format!("{}:{server}", agent.address()),
            );
            for check in ["check port", "maxconn 100 check port"] {
                let line = format!("{ours} {check} {}", agent.rest_port);
                sample = sample.with(&format!("{theirs} {check} 8008"), &line)?;
            }
            sample = sample.with(&theirs, &ours)?;
        }
        let scratch = cluster.scratch();
        let config = adapt(sample)?.write(scratch)?;
        let mut command = scratch.command("haproxy");
        command.args(["-db", "-f"]).arg(&config);
        let process = Client::start(scratch, "haproxy", command)?;
        wait_until("HAProxy to listen", Duration::from_secs(10), async || {
            TcpStream::connect(("127.0.0.1", primary_port)).await?;
            Ok(())
        })
        .await?;
        Ok(Self {
            primary_port,
            replica_port,
            process,
            config,
        })
    }

    /// Starts a new process that takes over the ports. The returned one keeps its sessions.
    pub fn reload(&mut self, cluster: &TestCluster) -> Result<Client> {
        let mut command = cluster.scratch().command("haproxy");
        command.args(["-db", "-f"]).arg(&self.config);
        command.args(["-sf", &self.process.pid().to_string()]);
        let new = Client::start(cluster.scratch(), "haproxy-reloaded", command)?;
        Ok(std::mem::replace(&mut self.process, new))
    }
}

fn with_files(sample: Sample, certificates: &Certificates) -> Result<Sample> {
    sample
        .with("/etc/haproxy/ca.pem", &certificates.file("ca.pem"))?
        .with(
            "/etc/haproxy/haproxy.pem",
            &certificates.file("client-both.pem"),
        )
}

fn local(port: u16) -> String {
    format!("127.0.0.1:{port}")
}
