//! Records a requested promotion in a marker file in the data directory. PostgreSQL does not show that a standby is being promoted, and the
//! promotion may outlive the agent. The marker names the postmaster, so it has no effect after a restart or in a copy of the directory.

mod replay;
mod restore;
mod timeline;

pub(crate) use replay::{AWAITS_READER, blocking_sessions};
pub(crate) use timeline::TimelineSearch;

use std::path::{Path, PathBuf};

use primacy_model::PostmasterIdentity;
use tokio::time::Instant;

use crate::config::files;
use crate::process::command::Run;
use crate::{Error, OperationLimit, Server};

/// Returns whether the marker records a promotion request for this postmaster.
pub(crate) fn is_marked(data_dir: &Path, postmaster: PostmasterIdentity) -> bool {
    std::fs::read_to_string(marker(data_dir)).is_ok_and(|present| present == text(postmaster))
}

fn marker(data_dir: &Path) -> PathBuf {
    data_dir.join("primacy.promoting")
}

fn text(postmaster: PostmasterIdentity) -> String {
    format!(
        "The agent asked the postmaster with process id {}, started {} clock ticks after the machine, to promote. It removes \
         this file once that is a primary.\n",
        postmaster.pid, postmaster.start_ticks
    )
}

impl Server {
    /// Requests a promotion without waiting for it. Observations report the request until the server is a primary.
    pub async fn promote(&self, deadline: Instant) -> Result<(), Error> {
        self.restore_standby_signal(deadline).await?;
        self.uncover_wal(false, deadline).await?;
        self.mark_promoting(deadline).await?;
        let settings = self.settings();
        Run::new(settings.binary("pg_ctl"))
            .args(["promote", "-W", "-s", "-D"])
            .arg(&settings.data_dir)
            .c_locale()
            .success(&OperationLimit::deadline(deadline))
            .await?;
        Ok(())
    }

    /// Records the promotion request. The marker must survive the agent but not a reboot, so it is not synced.
    pub(crate) async fn mark_promoting(&self, deadline: Instant) -> Result<(), Error> {
        let postmaster = self.running(deadline).await?;
        self.in_data_dir("marking the promotion", deadline, move |data_dir| {
            let marker = marker(data_dir);
            std::fs::write(&marker, text(postmaster)).map_err(Error::file("write", &marker))
        })
        .await
    }

    pub(crate) async fn unmark_promoting(&self, deadline: Instant) -> Result<(), Error> {
        let marker = marker(&self.settings().data_dir);
        self.disk("removing the marker of a promotion", deadline, move || {
            files::remove(&marker)
        })
        .await
    }
}
