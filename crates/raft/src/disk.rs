//! The member's file, which holds its vote, log, and snapshot. Every write is durable when it returns.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, OpenOptions};
use std::io::ErrorKind;
use std::ops::RangeBounds;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use openraft::alias::EntryPayloadOf;
use openraft::{BasicNode, EntryPayload};
use parking_lot::{Mutex, RwLock};
use redb::{
    CompactionMode, Database, DatabaseError, ReadableDatabase, ReadableTable, TableDefinition,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::RaftError;
use crate::command::{Action, Command};
use crate::config::node_id;
use crate::level::{LEVEL, is_zero};
use crate::machine::State;
use crate::members::Membership;
use crate::types::{Entry, Group, LeaderId, LogId, SnapshotMeta, Vote};

/// The newest format. Format 2 may contain what members of level 0 do not understand ([`crate::level`]); otherwise it is
/// format 1. A file gets format 2 together with the first such content, so that an older release refuses it.
const FORMAT: u64 = 2;
const FIRST_FORMAT: u64 = 1;
const MAGIC: &str = "primacy-raft";

/// The store holds a few hundred kilobytes, so redb's default cache of one gigabyte is too large.
const CACHE_BYTES: usize = 2 << 20;

/// Beyond this size the file is compacted when it is opened: ten times what a snapshot and a full log of
/// ordinary entries take.
const COMPACT_BYTES: u64 = 16 << 20;

/// Maximum duration of a write before the member reports its disk. No election waits that long for a vote.
const HANG_TIMEOUT: Duration = Duration::from_secs(5);

/// A substring of every encoded membership entry.
const MEMBERSHIP: &[u8] = b"\"Membership\"";

const META: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("meta");
const LOG: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("log");

/// How many changes the file of each member has had, by the member's address. Members exchange these counts: a file that
/// has had fewer changes than another member remembers is old.
pub(crate) type Changes = BTreeMap<String, u64>;

/// The open file.
pub(crate) struct Disk {
    path: PathBuf,
    /// The address of the member that the file belongs to.
    member: String,
    /// The durable change count of this file, and the highest known counts of the other members' files. The next write or
    /// [`Disk::save_changes`] saves the latter.
    changes: Mutex<Changes>,
    /// Held from the beginning of a transaction until its count is known: the next one must not write an older count.
    writing: Mutex<()>,
    /// The start of the write that is in progress.
    write_began: Mutex<Option<Instant>>,
    /// The time that tests add to each write.
    #[cfg(test)]
    pub(crate) write_delay: Mutex<Duration>,
    /// The error of the first failed write. redb refuses all later ones.
    failure: OnceLock<String>,
    /// `None` after closing. Remaining users then get errors, and the file lock is released.
    db: RwLock<Option<Database>>,
}

/// A failed file access. It becomes an openraft storage error or a startup error.
#[derive(Debug, thiserror::Error)]
#[error("{path}: {reason}")]
pub(crate) struct DiskError {
    path: PathBuf,
    reason: String,
}

impl From<DiskError> for std::io::Error {
    fn from(error: DiskError) -> Self {
        Self::other(error)
    }
}

/// A member's vote and log position. Members of release 0.1.0 neither send nor read `group` and `changes`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PersistentState {
    pub(crate) vote: Option<Vote>,
    pub(crate) last_log: Option<LogId>,
    /// The entry that a member must catch up to after its file was lost or old. Until it has applied this entry, it must not vote for a
    /// candidate that lacks the entry.
    pub(crate) recovering: Option<LogId>,
    /// The group's name, if the member knows it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) group: Option<String>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) changes: Changes,
    /// The member's feature level; see [`crate::level`].
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(crate) level: u32,
    /// The feature level that the group has recorded, as far as this member has applied the log.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(crate) group_level: u32,
    /// The version of the member's executable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) release: Option<String>,
    /// The site of the member's host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) site: Option<String>,
    /// The last membership in the log, committed or not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) membership: Option<Membership>,
    /// The last entry that was applied: it and those before it are committed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) applied: Option<LogId>,
    /// The former groups that the member's group has replaced.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) replaced: BTreeSet<String>,
    /// The replaced groups that the host has recorded. Unlike `replaced`, this does not mean that it is a member of the new group.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) given_up: BTreeSet<String>,
    /// The hosts that were given up with those groups.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) lost: BTreeSet<String>,
    /// The file is fresh, but the host has had a store before. No host that knows this creates a store.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) had_store: bool,
    /// Why the member cannot store entries, although it responds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) disk_failure: Option<String>,
    /// The hosts that have not answered the member's last probe.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) silent: BTreeSet<String>,
}

impl PersistentState {
    /// Returns true if the file has neither a vote nor a log entry.
    pub(crate) fn is_fresh(&self) -> bool {
        self.vote.is_none() && self.last_log.is_none()
    }

    /// Returns whether the member can help to commit an entry and to elect a leader.
    pub(crate) fn is_able(&self) -> bool {
        self.recovering.is_none() && self.disk_failure.is_none()
    }

    /// Returns true if the log has more than the first entry, which every member writes by itself.
    pub(crate) fn is_founded(&self) -> bool {
        self.last_log.is_some_and(|log| log.index > 0)
    }

    /// Whether this member knows more changes of `member`'s file than `own`, which `member` read from that file.
    pub(crate) fn counts_more_changes(&self, member: &str, own: &PersistentState) -> bool {
        self.changes.get(member) > own.changes.get(member)
    }

    /// Whether this member has entries or a vote that `member` itself must have made, and that are missing in `own`, which
    /// `member` read from its file. A leader and a candidate save them before they send them.
    pub(crate) fn has_later_work_of(&self, member: &str, own: &PersistentState) -> bool {
        let made = |node: u64| node == node_id(member);
        let log = self.last_log.filter(|log| made(log.leader_id.node_id));
        let vote = self.vote.filter(|vote| made(vote.leader_id.node_id));
        let term = |vote: Vote| vote.leader_id.term;
        log > own.last_log || vote.map(term) > own.vote.map(term)
    }
}

#[derive(Serialize, Deserialize)]
struct Header {
    magic: String,
    format: u64,
    member: String,
    members: Vec<String>,
}

/// A snapshot as it is stored.
#[derive(Serialize, Deserialize)]
pub(crate) struct StoredSnapshot {
    pub(crate) meta: SnapshotMeta,
    pub(crate) state: State,
}

impl Disk {
    /// Opens or creates this member's file.
    pub(crate) fn open(dir: &Path, member: &str, members: &[String]) -> Result<Disk, RaftError> {
        let path = dir.join(file_name(member));
        make_file(dir, &path).map_err(|error| RaftError::DataDir {
            path: dir.to_owned(),
            error,
        })?;
        if let Some(reason) = crate::integrity::damage(&path) {
            return Err(RaftError::Damaged { path, reason });
        }
        let mut db = Database::builder()
            .set_cache_size(CACHE_BYTES)
            .create(&path)
            .map_err(|error| open_error(&path, error))?;
        if fs::metadata(&path).is_ok_and(|file| file.len() > COMPACT_BYTES)
            && let Err(error) = db.compact(CompactionMode::Balanced)
        {
            tracing::warn!("raft: {} was not compacted: {error}", path.display());
        }
        let disk = Disk {
            path,
            member: member.into(),
            changes: Mutex::default(),
            writing: Mutex::default(),
            write_began: Mutex::default(),
            #[cfg(test)]
            write_delay: Mutex::default(),
            failure: OnceLock::new(),
            db: RwLock::new(Some(db)),
        };
        let changes = disk.get("changes").map_err(disk_error)?;
        *disk.changes.lock() = changes.unwrap_or_default();
        disk.check_header(member, members)?;
        Ok(disk)
    }

    /// Releases the file.
    pub(crate) fn close(&self) {
        self.db.write().take();
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    fn check_header(&self, member: &str, members: &[String]) -> Result<(), RaftError> {
        match self.get::<Header>("header").map_err(disk_error)? {
            None => {
                let header = Header {
                    magic: MAGIC.into(),
                    format: FIRST_FORMAT,
                    member: member.into(),
                    members: members.into(),
                };
                self.write(|txn| {
                    put(txn, "header", &header)?;
                    txn.open_table(LOG)?;
                    Ok(())
                })
                .map_err(disk_error)
            }
            Some(header) if header.magic != MAGIC || header.format > FORMAT => {
                Err(RaftError::Format {
                    path: self.path.clone(),
                    found: format!("{} {}", header.magic, header.format),
                    expected: FORMAT,
                })
            }
            // The configured members may differ if the file is fresh, or if the group is established and its log defines the membership.
            Some(header)
                if header.member == member
                    && (header.members == members
                        || self.is_independent().map_err(disk_error)?) =>
            {
                Ok(())
            }
            Some(header) => Err(RaftError::Foreign {
                path: self.path.clone(),
                found: format!("member {} of {}", header.member, header.members.join(", ")),
                expected: format!("member {member} of {}", members.join(", ")),
            }),
        }
    }

    #[cfg(test)]
    pub(crate) fn format(&self) -> Result<u64, DiskError> {
        let header = self.get::<Header>("header")?;
        Ok(header.map_or(0, |header| header.format))
    }

    /// Whether the file does not depend on the members that the configuration listed when it was created.
    fn is_independent(&self) -> Result<bool, DiskError> {
        Ok(self.group()?.is_some() || self.standing()?.is_fresh())
    }

    /// Returns the last membership in the log or snapshot.
    pub(crate) fn membership(&self) -> Result<Option<Membership>, DiskError> {
        let logged = self.read(|txn| {
            for row in txn.open_table(LOG)?.iter()?.rev() {
                let (_, bytes) = row?;
                // Avoid decoding the other entries, which are numerous and may be large.
                let text = bytes.value();
                if text
                    .windows(MEMBERSHIP.len())
                    .any(|part| part == MEMBERSHIP)
                    && let Entry {
                        log_id,
                        payload: EntryPayload::Membership(membership),
                    } = decode(text)?
                {
                    return Ok(Some(Membership::new(Some(log_id), membership)));
                }
            }
            Ok(None)
        })?;
        Ok(match logged {
            Some(membership) => Some(membership),
            None => self
                .snapshot()?
                .map(|snapshot| snapshot.meta.last_membership),
        })
    }

    pub(crate) fn standing(&self) -> Result<PersistentState, DiskError> {
        Ok(PersistentState {
            vote: self.vote()?,
            last_log: self.last_log()?,
            recovering: self.get::<Option<LogId>>("recovering")?.flatten(),
            group: self.group()?,
            changes: self.changes.lock().clone(),
            level: LEVEL,
            ..PersistentState::default()
        })
    }

    /// Remembers how many changes the other members' files have had.
    pub(crate) fn learn_changes(&self, known: &Changes) {
        let mut changes = self.changes.lock();
        for (member, count) in known.iter().filter(|(member, _)| **member != self.member) {
            let highest = changes.entry(member.clone()).or_default();
            *highest = (*highest).max(*count);
        }
    }

    /// The counts of changes that this file contains.
    pub(crate) fn saved_changes(&self) -> Result<Changes, DiskError> {
        Ok(self.get("changes")?.unwrap_or_default())
    }

    /// Saves the change counts of the other members' files. This write is not counted, or the members would exchange and save new counts
    /// forever.
    pub(crate) fn save_changes(&self) -> Result<(), DiskError> {
        self.with_writer(|db| {
            let txn = db.begin_write()?;
            put(&txn, "changes", &*self.changes.lock())?;
            Ok(txn.commit()?)
        })
    }

    /// Atomically adopts the vote and catch-up target learned from the other members, after the file was lost or old. `changes` is the
    /// highest change count that any member remembers for this file.
    pub(crate) fn adopt(
        &self,
        vote: Option<Vote>,
        recovering: Option<LogId>,
        changes: u64,
    ) -> Result<(), DiskError> {
        self.write_after(changes, |txn| {
            if let Some(vote) = vote {
                put(txn, "vote", &vote)?;
            }
            put(txn, "recovering", &recovering)
        })
    }

    /// Writes the first entry of a new group. Each of `members` writes an identical one, so that no log is ahead of another in the first
    /// election. The entry that openraft would write differs, because it names its writer.
    pub(crate) fn write_first_entry(&self, members: &[String]) -> Result<(), DiskError> {
        let entry = Entry {
            log_id: LogId::new(
                LeaderId {
                    term: 0,
                    node_id: 0,
                },
                0,
            ),
            payload: first_membership(members),
        };
        self.write(|txn| {
            txn.open_table(LOG)?
                .insert(0, serde_json::to_vec(&entry)?.as_slice())?;
            Ok(())
        })
    }

    /// Makes this member the only one of a new group, which keeps everything in this file ([`crate::recovery`]).
    /// `former` names the group that it replaces, if the file does not.
    pub(crate) fn create_group(&self, group: &str, former: Option<&str>) -> Result<(), DiskError> {
        let (vote, last) = (self.vote()?, self.last_log()?);
        let mut given_up = self.given_up()?;
        given_up.extend(
            self.group()?
                .or(former.map(str::to_owned))
                .filter(|it| it != group),
        );
        let id = node_id(&self.member);
        let terms = [
            vote.map(|vote| vote.leader_id.term),
            last.map(|log| log.leader_id.term),
        ];
        let term = terms.into_iter().flatten().max().unwrap_or_default() + 1;
        let next = last.map_or(0, |log| log.index + 1);
        let replace = |group: &str| Command {
            reign: 0,
            at: 0,
            action: Action::Replace {
                group: group.to_owned(),
            },
            level: LEVEL,
        };
        let names = former.filter(|_| last.is_none()).into_iter().chain([group]);
        let mut commands: Vec<Command> = names.map(replace).collect();
        commands.extend(crate::invalidation::commands(
            self,
            group,
            next + commands.len() as u64,
        )?);
        let payloads = (commands.into_iter())
            .map(EntryPayload::Normal)
            .chain([first_membership(std::slice::from_ref(&self.member))]);
        self.write(|txn| {
            raise_format(txn, LEVEL)?;
            let mut log = txn.open_table(LOG)?;
            for (index, payload) in (next..).zip(payloads) {
                let log_id = LogId::new(LeaderId { term, node_id: id }, index);
                let entry = Entry { log_id, payload };
                log.insert(index, serde_json::to_vec(&entry)?.as_slice())?;
            }
            drop(log);
            put(txn, "vote", &Vote::new(term, id))?;
            put(txn, "recovering", &None::<LogId>)?;
            put(txn, "given_up", &given_up)?;
            put(txn, "group", &group)
        })
    }

    /// The groups that an operator has replaced: see [`crate::given_up`].
    pub(crate) fn given_up(&self) -> Result<BTreeSet<String>, DiskError> {
        Ok(self.get("given_up")?.unwrap_or_default())
    }

    pub(crate) fn save_given_up(&self, groups: &BTreeSet<String>) -> Result<(), DiskError> {
        self.write(|txn| put(txn, "given_up", groups))
    }

    /// Copies the file, and then removes the group's data from it. Unlike a move, this has no moment without the record of `given_up`.
    pub(crate) fn set_aside(&self, given_up: &BTreeSet<String>) -> Result<(), DiskError> {
        if self.standing()?.is_fresh() && self.group()?.is_none() {
            return Ok(());
        }
        let copy = self.path.with_extension("former");
        self.with_writer(|_| {
            fs::copy(&self.path, &copy)?;
            Ok(File::open(&copy)?.sync_all()?)
        })?;
        self.write(|txn| {
            txn.delete_table(LOG)?;
            txn.open_table(LOG)?;
            txn.open_table(META)?.retain(|key, _| key == "header")?;
            put(txn, "given_up", given_up)
        })?;
        tracing::info!(
            "raft: the former data of {} is now in {}",
            self.member,
            copy.display()
        );
        Ok(())
    }

    /// Records that the member has caught up.
    pub(crate) fn recovered(&self) -> Result<(), DiskError> {
        self.write(|txn| put(txn, "recovering", &None::<LogId>))
    }

    pub(crate) fn vote(&self) -> Result<Option<Vote>, DiskError> {
        self.get("vote")
    }

    pub(crate) fn save_vote(&self, vote: &Vote) -> Result<(), DiskError> {
        self.write(|txn| put(txn, "vote", vote))
    }

    /// Prevents openraft from resuming this member's leadership after a restart. If the file is old, other members have entries of that
    /// term that this member has lost. They would receive different entries at the same positions.
    pub(crate) fn give_up_leadership(&self) -> Result<(), DiskError> {
        match self.vote()? {
            Some(vote) if vote.committed && vote.leader_id.node_id == node_id(&self.member) => {
                self.save_vote(&Vote::new(vote.leader_id.term, vote.leader_id.node_id))
            }
            _ => Ok(()),
        }
    }

    pub(crate) fn purged(&self) -> Result<Option<LogId>, DiskError> {
        self.get("purged")
    }

    /// The last entry, or the last one purged when there is none.
    pub(crate) fn last_log(&self) -> Result<Option<LogId>, DiskError> {
        let last = self.read(|txn| {
            let log = txn.open_table(LOG)?;
            let last = log.last()?;
            last.map(|(_, bytes)| decode::<EntryHead>(bytes.value()))
                .transpose()
        })?;
        Ok(match last {
            Some(head) => Some(head.log_id),
            None => self.purged()?,
        })
    }

    pub(crate) fn entries<T: DeserializeOwned>(
        &self,
        range: impl RangeBounds<u64>,
    ) -> Result<Vec<T>, DiskError> {
        self.read(|txn| {
            let log = txn.open_table(LOG)?;
            let range = (range.start_bound().cloned(), range.end_bound().cloned());
            log.range(range)?
                .map(|row| decode(row?.1.value()))
                .collect()
        })
    }

    /// Appends encoded entries. `level` is the highest feature level that they require.
    pub(crate) fn append(&self, entries: &[(u64, Vec<u8>)], level: u32) -> Result<(), DiskError> {
        self.write(|txn| {
            raise_format(txn, level)?;
            let mut log = txn.open_table(LOG)?;
            for (index, entry) in entries {
                log.insert(index, entry.as_slice())?;
            }
            Ok(())
        })
    }

    /// Removes everything from this index on.
    pub(crate) fn truncate(&self, from: u64) -> Result<(), DiskError> {
        self.write(|txn| Ok(txn.open_table(LOG)?.retain_in(from.., |_, _| false)?))
    }

    /// Removes everything up to this entry.
    pub(crate) fn purge(&self, upto: &LogId) -> Result<(), DiskError> {
        self.write(|txn| {
            txn.open_table(LOG)?
                .retain_in(..=upto.index, |_, _| false)?;
            put(txn, "purged", upto)
        })
    }

    pub(crate) fn snapshot(&self) -> Result<Option<StoredSnapshot>, DiskError> {
        self.get("snapshot")
    }

    /// Saves the snapshot, unless the file has a newer one. The leader's snapshot may arrive while this member builds its own, and the
    /// log is then purged up to the newer one.
    pub(crate) fn save_snapshot(&self, snapshot: &StoredSnapshot) -> Result<(), DiskError> {
        self.write(|txn| {
            let saved = txn
                .open_table(META)?
                .get("snapshot")?
                .map(|bytes| decode::<SnapshotHead>(bytes.value()));
            if saved.transpose()?.and_then(|it| it.meta.last_log_id) > snapshot.meta.last_log_id {
                return Ok(());
            }
            raise_format(txn, snapshot.state.level)?;
            put(txn, "snapshot", snapshot)
        })
    }

    /// The name of the group that this member belongs to, once it is known.
    pub(crate) fn group(&self) -> Result<Option<String>, DiskError> {
        self.get("group")
    }

    pub(crate) fn save_group(&self, group: &str) -> Result<(), DiskError> {
        self.write(|txn| put(txn, "group", &group))
    }

    fn get<T: DeserializeOwned>(&self, key: &str) -> Result<Option<T>, DiskError> {
        self.read(|txn| match txn.open_table(META) {
            Ok(meta) => meta
                .get(key)?
                .map(|bytes| decode(bytes.value()))
                .transpose(),
            Err(redb::TableError::TableDoesNotExist(_)) => Ok(None),
            Err(error) => Err(error.into()),
        })
    }

    fn read<T>(
        &self,
        work: impl FnOnce(&redb::ReadTransaction) -> Result<T, Failure>,
    ) -> Result<T, DiskError> {
        self.with(|db| work(&db.begin_read()?))
    }

    /// One durable transaction.
    fn write<T>(
        &self,
        work: impl FnOnce(&redb::WriteTransaction) -> Result<T, Failure>,
    ) -> Result<T, DiskError> {
        self.write_after(0, work)
    }

    /// Like [`Self::write`], and also raises the change count above `earlier`.
    fn write_after<T>(
        &self,
        earlier: u64,
        work: impl FnOnce(&redb::WriteTransaction) -> Result<T, Failure>,
    ) -> Result<T, DiskError> {
        self.with_writer(|db| {
            let txn = db.begin_write()?;
            let done = work(&txn)?;
            let mut changes = self.changes.lock().clone();
            let own = changes.entry(self.member.clone()).or_default();
            *own = earlier.max(*own) + 1;
            let own = *own;
            put(&txn, "changes", &changes)?;
            txn.commit()?;
            // Other members may learn of this number only now that it is on the disk.
            self.changes.lock().insert(self.member.clone(), own);
            Ok(done)
        })
    }

    /// Runs one write at a time, and records its start.
    fn with_writer<T>(
        &self,
        work: impl FnOnce(&Database) -> Result<T, Failure>,
    ) -> Result<T, DiskError> {
        let _writing = self.writing.lock();
        *self.write_began.lock() = Some(Instant::now());
        #[cfg(test)]
        std::thread::sleep(*self.write_delay.lock());
        let written = self.with(work);
        *self.write_began.lock() = None;
        written.inspect_err(|error| {
            self.failure.get_or_init(|| error.to_string());
        })
    }

    /// Returns why this file takes no writes, if so.
    pub(crate) fn failure(&self) -> Option<String> {
        let hangs = self.write_duration() > HANG_TIMEOUT;
        let hang = hangs.then(|| format!("a write to {} hangs", self.path.display()));
        self.failure.get().cloned().or(hang)
    }

    /// Returns how long the write in progress has taken so far, or zero if there is none.
    pub(crate) fn write_duration(&self) -> Duration {
        self.write_began
            .lock()
            .map_or(Duration::ZERO, |began| began.elapsed())
    }

    fn with<T>(&self, work: impl FnOnce(&Database) -> Result<T, Failure>) -> Result<T, DiskError> {
        let guard = self.db.read();
        let result = guard
            .as_ref()
            .ok_or_else(|| Failure::from("the file is closed"))
            .and_then(work);
        result.map_err(|reason| DiskError {
            path: self.path.clone(),
            reason: explain(&reason.to_string()),
        })
    }
}

/// Returns the entry that makes these members the voters.
fn first_membership(members: &[String]) -> EntryPayloadOf<Group> {
    let nodes = members.iter().map(|it| (node_id(it), BasicNode::new(it)));
    EntryPayload::Membership(BTreeMap::from_iter(nodes).into())
}

fn disk_error(error: DiskError) -> RaftError {
    RaftError::Disk {
        path: error.path,
        reason: error.reason,
    }
}

type Failure = Box<dyn std::error::Error + Send + Sync>;

/// The id of an entry, decoded without the payload.
#[derive(Deserialize)]
struct EntryHead {
    log_id: LogId,
}

/// A [`StoredSnapshot`], decoded without the state.
#[derive(Deserialize)]
struct SnapshotHead {
    meta: SnapshotMeta,
}

/// Gives the file the format that contents of this level need.
fn raise_format(txn: &redb::WriteTransaction, level: u32) -> Result<(), Failure> {
    if level == 0 {
        return Ok(());
    }
    let header = txn
        .open_table(META)?
        .get("header")?
        .map(|bytes| decode::<Header>(bytes.value()));
    match header.transpose()? {
        Some(header) if header.format < FORMAT => put(
            txn,
            "header",
            &Header {
                format: FORMAT,
                ..header
            },
        ),
        _ => Ok(()),
    }
}

fn put(txn: &redb::WriteTransaction, key: &str, value: &impl Serialize) -> Result<(), Failure> {
    let bytes = serde_json::to_vec(value)?;
    txn.open_table(META)?.insert(key, bytes.as_slice())?;
    Ok(())
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Failure> {
    Ok(serde_json::from_slice(bytes)?)
}

/// `10.0.0.1_5010.raft`: several members may share a directory, and an address names at most one file.
pub(crate) fn file_name(member: &str) -> String {
    let plain = |c: char| {
        if c.is_ascii_alphanumeric() || c == '.' || c == '-' {
            c
        } else {
            '_'
        }
    };
    format!("{}.raft", member.chars().map(plain).collect::<String>())
}

/// Creates the file with mode 0600 if it is missing, and syncs the directory.
fn make_file(dir: &Path, path: &Path) -> std::io::Result<()> {
    fs::create_dir_all(dir)?;
    OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(path)?;
    // The directory may be new. The member may not be permitted to read its parent.
    let _ = File::open(dir.join("..")).and_then(|parent| parent.sync_all());
    File::open(dir)?.sync_all()
}

fn open_error(path: &Path, error: DatabaseError) -> RaftError {
    let path = path.to_owned();
    match error {
        DatabaseError::DatabaseAlreadyOpen => RaftError::InUse { path },
        DatabaseError::UpgradeRequired(version) => RaftError::Format {
            path,
            found: format!("redb {version}"),
            expected: FORMAT,
        },
        DatabaseError::Storage(redb::StorageError::Corrupted(reason)) => {
            RaftError::Damaged { path, reason }
        }
        DatabaseError::Storage(redb::StorageError::Io(error))
            if matches!(
                error.kind(),
                ErrorKind::InvalidData | ErrorKind::UnexpectedEof
            ) =>
        {
            RaftError::Damaged {
                path,
                reason: error.to_string(),
            }
        }
        error => RaftError::Disk {
            path,
            reason: explain(&error.to_string()),
        },
    }
}

/// Adds what to do about a full disk.
fn explain(reason: &str) -> String {
    let full = format!("(os error {})", rustix::io::Errno::NOSPC.raw_os_error());
    match reason.contains(&full) {
        true => format!("{reason}: free some space, and this member takes part again"),
        false => reason.to_owned(),
    }
}
