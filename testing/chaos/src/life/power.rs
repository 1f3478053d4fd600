//! Shutdowns of the whole cluster, and the ways in which hosts boot. No operator helps.

use std::time::Duration;

use anyhow::{Result, ensure};
use primacy_testkit::hosts::{Host, Node, Resource, poll};
use rand::RngExt;
use rand::seq::{IndexedRandom, SliceRandom};
use tokio::time::sleep;

use super::schedule::Variant;
use super::{Calm, Life};

/// Maximum time between two hosts that stop or boot in turn.
const TURN_DELAY: Duration = Duration::from_secs(6);
/// Time until a late resource arrives. It exceeds the `ttl` of `init`, and the time in which systemd's default start limit is reached.
const LATE_DELAY: Duration = Duration::from_secs(12);

impl Life {
    /// Returns the hosts of the first site, with the router's.
    pub(super) fn all_hosts(&self) -> Vec<Host> {
        [vec![Host::APP], Node::hosts(&self.nodes)].concat()
    }

    pub(super) async fn pause_up_to(&mut self, limit: Duration) {
        sleep(limit.mul_f64(self.dice.random())).await;
    }

    /// Stops the hosts in turn, as a UPS does. Returns the voters afterwards, or as many others: a vote may move, but none is dropped.
    pub(super) async fn shut_down_all(&mut self, last: Node, calm: &Calm) -> Result<Vec<Node>> {
        let mut order = Node::without(&self.nodes, &[last]);
        order.shuffle(&mut self.dice);
        order.push(last);
        self.log(&format!("  stopping {}", names(&Node::hosts(&order))));
        for node in &order {
            self.shut_down(*node).await?;
            if *node != last {
                self.pause_up_to(TURN_DELAY).await;
            }
        }
        self.hosts.halt(Host::APP).await?;
        Ok(match calm.voters.len() {
            // The only vote follows the leader.
            1 => Vec::from_iter(Node::members(&order).last()),
            _ => calm.voters.clone(),
        })
    }

    pub(super) async fn boot_all(
        &mut self,
        target: Node,
        variant: Variant,
        voters: &[Node],
    ) -> Result<()> {
        let missing = match variant {
            Variant::Missing => Some(target),
            Variant::OtherMissing => Node::without(&self.nodes, &[target])
                .choose(&mut self.dice)
                .copied(),
            _ => None,
        };
        let mut hosts = self.all_hosts();
        hosts.retain(|host| missing.is_none_or(|it| it.host != *host));
        self.boot(&hosts, target, variant).await?;
        if let Some(missing) = missing {
            self.verify_return_without(missing, voters).await?;
            self.hosts.boot(&[missing.host]).await?;
        }
        Ok(())
    }

    /// Boots the hosts in any order.
    pub(super) async fn boot(
        &mut self,
        hosts: &[Host],
        target: Node,
        variant: Variant,
    ) -> Result<()> {
        let mut hosts = hosts.to_vec();
        hosts.shuffle(&mut self.dice);
        match variant {
            Variant::Late(resource) => self.boot_late(&hosts, target, resource).await,
            Variant::Staggered => {
                self.log(&format!("  booting {}", names(&hosts)));
                for host in hosts {
                    self.pause_up_to(TURN_DELAY).await;
                    self.hosts.boot(&[host]).await?;
                }
                Ok(())
            }
            _ => self.hosts.boot(&hosts).await,
        }
    }

    async fn boot_late(&mut self, hosts: &[Host], target: Node, resource: Resource) -> Result<()> {
        let mut late = hosts.to_vec();
        late.retain(|it| *it == target.host || self.dice.random_ratio(2, 3));
        self.log(&format!("  late on {}", names(&late)));
        self.hosts.turn_on(hosts).await?;
        for host in &late {
            self.hosts.withhold(*host, resource).await?;
        }
        if resource != Resource::Link {
            self.oracle.may_fail.extend(&late);
        }
        self.hosts.start_services(hosts).await?;
        sleep(LATE_DELAY).await;
        for host in late {
            if resource == Resource::Volume {
                let files = self
                    .hosts
                    .run(host, "ls -m /var/lib/postgresql")
                    .await?
                    .success()?;
                if !files.trim().is_empty() {
                    self.complain(format!(
                        "{host} has written below the mount point: {}",
                        files.trim()
                    ));
                }
            }
            self.hosts.provide(host, resource).await?;
        }
        Ok(())
    }

    pub(super) async fn turn_fsync_off(&self, leader: Node) -> Result<()> {
        self.hosts
            .run(leader.host, "primacy edit-config --force -p fsync=off")
            .await?
            .success()?;
        for member in Node::members(&self.nodes) {
            poll("`fsync = off`", async || {
                let script = "runuser -u postgres -- psql -Atc 'SHOW fsync'";
                let value = self.hosts.run(member.host, script).await?.success()?;
                ensure!(value.trim() == "off", "{} still syncs", member.host);
                Ok(())
            })
            .await?;
        }
        // Even the first step then has a commit to lose.
        self.writer().await.map(drop)
    }
}

fn names(hosts: &[Host]) -> String {
    Vec::from_iter(hosts.iter().map(Host::to_string)).join(", ")
}
