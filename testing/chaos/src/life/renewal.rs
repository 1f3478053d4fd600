//! Renews all certificates as certificates.md says, in "Renew certificates".

use anyhow::{Result, ensure};
use primacy_testkit::hosts::{Host, Node, poll};

use super::forecast::Promise;
use super::{Calm, Life};

impl Life {
    /// No transaction may fail, and the leader must stay.
    pub(super) async fn renew(&mut self, inviter: Node, calm: &Calm) -> Result<()> {
        self.expect(Some(Promise::PLANNED));
        self.renew_nodes(inviter, &self.nodes).await?;
        self.renew_router(inviter).await?;
        if let Some(inviter) = self.west.first() {
            self.renew_nodes(*inviter, &self.west).await?;
        }
        if self.settled(&self.nodes).await?.leader != calm.roles.leader {
            self.complain("the leader has changed during the renewal".into());
        }
        let commits = self.clients.routed_since(self.oracle.step_began);
        if commits
            .windows(2)
            .any(|it| it[0].entry.seq + 1 != it[1].entry.seq)
        {
            self.complain("a transaction has failed during the renewal".into());
        }
        Ok(())
    }

    /// The host is lost while the others have a mix of old and new certificates. It returns with its old one.
    pub(super) async fn renew_and_lose(&mut self, lost: Node, calm: &Calm) -> Result<()> {
        let inviter = self.member_other_than(lost)?;
        let others = Node::without(&self.nodes, &[lost]);
        let (early, late) = others.split_at(others.len().div_ceil(2));
        self.renew_nodes(inviter, early).await?;
        self.hosts.cut_power(&[lost.host]).await?;
        self.stay_away(&[lost], calm.loss_of_host(lost)?).await?;
        self.renew_nodes(inviter, late).await?;
        self.renew_router(inviter).await?;
        self.hosts.boot(&[lost.host]).await?;
        self.settled(&self.nodes).await?;
        self.renew_nodes(inviter, &[lost]).await
    }

    pub(super) async fn renew_nodes(&self, inviter: Node, nodes: &[Node]) -> Result<()> {
        for node in nodes {
            let (role, ports): (_, &[_]) = match node.is_witness {
                true => ("--witness", &[]),
                false => ("", &["8008", "5432 -starttls postgres"]),
            };
            self.renew_host(inviter, node.host, role, ports).await?;
        }
        Ok(())
    }

    async fn renew_router(&self, inviter: Node) -> Result<()> {
        self.renew_host(inviter, Host::APP, "--router", &["5000 -starttls postgres"])
            .await
    }

    /// Also waits until each of `ports` presents a new certificate.
    async fn renew_host(
        &self,
        inviter: Node,
        host: Host,
        role: &str,
        ports: &[&str],
    ) -> Result<()> {
        let (inviter, address) = (inviter.host, host.address());
        let serial = async |port: &str| {
            let script = format!(
                "openssl s_client -connect {address}:{port} 2> /dev/null | openssl x509 -noout -serial"
            );
            self.hosts.run(host, &script).await?.success()
        };
        let mut former = Vec::new();
        for port in ports {
            former.push(poll("a certificate", async || serial(port).await).await?);
        }
        let script = format!(
            "ssh {inviter} primacy invite --address {address} {role} | ssh {host} primacy join --renew"
        );
        self.hosts.run_on_workstation(&script).await?.success()?;
        for port in ports {
            poll("the new certificate", async || {
                ensure!(
                    !former.contains(&serial(port).await?),
                    "{host}:{port} has the old one"
                );
                Ok(())
            })
            .await?;
        }
        Ok(())
    }
}
