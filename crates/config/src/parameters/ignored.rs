//! Finds the parameters of the dynamic configuration that do not reach PostgreSQL as they are written.
//!
//! Without a running server, only what is wrong for every version is certain: a build of PostgreSQL may have further parameters.

use indexmap::IndexMap;
use serde_json::Value;

use super::rules::{Table, Validation};
use crate::mistyped::{MAX_UNKNOWN_KEYS, suggestion};
use crate::scalar::python_str;
use crate::tree::object;
use crate::{Map, Warning, command_line, settings};

/// A late minor release of each major version that the tables describe and the agent supports.
const VERSIONS: [u32; 8] = [
    120_050, 130_050, 140_050, 150_050, 160_050, 170_050, 180_050, 190_050,
];

/// What an agent has given to its server.
#[derive(Clone, Copy)]
pub struct Installed<'a> {
    /// `server_version_num`.
    pub version: u32,
    /// The parameters in `postgresql.conf`.
    pub parameters: &'a IndexMap<String, String>,
    pub pg_hba: &'a [String],
}

#[derive(Default)]
pub(crate) struct Findings {
    /// Parameters that certainly have no effect.
    pub(crate) ignored: Vec<Warning>,
    /// Parameters that are adjusted, or whose effect depends on the server.
    pub(crate) doubtful: Vec<Warning>,
}

pub(crate) fn find(dynamic: &Map, installed: Option<Installed<'_>>) -> Findings {
    let mut found = Findings::default();
    for section in [
        "parameters",
        "parameters_primary",
        "parameters_replica",
        "parameters_standby_leader",
        "recovery_conf",
    ] {
        for (name, value) in object(object(dynamic, "postgresql"), section) {
            if !value.is_null() && found.ignored.len() + found.doubtful.len() < MAX_UNKNOWN_KEYS {
                found.judge(section, name, value, installed);
            }
        }
    }
    found
}

impl Findings {
    fn judge(&mut self, section: &str, name: &str, value: &Value, server: Option<Installed<'_>>) {
        let key = format!("postgresql.{section}.{}", name.escape_debug());
        let no_effect = |why: &str| Warning(format!("{key} has no effect: {why}"));
        let mut written = server.iter().flat_map(|it| it.parameters);
        let written = written.find_map(|(it, text)| it.eq_ignore_ascii_case(name).then_some(text));
        let is_recovery = Table::recovery().contains(name);
        if section == "recovery_conf" && !is_recovery {
            let known = settings::resembling(name, Table::recovery().names());
            let hint = known.map_or(String::new(), |it| format!(". Did you mean {it}?"));
            let why = format!("it is not a recovery setting{hint}");
            return self.ignored.push(no_effect(&why));
        }
        if let Some(enforced) = command_line::find(name) {
            let text = python_str(value);
            match (enforced.default(), enforced.check(value)) {
                // Generated configurations repeat these values.
                (None, _) if written == Some(&text) => {}
                (None, _) => self.add(
                    server.is_some(),
                    no_effect("each member takes it from its own scope or postgresql.listen"),
                ),
                _ if section != "parameters" => {
                    let why = "it must be the same in all roles. Set it in postgresql.parameters";
                    self.ignored.push(no_effect(why));
                }
                (Some(default), None) => self.ignored.push(no_effect(&format!(
                    "{text} is not permitted, and {} is used. See `primacy explain {}`",
                    python_str(default),
                    enforced.name
                ))),
                (Some(_), Some(_)) => {}
            }
            return;
        }
        let table = match is_recovery {
            true => Table::recovery(),
            false => Table::ordinary(),
        };
        let versions = server.map_or(VERSIONS.to_vec(), |it| vec![it.version]);
        let (mut clamped, mut removed) = (None, None);
        for version in versions {
            match table.validate(name, value, version) {
                Validation::Kept(_) => return,
                Validation::Clamped(_, warning) => clamped = Some(warning),
                Validation::Removed(warning) => removed = Some(warning),
                Validation::Unknown => {}
            }
        }
        match (clamped, removed, server) {
            (Some(warning), ..) => self.doubtful.push(warning),
            (_, Some(warning), _) => self.ignored.push(warning),
            // A name with a dot is an extension's. The agent translates the old names of recovery settings.
            _ if name.contains('.') || is_recovery || written.is_some() => {}
            (.., Some(server)) if table.contains(name) => self.ignored.push(no_effect(&format!(
                "PostgreSQL {} does not have it",
                server.version / 10_000
            ))),
            _ => {
                let hint = match table.contains(name) {
                    true => String::new(),
                    false => suggestion("postgresql.parameters", name),
                };
                // The settings of the leader show nothing about those of other roles.
                let is_certain = !hint.is_empty() || server.is_some() && section == "parameters";
                let why = match is_certain {
                    true => format!("PostgreSQL has no such parameter{hint}"),
                    false => "PostgreSQL has no such parameter, unless your build adds it".into(),
                };
                self.add(is_certain, no_effect(&why));
            }
        }
    }

    fn add(&mut self, is_certain: bool, warning: Warning) {
        match is_certain {
            true => self.ignored.push(warning),
            false => self.doubtful.push(warning),
        }
    }
}
