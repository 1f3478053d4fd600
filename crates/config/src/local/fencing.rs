use std::time::Duration;

use serde_json::Value;

use super::dcs::seconds;
use crate::section::Section;
use crate::{ConfigError, Map};

/// The `fencing` section. Patroni ignores it.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Fencing {
    /// Whether a fence is used.
    pub mode: FencingMode,
    /// Time before the lease expires at which the fence kills PostgreSQL.
    pub safety_margin: Duration,
}

/// `fencing.mode`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FencingMode {
    /// Use the fence if it can be started.
    Automatic,
    /// A member without a fence does not lead.
    Required,
    Off,
}

impl Fencing {
    pub(crate) fn parse(root: &Map) -> Result<Fencing, ConfigError> {
        let section = Section::or_empty("fencing", root, "fencing")?;
        Ok(Fencing {
            mode: section.or_default("mode", mode)?,
            safety_margin: section.or_default("safety_margin", seconds)?,
        })
    }
}

fn mode(section: &Section<'_>, key: &str) -> Result<Option<FencingMode>, ConfigError> {
    section.parsed(key, "automatic, required or off", |value| {
        let word = value.as_str().map(str::to_ascii_lowercase);
        match (word.as_deref(), value) {
            (Some("automatic"), _) => Some(FencingMode::Automatic),
            (Some("required"), _) => Some(FencingMode::Required),
            // YAML reads `off` as a boolean.
            (Some("off"), _) | (None, Value::Bool(false)) => Some(FencingMode::Off),
            _ => None,
        }
    })
}
