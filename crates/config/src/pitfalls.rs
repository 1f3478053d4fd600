//! Warns about settings that have no effect, or a surprising one. The settings still behave as they do in Patroni.

use serde_json::Value;

use crate::command_line;
use crate::local::STORES;
use crate::parameters::values::is_recovery_parameter;
use crate::scalar::{parse_bool, truthy};
use crate::settings::{self, Kind, Layer, TakesEffect};
use crate::tree::object;
use crate::{Map, Warning, invisible, mistyped};

/// Returns the keys of a section that apply only in this layer.
fn only_in(layer: Layer, section: &str) -> impl Iterator<Item = &'static str> {
    let keys = settings::keys_of(section).into_iter();
    keys.filter(move |(_, it)| *it == layer).map(|(key, _)| key)
}

/// Returns the keys that are valid only in the `postgresql` section.
fn of_postgresql() -> Vec<&'static str> {
    let elsewhere: Vec<&str> = ["", "restapi", "citus"]
        .into_iter()
        .flat_map(|section| settings::keys_of(section).into_iter().map(|(key, _)| key))
        .collect();
    let keys = settings::keys_of("postgresql")
        .into_iter()
        .map(|(key, _)| key);
    keys.filter(|key| !elsewhere.contains(key)).collect()
}

/// Groups of aliases. The first alias with a value takes precedence.
const ALIASES: [&[&str]; 3] = [
    &["primary_start_timeout", "master_start_timeout"],
    &["primary_stop_timeout", "master_stop_timeout"],
    &["permanent_replication_slots", "permanent_slots", "slots"],
];

/// Checks the member's local configuration.
pub(crate) fn of_member(tree: &Map, warnings: &mut Vec<Warning>) {
    mistyped::of_member("", tree, warnings);
    let mut warn = Warnings(warnings);
    for key in only_in(Layer::Cluster, "").filter(|key| given(tree, key)) {
        warn.no_effect(
            key,
            "it is a setting of the whole cluster, changed by `edit-config`",
        );
    }
    warn.belongs_under(tree, "", "postgresql", &of_postgresql());
    warn.of_no_effect(tree);
    let mut stores = STORES.iter().filter(|store| tree.contains_key(**store));
    if let Some(used) = stores.next() {
        for store in stores {
            let reason = format!(
                "two stores are configured, and {used} is used. Members that use different stores have two leaders: remove one \
                 section, or the PATRONI_* variables that set it"
            );
            warn.no_effect(store, &reason);
        }
    }
    warn.of_restapi(object(tree, "restapi"));
    warn.of_postgresql(object(tree, "postgresql"));
    warn.of_bootstrap(tree);
    warn.flags(tree);
}

/// Checks the dynamic configuration.
pub(crate) fn of_cluster(tree: &Map, warnings: &mut Vec<Warning>) {
    risks_of_cluster(tree, warnings);
    mistakes_of_cluster(tree, warnings);
}

/// Warns about settings of the dynamic configuration that may be intended.
pub(crate) fn risks_of_cluster(tree: &Map, warnings: &mut Vec<Warning>) {
    warnings.extend(invisible::warnings(tree));
    let mut warn = Warnings(warnings);
    warn.of_remote(object(tree, "standby_cluster"));
    warn.of_slots(tree);
}

/// Warns about settings of the dynamic configuration that the agents ignore or misread.
pub(crate) fn mistakes_of_cluster(tree: &Map, warnings: &mut Vec<Warning>) {
    mistyped::of_cluster(tree, &of_postgresql(), warnings);
    let mut warn = Warnings(warnings);
    for key in only_in(Layer::Member, "").filter(|key| given(tree, key)) {
        let why = match key == "bootstrap" && given(object(tree, key), "dcs") {
            true => "the settings below bootstrap.dcs belong at the top level",
            false => "it is read from each member's own configuration",
        };
        warn.no_effect(&format!("{key} in the dynamic configuration"), why);
    }
    warn.belongs_under(
        tree,
        "the dynamic configuration",
        "postgresql",
        &of_postgresql(),
    );
    let postgresql = object(tree, "postgresql");
    for key in only_in(Layer::Member, "postgresql").filter(|key| given(postgresql, key)) {
        warn.no_effect(
            &format!("postgresql.{key} in the dynamic configuration"),
            "it is read from each member's own configuration",
        );
    }
    for key in only_in(Layer::Cluster, "").filter(|key| given(postgresql, key)) {
        warn.no_effect(
            &format!("postgresql.{key} in the dynamic configuration"),
            "it belongs at the top level",
        );
    }
    for spellings in ALIASES {
        let mut filled = spellings
            .iter()
            .filter(|key| tree.get(**key).is_some_and(truthy));
        let counts = filled.next();
        let pairs = filled.zip(counts.into_iter().cycle());
        for (ignored, counts) in pairs.filter(|(a, b)| tree.get(**a) != tree.get(**b)) {
            warn.no_effect(
                &format!("{ignored} in the dynamic configuration"),
                &format!("{counts} takes precedence"),
            );
        }
    }
    let standby_cluster = object(tree, "standby_cluster");
    if standby_cluster.values().any(truthy) && !is_standby_cluster(tree) {
        warn.no_effect(
            "standby_cluster",
            "it needs a host, a port or a restore_command",
        );
    }
    warn.flags(tree);
}

/// Checks for settings that lose their effect when the layers are merged. `effective` is the merged tree.
pub(crate) fn of_both(effective: &Map, dynamic: &Map, warnings: &mut Vec<Warning>) {
    let methods = object(effective, "postgresql").get("create_replica_methods");
    let own = object(dynamic, "standby_cluster").get("create_replica_methods");
    if is_standby_cluster(dynamic) && methods.is_some_and(truthy) && !own.is_some_and(truthy) {
        Warnings(warnings).no_effect(
            "postgresql.create_replica_methods",
            "a standby cluster uses standby_cluster.create_replica_methods, or else basebackup",
        );
    }
}

/// Whether the cluster is a standby cluster.
fn is_standby_cluster(dynamic: &Map) -> bool {
    let section = object(dynamic, "standby_cluster");
    let filled = |key: &&str| section.get(*key).is_some_and(truthy);
    ["host", "port", "restore_command"].iter().any(filled)
}

struct Warnings<'a>(&'a mut Vec<Warning>);

impl Warnings<'_> {
    fn no_effect(&mut self, what: &str, why: &str) {
        self.0.push(Warning(format!("{what} has no effect: {why}")));
    }

    fn belongs_under(&mut self, tree: &Map, place: &str, section: &str, keys: &[&str]) {
        let place = if place.is_empty() {
            String::new()
        } else {
            format!(" in {place}")
        };
        for key in keys.iter().filter(|key| given(tree, key)) {
            self.no_effect(
                &format!("{key}{place}"),
                &format!("it belongs under {section}"),
            );
        }
    }

    /// Warns about settings that are accepted only because Patroni has them.
    fn of_no_effect(&mut self, tree: &Map) {
        for entry in settings::all() {
            if let TakesEffect::Never(reason) = entry.setting.takes_effect
                && entry.value_in(tree).is_some_and(|value| !value.is_null())
            {
                self.no_effect(&entry.key, reason);
            }
        }
    }

    /// Warns if a standby cluster has no slot or archive: the remote primary keeps no WAL for it, and any listed host may become its
    /// upstream.
    fn of_remote(&mut self, standby_cluster: &Map) {
        let filled = |key: &str| standby_cluster.get(key).is_some_and(truthy);
        if !filled("host") || filled("primary_slot_name") || filled("restore_command") {
            return;
        }
        let hosts = standby_cluster.get("host").and_then(Value::as_str);
        let any = match hosts.is_some_and(|hosts| hosts.contains(',')) {
            true => ", and whichever of its hosts answers first is followed, also a standby",
            false => "",
        };
        self.0.push(Warning(format!(
            "standby_cluster has neither primary_slot_name nor restore_command: the remote primary may remove WAL that is \
             still needed here{any}"
        )));
    }

    /// Warns about permanent slots that are created in spite of their `cluster_type`.
    fn of_slots(&mut self, tree: &Map) {
        if is_standby_cluster(tree) {
            return;
        }
        let mut maps = ALIASES[2].iter().map(|key| (key, object(tree, key)));
        let Some((key, slots)) = maps.find(|(_, slots)| !slots.is_empty()) else {
            return;
        };
        for (name, slot) in slots {
            if slot.get("cluster_type").and_then(Value::as_str) == Some("standby") {
                self.no_effect(
                    &format!("{key}.{name}.cluster_type"),
                    "outside of a standby cluster, all members have the slot",
                );
            }
        }
    }

    /// Warns, in Patroni's wording, about unknown values. They are treated as unset.
    fn of_restapi(&mut self, restapi: &Map) {
        let unknown = |key: &str, known: &[&str]| {
            let text = restapi.get(key).and_then(Value::as_str)?;
            (!known.contains(&text.to_lowercase().as_str())).then_some(text)
        };
        if let Some(text) = unknown("verify_client", &["none", "optional", "required"]) {
            self.0.push(Warning(format!(
                "Bad value in the \"restapi.verify_client\": {text}: no client needs a certificate"
            )));
        }
        if let Some(text) = unknown("server_tokens", &["original", "minimal", "productonly"]) {
            self.0.push(Warning(format!(
                "restapi.server_tokens is set to \"{text}\". The Server header is not modified. Valid values are: \
                 \"Minimal\", \"ProductOnly\"."
            )));
        }
        for key in ["verify_client", "ciphers", "https_extra_headers"] {
            if given(restapi, key) && !restapi.get("certfile").is_some_and(truthy) {
                self.no_effect(
                    &format!("restapi.{key}"),
                    "without restapi.certfile there is no HTTPS",
                );
            }
        }
    }

    fn of_postgresql(&mut self, postgresql: &Map) {
        let cluster_wide = only_in(Layer::Cluster, "").chain(only_in(Layer::Cluster, "postgresql"));
        for key in cluster_wide {
            if given(postgresql, key) {
                self.no_effect(
                    &format!("postgresql.{key}"),
                    "it is a setting of the whole cluster, changed by `edit-config`",
                );
            }
        }
        let parameters = object(postgresql, "parameters");
        for name in parameters.keys() {
            let why = match (command_line::find(name), name.to_lowercase().as_str()) {
                (None, _) => continue,
                (_, "listen_addresses" | "port") => "it is taken from postgresql.listen",
                (_, "cluster_name") => "it is taken from scope",
                _ => "it must be the same on all members, and is changed by `edit-config`",
            };
            self.no_effect(&format!("postgresql.parameters.{name}"), why);
        }
        let recovery = parameters.keys().find(|name| is_recovery_parameter(name));
        if let Some(name) = recovery.filter(|_| given(postgresql, "recovery_conf")) {
            self.no_effect(
                "postgresql.recovery_conf",
                &format!("the recovery settings in postgresql.parameters, such as {name}, take precedence"),
            );
        }
        for role in ["superuser", "replication", "rewind", "router"] {
            let credentials = object(object(postgresql, "authentication"), role);
            let text = |key: &str| credentials.get(key).and_then(Value::as_str);
            let mode = text("sslmode").filter(|mode| *mode != "verify-full");
            if let (Some("system"), Some(mode)) = (text("sslrootcert"), mode) {
                self.0.push(Warning(format!(
                    "postgresql.authentication.{role}.sslmode is {mode}, which libpq 16 and later refuse with \
                     'sslrootcert: system': set it to verify-full"
                )));
            }
            for key in credentials.keys() {
                if !settings::has(&format!("postgresql.authentication.{role}"), key) {
                    self.no_effect(
                        &format!("postgresql.authentication.{role}.{key}"),
                        "there is no such setting",
                    );
                }
            }
        }
    }

    fn of_bootstrap(&mut self, tree: &Map) {
        let bootstrap = object(tree, "bootstrap");
        for key in only_in(Layer::Cluster, "").filter(|key| given(bootstrap, key)) {
            self.no_effect(
                &format!("bootstrap.{key}"),
                "it belongs under bootstrap.dcs",
            );
        }
        if bootstrap.get("users").is_some_and(truthy) {
            self.no_effect(
                "bootstrap.users",
                "create users by the script of bootstrap.post_bootstrap",
            );
        }
        let method = bootstrap
            .get("method")
            .and_then(Value::as_str)
            .unwrap_or("initdb");
        if method != "initdb" && !object(bootstrap, method).get("command").is_some_and(truthy) {
            self.no_effect(
                "bootstrap.method",
                &format!(
                    "bootstrap.{method}.command is not defined; a new cluster is made by initdb"
                ),
            );
        }
        let lists = |section: &Map| section.get("pg_hba").is_some_and(truthy);
        if lists(bootstrap) && lists(object(tree, "postgresql")) {
            self.no_effect(
                "bootstrap.pg_hba",
                "postgresql.pg_hba replaces the whole file",
            );
        }
    }

    fn flags(&mut self, tree: &Map) {
        let flags = settings::all().filter(|it| matches!(it.setting.kind.value(), Kind::Flag));
        for flag in flags {
            if let Some(value @ Value::String(text)) = flag.value_in(tree)
                && truthy(value)
                && parse_bool(value) != Some(true)
            {
                let text = text.escape_debug();
                self.0.push(Warning(format!(
                    "{} is the string '{text}', which counts as true: write true or false, without quotes",
                    flag.key
                )));
            }
        }
    }
}

fn given(map: &Map, key: &str) -> bool {
    map.get(key).is_some_and(|value| !value.is_null())
}
