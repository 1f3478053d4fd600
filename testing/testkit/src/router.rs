//! Runs `primacy router` in front of a test cluster.

use std::path::PathBuf;
use std::process::ExitStatus;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use nix::unistd::Pid;
use serde_json::{Value, json};

use crate::cluster::{TestCluster, merge};
use crate::daemon::Daemon;
use crate::scratch::Scratch;
use crate::sql::{self, SUPERUSER, SUPERUSER_PASSWORD};
use crate::wait::wait_until;
use crate::{http, ports, processes};

/// Maximum time for a start, an exit, or a response. It allows for a machine that stalls for seconds.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Rules for a cluster on a network. The usual ones have `samehost`, which a router cannot evaluate.
pub const NETWORK_RULES: [&str; 3] = [
    "local all all scram-sha-256",
    "host all all all scram-sha-256",
    "host replication all all scram-sha-256",
];

/// A router on the loopback. It is killed on drop. Its log then goes to the test's output, which is shown if the test fails.
#[derive(Debug)]
pub struct Router {
    /// Connections to this port reach the primary.
    pub port: u16,
    pub read_port: u16,
    pub http_port: u16,
    pub config: PathBuf,
    executable: PathBuf,
    process: Daemon,
}

impl Router {
    /// Starts a router with the first member's file, and waits until a login through it succeeds.
    pub async fn start(cluster: &TestCluster) -> Result<Self> {
        Self::start_with(cluster, json!({})).await
    }

    /// As [`Self::start`], with more keys of the section `router`.
    pub async fn start_with(cluster: &TestCluster, section: Value) -> Result<Self> {
        let file = std::fs::read_to_string(&cluster.agents[0].config)?;
        let router = Self::spawn(cluster, &file, section).await?;
        router.wait_primary().await?;
        Ok(router)
    }

    /// Starts a router with the file of an application's host, into which `more` is merged. It does not wait for a primary.
    pub async fn start_minimal(cluster: &TestCluster, more: Value) -> Result<Self> {
        let first = &cluster.agents[0];
        let mut file = json!({
            "router": {"members": [format!("{}:{}", first.address(), first.rest_port)]},
            "postgresql": {"authentication": {"superuser": {"username": SUPERUSER, "password": SUPERUSER_PASSWORD}}},
        });
        merge(&mut file, more);
        let section = file["router"].take();
        let sections = file.as_object().into_iter().flatten();
        let text: String = sections
            .filter(|(key, _)| *key != "router")
            .map(|(key, value)| format!("{key}: {value}\n"))
            .collect();
        Self::spawn(cluster, &text, section).await
    }

    /// Starts a router with `file` and a section `router`, and waits until it listens.
    pub async fn spawn(cluster: &TestCluster, file: &str, more: Value) -> Result<Self> {
        let (port, read_port, http_port) = (ports::free()?, ports::free()?, ports::free()?);
        let mut section = json!({
            "listen": format!("127.0.0.1:{port}"),
            "read_listen": format!("127.0.0.1:{read_port}"),
            "http_listen": format!("127.0.0.1:{http_port}"),
        });
        merge(&mut section, more);
        let scratch = cluster.scratch();
        let config = scratch.path().join(format!("router-{port}.yml"));
        let text = format!("{file}\nrouter: {section}\n");
        scratch.account().write(&config, &text)?;
        let router = Self {
            port,
            read_port,
            http_port,
            config,
            executable: cluster.executable.clone(),
            process: Daemon::default(),
        };
        router.start_again(scratch).await?;
        Ok(router)
    }

    /// Starts the process unless it runs, and waits until it listens.
    pub async fn start_again(&self, scratch: &Scratch) -> Result<()> {
        self.process.start(&self.log_file(), || {
            let mut command = scratch.command(&self.executable);
            command.arg("router").arg(&self.config);
            command
        })?;
        wait_until("the router to listen", TIMEOUT, async || {
            ensure!(self.get("/health").await?.status == 200, "it is stopping");
            Ok(())
        })
        .await
    }

    /// Waits until the superuser can log in through the router.
    pub async fn wait_primary(&self) -> Result<()> {
        wait_until("a login through the router", TIMEOUT, async || {
            sql::connect(self.port, "test").await.map(drop)
        })
        .await
    }

    pub async fn get(&self, path: &str) -> Result<http::Response> {
        http::request(self.http_port, "GET", path, None, TIMEOUT).await
    }

    /// Returns the sum of the samples whose lines start with `prefix`: a metric's name, which its first labels may follow.
    pub async fn metric(&self, prefix: &str) -> Result<f64> {
        let metrics = self.get("/metrics").await?.body;
        let lines = metrics.lines().filter(|line| line.starts_with(prefix));
        lines
            .map(|line| {
                let value = line.rsplit(' ').next().unwrap_or_default();
                value.parse::<f64>().with_context(|| line.to_owned())
            })
            .sum()
    }

    /// Returns the log, including earlier runs.
    pub fn log(&self) -> String {
        let log = std::fs::read(self.log_file()).unwrap_or_default();
        String::from_utf8_lossy(&log).into_owned()
    }

    fn log_file(&self) -> PathBuf {
        self.config.with_extension("log")
    }

    pub fn pid(&self) -> Option<Pid> {
        self.process.pid().filter(|pid| processes::alive(*pid))
    }

    pub fn signal(&self, signal: Signal) {
        self.process.signal(signal);
    }

    /// Ends the router without printing its log, unless a session has had an internal error.
    pub fn pass(self) -> Result<()> {
        ensure!(
            !self.log().contains("panicked"),
            "the router had an internal error"
        );
        Ok(std::fs::remove_file(self.log_file())?)
    }

    pub fn kill(&self) -> Result<()> {
        self.process.kill()
    }

    pub async fn wait_exit(&self) -> Result<ExitStatus> {
        wait_until("the router to exit", TIMEOUT, async || {
            self.process.exit_status()?.context("it runs")
        })
        .await
    }
}

impl Drop for Router {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let log = self.log();
        if log.is_empty() {
            return;
        }
        let lines: Vec<&str> = log.lines().collect();
        eprintln!("--- {} ({} lines)", self.log_file().display(), lines.len());
        for line in &lines[lines.len().saturating_sub(120)..] {
            eprintln!("{line}");
        }
    }
}
