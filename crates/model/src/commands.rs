//! The operator's commands, and options for PostgreSQL's tools. `primacy-config` reads them, and `primacy-postgres` runs them.

use indexmap::IndexMap;

/// The `archive_command` of a cluster without backups. With it, `archive_mode` is already on, so backups need no restart.
pub const NO_ARCHIVE: &str = "/bin/true";

/// Callback commands, split by shell words and run without a shell.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Callbacks {
    /// After the server became ready.
    pub on_start: Option<String>,
    /// After it was stopped.
    pub on_stop: Option<String>,
    /// After the server became ready following a restart.
    pub on_restart: Option<String>,
    /// After a reload.
    pub on_reload: Option<String>,
    /// After it was promoted or demoted.
    pub on_role_change: Option<String>,
}

/// A replica creation method.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplicaMethod {
    /// `basebackup` or the name of a section.
    pub name: String,
    /// Split into shell words. Unused for `basebackup`.
    pub command: String,
    /// Pass only the configured arguments.
    pub no_params: bool,
    /// The method needs no source server.
    pub no_leader: bool,
    /// Do not wipe the data directory before the copy or after a failure.
    pub keep_data: bool,
    /// Configured arguments, `--<name>=<value>`, in order.
    pub arguments: Vec<(String, String)>,
}

/// Command-line options for a PostgreSQL tool.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ToolOptions {
    /// `--<name>` or `--<name>=<value>`, in order.
    pub arguments: Vec<String>,
    /// Error messages for invalid configured options.
    pub problems: Vec<String>,
}

/// A custom bootstrap method.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct CustomBootstrap {
    /// Split into shell words and run without a shell.
    pub command: String,
    /// Do not pass `--scope` and `--datadir`.
    pub no_params: bool,
    /// Keep the recovery settings that the command left.
    pub keep_existing_recovery_conf: bool,
    /// Recovery settings for the start.
    pub recovery_conf: Option<IndexMap<String, String>>,
    /// Passed as `--key=value`.
    pub arguments: Vec<(String, String)>,
}
