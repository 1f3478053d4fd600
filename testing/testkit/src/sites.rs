//! Two clusters with stores of their own, of which one is the standby cluster of the other.

use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use serde_json::json;
use tokio::process::Command;

use crate::{ClusterBuilder, Pid, Signal, Target, TestCluster, Writer, processes, sql, wait_until};

/// The slot from which the second site streams at first.
const SLOT: &str = "west";

/// Site 0 begins as the primary site.
#[derive(Debug)]
pub struct Sites(pub [TestCluster; 2]);

impl Sites {
    /// Starts both sites, each with up to three members, and waits until all stream.
    pub async fn start(builder: impl Fn() -> ClusterBuilder, members: usize) -> Result<Self> {
        let east = builder()
            .names(&["e1", "e2", "e3"][..members])
            .dynamic("slots", json!({SLOT: {"type": "physical"}}))
            .dynamic("synchronous_mode", json!(members > 1))
            .start()
            .await?;
        let ports: Vec<_> = east
            .agents
            .iter()
            .map(|it| it.postgres_port.to_string())
            .collect();
        let hosts = vec!["127.0.0.1"; members].join(",");
        let section = json!({"host": hosts, "port": ports.join(","), "primary_slot_name": SLOT});
        let mut west = builder()
            .names(&["w1", "w2", "w3"][..members])
            .dynamic("standby_cluster", section)
            .dynamic("synchronous_mode", json!(members > 1))
            .prepare()
            .await?;
        west.start_all()?;
        let sites = Sites([east, west]);
        sites.wait_primary_site(0).await?;
        Ok(sites)
    }

    /// Waits until this site is healthy, and all members of the other one stream on its timeline. Returns the port of the primary.
    pub async fn wait_primary_site(&self, site: usize) -> Result<u16> {
        let (cluster, other) = (&self.0[site], &self.0[1 - site]);
        let primary = &cluster.agents[cluster.wait_healthy().await?];
        wait_until(
            "the other site to stream",
            other.timing.recovery(),
            async || {
                let timeline = &primary.get("/patroni").await?["timeline"];
                let mut has_leader = false;
                for agent in &other.agents {
                    let status = agent.get("/patroni").await?;
                    let streams = status["replication_state"] == "streaming";
                    ensure!(streams && status["timeline"] == *timeline, "{status}");
                    has_leader |= status["role"] == "standby_leader";
                }
                ensure!(has_leader, "no standby leader");
                Ok(primary.postgres_port)
            },
        )
        .await
    }

    /// Starts a writer on every server, and waits for a commit. Their numbers begin at `first`.
    pub async fn writers(&self, first: i32) -> Result<Vec<Writer>> {
        let agents = self.0.iter().flat_map(|it| &it.agents);
        let start = |(number, port)| Writer::start(number, Target::Server(port));
        let writers: Vec<_> = (first..)
            .zip(agents.map(|it| it.postgres_port))
            .map(start)
            .collect();
        self.wait_progress(&writers).await?;
        Ok(writers)
    }

    /// Waits until one of the writers has made further commits.
    pub async fn wait_progress(&self, writers: &[Writer]) -> Result<()> {
        let count = || writers.iter().map(Writer::acknowledged).sum::<usize>();
        let before = count();
        wait_until("further commits", self.0[0].timing.recovery(), async || {
            ensure!(count() > before + 10, "{} commits", count());
            Ok(())
        })
        .await
    }

    /// Returns `switchover-site --force` away from this site, with its output in pipes.
    pub fn switch_from(&self, site: usize) -> Command {
        let cluster = &self.0[site];
        let mut command = Command::from(cluster.scratch().command(&cluster.executable));
        command
            .args(["switchover-site", "--force", "-c"])
            .arg(&cluster.agents[0].config)
            .arg("--to")
            .arg(&self.0[1 - site].agents[0].config)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true);
        command
    }

    /// Freezes the WAL receiver of this site's standby leader. As after a link has gone silent, it still reports that it streams.
    pub async fn cut_link_to(&self, site: usize) -> Result<CutLink> {
        for agent in &self.0[site].agents {
            if agent.check("/standby-leader").await? == 200 {
                let query = "select pid::text from pg_stat_wal_receiver";
                let pid = Pid::from_raw(sql::text(agent.postgres_port, query).await?.parse()?);
                processes::signal(pid, Signal::SIGSTOP);
                return Ok(CutLink(pid));
            }
        }
        None.context("the site has no standby leader")
    }

    pub fn pass(self) {
        self.0.into_iter().for_each(TestCluster::pass);
    }
}

/// Repairs the link when it is dropped.
#[derive(Debug)]
pub struct CutLink(Pid);

impl Drop for CutLink {
    fn drop(&mut self) {
        processes::signal(self.0, Signal::SIGCONT);
    }
}
