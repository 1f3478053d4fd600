//! Selects the settings of a profile. PostgreSQL's categories decide, so new parameters need no change here.

use itertools::Itertools;
use primacy_model::ProfileSetting;
use serde::Deserialize;

/// Beginnings of the categories whose settings change what clients may do or get.
const VISIBLE_CATEGORIES: [&str; 5] = [
    "Client Connection Defaults",
    "Connections and Authentication",
    "Error Handling",
    "Lock Management",
    "Version and Platform Compatibility",
];
/// Such settings in other categories.
const VISIBLE: [&str; 12] = [
    "archive_library",
    "archive_mode",
    "autovacuum",
    "fsync",
    "max_logical_replication_workers",
    "max_prepared_transactions",
    "max_replication_slots",
    "max_wal_senders",
    "synchronous_commit",
    "temp_file_limit",
    "track_commit_timestamp",
    "wal_level",
];
/// Beginnings of the categories that belong to the host, or to the role of a primary or standby.
const OWN_CATEGORIES: [&str; 10] = [
    "File Locations",
    "Preset",
    "Process Title",
    "Replication / Master",
    "Replication / Primary",
    "Replication / Standby",
    "Reporting and Logging",
    "Statistics",
    "Write-Ahead Log / Archive Recovery",
    "Write-Ahead Log / Recovery",
];
/// Beginnings and ends of the names of such settings in other categories.
const OWN_PREFIXES: [&str; 8] = [
    "bonjour",
    "listen_addresses",
    "port",
    "tcp_",
    "transaction_deferrable",
    "transaction_isolation",
    "transaction_read_only",
    "unix_socket_",
];
const OWN_SUFFIXES: [&str; 4] = ["_command", "_dir", "_path", "file"];

/// A row of `pg_settings`, with the value that a session without options and defaults of its own would have.
#[derive(Deserialize)]
pub(super) struct Setting {
    pub(super) name: String,
    pub(super) value: String,
    /// `None` for a parameter that only the files contain, such as one of the application.
    category: Option<String>,
    vartype: String,
    unit: Option<String>,
    is_altered: bool,
    pending_restart: bool,
}

impl Setting {
    pub(super) fn to_profile(&self) -> Option<(String, ProfileSetting)> {
        let (name, category) = (self.name.as_str(), self.category.as_deref());
        let is_in = |list: &[&str]| {
            list.iter()
                .any(|it| category.is_some_and(|own| own.starts_with(it)))
        };
        // Without an authority, clients cannot log in with certificates.
        let is_authority = name == "ssl_ca_file";
        if is_in(&OWN_CATEGORIES)
            || OWN_PREFIXES.iter().any(|it| name.starts_with(it))
            || OWN_SUFFIXES.iter().any(|it| name.ends_with(it)) && !is_authority
            // PostgreSQL also reads the former names of some parameters.
            || category.is_none() && !name.contains('.')
        {
            return None;
        }
        let is_public = is_in(&VISIBLE_CATEGORIES) || VISIBLE.contains(&name);
        let is_withheld = self.vartype == "string" && (!is_public || is_authority);
        let value = match self.value.as_str() {
            "" => String::new(),
            _ if is_withheld => "set".to_owned(),
            "always" if name == "archive_mode" => "on".to_owned(),
            list if name.ends_with("_libraries") => libraries(list).sorted().join(","),
            value => value.to_owned(),
        };
        let setting = ProfileSetting {
            value,
            vartype: self.vartype.clone(),
            unit: self.unit.clone(),
            is_visible: is_public || category.is_none(),
            is_altered: self.is_altered,
            pending_restart: self.pending_restart,
        };
        Some((name.to_owned(), setting))
    }
}

/// Splits the value of a setting such as `shared_preload_libraries`.
pub(super) fn libraries(list: &str) -> impl Iterator<Item = &str> {
    let names = list.split(',').map(|it| it.trim().trim_matches('"'));
    names.filter(|it| !it.is_empty())
}
