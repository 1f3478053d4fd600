//! Watches pgBackRest's repository while `backup.daily` is set. A timer takes the backups. Only the primary reads the archived WAL.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use primacy_config::LocalConfig;
use primacy_model::Period;
use primacy_model::{Problem, ProblemKind, Role, Timeline};
use primacy_postgres::backup::{ArchiveReader, Backup, GAP_DELAY, Gap, Lineage, Repository};
use primacy_postgres::{Error, Server, Survey};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

use crate::published::StatusSnapshot;

/// Time between two readings. Each starts a program, and may cost requests to an object store.
const READ_INTERVAL: Duration = Duration::from_secs(600);

/// The same while there is a problem, so that its end appears soon.
const PROBLEM_INTERVAL: Duration = Duration::from_secs(55);

/// Maximum time for which the other problems wait for a reading. A later round takes its result.
const WAIT_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum time to look for unused copies. A disk that hangs must not delay the report of that.
const DISK_TIMEOUT: Duration = Duration::from_millis(500);

/// A daily backup may be delayed by a failover, and take hours.
const BACKUP_MAX_AGE: SignedDuration = SignedDuration::from_hours(36);

/// The same for a weekly test, which follows a backup.
const TEST_MAX_AGE: SignedDuration = SignedDuration::from_hours(9 * 24);

/// The data of the local server.
#[derive(Clone, PartialEq, Eq)]
struct Subject {
    system: String,
    timeline: Timeline,
    is_primary: bool,
    /// The cluster follows a linked site, which takes the backups. Its own repository only has to be usable after a promotion.
    is_standby_site: bool,
    /// The known damage of its backups.
    damaged: BTreeSet<String>,
}

#[derive(Default)]
struct Reading {
    needs_backup: bool,
    /// The last backup of the present data.
    last: Option<Backup>,
    /// The label of a later one that cannot be restored.
    broken: Option<String>,
    /// The end of the oldest backup.
    first_end: Option<Timestamp>,
    periods: Vec<Period>,
    /// The gap after that backup.
    gap: Option<Gap>,
    error: Option<String>,
    /// What the next reading need not repeat.
    reader: Option<ArchiveReader>,
}

#[derive(Default)]
pub(super) struct Backups {
    running: Option<JoinHandle<Reading>>,
    /// The start of the last reading, and the data that it was about.
    began: Option<(Instant, Subject)>,
    last: Option<Reading>,
    gap: GapWatch,
    /// The configured `archive_command` runs pgBackRest.
    is_archive: bool,
    unused_copies: Vec<PathBuf>,
}

/// Distinguishes a lasting gap from files that are still being archived.
#[derive(Default)]
struct GapWatch {
    /// The gap of the last reading, and the end of the first reading that had it.
    seen: Option<(Gap, Instant)>,
    is_lasting: bool,
}

impl GapWatch {
    fn update(&mut self, gap: Option<Gap>, began: Instant, ended: Instant) {
        let same = self.seen.filter(|it| Some(it.0) == gap);
        self.is_lasting = same.is_some_and(|it| began >= it.1 + GAP_DELAY);
        self.seen = same.or(gap.map(|it| (it, ended)));
    }

    fn needs_reading(&self) -> bool {
        !self.is_lasting && self.seen.is_some_and(|it| it.1.elapsed() >= GAP_DELAY)
    }

    fn lasting(&self) -> Option<Gap> {
        self.seen.filter(|_| self.is_lasting).map(|it| it.0)
    }
}

impl Backups {
    pub(super) async fn update(
        &mut self,
        status: &StatusSnapshot,
        config: &LocalConfig,
        server: &Server,
        is_forced: bool,
    ) {
        self.is_archive = crate::settings::repository(config).is_archive;
        if status.global.backup.daily.is_some() {
            self.watch(status, config, server, is_forced).await;
        } else {
            (self.running, self.began, self.last, self.gap) = Default::default();
        }
        if let Ok(copies) = server.unused_copies(Instant::now() + DISK_TIMEOUT).await {
            self.unused_copies = copies;
        }
    }

    async fn watch(
        &mut self,
        status: &StatusSnapshot,
        config: &LocalConfig,
        server: &Server,
        is_forced: bool,
    ) {
        // A reading that has ended since the last round must not take the place of a new one.
        self.collect(Duration::ZERO).await;
        let observation = &status.observation;
        let system = observation.system_identifier.as_ref();
        let timeline = observation.wal.as_ref().and_then(|it| it.timeline_in_use());
        let Some((system, timeline)) = system.map(ToString::to_string).zip(timeline) else {
            return;
        };
        let subject = Subject {
            system,
            timeline,
            is_primary: status.role == Role::Primary,
            is_standby_site: status.global.upstream_site().is_some(),
            damaged: status.global.backup.results.damaged.clone(),
        };
        let interval = match self.of_repository(status).is_empty() {
            true => READ_INTERVAL,
            false => PROBLEM_INTERVAL,
        };
        let is_current = (self.began.as_ref())
            .is_some_and(|(at, about)| at.elapsed() <= interval && *about == subject);
        if self.running.is_some() || is_current && !is_forced && !self.gap.needs_reading() {
            return;
        }
        self.began = Some((Instant::now(), subject.clone()));
        let (repository, server) = (crate::settings::repository(config), server.clone());
        let reader = self.last.as_mut().and_then(|it| it.reader.take());
        self.running = Some(tokio::spawn(async move {
            let mut reading = Reading::default();
            if let Err(error) = reading.fill(&repository, &server, &subject, reader).await {
                reading.error = Some(error.to_string());
            }
            reading
        }));
        self.collect(WAIT_TIMEOUT).await;
    }

    async fn collect(&mut self, wait: Duration) {
        if let Some(running) = &mut self.running
            && let Ok(result) = timeout(wait, running).await
        {
            (self.running, self.last) = (None, result.ok());
            // An error does not show that a gap has ended.
            if let Some((reading, (began, _))) = self.last.as_ref().zip(self.began.as_ref())
                && (reading.error.is_none() || reading.reader.is_some() || !self.gap.is_lasting)
            {
                self.gap.update(reading.gap, *began, Instant::now());
            }
        }
    }

    pub(super) fn last_backup(&self) -> Option<Timestamp> {
        Some(self.last.as_ref()?.last.as_ref()?.end)
    }

    pub(super) fn periods(&self, status: &StatusSnapshot) -> Vec<Period> {
        let reading = self.last.as_ref().filter(|_| status.role == Role::Primary);
        reading.map_or_else(Vec::new, |it| it.periods.clone())
    }

    fn of_repository(&self, status: &StatusSnapshot) -> Vec<Problem> {
        let (name, scope) = (&status.name, &status.scope);
        let Some(reading) = &self.last else {
            return Vec::new();
        };
        let mut problems = Vec::new();
        let mut report =
            |kind, subject: &str, text: String| problems.push(problem(kind, subject, &text));
        if let Some(error) = &reading.error {
            report(
                ProblemKind::BackupUnreachable,
                name,
                format!("{name} cannot use the repository: {error}"),
            );
        }
        if let Some(gap) = self.gap.lasting().filter(|_| status.role == Role::Primary) {
            report(
                ProblemKind::BackupGap,
                scope,
                format!("the repository lacks {gap}, so later commits cannot be restored"),
            );
        }
        if let Some(label) = &reading.broken {
            report(
                ProblemKind::BackupBroken,
                scope,
                format!(
                    "the backup {label} cannot be restored, because files are missing or damaged"
                ),
            );
        }
        match &reading.last {
            None if !reading.needs_backup
                || reading.error.is_some()
                || reading.broken.is_some() => {}
            None => report(
                ProblemKind::BackupMissing,
                scope,
                "no backup has been taken since the cluster was created, restored, or upgraded"
                    .into(),
            ),
            Some(last) => {
                if last.is_damaged {
                    report(
                        ProblemKind::BackupDamaged,
                        scope,
                        format!("the backup {} has damaged pages", last.label),
                    );
                }
                if is_old(last.end, Timestamp::now()) {
                    let end = last.end.strftime("%F %H:%M UTC");
                    report(
                        ProblemKind::BackupOld,
                        scope,
                        format!("the last backup ended on {end}"),
                    );
                }
            }
        }
        problems
    }

    /// Returns the problems of the backups and tests that should run. The primary reports them.
    fn of_runs(&self, status: &StatusSnapshot, survey: Option<&Survey>) -> Vec<Problem> {
        let (config, scope, reading) = (&status.global.backup, &status.scope, self.last.as_ref());
        let mut problems = Vec::new();
        if status.role != Role::Primary {
            return problems;
        }
        let discards = survey.is_some_and(|it| it.archiver.as_ref().is_some_and(|it| it.discards));
        if let Some(daily) = config.daily.filter(|_| discards || !self.is_archive) {
            let text = format!(
                "archive_command does not run pgBackRest, so new commits cannot be restored, and no backup is taken. On {}, run `primacy backup enable --daily {:02}:{:02}`",
                status.name,
                daily / 60,
                daily % 60
            );
            problems.push(Problem::new(ProblemKind::BackupNoArchive, scope, text));
        }
        let results = &config.results;
        // A run fails while another backup has pgBackRest's lock, so the end of that one counts.
        let failed_backup =
            (results.failed_backup.as_ref()).filter(|it| self.last_backup() <= Some(it.at));
        for (kind, what, failure) in [
            (ProblemKind::BackupFailed, "backup", failed_backup),
            (
                ProblemKind::BackupTestFailed,
                "restore test",
                results.failed_test.as_ref(),
            ),
        ] {
            problems.extend(failure.map(|it| {
                let at = it.at.strftime("%F %H:%M UTC");
                problem(
                    kind,
                    scope,
                    &format!(
                        "the {what} of {at} on {} has failed: {}",
                        it.member, it.reason
                    ),
                )
            }));
        }
        let since = (results.test.as_ref().map(|it| it.at)).or(reading.and_then(|it| it.first_end));
        if config.verify.is_some()
            && results.failed_test.is_none()
            && since.is_some_and(|it| Timestamp::now().duration_since(it) > TEST_MAX_AGE)
        {
            problems.push(problem(
                ProblemKind::BackupUntested,
                scope,
                "no restore test has passed for nine days",
            ));
        }
        problems
    }

    pub(super) fn problems(
        &self,
        status: &StatusSnapshot,
        survey: Option<&Survey>,
    ) -> Vec<Problem> {
        let of_copies = self.unused_copies.iter().map(|it| {
            let text = format!(
                "a failed restore has left its copy in {} on {}",
                it.display(),
                status.name
            );
            problem(ProblemKind::BackupUnusedCopy, &status.name, &text)
        });
        self.of_repository(status)
            .into_iter()
            .chain(self.of_runs(status, survey))
            .chain(of_copies)
            .collect()
    }
}

impl Reading {
    async fn fill(
        &mut self,
        repository: &Repository,
        server: &Server,
        subject: &Subject,
        earlier: Option<ArchiveReader>,
    ) -> Result<(), Error> {
        let mut catalog = repository.existing_catalog().await?;
        if subject.is_primary {
            catalog = catalog.examine(repository, &subject.damaged).await?;
        }
        self.error = (repository.require_writable(&catalog).await.err()).map(|it| it.to_string());
        if subject.is_standby_site {
            return Ok(());
        }
        self.needs_backup = true;
        let lineage = Lineage::of_server(server, subject.timeline).await?;
        self.last = catalog.current(&subject.system, &lineage).pop().cloned();
        self.broken = (catalog.broken_last(&subject.system, &lineage)).map(|it| it.label.clone());
        self.first_end = catalog.backups.first().map(|it| it.end);
        if !subject.is_primary || catalog.system() != subject.system {
            return Ok(());
        }
        let mut reader = ArchiveReader::reopen(earlier, repository, &catalog).await?;
        reader.list_files(None).await?;
        let coverage = reader.coverage(&catalog, lineage).await;
        self.periods = coverage.periods();
        self.gap = self.last.as_ref().and_then(|it| coverage.gap_after(it));
        self.error = coverage
            .unreadable_end()
            .map(String::from)
            .or(self.error.take());
        self.reader = Some(reader);
        Ok(())
    }
}

fn problem(kind: ProblemKind, subject: &str, text: &str) -> Problem {
    Problem::new(
        kind,
        subject,
        format!("{text}. {}", kind.short_remedy().trim_end_matches('.')),
    )
}

fn is_old(end: Timestamp, now: Timestamp) -> bool {
    now.duration_since(end) > BACKUP_MAX_AGE
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stopped_timer_is_reported_after_36_hours() {
        let end = Timestamp::UNIX_EPOCH;
        let after = |hours| is_old(end, end + SignedDuration::from_hours(hours));
        assert_eq!((after(36), after(37)), (false, true));
    }

    #[test]
    fn only_a_gap_that_stays_the_same_is_reported() {
        let (mut watch, start) = (GapWatch::default(), Instant::now());
        for (second, gap, expected) in [
            (0, Some(2), false),
            (40, Some(3), false),
            (69, Some(3), false),
            (70, Some(3), true),
            (80, None, false),
            (200, Some(3), false),
        ] {
            let at = start + Duration::from_secs(second);
            watch.update(gap.map(|it| Gap::History(Timeline(it))), at, at);
            assert_eq!(watch.lasting().is_some(), expected, "{second}");
        }
    }
}
