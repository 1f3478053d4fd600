//! Decides where each setting of an adopted server goes, and which ones change. This module does no I/O.
//!
//! Most settings go to `postgresql.base.conf`, which copies and backups include. Anybody may read the cluster's settings, so these get only
//! what the agent must know.

use std::collections::BTreeMap;

use itertools::Itertools;
use primacy_model::NO_ARCHIVE;
use primacy_postgres::{MAX_MAJOR, MIN_MAJOR, is_recovery_guc, quote_setting};
use serde_json::{Value, json};

use super::survey::{Line, ROLE_COMMENT, Survey};
use crate::Failure;
use crate::error::refuse;
use crate::procedures::setup::invitation::DEDICATED_ROLES;

/// Settings that belong to one host, or to the program that has started the server.
pub(super) const NOT_COPIED: [&str; 15] = [
    "cluster_name",
    "config_file",
    "data_directory",
    "external_pid_file",
    "hba_file",
    "hosts_file",
    "ident_file",
    "listen_addresses",
    "port",
    "ssl",
    "ssl_ca_file",
    "ssl_cert_file",
    "ssl_key_file",
    "stats_temp_directory",
    "unix_socket_directories",
];
/// Senders and slots for the members and their copies, beyond those that are in use.
const SPARE_SLOTS: i64 = 8;
/// The senders that two further members need while the second one makes its copy.
pub(super) const MEMBER_SENDERS: i64 = 3;
/// A hot standby stops its replay when the primary gets a higher value of one of these settings than its own. The numbers are the
/// lowest values that the agent accepts.
pub(super) const STANDBY_LIMITS: [(&str, i64); 5] = [
    ("max_connections", 25),
    ("max_locks_per_transaction", 32),
    ("max_prepared_transactions", 0),
    ("max_wal_senders", 3),
    ("max_worker_processes", 2),
];

/// A setting whose value changes.
pub(super) struct Change {
    pub(super) name: String,
    pub(super) from: String,
    pub(super) to: String,
    pub(super) needs_restart: bool,
}

pub(super) fn require_adoptable(survey: &Survey) -> Result<(), Failure> {
    if survey.is_standby {
        refuse!("this server is a standby. Adopt its primary, and then join this host");
    }
    if !(MIN_MAJOR..=MAX_MAJOR).contains(&survey.major) {
        refuse!(
            "this is PostgreSQL {}. The command knows {MIN_MAJOR} to {MAX_MAJOR}",
            survey.major
        );
    }
    // The command line hides the value of the file.
    let is_hidden = |it: &Line| {
        it.name
            .as_ref()
            .and_then(|it| survey.settings.get(it))
            .is_some_and(|it| it.source == "command line")
    };
    if let Some(line) = survey
        .lines
        .iter()
        .find(|it| it.error.is_some() && !is_hidden(it))
    {
        let place = (line.file.as_ref().zip(line.number))
            .map(|(file, number)| format!(" ({}, line {number})", file.display()));
        refuse!(
            "the server's files have a change that is not in effect{}: {}. Undo it, or correct it and restart the server",
            place.unwrap_or_default(),
            line.name.iter().chain(&line.error).join(": ")
        );
    }
    if let Some(error) = survey.hba_errors.first() {
        refuse!(
            "{} has an error in {error}. Correct it",
            survey.get("hba_file")
        );
    }
    let is_foreign = |name: &&str| {
        survey
            .roles
            .get(*name)
            .is_some_and(|it| it.as_deref() != Some(ROLE_COMMENT))
    };
    if let Some(name) = DEDICATED_ROLES.into_iter().find(is_foreign) {
        refuse!("the cluster needs a role {name} of its own, and one exists. Rename that");
    }
    if !survey.get("synchronous_standby_names").is_empty() {
        refuse!(
            "commits wait for the standbys in synchronous_standby_names, and would no longer do so. Reset it, and join those hosts afterwards"
        );
    }
    if let Some(name) = ["ssl_crl_file", "ssl_crl_dir"]
        .into_iter()
        .find(|it| !survey.get(it).is_empty())
    {
        refuse!(
            "with {name}, PostgreSQL would refuse the certificates of the members. Use hand-written files for this server"
        );
    }
    // `ssl_ciphers` applies only to the earlier versions, and may exclude the cluster's certificates.
    if !["", "TLSv1.3"].contains(&survey.get("ssl_max_protocol_version")) {
        refuse!("the members need TLS 1.3. Reset ssl_max_protocol_version");
    }
    let too_low = STANDBY_LIMITS
        .iter()
        .filter(|(name, minimum)| survey.get(name).parse().is_ok_and(|it: i64| it < *minimum))
        .map(|(name, minimum)| format!("{name} to {minimum} or more"))
        .join(", and ");
    if !too_low.is_empty() && !survey.standbys.is_empty() {
        refuse!(
            "the cluster needs higher settings, which would stop the replay of these standbys: {}. Raise {too_low}: first on the standbys, then here, each with a restart",
            survey.standbys.join(", ")
        );
    }
    Ok(())
}

/// Returns the parameters of the whole cluster: those that the agent would otherwise replace with its defaults, and the archive.
pub(super) fn cluster_parameters(survey: &Survey) -> BTreeMap<String, String> {
    let slots = SPARE_SLOTS + survey.slots.len() as i64;
    let mut parameters = BTreeMap::new();
    // A standby that only reads the archive is not visible.
    let keeps_senders =
        !survey.standbys.is_empty() || has_archive(survey) && free_senders(survey) > MEMBER_SENDERS;
    let senders = (!keeps_senders).then_some(("max_wal_senders", slots.max(10)));
    for (name, minimum) in STANDBY_LIMITS.into_iter().chain(senders).chain([
        ("max_replication_slots", slots.max(10)),
        ("wal_keep_segments", 8),
        ("wal_keep_size", 128),
    ]) {
        if let Ok(present) = survey.get(name).parse::<i64>() {
            parameters.insert(name.to_owned(), present.max(minimum).to_string());
        }
    }
    let mut set = |name: &str, value: &str| parameters.insert(name.to_owned(), value.to_owned());
    set(
        "track_commit_timestamp",
        survey.get("track_commit_timestamp"),
    );
    set(
        "wal_level",
        &survey.get("wal_level").replace("minimal", "replica"),
    );
    set("wal_log_hints", "on");
    set("hot_standby", "on");
    let (command, library) = (survey.get("archive_command"), survey.get("archive_library"));
    if has_archive(survey) {
        set("archive_mode", survey.get("archive_mode"));
        match library {
            "" => set("archive_command", command),
            _ => set("archive_library", library),
        };
    } else {
        // `backup enable` then needs no restart.
        set("archive_mode", "on");
        set("archive_command", NO_ARCHIVE);
        if survey.get("archive_timeout") == "0" {
            set("archive_timeout", "60");
        }
    }
    parameters
}

pub(super) fn free_senders(survey: &Survey) -> i64 {
    (survey.get("max_wal_senders").parse::<i64>().unwrap_or(0) - survey.senders).max(0)
}

pub(super) fn has_archive(survey: &Survey) -> bool {
    let tool = [survey.get("archive_command"), survey.get("archive_library")].concat();
    survey.get("archive_mode") != "off" && !["", "true", NO_ARCHIVE].contains(&tool.as_str())
}

/// Returns whether the agent sets this parameter, or must not find it in another file.
fn is_replaced(name: &str, parameters: &BTreeMap<String, String>) -> bool {
    NOT_COPIED.contains(&name)
        || parameters.contains_key(name)
        || is_recovery_guc(name)
        || ["archive_command", "archive_library"].contains(&name)
}

fn is_altered(line: &Line) -> bool {
    line.file
        .as_ref()
        .is_some_and(|it| it.ends_with("postgresql.auto.conf"))
}

/// Returns the content of `postgresql.base.conf`. The settings of `ALTER SYSTEM` come last among the lines, and so prevail.
pub(super) fn base_file(survey: &Survey, parameters: &BTreeMap<String, String>) -> String {
    let of_files = survey
        .lines
        .iter()
        .filter_map(|it| it.name.as_ref().zip(it.value.as_ref()));
    let of_command = survey
        .settings
        .iter()
        .filter(|(_, it)| it.source == "command line");
    let settings: BTreeMap<_, _> = of_files
        .chain(of_command.map(|(name, it)| (name, &it.value)))
        .collect();
    let lines = settings
        .iter()
        .filter(|(name, _)| !is_replaced(name, parameters));
    let heading = "# The settings that this server had when `primacy init` adopted it. Those of `primacy edit-config` take precedence.\n";
    lines.fold(heading.to_owned(), |text, (name, value)| {
        format!("{text}{name} = {}\n", quote_setting(value))
    })
}

/// Returns the settings of `ALTER SYSTEM`: those that get another value, and those that move to the base file. Both would override
/// the agent's, also on the members that copy this one.
pub(super) fn altered(
    survey: &Survey,
    parameters: &BTreeMap<String, String>,
) -> (Vec<String>, Vec<String>) {
    let names = survey
        .lines
        .iter()
        .filter(|it| is_altered(it))
        .filter_map(|it| it.name.clone());
    let is_hidden = |name: &str| {
        survey
            .settings
            .get(name)
            .is_some_and(|it| it.source == "command line")
    };
    names
        .filter(|it| is_replaced(it, parameters) || survey.get("allow_alter_system") != "off")
        .unique()
        .partition(|it| is_replaced(it, parameters) || is_hidden(it))
}

pub(super) fn recovery_settings(survey: &Survey) -> Option<Value> {
    let command = survey.get("restore_command");
    (!command.is_empty()).then(|| json!({"restore_command": command}))
}

pub(super) fn changes(
    survey: &Survey,
    wanted: impl Iterator<Item = (String, String)>,
) -> Vec<Change> {
    let change = |(name, to): (String, String)| {
        let present = survey.settings.get(&name).filter(|it| it.value != to)?;
        Some(Change {
            from: present.value.clone(),
            needs_restart: present.needs_restart,
            name,
            to,
        })
    };
    wanted
        .filter_map(change)
        .sorted_by(|a, b| a.name.cmp(&b.name))
        .collect()
}
