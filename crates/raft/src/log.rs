//! The log and the vote, for the consensus library.

use std::fmt::Debug;
use std::io;
use std::ops::RangeBounds;
use std::sync::Arc;

use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use openraft::{EntryPayload, LogIdOptionExt};
use tokio::time::Instant;

use crate::disk::{Disk, DiskError};
use crate::elections::Elections;
use crate::types::{Entry, Group, LogId, Vote};

/// This member's log. Reads are short and mostly cached. Writes wait for the disk, so they run on a blocking thread.
#[derive(Clone)]
pub(crate) struct Log {
    disk: Arc<Disk>,
    elections: Arc<Elections>,
}

impl Log {
    pub(crate) fn new(disk: Arc<Disk>, elections: Arc<Elections>) -> Self {
        Log { disk, elections }
    }

    /// Changes the entries.
    async fn write(
        &self,
        work: impl FnOnce(&Disk) -> Result<(), DiskError> + Send + 'static,
    ) -> io::Result<()> {
        let began = Instant::now();
        blocking(&self.disk, work).await?;
        self.elections.was_busy(began);
        Ok(())
    }
}

/// Runs a blocking disk access outside the event loop.
pub(crate) async fn blocking<T: Send + 'static>(
    disk: &Arc<Disk>,
    work: impl FnOnce(&Disk) -> Result<T, DiskError> + Send + 'static,
) -> io::Result<T> {
    let disk = disk.clone();
    Ok(tokio::task::spawn_blocking(move || work(&disk)).await??)
}

impl RaftLogReader<Group> for Log {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: R,
    ) -> io::Result<Vec<Entry>> {
        Ok(self.disk.entries(range)?)
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.disk.vote()?)
    }
}

impl RaftLogStorage<Group> for Log {
    type LogReader = Log;

    async fn get_log_state(&mut self) -> io::Result<LogState<Group>> {
        Ok(LogState {
            last_purged_log_id: self.disk.purged()?,
            last_log_id: self.disk.last_log()?,
        })
    }

    async fn get_log_reader(&mut self) -> Log {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let (vote, began) = (*vote, Instant::now());
        blocking(&self.disk, move |disk| disk.save_vote(&vote)).await?;
        self.elections.saved(&vote, began);
        Ok(())
    }

    async fn append<I>(&mut self, entries: I, flushed: IOFlushed<Group>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + Send,
        I::IntoIter: Send,
    {
        let mut level = 0;
        let encode = |entry: Entry| {
            if let EntryPayload::Normal(command) = &entry.payload {
                level = level.max(command.needed_level());
            }
            Ok((entry.log_id.index, serde_json::to_vec(&entry)?))
        };
        let rows = entries
            .into_iter()
            .map(encode)
            .collect::<io::Result<Vec<_>>>()?;
        let appended = self.write(move |disk| disk.append(&rows, level)).await;
        flushed.io_completed(match &appended {
            Ok(()) => Ok(()),
            Err(error) => Err(io::Error::other(error.to_string())),
        });
        appended
    }

    async fn truncate_after(&mut self, last_kept: Option<LogId>) -> io::Result<()> {
        self.write(move |disk| disk.truncate(last_kept.next_index()))
            .await
    }

    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
        self.write(move |disk| disk.purge(&upto)).await
    }
}
