//! The steps that all restores share: the fetch of the backup, and its replay in a directory of its own.
//!
//! Both may take hours. So the copy outlasts a failure, and the next attempt continues with it.

use std::path::Path;
use std::sync::OnceLock;

use primacy_model::readable_size;
use primacy_postgres::Settings;
use primacy_postgres::backup::{
    FetchError, Replay, ReplayEnd, ReplayState, Repository, RestorePlan, RestoredCopy, Stage,
    Target, tablespaces, utc,
};

use crate::Failure;
use crate::context::Context;
use crate::error::refuse;
use crate::host::{bytes_in, size_of};
use crate::procedures::steps::{Probe, Progress};

/// Bytes that must stay free on the disk of the copy. The running server may need them for WAL, and stops if they run out.
const SPACE_MARGIN: u64 = 256 << 20;

/// A restore that has passed its checks.
pub(crate) struct Preparation {
    pub(crate) repository: Repository,
    pub(crate) plan: RestorePlan,
    pub(crate) programs: Settings,
    pub(crate) copy: RestoredCopy,
    /// The damaged backups or WAL files at which the restore has failed.
    pub(crate) damage: OnceLock<Vec<String>>,
}

/// Fails unless `bytes` more fit into the directory. `option` chooses another one.
pub(crate) fn require_space(directory: &Path, bytes: u64, option: &str) -> Result<(), Failure> {
    let needed = bytes + SPACE_MARGIN;
    match directory
        .ancestors()
        .find_map(|it| rustix::fs::statvfs(it).ok())
        .map(|it| it.f_bavail * it.f_frsize)
    {
        Some(free) if free < needed => refuse!(
            "{} needs {}, and {} are free. Enlarge the disk, or use {option}",
            directory.display(),
            readable_size(needed),
            readable_size(free)
        ),
        _ => Ok(()),
    }
}

impl Preparation {
    /// Takes over the copy of an earlier attempt, or deletes it if it is of another backup. Fails if the copy would not fit.
    pub(crate) async fn make_room(&self) -> Result<(), Failure> {
        self.copy.halt(&self.programs).await?;
        if self.stage().is_none() {
            self.copy.remove(&self.programs).await?;
        }
        let present = bytes_in(&self.copy.directory);
        self.require_space(self.plan.backup.database_bytes.saturating_sub(present))
    }

    fn stage(&self) -> Option<Stage> {
        self.copy.stage(&self.plan.backup)
    }

    fn require_space(&self, bytes: u64) -> Result<(), Failure> {
        require_space(&self.copy.directory, bytes, "`--beside --into DIRECTORY`")
    }

    /// Returns when the server has performed `action` at the target. `neighbor` is the cluster's data directory on this host.
    pub(crate) async fn replay(
        &self,
        progress: &Progress,
        action: &str,
        neighbor: Option<&Path>,
    ) -> Result<Replay, Failure> {
        let Self {
            repository,
            plan,
            copy,
            ..
        } = self;
        let (label, size) = (
            &plan.backup.label,
            readable_size(plan.backup.database_bytes),
        );
        let stage = self.stage();
        if stage.as_ref().is_some_and(|it| it.leads_to(plan)) {
            progress.step(format!(
                "Continuing with the copy of the backup {label} in {}.",
                copy.directory.display()
            ));
        } else {
            let rest = stage.as_ref().map_or(
                "",
                |_| " Only the files that differ from the last attempt are copied.",
            );
            progress.step(format!("Fetching the backup {label} ({size}).{rest}"));
            progress
                .during(
                    copy.fetch(repository, plan, neighbor.is_some()),
                    async || format!("{} of {size}", size_of(&copy.directory)),
                )
                .await
                .map_err(|it| self.fetch_failure(it))?;
        }
        // The replay of CREATE TABLESPACE uses the original directory, and may empty it.
        if neighbor.is_some_and(|it| !tablespaces(it).is_subset(&tablespaces(&copy.data()))) {
            refuse!(
                "a tablespace was created after the backup {label}, and replay could overwrite it. Use `primacy init --restore` on another host"
            );
        }
        // A replay that continues may find no further commit.
        let known_commit = match self.stage() {
            Some(Stage::Replaying { end: Some(end), .. }) => end.last_commit,
            _ => None,
        };
        copy.aim(repository, plan, action)?;
        let end = if plan.wanted.is_end() {
            "its end".into()
        } else {
            plan.wanted.to_string()
        };
        progress.step(format!("Replaying timeline {} up to {end}.", plan.timeline));
        let mut replay = Replay::start(copy, plan, &self.programs)?;
        replay.last_commit = known_commit;
        progress
            .wait(None, async || {
                self.require_space(0)?;
                Ok(match replay.state() {
                    Ok(ReplayState::Replaying) => Probe::Waiting(format!(
                        "at {}",
                        replay
                            .file
                            .map_or("the beginning".into(), |it| it.to_string())
                    )),
                    Ok(_) => Probe::Ready(()),
                    Err(error) => {
                        // After any other failure, the files may be unusable.
                        let end = replay.early_end();
                        copy.record(
                            &plan.backup,
                            end.map_or(Stage::Fetching, |_| Stage::replaying(plan, end)),
                        )?;
                        let damaged = repository
                            .damaged_wal(plan, replay.file)
                            .await
                            .ok()
                            .flatten();
                        let cause = (damaged.as_ref())
                            .map(|it| format!("the WAL file {it} is damaged, and "));
                        let _ = self.damage.set(Vec::from_iter(damaged));
                        refuse!(
                            "{}{error}{}",
                            cause.unwrap_or_default(),
                            end.map(|it| self.advice(it)).unwrap_or_default()
                        )
                    }
                })
            })
            .await?;
        copy.record(&plan.backup, Stage::replaying(plan, None))?;
        match copy.before_drop(plan, replay.file).await {
            Ok(None) => {}
            Ok(Some(position)) => refuse!(
                "the copy lacks a database, because PostgreSQL has replayed a DROP DATABASE that committed after the target. For the same \
                 commits with that database, use `--to-lsn {position} --backup {label} --timeline {}`",
                plan.timeline
            ),
            Err(error) => progress.step(format!(
                "If a database was dropped just after the target, the copy may lack it: {error}"
            )),
        }
        // PostgreSQL does not log it if it shuts down at the target.
        let logged = replay.last_commit.filter(|_| action != "shutdown");
        if let Some(time) = logged.or(plan.last_commit) {
            progress.step(format!(
                "The last commit in the copy is from {}.",
                utc(time)
            ));
        }
        Ok(replay)
    }

    fn fetch_failure(&self, error: FetchError) -> Failure {
        let error = match error {
            FetchError::Other(error) => return error.into(),
            FetchError::Damage(error) => error,
        };
        // pgBackRest often does not name the file, so all parts are suspect until a test reads them.
        let backup = &self.plan.backup;
        let _ = self.damage.set(backup.parts().cloned().collect());
        let remedy = match &self.plan.alternative {
            Some(label) => format!("To start from an earlier backup, add `--backup {label}`"),
            None => "No earlier full backup in this repository leads to the target".into(),
        };
        Failure::refused(format!(
            "the backup {} has a missing or damaged file: {error}\nAs postgres, `{}` names the files.\n{remedy}",
            backup.label,
            self.repository.verify_line(backup.repository)
        ))
    }

    fn advice(&self, end: ReplayEnd) -> String {
        let (plan, position, log) = (&self.plan, end.last_record, self.copy.log());
        let commit = end
            .last_commit
            .map(|it| format!(", after a commit at {}", utc(it)));
        let cause = match plan.wanted {
            Target::Xid(_) | Target::BeforeXid(_) | Target::Name(_) => {
                " If the target is before this backup, choose an earlier one with --backup."
            }
            _ => "",
        };
        let remedy = match position >= plan.backup.end_position {
            true => format!(
                "accept the data up to there with `--to-lsn {position} --backup {} --timeline {}`",
                plan.backup.label, plan.timeline
            ),
            false => "choose another backup with --backup".into(),
        };
        format!(
            "\nThe WAL that can be read ends at {position}{}.{cause} If {} shows a missing or damaged file, repair the archive, or {remedy}",
            commit.unwrap_or_default(),
            log.display()
        )
    }

    /// If `work` fails or a signal ends it, keeps the copy for the next attempt. A promoted one is deleted, as is one that fills its disk.
    pub(crate) async fn guard(
        &self,
        context: &Context,
        work: impl Future<Output = Result<(), Failure>>,
    ) -> Result<(), Failure> {
        context.console.set_terminal_in_use(true);
        let result = tokio::select! {
            result = work => result,
            () = crate::signals::termination()? => Err(Failure::Aborted),
        };
        if result.is_err() {
            let directory = &self.copy.directory;
            self.copy.halt(&self.programs).await?;
            match self.stage().is_some() && !self.copy.is_promoted() && self.require_space(SPACE_MARGIN).is_ok() {
                true => Progress::of(context).step(format!(
                    "The copy stays in {} ({}), and the next attempt continues with it. Otherwise, delete that directory.",
                    directory.display(),
                    size_of(directory)
                )),
                false => self.copy.remove(&self.programs).await?,
            }
        }
        context.console.set_terminal_in_use(false);
        result
    }
}
