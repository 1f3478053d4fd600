//! Prepares the demo: PostgreSQL's programs, free ports, a directory, and the members' configurations.

use std::fs;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use itertools::Itertools;
use rand::RngExt;

use crate::account::Executable;

pub(crate) const DIRECTORY_PREFIX: &str = "primacy-demo-";
pub(crate) const MEMBERS: usize = 3;
/// Programs that an agent runs.
const PROGRAMS: [&str; 6] = [
    "postgres",
    "initdb",
    "pg_basebackup",
    "pg_rewind",
    "pg_controldata",
    "pg_isready",
];

/// The cluster's `ttl`.
const TTL_SECONDS: u64 = 5;

/// The paths and addresses of one member.
#[derive(Clone, Debug)]
pub(crate) struct MemberLayout {
    pub(crate) name: String,
    /// The directory of the agent's files, which contains the data directory.
    pub(crate) dir: PathBuf,
    pub(crate) rest: SocketAddr,
    pub(crate) postgres: SocketAddr,
    raft: SocketAddr,
}

impl MemberLayout {
    pub(crate) fn config(&self) -> PathBuf {
        self.dir.join("agent.yml")
    }

    pub(crate) fn log(&self) -> PathBuf {
        self.dir.join("agent.log")
    }

    pub(crate) fn data_dir(&self) -> PathBuf {
        self.dir.join("data")
    }
}

/// The files and settings prepared before the first agent starts.
#[derive(Debug)]
pub(crate) struct Setup {
    pub(crate) executable: Executable,
    pub(crate) directory: PathBuf,
    pub(crate) members: Vec<MemberLayout>,
    /// The addresses of the router: for the primary, for reading, and for its metrics.
    pub(crate) router: [SocketAddr; 3],
    /// The superuser's password on all servers.
    pub(crate) password: String,
}

pub(crate) fn data_directories(directory: &Path) -> impl Iterator<Item = PathBuf> {
    (0..MEMBERS).map(move |index| directory.join(member_name(index)).join("data"))
}

fn member_name(index: usize) -> String {
    format!("pg{}", index + 1)
}

/// Creates the demo's empty directory in `TMPDIR`, or in `/tmp` if that is closed to this user, as root's `TMPDIR` often is.
pub(crate) fn create_directory() -> anyhow::Result<PathBuf> {
    let create = |parent: &Path| {
        let directory = tempfile::Builder::new()
            .prefix(DIRECTORY_PREFIX)
            .tempdir_in(parent)?;
        directory.keep().canonicalize()
    };
    let parent = std::env::temp_dir();
    create(&parent)
        .or_else(|error| match error.kind() {
            io::ErrorKind::PermissionDenied => create(Path::new("/tmp")),
            _ => Err(error),
        })
        .with_context(|| format!("cannot create a directory in {}", parent.display()))
}

impl Setup {
    /// Creates the members' directories and configuration files in `directory`.
    pub(crate) fn new(
        executable: Executable,
        directory: PathBuf,
        bin_dir: &Path,
    ) -> anyhow::Result<Self> {
        let ports = free_ports(3 * MEMBERS + 3)?;
        let members: Vec<MemberLayout> = (0..MEMBERS)
            .map(|index| {
                let address =
                    |kind: usize| SocketAddr::from((Ipv4Addr::LOCALHOST, ports[3 * index + kind]));
                MemberLayout {
                    name: member_name(index),
                    dir: directory.join(member_name(index)),
                    rest: address(0),
                    postgres: address(1),
                    raft: address(2),
                }
            })
            .collect();
        let setup = Setup {
            executable,
            directory,
            members,
            router: [0, 1, 2]
                .map(|kind| SocketAddr::from((Ipv4Addr::LOCALHOST, ports[3 * MEMBERS + kind]))),
            password: random_password(),
        };
        let raft_password = random_password();
        let replication_password = random_password();
        for member in &setup.members {
            fs::create_dir(&member.dir)
                .with_context(|| format!("cannot create {}", member.dir.display()))?;
            let text = setup.config(member, bin_dir, &raft_password, &replication_password);
            write_private(&member.config(), &text)?;
        }
        write_private(&setup.router_file("yml"), &setup.router_config())?;
        write_private(
            &setup.router_file("pgpass"),
            &format!("*:*:*:postgres:{}\n", setup.password),
        )?;
        Ok(setup)
    }

    pub(crate) fn router_file(&self, extension: &str) -> PathBuf {
        self.directory.join("router").with_extension(extension)
    }

    fn router_config(&self) -> String {
        let [listen, read_listen, http_listen] = self.router;
        let members = self.members.iter().map(|member| member.rest).join(", ");
        format!(
            "\
router:
  members: [{members}]
  listen: {listen}
  read_listen: {read_listen}
  http_listen: {http_listen}
  lost_transaction: error
postgresql:
  authentication:
    superuser:
      username: postgres
      password: {}
",
            self.password
        )
    }

    /// Returns the agent's configuration, tuned so that failovers take seconds.
    ///
    /// The timing is near the minimum (`loop_wait + 2 * retry_timeout <= ttl`). `primary_start_timeout: 0` fails over without waiting for
    /// crash recovery. `wal_retrieve_retry_interval` limits the delay of a promotion that directly follows a reload.
    fn config(
        &self,
        member: &MemberLayout,
        bin_dir: &Path,
        raft_password: &str,
        replication_password: &str,
    ) -> String {
        let partners: Vec<String> = self
            .members
            .iter()
            .filter(|other| other.name != member.name)
            .map(|other| other.raft.to_string())
            .collect();
        let path = |path: PathBuf| quoted(&path.display().to_string());
        format!(
            "\
scope: demo
name: {name}
restapi:
  listen: {rest}
  connect_address: {rest}
raft:
  self_addr: {raft}
  partner_addrs: [{partners}]
  data_dir: {raft_dir}
  password: {raft_password}
bootstrap:
  dcs:
    ttl: {TTL_SECONDS}
    loop_wait: 1
    retry_timeout: 2
    primary_start_timeout: 0
    maximum_lag_on_failover: 1048576
    synchronous_mode: true
    postgresql:
      use_pg_rewind: true
      parameters:
        max_connections: 30
        shared_buffers: 16MB
        wal_keep_size: 128MB
        wal_retrieve_retry_interval: 500ms
        fsync: 'on'
        dynamic_shared_memory_type: mmap
  initdb:
  - encoding: UTF8
  - locale: C
  - data-checksums
  - auth-host: scram-sha-256
postgresql:
  listen: {postgres}
  connect_address: {postgres}
  data_dir: {data_dir}
  bin_dir: {bin_dir}
  pgpass: {pgpass}
  authentication:
    superuser:
      username: postgres
      password: {password}
    replication:
      username: replicator
      password: {replication_password}
  basebackup:
  - checkpoint: fast
  pg_hba:
  - host all all 127.0.0.1/32 scram-sha-256
  - host replication replicator 127.0.0.1/32 scram-sha-256
  parameters:
    unix_socket_directories: ''
    password_encryption: scram-sha-256
    logging_collector: 'on'
    log_directory: {log_dir}
    log_filename: postgresql.log
",
            name = member.name,
            rest = member.rest,
            raft = member.raft,
            partners = partners.join(", "),
            raft_dir = path(member.dir.join("raft")),
            postgres = member.postgres,
            data_dir = path(member.data_dir()),
            bin_dir = path(bin_dir.to_owned()),
            pgpass = path(member.dir.join("pgpass")),
            log_dir = path(member.dir.join("postgresql-log")),
            password = self.password,
        )
    }
}

/// A YAML scalar in single quotes.
fn quoted(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
}

fn random_password() -> String {
    format!("{:032x}", rand::rng().random::<u128>())
}

fn write_private(path: &Path, text: &str) -> anyhow::Result<()> {
    use std::io::Write;
    fs::OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)
        .and_then(|mut file| file.write_all(text.as_bytes()))
        .with_context(|| format!("cannot write {}", path.display()))
}

/// Returns free ports below the ephemeral range. Otherwise an outgoing connection could take a dead member's port and block its restart.
fn free_ports(count: usize) -> anyhow::Result<Vec<u16>> {
    const FIRST: u16 = 12_000;
    const LAST: u16 = 20_000;
    let start = rand::rng().random_range(FIRST..LAST);
    // Keep the listeners open, so that no port is chosen twice.
    let listeners: Vec<TcpListener> = (start..LAST)
        .chain(FIRST..start)
        .filter_map(|port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).ok())
        .take(count)
        .collect();
    if listeners.len() < count {
        bail!("there are no {count} free ports between {FIRST} and {LAST} on 127.0.0.1");
    }
    listeners
        .iter()
        .map(|listener| Ok(listener.local_addr()?.port()))
        .collect()
}

/// Returns the directory of PostgreSQL's programs: the requested one, else one in `PATH`, else the newest version from Debian's packages or
/// PGDG's RPMs.
pub(crate) fn find_bin_dir(asked: Option<&Path>) -> anyhow::Result<PathBuf> {
    if let Some(dir) = asked {
        let Some(missing) = PROGRAMS.iter().find(|program| !dir.join(program).is_file()) else {
            return Ok(dir.canonicalize()?);
        };
        bail!(
            "{} has no program {missing} that an unprivileged user can reach; --bin-dir takes the directory of PostgreSQL's server programs",
            dir.display()
        );
    }
    let path = std::env::var_os("PATH").unwrap_or_default();
    choose_bin_dir(std::env::split_paths(&path), Path::new("/usr")).context(
        "PostgreSQL's server programs (postgres, initdb, pg_basebackup, pg_rewind ...) are neither in PATH nor in \
         /usr/lib/postgresql/*/bin or /usr/pgsql-*/bin; install PostgreSQL (Debian: apt-get install \
         postgresql), or say where they are with --bin-dir",
    )
}

fn choose_bin_dir(path: impl Iterator<Item = PathBuf>, usr: &Path) -> Option<PathBuf> {
    let is_complete = |dir: &PathBuf| PROGRAMS.iter().all(|program| dir.join(program).is_file());
    path.filter(|dir| dir.is_absolute())
        .find(is_complete)
        .or_else(|| {
            versions_in(&usr.join("lib/postgresql"), "")
                .into_iter()
                .chain(versions_in(usr, "pgsql-"))
                .filter(|(_, dir)| is_complete(dir))
                .max()
                .map(|(_, dir)| dir)
        })
}

/// Returns the version and the `bin` directory of each entry whose name is the prefix and a number.
fn versions_in(parent: &Path, prefix: &str) -> Vec<(u32, PathBuf)> {
    let entries = fs::read_dir(parent).into_iter().flatten().flatten();
    let version = |entry: fs::DirEntry| {
        let name = entry.file_name();
        let version = name.to_str()?.strip_prefix(prefix)?.parse().ok()?;
        Some((version, entry.path().join("bin")))
    };
    entries.filter_map(version).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashSet;

    fn install(dir: &Path) {
        fs::create_dir_all(dir).unwrap();
        for program in PROGRAMS {
            fs::write(dir.join(program), "").unwrap();
        }
    }

    #[test]
    fn path_comes_first_then_the_newest_version() {
        let root = tempfile::tempdir().unwrap();
        let usr = root.path();
        let debian = usr.join("lib/postgresql");
        let none = || std::iter::empty();
        assert_eq!(choose_bin_dir(none(), usr), None);
        for version in ["9.6", "9", "15", "17"] {
            install(&debian.join(version).join("bin"));
        }
        // Client programs alone are not enough.
        fs::create_dir_all(debian.join("18/bin")).unwrap();
        fs::write(debian.join("18/bin/pg_basebackup"), "").unwrap();
        let newest = debian.join("17/bin");
        install(&usr.join("pgsql-16/bin"));
        assert_eq!(choose_bin_dir(none(), usr), Some(newest));
        let newest = usr.join("pgsql-18/bin");
        install(&newest);
        assert_eq!(choose_bin_dir(none(), usr), Some(newest));
        let local = root.path().join("local/bin");
        install(&local);
        let path = [
            PathBuf::from("relative"),
            debian.join("18/bin"),
            local.clone(),
        ];
        assert_eq!(choose_bin_dir(path.into_iter(), usr), Some(local));
    }

    #[test]
    fn asked_directory_must_have_the_programs() {
        let root = tempfile::tempdir().unwrap();
        let error = find_bin_dir(Some(root.path())).unwrap_err().to_string();
        assert!(error.contains("has no program postgres"), "{error}");
        install(root.path());
        assert!(find_bin_dir(Some(root.path())).is_ok());
    }

    #[test]
    fn ports_are_free_and_apart() {
        let ports = free_ports(9).unwrap();
        assert_eq!(ports.iter().collect::<HashSet<_>>().len(), 9);
        for port in ports {
            assert!((12_000..32_000).contains(&port));
            TcpListener::bind((Ipv4Addr::LOCALHOST, port)).unwrap();
        }
    }

    #[test]
    fn paths_stay_one_scalar() {
        assert_eq!(quoted("/tmp/o'neil: #1"), "'/tmp/o''neil: #1'");
    }
}
