//! This member's in-memory copy of the state machine.
//!
//! At startup it is rebuilt from the last snapshot and the later log entries. The log is purged only up to a durable snapshot.

use std::io;
use std::sync::{Arc, OnceLock};

use futures_util::{Stream, TryStreamExt};
use openraft::EntryPayload;
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use parking_lot::Mutex;
use tokio::sync::broadcast;

use crate::command::Answer;
use crate::disk::{Disk, DiskError, StoredSnapshot};
use crate::log::blocking;
use crate::machine::{Event, State};
use crate::members::Membership;
use crate::types::{Group, LogId, Snapshot, SnapshotMeta};

/// Maximum changes by which a watcher may lag before it must read the store again. This covers several passes of a large cluster.
const WATCH_BACKLOG: usize = 1024;

/// A notification for watchers.
#[derive(Clone, Debug)]
pub(crate) enum Notice {
    Changed(Arc<Event>),
    /// A snapshot replaced the state.
    Replaced,
}

/// A handle on the copy.
#[derive(Clone)]
pub(crate) struct Replica {
    disk: Arc<Disk>,
    copy: Arc<Mutex<Copy>>,
    group: Arc<OnceLock<String>>,
    notices: broadcast::Sender<Notice>,
}

#[derive(Clone, Default)]
struct Copy {
    state: State,
    applied: Option<LogId>,
    membership: Membership,
}

impl Replica {
    /// Loads the last snapshot. openraft applies the later log entries.
    pub(crate) fn load(disk: Arc<Disk>) -> Result<Replica, DiskError> {
        let (notices, _) = broadcast::channel(WATCH_BACKLOG);
        Self::load_for(disk, notices)
    }

    /// Like [`Self::load`], for a new incarnation. Existing watchers carry over.
    pub(crate) fn load_again(&self, disk: Arc<Disk>) -> Result<Replica, DiskError> {
        let replica = Self::load_for(disk, self.notices.clone())?;
        replica.announce_replacement();
        Ok(replica)
    }

    fn load_for(disk: Arc<Disk>, notices: broadcast::Sender<Notice>) -> Result<Replica, DiskError> {
        let copy = disk.snapshot()?.map_or_else(Copy::default, |stored| Copy {
            state: stored.state,
            applied: stored.meta.last_log_id,
            membership: stored.meta.last_membership,
        });
        let group = disk.group()?.map_or_else(OnceLock::new, OnceLock::from);
        Ok(Replica {
            disk,
            copy: Arc::new(Mutex::new(copy)),
            group: Arc::new(group),
            notices,
        })
    }

    /// Reads the state as applied so far.
    pub(crate) fn read<T>(&self, look: impl FnOnce(&State) -> T) -> T {
        look(&self.copy.lock().state)
    }

    pub(crate) fn applied(&self) -> Option<LogId> {
        self.copy.lock().applied
    }

    /// Makes every watcher read the store again.
    pub(crate) fn announce_replacement(&self) {
        self.announce(Notice::Replaced);
    }

    pub(crate) fn announce(&self, notice: Notice) {
        // There may be no watchers.
        let _ = self.notices.send(notice);
    }

    pub(crate) fn subscribe(&self) -> broadcast::Receiver<Notice> {
        self.notices.subscribe()
    }

    /// Returns the group's name. Once known, it persists across restarts.
    pub(crate) fn group(&self) -> Option<String> {
        self.group.get().cloned()
    }

    async fn learn_group(&self) -> io::Result<()> {
        match self.read(|state| state.group.clone()) {
            Some(group) => self.name_group(group).await,
            None => Ok(()),
        }
    }

    /// Saves the group's name, unless one is known.
    pub(crate) async fn name_group(&self, group: String) -> io::Result<()> {
        if self.group.get().is_some() {
            return Ok(());
        }
        let name = group.clone();
        blocking(&self.disk, move |disk| disk.save_group(&name)).await?;
        self.group.get_or_init(|| group);
        Ok(())
    }

    fn notify(&self, events: Vec<Event>) {
        for event in events {
            self.announce(Notice::Changed(Arc::new(event)));
        }
    }
}

impl RaftStateMachine<Group> for Replica {
    type SnapshotData = State;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, Membership)> {
        let copy = self.copy.lock();
        Ok((copy.applied, copy.membership.clone()))
    }

    async fn apply<S>(&mut self, entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Group>>> + Unpin + Send,
    {
        let entries: Vec<_> = entries.try_collect().await?;
        let mut events = Vec::new();
        let mut answers = Vec::new();
        {
            let mut copy = self.copy.lock();
            for (entry, responder) in entries {
                copy.applied = Some(entry.log_id);
                let answer = match entry.payload {
                    EntryPayload::Blank => Answer::Noted,
                    EntryPayload::Normal(command) => {
                        copy.state.apply(entry.log_id.index, command, &mut events)
                    }
                    EntryPayload::Membership(membership) => {
                        copy.membership = Membership::new(Some(entry.log_id), membership);
                        Answer::Noted
                    }
                };
                answers.extend(responder.map(|responder| (responder, answer)));
            }
        }
        self.learn_group().await?;
        self.notify(events);
        for (responder, answer) in answers {
            responder.send(answer);
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        Builder {
            disk: self.disk.clone(),
            copy: self.copy.lock().clone(),
        }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, state: State) -> io::Result<()> {
        let stored = save(
            &self.disk,
            StoredSnapshot {
                meta: meta.clone(),
                state,
            },
        )
        .await?;
        *self.copy.lock() = Copy {
            state: stored.state,
            applied: stored.meta.last_log_id,
            membership: stored.meta.last_membership,
        };
        self.learn_group().await?;
        self.announce_replacement();
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        let stored = blocking(&self.disk, Disk::snapshot).await?;
        Ok(stored.map(|stored| Snapshot {
            meta: stored.meta,
            snapshot: stored.state,
        }))
    }
}

/// Saves the state as it was when the builder was created.
pub(crate) struct Builder {
    disk: Arc<Disk>,
    copy: Copy,
}

impl RaftSnapshotBuilder<Group> for Builder {
    type SnapshotData = State;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let Copy {
            state,
            applied,
            membership,
        } = self.copy.clone();
        let meta = SnapshotMeta {
            last_log_id: applied,
            last_membership: membership,
        };
        let stored = save(&self.disk, StoredSnapshot { meta, state }).await?;
        Ok(Snapshot {
            meta: stored.meta,
            snapshot: stored.state,
        })
    }
}

/// Returns the snapshot once it is on the disk.
async fn save(disk: &Arc<Disk>, stored: StoredSnapshot) -> io::Result<StoredSnapshot> {
    blocking(disk, move |disk| {
        disk.save_snapshot(&stored).map(|()| stored)
    })
    .await
}
