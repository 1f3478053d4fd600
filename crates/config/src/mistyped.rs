//! Finds the keys that no agent reads, and the values that its parsers would skip without a warning.

use primacy_model::ProblemKind;
use primacy_model::link::SWITCH_KEY;
use serde_json::Value;

use crate::local::STORES;
use crate::parameters::values::parameter_names;
use crate::scalar::{parse_bool, parse_int, parse_real, python_repr, truthy};
use crate::settings::{self, Layer};
use crate::tree::object;
use crate::{Map, Warning};

const PARAMETERS: &str = "postgresql.parameters";
/// Prefix of keys that operators and their tools keep in the configuration for themselves.
const OWN_PREFIX: &str = "x-";
/// Keys of old configuration files that still apply, but have no row in the table.
const LEGACY_KEYS: [&str; 3] = ["restapi.auth", "ctl.auth", "zookeeper.exhibitor"];
/// Maximum number of unknown keys that are reported for one section. Each is compared with about 500 names.
pub(crate) const MAX_UNKNOWN_KEYS: usize = 20;

/// Warns about unknown keys and unreadable values. `misplaced` are the keys that belong under `postgresql`, which the caller reports.
pub(crate) fn of_cluster(tree: &Map, misplaced: &[&str], warnings: &mut Vec<Warning>) {
    let postgresql = object(tree, "postgresql");
    let methods = replica_methods(tree);
    let top_level = settings::keys_of("");
    let mut unknown = |section: &str, map: &Map, is_known: &dyn Fn(&str, &Value) -> bool| {
        let known = settings::keys_of(section);
        let keys = map.iter().filter(|(key, value)| {
            !value.is_null()
                && !key.starts_with(OWN_PREFIX)
                && !known.iter().any(|(known, _)| known == key)
                && !is_known(key, value)
        });
        for (key, _) in keys.take(MAX_UNKNOWN_KEYS) {
            let hint = match key.contains('.') {
                true => ". A dot in a key does not nest it".to_owned(),
                false => suggestion(section, key),
            };
            warnings.push(no_such_setting(&path(section, key), &hint));
        }
    };
    unknown("", tree, &|key, _| {
        key == SWITCH_KEY || misplaced.contains(&key)
    });
    unknown("postgresql", postgresql, &|key, value| {
        // A member's own file may list the method.
        let is_method = |(name, _): &(&str, Layer)| value.get(*name).is_some();
        top_level.contains(&(key, Layer::Cluster))
            || methods.contains(&key)
            || settings::keys_of("postgresql.METHOD").iter().any(is_method)
    });
    let standby_cluster = object(tree, "standby_cluster");
    unknown("standby_cluster", standby_cluster, &|_, _| false);
    for name in ["callbacks", "bin_name"] {
        let section = path("postgresql", name);
        unknown(&section, object(postgresql, name), &|_, _| false);
    }
    of_slots(tree, warnings);
    of_values(tree, warnings);
    for id in ProblemKind::unacknowledgeable(tree)
        .iter()
        .take(MAX_UNKNOWN_KEYS)
    {
        warnings.push(Warning(format!(
            "'{}' in acknowledged_problems has no effect: it is not the id of a warning",
            id.escape_debug()
        )));
    }
}

/// Warns about the unknown keys in a section of a member's file. Where templates and tools keep keys of their own, it warns only about
/// those that resemble a setting.
pub(crate) fn of_member(section: &str, map: &Map, warnings: &mut Vec<Warning>) {
    let known = settings::keys_of(section).into_iter().map(|(key, _)| key);
    let known: Vec<&str> = known.collect();
    for (key, value) in map {
        let name = path(section, key);
        if known.contains(&key.as_str()) {
            // The table has only a few of PostgreSQL's parameters.
            if let Some(below) = value.as_object().filter(|_| name != PARAMETERS) {
                of_member(&name, below, warnings);
            }
            continue;
        }
        // A method that creates a cluster or a replica may have any name.
        let is_method = value.get("command").is_some();
        if let Some(meant) = settings::resembling(key, known.iter().copied()).filter(|_| !is_method)
        {
            let hint = format!(". Did you mean {}?", path(section, meant));
            warnings.push(no_such_setting(&name, &hint));
        } else if has_only_settings(section)
            && !value.is_null()
            && !key.starts_with(OWN_PREFIX)
            && !LEGACY_KEYS.contains(&name.as_str())
            // Patroni uses this key as the prefix in the DCS. A warning would invite the operator to delete it.
            && !(key == "namespace" && STORES.contains(&section))
        {
            warnings.push(no_such_setting(&name, ""));
        }
    }
}

/// Returns whether each key of a section is meant as a setting, for example as one that a newer Patroni has added.
fn has_only_settings(section: &str) -> bool {
    STORES.contains(&section) || ["restapi", "ctl", "log", "watchdog"].contains(&section)
}

/// Returns the names in all lists of methods that create a replica.
fn replica_methods(tree: &Map) -> Vec<&str> {
    let lists = [
        ("postgresql", "create_replica_methods"),
        ("postgresql", "create_replica_method"),
        ("standby_cluster", "create_replica_methods"),
    ];
    let lists = lists.map(|(section, key)| object(tree, section).get(key)?.as_array());
    let names = lists.into_iter().flatten().flatten();
    names.filter_map(Value::as_str).collect()
}

fn path(section: &str, key: &str) -> String {
    match section {
        "" => key.to_owned(),
        section => format!("{section}.{key}"),
    }
}

fn no_such_setting(key: &str, hint: &str) -> Warning {
    let key = key.escape_debug();
    Warning(format!(
        "{key} has no effect: there is no such setting{hint}"
    ))
}

/// Returns a question that names the setting or parameter which `key` resembles, or an empty text. Its own section is preferred.
pub(crate) fn suggestion(section: &str, key: &str) -> String {
    let names_in = |section: &str| match section {
        PARAMETERS => parameter_names(),
        section => settings::keys_of(section)
            .into_iter()
            .filter_map(|(name, layer)| (layer != Layer::Member).then_some(name))
            .collect(),
    };
    let known: Vec<(&str, &str)> = [section, "", "postgresql", PARAMETERS]
        .into_iter()
        .flat_map(|section| names_in(section).into_iter().map(move |it| (section, it)))
        .collect();
    let name = settings::resembling(key, known.iter().map(|(_, name)| *name));
    match known.iter().find(|(_, known)| Some(*known) == name) {
        Some((section, name)) => format!(". Did you mean {}?", path(section, name)),
        None => String::new(),
    }
}

/// With a mistyped key, a logical slot becomes a physical one, and an entry of `ignore_slots` matches more slots. Tools add other keys.
fn of_slots(tree: &Map, warnings: &mut Vec<Warning>) {
    let slots = settings::spellings("slots").flat_map(|key| {
        let slots = object(tree, key).iter();
        slots.map(move |(name, slot)| (path(key, name), slot, "cluster_type"))
    });
    let ignored = tree.get("ignore_slots").and_then(Value::as_array);
    let ignored = ignored.into_iter().flatten();
    let ignored = ignored.map(|slot| ("ignore_slots".to_owned(), slot, "name"));
    for (place, slot, further) in slots.chain(ignored) {
        let known = ["type", "database", "plugin", further];
        for key in slot.as_object().into_iter().flat_map(Map::keys) {
            if let Some(name) = settings::resembling(key, known).filter(|name| name != key) {
                let hint = format!(". Did you mean {name}?");
                warnings.push(no_such_setting(&path(&place, key), &hint));
            }
        }
        let cluster_type = slot.get("cluster_type").filter(|it| truthy(it));
        if let Some(value) = cluster_type.filter(|it| *it != "primary" && *it != "standby") {
            let key = path(&place, "cluster_type");
            warnings.push(unreadable(&key, value, "primary or standby; both apply"));
        }
    }
}

fn of_values(tree: &Map, warnings: &mut Vec<Warning>) {
    let mut check = |key: &str, expected: &str, is_wrong: fn(&Value) -> bool| {
        let mut parts = key.split('.');
        let first = parts.next().and_then(|part| tree.get(part));
        let value = parts.fold(first, |value, part| value?.get(part));
        if let Some(value) = value.filter(|it| !it.is_null() && is_wrong(it)) {
            warnings.push(unreadable(key, value, expected));
        }
    };
    let sections = ["postgresql", PARAMETERS, "standby_cluster"];
    for key in sections.into_iter().chain(settings::spellings("slots")) {
        check(key, "a mapping of keys to values; it is ignored", |it| {
            truthy(it) && !it.is_object()
        });
    }
    for key in [
        "maximum_lag_on_failover",
        "primary_start_timeout",
        "primary_hang_timeout",
        "synchronous_node_count",
    ] {
        check(key, "at least 0; 0 is used", |it| {
            parse_int(it).is_some_and(i64::is_negative)
        });
    }
    check("postgresql.use_slots", "a boolean; off is used", |it| {
        parse_bool(it).is_none()
    });
    let expected = "a number of seconds; the default is used";
    check("postgresql.pg_ctl_timeout", expected, |it| {
        parse_real(it).is_none()
    });
    for (key, lines) in object(tree, "postgresql") {
        // YAML reads a line that contains a colon and a space as a mapping. The line may contain a password.
        let mut lines = lines.as_array().into_iter().flatten();
        if (["pg_hba", "pg_ident", "pg_hosts"].iter()).any(|it| key.starts_with(it))
            && let Some(index) = lines.position(|line| truthy(line) && !line.is_string())
        {
            warnings.push(Warning(format!(
                "line {} of postgresql.{key} has no effect: it is not text. Put it in quotes",
                index + 1
            )));
        }
    }
}

fn unreadable(key: &str, value: &Value, expected: &str) -> Warning {
    let value = match value {
        Value::Array(_) => "a list".to_owned(),
        value => python_repr(value),
    };
    Warning(format!(
        "{key} in the dynamic configuration is {value}: expected {expected}"
    ))
}
