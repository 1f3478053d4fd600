//! A `primacy upgrade` that runs while the test injects faults.

use std::fs::File;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use primacy_testkit::{Pid, Signal, TestCluster, processes, wait_until};
use tokio::process::{Child, Command};

/// Maximum time for the checks, or for the rest of an upgrade, on a busy machine.
pub(super) const TIMEOUT: Duration = Duration::from_secs(240);

pub(super) struct Running {
    child: Child,
    output: PathBuf,
}

impl Running {
    /// Starts an upgrade to the target version. Its limit for the outage suits a busy machine, unless `arguments` has another.
    pub(super) fn upgrade(cluster: &TestCluster, arguments: &[&str]) -> Result<Self> {
        let to = super::target()?.0.to_string();
        let usual = ["--to", &to, "--max-outage", "200"];
        Running::start(cluster, &[&usual, arguments].concat())
    }

    pub(super) fn start(cluster: &TestCluster, arguments: &[&str]) -> Result<Self> {
        let name = format!("upgrade-{}.out", jiff::Timestamp::now().as_microsecond());
        let output = cluster.scratch().path().join(name);
        let file = File::create(&output)?;
        let child = Command::from(cluster.scratch().command(&cluster.executable))
            .envs(cluster.store.environment())
            .args(["upgrade", "--force", "-c"])
            .arg(&cluster.agents[0].config)
            .args(arguments)
            .stdin(Stdio::null())
            .stdout(file.try_clone()?)
            .stderr(file)
            .kill_on_drop(true)
            .spawn()?;
        Ok(Running { child, output })
    }

    fn output(&self) -> String {
        std::fs::read_to_string(&self.output).unwrap_or_default()
    }

    /// Waits until the command has printed `text`.
    pub(super) async fn wait_for(&mut self, text: &str) -> Result<()> {
        let (child, path) = (std::cell::RefCell::new(&mut self.child), &self.output);
        let output = wait_until(text, TIMEOUT, async || {
            let has_ended = child.borrow_mut().try_wait()?.is_some();
            let output = std::fs::read_to_string(path)?;
            ensure!(has_ended || output.contains(text), "{output}");
            Ok(output)
        });
        let output = output.await?;
        ensure!(output.contains(text), "no {text:?} in:\n{output}");
        Ok(())
    }

    /// Waits until the leader's `pg_upgrade` has started a server, and freezes it.
    pub(super) async fn freeze_pg_upgrade(
        &mut self,
        cluster: &TestCluster,
        leader: usize,
    ) -> Result<Pid> {
        self.wait_for("  converting  ").await?;
        let agent = &cluster.agents[leader];
        let is_pg_upgrade = |pid: &Pid| {
            std::fs::read_to_string(format!("/proc/{pid}/comm"))
                .is_ok_and(|it| it == "pg_upgrade\n")
        };
        let pid = wait_until("pg_upgrade", TIMEOUT, async || {
            processes::postmaster_pid(&agent.data_dir().with_extension("new"))
                .context("the new server does not run")?;
            let mut all = agent.node().agent.into_iter();
            all.find(is_pg_upgrade).with_context(|| self.output())
        });
        let pid = pid.await?;
        processes::signal(pid, Signal::SIGSTOP);
        Ok(pid)
    }

    pub(super) fn interrupt(&self) -> Result<()> {
        let pid = self.child.id().context("the command has ended")?;
        processes::signal(Pid::from_raw(pid.try_into()?), Signal::SIGINT);
        Ok(())
    }

    /// Returns the exit code and the output.
    pub(super) async fn end(mut self) -> Result<(i32, String)> {
        let status = tokio::time::timeout(2 * TIMEOUT, self.child.wait()).await;
        let output = self.output();
        println!("{output}");
        let code = status.context("the command did not end")??.code();
        Ok((code.context("a signal ended the command")?, output))
    }

    /// Waits for the end, and fails unless the command has this exit code and has printed `text`.
    pub(super) async fn expect(self, code: i32, text: &str) -> Result<()> {
        let (found, output) = self.end().await?;
        ensure!(
            found == code && output.contains(text),
            "expected exit code {code} and {text:?}, found {found}:\n{output}"
        );
        Ok(())
    }
}
