//! Recognizes a point-in-time restore, and keeps its recovery target.
//!
//! The agent replaces PostgreSQL's recovery settings with its own, and a standby has no target. It would replay the very changes that the
//! operator wants to undo. So the agent moves the settings of a restore into its own file. PostgreSQL pauses at the target, whatever
//! `recovery_target_action` said, because only the owner of the leader lock may accept writes.

use std::path::Path;

use indexmap::IndexMap;
use primacy_model::PostmasterIdentity;
use tokio::time::Instant;

use crate::config::recovery::TARGETS;
use crate::{Error, Server};

/// The other parameters that a restore may rely on.
const OPTIONS: &[&str] = &[
    "recovery_end_command",
    "recovery_target_inclusive",
    "recovery_target_timeline",
    "restore_command",
];

/// Returns whether PostgreSQL would start an archive recovery. `standby.signal` takes precedence.
pub(crate) fn is_archive_recovery(data_dir: &Path) -> bool {
    data_dir.join("recovery.signal").exists() && !data_dir.join("standby.signal").exists()
}

impl Server {
    /// Returns whether the data is a restore. If so, the agent's configuration file has its recovery settings from the next write on.
    pub(crate) async fn adopt_restore(
        &self,
        postmaster: Option<PostmasterIdentity>,
        deadline: Instant,
    ) -> Result<bool, Error> {
        let settings = self.restore_settings(deadline).await;
        self.memory(|memory| memory.is_restore_unread = settings.is_err());
        let Some(settings) = settings? else {
            return Ok(false);
        };
        self.memory(|memory| {
            memory.recovery = Some(settings);
            memory.restore = Some(postmaster);
        });
        Ok(true)
    }

    /// Reads the settings of a restore if an observation had no time for it. A write of the configuration would otherwise lose the target.
    pub(crate) async fn adopt_unread_restore(&self, deadline: Instant) -> Result<(), Error> {
        let (is_unread, postmaster) = self.memory(|it| (it.is_restore_unread, it.postmaster));
        if is_unread {
            self.adopt_restore(postmaster, deadline).await?;
        }
        Ok(())
    }

    /// Like [`Server::adopt_restore`], but reads the settings only once for each postmaster. `has_signal` is [`is_archive_recovery`].
    pub(crate) async fn observe_restore(
        &self,
        has_signal: bool,
        postmaster: Option<PostmasterIdentity>,
        deadline: Instant,
    ) -> bool {
        if !has_signal {
            // A target that stayed in the file would also apply to the restore of a later backup.
            self.memory(|memory| {
                if memory.restore.take().is_some() {
                    memory.recovery = Some(IndexMap::new());
                }
            });
            return false;
        }
        // Each setting needs a run of `postgres`. If half of the time is not enough, the next start or write reads them.
        let half = deadline - deadline.saturating_duration_since(Instant::now()) / 2;
        self.memory(|memory| memory.restore == Some(postmaster))
            || self.adopt_restore(postmaster, half).await.unwrap_or(true)
    }

    /// Returns the recovery settings of a restore, or `None` if the data is none.
    pub(crate) async fn restore_settings(
        &self,
        deadline: Instant,
    ) -> Result<Option<IndexMap<String, String>>, Error> {
        let has_signal = |data_dir: &Path| Ok(is_archive_recovery(data_dir));
        if !self
            .in_data_dir("looking for recovery.signal", deadline, has_signal)
            .await?
        {
            return Ok(None);
        }
        let mut settings = self.values_that_are_set(TARGETS, deadline).await?;
        if settings.is_empty() {
            return Ok(None);
        }
        settings.extend(self.values_that_are_set(OPTIONS, deadline).await?);
        settings.insert("recovery_target_action".into(), "pause".into());
        Ok(Some(settings))
    }

    async fn values_that_are_set(
        &self,
        names: &[&str],
        deadline: Instant,
    ) -> Result<IndexMap<String, String>, Error> {
        let mut values = IndexMap::new();
        for name in names {
            let value = self.value_after_start(name, deadline).await?;
            if !value.is_empty() {
                values.insert((*name).to_owned(), value);
            }
        }
        Ok(values)
    }
}
