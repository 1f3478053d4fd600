use std::fmt;

use serde_json::Value;

use crate::command_line::{self, ENFORCED};
use crate::local::{self, Ctl, DcsSection, Fencing, LocalConfig, RestApi};
use crate::scalar::{python_repr, python_str, truthy};
use crate::section::Section;
use crate::settings::{self, Layer, TakesEffect};
use crate::tree::object;
use crate::{
    ConfigError, GlobalConfig, GucMap, Map, TimingLimits, Warning, invisible, pitfalls, timing,
};

/// The merged local and dynamic configuration, with its typed views.
#[derive(Clone, PartialEq)]
pub struct Effective {
    /// The typed settings of this member. The `postgresql` section includes values from both layers.
    pub local: LocalConfig,
    /// The cluster-wide settings.
    pub global: GlobalConfig,
    /// The effective tree.
    pub tree: Map,
    /// The local layer as given: environment over file.
    pub local_tree: Value,
    /// The dynamic layer, its timings clamped; this is what `patroni.dynamic.json` keeps.
    pub dynamic: Map,
    /// Warnings about ignored or adjusted values.
    pub warnings: Vec<Warning>,
}

impl Effective {
    /// Builds the effective configuration. Get `limits` from [`TimingLimits::of`].
    ///
    /// # Errors
    /// A required key is missing or a value is invalid. The error names the key.
    pub fn build(
        local: &Value,
        dynamic: &Map,
        limits: TimingLimits,
    ) -> Result<Effective, ConfigError> {
        Effective::build_with_warnings(local, dynamic, limits, &mut Vec::new())
    }

    /// As [`Effective::build`]. If there is an error, `warnings` has those that were found before it.
    ///
    /// # Errors
    /// As [`Effective::build`].
    pub fn build_with_warnings(
        local: &Value,
        dynamic: &Map,
        limits: TimingLimits,
        warnings: &mut Vec<Warning>,
    ) -> Result<Effective, ConfigError> {
        let Value::Object(local_map) = local else {
            return Err(ConfigError::Empty);
        };
        if local_map.is_empty() {
            return Err(ConfigError::Empty);
        }
        let invisible = invisible::warnings(local_map);
        warnings.extend_from_slice(&invisible);
        pitfalls::of_member(local_map, warnings);
        pitfalls::of_cluster(dynamic, warnings);
        let mut dynamic = dynamic.clone();
        timing::check(&dynamic)?;
        timing::clamp(&mut dynamic, limits, warnings);

        let mut tree = from_dynamic(&dynamic, warnings);
        overlay_local(&mut tree, local_map)?;
        translate_legacy_keys(&mut tree);
        pitfalls::of_both(&tree, &dynamic, warnings);
        let local_config = LocalConfig::parse(&tree, warnings).map_err(|error| match invisible
            .into_iter()
            .next()
        {
            Some(hint) => ConfigError::Hint(Box::new(error), hint),
            None => error,
        })?;
        // The timings are already clamped, so this produces no duplicate warnings.
        let (global, global_warnings) = GlobalConfig::from_dynamic(&dynamic, limits);
        warnings.extend(global_warnings);
        check_fencing_margin(&local_config.fencing, &global, warnings);
        Ok(Effective {
            local: local_config,
            global,
            tree,
            local_tree: local.clone(),
            dynamic,
            warnings: std::mem::take(warnings),
        })
    }
}

impl Effective {
    /// Keeps the `running` values of settings that need an agent restart, and warns about each changed one. The store's credentials and
    /// service registration change immediately.
    pub fn keep_until_restart(&mut self, running: &Effective) {
        let mut waiting = Vec::new();
        let kept = settings::all().filter(|entry| {
            entry.setting.takes_effect == TakesEffect::AgentRestart
                && !local::STORES.contains(&entry.section)
        });
        for entry in kept {
            let old = entry.value_in(&running.tree);
            if entry.value_in(&self.tree) == old {
                continue;
            }
            settings::put(&mut self.tree, &entry.key, old.cloned());
            // Both trees were valid. If their combination is not, keep all running settings.
            let local = LocalConfig::parse(&self.tree, &mut Vec::new())
                .unwrap_or_else(|_| running.local.clone());
            // Another spelling of the same value is no change.
            if local != self.local {
                self.local = local;
                waiting.push(entry.key.as_str());
            }
        }
        if self.keep_store(&running.local.dcs) {
            waiting.push(running.local.dcs.name());
        }
        self.warnings.extend(waiting.into_iter().map(|key| {
            Warning(format!(
                "{key} was changed: that takes effect when this agent starts again"
            ))
        }));
    }

    /// Keeps the running agent's store. Returns whether the configuration has another one.
    fn keep_store(&mut self, running: &DcsSection) -> bool {
        let mut store = running.clone();
        match (&mut store, &self.local.dcs) {
            (DcsSection::Etcd3(store), DcsSection::Etcd3(new))
            | (DcsSection::Etcd(store), DcsSection::Etcd(new)) => {
                store.username.clone_from(&new.username);
                store.password.clone_from(&new.password);
            }
            (DcsSection::Consul(store), DcsSection::Consul(new)) => {
                store.token.clone_from(&new.token);
                store.service.clone_from(&new.service);
            }
            _ => {}
        }
        std::mem::replace(&mut self.local.dcs, store.clone()) != store
    }
}

/// Returns the defaults, overridden by the dynamic configuration.
fn from_dynamic(dynamic: &Map, warnings: &mut Vec<Warning>) -> Map {
    let mut parameters = GucMap::new();
    for enforced in ENFORCED.iter().filter(|e| !e.name.starts_with("wal_keep_")) {
        if let Some(default) = enforced.default() {
            parameters.insert(enforced.name, default.clone());
        }
    }
    let mut postgresql = Map::new();
    postgresql.insert("use_slots".into(), true.into());
    let own = settings::keys_of("postgresql");
    for (key, value) in object(dynamic, "postgresql") {
        match (key.as_str(), value) {
            ("parameters", Value::Object(given)) => {
                for (name, value) in given {
                    let Some(enforced) = command_line::find(name) else {
                        parameters.insert(name, value.clone());
                        continue;
                    };
                    match enforced.check(value) {
                        Some(value) => parameters.insert(name, value),
                        None => {
                            let default = enforced.default().unwrap_or(&Value::Null);
                            warnings.push(Warning(format!(
                                "postgresql parameter {name}={} failed validation, \
                                 defaulting to {}",
                                python_str(value),
                                python_str(default)
                            )));
                        }
                    }
                }
            }
            ("parameters", _) => {}
            (key, _) if own.contains(&(key, Layer::Member)) => {}
            (key, value) => {
                postgresql.insert(key.to_owned(), value.clone());
            }
        }
    }
    postgresql.insert("parameters".into(), parameters.to_object().into());

    let given = object(dynamic, "standby_cluster");
    let standby_cluster: Map = settings::keys_of("standby_cluster")
        .into_iter()
        .map(|(key, _)| {
            (
                key.to_owned(),
                given.get(key).cloned().unwrap_or_else(|| "".into()),
            )
        })
        .collect();
    let mut tree = Map::new();
    for key in timing::KEYS {
        tree.insert(key.into(), timing::get(dynamic, key).into());
    }
    tree.insert("standby_cluster".into(), standby_cluster.into());
    tree.insert("postgresql".into(), postgresql.into());
    tree
}

/// Applies the member's local configuration to `tree`.
fn overlay_local(tree: &mut Map, local: &Map) -> Result<(), ConfigError> {
    for (key, value) in local {
        match (key.as_str(), value) {
            ("citus", value) if matches!(local::Citus::parse(Some(value)), Ok(None)) => {}
            ("postgresql", Value::Object(own)) => overlay_postgresql(tree, own)?,
            (key, _) if tree.contains_key(key) => {}
            (key, value) => {
                let value = if truthy(value) {
                    value.clone()
                } else {
                    Map::new().into()
                };
                tree.insert(key.to_owned(), value);
            }
        }
    }
    Ok(())
}

fn overlay_postgresql(tree: &mut Map, own: &Map) -> Result<(), ConfigError> {
    let Some(Value::Object(postgresql)) = tree.get_mut("postgresql") else {
        return Ok(());
    };
    for (key, value) in own {
        match (key.as_str(), value) {
            ("use_slots", _) => {}
            ("parameters", Value::Object(own)) => {
                let mut parameters = GucMap::from_object(object(postgresql, "parameters"));
                for (name, value) in own.iter().filter(|(n, _)| command_line::find(n).is_none()) {
                    parameters.insert(name, value.clone());
                }
                postgresql.insert("parameters".into(), parameters.to_object().into());
            }
            ("parameters", value) if truthy(value) => {
                return Err(ConfigError::invalid(
                    "postgresql.parameters",
                    python_repr(value),
                    "a dictionary of parameters and their values",
                ));
            }
            ("parameters", _) => {}
            (key, value) => {
                postgresql.insert(key.to_owned(), value.clone());
            }
        }
    }
    Ok(())
}

/// Moves legacy keys to their current locations.
pub(crate) fn translate_legacy_keys(tree: &mut Map) {
    if let Some(Value::Object(zookeeper)) = tree.get_mut("zookeeper")
        && let Some(exhibitor) = zookeeper.shift_remove("exhibitor")
    {
        tree.shift_remove("zookeeper");
        tree.insert("exhibitor".into(), exhibitor);
    }
    if tree.contains_key("citus") {
        let bootstrap = tree.entry("bootstrap").or_insert_with(|| Map::new().into());
        if let Value::Object(bootstrap) = bootstrap
            && let Value::Object(dcs) = bootstrap.entry("dcs").or_insert_with(|| Map::new().into())
        {
            dcs.entry("synchronous_mode")
                .or_insert_with(|| "quorum".into());
        }
    }
    let has_name = tree.get("name").is_some_and(truthy);
    let Some(Value::Object(postgresql)) = tree.get_mut("postgresql") else {
        return;
    };
    if !postgresql.contains_key("authentication") {
        let mut authentication = Map::new();
        for role in ["replication", "superuser"] {
            if let Some(credentials) = postgresql.get(role).filter(|role| role.is_object()) {
                authentication.insert(role.into(), credentials.clone());
            }
        }
        if !authentication.is_empty() {
            let use_pg_rewind = postgresql.contains_key("pg_rewind");
            postgresql.insert("use_pg_rewind".into(), use_pg_rewind.into());
            postgresql.insert("authentication".into(), authentication.into());
        }
    }
    let pg_rewind = postgresql
        .get("pg_rewind")
        .filter(|role| role.is_object())
        .cloned();
    if let (Some(Value::Object(authentication)), Some(pg_rewind)) =
        (postgresql.get_mut("authentication"), pg_rewind)
    {
        authentication.entry("superuser").or_insert(pg_rewind);
    }
    if !has_name && let Some(name) = postgresql.get("name").cloned() {
        tree.insert("name".into(), name);
    }
}

/// Leaves the trees out, which hold passwords.
impl fmt::Debug for Effective {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Effective")
            .field("local", &self.local)
            .field("global", &self.global)
            .finish_non_exhaustive()
    }
}

/// The configuration that commands need to reach the store and the members. No PostgreSQL settings are required.
#[derive(Clone, PartialEq)]
pub struct ClientConfig {
    /// Cluster name, unless given on the command line.
    pub scope: Option<String>,
    /// First component of the store's paths, as configured (`service` when it is not).
    pub namespace: String,
    pub dcs: DcsSection,
    /// Credentials and certificates for the members' REST API. Values missing in `ctl` come from `restapi`.
    pub ctl: Ctl,
    /// The `restapi` section, if there is a usable one.
    pub restapi: Option<RestApi>,
    /// The configured Citus group.
    pub citus: Option<local::Citus>,
    /// The local layer as given.
    pub tree: Value,
}

/// Leaves the tree out, which holds passwords.
impl fmt::Debug for ClientConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClientConfig")
            .field("scope", &self.scope)
            .field("namespace", &self.namespace)
            .field("dcs", &self.dcs)
            .field("ctl", &self.ctl)
            .finish_non_exhaustive()
    }
}

impl ClientConfig {
    /// Reads the local tree.
    ///
    /// # Errors
    /// No store is configured, or one of the sections cannot be used.
    pub fn from_local(local: &Value) -> Result<ClientConfig, ConfigError> {
        let empty = Map::new();
        let mut root = local.as_object().unwrap_or(&empty).clone();
        translate_legacy_keys(&mut root);
        let section = Section::new("", &root);
        let usable_restapi = object(&root, "restapi").contains_key("listen");
        Ok(ClientConfig {
            scope: section.text("scope")?,
            namespace: local::namespace(section)?,
            dcs: DcsSection::parse(&root)?,
            ctl: Ctl::parse(&root)?,
            restapi: if usable_restapi {
                Some(RestApi::parse(&root)?)
            } else {
                None
            },
            citus: local::Citus::parse(root.get("citus"))?,
            tree: local.clone(),
        })
    }
}

/// Warns about a fence that leaves the leader no time to renew its lease.
fn check_fencing_margin(fencing: &Fencing, global: &GlobalConfig, warnings: &mut Vec<Warning>) {
    let longest = global.longest_fencing_margin();
    if fencing.safety_margin > longest {
        warnings.push(Warning(format!(
            "Violated the rule \"fencing.safety_margin <= ttl - loop_wait - retry_timeout\": the fence would kill PostgreSQL while \
             its agent may still renew the lock. Adjusting fencing.safety_margin from {} to {}",
            fencing.safety_margin.as_secs_f64(),
            longest.as_secs_f64()
        )));
    }
}
