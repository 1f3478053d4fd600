//! An operator who does only what the manual and the messages say. A command that fails ends the schedule.

use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use primacy_testkit::hosts::{Host, Node, Roles, poll};
use serde_json::Value;

use super::Life;
use super::forecast::{findings, text};

/// The commands that the operator runs if `check` prints them in a complete cluster. None of them gives up data.
const ROUTINE: [&str; 2] = ["primacy store members ", "primacy backup run"];
const FAILOVER: &str = "primacy failover shop --candidate ";

impl Life {
    pub(super) fn member_other_than(&self, node: Node) -> Result<Node> {
        Node::members(&self.nodes)
            .find(|it| *it != node)
            .context("no other member is left")
    }

    /// runbook.md, "Add a member".
    pub(super) async fn add_member(
        &mut self,
        inviter: Node,
        zone: Option<char>,
        name: Option<Host>,
    ) -> Result<()> {
        self.newest_host.0 += 1;
        let host = self.newest_host;
        let node = Node {
            name: name.unwrap_or(host),
            ..Node::member(host, zone)
        };
        self.nodes.push(node);
        self.hosts.join(inviter.host, node, self.origin).await?;
        self.clients.add(host);
        Ok(())
    }

    /// runbook.md, "Remove a member".
    pub(super) async fn remove_member(&mut self, node: Node, roles: Roles) -> Result<()> {
        if let Some(candidate) = roles.synchronous.filter(|_| node == roles.leader) {
            self.switch_over(candidate).await?;
        }
        self.hosts
            .run(
                node.host,
                "systemctl disable --now primacy primacy-backup.timer",
            )
            .await?
            .success()?;
        self.nodes.retain(|it| *it != node);
        self.forget(node).await
    }

    pub(super) async fn forget(&self, node: Node) -> Result<()> {
        let command = format!("primacy forget {} --force", node.name);
        self.hosts
            .run(self.member_other_than(node)?.host, &command)
            .await?
            .success()
            .map(drop)
    }

    /// planned-work.md, "Switch over".
    pub(super) async fn switch_over(&self, candidate: Node) -> Result<()> {
        let command = format!(
            "primacy switchover --candidate {} --make-synchronous --force",
            candidate.name
        );
        let output = self.hosts.run(candidate.host, &command).await?;
        // As with Patroni, a refusal has the status 0.
        ensure!(
            output.stdout.contains("Successfully switched over"),
            "{}",
            output.transcript
        );
        output.success().map(drop)
    }

    pub(super) async fn shut_down(&mut self, node: Node) -> Result<()> {
        self.hosts
            .run(node.host, &format!("systemctl stop {}", node.unit()))
            .await?
            .success()?;
        self.oracle.stopped_at.insert(node.host, Instant::now());
        self.hosts.halt(node.host).await
    }

    /// embedded-store.md, "Recover from quorum loss", and troubleshooting.md, "No leader".
    pub(super) async fn recover_store(&mut self, survivor: Node, former: Roles) -> Result<()> {
        let (host, lost_at) = (survivor.host, Instant::now());
        let output = self
            .hosts
            .run(host, "primacy store recover --force")
            .await?
            .success()?;
        // An empty store cannot name a candidate, so the operator chooses the one that was synchronous.
        let must_choose =
            output.contains("can create an empty one") && !self.nodes.contains(&former.leader);
        let choice = former
            .synchronous
            .filter(|it| self.nodes.contains(it))
            .unwrap_or(survivor);
        let chosen = format!("{FAILOVER}{}", choice.name);
        poll("a leader after `store recover`", async || {
            let list = self.hosts.run(host, "primacy list").await?.transcript;
            let row = |node: Node| {
                list.lines()
                    .find(|it| it.starts_with(&format!("| {} ", node.name)))
            };
            let rows: Option<Vec<_>> = Node::members(&self.nodes).map(row).collect();
            if rows
                .with_context(|| list.clone())?
                .iter()
                .any(|it| it.contains("| Leader"))
            {
                return Ok(());
            }
            let advised = commands(&list).find(|it| it.starts_with(FAILOVER));
            if let Some(command) = advised.or(must_choose.then_some(&chosen)) {
                self.log(&format!("  as advised: {command}"));
                self.hosts.run(host, &format!("{command} --force")).await?;
                // The manual warns that the commits are lost which the candidate lacks. A synchronous standby lacks none.
                if former
                    .synchronous
                    .is_none_or(|it| !self.nodes.contains(&it))
                    && !self.nodes.contains(&former.leader)
                {
                    self.oracle.allow_loss_before(lost_at);
                }
            }
            bail!(list)
        })
        .await
    }

    /// Runs the routine commands of the first finding that has some. Returns whether there was one.
    pub(super) async fn follow_advice(&self, leader: Node, report: &Value) -> Result<bool> {
        for finding in findings(report) {
            // An empty store does not know the members that were given up. They are gone permanently, so their slots may be dropped.
            if finding["id"] == "slot.unknown"
                && let Some(slot) = text(&finding["text"]).split(' ').nth(1)
            {
                self.log(&format!("  as `check` advises: dropping the slot {slot}"));
                let sql = format!(
                    "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name = '{slot}'"
                );
                self.hosts
                    .run(
                        leader.host,
                        &format!("runuser -u postgres -- psql -c \"{sql}\""),
                    )
                    .await?
                    .success()?;
                return Ok(true);
            }
            let is_routine = |command: &&str| ROUTINE.iter().any(|it| command.starts_with(it));
            let advised: Vec<_> = commands(text(&finding["text"]))
                .filter(is_routine)
                .collect();
            for command in &advised {
                self.log(&format!(
                    "  as `check` advises for {}: {command}",
                    text(&finding["id"])
                ));
                self.hosts.run(leader.host, command).await?.success()?;
            }
            if !advised.is_empty() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Adds each member's view to the log of the commands, after a failure.
    pub(super) async fn investigate(&self) {
        let script = "for command in list 'store status' check; do timeout 10 primacy $command 2>&1 || true; done";
        for member in Node::members(&self.nodes).chain(Node::members(&self.west)) {
            // The host may be off.
            let _ = self.hosts.run(member.host, script).await;
        }
    }
}

/// Returns the parts of a message that are in backticks.
pub(crate) fn commands(message: &str) -> impl Iterator<Item = &str> {
    message.split('`').skip(1).step_by(2)
}
