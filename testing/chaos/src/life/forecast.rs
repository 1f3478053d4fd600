//! Reads what `check` promises for a loss. `None` means that it has warned of an outage.

use std::time::Duration;

use anyhow::{Context, Result};
use primacy_testkit::hosts::Node;
use serde_json::Value;

use super::Calm;

#[derive(Clone, Debug)]
pub(super) struct Promise {
    /// The longest time without commits.
    pub(super) outage: Duration,
    /// The name of the member that takes over.
    pub(super) successor: Option<String>,
}

impl Promise {
    /// The manual's promise for planned work.
    pub(super) const PLANNED: Promise = Promise {
        outage: Duration::from_secs(1),
        successor: None,
    };
    /// Commits wait for `standby_silence_timeout` at most.
    const LOST_STANDBY: Promise = Promise {
        outage: Duration::from_millis(2500),
        successor: None,
    };
}

impl Calm {
    pub(super) fn loss_of_host(&self, node: Node) -> Result<Option<Promise>> {
        if node != self.roles.leader {
            let names = [
                node.name.to_string(),
                format!("{}:2380", node.host.address()),
            ];
            let is_needed = findings(&self.report)
                .filter_map(|it| {
                    text(&it["text"])
                        .split_once("Writes stop if ")?
                        .1
                        .split_once(" is lost")
                })
                .flat_map(|it| it.0.split(" or "))
                .any(|it| names.iter().any(|name| name == it));
            return Ok((!is_needed).then_some(Promise::LOST_STANDBY));
        }
        let failover = &self.report["failover"];
        if failover["works"] != true {
            return Ok(None);
        }
        Ok(Some(Promise {
            outage: Duration::from_secs(
                failover["seconds"]
                    .as_u64()
                    .context("`check` names no time")?,
            ),
            successor: Some(text(&failover["candidate"]).into()),
        }))
    }

    pub(super) fn loss_of_zone(&self, nodes: &[Node]) -> Result<Option<Promise>> {
        let zone = String::from_iter(nodes[0].zone);
        let Some(line) = items(&self.report["sites"]).find(|it| it["site"] == zone) else {
            // There is no line for the zone of a witness, or if a failover would fail.
            return self.loss_of_host(nodes[0]);
        };
        if line["survived"] != true {
            return Ok(None);
        }
        let sentence = text(&line["text"]);
        let word_after = |words| sentence.split_once(words)?.1.split(' ').next();
        Ok(Some(Promise {
            outage: Duration::from_secs(word_after(" about ").unwrap_or("0").parse()?),
            successor: word_after(" is lost, ")
                .filter(|_| nodes.contains(&self.roles.leader))
                .map(String::from),
        }))
    }
}

/// Returns the problems and the advice of a report.
pub(crate) fn findings(report: &Value) -> impl Iterator<Item = &Value> {
    items(&report["problems"]).chain(items(&report["advice"]))
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

pub(crate) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
