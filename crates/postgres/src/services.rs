//! Finds the services of this host that start PostgreSQL without an agent: Debian's clusters, and enabled systemd units.
//!
//! The search only reads files, so it needs neither root nor a running systemd. It misses a unit that starts the server through a script.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use tokio::time::Instant;

use crate::{Server, read_lossy};

/// The name of the drop-in with which `init` and `join` disable a unit.
pub const DROP_IN: &str = "primacy.conf";
/// The directories of units, by falling precedence.
const UNIT_DIRECTORIES: [&str; 4] = [
    "etc/systemd/system",
    "usr/local/lib/systemd/system",
    "usr/lib/systemd/system",
    "lib/systemd/system",
];

#[derive(Clone, Debug)]
pub struct OtherService {
    pub unit: String,
    data_dir: PathBuf,
    pub starts_at_boot: bool,
    pub debian: Option<DebianCluster>,
}

/// A server of `pg_createcluster`.
#[derive(Clone, Debug)]
pub struct DebianCluster {
    /// The directory of its configuration files.
    pub directory: PathBuf,
    /// Debian's tools judge by this file whether the server runs.
    pub pid_file: Option<PathBuf>,
    /// The port, if the server has its socket in the usual directory.
    pub socket_port: Option<u16>,
}

impl OtherService {
    pub fn uses(&self, data_dir: &Path) -> bool {
        // The data may not exist yet.
        let real = |path: &Path| {
            let mut ancestors = path.ancestors();
            ancestors.find_map(|it| Some(it.canonicalize().ok()?.join(path.strip_prefix(it).ok()?)))
        };
        real(&self.data_dir).is_some_and(|it| Some(it) == real(data_dir))
    }
}

impl Server {
    /// Returns the services that would start this server's data at the next boot.
    pub async fn competing_services(&self, deadline: Instant) -> Vec<OtherService> {
        let search = self.in_data_dir("looking for services", deadline, |data_dir| {
            let mut services = all();
            services.retain(|it| it.starts_at_boot && it.uses(data_dir));
            Ok(services)
        });
        search.await.unwrap_or_default()
    }
}

/// Returns the services of this host. May block on disk I/O.
pub fn all() -> Vec<OtherService> {
    below(Path::new("/"))
}

fn below(root: &Path) -> Vec<OtherService> {
    let enabled: BTreeSet<String> = entries(root.join(UNIT_DIRECTORIES[0]))
        .filter(|it| it.extension().is_some_and(|it| it == "wants"))
        .flat_map(entries)
        .map(|it| file_name(&it))
        .filter(|it| it.ends_with(".service") && Unit::below(root, it).can_start)
        .collect();
    let of_debian = entries(root.join("etc/postgresql"))
        .flat_map(entries)
        .filter_map(|it| debian_service(root, it, &enabled));
    let of_units = enabled.iter().filter_map(|name| {
        Some(OtherService {
            unit: name.clone(),
            data_dir: Unit::below(root, name).data_dir()?,
            starts_at_boot: true,
            debian: None,
        })
    });
    of_debian.chain(of_units).collect()
}

fn debian_service(
    root: &Path,
    directory: PathBuf,
    enabled: &BTreeSet<String>,
) -> Option<OtherService> {
    let read = |name| read_lossy(directory.join(name)).unwrap_or_default();
    // With `config_dir`, the agent has renamed Debian's file.
    let settings = [read("postgresql.base.conf"), read("postgresql.conf")].join("\n");
    let setting = |name: &str| {
        settings.lines().rev().find_map(|line| {
            let value = line
                .trim_start()
                .strip_prefix(name)?
                .strip_prefix([' ', '\t', '='])?;
            let value = value.trim_start_matches([' ', '\t', '=']);
            match value.strip_prefix('\'') {
                Some(quoted) => quoted.split('\'').next(),
                None => value.split([' ', '\t', '#']).next(),
            }
        })
    };
    let unit = format!(
        "postgresql@{}-{}.service",
        file_name(directory.parent()?),
        file_name(&directory)
    );
    let start = read("start.conf");
    let mode = (start.lines()).find_map(|it| it.split('#').next()?.split_whitespace().next());
    let is_wanted = match mode.unwrap_or("auto") {
        "disabled" => false,
        mode => enabled.contains(&unit) || mode == "auto" && enabled.contains("postgresql.service"),
    };
    let has_usual_socket =
        setting("unix_socket_directories").is_none_or(|it| it.ends_with("/run/postgresql"));
    Some(OtherService {
        data_dir: setting("data_directory")?.into(),
        starts_at_boot: is_wanted && Unit::below(root, &unit).can_start,
        unit,
        debian: Some(DebianCluster {
            pid_file: setting("external_pid_file")
                .map(PathBuf::from)
                .filter(|it| it.is_absolute()),
            socket_port: setting("port")
                .filter(|_| has_usual_socket)
                .and_then(|it| it.parse().ok()),
            directory,
        }),
    })
}

/// A systemd unit with its drop-ins.
pub struct Unit {
    text: String,
    /// The unit exists, is not masked, and lacks [`DROP_IN`].
    can_start: bool,
}

impl Unit {
    pub fn read(name: &str) -> Self {
        Self::below(Path::new("/"), name)
    }

    fn below(root: &Path, name: &str) -> Self {
        let (template, instance) = match name.split_once('@') {
            Some((prefix, rest)) => (
                format!("{prefix}@.service"),
                rest.trim_end_matches(".service"),
            ),
            None => (name.to_owned(), ""),
        };
        let paths =
            [name, &template].map(|name| UNIT_DIRECTORIES.map(|it| root.join(it).join(name)));
        let paths = paths.as_flattened();
        // A masked unit is a link to /dev/null.
        let main = paths
            .iter()
            .find(|it| it.exists())
            .filter(|it| it.is_file());
        let drop_ins: BTreeMap<String, PathBuf> = (paths.iter().rev())
            .flat_map(|it| entries(it.with_added_extension("d")))
            .map(|it| (file_name(&it), it))
            .filter(|(name, _)| name.ends_with(".conf"))
            .collect();
        let texts = main
            .into_iter()
            .chain(drop_ins.values())
            .flat_map(read_lossy);
        Unit {
            text: itertools::join(texts, "\n")
                .replace("\\\n", " ")
                .replace("%i", instance),
            can_start: main.is_some() && !drop_ins.contains_key(DROP_IN),
        }
    }

    /// Returns the words of all assignments to a key. An empty assignment discards the earlier ones.
    pub fn words(&self, key: &str) -> Vec<String> {
        let mut words = Vec::new();
        let assignments = self.text.lines().filter_map(|it| it.split_once('='));
        for (_, value) in assignments.filter(|(name, _)| name.trim() == key) {
            match value.trim() {
                "" => words.clear(),
                value => words.extend(shell_words::split(value).unwrap_or_default()),
            }
        }
        words
    }

    /// Returns `None` if the unit runs another program than PostgreSQL.
    fn data_dir(&self) -> Option<PathBuf> {
        let (command, variables) = (self.words("ExecStart"), self.words("Environment"));
        let program = command.first()?.rsplit('/').next()?;
        if !["postgres", "postmaster", "pg_ctl"].contains(&program) {
            return None;
        }
        let given = command.iter().skip_while(|it| *it != "-D").nth(1);
        let given = given.map_or("$PGDATA", String::as_str);
        let Some(name) = given.strip_prefix('$') else {
            return Some(given.into());
        };
        let prefix = format!("{}=", name.trim_matches(['{', '}']));
        (variables.iter().rev()).find_map(|it| it.strip_prefix(&prefix).map(PathBuf::from))
    }
}

/// Returns the control group of a process, if that is a unit of PostgreSQL. A server that was started by hand is in that of sshd or cron.
pub fn control_group(pid: i32) -> Option<String> {
    let groups = read_lossy(format!("/proc/{pid}/cgroup")).ok()?;
    let is_own = |group: &&str| {
        let unit = file_name(Path::new(group));
        unit.ends_with(".service") && (unit.contains("postgres") || unit.contains("pgsql"))
    };
    let mut paths = groups.lines().filter_map(|it| it.splitn(3, ':').nth(2));
    paths.find(is_own).map(String::from)
}

fn entries(directory: PathBuf) -> impl Iterator<Item = PathBuf> {
    std::fs::read_dir(directory)
        .into_iter()
        .flatten()
        .flatten()
        .map(|it| it.path())
}

fn file_name(path: &Path) -> String {
    path.file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Writes one file after the other, and compares whether a service would start `/srv/data` then.
    fn follow(steps: &[(&str, &str, bool)]) {
        let root = tempfile::tempdir().unwrap();
        for (name, text, expected) in steps {
            let path = root.path().join(name.replace("UNITS", UNIT_DIRECTORIES[0]));
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            match *text {
                "/dev/null" => std::os::unix::fs::symlink(text, path).unwrap(),
                _ => std::fs::write(path, text).unwrap(),
            }
            let starts = |it: &OtherService| it.starts_at_boot && it.uses(Path::new("/srv/data"));
            assert_eq!(
                below(root.path()).iter().any(starts),
                *expected,
                "{name}: {text}"
            );
        }
    }

    #[test]
    fn a_cluster_of_debian_starts_unless_it_is_disabled_in_some_way() {
        let start = "etc/postgresql/15/main/start.conf";
        follow(&[
            ("lib/systemd/system/postgresql.service", "[Unit]", false),
            ("lib/systemd/system/postgresql@.service", "[Unit]", false),
            (
                "etc/postgresql/15/main/postgresql.conf",
                "data_directory = '/srv/data/'\t# why",
                false,
            ),
            ("UNITS/a.target.wants/postgresql.service", "", true),
            (start, "# auto\n\nmanual\n", false),
            ("UNITS/a.target.wants/postgresql@15-main.service", "", true),
            (start, "disabled", false),
            (start, "auto", true),
            ("UNITS/postgresql@.service", "/dev/null", false),
        ]);
    }

    #[test]
    fn a_unit_counts_if_it_runs_postgresql_on_the_data() {
        let pgdg =
            "Environment=PGDATA=/srv/data2/\nExecStart=/usr/pgsql-15/bin/postmaster -D ${PGDATA}";
        let own = "UNITS/db.service.d/own.conf";
        follow(&[
            ("usr/lib/systemd/system/db.service", pgdg, false),
            ("UNITS/a.target.wants/db.service", "", false),
            (own, "Environment=\"PGDATA=/srv/data\"", true),
            (own, "ExecStart=\nExecStart=/bin/backup -D /srv/data", false),
            (
                own,
                "ExecStart=\nExecStart=pg_ctl \\\n -D /srv/data start",
                true,
            ),
            ("UNITS/db.service.d/primacy.conf", "", false),
        ]);
    }
}
