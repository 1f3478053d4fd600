//! Changes a member's files and settings behind its agent, and checks that the agent repairs or reports each change.
//!
//! No other fault overlaps a tampering, so nothing excuses a late repair. The check of the rows stays strict too: a primary that lacks
//! its `synchronous_standby_names` for a moment is not lost before a synchronous standby has confirmed a later commit.

use std::cell::Cell;
use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use primacy_testkit::{Agent, Signal, TestCluster, processes, sql, wait_until};
use rand::RngExt;
use serde_json::Value;

use crate::log;
use crate::schedule::pick;

/// Time beyond two loops, in which the agent writes a file, PostgreSQL reloads it, and the test connects, on a busy machine.
const REPAIR_MARGIN: Duration = Duration::from_secs(3);
/// Maximum time until a problem ends after its cause. An agent checks every 30 s.
const PROBLEM_TIMEOUT: Duration = Duration::from_secs(45);

const PASSWORDS: &str = "pgpass";
const BASE: &str = "postgresql.base.conf";
const STANDBY_SIGNAL: &str = "standby.signal";
const SYNCHRONOUS_NAMES: &str = "synchronous_standby_names";

/// The files that the agent writes, each with a text that another program might write.
const OWNED_FILES: [(&str, &str); 5] = [
    (PASSWORDS, "*:*:*:replicator:of another cluster\n"),
    (
        "postgresql.conf",
        "include 'postgresql.base.conf'\nwork_mem = '77MB'\n",
    ),
    ("pg_hba.conf", "local all all peer\n"),
    ("pg_ident.conf", "intruders nobody postgres\n"),
    ("patroni.dynamic.json", "{\"ttl\": 77}\n"),
];
const SETTINGS: [(&str, &str); 6] = [
    ("primary_conninfo", ""),
    ("primary_slot_name", "no_such_slot"),
    ("recovery_min_apply_delay", "1h"),
    ("restore_command", "false"),
    (SYNCHRONOUS_NAMES, ""),
    (SYNCHRONOUS_NAMES, "nobody"),
];
/// Returns the settings that a tampering can change. The agent may choose other synchronous standbys at any time, so only the source
/// of that setting counts.
const SETTINGS_QUERY: &str = "SELECT string_agg(name || '=' || setting, ', ' ORDER BY name) FROM pg_settings \
    WHERE name IN ('primary_conninfo', 'primary_slot_name', 'recovery_min_apply_delay', 'restore_command', 'work_mem') \
    OR name = 'synchronous_standby_names' AND sourcefile LIKE '%.auto.conf'";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Tampering {
    /// The name of a file or of a setting.
    subject: &'static str,
    change: Change,
    reloads: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Change {
    Delete,
    Overwrite(&'static str),
    Prepend(&'static str),
    MakeUnreadable,
    /// libpq ignores a password file that others can read.
    MakePublic,
    AlterSystem(&'static str),
}

/// What a repair must bring back.
struct State {
    content: Value,
    mode: String,
    settings: String,
}

impl Tampering {
    pub(crate) fn draw(dice: &mut impl RngExt) -> Self {
        use Change::*;
        let ((file, text), (setting, value)) = (pick(dice, &OWNED_FILES), pick(dice, &SETTINGS));
        let (subject, change) = match dice.random_range(0..16) {
            0..9 => {
                let changes = [Delete, Overwrite(text), Prepend(text), MakeUnreadable];
                (file, pick(dice, &changes))
            }
            9 => (PASSWORDS, MakePublic),
            // PostgreSQL only tests whether this file exists.
            10 => (STANDBY_SIGNAL, Delete),
            // Its content is the operator's.
            11 => (BASE, pick(dice, &[Delete, MakeUnreadable])),
            _ => (setting, AlterSystem(value)),
        };
        Tampering {
            subject,
            change,
            reloads: dice.random() || matches!(change, AlterSystem(_)),
        }
    }

    /// Returns whether the agent of a member with this role manages the subject.
    pub(crate) fn applies(self, is_leader: bool, is_synchronous_mode: bool) -> bool {
        match (self.subject, self.change) {
            (SYNCHRONOUS_NAMES, _) => is_leader && is_synchronous_mode,
            (PASSWORDS | STANDBY_SIGNAL, _) | (_, Change::AlterSystem(_)) => !is_leader,
            _ => true,
        }
    }

    /// Returns whether commits or new connections may wait until the repair.
    pub(crate) fn may_stop_writes(self) -> bool {
        let subjects = [
            "postgresql.conf",
            "pg_hba.conf",
            "primary_conninfo",
            "primary_slot_name",
            SYNCHRONOUS_NAMES,
        ];
        self.reloads && subjects.contains(&self.subject)
    }

    /// Tampers with a member of a healthy cluster, and fails unless its agent repairs or reports that within two loops.
    pub(crate) async fn run(self, cluster: &TestCluster, agent: &Agent) -> Result<()> {
        let (name, subject, path) = (&agent.name, self.subject, self.path(agent));
        wait_until("an earlier problem to end", PROBLEM_TIMEOUT, async || {
            let problem = self.problem(agent).await?;
            ensure!(problem.is_none(), "{name} reports {problem:?}");
            Ok(())
        })
        .await?;
        let before = State::of(agent, &path).await?;
        let (content, permissions) = (fs::read(&path)?, path.metadata()?.permissions());
        let postmaster = agent.postmaster_pid().context("no server runs")?;

        self.apply(agent, &path).await?;
        if self.reloads {
            processes::signal(postmaster, Signal::SIGHUP);
        }
        let (start, problem) = (Instant::now(), Cell::new(None));
        let within = 2 * cluster.timing.loop_wait + REPAIR_MARGIN;
        let repair = wait_until(&format!("a repair of {subject}"), within, async || {
            if let Ok(Some(id)) = self.problem(agent).await {
                problem.set(Some(id));
            }
            State::of(agent, &path).await?.verify_is(&before)
        })
        .await;
        if let Err(error) = repair {
            // The operator repairs it. Also after a failure, because the rows can only be checked in a healthy cluster.
            fs::write(&path, content)?;
            fs::set_permissions(&path, permissions)?;
            cluster.scratch().account().own(&path)?;
            File::open(&path)?.sync_all()?;
            processes::signal(postmaster, Signal::SIGHUP);
            let failure = format!("{name} has neither repaired nor reported {self:?}");
            let id = problem.take().ok_or(error).context(failure)?;
            log(&format!("{name}: only reported, as {id}"));
        } else {
            let seconds = start.elapsed().as_secs_f64();
            log(&format!("{name}: repaired after {seconds:.1} s"));
        }
        ensure!(
            agent.postmaster_pid() == Some(postmaster),
            "the server of {name} has stopped after {self:?}"
        );
        Ok(())
    }

    fn path(self, agent: &Agent) -> PathBuf {
        match (self.subject, self.change) {
            (PASSWORDS, _) => agent.dir.join(PASSWORDS),
            (_, Change::AlterSystem(_)) => agent.data_dir().join("postgresql.auto.conf"),
            (file, _) => agent.data_dir().join(file),
        }
    }

    async fn apply(self, agent: &Agent, path: &Path) -> Result<()> {
        match self.change {
            Change::Delete => fs::remove_file(path)?,
            Change::Overwrite(text) => fs::write(path, text)?,
            Change::Prepend(text) => fs::write(path, text.to_owned() + &fs::read_to_string(path)?)?,
            Change::MakeUnreadable => fs::set_permissions(path, Permissions::from_mode(0o000))?,
            Change::MakePublic => fs::set_permissions(path, Permissions::from_mode(0o644))?,
            Change::AlterSystem(value) => {
                let statement = format!("ALTER SYSTEM SET {} = '{value}'", self.subject);
                sql::execute(agent.postgres_port, &statement).await?;
            }
        }
        Ok(())
    }

    /// Returns the id of a problem of this member that names the subject.
    async fn problem(self, agent: &Agent) -> Result<Option<String>> {
        let status = agent.get("/patroni").await?;
        let mut problems = status["problems"].as_array().into_iter().flatten();
        let problem = problems
            .find(|it| it["member"] == *agent.name && it.to_string().contains(self.subject));
        Ok(problem.map(|it| it["id"].to_string()))
    }
}

impl State {
    /// Reads the file, and the settings on a new connection, which also tests the access rules that are in effect.
    async fn of(agent: &Agent, path: &Path) -> Result<Self> {
        let mut text = fs::read_to_string(path).with_context(|| path.display().to_string())?;
        // libpq uses the first line that matches, and the later ones may be another cluster's.
        if path.ends_with(PASSWORDS) {
            text.truncate(text.find('\n').unwrap_or(text.len()));
        }
        // The agent changes these lines by itself.
        let is_stable = |line: &&str| {
            !line.starts_with(SYNCHRONOUS_NAMES)
                && !line.starts_with("synchronized_standby_slots")
                && !line.contains("# until")
        };
        Ok(State {
            // Patroni formats JSON differently, and a base backup copies its file.
            content: serde_json::from_str(&text)
                .unwrap_or_else(|_| text.lines().filter(is_stable).collect()),
            mode: format!("{:o}", path.metadata()?.permissions().mode()),
            settings: sql::text(agent.postgres_port, SETTINGS_QUERY).await?,
        })
    }

    fn verify_is(&self, before: &State) -> Result<()> {
        let State {
            content,
            mode,
            settings,
        } = self;
        ensure!(*mode == before.mode, "the mode is {mode}");
        ensure!(*content == before.content, "the file has {content}");
        ensure!(*settings == before.settings, "the settings are {settings}");
        Ok(())
    }
}
