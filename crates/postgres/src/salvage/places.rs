//! Finds the places in the tables' files at which lost transactions wrote.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use primacy_model::Lsn;
use serde::{Deserialize, Serialize};

use super::records::{Commits, Record, Xid, latest, precedes};
use super::segments::Segments;
use crate::{Error, OperationLimit, Server};

/// Maximum number of changed rows that are followed. They take some hundred megabytes of memory.
pub(super) const MAX_CHANGES: usize = 10_000_000;

/// A block, and the number of a row in it: PostgreSQL's `ctid`.
pub(super) type Place = (u32, u16);

/// The file of a table. The database of a shared catalog is 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TableFile {
    pub(super) database: u32,
    pub(super) tablespace: u32,
    pub(super) number: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Operation {
    Insert,
    Update,
    Delete,
    /// Both sides have changed the row.
    Conflict,
    /// The table was created or altered.
    Written,
}

/// What lost transactions did in one file.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Changes {
    /// The last versions of rows, each with the place of its version at the fork, if it had one.
    pub(super) new: BTreeMap<Place, Option<Place>>,
    /// Blocks with further new rows, whose numbers the WAL's text omits.
    pub(super) blocks: BTreeSet<u32>,
    /// The versions at the fork, each with the last change of its row.
    pub(super) old: BTreeMap<Place, (Operation, Xid)>,
}

#[derive(Debug, Default)]
pub(super) struct Places {
    pub(super) files: BTreeMap<TableFile, Changes>,
    /// Where each file was created, by database and number. A rewritten table has no heap records.
    pub(super) created: HashMap<(u32, u32), Lsn>,
    /// The leader has given this id and later ones to its own transactions.
    pub(super) first_new_xid: Option<Xid>,
    /// The WAL reaches back to the start of each lost transaction.
    pub(super) is_complete: bool,
    pub(super) changes: usize,
}

impl Server {
    pub(super) async fn find_places(
        &self,
        segments: &Segments,
        fork: Lsn,
        commits: &Commits,
        until: &OperationLimit,
    ) -> Result<Places, Error> {
        // A lost transaction may have begun before the fork. Read back to a record that shows that none of them had an id yet.
        let oldest = commits.xids.unwrap_or_default().0;
        let mut start = None;
        for number in (segments.first..=fork.0 / segments.size).rev() {
            let search = |record: Record<'_>| {
                if record.lsn < fork && record.next_xid().is_some_and(|it| !precedes(oldest, it)) {
                    start = Some(record.lsn);
                }
            };
            let range = (Lsn(number * segments.size), number + 1);
            self.read_records(segments, range, Some("Standby"), search, until)
                .await?;
            if start.is_some() {
                break;
            }
        }
        let mut places = Places {
            is_complete: start.is_some(),
            ..Places::default()
        };
        let range = (start.unwrap_or(Lsn::ZERO), segments.last);
        let add = |record: Record<'_>| _ = places.add(record, fork, commits);
        self.read_records(segments, range, None, add, until).await?;
        Ok(places)
    }
}

impl Places {
    fn add(&mut self, record: Record<'_>, fork: Lsn, commits: &Commits) -> Option<()> {
        let own = (record.xid != 0).then(|| record.xid.wrapping_add(1));
        if let Some(next) = record.next_xid().or(own).filter(|_| record.lsn < fork) {
            self.first_new_xid = latest(self.first_new_xid, next);
        }
        if (record.manager, record.kind) == ("Storage", "CREATE") {
            // `base/5/16384`. A fork other than the main one has a suffix.
            let mut numbers = record.details.trim().rsplit('/').map(|it| it.parse().ok());
            let (number, database) = (numbers.next()??, numbers.next()??);
            self.created.insert((database, number), record.lsn);
        }
        if !record.manager.starts_with("Heap") || !commits.by_xid.contains_key(&record.xid) {
            return None;
        }
        if self.changes >= MAX_CHANGES {
            return None;
        }
        self.changes += 1;
        let (kind, is_new_page) = match record.kind.strip_suffix("+INIT") {
            Some(kind) => (kind, true),
            None => (record.kind, false),
        };
        let mut parts = record.details.split(", blkref #");
        let details = parts.next()?;
        let mut blocks = parts.filter_map(parse_block);
        let (file, block) = blocks.next()?;
        // `off 1`, `off: 1`, `old_off: 1`, or `new off 1`.
        let mut offsets = details.split("off").skip(1).filter_map(first_number);
        let changes = self.files.entry(file).or_default();
        match kind {
            "INSERT" => _ = changes.new.insert((block, offsets.next()?), None),
            "MULTI_INSERT" => {
                let offsets: Vec<u16> = match details.split_once("offsets: [") {
                    Some((_, list)) => list.split(',').filter_map(first_number).collect(),
                    None if is_new_page => (1..=first_number(details)?).collect(),
                    None => return changes.blocks.insert(block).then_some(()),
                };
                self.changes += offsets.len();
                (changes.new).extend(offsets.into_iter().map(|it| ((block, it), None)));
            }
            "DELETE" => {
                _ = changes.replace((block, offsets.next()?), Operation::Delete, record.xid)
            }
            "UPDATE" | "HOT_UPDATE" => {
                let old = (blocks.next().map_or(block, |it| it.1), offsets.next()?);
                let origin = changes.replace(old, Operation::Update, record.xid);
                changes.new.insert((block, offsets.next()?), origin);
            }
            _ => {}
        }
        Some(())
    }
}

impl Changes {
    /// Records that the version at this place has ended. Returns the place of the row's version at the fork.
    fn replace(&mut self, place: Place, operation: Operation, xid: Xid) -> Option<Place> {
        let origin = match self.new.remove(&place) {
            Some(origin) => origin?,
            // The version at the fork has ended before, so this is a row of `blocks`.
            None if self.old.contains_key(&place) => return None,
            None => place,
        };
        self.old.insert(origin, (operation, xid));
        Some(origin)
    }
}

/// Parses `0: rel 1663/5/16384 blk 7 FPW`. A block of another fork yields `None`.
fn parse_block(text: &str) -> Option<(TableFile, u32)> {
    let (file, block) = text.split_once(" rel ")?.1.split_once(" blk ")?;
    let mut numbers = file.split('/').map(|it| it.parse().ok());
    let file = TableFile {
        tablespace: numbers.next()??,
        database: numbers.next()??,
        number: numbers.next()??,
    };
    Some((file, first_number(block)?))
}

fn first_number<T: std::str::FromStr>(text: &str) -> Option<T> {
    let mut numbers = text.split(|it: char| !it.is_ascii_digit());
    numbers.find(|it| !it.is_empty())?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::super::records::tests::line;
    use super::*;

    #[test]
    fn a_chain_of_updates_leads_to_the_version_at_the_fork_in_both_formats() {
        let old_format = [
            "HOT_UPDATE off 1 xmax 7 flags 0x00 ; new off 2 xmax 0, blkref #0: rel 1663/5/99 blk 0 FPW",
            "UPDATE+INIT off 2 xmax 7 flags 0x00 ; new off 1 xmax 0, blkref #0: rel 1663/5/99 blk 4, blkref #1: rel 1663/5/99 blk 0",
            "MULTI_INSERT+INIT 2 tuples flags 0x02, blkref #0: rel 1663/5/99 blk 5",
            "DELETE off 1 flags 0x00 KEYS_UPDATED , blkref #0: rel 1663/5/99 blk 5",
            "DELETE off 9 flags 0x00 KEYS_UPDATED , blkref #0: rel 1663/5/99 blk 0",
        ];
        let new_format = [
            "HOT_UPDATE old_xmax: 7, old_off: 1, old_infobits: [], flags: 0x00, new_xmax: 0, new_off: 2, blkref #0: rel 1663/5/99 blk 0",
            "UPDATE old_xmax: 7, old_off: 2, old_infobits: [], flags: 0x00, new_xmax: 0, new_off: 1, blkref #0: rel 1663/5/99 blk 4, \
             blkref #1: rel 1663/5/99 blk 0, blkref #2: rel 1663/5/99 fork vm blk 0",
            "MULTI_INSERT ntuples: 2, flags: 0x02, offsets: [1, 2], blkref #0: rel 1663/5/99 blk 5",
            "DELETE xmax: 7, off: 1, infobits: [KEYS_UPDATED], flags: 0x00, blkref #0: rel 1663/5/99 blk 5",
            "DELETE xmax: 7, off: 9, infobits: [KEYS_UPDATED], flags: 0x00, blkref #0: rel 1663/5/99 blk 0",
        ];
        let mut commits = Commits::default();
        let commit = line("Transaction", 7, "COMMIT 2026-01-31 02:17:41.000000 UTC");
        commits.add(Record::parse(&commit).unwrap());
        let expected = Changes {
            new: [((4, 1), Some((0, 1))), ((5, 2), None)].into(),
            blocks: BTreeSet::new(),
            old: [
                ((0, 1), (Operation::Update, 7)),
                ((0, 9), (Operation::Delete, 7)),
            ]
            .into(),
        };
        for descriptions in [old_format, new_format] {
            let mut places = Places::default();
            for (description, xid) in descriptions.iter().flat_map(|it| [(it, 7), (it, 8)]) {
                let line = line("Heap", xid, description);
                places.add(Record::parse(&line).unwrap(), Lsn::ZERO, &commits);
            }
            assert_eq!(Vec::from_iter(places.files.values()), [&expected]);
        }
    }
}
