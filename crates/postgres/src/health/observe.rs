//! Observes the data directory, the postmaster, and the replication status.

use std::io;
use std::path::Path;
use std::time::Duration;

use jiff::Timestamp;
use primacy_model::{
    DataDirectory, ForeignStart, Lsn, Observation, PostmasterIdentity, Process, Readiness,
    ReplicationSlot, ReplicationState, SlotKind, Timeline, WalReceiver, WalSender, WalStatus,
};
use serde_json::Value;
use tokio::time::Instant;

use crate::config::files::AUTO_CONF;
use crate::config::own_files::{self, Recovery};
use crate::data::backup_label::is_backup;
use crate::data::copy_marker;
use crate::data::read_only;
use crate::data::unfinished::Unfinished;
use crate::data::wal_marker::WalMarker;
use crate::process::postmaster::ListenAddresses;
use crate::process::{foreign_start, postmaster};
use crate::promoting::AWAITS_READER;
use crate::{CommandError, Conninfo, Error, Server, Settings, archive, promoting, restore};

/// Maximum time to read a few small files, some of which are on other disks than the data. No decision may wait longer for them.
const COMPARISON_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, Debug, Default)]
pub struct ObserveOptions {
    /// Include replication slots, and compare the agent's files again. Only the HA loop needs that.
    pub slots: bool,
}

/// The part of an observation that is read from disk.
struct Files {
    data_directory: DataDirectory,
    major_version: Option<u32>,
    process: Process,
    foreign_start: Option<ForeignStart>,
    is_stopping: bool,
    listens: Option<ListenAddresses>,
    recovery_signal: bool,
    archive_recovery: bool,
    /// The agent wrote `standby.signal` when it stopped a primary.
    left_read_only: bool,
    backup_label: bool,
    unfinished_bootstrap: bool,
    diverged: bool,
    newer_copy: bool,
    former_primary: bool,
    demoted_cluster: bool,
    asked_to_promote: bool,
    altered_at: Option<jiff::Timestamp>,
    /// Free bytes on the disk of `pg_wal`.
    free_for_wal: Option<u64>,
}

impl Server {
    /// Observes the files, the process, and the server. Never fails and returns by the deadline; unknown values are absent or `Unreadable`.
    ///
    /// While the disk hangs, the data directory is `Hanging`, and the process is the last known postmaster if it is still alive.
    pub async fn observe(&self, options: ObserveOptions, deadline: Instant) -> Observation {
        let settings = self.settings();
        let last = self.memory(|memory| memory.postmaster);
        // Reserve half of the time for querying the server, in case the disk hangs.
        let half = deadline - deadline.saturating_duration_since(Instant::now()) / 2;
        let result = self
            .disk("looking at the data directory", half, move || {
                Ok(read_files(&settings, last))
            })
            .await;
        let files = match result {
            Ok(files) => {
                self.record_process(files.process, files.listens.as_ref());
                self.memory(|memory| memory.major = files.major_version.or(memory.major));
                files
            }
            Err(Error::Deadline { .. }) => Files {
                data_directory: DataDirectory::Hanging(format!(
                    "reading {} did not end in time",
                    self.settings().data_dir.display()
                )),
                major_version: self.memory(|memory| memory.major),
                process: self.last_process(),
                foreign_start: None,
                is_stopping: false,
                listens: None,
                recovery_signal: false,
                archive_recovery: false,
                left_read_only: false,
                backup_label: false,
                unfinished_bootstrap: false,
                diverged: false,
                newer_copy: false,
                former_primary: false,
                demoted_cluster: false,
                asked_to_promote: false,
                altered_at: None,
                free_for_wal: None,
            },
            Err(error) => {
                return Observation {
                    data_directory: DataDirectory::Unreadable(error.to_string()),
                    ..Observation::default()
                };
            }
        };
        let mut observation = Observation {
            data_directory: files.data_directory,
            major_version: files.major_version,
            process: files.process,
            foreign_start: files.foreign_start,
            is_stopping: files.is_stopping,
            recovery_signal: files.recovery_signal,
            backup_label: files.backup_label,
            unfinished_bootstrap: files.unfinished_bootstrap,
            diverged: files.diverged,
            newer_copy: files.newer_copy,
            former_primary: files.former_primary,
            demoted_cluster: files.demoted_cluster,
            altered_at: files.altered_at,
            upstream_hosts: self.memory(|memory| {
                memory.host_order.take_if(|_| !files.recovery_signal);
                memory.host_order.as_ref().map(|it| it.responding_hosts())
            }),
            archive_failure: self
                .memory(|memory| Some(memory.failing_archive.as_ref()?.failure.clone())),
            ..Observation::default()
        };
        // A custom bootstrap has recovery settings of its own.
        if observation.data_directory == DataDirectory::Valid && !files.unfinished_bootstrap {
            let postmaster = files.process.postmaster();
            observation.restore = self
                .observe_restore(files.archive_recovery, postmaster, deadline)
                .await;
        }
        if observation.is_stopping {
            // In a smart shutdown, the open session still answers, although no client can log in.
            observation.readiness = Readiness::Rejecting;
        } else if let Process::Running(_) = observation.process {
            match self
                .wal_status(options, observation.major_version, deadline)
                .await
            {
                Ok((mut status, system_identifier)) => {
                    // Retained WAL reduces the free space, so it takes half of the space that would be free without it.
                    let of_slots = status.retention_limit.unwrap_or(u64::MAX);
                    status.retention_limit = files.free_for_wal.map(|free| free.min(of_slots));
                    status.archived = self.memory(|it| it.archived.clone()).filter(|it| {
                        Some(it.timeline) == status.timeline
                            && Some(&it.system) == system_identifier.as_ref()
                    });
                    observation.promoting = files.asked_to_promote && !status.is_primary();
                    if files.asked_to_promote
                        && status.is_primary()
                        && let Err(error) = self.unmark_promoting(deadline).await
                    {
                        tracing::warn!("{error}");
                    }
                    observation.has_needless_archive = self.memory(|it| it.has_method_archive)
                        && status.replication_state() == Some(ReplicationState::Streaming);
                    observation.wal = Some(status);
                    observation.system_identifier = system_identifier;
                    observation.readiness = Readiness::Accepting;
                }
                Err(error) => {
                    tracing::debug!("the status query got no answer: {error}");
                    self.memory(|memory| memory.unanswered_at = Some(Instant::now()));
                    // After the deadline, a connection or a program would be given up at once, and would only add to an overload.
                    observation.readiness = match Instant::now() < deadline && !self.is_suspended()
                    {
                        true => self.readiness(deadline).await,
                        false => Readiness::NoAnswer,
                    };
                }
            }
        }
        if matches!(observation.process, Process::Running(_))
            && observation.data_directory == DataDirectory::Valid
        {
            if options.slots {
                let wal = observation.wal.as_ref();
                let is_standby = wal.map_or(files.recovery_signal, |it| !it.is_primary());
                let recovery = match wal.and_then(WalStatus::replication_state) {
                    _ if !is_standby || files.asked_to_promote => Recovery::None,
                    Some(ReplicationState::Streaming) => Recovery::Streaming,
                    _ => Recovery::WithoutStream,
                };
                let soon = deadline.min(Instant::now() + COMPARISON_TIMEOUT);
                self.look_for_changed_files(recovery, soon).await;
            }
            observation.changed_files = self.memory(|memory| memory.changed_files.clone());
        }
        if observation.wal.is_none()
            && observation.data_directory == DataDirectory::Valid
            && Instant::now() < deadline
        {
            match self.control_file(deadline).await {
                Ok(control) => {
                    // The server has not run since the agent stopped it, so the data is still a primary's.
                    let is_untouched = files.left_read_only && control.data.state.is_a_primarys();
                    if is_untouched && !observation.process.is_alive() {
                        observation.recovery_signal = false;
                    }
                    observation.wal_to_recover =
                        self.wal_to_recover(&observation, &control, deadline).await;
                    // A base backup has the control file of its source, and may get its WAL from an archive.
                    if observation.process == Process::Absent && !observation.backup_label {
                        let readable = self.wal_end(&control, deadline).await;
                        observation.wal_end = readable.max(self.covered_wal_end(deadline).await);
                    }
                    observation.system_identifier = control.data.system_identifier.clone();
                    observation.control = Some(control.data);
                }
                // No server starts with such a file, so a leader must give way.
                Err(error @ Error::Command(CommandError::Failed { .. }))
                    if observation.process == Process::Absent =>
                {
                    observation.data_directory = DataDirectory::Unreadable(error.to_string());
                }
                Err(error) => tracing::warn!("{error}"),
            }
        }
        observation.probes = self.probes();
        observation
    }

    async fn wal_status(
        &self,
        options: ObserveOptions,
        major: Option<u32>,
        deadline: Instant,
    ) -> Result<(WalStatus, Option<primacy_model::SystemIdentifier>), Error> {
        let sql = status_query(major.unwrap_or(crate::MAX_MAJOR), options.slots);
        let rows = self.query_prepared(&sql, deadline).await?;
        let json = rows.first().and_then(|row| row.get(0));
        let json: Option<Value> = json.and_then(|text| serde_json::from_str(text).ok());
        let json =
            json.ok_or_else(|| Error::NotPossible("the status query had no answer".into()))?;
        let identifier = json["system_identifier"].as_str();
        let identifier = identifier.and_then(primacy_model::SystemIdentifier::parse);
        let mut status = parse_status(&json);
        self.memory(|memory| memory.fixed_timeline = status.fixed_timeline);
        if status.timeline_in_use().is_none() {
            status.replay_timeline = self.standby_timeline(&status, deadline).await;
        }
        // Only the HA loop asks for slots. Health checks use its result.
        if options.slots {
            let visible = status.flush_lsn.max(status.replay_lsn);
            self.update_asynchronous_writers(visible, deadline).await;
        }
        status.asynchronous_writers = self.asynchronous_writers();
        Ok((status, identifier))
    }
}

fn read_files(settings: &Settings, last: Option<PostmasterIdentity>) -> Files {
    let data_dir = settings.data_dir.as_path();
    let process = postmaster::find(data_dir, last);
    let unreadable = process
        .as_ref()
        .err()
        .map(|error| DataDirectory::Unreadable(error.to_string()));
    let asked_to_promote = match process {
        Ok(Process::Running(postmaster)) => promoting::is_marked(data_dir, postmaster),
        _ => false,
    };
    Files {
        data_directory: unreadable.unwrap_or_else(|| data_directory(data_dir)),
        major_version: std::fs::read_to_string(data_dir.join("PG_VERSION"))
            .ok()
            .and_then(|text| text.trim().parse().ok()),
        foreign_start: match process {
            Ok(Process::Running(postmaster)) => foreign_start::find(settings, postmaster.pid),
            _ => None,
        },
        is_stopping: matches!(process, Ok(Process::Running(_)))
            && postmaster::is_stopping(data_dir),
        listens: process
            .as_ref()
            .ok()
            .and_then(|process| process.postmaster())
            .and_then(|postmaster| postmaster::listens(data_dir, postmaster)),
        process: process.unwrap_or_else(|_| postmaster::find_without_files(data_dir, last)),
        recovery_signal: ["standby.signal", "recovery.signal"]
            .iter()
            .any(|name| data_dir.join(name).exists()),
        archive_recovery: restore::is_archive_recovery(data_dir),
        left_read_only: read_only::is_left(data_dir),
        backup_label: is_backup(data_dir),
        unfinished_bootstrap: Unfinished::Bootstrap.is_marked(data_dir),
        diverged: WalMarker::Diverged.is_set(data_dir),
        newer_copy: WalMarker::NewerCopy.is_set(data_dir),
        former_primary: WalMarker::FormerPrimary.is_set(data_dir),
        demoted_cluster: WalMarker::DemotedCluster.is_set(data_dir),
        asked_to_promote,
        altered_at: (data_dir
            .join(AUTO_CONF)
            .metadata()
            .and_then(|it| it.modified()))
        .ok()
        .and_then(|it| it.try_into().ok()),
        free_for_wal: Some(archive::free(&data_dir.join("pg_wal")).unwrap_or(0)),
    }
}

/// Classifies the content of the data directory.
pub(crate) fn data_directory(data_dir: &Path) -> DataDirectory {
    let unreadable = |error: io::Error| {
        DataDirectory::Unreadable(format!("cannot read {}: {error}", data_dir.display()))
    };
    let entries = match std::fs::read_dir(data_dir) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return DataDirectory::Empty,
        Err(error) => return unreadable(error),
    };
    let mut empty = true;
    for entry in entries {
        match entry {
            Ok(entry) => {
                let name = entry.file_name();
                let name = name.to_string_lossy();
                empty = empty
                    && (name.starts_with('.')
                        || name == "lost+found"
                        || own_files::is_generated(&entry.path()));
            }
            Err(error) => return unreadable(error),
        }
    }
    match data_dir.join("global/pg_control").try_exists() {
        _ if empty => DataDirectory::Empty,
        Ok(true) if Unfinished::Rewind.is_marked(data_dir) => DataDirectory::HalfRewound(format!(
            "pg_rewind did not complete in {}, according to {}",
            data_dir.display(),
            Unfinished::Rewind.marker(data_dir).display()
        )),
        Ok(_) if copy_marker::is_incomplete(data_dir) => DataDirectory::Incomplete(format!(
            "{} is incomplete, according to {}",
            data_dir.display(),
            copy_marker::record_file(data_dir).display()
        )),
        Ok(true) => DataDirectory::Valid,
        Ok(false) => DataDirectory::Foreign(format!(
            "{} holds files, but no global/pg_control",
            data_dir.display()
        )),
        Err(error) => unreadable(error),
    }
}

/// The status query: one row, one JSON document.
fn status_query(major: u32, slots: bool) -> String {
    let written = if major >= 13 {
        "written_lsn"
    } else {
        "NULL::pg_lsn"
    };
    let (failover, synced) = if major >= 17 {
        ("failover", "synced")
    } else {
        ("false", "false")
    };
    let lost = if major >= 13 {
        "coalesce(wal_status = 'lost', false)"
    } else {
        "false"
    };
    let slots = if slots {
        format!(
            "(SELECT coalesce(json_agg(s), '[]') FROM (SELECT slot_name, slot_type, plugin, database, \
             active, restart_lsn::text, confirmed_flush_lsn::text, xmin IS NOT NULL AS has_xmin, \
             catalog_xmin::text, {lost} AS lost, {failover} AS failover, {synced} AS synced \
             FROM pg_replication_slots WHERE NOT temporary) s)"
        )
    } else {
        "NULL::json".into()
    };
    // A `synchronous_commit` set for this role or database does not apply to other sessions. The flush position is safe for all.
    let own_synchronous_commit = "SELECT FROM pg_db_role_setting, unnest(setconfig) AS setting, pg_database d, pg_roles r \
         WHERE setting LIKE 'synchronous_commit=%' AND datname = current_database() AND rolname = session_user \
         AND (setdatabase, setrole) IN ((0, r.oid), (d.oid, 0), (d.oid, r.oid))";
    format!(
        "SELECT json_build_object(\
         'server_version', current_setting('server_version_num')::int, \
         'system_identifier', (SELECT system_identifier::text FROM pg_control_system()), \
         'start_text', pg_postmaster_start_time()::text, \
         'start', (extract(epoch FROM pg_postmaster_start_time()) * 1000000)::bigint, \
         'timeline', CASE WHEN r.recovery THEN NULL ELSE \
             ('x' || substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8))::bit(32)::bigint END, \
         'flush', CASE WHEN r.recovery THEN NULL ELSE pg_current_wal_flush_lsn()::text END, \
         'replay', pg_last_wal_replay_lsn()::text, \
         'receive', pg_last_wal_receive_lsn()::text, \
         'recovery', r.recovery, \
         'paused', CASE WHEN r.recovery THEN pg_is_wal_replay_paused() ELSE false END, \
         'startup', CASE WHEN r.recovery THEN (SELECT json_build_object('event', wait_event, \
             'awaits_query', wait_event_type = 'Lock' OR {AWAITS_READER}) FROM pg_stat_get_activity(NULL) \
             WHERE backend_type = 'startup' LIMIT 1) END, \
         'apply_delay', CASE WHEN r.recovery THEN nullif(current_setting('recovery_min_apply_delay'), '0') END, \
         'replayed_text', pg_last_xact_replay_timestamp()::text, \
         'replayed', (extract(epoch FROM pg_last_xact_replay_timestamp()) * 1000000)::bigint, \
         'receiver', (SELECT row_to_json(w) FROM (SELECT status, received_tli, \
             {written}::text AS written, latest_end_lsn::text, sender_host, sender_port, slot_name, \
             conninfo FROM pg_stat_get_wal_receiver() WHERE pid IS NOT NULL) w), \
         'upstream', CASE WHEN r.recovery THEN current_setting('primary_conninfo') END, \
         'target_timeline', CASE WHEN r.recovery THEN current_setting('recovery_target_timeline') END, \
         'restore_command', current_setting('restore_command'), \
         'sync_replication_slots', current_setting('sync_replication_slots', true) = 'on', \
         'archives', current_setting('archive_mode') = 'on' AND (current_setting('archive_library', true) <> '' \
             OR current_setting('archive_command') NOT IN ('true', '/bin/true', '/usr/bin/true')), \
         'max_slot_wal_keep_size', pg_size_bytes(current_setting('max_slot_wal_keep_size', true)), \
         'synchronous_commit', CASE WHEN EXISTS ({own_synchronous_commit}) THEN 'on' \
             ELSE current_setting('synchronous_commit') END, \
         'synchronous_standby_names', current_setting('synchronous_standby_names'), \
         'checkpoint_timeline', (SELECT timeline_id FROM pg_control_checkpoint()), \
         'senders', (SELECT coalesce(json_agg(s), '[]') FROM (SELECT pid, usename, application_name, \
             client_addr::text, state, sync_state, sync_priority, write_lsn::text, flush_lsn::text, \
             replay_lsn::text, slot_name AS slot FROM pg_stat_replication \
             LEFT JOIN pg_replication_slots ON active_pid = pid) s), \
         'slots', {slots}) \
         FROM (SELECT pg_is_in_recovery() AS recovery) r"
    )
}

pub(crate) fn parse_status(json: &Value) -> WalStatus {
    let replay_lsn = lsn(&json["replay"]).unwrap_or_default();
    let receiver = json["receiver"].is_object().then(|| &json["receiver"]);
    let written = receiver
        .and_then(|receiver| lsn(&receiver["written"]))
        .unwrap_or_default();
    let event = json["startup"]["event"].as_str().unwrap_or_default();
    let replay_awaits_wal = matches!(
        event,
        "RecoveryRetrieveRetryInterval" | "RecoveryWalStream" | "RecoveryWalAll"
    );
    WalStatus {
        server_version: json["server_version"].as_u64().unwrap_or_default() as u32,
        postmaster_start_time: time(&json["start"]),
        postmaster_start_time_text: text(&json["start_text"]),
        timeline: timeline(&json["timeline"]),
        flush_lsn: lsn(&json["flush"]).unwrap_or_default(),
        replay_lsn,
        receive_lsn: lsn(&json["receive"]).unwrap_or_default().max(written),
        // The startup process requests a stream, or waits for WAL, only after it has replayed all of pg_wal.
        is_replaying_local_wal: json["recovery"] == true
            && json["receive"].is_null()
            && !replay_awaits_wal,
        replay_awaits_wal,
        replay_awaits_query: json["startup"]["awaits_query"] == true,
        apply_delay: optional(&json["apply_delay"]),
        replay_paused: json["paused"].as_bool().unwrap_or_default(),
        replayed_timestamp: time(&json["replayed"]),
        replayed_timestamp_text: json["replayed_text"].as_str().map(str::to_owned),
        upstream: json["upstream"]
            .as_str()
            .and_then(|text| match text.trim() {
                "" => Some(Vec::new()),
                text => Some(text.parse::<Conninfo>().ok()?.addresses()),
            }),
        receiver: receiver.map(parse_receiver),
        replay_timeline: None,
        fixed_timeline: text(&json["target_timeline"])
            .parse()
            .ok()
            .and_then(Timeline::known),
        restore_command: !text(&json["restore_command"]).is_empty(),
        sync_replication_slots: json["sync_replication_slots"] == true,
        synchronous_commit: text(&json["synchronous_commit"]),
        asynchronous_writers: Vec::new(),
        synchronous_standby_names: text(&json["synchronous_standby_names"]),
        checkpoint_timeline: timeline(&json["checkpoint_timeline"]),
        senders: json["senders"]
            .as_array()
            .into_iter()
            .flatten()
            .map(parse_sender)
            .collect(),
        slots: json["slots"]
            .as_array()
            .map(|slots| slots.iter().map(parse_slot).collect()),
        archives: json["archives"] == true,
        archived: None,
        // PostgreSQL would invalidate a slot that reaches this size. The other half is for the WAL between two passes.
        retention_limit: json["max_slot_wal_keep_size"].as_u64().map(|size| size / 2),
    }
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

fn optional(value: &Value) -> Option<String> {
    value.as_str().map(str::to_owned)
}

fn lsn(value: &Value) -> Option<Lsn> {
    value.as_str()?.parse().ok()
}

fn timeline(value: &Value) -> Option<Timeline> {
    Timeline::known(value.as_u64()?)
}

fn time(microseconds: &Value) -> Option<Timestamp> {
    Timestamp::from_microsecond(microseconds.as_i64()?).ok()
}

fn parse_receiver(json: &Value) -> WalReceiver {
    WalReceiver {
        status: text(&json["status"]),
        timeline: timeline(&json["received_tli"]),
        latest_end_lsn: lsn(&json["latest_end_lsn"]).unwrap_or_default(),
        sender_host: optional(&json["sender_host"]),
        sender_port: json["sender_port"]
            .as_u64()
            .and_then(|port| port.try_into().ok()),
        slot_name: optional(&json["slot_name"]),
        conninfo: text(&json["conninfo"]),
    }
}

fn parse_sender(json: &Value) -> WalSender {
    WalSender {
        pid: json["pid"].as_i64().unwrap_or_default() as i32,
        user: text(&json["usename"]),
        application_name: text(&json["application_name"]),
        client_addr: optional(&json["client_addr"])
            .map(|address| address.split('/').next().unwrap_or_default().to_owned()),
        state: text(&json["state"]),
        sync_state: text(&json["sync_state"]),
        sync_priority: json["sync_priority"].as_i64().unwrap_or_default() as i32,
        write_lsn: lsn(&json["write_lsn"]),
        flush_lsn: lsn(&json["flush_lsn"]),
        replay_lsn: lsn(&json["replay_lsn"]),
        slot: optional(&json["slot"]),
    }
}

fn parse_slot(json: &Value) -> ReplicationSlot {
    ReplicationSlot {
        name: text(&json["slot_name"]),
        kind: match json["slot_type"].as_str() {
            Some("logical") => SlotKind::Logical {
                database: text(&json["database"]),
                plugin: text(&json["plugin"]),
            },
            _ => SlotKind::Physical,
        },
        active: json["active"].as_bool().unwrap_or_default(),
        restart_lsn: lsn(&json["restart_lsn"]),
        confirmed_flush_lsn: lsn(&json["confirmed_flush_lsn"]),
        has_xmin: json["has_xmin"].as_bool().unwrap_or_default(),
        catalog_xmin: json["catalog_xmin"]
            .as_str()
            .and_then(|xmin| xmin.parse().ok()),
        lost: json["lost"].as_bool().unwrap_or_default(),
        failover: json["failover"].as_bool().unwrap_or_default(),
        synced: json["synced"].as_bool().unwrap_or_default(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_directories() {
        let directory = tempfile::tempdir().unwrap();
        let data = directory.path().join("data");
        assert_eq!(data_directory(&data), DataDirectory::Empty);
        std::fs::create_dir_all(data.join("lost+found")).unwrap();
        std::fs::write(data.join(".hidden"), "").unwrap();
        std::fs::write(data.join("standby.signal"), "").unwrap();
        assert_eq!(data_directory(&data), DataDirectory::Empty);
        std::fs::write(data.join("pg_hba.conf"), "local all all peer").unwrap();
        assert!(matches!(data_directory(&data), DataDirectory::Foreign(_)));
        std::fs::write(data.join("pg_hba.conf"), crate::config::files::HEADER).unwrap();
        assert_eq!(data_directory(&data), DataDirectory::Empty);
        std::fs::create_dir(data.join("global")).unwrap();
        assert!(matches!(data_directory(&data), DataDirectory::Foreign(_)));
        std::fs::write(data.join("global/pg_control"), "").unwrap();
        assert_eq!(data_directory(&data), DataDirectory::Valid);
        assert!(matches!(
            data_directory(&data.join(".hidden")),
            DataDirectory::Unreadable(_)
        ));
    }

    #[test]
    fn an_empty_answer_is_a_status_without_knowledge() {
        assert_eq!(parse_status(&Value::Null), WalStatus::default());
    }
}
