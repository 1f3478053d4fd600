//! The parameters handed to PostgreSQL.

pub(crate) mod ignored;
mod rules;
pub(crate) mod values;

use std::collections::BTreeMap;

use indexmap::IndexMap;
use itertools::Itertools;
use primacy_model::Role;

pub use self::ignored::Installed;
use self::rules::{Table, Validation};
pub use self::values::is_recovery_parameter;
use self::values::validated;
use crate::command_line::{self, ENFORCED};
pub use crate::local::STRICT_PLACEHOLDER;
use crate::scalar::{parse_bool, parse_int, parse_int_in, python_str};
use crate::{Effective, GucMap, SynchronousMode, Warning};

/// Runtime state that affects the parameters.
#[derive(Clone, Debug, Default)]
pub struct Managed<'a> {
    /// The value of `synchronous_standby_names` that is in effect, in synchronous mode.
    pub synchronous_standby_names: Option<&'a str>,
    /// `hot_standby_feedback` must be on, for logical slots.
    pub force_hot_standby_feedback: bool,
    /// The parameters that `postgres --describe-config` lists.
    pub known_to_server: Option<&'a [String]>,
    /// Those of the [`unlisted`] names and values that the server has accepted. The others are omitted.
    pub accepted_by_server: &'a [(String, String)],
}

/// Returns the configured names and values, of all roles, that have no rule and are not `listed` by `postgres --describe-config`.
/// Only the server can tell a mistake from a parameter that a minor release has added.
pub fn unlisted(
    effective: &Effective,
    server_version: u32,
    listed: &[String],
) -> Vec<(String, String)> {
    let section = &effective.local.postgresql;
    let roles = [
        &section.on_primary,
        &section.on_replica,
        &section.on_standby_leader,
    ];
    let of_roles = roles.into_iter().flat_map(|it| it.parameters.iter());
    let all = section.parameters.iter().chain(of_roles);
    all.filter(|(name, value)| {
        !value.is_null()
            && !is_listed(name, listed)
            && !is_enforced(name)
            && !is_recovery_parameter(name)
            && matches!(
                Table::ordinary().validate(name, value, server_version),
                Validation::Unknown
            )
    })
    .map(|(name, value)| (name.to_owned(), python_str(value)))
    .collect()
}

/// PostgreSQL accepts any name with a dot, which is an extension's.
fn is_listed(name: &str, listed: &[String]) -> bool {
    name.contains('.') || listed.iter().any(|it| it.eq_ignore_ascii_case(name))
}

/// Parameters ready to be written.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct ServerParameters {
    /// For `postgresql.conf`, sorted by name.
    pub conf: IndexMap<String, String>,
    /// For the postmaster's command line, in the same order as Patroni.
    pub command_line: Vec<(String, String)>,
    /// Recovery settings found among the parameters: they take the place of `recovery_conf`.
    pub recovery_conf: Option<IndexMap<String, String>>,
    /// Warnings about removed or clamped values.
    pub warnings: Vec<Warning>,
}

/// Computes the parameters for a server. `server_version` has the format of `server_version_num`. `role` selects the role's overrides.
pub fn server_parameters(
    effective: &Effective,
    server_version: u32,
    role: Option<Role>,
    managed: &Managed<'_>,
) -> ServerParameters {
    let postgresql = &effective.local.postgresql;
    let mut warnings = Vec::new();
    let mut parameters = postgresql.parameters.clone();
    if let Some(overrides) = role.and_then(|role| postgresql.overrides(role)) {
        for (name, value) in overrides.parameters.iter() {
            if command_line::find(name).is_some() {
                warnings.push(Warning(format!(
                    "Role-based config attempted to override protected parameter '{name}', ignoring"
                )));
            } else {
                parameters.insert(name, value.clone());
            }
        }
    }
    parameters.insert("cluster_name", effective.local.scope.as_str());
    parameters.insert("listen_addresses", postgresql.listen.addresses());
    parameters.insert("port", postgresql.listen.port.to_string());
    manage_synchronous_standby_names(effective, role, managed, &mut parameters);
    if parameters
        .get("wal_level")
        .is_some_and(|l| python_str(l).eq_ignore_ascii_case("hot_standby"))
    {
        parameters.insert("wal_level", "replica");
    }
    translate_wal_keep(&mut parameters, server_version);
    if effective.local.citus.is_some() {
        prepare_citus(&mut parameters, effective);
    }
    for newer in ENFORCED
        .iter()
        .filter(|enforced| enforced.since > server_version)
    {
        parameters.remove(newer.name);
    }
    if server_version >= 190_000 {
        add_defaults_of_19(&mut parameters, effective);
    }
    for file in ["hba_file", "ident_file", "hosts_file"] {
        if let Some(path) = parameters
            .get(file)
            .map(python_str)
            .filter(|path| !path.is_empty())
        {
            let path = postgresql.config_dir.join(path);
            parameters.insert(file, path.to_string_lossy().into_owned());
        }
    }

    let command_line = ENFORCED
        .iter()
        .filter(|enforced| enforced.on_command_line)
        .filter_map(|enforced| Some((enforced.name, parameters.get(enforced.name)?)))
        .map(|(name, value)| (name.to_owned(), python_str(value)))
        .collect();
    let recovery: GucMap = parameters
        .iter()
        .filter(|(name, _)| Table::recovery().contains(name))
        .map(|(name, value)| (name.to_owned(), value.clone()))
        .collect();
    let recovery_conf = (!recovery.is_empty()).then(|| {
        let (settings, recovery_warnings) = recovery_parameters(&recovery, server_version);
        warnings.extend(recovery_warnings);
        settings
    });

    let mut conf = BTreeMap::new();
    for (name, value) in parameters
        .iter()
        .filter(|(name, _)| !Table::recovery().contains(name))
    {
        let known = |name: &str| {
            let mut accepted = managed.accepted_by_server.iter();
            is_listed(name, managed.known_to_server.unwrap_or_default())
                || accepted
                    .any(|(it, text)| it.eq_ignore_ascii_case(name) && *text == python_str(value))
        };
        if let Some(text) = validated(
            Table::ordinary(),
            name,
            value,
            server_version,
            known,
            &mut warnings,
        ) {
            conf.insert(name.to_owned(), text);
        }
    }
    if managed.force_hot_standby_feedback {
        conf.retain(|name, _| !name.eq_ignore_ascii_case("hot_standby_feedback"));
        conf.insert("hot_standby_feedback".to_owned(), "on".to_owned());
    }
    ServerParameters {
        conf: conf.into_iter().collect(),
        command_line,
        recovery_conf,
        warnings,
    }
}

/// Translates legacy recovery settings and validates the values for this server version.
pub fn recovery_parameters(
    settings: &GucMap,
    server_version: u32,
) -> (IndexMap<String, String>, Vec<Warning>) {
    let mut settings = settings.clone();
    let (old, new) = match server_version {
        120_000.. => ("trigger_file", "promote_trigger_file"),
        _ => ("promote_trigger_file", "trigger_file"),
    };
    if let Some(file) = settings.remove(old)
        && !settings.contains(new)
    {
        settings.insert(new, file);
    }
    if let Some(pause) = settings.remove("pause_at_recovery_target")
        && !settings.contains("recovery_target_action")
        && let Some(pause) = parse_bool(&pause)
    {
        settings.insert(
            "recovery_target_action",
            if pause { "pause" } else { "promote" },
        );
    }
    let mut warnings = Vec::new();
    let mut written = IndexMap::new();
    for (name, value) in settings.iter() {
        let known = |name: &str| server_version < 120_000 && Table::recovery().contains(name);
        if let Some(text) = validated(
            Table::recovery(),
            name,
            value,
            server_version,
            known,
            &mut warnings,
        ) {
            written.insert(name.to_owned(), text);
        }
    }
    (written, warnings)
}

/// Whether only the dynamic configuration may set the parameter.
pub fn is_enforced(name: &str) -> bool {
    command_line::find(name).is_some()
}

/// Sets `synchronous_standby_names`, which only the agent controls in synchronous mode.
fn manage_synchronous_standby_names(
    effective: &Effective,
    role: Option<Role>,
    managed: &Managed<'_>,
    parameters: &mut GucMap,
) {
    let name = "synchronous_standby_names";
    if effective.global.synchronous_mode == SynchronousMode::Off {
        // The commits of a primary whose cluster has become a standby cluster keep waiting, so that `/sync` stays true.
        let is_being_demoted =
            effective.global.standby_cluster.is_some() && role.is_some_and(Role::accepts_writes);
        if let Some(names) = managed
            .synchronous_standby_names
            .filter(|_| is_being_demoted)
        {
            parameters.insert(name, names);
        }
        return;
    }
    let strict = effective.global.synchronous_mode_strict && role.is_some_and(Role::accepts_writes);
    match managed.synchronous_standby_names {
        Some(names) => parameters.insert(name, names),
        None if strict => parameters.insert(name, STRICT_PLACEHOLDER),
        None => {
            parameters.remove(name);
        }
    }
}

/// WAL to keep, in the unit that the version knows: segments of 16 MB until 12, a size since 13.
fn translate_wal_keep(parameters: &mut GucMap, server_version: u32) {
    let (segments, size) = ("wal_keep_segments", "wal_keep_size");
    if server_version >= 130_000 {
        let given = parameters
            .remove(segments)
            .as_ref()
            .and_then(parse_int)
            .unwrap_or(8);
        if !parameters.contains(size) {
            parameters.insert(size, format!("{}MB", given.saturating_mul(16)));
        }
    } else {
        let given = parameters.remove(size);
        let megabytes = given
            .and_then(|size| parse_int_in(&size, Some("MB")))
            .unwrap_or(128);
        if !parameters.contains(segments) {
            parameters.insert(segments, megabytes.saturating_add(8) / 16);
        }
    }
}

fn add_defaults_of_19(parameters: &mut GucMap, effective: &Effective) {
    const LOCKS: &str = "max_locks_per_transaction";
    let section = effective.dynamic.get("postgresql");
    let given = section.and_then(|it| it["parameters"].as_object());
    // The same value now holds half as many locks, so PostgreSQL has doubled its default.
    if !(given.into_iter().flatten()).any(|(name, _)| name.eq_ignore_ascii_case(LOCKS)) {
        parameters.insert(LOCKS, 128);
    }
    // PostgreSQL would look in the data directory, and not in `config_dir`.
    if parameters.get("hosts_file").is_none() {
        parameters.insert("hosts_file", "pg_hosts.conf");
    }
}

/// Sets the parameters that Citus requires.
fn prepare_citus(parameters: &mut GucMap, effective: &Effective) {
    let libraries = parameters
        .get("shared_preload_libraries")
        .map(python_str)
        .unwrap_or_default();
    let others = libraries
        .split(',')
        .map(str::trim)
        .filter(|library| !library.is_empty() && *library != "citus");
    let libraries = std::iter::once("citus").chain(others).join(",");
    parameters.insert("shared_preload_libraries", libraries);
    let number = |name: &str| parameters.get(name).and_then(parse_int).unwrap_or(0);
    if number("max_prepared_transactions") == 0 {
        parameters.insert(
            "max_prepared_transactions",
            number("max_connections").saturating_mul(2),
        );
    }
    parameters.insert("wal_level", "logical");
    let section = &effective.local.postgresql;
    let directories = parameters
        .get("unix_socket_directories")
        .filter(|directories| !directories.is_null())
        .map(python_str);
    let host = section.local_host(section.use_unix_socket, directories.as_deref());
    let host = host.unwrap_or_else(|| "localhost".to_owned());
    parameters.insert("citus.local_hostname", host);
}
