//! Finds what would make an upgrade fail, before anything changes.

use std::collections::BTreeSet;
use std::path::Path;

use itertools::Itertools;
use primacy_model::chain;
use serde::{Deserialize, Serialize};
use tokio_postgres::SimpleQueryRow;

use super::consequences::Consequence;
use super::layout::{Layout, require_absent};
use super::prepare::{MIGRATES_LOGICAL_REPLICATION, Source};
use super::{UpgradePlan, limited};
use crate::config::files;
use crate::data::directories::{entries, name};
use crate::promoting::blocking_sessions;
use crate::{ControlFile, Error, OperationLimit, Server, Settings};

/// The first major version whose pg_upgrade can leave fsync to the caller, and keeps its logs in the new directory.
const OLDEST_TARGET: u32 = 15;
/// The programs of the new version that the upgrade runs, beside `postgres`.
const PROGRAMS: [&str; 10] = [
    "initdb",
    "pg_controldata",
    "pg_ctl",
    "pg_dump",
    "pg_dumpall",
    "pg_resetwal",
    "pg_restore",
    "pg_upgrade",
    "psql",
    "vacuumdb",
];
/// Bytes of an empty cluster without its WAL, rounded up.
const EMPTY_CLUSTER: u64 = 32 << 20;
/// Minimum age in seconds of a WAL file that waits for the archive, to count as a backlog. PostgreSQL retries after one minute.
const BACKLOG_AGE: u32 = 60;

/// The checks that a member runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CheckScope {
    Member,
    /// The leader's checks that need no scratch server.
    Leader,
    LeaderWithRehearsal,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum FindingLevel {
    Ok,
    Warning,
    Refusal,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    pub level: FindingLevel,
    pub text: String,
    pub remedy: Option<String>,
}

/// The result of one member's checks.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct UpgradeReport {
    pub findings: Vec<Finding>,
    /// Such as `15.20`.
    pub from_release: Option<String>,
    pub to_release: Option<String>,
    pub relations: u64,
    pub bytes: u64,
    /// The expected write outage, from the rehearsal.
    pub estimate_seconds: Option<f64>,
    /// A standby of this leader has an encrypted connection.
    #[serde(skip)]
    pub replication_uses_tls: bool,
}

impl UpgradeReport {
    pub fn is_refused(&self) -> bool {
        self.findings
            .iter()
            .any(|it| it.level == FindingLevel::Refusal)
    }

    fn add(&mut self, level: FindingLevel, text: String, remedy: &str) {
        let remedy = Some(remedy.to_owned()).filter(|remedy| !remedy.is_empty());
        self.findings.push(Finding {
            level,
            text,
            remedy,
        });
    }

    pub(super) fn pass(&mut self, text: String) {
        self.add(FindingLevel::Ok, text, "");
    }

    pub(super) fn warn(&mut self, text: String, remedy: &str) {
        self.add(FindingLevel::Warning, text, remedy);
    }

    pub(super) fn foresee(&mut self, consequence: &Consequence) {
        self.warn(consequence.text.clone(), &consequence.remedy);
    }

    pub(super) fn refuse(&mut self, text: String, remedy: &str) {
        self.add(FindingLevel::Refusal, text, remedy);
    }
}

/// The facts that the checks share.
pub(super) struct Subject<'a> {
    pub(super) plan: &'a UpgradePlan,
    pub(super) from: u32,
    /// The new programs with the new settings.
    pub(super) target: Server,
    pub(super) source: Source,
    /// The libraries of functions and of logical slots.
    pub(super) libraries: BTreeSet<String>,
}

/// The first column of each row.
pub(super) fn column(rows: &[SimpleQueryRow]) -> Vec<String> {
    rows.iter()
        .filter_map(|row| row.get(0))
        .map(str::to_owned)
        .collect()
}

impl Server {
    /// Runs this member's checks while its server runs. They leave no file behind.
    pub async fn check_upgrade(
        &self,
        plan: &UpgradePlan,
        scope: CheckScope,
        until: &OperationLimit,
    ) -> UpgradeReport {
        let mut report = UpgradeReport::default();
        if let Err(error) = self.run_checks(plan, scope, &mut report, until).await {
            report.refuse(
                format!("the checks did not complete: {}", chain(&error)),
                "remove the cause, and check again",
            );
        }
        report
    }

    async fn run_checks(
        &self,
        plan: &UpgradePlan,
        scope: CheckScope,
        report: &mut UpgradeReport,
        until: &OperationLimit,
    ) -> Result<(), Error> {
        let shown = |release: u32| Some(format!("{}.{}", release / 10_000, release % 10_000));
        let release = self.binaries_release(until.deadline).await?;
        let (from, to) = (release / 10_000, plan.to);
        report.from_release = shown(release);
        let oldest = OLDEST_TARGET.max(from + 1);
        if !(oldest..=crate::MAX_MAJOR).contains(&to) {
            report.refuse(
                format!("PostgreSQL {from} cannot be upgraded to {to}"),
                &format!(
                    "choose a later version, at least {OLDEST_TARGET} and at most {}",
                    crate::MAX_MAJOR
                ),
            );
            return Ok(());
        }
        let remedy =
            format!("install the server and the client programs of PostgreSQL {to} on this host");
        let (target, release) = match self.with_programs(&plan.target, to, until.deadline).await {
            Ok(found) => found,
            Err(error) => {
                report.refuse(error.to_string(), &remedy);
                return Ok(());
            }
        };
        report.to_release = shown(release);
        for program in PROGRAMS.map(|program| target.settings().binary(program)) {
            if program.is_absolute() && !program.exists() {
                report.refuse(format!("{} is missing", program.display()), &remedy);
            }
        }

        let control = self.control_file(until.deadline).await?;
        let mut source = self.upgrade_source(&control, until).await?;
        if scope != CheckScope::Member {
            source.dependents = self.dependents(&plan.member_slots, until.deadline).await?;
        }
        self.check_member(plan, report, until).await?;
        let mut subject = Subject {
            plan,
            from,
            target,
            libraries: source
                .logical_slots
                .iter()
                .map(|slot| slot.plugin.clone())
                .collect(),
            source,
        };
        let databases = self.check_databases(&mut subject, scope, report, until);
        let catalogs = limited("the checks", until, databases).await?;
        let mut found = std::mem::take(report);
        let check = self.upgrade_files("checking the directories", until, move |layout, _| {
            check_directories(layout, (from, to), &control, catalogs, &mut found)?;
            Ok(found)
        });
        *report = check.await?;
        if scope != CheckScope::Member {
            limited(
                "the checks",
                until,
                self.check_leader(&subject, report, until),
            )
            .await?;
        }
        if scope != CheckScope::Leader && !report.is_refused() {
            let rehearses = scope == CheckScope::LeaderWithRehearsal;
            self.check_with_scratch_servers(&subject, rehearses, report, until)
                .await?;
        }
        Ok(())
    }

    /// Checks what may differ on each running server.
    async fn check_member(
        &self,
        plan: &UpgradePlan,
        report: &mut UpgradeReport,
        until: &OperationLimit,
    ) -> Result<(), Error> {
        let (connection, settings) = (self.connect(until.deadline).await?, self.settings());
        let altered = "SELECT lower(name), setting FROM pg_file_settings WHERE sourcefile LIKE '%/postgresql.auto.conf'";
        for row in connection.query(altered, until.deadline).await? {
            let name = row.get(0).unwrap_or_default();
            let value = |of: &Settings| {
                of.parameters
                    .get(name)
                    .or(of.recovery_conf.get(name))
                    .cloned()
            };
            let wanted = value(&plan.target).filter(|_| !settings.agent_parameters.contains(name));
            if wanted.is_some() && wanted != value(&settings) && wanted.as_deref() != row.get(1) {
                report.refuse(
                    format!("the new value of {name} would have no effect, because ALTER SYSTEM has set another one"),
                    &format!("move the present value into the cluster's settings with edit-config, and run ALTER SYSTEM RESET {name}"),
                );
            }
        }
        let blockers = blocking_sessions("pid", false);
        if let Some(pid) = connection.value(&blockers, until.deadline).await? {
            report.warn(
                format!("replay waits for the session {pid}, and the upgrade waits for the replay before it stops writes"),
                "end that session",
            );
        }
        Ok(())
    }

    /// Runs a query in each database that accepts connections.
    pub(super) async fn query_databases(
        &self,
        sql: &str,
        deadline: tokio::time::Instant,
    ) -> Result<Vec<(String, Vec<SimpleQueryRow>)>, Error> {
        let names =
            "SELECT datname FROM pg_database WHERE datallowconn AND datconnlimit <> -2 ORDER BY 1";
        let names = self.connect(deadline).await?.query(names, deadline).await?;
        let mut results = Vec::new();
        for database in column(&names) {
            let target = self.settings().local_conninfo().with("dbname", &database);
            let connection = self
                .open_session(&target, "Patroni", false, deadline)
                .await?;
            results.push((database, connection.query(sql, deadline).await?));
        }
        Ok(results)
    }

    /// Collects the libraries and the sizes of all databases. Returns the bytes of their catalogs.
    async fn check_databases(
        &self,
        subject: &mut Subject<'_>,
        scope: CheckScope,
        report: &mut UpgradeReport,
        until: &OperationLimit,
    ) -> Result<u64, Error> {
        // Objects with an OID below 16384 come from initdb. The content of large objects is linked, and statistics are not copied.
        let sql = "SELECT 'library', probin FROM pg_proc WHERE oid >= 16384 AND prolang = 13 AND probin IS NOT NULL \
                   UNION SELECT 'relations', count(*)::text FROM pg_class WHERE oid >= 16384 AND relkind IN ('r', 'i', 'm', 'S', 't') \
                   UNION SELECT 'bytes', pg_database_size(current_database())::text \
                   UNION SELECT 'catalogs', sum(pg_total_relation_size(oid))::text FROM pg_class \
                         WHERE oid < 16384 AND relkind = 'r' AND relname NOT IN ('pg_largeobject', 'pg_statistic') \
                   UNION SELECT 'large objects', count(*)::text FROM pg_largeobject_metadata \
                   UNION SELECT 'copying', count(*)::text FROM pg_subscription_rel WHERE srsubstate NOT IN ('i', 'r') \
                   UNION SELECT 'paused', '1' WHERE CASE WHEN pg_is_in_recovery() THEN pg_is_wal_replay_paused() END";
        let (mut catalogs, mut large_objects, mut is_paused) = (0, 0, false);
        for (database, rows) in self.query_databases(sql, until.deadline).await? {
            for (kind, value) in rows.iter().filter_map(|row| row.get(0).zip(row.get(1))) {
                let number = value.parse::<u64>().unwrap_or_default();
                match kind {
                    "library" => drop(subject.libraries.insert(value.to_owned())),
                    "relations" => report.relations += number,
                    "bytes" => report.bytes += number,
                    "catalogs" => catalogs += number,
                    "large objects" => large_objects += number,
                    "paused" => is_paused = true,
                    "copying" if number > 0 && scope != CheckScope::Member => report.refuse(
                        format!("a subscription in database {database} is still copying tables"),
                        "wait until all its tables are ready",
                    ),
                    _ => {}
                }
            }
        }
        if is_paused {
            report.refuse(
                "replay is paused".into(),
                "run SELECT pg_wal_replay_resume() on this member",
            );
        }
        if large_objects > 0 && scope == CheckScope::LeaderWithRehearsal {
            report.warn(
                format!("the rehearsal and the estimate do not include {large_objects} large objects, which pg_upgrade restores one by one"),
                "if they are many thousands, raise --max-outage",
            );
        }
        Ok(catalogs)
    }

    /// Checks the state of the primary that a copy of the schema does not have.
    async fn check_leader(
        &self,
        subject: &Subject<'_>,
        report: &mut UpgradeReport,
        until: &OperationLimit,
    ) -> Result<(), Error> {
        let (plan, from) = (subject.plan, subject.from);
        let connection = self.connect(until.deadline).await?;
        let list =
            async |sql: &str| Ok::<_, Error>(column(&connection.query(sql, until.deadline).await?));
        let migrates = from >= MIGRATES_LOGICAL_REPLICATION;
        let backlog = format!(
            "SELECT min(name) FROM pg_ls_archive_statusdir(), pg_stat_archiver WHERE name LIKE '%.ready' \
             AND current_setting('archive_mode') <> 'off' AND (modification < now() - interval '{BACKLOG_AGE} s' \
             OR last_failed_time > coalesce(last_archived_time, '-infinity'))"
        );
        let subscriptions = format!("SELECT subname FROM pg_subscription WHERE NOT {migrates}");
        let refusals = [
            (
                "SELECT gid FROM pg_prepared_xacts",
                "pg_upgrade refuses prepared transactions",
                "end them with COMMIT PREPARED or ROLLBACK PREPARED",
            ),
            (
                "SELECT datname FROM pg_database WHERE datname <> 'template0' AND (NOT datallowconn OR datconnlimit = -2)",
                "pg_upgrade refuses databases that accept no connections",
                "run ALTER DATABASE … ALLOW_CONNECTIONS true, or drop them",
            ),
            (
                "SELECT datname FROM pg_database WHERE datname = 'template0' AND datallowconn",
                "pg_upgrade refuses a template that accepts connections",
                "run ALTER DATABASE template0 ALLOW_CONNECTIONS false",
            ),
            (
                &subscriptions,
                "before PostgreSQL 17, pg_upgrade loses the progress of subscriptions",
                "drop them, and create them again after the upgrade",
            ),
            (
                &backlog,
                "the archive fails or is behind, and the shutdown would wait for it. The oldest waiting file is",
                "repair archive_command, and wait until the backlog is archived",
            ),
        ];
        for (sql, problem, remedy) in refusals {
            let names = list(sql).await?;
            if !names.is_empty() {
                report.refuse(format!("{problem}: {}", names.join(", ")), remedy);
            }
        }

        let encrypted = "SELECT pid FROM pg_stat_replication JOIN pg_stat_ssl USING (pid) \
                         WHERE ssl AND pid NOT IN (SELECT active_pid FROM pg_replication_slots WHERE active AND slot_type = 'logical')";
        report.replication_uses_tls = !list(encrypted).await?.is_empty();

        let settings = self.settings();
        let changes =
            |name: &str| settings.parameters.get(name) != plan.target.parameters.get(name);
        // `true` is the usual command of a cluster that only wants to be able to archive without a restart.
        let stores =
            list("SELECT 1 WHERE current_setting('archive_command') !~ '^(/usr)?(/bin/)?true$'")
                .await?;
        if subject.source.archives
            && !stores.is_empty()
            && plan.target.after_upgrade.is_none()
            && !["archive_command", "archive_library", "archive_mode"]
                .into_iter()
                .any(changes)
        {
            report.refuse(
                "the new version would write to the archive of the old one, whose history files can prevent a start".into(),
                "set postgresql.after_upgrade on each member to a command that prepares the archive, or name a new place with \
                 -p archive_command=… and -s postgresql.recovery_conf.restore_command=…",
            );
        }

        let restore = |of: &Settings| {
            of.recovery_conf
                .get("restore_command")
                .or(of.parameters.get("restore_command"))
                .cloned()
        };
        if changes("archive_command")
            && restore(&settings).is_some()
            && restore(&settings) == restore(&plan.target)
        {
            report.warn(
                "archive_command changes, and restore_command does not. The standbys do not use it until it returns the new WAL".into(),
                "pass -s postgresql.recovery_conf.restore_command=…",
            );
        }

        let invalid = match migrates {
            true => list(
                "SELECT slot_name FROM pg_replication_slots WHERE invalidation_reason IS NOT NULL",
            )
            .await?,
            false => Vec::new(),
        };
        let slots = &subject.source.logical_slots;
        for slot in slots {
            let (slot, is_active) = (&slot.slot_name, slot.active);
            if !migrates && !plan.recreate_slots.contains(slot) {
                report.refuse(
                    format!("before PostgreSQL 17, pg_upgrade loses the logical slot {slot}"),
                    &format!("drop it, or pass --recreate-slot {slot}: the new slot skips the changes that its consumer has not confirmed"),
                );
            } else if invalid.contains(slot) {
                report.refuse(format!("the logical slot {slot} is invalid"), "drop it");
            } else if !is_active {
                let effect = match migrates {
                    true => {
                        "pg_upgrade fails if it has unconsumed changes, and the cluster then returns to the old version"
                    }
                    false => "its unconsumed changes will be lost",
                };
                report.warn(
                    format!("the logical slot {slot} has no consumer: {effect}"),
                    "start its consumer, or drop the slot",
                );
            }
        }
        for slot in plan
            .recreate_slots
            .iter()
            .filter(|name| !slots.iter().any(|slot| slot.slot_name == **name))
        {
            report.refuse(
                format!("--recreate-slot names {slot}, but there is no such logical slot"),
                "correct the name",
            );
        }

        // For a moment, the leader also has the slot that the standbys will keep for it.
        let needed = plan.physical_slots.len() + slots.len();
        let limit = plan.target.parameters.get("max_replication_slots");
        if limit
            .and_then(|limit| limit.parse::<usize>().ok())
            .is_some_and(|limit| limit < needed)
        {
            report.refuse(
                format!("the upgrade needs {needed} replication slots"),
                &format!("pass -p max_replication_slots={needed}"),
            );
        }

        let physical = list("SELECT slot_name FROM pg_replication_slots WHERE slot_type = 'physical' AND NOT temporary").await?;
        for slot in physical
            .iter()
            .filter(|slot| !plan.physical_slots.contains(slot))
        {
            report.warn(
                format!(
                    "the physical slot {slot} is not permanent, so the new version will not have it"
                ),
                "add it to the setting slots, or create it again after the upgrade",
            );
        }
        for receiver in &subject.source.dependents.receivers {
            report.foresee(receiver);
        }
        Ok(())
    }
}

fn check_directories(
    layout: &Layout,
    (from, to): (u32, u32),
    control: &ControlFile,
    catalogs: u64,
    report: &mut UpgradeReport,
) -> Result<(), Error> {
    let obstacle = match layout.obstacle()? {
        Some(obstacle) => Some(obstacle),
        None => link_error(layout),
    };
    if let Some(obstacle) = obstacle {
        report.refuse(
            format!("the upgrade renames {} and links its files, but {obstacle}", layout.data.display()),
            "one member at a time, move the data into a subdirectory of its volume, whose parent the agent may write to. \
             Keep mounts, tablespaces, and a linked WAL directory outside of it",
        );
    }
    let mut reserved = vec![
        layout.new.clone(),
        layout.old.clone(),
        layout.marker.clone(),
    ];
    for (_, location) in layout.tablespaces()? {
        let parts = entries(&location)?.into_iter();
        reserved.extend(parts.filter(|part| name(part).starts_with(&format!("PG_{to}_"))));
    }
    for path in reserved.iter().filter(|path| require_absent(path).is_err()) {
        report.refuse(
            format!("{} exists, and the upgrade needs this name", path.display()),
            "unless an upgrade is in progress, move it away",
        );
    }

    let size = |directory: &str| -> u64 {
        let files = walkdir::WalkDir::new(layout.data.join(directory))
            .into_iter()
            .flatten();
        files
            .filter_map(|file| file.metadata().ok())
            .map(|file| file.len())
            .sum()
    };
    let segment = control.fields.get("Bytes per WAL segment");
    let segment = segment
        .and_then(|bytes| bytes.parse::<u64>().ok())
        .unwrap_or_default();
    let needed =
        2 * (EMPTY_CLUSTER + catalogs + size("pg_xact") + size("pg_multixact")) + 3 * segment;
    let space = rustix::fs::statvfs(&layout.data)
        .map_err(|error| Error::file("read", &layout.data)(error.into()))?;
    let free = space.f_bavail * space.f_frsize;
    if free < needed {
        report.refuse(
            format!(
                "the upgrade needs {} MB in {}, and {} MB are free",
                needed >> 20,
                layout.parent.display(),
                free >> 20
            ),
            "free some space",
        );
    }

    let clusters =
        entries(&Path::new("/etc/postgresql").join(from.to_string())).unwrap_or_default();
    let names_data = |cluster: &&std::path::PathBuf| {
        let text = crate::read_lossy(cluster.join("postgresql.conf")).unwrap_or_default();
        let base = crate::read_lossy(cluster.join("postgresql.base.conf")).unwrap_or_default();
        let lines = text
            .lines()
            .chain(base.lines())
            .filter(|line| line.trim_start().starts_with("data_directory"));
        let mut paths =
            lines.filter_map(|line| Path::new(line.split('\'').nth(1)?).canonicalize().ok());
        paths.contains(&layout.data)
    };
    if let Some(cluster) = clusters.iter().find(names_data) {
        report.warn(
            format!(
                "data_dir stays {}. Purging the package postgresql-{from} would delete it",
                layout.data.display()
            ),
            &format!(
                "keep the package, or first remove the cluster's entry {} without pg_dropcluster",
                cluster.display()
            ),
        );
    }
    Ok(())
}

/// Tries a hard link from the data directory into its parent, and returns the error.
fn link_error(layout: &Layout) -> Option<String> {
    let link = layout.check.with_extension("upgrade-link");
    let linked = files::remove(&link).and_then(|()| {
        std::fs::hard_link(layout.data.join("PG_VERSION"), &link)
            .map_err(Error::file("create a hard link in", &layout.parent))?;
        files::remove(&link)
    });
    linked
        .err()
        .map(|error| format!("the agent {}", chain(&error)))
}
