//! The hosts with which a cluster begins, as text: `init member:a member:b witness:c`.

use std::fmt;
use std::str::FromStr;

use anyhow::{Error, Result, bail, ensure};

use super::Host;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    Init,
    /// Each member's host has a server of Debian, and the first one is adopted.
    Adoption,
}

/// A member or a witness.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Node {
    pub host: Host,
    /// The host after which the member is named. A replacement may keep the name of a lost member.
    pub name: Host,
    pub zone: Option<char>,
    pub is_witness: bool,
}

impl Node {
    pub fn member(host: Host, zone: Option<char>) -> Self {
        Node {
            host,
            name: host,
            zone,
            is_witness: false,
        }
    }

    pub fn unit(&self) -> &'static str {
        if self.is_witness {
            "primacy-witness"
        } else {
            "primacy"
        }
    }

    pub fn hosts(nodes: &[Node]) -> Vec<Host> {
        nodes.iter().map(|it| it.host).collect()
    }

    pub fn members(nodes: &[Node]) -> impl Iterator<Item = Node> {
        nodes.iter().copied().filter(|it| !it.is_witness)
    }

    pub fn without(nodes: &[Node], absent: &[Node]) -> Vec<Node> {
        nodes
            .iter()
            .copied()
            .filter(|it| !absent.contains(it))
            .collect()
    }
}

#[derive(Clone, Debug)]
pub struct Layout {
    pub origin: Origin,
    /// The first two are members.
    pub nodes: Vec<Node>,
}

impl FromStr for Layout {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let mut words = text.split_whitespace();
        let origin = match words.next() {
            Some("init") => Origin::Init,
            Some("adopt") => Origin::Adoption,
            _ => bail!("the first word must be init or adopt"),
        };
        let mut nodes = Vec::new();
        for (number, word) in (1..=u8::MAX).zip(words) {
            let (role, zone) = match word.split_once(':') {
                Some((role, zone)) => (role, Some(zone.parse::<char>()?)),
                None => (word, None),
            };
            ensure!(
                ["member", "witness"].contains(&role),
                "{role} is neither member nor witness"
            );
            ensure!(
                zone.is_none_or(|it| it.is_ascii_lowercase()),
                "the zone of {word} is no letter"
            );
            nodes.push(Node {
                is_witness: role == "witness",
                ..Node::member(Host(number), zone)
            });
        }
        ensure!(
            nodes.iter().take_while(|it| !it.is_witness).count() >= 2,
            "the first two hosts must be members"
        );
        Ok(Layout { origin, nodes })
    }
}

impl fmt::Display for Layout {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.origin {
            Origin::Init => "init",
            Origin::Adoption => "adopt",
        })?;
        for node in &self.nodes {
            f.write_str(if node.is_witness {
                " witness"
            } else {
                " member"
            })?;
            if let Some(zone) = node.zone {
                write!(f, ":{zone}")?;
            }
        }
        Ok(())
    }
}
