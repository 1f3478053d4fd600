//! Keeps a promotion without `restore_command` from choosing a timeline number that the archive already has.
//!
//! A failed promotion, or a test restore, may have archived the next number. With a second timeline of that number, archiving would
//! fail or overwrite files, and standbys could replay the wrong WAL. So the agent asks the archive in place of PostgreSQL, beginning
//! before the takeover, and puts the history files that it finds into `pg_wal`. PostgreSQL skips their numbers.

use std::time::Duration;

use primacy_model::{Lsn, Timeline};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::config::files;
use crate::wal::foreign_timeline::{LaterTimeline, SEARCH_TIMEOUT, history_file};
use crate::{Error, Server};

/// Minimum wait for the archive that is logged. A promotion without one takes a fraction of it.
const NOTABLE_DELAY: Duration = Duration::from_millis(500);

/// The timeline of the standby, and the `restore_command` of its files, even if a later line withholds it.
const ARCHIVE: &str = "SELECT greatest(c.timeline_id, r.min_recovery_end_timeline), \
     (SELECT setting FROM pg_catalog.pg_file_settings WHERE pg_catalog.lower(name) = 'restore_command' AND setting <> '' \
         ORDER BY seqno DESC LIMIT 1) \
     FROM pg_catalog.pg_control_checkpoint() c, pg_catalog.pg_control_recovery() r";

/// The search for later timelines in the archive.
#[derive(Clone, Default)]
pub(crate) enum TimelineSearch {
    #[default]
    NotBegun,
    /// Its result is sent once. The channel closes without one if the search has failed.
    Begun {
        at: Instant,
        result: watch::Receiver<Option<Vec<LaterTimeline>>>,
    },
    /// `restore_command` has just blocked a promotion.
    Pointless,
}

impl Server {
    /// Discards the last search, and begins a new one in the background if `begins` is set.
    pub(crate) fn reset_timeline_search(&self, begins: bool) {
        self.memory(|memory| memory.timeline_search = TimelineSearch::NotBegun);
        if !begins {
            return;
        }
        let (sender, result) = watch::channel(None);
        let at = Instant::now();
        self.memory(|memory| memory.timeline_search = TimelineSearch::Begun { at, result });
        let server = self.clone();
        tokio::spawn(async move {
            match server.search_timelines().await {
                Ok(found) => drop(sender.send(Some(found))),
                Err(error) => tracing::debug!("cannot look for later timelines: {error}"),
            }
        });
    }

    async fn search_timelines(&self) -> Result<Vec<LaterTimeline>, Error> {
        let deadline = Instant::now() + SEARCH_TIMEOUT;
        let rows = self.query(ARCHIVE, deadline).await?;
        let column = |index: usize| rows.first().and_then(|row| row.get(index));
        let own = Timeline(column(0).and_then(|text| text.parse().ok()).unwrap_or(1));
        let command = self.restore_command(column(1).unwrap_or_default());
        let found = self.later_timelines(own, &command).await;
        if Instant::now() >= deadline {
            tracing::warn!(
                "restore_command has not responded within {} s: a promotion of this standby may choose a timeline that the archive already has",
                SEARCH_TIMEOUT.as_secs()
            );
        }
        Ok(found)
    }

    /// Makes the next promotion skip the timelines of the archive, if PostgreSQL will not ask the archive itself. May wait for
    /// `restore_command` for five seconds after the deadline.
    pub async fn skip_archived_timelines(&self, deadline: Instant) -> Result<(), Error> {
        let began = Instant::now();
        let sql = "SELECT pg_catalog.current_setting('restore_command') = '', pg_catalog.pg_last_wal_replay_lsn()";
        let rows = self.query(sql, deadline).await?;
        let column = |index: usize| rows.first().and_then(|row| row.get(index));
        let replayed: Lsn = column(1)
            .and_then(|text| text.parse().ok())
            .unwrap_or_default();
        if column(0) != Some("t") && !self.memory(|memory| memory.transient.withholds_archive) {
            return Ok(());
        }
        let found = match self.memory(|memory| std::mem::take(&mut memory.timeline_search)) {
            TimelineSearch::Pointless => return Ok(()),
            TimelineSearch::Begun { at, mut result } if at.elapsed() < SEARCH_TIMEOUT => {
                let found = result.wait_for(Option::is_some).await;
                found.ok().and_then(|found| found.clone())
            }
            _ => None,
        };
        let found = match found {
            Some(found) => found,
            None => self.search_timelines().await?,
        };
        if began.elapsed() >= NOTABLE_DELAY {
            tracing::info!(
                "the promotion has waited {:.1} s for restore_command, which looked for later timelines",
                began.elapsed().as_secs_f64()
            );
        }
        let deadline = deadline + began.elapsed();
        for later in found {
            let Some(mut text) = later.archived else {
                continue;
            };
            // PostgreSQL would follow a timeline that forks off ahead of its replay, and lose the WAL after the fork. It cannot read a
            // damaged file at all. An empty file only occupies the number.
            let forks_behind = |line: &crate::HistoryLine| line.switch_lsn < replayed;
            if !later.history.last().is_some_and(forks_behind) {
                text.clear();
            }
            let name = history_file(later.timeline);
            tracing::info!("the archive has {name}: the promotion skips that timeline");
            self.in_data_dir("writing a history file", deadline, move |data_dir| {
                let path = data_dir.join("pg_wal").join(name);
                files::write_if_changed(&path, text, files::data_file_mode(data_dir))
            })
            .await?;
        }
        Ok(())
    }
}
