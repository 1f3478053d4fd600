//! The failures of hosts and of the link. Each lasts until a later one repairs it, so they overlap each other and the operator's commands.

use std::time::Duration;

use anyhow::Result;
use primacy_testkit::hosts::Node;
use rand::RngExt;
use tokio::time::sleep;

use super::{Site, Sites};

/// Maximum time after a fault. A failover takes about as long, so the next event may come before, during, or after it.
const MAX_DELAY_MILLISECONDS: u64 = 8000;

impl Sites {
    /// Injects up to two faults or repairs. A site that runs keeps the quorum of its store.
    pub(super) async fn disturb(&mut self) -> Result<()> {
        for _ in 0..self.dice.random_range(0..3) {
            match self.dice.random_range(0..3) {
                0 => self.set_link(!self.is_cut).await?,
                _ => self.disturb_host().await?,
            }
            self.linger().await;
        }
        Ok(())
    }

    /// Cuts the power of a member, or boots the one that is off.
    pub(super) async fn disturb_host(&mut self) -> Result<()> {
        let site = Site::BOTH[self.dice.random_range(0..2)];
        let node = site.nodes()[self.dice.random_range(0..3)];
        match self.running(site).len() {
            3 => self.cut_power(&[node]).await,
            2 => self.boot(site).await,
            _ => Ok(()),
        }
    }

    pub(super) async fn linger(&mut self) {
        let delay = self.dice.random_range(0..MAX_DELAY_MILLISECONDS);
        sleep(Duration::from_millis(delay)).await;
    }

    pub(super) async fn cut_power(&mut self, nodes: &[Node]) -> Result<()> {
        let hosts = Node::hosts(nodes);
        self.log(&format!("  power off: {}", names(nodes)));
        self.off.extend(nodes);
        self.hosts.cut_power(&hosts).await
    }

    /// Boots the members of the site that are off.
    pub(super) async fn boot(&mut self, site: Site) -> Result<()> {
        let nodes = Node::without(&site.nodes(), &self.running(site));
        if nodes.is_empty() {
            return Ok(());
        }
        self.log(&format!("  power on: {}", names(&nodes)));
        self.hosts.turn_on(&Node::hosts(&nodes)).await?;
        self.off.retain(|it| !nodes.contains(it));
        if self.is_cut {
            self.hosts.block(&nodes, &site.other().nodes()).await?;
        }
        self.hosts.start_services(&Node::hosts(&nodes)).await
    }

    pub(super) async fn set_link(&mut self, is_cut: bool) -> Result<()> {
        if std::mem::replace(&mut self.is_cut, is_cut) == is_cut {
            return Ok(());
        }
        self.log(if is_cut {
            "  the link is cut"
        } else {
            "  the link is back"
        });
        for site in Site::BOTH {
            let running = self.running(site);
            match is_cut {
                true => self.hosts.block(&running, &site.other().nodes()).await?,
                false => self.hosts.unblock(&running).await?,
            }
        }
        Ok(())
    }

    pub(super) async fn repair_all(&mut self) -> Result<()> {
        for site in Site::BOTH {
            self.boot(site).await?;
        }
        self.set_link(false).await
    }
}

fn names(nodes: &[Node]) -> String {
    Vec::from_iter(nodes.iter().map(|it| it.host.to_string())).join(" ")
}
