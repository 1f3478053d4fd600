use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use indexmap::IndexMap;
use primacy_model::{Callbacks, ReplicaMethod, SalvageLimits, Secret, ToolOptions};

/// The oldest supported major version of PostgreSQL.
pub const MIN_MAJOR: u32 = 12;

/// The newest supported major version of PostgreSQL.
pub const MAX_MAJOR: u32 = 19;

/// The settings of the local server, after merging the configuration layers, applying defaults, and validating parameters. A reload
/// replaces the whole value.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The `application_name` of this standby: the member's name, or what replaces it in PostgreSQL.
    pub name: String,
    /// Cluster name: the last argument of callbacks, `--scope` of custom methods.
    pub scope: String,
    pub data_dir: PathBuf,
    /// Where `postgresql.conf` is; normally the data directory.
    pub config_dir: PathBuf,
    /// Stem of the configuration file: `postgresql`.
    pub config_base_name: String,
    /// Where the binaries are; `None` looks in `PATH`.
    pub bin_dir: Option<PathBuf>,
    /// Where the binaries of each major version are. The entry for the version of the data takes precedence over `bin_dir`.
    pub bin_dirs: BTreeMap<u32, PathBuf>,
    /// Replacement names of binaries: `pg_ctl`, `postgres`, …
    pub bin_names: BTreeMap<String, String>,
    /// Where superuser sessions connect to.
    pub local: LocalAddress,
    /// Where local replication sessions connect to.
    pub local_replication: LocalAddress,
    /// `listen_addresses`, as configured.
    pub listen_addresses: String,
    pub port: u16,
    /// Database of local sessions.
    pub database: String,
    pub superuser: Credentials,
    pub replication: Credentials,
    /// User of pg_rewind; `None` uses the superuser.
    pub rewind: Option<Credentials>,
    /// Role of the routers, which a bootstrap creates.
    pub router: Option<Credentials>,
    /// Kerberos service name.
    pub krbsrvname: Option<String>,
    /// Password file that this agent writes.
    pub pgpass: PathBuf,
    /// Parameters for the configuration file.
    pub parameters: IndexMap<String, String>,
    /// Parameters whose value only the agent decides, in lower case. They are removed from `postgresql.auto.conf`.
    pub agent_parameters: BTreeSet<String>,
    /// Parameters for the postmaster's command line, in order.
    pub command_line: Vec<(String, String)>,
    /// Lines of `pg_hba.conf`; empty leaves the file alone.
    pub pg_hba: Vec<String>,
    /// Lines of `pg_ident.conf`; empty leaves the file alone.
    pub pg_ident: Vec<String>,
    /// Lines of `pg_hosts.conf`; empty leaves the file alone.
    pub pg_hosts: Vec<String>,
    /// `recovery_conf`: settings of every standby.
    pub recovery_conf: IndexMap<String, String>,
    /// `custom_conf`: included instead of the base file.
    pub custom_conf: Option<String>,
    /// Maximum time to wait for a start if the request has no timeout.
    pub pg_ctl_timeout: Duration,
    /// Callback commands.
    pub callbacks: Callbacks,
    pub pre_promote: Option<String>,
    pub before_stop: Option<String>,
    pub after_upgrade: Option<String>,
    /// Replica creation methods, in order; none means `basebackup`.
    pub replica_methods: Vec<ReplicaMethod>,
    /// `bootstrap.initdb`.
    pub initdb_options: ToolOptions,
    /// `basebackup`.
    pub basebackup_options: ToolOptions,
    /// `rewind`.
    pub rewind_options: ToolOptions,
    pub salvage: SalvageLimits,
    /// The place for lost commits if none can be created beside the data directory.
    pub salvage_fallback: Option<PathBuf>,
    /// The file to which the server's standard output and error are appended. With `None`, they go to the agent's standard error.
    pub server_log: Option<PathBuf>,
    /// The umask that the agent was started with: mode of files outside the data directory.
    pub umask: u32,
    /// Set in a Citus cluster.
    pub citus: Option<CitusSettings>,
}

impl Settings {
    /// Returns default settings.
    pub fn new(
        name: impl Into<String>,
        scope: impl Into<String>,
        data_dir: impl AsRef<Path>,
    ) -> Self {
        let data_dir = data_dir.as_ref().to_path_buf();
        let local = LocalAddress::Tcp("localhost".into());
        Settings {
            name: name.into(),
            scope: scope.into(),
            config_dir: data_dir.clone(),
            data_dir,
            config_base_name: "postgresql".into(),
            bin_dir: None,
            bin_dirs: BTreeMap::new(),
            bin_names: BTreeMap::new(),
            local: local.clone(),
            local_replication: local,
            listen_addresses: "localhost".into(),
            port: 5432,
            database: "postgres".into(),
            superuser: Credentials::default(),
            replication: Credentials::default(),
            rewind: None,
            router: None,
            krbsrvname: None,
            pgpass: PathBuf::from("pgpass"),
            parameters: IndexMap::new(),
            agent_parameters: BTreeSet::new(),
            command_line: Vec::new(),
            pg_hba: Vec::new(),
            pg_ident: Vec::new(),
            pg_hosts: Vec::new(),
            recovery_conf: IndexMap::new(),
            custom_conf: None,
            pg_ctl_timeout: Duration::from_secs(60),
            callbacks: Callbacks::default(),
            pre_promote: None,
            before_stop: None,
            after_upgrade: None,
            replica_methods: Vec::new(),
            initdb_options: ToolOptions::default(),
            basebackup_options: ToolOptions::default(),
            rewind_options: ToolOptions::default(),
            salvage: SalvageLimits::default(),
            salvage_fallback: None,
            server_log: None,
            umask: 0o022,
            citus: None,
        }
    }

    /// Path of a binary: `binary("pg_ctl")`.
    pub fn binary(&self, name: &str) -> PathBuf {
        let name = self.bin_names.get(name).map_or(name, String::as_str);
        self.bin_dir
            .as_ref()
            .map_or_else(|| PathBuf::from(name), |dir| dir.join(name))
    }

    pub fn config_file(&self) -> PathBuf {
        self.config_dir
            .join(format!("{}.conf", self.config_base_name))
    }

    /// The file that the configuration file includes.
    pub fn base_config_file(&self) -> PathBuf {
        self.config_dir
            .join(format!("{}.base.conf", self.config_base_name))
    }

    /// Credentials of pg_rewind and of the checks around it.
    pub fn rewind_credentials(&self) -> &Credentials {
        self.rewind.as_ref().unwrap_or(&self.superuser)
    }
}

/// Where a local session connects to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LocalAddress {
    /// Host name or address.
    Tcp(String),
    /// Directory of the Unix socket.
    Unix(PathBuf),
}

impl LocalAddress {
    /// As libpq's `host`.
    pub fn host(&self) -> String {
        match self {
            LocalAddress::Tcp(host) => host.clone(),
            LocalAddress::Unix(directory) => directory.display().to_string(),
        }
    }
}

/// A user and how it connects.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Credentials {
    /// `None` is the operating system's user.
    pub username: Option<String>,
    pub password: Option<Secret>,
    /// libpq's TLS and GSS keywords that were configured: `sslmode`, `sslcert`, `channel_binding`, …
    pub options: BTreeMap<String, String>,
}

/// The roles that the agent logs in with.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum LoginRole {
    Superuser,
    Replication,
    Rewind,
}

/// What the primary of a Citus group prepares.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CitusSettings {
    /// The distributed databases.
    pub databases: Vec<String>,
    /// The host and port at which workers reach this server. Set only in the coordinator's group.
    pub coordinator: Option<(String, u16)>,
}
