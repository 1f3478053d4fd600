use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use crate::local::STORES;
use crate::scalar::{parse_bool, parse_int, parse_real};
use crate::settings::{self, Entry, Kind, Setting, Variable};
use crate::tree::object;
use crate::{Map, Warning, yaml};

/// The configuration from `PATRONI_*` environment variables.
#[derive(Clone, PartialEq, Default)]
pub struct Environment {
    /// The variables as a configuration tree.
    pub tree: Map,
    /// The text of `PATRONI_CONFIGURATION`.
    pub configuration: Option<String>,
    /// Names of the recognized variables. Child processes do not inherit them.
    pub consumed: BTreeSet<String>,
    /// Warnings about invalid values. They omit the values, which may be secret.
    pub warnings: Vec<Warning>,
}

/// Reads the environment.
pub fn from_environment(variables: impl IntoIterator<Item = (String, String)>) -> Environment {
    let mut variables: BTreeMap<String, String> = variables
        .into_iter()
        .filter_map(|(name, value)| Some((name.strip_prefix(PREFIX)?.to_owned(), value)))
        .collect();
    let mut environment = Environment::default();
    environment.configuration = environment.take(&mut variables, "CONFIGURATION");
    for entry in settings::all().filter(|entry| !is_of_any_section(entry)) {
        let Some(name) = &entry.variable else {
            continue;
        };
        let text = environment.take(&mut variables, name);
        let old = RENAMED.iter().find(|(_, new)| new == name);
        let old = old.and_then(|(old, _)| environment.take(&mut variables, old));
        let Some(text) = text.or(old).filter(|text| !text.is_empty()) else {
            continue;
        };
        if let Some(value) = environment.read(name, Shape::of(entry.setting), &text) {
            settings::put(&mut environment.tree, &entry.key, Some(value));
        }
    }
    environment.generic(&mut variables);
    for (documented, real) in MISNAMED {
        if variables.contains_key(documented) {
            environment.warnings.push(Warning(format!(
                "The environment variable {PREFIX}{documented} has no effect: {real}"
            )));
        }
    }
    environment
}

const PREFIX: &str = "PATRONI_";

/// The settings with which a member logs in to etcd.
const LOGIN: [&str; 2] = ["username", "password"];

/// The format of a variable's value.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Shape {
    Text,
    Int,
    Real,
    Bool,
    List,
    Dict,
    /// A list unless it has a `%(name)` token.
    LogFormat,
}

use Shape::{Bool, Dict, Int, List, LogFormat, Real, Text};

impl Shape {
    fn of(setting: &Setting) -> Shape {
        match (setting.variable, setting.kind.value()) {
            (Variable::EnvAsText, _) => Text,
            (_, Kind::Integer | Kind::IntegerIn(..)) => Int,
            (_, Kind::Positive | Kind::PositiveOrZero) => Real,
            (_, Kind::Bool | Kind::Flag) => Bool,
            (_, Kind::Map) => Dict,
            (
                _,
                Kind::List(_)
                | Kind::Either(_)
                | Kind::Ports
                | Kind::ReachableList
                | Kind::AllReachable,
            ) => List,
            (_, Kind::LogFormat) => LogFormat,
            _ => Text,
        }
    }
}

/// Whether `PATRONI_NAME_SUFFIX` sets `name.suffix` for any name, as it does for the suffixes of most stores. A login is excluded,
/// because scripts need variables such as `PATRONI_ADMIN_PASSWORD`.
fn is_of_any_section(entry: &Entry) -> bool {
    let is_store = STORES.contains(&entry.section) && entry.section != "raft";
    is_store && !LOGIN.contains(&entry.setting.name) || entry.section == "citus"
}

/// Old names and what they became; the new one wins.
const RENAMED: [(&str, &str); 3] = [
    ("LOGLEVEL", "LOG_LEVEL"),
    ("LOGFORMAT", "LOG_FORMAT"),
    ("LOG_DATEFMT", "LOG_DATEFORMAT"),
];

/// Documented variable names that have no effect, each with its remedy.
const MISNAMED: [(&str, &str); 2] = [
    (
        "POSTGRESQL_BIN_IS_READY",
        "its name is PATRONI_POSTGRESQL_BIN_PG_ISREADY",
    ),
    (
        "RETRIABLE_HTTP_CODES",
        "its name is PATRONI_KUBERNETES_RETRIABLE_HTTP_CODES",
    ),
];

impl Environment {
    /// Returns the settings that apply beside this file. A login alone adds no store, which could take precedence over the configured one.
    pub(crate) fn beside(&self, file: &Map) -> Map {
        let mut tree = self.tree.clone();
        for store in STORES.into_iter().filter(|it| !file.contains_key(*it)) {
            let mut keys = object(&self.tree, store).keys();
            if store != "raft" && keys.all(|key| LOGIN.contains(&key.as_str())) {
                tree.shift_remove(store);
            }
        }
        tree
    }

    /// Removes a variable and records it as consumed.
    fn take(&mut self, variables: &mut BTreeMap<String, String>, name: &str) -> Option<String> {
        let value = variables.remove(name)?;
        self.consumed.insert(format!("{PREFIX}{name}"));
        Some(value)
    }

    /// `PATRONI_<SECTION>_<SUFFIX>`. An empty value is kept here, and overrides the file.
    fn generic(&mut self, variables: &mut BTreeMap<String, String>) {
        for name in variables.keys().cloned().collect::<Vec<_>>() {
            let Some((section, suffix)) = name.split_once('_') else {
                continue;
            };
            let known = settings::all().find(|entry| {
                is_of_any_section(entry)
                    && entry.setting.name.to_ascii_uppercase() == suffix
                    && entry.variable.is_some()
                    && (section != "CITUS" || entry.section == "citus")
            });
            let Some(known) = known.filter(|_| !section.is_empty()) else {
                continue;
            };
            let Some(text) = self.take(variables, &name) else {
                continue;
            };
            let value = match (text.is_empty(), Shape::of(known.setting)) {
                (true, Dict) => Some(Value::Object(Map::new())),
                (true, Bool) => None,
                (true, _) => Some(Value::String(text)),
                (false, shape) => self.read(&name, shape, &text),
            };
            if let Some(value) = value {
                let key = format!("{}.{}", section.to_lowercase(), known.setting.name);
                settings::put(&mut self.tree, &key, Some(value));
            }
        }
    }

    fn read(&mut self, name: &str, shape: Shape, text: &str) -> Option<Value> {
        let as_text = Value::String(text.to_owned());
        let value = match shape {
            Text => Some(as_text),
            Int => parse_int(&as_text).map(Value::from),
            Real => parse_real(&as_text).map(Value::from),
            Bool => parse_bool(&as_text).map(Value::from),
            LogFormat if has_log_token(text) => Some(as_text),
            List | LogFormat => {
                let bare = text.starts_with('-') || has_bracket_outside_quotes(text);
                let document = if bare {
                    text.to_owned()
                } else {
                    format!("[{text}]")
                };
                yaml::parse(name, &document).ok()
            }
            Dict => {
                let bare = text.starts_with('{');
                let document = if bare {
                    text.to_owned()
                } else {
                    format!("{{{text}}}")
                };
                yaml::parse(name, &document).ok().filter(Value::is_object)
            }
        };
        if value.is_none() {
            let expected = match shape {
                Int => "an integer",
                Real => "a number",
                Bool => "a boolean",
                Dict => "a mapping such as key: value",
                List | Text | LogFormat => "a list such as a,b",
            };
            self.warnings.push(Warning(format!(
                "The environment variable {PREFIX}{name} is ignored: expected {expected}"
            )));
        }
        value
    }
}

/// Returns whether the text may be a YAML list in brackets. The bracket in `'[::1]:2379'` is a part of an address.
fn has_bracket_outside_quotes(text: &str) -> bool {
    let Some(start) = text.find(['[', '\'', '"']) else {
        return false;
    };
    let (mark, rest) = text[start..].split_at(1);
    mark == "["
        || has_bracket_outside_quotes(rest.split_once(mark).map_or(rest, |(_, after)| after))
}

fn has_log_token(format: &str) -> bool {
    format.split("%(").skip(1).any(|rest| {
        rest.split_once(')')
            .is_some_and(|(name, _)| !name.is_empty())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(variables: &[(&str, &str)]) -> Environment {
        from_environment(
            variables
                .iter()
                .map(|(n, v)| ((*n).to_owned(), (*v).to_owned())),
        )
    }

    #[test]
    fn warnings_contain_no_values() {
        let bad = read(&[("PATRONI_LOG_STATIC_FIELDS", "}s3cret"), ("PATRONI_X", "y")]);
        assert_eq!(bad.warnings.len(), 1);
        assert!(!bad.warnings[0].0.contains("s3cret"));
        assert!(!bad.consumed.contains("PATRONI_X"));
    }
}
