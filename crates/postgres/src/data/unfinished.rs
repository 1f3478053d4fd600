//! Marker files for operations that leave the data directory unusable if they are interrupted. The markers are next to the directory,
//! because initdb needs it empty and pg_rewind removes files that the source lacks.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use tokio::time::Instant;

use crate::config::files;
use crate::data::backup_label;
use crate::{Error, Server};

/// An operation that has started and not finished.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Unfinished {
    /// A bootstrap. The data does not belong to any cluster yet.
    Bootstrap,
    /// A run of pg_rewind. According to its documentation, a partly rewound directory cannot be recovered.
    Rewind,
}

impl Unfinished {
    pub(crate) fn is_marked(self, data_dir: &Path) -> bool {
        self.marker(data_dir).exists() && !self.is_outdated(data_dir)
    }

    /// Returns whether an operator has replaced the half-rewound data with a base backup.
    fn is_outdated(self, data_dir: &Path) -> bool {
        self == Unfinished::Rewind && backup_label::of_unused_backup(data_dir).is_some()
    }

    /// Removes a marker that does not belong to the data. After a start, the data would no longer show that.
    pub(crate) fn unmark_if_outdated(self, data_dir: &Path) -> Result<(), Error> {
        match self.is_outdated(data_dir) {
            true => self.unmark(data_dir),
            false => Ok(()),
        }
    }

    /// `/var/lib/postgresql/15/main.bootstrap`
    pub(crate) fn marker(self, data_dir: &Path) -> PathBuf {
        let mut name = data_dir.as_os_str().to_owned();
        name.push(match self {
            Unfinished::Bootstrap => ".bootstrap",
            Unfinished::Rewind => ".rewind",
        });
        PathBuf::from(name)
    }

    /// Marks the data directory, durably.
    fn mark(self, data_dir: &Path) -> Result<(), Error> {
        let marker = self.marker(data_dir);
        let write = || -> std::io::Result<()> {
            if let Some(parent) = marker.parent() {
                std::fs::create_dir_all(parent)?;
            }
            std::fs::write(&marker, self.text())?;
            std::fs::File::open(&marker)?.sync_all()?;
            match marker.parent() {
                Some(parent) => std::fs::File::open(parent)?.sync_all(),
                None => Ok(()),
            }
        };
        write().map_err(Error::file("write", &marker))
    }

    fn text(self) -> &'static str {
        match self {
            Unfinished::Bootstrap => {
                "A new cluster was being made in the directory beside this file. The agent removes it.\n"
            }
            Unfinished::Rewind => {
                "pg_rewind was writing in the directory beside this file. If it is still here though no pg_rewind runs, the data \
                 there cannot be recovered: reinitialize this member. The agent removes this file then. Who has replaced the \
                 data by hand removes it by hand.\n"
            }
        }
    }

    pub(crate) fn unmark(self, data_dir: &Path) -> Result<(), Error> {
        files::remove_durably(&self.marker(data_dir))
    }
}

impl Server {
    /// Marks the data directory, durably, before anything is put there. If the parent directory is not writable, as that of a mount
    /// point often is, the bootstrap does without the marker.
    pub async fn mark_bootstrap_begun(&self, deadline: Instant) -> Result<(), Error> {
        self.memory(|memory| memory.began_bootstrap = true);
        match self.mark_begun(Unfinished::Bootstrap, deadline).await {
            Err(Error::File { path, source, .. })
                if matches!(
                    source.kind(),
                    ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem
                ) =>
            {
                tracing::warn!(
                    "cannot write {}: {source}; if this bootstrap is interrupted, empty {} before the next one",
                    path.display(),
                    self.settings().data_dir.display()
                );
                Ok(())
            }
            marked => marked,
        }
    }

    pub async fn mark_bootstrap_finished(&self, deadline: Instant) -> Result<(), Error> {
        self.mark_finished(Unfinished::Bootstrap, deadline).await
    }

    pub(crate) async fn mark_begun(&self, what: Unfinished, by: Instant) -> Result<(), Error> {
        self.memory(|memory| memory.rewinding |= what == Unfinished::Rewind);
        self.in_data_dir("writing a marker", by, move |data_dir| what.mark(data_dir))
            .await
    }

    pub(crate) async fn mark_finished(&self, what: Unfinished, by: Instant) -> Result<(), Error> {
        self.memory(|memory| memory.rewinding &= what != Unfinished::Rewind);
        self.in_data_dir("removing a marker", by, move |data_dir| {
            what.unmark(data_dir)
        })
        .await
    }
}
