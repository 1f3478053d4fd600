//! Collects facts about the server that no decision needs, but that operators must know: errors in files, slots, the archive, free space.
//!
//! The query shares its session with the HA loop, so it reads nothing whose size has no limit, such as the list of WAL files.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use itertools::Itertools;
use jiff::Timestamp;
use primacy_model::routing::APPLICATION_NAME;
use serde::Deserialize;
use tokio::time::Instant;

use crate::process::server_log::collected_lines;
use crate::promoting::blocking_sessions;
use crate::sql::connection::user;
use crate::{Credentials, Error, Server, Settings};

/// The facts about a running server.
#[derive(Clone, Debug, Default, Deserialize)]
pub struct Survey {
    /// Lines of the configuration files and of `pg_hba.conf` with which PostgreSQL would not start.
    pub invalid_lines: Vec<InvalidLine>,
    /// The content of `postgresql.auto.conf`.
    pub altered: Vec<AlteredParameter>,
    pub slots: Vec<RetainedWal>,
    #[serde(skip)]
    pub slots_without_wal: Vec<String>,
    /// `max_wal_size` in bytes.
    pub max_wal_size: u64,
    /// Sessions that wait for a synchronous standby.
    pub commits_waiting: u64,
    /// The addresses from which routers are logged in.
    pub router_hosts: Vec<String>,
    /// The oldest session for which replay waits.
    pub replay_blocker: Option<ReplayBlocker>,
    /// `None` if this server does not archive.
    pub archiver: Option<Archiver>,
    /// `None` if `ssl` is off. The text is empty if the parameter is not set.
    pub ssl_ca_file: Option<String>,
    /// `VALID UNTIL` of the agent's roles for which a password is configured.
    pub password_ends: BTreeMap<String, Timestamp>,
    pub outdated_checkpoint: Option<OutdatedCheckpoint>,
    /// `None` on a standby, which has the same ages as its primary.
    pub oldest_database: Option<DatabaseAge>,
}

#[derive(Clone, Debug, Deserialize)]
pub struct DatabaseAge {
    pub name: String,
    /// The age of its oldest unfrozen transaction id or multixact id.
    pub age: i64,
}

/// The last checkpoint of a primary, if a transaction has ended since. An idle server skips its checkpoints.
#[derive(Clone, Debug, Deserialize)]
pub struct OutdatedCheckpoint {
    pub position: String,
    /// `checkpoint_timeout`.
    pub timeout_seconds: u64,
}

#[derive(Clone, Debug, Deserialize)]
pub struct InvalidLine {
    pub file: Option<String>,
    pub line: Option<u32>,
    pub error: String,
    /// A reload ignores the other lines as well.
    pub blocks_reload: bool,
}

/// A parameter that `ALTER SYSTEM` has set.
#[derive(Clone, Debug, Deserialize)]
pub struct AlteredParameter {
    /// In lower case.
    pub name: String,
    /// As written. It may contain a secret if `vartype` is `string`.
    pub value: String,
    pub vartype: String,
    pub unit: Option<String>,
}

/// The WAL that a replication slot retains.
#[derive(Clone, Debug, Deserialize)]
pub struct RetainedWal {
    pub slot: String,
    pub active: bool,
    pub bytes: u64,
}

#[derive(Clone, Debug, Deserialize)]
pub struct ReplayBlocker {
    pub pid: i32,
    /// Age of its transaction: `00:42:10`.
    pub age: String,
}

#[derive(Clone, Debug, Deserialize)]
pub struct Archiver {
    /// There is a command or a library.
    pub is_configured: bool,
    /// The command succeeds without storing anything.
    pub discards: bool,
    /// Failed attempts since the statistics were reset.
    pub failures: u64,
    /// The file of the last attempt, if that failed. PostgreSQL does not count a command that is missing or killed as a failure.
    pub failing_file: Option<String>,
    /// A file was archived within the last minute.
    pub has_progress: bool,
    /// The number of files that wait for the archive.
    #[serde(skip)]
    pub waiting: usize,
    /// The first of them, and for how long it has waited.
    #[serde(skip)]
    pub oldest: Option<(String, Duration)>,
}

/// The space of the file system that contains a directory.
#[derive(Clone, Debug)]
pub struct DiskSpace {
    pub directory: PathBuf,
    pub free: u64,
    /// The used and the free bytes, without those that are reserved for root. `df` calculates its percentage from them too.
    pub total: u64,
}

impl Server {
    /// Collects the facts.
    pub async fn survey(&self, deadline: Instant) -> Result<Survey, Error> {
        let rows = self
            .query_prepared(&survey_query(&self.settings()), deadline)
            .await?;
        let json = rows.first().and_then(|row| row.get(0)).unwrap_or_default();
        // The parser's error would quote values.
        let mut survey: Survey = serde_json::from_str(json)
            .map_err(|_| Error::NotPossible("PostgreSQL returned an unexpected result".into()))?;
        survey.slots_without_wal = self.slots_without_wal(deadline).await.unwrap_or_default();
        if let Some(archiver) = &mut survey.archiver {
            let read = self.in_data_dir("reading pg_wal/archive_status", deadline, waiting_files);
            (archiver.waiting, archiver.oldest) = read.await?;
        }
        Ok(survey)
    }

    /// Returns the space for the data or for the WAL, whichever has the smaller share free. The server need not run.
    pub async fn disk_space(&self, deadline: Instant) -> Option<DiskSpace> {
        let data_dir = self.settings().data_dir.clone();
        let space = |directory: PathBuf| {
            let disk = rustix::fs::statvfs(&directory)
                .ok()
                .filter(|it| it.f_blocks > 0)?;
            Some(DiskSpace {
                directory,
                free: disk.f_bavail * disk.f_frsize,
                total: (disk.f_blocks.saturating_sub(disk.f_bfree) + disk.f_bavail) * disk.f_frsize,
            })
        };
        let fullest = self.disk("measuring the free space", deadline, move || {
            let disks = [data_dir.clone(), data_dir.join("pg_wal")]
                .into_iter()
                .filter_map(space);
            Ok(disks.min_by_key(|it| it.free / it.total.div_ceil(100).max(1)))
        });
        fullest.await.ok()?
    }

    /// Returns the last lines that the logging collector has written, separated by semicolons. They may contain statements.
    pub async fn collected_log(&self, deadline: Instant) -> Result<String, Error> {
        self.in_data_dir("reading PostgreSQL's log", deadline, move |data_dir| {
            Ok(collected_lines(data_dir))
        })
        .await
    }

    /// Finds out whether a later minor release is installed than `running`, which is a `server_version_num`.
    pub async fn look_for_update(&self, running: u32, deadline: Instant) -> Result<(), Error> {
        let postmaster = self.last_postmaster();
        let installed = self.binaries_release(deadline).await?;
        let name = |release: u32| format!("{}.{}", release / 10_000, release % 10_000);
        let is_update = installed > running && installed / 10_000 == running / 10_000;
        let update = is_update.then(|| (name(running), name(installed)));
        self.memory(|memory| memory.update = postmaster.zip(update));
        Ok(())
    }

    /// Returns the running and the installed release, if [`Self::look_for_update`] found that a restart would update the server.
    pub fn pending_update(&self) -> Option<(String, String)> {
        let (postmaster, releases) = self.memory(|memory| memory.update.clone())?;
        (self.last_postmaster() == Some(postmaster)).then_some(releases)
    }
}

impl Settings {
    /// Returns the configured roles, each with its key in `postgresql.authentication`.
    pub fn roles(&self) -> Vec<(&'static str, &Credentials)> {
        let mut roles = vec![
            ("superuser", &self.superuser),
            ("replication", &self.replication),
        ];
        roles.extend(self.rewind.as_ref().map(|it| ("rewind", it)));
        roles.extend(self.router.as_ref().map(|it| ("router", it)));
        roles
    }
}

/// Returns how many files wait for the archive, and the name and the waiting time of the first.
fn waiting_files(data_dir: &Path) -> Result<(usize, Option<(String, Duration)>), Error> {
    let directory = data_dir.join("pg_wal/archive_status");
    let entries = std::fs::read_dir(&directory).map_err(Error::file("read", &directory))?;
    let names: Vec<String> = (entries.flatten())
        .filter_map(|it| Some(it.file_name().to_str()?.strip_suffix(".ready")?.to_owned()))
        .collect();
    let oldest = names.iter().min().and_then(|name| {
        let marker = directory.join(format!("{name}.ready"));
        let since = marker.metadata().ok()?.modified().ok()?;
        Some((name.clone(), since.elapsed().unwrap_or_default()))
    });
    Ok((names.len(), oldest))
}

/// `pg_file_settings` also shows an error for a valid change that needs a restart; `pending_restart` distinguishes the two. The
/// errors of `pg_hba.conf` are omitted, because they may quote an LDAP password.
fn survey_query(settings: &Settings) -> String {
    let literal = |(_, role)| format!("'{}'", user(role).replace('\'', "''"));
    let roles = settings.roles().into_iter();
    let roles = roles
        .filter(|(_, it)| it.password.is_some())
        .map(literal)
        .join(", ");
    format!(
        "WITH files AS (SELECT *, bool_or(applied) OVER () AS reloadable FROM pg_file_settings), \
         settings AS (SELECT lower(name) AS name, vartype, unit, pending_restart FROM pg_settings), \
         wal AS (SELECT CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() ELSE pg_current_wal_lsn() END AS lsn) \
         SELECT json_build_object( \
         'invalid_lines', (SELECT coalesce(json_agg(i), '[]') FROM ( \
            SELECT sourcefile AS file, sourceline AS line, concat_ws(' ', error, '(' || name || ')') AS error, \
                NOT reloadable AS blocks_reload FROM files \
            WHERE error IS NOT NULL AND (NOT reloadable OR lower(name) IN (SELECT name FROM settings WHERE NOT pending_restart) \
                AND error = 'setting could not be applied') \
            UNION ALL SELECT current_setting('hba_file'), line_number, 'invalid rule, see pg_hba_file_rules', false \
            FROM pg_hba_file_rules WHERE error IS NOT NULL AND type IS NULL LIMIT 3) i), \
         'altered', (SELECT coalesce(json_agg(a), '[]') FROM ( \
            SELECT lower(f.name) AS name, f.setting AS value, coalesce(s.vartype, 'string') AS vartype, s.unit \
            FROM files f LEFT JOIN settings s ON s.name = lower(f.name) \
            WHERE f.sourcefile LIKE '%/postgresql.auto.conf' AND f.name IS NOT NULL) a), \
         'slots', (SELECT coalesce(json_agg(s), '[]') FROM ( \
            SELECT slot_name AS slot, active, greatest(lsn - restart_lsn, 0) AS bytes FROM pg_replication_slots WHERE NOT temporary) s), \
         'outdated_checkpoint', (SELECT json_build_object('position', checkpoint_lsn, \
            'timeout_seconds', extract(epoch FROM current_setting('checkpoint_timeout')::interval)::int) FROM pg_control_checkpoint() \
            WHERE NOT pg_is_in_recovery() AND txid_snapshot_xmax(txid_current_snapshot()) \
                > (split_part(next_xid, ':', 1)::bigint << 32) + split_part(next_xid, ':', 2)::bigint), \
         'oldest_database', (SELECT row_to_json(d) FROM (SELECT datname AS name, greatest(age(datfrozenxid), mxid_age(datminmxid)) AS age \
            FROM pg_database WHERE NOT pg_is_in_recovery() ORDER BY 2 DESC LIMIT 1) d), \
         'max_wal_size', pg_size_bytes(current_setting('max_wal_size')), \
         'router_hosts', ARRAY(SELECT DISTINCT host(client_addr) FROM pg_stat_activity
                WHERE application_name = '{APPLICATION_NAME}' AND client_addr IS NOT NULL),
            'commits_waiting', (SELECT count(*) FROM pg_stat_activity WHERE wait_event_type = 'IPC' AND wait_event = 'SyncRep'), \
         'replay_blocker', CASE WHEN pg_last_wal_receive_lsn() > lsn THEN (SELECT row_to_json(b) FROM ({blockers} ORDER BY xact_start LIMIT 1) b) END, \
         'ssl_ca_file', CASE WHEN current_setting('ssl') = 'on' THEN current_setting('ssl_ca_file') END, \
         'password_ends', (SELECT coalesce(json_object_agg(rolname, \
            to_char(greatest(rolvaliduntil, 'epoch') AT TIME ZONE 'UTC', 'YYYY-MM-DD HH24:MI:SS+00')), '{{}}') \
            FROM pg_roles WHERE rolname = ANY (ARRAY[{roles}]::name[]) AND rolvaliduntil < '9999-01-01'), \
         'archiver', (SELECT json_build_object( \
            'is_configured', concat(current_setting('archive_command'), current_setting('archive_library', true)) <> '', \
            'discards', current_setting('archive_command') IN ('true', '/bin/true', '/usr/bin/true'), \
            'failures', failed_count, \
            'failing_file', CASE WHEN last_failed_time > coalesce(last_archived_time, '-infinity') THEN last_failed_wal END, \
            'has_progress', coalesce(last_archived_time > now() - interval '1 minute', false)) \
            FROM pg_stat_archiver WHERE current_setting('archive_mode') = 'always' \
                OR current_setting('archive_mode') = 'on' AND NOT pg_is_in_recovery()) \
         ) FROM wal",
        blockers = blocking_sessions(
            "pid, coalesce(to_char(clock_timestamp() - xact_start, 'HH24:MI:SS'), '?') AS age",
            false
        )
    )
}
