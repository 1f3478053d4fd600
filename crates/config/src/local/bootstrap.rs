use primacy_model::{CustomBootstrap, ToolOptions};

use super::tool_options;
use crate::scalar::python_str;
use crate::section::Section;
use crate::{ConfigError, Map};

/// The `bootstrap` section.
#[derive(Clone, Debug, PartialEq, Default)]
pub struct Bootstrap {
    /// The dynamic configuration of the new cluster.
    pub dcs: Map,
    /// The custom method to use; `None`: initdb.
    pub method: Option<CustomBootstrap>,
    /// Options of initdb. A problem among them aborts the bootstrap.
    pub initdb: ToolOptions,
    /// Command run on the new primary.
    pub post_bootstrap: Option<String>,
    /// Lines appended to `pg_hba.conf` when nothing else manages it.
    pub pg_hba: Vec<String>,
}

/// Settings of a method that are not passed on.
const RESERVED: [&str; 6] = [
    "command",
    "no_params",
    "keep_existing_recovery_conf",
    "recovery_conf",
    "scope",
    "datadir",
];

impl Bootstrap {
    pub(crate) fn parse(root: &Map) -> Result<Option<Bootstrap>, ConfigError> {
        let Some(section) = Section::of("bootstrap", root, "bootstrap")? else {
            return Ok(None);
        };
        if section.map().is_empty() {
            return Ok(None);
        }
        let method = match section.text("method")? {
            Some(name) if name != "initdb" => custom_method(&name, section)?,
            _ => None,
        };
        let post_bootstrap = match section.text("post_bootstrap")? {
            Some(command) => Some(command),
            None => section.text("post_init")?,
        };
        Ok(Some(Bootstrap {
            dcs: section.object("dcs")?.into_owned(),
            method,
            initdb: tool_options::parse("initdb", section.get("initdb")),
            post_bootstrap,
            pg_hba: section.lines("pg_hba")?.unwrap_or_default(),
        }))
    }
}

/// Returns `None`, which selects initdb, unless the method's section exists and has a command.
fn custom_method(
    name: &str,
    bootstrap: Section<'_>,
) -> Result<Option<CustomBootstrap>, ConfigError> {
    let path = bootstrap.key(name);
    let Some(section) = Section::of(&path, bootstrap.map(), name)? else {
        return Ok(None);
    };
    let Some(command) = section.text("command")? else {
        return Ok(None);
    };
    let settings = section.gucs("recovery_conf")?;
    let settings = settings.iter().map(|(k, v)| (k.to_owned(), python_str(v)));
    Ok(Some(CustomBootstrap {
        command,
        no_params: section.truthy("no_params"),
        keep_existing_recovery_conf: section.truthy("keep_existing_recovery_conf"),
        recovery_conf: section.get("recovery_conf").map(|_| settings.collect()),
        arguments: section
            .map()
            .iter()
            .filter(|(name, _)| !RESERVED.contains(&name.as_str()))
            .map(|(name, value)| (name.clone(), python_str(value)))
            .collect(),
    }))
}
