//! One host returns to an earlier state of its disk, any number of steps later, while the others run.

use anyhow::{Context, Result};
use primacy_testkit::hosts::Node;

use super::schedule::Variant;
use super::{Calm, Life};

pub(super) struct Snapshot {
    node: Node,
    /// The other hosts of that time. The host can learn what has happened only while one of these is in service.
    known: Vec<Node>,
}

impl Life {
    pub(super) async fn take_snapshot(&mut self, node: Node) -> Result<()> {
        self.snapshot = Some(Snapshot {
            node,
            known: Node::without(&self.nodes, &[node]),
        });
        self.hosts.take_snapshot(node.host).await
    }

    pub(super) fn discard_stale_snapshot(&mut self) {
        let serves = |node: &Node| self.nodes.contains(node);
        self.snapshot
            .take_if(|it| !serves(&it.node) || !it.known.iter().any(serves));
    }

    /// The store must have another copy.
    pub(super) fn can_roll_back(&self, calm: &Calm) -> bool {
        self.snapshot
            .as_ref()
            .is_some_and(|it| calm.voters != [it.node])
    }

    pub(super) async fn roll_back(&mut self, variant: Variant) -> Result<()> {
        let node = self.snapshot.take().context("no host has a snapshot")?.node;
        self.log(&format!("  {} returns to its snapshot", node.host));
        self.hosts.halt(node.host).await?;
        self.hosts.roll_back(node.host).await?;
        self.boot(&[node.host], node, variant).await
    }
}
