//! A cluster and its repository, set up so that a restore costs little: WAL files of 1 MB, no compression, and no `fsync`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, ensure};
use primacy_model::NO_ARCHIVE;
use primacy_testkit::client::output;
use primacy_testkit::programs::{CTL_COMMAND, CommandLine};
use primacy_testkit::settings::SCOPE;
use primacy_testkit::{Failover, StoreKind, TestCluster};
use rand::RngExt;
use rand::rngs::StdRng;
use serde_json::json;

/// Maximum time for a command on a busy machine.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Debug)]
pub(super) struct Layout {
    /// Two members have a witness.
    members: usize,
    failover: Failover,
    archive_async: bool,
}

impl Layout {
    pub(super) fn random(dice: &mut StdRng) -> Self {
        Layout {
            members: dice.random_range(2..=3),
            failover: [Failover::Lease, Failover::Fast][dice.random_range(0..2)],
            archive_async: dice.random_bool(0.25),
        }
    }
}

/// What a member finds at the path of the repository.
#[derive(Clone, Copy)]
pub(super) enum Access {
    Works,
    /// An empty directory, as without a mount.
    Empty,
    /// An error for each request.
    Fails,
}

pub(super) struct Outcome {
    pub(super) succeeded: bool,
    pub(super) stdout: String,
    pub(super) stderr: String,
    /// The command and both of its outputs.
    pub(super) transcript: String,
}

pub(super) struct Hosts {
    pub(super) cluster: TestCluster,
    pub(super) failover: Failover,
    pub(super) newer_major: Option<u32>,
    pub(super) lost: BTreeSet<usize>,
    /// The members that cannot use the repository.
    pub(super) cut: BTreeSet<usize>,
    /// `None` if there is no second repository.
    pub(super) second_works: Option<bool>,
    archive_async: bool,
}

impl Hosts {
    pub(super) async fn start(
        layout: &Layout,
        has_second: bool,
        pgbackrest: &Path,
        upgrade: Option<(u32, PathBuf)>,
    ) -> Result<Self> {
        let parameters = json!({"archive_mode": "on", "archive_command": NO_ARCHIVE, "fsync": "off", "autovacuum": "off",
            "wal_keep_segments": 1, "min_wal_size": "2MB"});
        let mut builder = crate::cluster(StoreKind::Embedded)
            .members(layout.members)
            .failover(layout.failover)
            .merge_dynamic("postgresql", &json!({"parameters": parameters}));
        if layout.members == 2 {
            builder = builder.witness();
        }
        if let Some((major, bin)) = &upgrade {
            builder = builder.postgresql("bin_dirs", json!({major.to_string(): bin}));
        }
        let mut hosts = Hosts {
            cluster: builder.prepare().await?,
            failover: layout.failover,
            newer_major: upgrade.map(|it| it.0),
            lost: BTreeSet::new(),
            cut: BTreeSet::new(),
            second_works: has_second.then_some(true),
            archive_async: layout.archive_async,
        };
        std::os::unix::fs::symlink(pgbackrest, hosts.path("bin/pgbackrest"))?;
        for directory in ["repository", "second", "empty"] {
            (hosts.cluster.scratch().account()).create_dir(&hosts.path(directory))?;
        }
        for member in hosts.members() {
            hosts.set_access(member, Access::Works)?;
            for (name, value) in hosts.variables(member) {
                hosts.cluster.agents[member].set_variable(name, &value);
            }
            let file = &hosts.cluster.agents[member].config;
            let text = std::fs::read_to_string(file)?
                .replace("local all all scram-sha-256", "local all all trust")
                .replace("  initdb:\n", "  initdb:\n  - wal-segsize: '1'\n");
            std::fs::write(file, text)?;
        }
        hosts.cluster.start_all()?;
        hosts.cluster.wait_healthy().await?;
        Ok(hosts)
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.cluster.scratch().path().join(name)
    }

    pub(super) fn members(&self) -> std::ops::Range<usize> {
        0..self.cluster.agents.len()
    }

    fn variables(&self, member: usize) -> [(&'static str, String); 2] {
        let config = self.cluster.agents[member].dir.join("pgbackrest.conf");
        [
            (
                "PATH",
                format!("{}:/usr/bin:/bin", self.path("bin").display()),
            ),
            ("PGBACKREST_CONFIG", config.display().to_string()),
        ]
    }

    pub(super) fn set_access(&mut self, member: usize, access: Access) -> Result<()> {
        let repository = self.path(match access {
            Access::Works => "repository",
            Access::Empty => "empty",
            Access::Fails => "bin/primacy",
        });
        match access {
            Access::Works => self.cut.remove(&member),
            _ => self.cut.insert(member),
        };
        let (agent, scratch) = (&self.cluster.agents[member], self.cluster.scratch());
        let (dir, port) = (agent.dir.display(), agent.postgres_port);
        let (repository, sockets) = (repository.display(), scratch.path().display());
        let archive_async = if self.archive_async { "y" } else { "n" };
        let second = self.second_works.map_or(String::new(), |works| {
            let path = self.path(if works { "second" } else { "bin/primacy" });
            format!(
                "repo2-path={}\nrepo2-retention-full=1\nrepo2-bundle=y\n",
                path.display()
            )
        });
        let text = format!(
            "[global]\nrepo1-path={repository}\nrepo1-retention-full=2\nrepo1-bundle=y\ncompress-type=none\njob-retry=0\n{second}\
             archive-async={archive_async}\nspool-path={dir}/spool\nlock-path={dir}/lock\nlog-path={dir}\nlog-level-file=info\n\
             [global:archive-get]\narchive-get-queue-max=4MB\n\
             [{SCOPE}]\npg1-path={dir}/data\npg1-port={port}\npg1-socket-path={sockets}\npg1-user=postgres\n"
        );
        // pgBackRest may read the file at any time.
        let draft = agent.dir.join("pgbackrest.new");
        scratch.account().write(&draft, &text)?;
        Ok(std::fs::rename(&draft, draft.with_extension("conf"))?)
    }

    async fn run(&self, member: usize, line: CommandLine, arguments: &[&str]) -> Result<Outcome> {
        let mut command = self.cluster.scratch().command(line.program);
        command
            .envs(self.cluster.store.environment())
            .envs(self.variables(member))
            .args(line.arguments)
            .args(arguments);
        let output = output(command, COMMAND_TIMEOUT).await?;
        let [stdout, stderr] =
            [&output.stdout, &output.stderr].map(|it| String::from_utf8_lossy(it).into_owned());
        let (name, status) = (&self.cluster.agents[member].name, output.status);
        let transcript = format!("{arguments:?} on {name}, {status}:\n{stderr}{stdout}");
        // 101 is a panic.
        ensure!(status.code().is_some_and(|it| it != 101), "{transcript}");
        Ok(Outcome {
            succeeded: status.success(),
            stdout,
            stderr,
            transcript,
        })
    }

    /// Runs a command on the member's host.
    pub(super) async fn primacy(&self, member: usize, arguments: &[&str]) -> Result<Outcome> {
        let mut line = CommandLine::new(&self.cluster.executable, &[]).unless_set(CTL_COMMAND);
        let config = self.cluster.agents[member].config.display();
        line.arguments.extend(["-c".into(), config.to_string()]);
        self.run(member, line, arguments).await
    }

    /// Runs a command that must succeed.
    pub(super) async fn primacy_ok(&self, member: usize, arguments: &[&str]) -> Result<Outcome> {
        let outcome = self.primacy(member, arguments).await?;
        ensure!(outcome.succeeded, "{}", outcome.transcript);
        Ok(outcome)
    }

    pub(super) async fn pgbackrest(&self, member: usize, arguments: &[&str]) -> Result<String> {
        let line = CommandLine::new(&self.path("bin/pgbackrest"), &[]);
        let outcome = self.run(member, line, arguments).await?;
        ensure!(outcome.succeeded, "{}", outcome.transcript);
        Ok(outcome.stdout)
    }

    /// Returns the size of the log that pgBackRest writes whenever it fetches a backup to this host.
    pub(super) fn fetches(&self, member: usize) -> u64 {
        let log = (self.cluster.agents[member].dir).join(format!("{SCOPE}-restore.log"));
        log.metadata().map_or(0, |it| it.len())
    }

    pub(super) fn backups(&self) -> BTreeSet<String> {
        let all = entries(self.path("repository/backup").join(SCOPE));
        let labels = all.iter().map(|it| name_of(it).to_owned());
        labels.filter(|it| it.ends_with(['F', 'D', 'I'])).collect()
    }

    /// Returns the WAL files of the repository, in the order of their versions and names.
    pub(super) fn wal_files(&self) -> Vec<PathBuf> {
        let versions = entries(self.path("repository/archive").join(SCOPE));
        let files = versions.into_iter().flat_map(entries).flat_map(entries);
        // The name of a complete file has a checksum, and no other suffix.
        files.filter(|it| !name_of(it).contains('.')).collect()
    }
}

pub(super) fn name_of(path: &Path) -> &str {
    let name = path.file_name().and_then(|it| it.to_str());
    name.unwrap_or_default()
}

fn entries(directory: PathBuf) -> BTreeSet<PathBuf> {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    entries.map(|it| it.path()).collect()
}
