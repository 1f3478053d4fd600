//! standby-cluster.md, "Switch over to the standby cluster": to `west` and back, also with a fault in the middle. No row may be lost.

use std::time::Instant;

use anyhow::{Context, Result};
use primacy_testkit::hosts::{Host, Node, switch_command};

use super::operator::commands;
use super::{Calm, Life};

impl Life {
    pub(super) async fn switch_sites(&mut self) -> Result<()> {
        self.switch(&self.nodes, &self.west).await?;
        self.switch_back().await
    }

    /// Kills the command when it prints `moment`, and repeats it on another member if there is one.
    pub(super) async fn kill_switch(&mut self, moment: &str) -> Result<()> {
        let host = Node::members(&self.nodes)
            .last()
            .context("no member runs")?
            .host;
        let script = format!(
            "ssh {} primacy invite --switchover > /mnt/pass\n\
             ssh {host} interrupt KILL {moment} primacy switchover-site --to /mnt/pass --force",
            self.west[0].host
        );
        self.hosts.run_on_workstation(&script).await?.success()?;
        self.switch_sites().await
    }

    /// Cuts the power of a leader when the command prints `moment`. A site must accept writes before that host returns.
    pub(super) async fn lose_in_switch(
        &mut self,
        lost: Node,
        moment: &str,
        calm: &Calm,
    ) -> Result<()> {
        let command = switch_command(
            self.member_other_than(calm.roles.leader)?.host,
            self.west[0].host,
        );
        // The script disconnects the host itself, because the next step follows within milliseconds.
        let script = format!(
            "cd /mnt; rm -f switch.status; : > switch.log\n\
             (set +e; {command}; echo $? > switch.status) &>> switch.log &\n\
             until grep -q {moment} switch.log; do [[ ! -s switch.status ]] || fail \"$(< switch.log)\"; sleep 0.02; done\n\
             ip link set {} nomaster",
            lost.host
        );
        self.hosts.run_on_workstation(&script).await?.success()?;
        self.hosts.cut_power(&[lost.host]).await?;
        let lost_at = Instant::now();
        let script = "cd /mnt; until [[ -s switch.status ]]; do sleep 0.5; done; cat switch.log; exit $(< switch.status)";
        let output = self.hosts.run_on_workstation(script).await?;
        if !output.succeeded {
            self.follow_remedy(&output.stdout, lost).await?;
        }
        let writer = self.writer().await.context(output.transcript)?;
        self.log(&format!(
            "  the switch has ended after {:.1?}, and {writer} accepts writes",
            lost_at.elapsed()
        ));
        self.hosts.boot(&[lost.host]).await?;
        if Node::hosts(&self.nodes).contains(&writer) {
            return Ok(());
        }
        if !output.succeeded {
            // `list` says that the switch is not complete.
            self.verify_west_leads().await?;
            self.standby_leader(&self.nodes).await?;
            self.switch(&self.nodes, &self.west).await?;
        }
        self.switch_back().await
    }

    /// Runs the command that makes a site writable, if the output has one.
    async fn follow_remedy(&self, output: &str, lost: Node) -> Result<()> {
        let is_remedy = |it: &&str| {
            it.starts_with("primacy promote-cluster ") || it.starts_with("primacy failover ")
        };
        let Some(command) = commands(output).filter(is_remedy).last() else {
            return Ok(());
        };
        self.log(&format!("  as advised: {command}"));
        let site = match command.contains(" west") {
            true => &self.west,
            false => &self.nodes,
        };
        let host = first_member(&Node::without(site, &[lost]))?;
        self.hosts
            .run(host, &format!("{command} --force"))
            .await?
            .success()
            .map(drop)
    }

    /// Checks that `shop` follows `west`, and makes it the primary site again.
    pub(super) async fn switch_back(&mut self) -> Result<()> {
        self.verify_west_leads().await?;
        self.standby_leader(&self.nodes).await?;
        self.await_rows(&self.nodes, Instant::now()).await?;
        self.switch(&self.west, &self.nodes).await
    }

    async fn switch(&self, from: &[Node], to: &[Node]) -> Result<()> {
        let script = switch_command(first_member(from)?, first_member(to)?);
        self.hosts
            .run_on_workstation(&script)
            .await?
            .success()
            .map(drop)
    }
}

fn first_member(site: &[Node]) -> Result<Host> {
    Ok(Node::members(site).next().context("no member runs")?.host)
}
