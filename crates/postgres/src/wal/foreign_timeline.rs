//! Keeps a standby away from timelines that do not belong to its cluster.
//!
//! A test restore that is promoted with the cluster's `archive_command` leaves a history file in the archive. With
//! `recovery_target_timeline = latest`, PostgreSQL then follows that timeline, or does not start if it has passed the fork. So the agent
//! names a timeline in that case. The standby keeps its `restore_command`: a promotion must see the foreign timeline to choose another number.

use std::time::Duration;

use primacy_model::{Lsn, Timeline};
use tokio::time::Instant;

use crate::archive::run_restore_command;
use crate::wal::history::{HistoryLine, end_of, parse_history};
use crate::{
    Error, OperationLimit, RecoveryTarget, Server, StartRequest, TransientSettings, read_lossy,
};

pub(crate) const TARGET_TIMELINE: &str = "recovery_target_timeline";

/// Maximum time to ask the archive for history files. An archive that does not respond must not prevent a start or a promotion.
pub(crate) const SEARCH_TIMEOUT: Duration = Duration::from_secs(5);

/// A timeline with a higher number than the local one.
#[derive(Clone)]
pub(crate) struct LaterTimeline {
    pub(crate) timeline: Timeline,
    /// Empty if the file is damaged.
    pub(crate) history: Vec<HistoryLine>,
    /// The text of the history file, if only the archive has it.
    pub(crate) archived: Option<String>,
}

impl Server {
    /// Chooses the timeline of a standby that is about to start, if it must not be the latest.
    pub(crate) async fn choose_timeline(
        &self,
        target: &RecoveryTarget,
        request: &StartRequest,
        deadline: Instant,
    ) -> Result<(), Error> {
        let control = self.control_file(deadline).await?.data;
        let own = control
            .checkpoint_timeline
            .max(control.min_recovery_timeline);
        let own = own.unwrap_or(Timeline(1));
        let position = control
            .min_recovery_lsn
            .max(Lsn(control.checkpoint_lsn.0 + 1));
        let command = self.restore_command_for(target);
        // Without another source of WAL, the server could be promoted without what only the archive has.
        let is_dispensable = target.primary.is_some() || control.state.is_a_primarys();
        let tried = if is_dispensable { command.as_str() } else { "" };
        let (later, failing) = tokio::join!(
            self.later_timelines(own, &command),
            self.try_archive(tried, own)
        );
        self.memory(|memory| memory.failing_archive = failing);
        let can_follow = |later: &&LaterTimeline| {
            let continues = |(timeline, position)| {
                later.timeline <= timeline || end_of(&later.history, timeline) >= Some(position)
            };
            request
                .leader_timeline
                .is_none_or(|it| later.timeline <= it)
                && request.last_position.is_none_or(continues)
                && continues((own, position))
        };
        let chosen = later.iter().rfind(can_follow).map_or(own, |it| it.timeline);
        let latest = later.last().map_or(own, |it| it.timeline);
        if chosen != latest {
            tracing::warn!(
                "{} describes a timeline that this standby cannot follow, or that the leader does not have: starting on timeline {chosen}",
                history_file(latest)
            );
        }
        self.memory(|memory| memory.fixed_timeline = (chosen != latest).then_some(chosen));
        // The standby may need its archive to become consistent.
        self.set_transient_settings(TransientSettings {
            is_unverified: self.memory(|memory| memory.transient.is_unverified),
            ..TransientSettings::default()
        });
        Ok(())
    }

    fn restore_command_for(&self, target: &RecoveryTarget) -> String {
        let command = target.settings.get("restore_command").cloned();
        command.unwrap_or_else(|| self.restore_command(""))
    }

    /// Adds what was chosen at the start: the timeline, which can change only with a restart, and the omission of a failing archive.
    pub(crate) fn as_started(&self, target: &RecoveryTarget) -> RecoveryTarget {
        let command = self.restore_command_for(target);
        let mut target = target.clone();
        target.primary = target.primary.map(|it| self.in_host_order(it));
        let omits_archive = self.memory(|memory| {
            // An operator may have corrected the command.
            memory
                .failing_archive
                .take_if(|it| it.command != command && !command.is_empty());
            memory.failing_archive.is_some()
        });
        if omits_archive {
            target
                .settings
                .insert("restore_command".into(), String::new());
        }
        if let Some(timeline) = self.memory(|memory| memory.fixed_timeline) {
            let settings = &mut target.settings;
            settings.insert(TARGET_TIMELINE.into(), timeline.to_string());
        }
        target
    }

    /// Returns the name of the latest history file in the archive or in `pg_wal` that belongs to a later timeline than this one.
    pub async fn later_history_file(&self, timeline: Timeline) -> Option<String> {
        let later = self
            .later_timelines(timeline, &self.restore_command(""))
            .await;
        later.last().map(|later| history_file(later.timeline))
    }

    /// Returns the timelines after `own` with their histories. Like PostgreSQL, it stops at the first number that has no file.
    pub(crate) async fn later_timelines(&self, own: Timeline, command: &str) -> Vec<LaterTimeline> {
        let deadline = Instant::now() + SEARCH_TIMEOUT;
        let mut found = Vec::new();
        let mut timeline = own.next();
        loop {
            let (history, archived) = match self.local_history(timeline, deadline).await {
                Ok(Some((history, _))) => (history, None),
                _ if command.is_empty() => return found,
                _ => match self.archived_history(timeline, command, deadline).await {
                    Some(text) => (parse_history(&text).unwrap_or_default(), Some(text)),
                    None => return found,
                },
            };
            found.push(LaterTimeline {
                timeline,
                history,
                archived,
            });
            timeline = timeline.next();
        }
    }

    /// Fetches a history file without leaving it in `pg_wal`, where PostgreSQL would find it.
    async fn archived_history(
        &self,
        timeline: Timeline,
        command: &str,
        deadline: Instant,
    ) -> Option<String> {
        let create = || Ok(tempfile::tempdir().ok());
        let directory = self.disk("creating a temporary directory", deadline, create);
        let directory = directory.await.ok()??;
        let (name, until) = (history_file(timeline), OperationLimit::deadline(deadline));
        let data_dir = &self.settings().data_dir;
        let fetched = run_restore_command(command, &name, data_dir, directory.path(), &until).await;
        let read = move || Ok(read_lossy(directory.path().join(name)).ok());
        let text = self.disk("reading a history file", deadline, read).await;
        fetched.ok()?;
        text.ok()?
    }
}

pub(crate) fn history_file(timeline: Timeline) -> String {
    format!("{:08X}.history", timeline.0)
}
