//! Runs pg_rewind.

mod histories;
mod requirements;
mod writable;

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use primacy_model::{ControlState, SystemIdentifier, chain};
use tokio::time::Instant;

use self::histories::Histories;
use crate::data::flush;
use crate::data::transfer::Transfer;
use crate::data::unfinished::Unfinished;
use crate::process::command::Run;
use crate::sql::connection::{Connection, literal};
use crate::sql::conninfo::Conninfo;
use crate::wal::same_wal::Content;
use crate::{
    CommandError, Error, OperationLimit, Server, StopMode, StopPolicy, StopRequest, Successors,
};

/// SQLSTATE insufficient_privilege.
const NO_PERMISSION: &str = "42501";
/// The message that `pg_rewind --progress` prints just before it starts to write. Before version 12 it goes to standard output.
const BEGINS_TO_WRITE: &str = "need to copy";
/// Maximum time for operations on small files.
const FILES_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum time without progress of the stop. It is the default of `primary_hang_timeout`.
const STOP_HANG_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum time for a few queries on the source, whose host may be lost meanwhile.
const QUERIES_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum time to wait for a checkpoint on the source. It continues, so the next attempt has less to write.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(900);

#[derive(Clone, Debug)]
pub struct RewindSource {
    /// Host, port, database.
    pub conninfo: Conninfo,
    /// The source's member key confirms the checkpoint after its promotion. False if there is no such information, as for a remote member;
    /// the rewind then requests or verifies the checkpoint. A source that reports a pending checkpoint is never used.
    pub checkpoint_confirmed: bool,
}

/// How a rewind ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RewindOutcome {
    /// The data directory can follow the source.
    Rewound,
    /// The rewind did not start, because the source or the local disk is not ready. Retry later.
    SourceNotReady(String),
    /// The rewind failed while the source was unreachable, and the data directory can still be rewound. Retry later.
    SourceLost(String),
    /// The rewind did not start, because the source has this system identifier, which is not the local one.
    OtherSystem(SystemIdentifier),
    /// The rewind failed, and a retry would fail too.
    Failed(String),
}

enum Rewound {
    Yes,
    NothingToDo,
}

/// Returns the outcome of a rewind that must not begin, because the WAL that it would keep has not matched the source's.
fn refusal(
    kept: Result<Content, Error>,
    histories: &Histories,
) -> Result<Option<RewindOutcome>, Error> {
    let (timeline, end) = (histories.shared, histories.kept_end);
    let lacking = match kept {
        Ok(Content::Same) => return Ok(None),
        Ok(Content::DiffersAt(_)) => {
            return Ok(Some(RewindOutcome::Failed(format!(
                "it would miss changes, because two members created timeline {timeline}; reinitialize this member"
            ))));
        }
        Ok(Content::NotOnSource) => "the source",
        Ok(Content::NotLocal) => "this member",
        Err(error) if error.is_cancelled() => return Err(error),
        Err(error) => return Ok(Some(RewindOutcome::SourceNotReady(error.to_string()))),
    };
    Ok(Some(RewindOutcome::Failed(format!(
        "it needs the WAL before {end} on timeline {timeline}, which {lacking} has removed, and which no restore_command has returned. \
         Repair the archive and restart the agent, or reinitialize this member"
    ))))
}

impl Server {
    /// Returns whether pg_rewind can be executed and the control file shows `wal_log_hints` or checksums.
    pub async fn can_rewind(&self, deadline: Instant) -> bool {
        let binary = self.settings().binary("pg_rewind");
        let runs = Run::new(binary)
            .arg("--help")
            .quiet()
            .success(&OperationLimit::deadline(deadline))
            .await;
        let control = self.control_file(deadline).await;
        runs.is_ok() && control.is_ok_and(|control| control.data.rewindable)
    }

    /// Stops the server, runs crash recovery if needed, fetches removed WAL, saves unarchived WAL, and runs pg_rewind.
    /// Leaves the server stopped.
    ///
    /// If pg_rewind fails after it has started to write, the data can be neither started nor rewound: a second run would find the source's
    /// WAL in place of this server's. A durable marker next to the data directory records this state.
    ///
    /// Errors: a failed stop or crash recovery, or cancellation. After cancellation, the marker stays if pg_rewind had started to write.
    pub async fn rewind(
        &self,
        source: &RewindSource,
        until: OperationLimit,
    ) -> Result<RewindOutcome, Error> {
        self.rewind_after(async {}, source, until).await
    }

    /// Like [`Server::rewind`], but awaits `salvage` when the server is stopped and the source is ready. `salvage` needs its own timeout.
    pub async fn rewind_after(
        &self,
        salvage: impl Future<Output = ()>,
        source: &RewindSource,
        until: OperationLimit,
    ) -> Result<RewindOutcome, Error> {
        let stop = StopRequest {
            mode: StopMode::Fast,
            checkpoint: false,
            timeout: None,
            events: None,
        };
        let policy = StopPolicy {
            hang_timeout: STOP_HANG_TIMEOUT,
            successors: Successors::Itself,
            ..StopPolicy::default()
        };
        tokio::select! {
            stopped = self.stop_announced(stop, &policy, async { Ok(()) }) => stopped.map(drop)?,
            () = until.cancel.cancelled() => return Err(Error::Cancelled { what: "the rewind".into() }),
            () = tokio::time::sleep_until(until.deadline) => return Err(Error::deadline("the rewind")),
        }
        if let Err(error) = self.return_restore_command(until.deadline).await {
            tracing::warn!("{}", chain(&error));
        }
        self.recover_if_crashed(&until).await?;
        // The commits that the source lacks could not be saved, and pg_rewind would fail halfway.
        if let Err(error) = self.require_writable_disks().await {
            return Ok(RewindOutcome::SourceNotReady(format!(
                "the rewind waits for the local disk: {error}"
            )));
        }
        let within = |limit: Duration| until.deadline.min(Instant::now() + limit);
        let found = self
            .find_primary(&source.conninfo, within(QUERIES_TIMEOUT))
            .await;
        let source = match found {
            Ok((conninfo, _)) => &RewindSource {
                conninfo,
                ..source.clone()
            },
            Err(error) => return Ok(RewindOutcome::SourceNotReady(error.to_string())),
        };
        let ready = self.source_ready(source, within(CHECKPOINT_TIMEOUT));
        let ready = until.cancel.run_until_cancelled(ready).await;
        if let Err(error) = ready.ok_or_else(|| Error::Cancelled {
            what: "the rewind".into(),
        })? {
            return Ok(RewindOutcome::SourceNotReady(error.to_string()));
        }
        let unreadable = self.unreadable_source_file(&source.conninfo, within(QUERIES_TIMEOUT));
        if let Some(error) = unreadable.await {
            let text = format!(
                "it would stop halfway, because its source has a file that PostgreSQL cannot read: {error}. Fix the permissions of that file"
            );
            // A failed rewind may permit a clone, and pg_basebackup would stop at the same file.
            return Ok(match self.clones_only_by_base_backup() {
                true => RewindOutcome::SourceNotReady(text),
                false => RewindOutcome::Failed(text),
            });
        }
        // pg_rewind would fail for another system, and a failed rewind may permit a new copy.
        let histories = self.read_histories(&source.conninfo, within(QUERIES_TIMEOUT));
        let histories = match histories.await {
            Ok(histories) if !histories.mislead => histories,
            Ok(_) => {
                return Ok(RewindOutcome::Failed(
                    "it would miss changes, because a restore has returned to a time before an earlier change of timeline; \
                     reinitialize this member"
                        .into(),
                ));
            }
            Err(Error::OtherSystem { identifier, .. }) => {
                return Ok(RewindOutcome::OtherSystem(identifier));
            }
            Err(error) => return Ok(RewindOutcome::SourceNotReady(error.to_string())),
        };
        let fetch_wal = || self.fetch_wal_for_rewind(&histories.theirs, &until);
        let has_wal = fetch_wal().await.is_ok();
        let compare = || Box::pin(self.compare_kept_wal(&histories, &source.conninfo, &until));
        let kept = compare().await;
        // The local WAL may still have to reach the archive, from which it returns below.
        let is_open = matches!(kept, Ok(Content::NotLocal));
        if !is_open && let Some(outcome) = refusal(kept, &histories)? {
            return Ok(outcome);
        }
        salvage.await;
        if until.cancel.is_cancelled() {
            let what = "the rewind".into();
            return Err(Error::Cancelled { what });
        }
        self.recover_if_crashed(&until).await?;
        self.keep_certificates(until.deadline).await?;
        let data_dir = self.settings().data_dir.clone();
        let changed_modes = self
            .disk("making files writable", until.deadline, move || {
                writable::make_writable(&data_dir)
            })
            .await;
        let needed = match &changed_modes {
            Ok(unlocked) => {
                let locked = &unlocked.locked;
                self.first_blocking_file(&source.conninfo, locked, within(QUERIES_TIMEOUT))
                    .await?
            }
            Err(Error::File { path, .. }) => Some(path.clone()),
            Err(_) => None,
        };
        if let Some(path) = needed {
            return Ok(RewindOutcome::Failed(format!(
                "it would stop halfway, because it cannot write {}. Make it writable or move it out of the data directory, and \
                 restart the agent",
                path.display()
            )));
        }
        let changed_modes = changed_modes?.changed;
        self.load_working_settings(until.deadline).await;
        self.keep_unarchived_wal(&until).await?;
        self.archive_before_rewind(&source.conninfo, &until).await;
        // The missing files may have been archived just now. If pg_rewind lacks one, it fails before it writes.
        if !has_wal && let Err(error) = fetch_wal().await {
            tracing::warn!(
                "cannot fetch removed WAL from the archive: {}",
                chain(&error)
            );
        }
        if is_open && let Some(outcome) = refusal(compare().await, &histories)? {
            return Ok(outcome);
        }
        if let Err(error) = self.mark_begun(Unfinished::Rewind, until.deadline).await {
            // Prefer availability here: the parent of a mount point may be read-only, and failing would prevent every rewind.
            tracing::warn!(
                "cannot create the rewind marker; if pg_rewind is interrupted, the agent will not detect the damaged data: {error}"
            );
        }
        let writes = AtomicBool::new(false);
        let run = self.run_rewind(source, &writes, &until).await;
        let soon = Instant::now() + FILES_TIMEOUT;
        self.disk("restoring the modes of files", soon, move || {
            drop(changed_modes);
            Ok(())
        })
        .await?;
        let writes = writes.into_inner();
        if run.is_ok() || !writes {
            self.restore_certificates(soon).await;
            self.mark_finished(Unfinished::Rewind, soon).await?;
        }
        let error = match run {
            Ok(Rewound::Yes) => {
                let written = self.continue_wal(&source.conninfo, within(QUERIES_TIMEOUT));
                if let Some(Err(error)) = until.cancel.run_until_cancelled(written).await {
                    tracing::warn!(
                        "PostgreSQL may accept no connections until the primary writes WAL: {error}"
                    );
                }
                return Ok(RewindOutcome::Rewound);
            }
            // pg_rewind takes two current timelines of one number for the same, whatever their histories are.
            Ok(Rewound::NothingToDo) if histories.is_beyond_fork => {
                return Ok(RewindOutcome::Failed(format!(
                    "no changes were found, but the WAL differs from that of {}: two members created timeline {}; \
                     reinitialize this member",
                    source.conninfo.address(),
                    histories.own()
                )));
            }
            Ok(Rewound::NothingToDo) => return Ok(RewindOutcome::Rewound),
            Err(error) if error.is_cancelled() || error.is_deadline() => return Err(error),
            Err(error) if writes => {
                return Ok(RewindOutcome::Failed(format!(
                    "it was interrupted while it wrote: {error}"
                )));
            }
            Err(error) => error.to_string(),
        };
        let reachable = self
            .connect_primary(&source.conninfo, within(QUERIES_TIMEOUT))
            .await
            .is_ok();
        Ok(match reachable || !self.can_rewind(until.deadline).await {
            true => RewindOutcome::Failed(error),
            false => RewindOutcome::SourceLost(error),
        })
    }

    /// Commits an empty transaction if the source's WAL ends with a page, as on an idle server after `archive_timeout`. pg_rewind then
    /// demands a replay up to the end of the next page's header, which has at most 40 bytes and arrives only with another record.
    async fn continue_wal(&self, source: &Conninfo, deadline: Instant) -> Result<(), Error> {
        let sql = "SELECT pg_catalog.txid_current() \
                   WHERE (pg_catalog.pg_current_wal_insert_lsn() - '0/0') % pg_catalog.current_setting('wal_block_size')::int <= 40";
        let connection = self.connect_primary(source, deadline).await?;
        connection.query(sql, deadline).await.map(drop)
    }

    async fn recover_if_crashed(&self, until: &OperationLimit) -> Result<(), Error> {
        match self.control_file(until.deadline).await?.data.state {
            ControlState::ShutDown | ControlState::ShutDownInRecovery => Ok(()),
            _ => self.crash_recovery(until.clone()).await,
        }
    }

    /// Ensures that the source has completed a checkpoint since its promotion. Only then does its control file, which pg_rewind reads, name
    /// the new timeline.
    async fn source_ready(&self, source: &RewindSource, deadline: Instant) -> Result<(), Error> {
        let settings = self.settings();
        let connection = self.connect_primary(&source.conninfo, deadline).await?;
        let superuser = settings.superuser.username == settings.rewind_credentials().username;
        if !source.checkpoint_confirmed && superuser {
            let name = "Patroni";
            let long =
                Connection::open(&source.conninfo, &settings.superuser, name, false, deadline);
            long.await?.query("CHECKPOINT", deadline).await?;
        }
        let sql = "SELECT timeline_id = \
                   ('x' || substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8))::bit(32)::int \
                   FROM pg_control_checkpoint()";
        match connection.value(sql, deadline).await {
            Ok(Some(same)) if same == "t" => Ok(()),
            Err(Error::Refused { code, .. })
                if code == NO_PERMISSION && source.checkpoint_confirmed =>
            {
                Ok(())
            }
            Ok(_) => Err(Error::NotPossible(format!(
                "{} has not made the checkpoint after its promotion yet",
                source.conninfo.address()
            ))),
            Err(error) => Err(error),
        }
    }

    /// Runs pg_rewind, and makes its changes durable. Sets `writes` when pg_rewind starts to modify the data directory.
    async fn run_rewind(
        &self,
        source: &RewindSource,
        writes: &AtomicBool,
        until: &OperationLimit,
    ) -> Result<Rewound, Error> {
        let settings = self.settings();
        let major = self.binaries_version(until.deadline).await?;
        let credentials = settings.rewind_credentials();
        let dsn = source
            .conninfo
            .clone()
            .with_keepalives()
            .with_credentials(credentials)
            .for_version(major);
        let passwords = self.password_file(&source.conninfo, credentials)?;
        let inside = settings.config_dir.starts_with(&settings.data_dir);
        let options = &settings.rewind_options;
        for problem in &options.problems {
            tracing::error!("{problem}");
        }
        let mut run = Run::new(settings.binary("pg_rewind"))
            .logs_in_as(credentials)
            .kerberos(&settings)
            .c_locale();
        if major >= 15 && !inside {
            run = run.arg(format!(
                "--config-file={}",
                settings.config_file().display()
            ));
        }
        if let Some(file) = &passwords {
            run = run.env("PGPASSFILE", file.path());
        }
        let run = run
            .args(&options.arguments)
            .args(["--progress", "--no-sync"])
            .arg("-D")
            .arg(&settings.data_dir)
            .arg(format!("--source-server={dsn}"))
            .on_stderr_line(|line| {
                writes.fetch_or(line.contains(BEGINS_TO_WRITE), Ordering::Relaxed);
            });
        let output = self
            .transfer(Transfer::Rewind, run, Some(&source.conninfo), until)
            .await?;
        writes.fetch_or(output.stdout.contains(BEGINS_TO_WRITE), Ordering::Relaxed);
        if !output.status.success() {
            return Err(Error::from(CommandError::Failed {
                program: settings.binary("pg_rewind"),
                status: output.status.to_string(),
                output: output.tail(),
            }));
        }
        let nothing = [&output.stdout, &output.stderr]
            .iter()
            .any(|text| text.contains("no rewind required"));
        if nothing {
            return Ok(Rewound::NothingToDo);
        }
        // This must precede the removal of the marker: after a power cut, nothing else would show that writes are missing.
        if !options.arguments.iter().any(|it| it == "--no-sync") {
            self.in_data_dir("flushing the data", until.deadline, flush::data_directory)
                .await?;
        }
        Ok(Rewound::Yes)
    }

    /// Returns the first of these read-only files that the source has too. pg_rewind fails on those, and removes the others.
    async fn first_blocking_file(
        &self,
        source: &Conninfo,
        files: &[PathBuf],
        deadline: Instant,
    ) -> Result<Option<PathBuf>, Error> {
        if files.is_empty() {
            return Ok(None);
        }
        let settings = self.settings();
        let role = settings.rewind_credentials();
        let connection = Connection::open(source, role, "Patroni", true, deadline).await?;
        for file in files {
            let name = file.strip_prefix(&settings.data_dir).unwrap_or(file);
            let name = literal(&name.to_string_lossy());
            let sql = format!("SELECT size FROM pg_catalog.pg_stat_file({name}, true)");
            if connection.value(&sql, deadline).await?.is_some() {
                return Ok(Some(file.clone()));
            }
        }
        Ok(None)
    }
}
