//! Watches pgBackRest's repository while `backup.daily` is set. A timer takes the backups.

use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use primacy_config::LocalConfig;
use primacy_model::{Problem, ProblemKind, Timeline};
use primacy_postgres::Server;
use primacy_postgres::backup::Lineage;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

use crate::published::StatusSnapshot;

/// Time between two readings. Each starts a program, and may cost requests to an object store.
const READ_INTERVAL: Duration = Duration::from_secs(600);

/// The same while there is a problem, so that its end appears soon.
const PROBLEM_INTERVAL: Duration = Duration::from_secs(55);

/// Maximum time for which the other problems wait for a reading. A later round takes its result.
const WAIT_TIMEOUT: Duration = Duration::from_secs(3);

/// A daily backup may be delayed by a failover, and take hours.
const BACKUP_MAX_AGE: SignedDuration = SignedDuration::from_hours(36);

/// The end of the last backup of the present data.
type Reading = Result<Option<Timestamp>, String>;

#[derive(Default)]
pub(super) struct Backups {
    running: Option<JoinHandle<Reading>>,
    /// The start of the last reading, and the data that it was about.
    began: Option<(Instant, (String, Timeline))>,
    last: Option<Reading>,
}

impl Backups {
    pub(super) async fn update(
        &mut self,
        status: &StatusSnapshot,
        config: &LocalConfig,
        server: &Server,
        is_forced: bool,
    ) {
        if status.global.backup.daily.is_none() {
            *self = Self::default();
            return;
        }
        let (observation, mut wait) = (&status.observation, Duration::ZERO);
        let system = observation
            .system_identifier
            .as_ref()
            .map(ToString::to_string);
        let interval = if self.problem(status).is_some() {
            PROBLEM_INTERVAL
        } else {
            READ_INTERVAL
        };
        if let Some(data) = system.zip(observation.wal.as_ref().and_then(|it| it.timeline_in_use()))
            && self.running.is_none()
            && (is_forced
                || self
                    .began
                    .as_ref()
                    .is_none_or(|(at, about)| at.elapsed() > interval || *about != data))
        {
            (self.began, wait) = (Some((Instant::now(), data.clone())), WAIT_TIMEOUT);
            let (repository, server, (system, timeline)) =
                (crate::settings::repository(config), server.clone(), data);
            self.running = Some(tokio::spawn(async move {
                let catalog = repository
                    .existing_catalog()
                    .await
                    .map_err(|it| it.to_string())?;
                let lineage = Lineage::of_server(&server, timeline)
                    .await
                    .map_err(|it| it.to_string())?;
                Ok(catalog.current(&system, &lineage).last().map(|it| it.end))
            }));
        }
        if let Some(running) = &mut self.running
            && let Ok(result) = timeout(wait, running).await
        {
            (self.running, self.last) = (None, result.ok());
        }
    }

    pub(super) fn last_backup(&self) -> Option<Timestamp> {
        *self.last.as_ref()?.as_ref().ok()?
    }

    pub(super) fn problem(&self, status: &StatusSnapshot) -> Option<Problem> {
        problem_of(
            self.last.as_ref()?,
            &status.name,
            &status.scope,
            Timestamp::now(),
        )
    }
}

fn problem_of(reading: &Reading, name: &str, scope: &str, now: Timestamp) -> Option<Problem> {
    let (kind, subject, text) = match reading {
        Err(error) => (
            ProblemKind::BackupUnreachable,
            name,
            format!("{name} cannot use the repository: {error}"),
        ),
        Ok(None) => (
            ProblemKind::BackupMissing,
            scope,
            "there is no backup of the present data".into(),
        ),
        Ok(Some(end)) if now.duration_since(*end) <= BACKUP_MAX_AGE => {
            return None;
        }
        Ok(Some(end)) => (
            ProblemKind::BackupOld,
            scope,
            format!("the last backup ended on {}", end.strftime("%F %H:%M UTC")),
        ),
    };
    Some(Problem::new(
        kind,
        subject,
        format!("{text}. {}", kind.remedy().trim_end_matches('.')),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stopped_timer_is_reported_after_36_hours() {
        let end = Timestamp::UNIX_EPOCH;
        let after = |hours| {
            problem_of(
                &Ok(Some(end)),
                "pg1",
                "shop",
                end + SignedDuration::from_hours(hours),
            )
            .map(|it| it.id)
        };
        assert_eq!((after(36), after(37)), (None, Some("backup.old".into())));
    }
}
