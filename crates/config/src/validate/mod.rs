//! `--validate-config`: every fault of a local configuration at once, one line each, in a fixed order.
//!
//! Scripts match on the lines, so they keep the wording. Values of secret keys are not shown.

mod address;
mod files;
mod rule;
mod schema;

use serde_json::Value;

use self::rule::{Fault, check};
use crate::Map;
use crate::scalar::python_str;
use crate::settings::{Default, Kind, Setting};

#[derive(Clone, Copy, Debug, Default)]
pub struct Options {
    /// Accept ports that are in use, so that the configuration of a running agent can be validated.
    pub ignore_listen_port: bool,
}

/// The faults of a local tree, none if it is valid. Looks at directories and executables, resolves
/// names, and connects to the addresses named.
pub fn validate(local: &Value, options: Options) -> Vec<String> {
    let nothing = Map::new();
    let mut report = Report {
        lines: Vec::new(),
        options,
    };
    schema::root(&mut report, local.as_object().unwrap_or(&nothing));
    report.lines
}

/// Returns a warning for each other member of the embedded store that accepts no connection. That is no fault: the members are
/// agents, and none of them runs while a new cluster is prepared.
pub fn silent_partners(local: &Value) -> Vec<String> {
    let raft = &local["raft"];
    let partners = raft["partner_addrs"].as_array().into_iter().flatten();
    partners
        .filter(|partner| **partner != raft["self_addr"])
        .map(python_str)
        .filter(|partner| address::well_formed(partner).is_ok())
        .filter_map(|partner| {
            let reason = address::reachable(&partner, Options::default()).err()?;
            let subject = match reason.contains(&partner) {
                true => reason,
                false => format!("{partner} is not reachable: {reason}"),
            };
            Some(format!(
                "raft.partner_addrs: {subject}. If its agent runs, check the address and the firewall"
            ))
        })
        .collect()
}

/// Returns the major version of the configured `postgres` in the format of `server_version_num`, such as 150000.
///
/// # Errors
/// A message for the operator if the program cannot be run.
pub fn server_version(local: &Map) -> Result<u32, String> {
    let nothing = Map::new();
    let postgresql = local.get("postgresql").and_then(Value::as_object);
    let version = files::Binaries::of(postgresql.unwrap_or(&nothing)).version(None)?;
    let mut parts = version
        .split('.')
        .map(|part| part.parse::<u32>().unwrap_or(0));
    let (first, second) = (parts.next().unwrap_or(0), parts.next().unwrap_or(0));
    Ok(first.saturating_mul(10_000) + second * 100)
}

/// The tree as `--print` shows it: `postgresql.bin_dir` is there even when it was not configured.
pub fn with_defaults(local: &Value) -> Value {
    let mut tree = local.clone();
    if let Some(Value::Object(postgresql)) = tree.get_mut("postgresql") {
        postgresql.entry("bin_dir").or_insert_with(|| "".into());
    }
    tree
}

/// Tags of which a member has at most one.
const EXCLUSIVE: [(&str, &str); 3] = [
    ("database", "databases"),
    ("nofailover", "failover_priority"),
    ("nosync", "sync_priority"),
];

struct Report {
    lines: Vec<String>,
    options: Options,
}

/// A mapping and its path.
struct Place<'a> {
    path: String,
    map: &'a Map,
}

impl<'a> Place<'a> {
    fn key(&self, key: &str) -> String {
        if self.path.is_empty() {
            key.to_owned()
        } else {
            format!("{}.{key}", self.path)
        }
    }
}

impl Report {
    fn line(&mut self, path: &str, value: &str, text: &str) {
        let key = path.rsplit('.').next().unwrap_or(path);
        let secret = key.ends_with("password") || key == "token" || key == "auth_data";
        let value = if secret && !value.is_empty() {
            "***"
        } else {
            value
        };
        self.lines.push(format!("{path} {value} {text}"));
    }

    fn missing(&mut self, path: &str) {
        self.line(path, "", "is not defined.");
    }

    /// Checks the settings of a section.
    fn settings(&mut self, place: &Place<'_>, settings: &[(&'static str, &'static Setting)]) {
        let is_one_of = |setting: &Setting| setting.default == Default::OneOf;
        let has_one_of = settings
            .iter()
            .any(|(key, setting)| is_one_of(setting) && place.map.contains_key(*key));
        let mut entered = "";
        for (key, setting) in settings {
            if matches!(setting.kind, Kind::Unchecked(_) | Kind::OldName(_)) {
                continue;
            }
            if let Some((subsection, _)) = key.split_once('.') {
                if entered != subsection {
                    entered = subsection;
                    self.subsection(place, subsection, settings);
                }
                continue;
            }
            match EXCLUSIVE.iter().find(|(a, b)| [a, b].contains(&key)) {
                Some((a, b)) if place.map.contains_key(*a) && place.map.contains_key(*b) => {
                    if key == a {
                        let text = format!("Multiple of ('{a}', '{b}') provided");
                        self.line(&place.path, "", &text);
                    }
                    continue;
                }
                _ => {}
            }
            let is_necessary =
                setting.default == Default::Required || is_one_of(setting) && !has_one_of;
            match place.map.get(*key) {
                Some(value) => self.value(&place.key(key), value, &setting.kind),
                None if is_necessary => self.missing(&place.key(key)),
                None => {}
            }
        }
    }

    /// Checks settings that are necessary together, such as a user name and its password.
    fn subsection(
        &mut self,
        place: &Place<'_>,
        name: &str,
        settings: &[(&'static str, &'static Setting)],
    ) {
        let Some(section) = self.enter(place, name, false) else {
            return;
        };
        for (key, setting) in settings {
            let Some(key) = key.strip_prefix(name).and_then(|key| key.strip_prefix('.')) else {
                continue;
            };
            match section.map.get(key) {
                Some(value) => self.value(&section.key(key), value, &setting.kind),
                None => self.missing(&section.key(key)),
            }
        }
    }

    /// Returns the mapping at `key`. Reports an error if the value has another type, or is required and missing.
    fn enter<'a>(&mut self, place: &Place<'a>, key: &str, required: bool) -> Option<Place<'a>> {
        let path = place.key(key);
        match place.map.get(key) {
            Some(Value::Object(map)) => Some(Place { path, map }),
            Some(value) => {
                self.line(&path, &python_str(value), "is not a dictionary");
                None
            }
            None => {
                if required {
                    self.missing(&path);
                }
                None
            }
        }
    }

    fn value(&mut self, path: &str, value: &Value, kind: &Kind) {
        for Fault {
            below, shown, text, ..
        } in check(value, kind, self.options)
        {
            self.line(&format!("{path}{below}"), &shown, &text);
        }
    }
}
