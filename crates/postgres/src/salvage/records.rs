//! Reads pg_waldump's text, and collects the lost commits. The descriptions of records changed in PostgreSQL 16.

use std::collections::HashMap;

use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::Offset;
use primacy_model::Lsn;

/// A transaction id. The ids wrap around.
pub(super) type Xid = u32;

pub(super) fn precedes(a: Xid, b: Xid) -> bool {
    a.wrapping_sub(b).cast_signed() < 0
}

/// Returns the later of two ids.
pub(super) fn latest(known: Option<Xid>, xid: Xid) -> Option<Xid> {
    known.filter(|it| precedes(xid, *it)).or(Some(xid))
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Record<'a> {
    pub(super) manager: &'a str,
    pub(super) xid: Xid,
    pub(super) lsn: Lsn,
    /// Such as `COMMIT` or `INSERT+INIT`.
    pub(super) kind: &'a str,
    pub(super) details: &'a str,
}

impl<'a> Record<'a> {
    /// Parses `rmgr: Heap  len (rec/tot): 59/ 59, tx: 735, lsn: 0/03000028, prev 0/02000100, desc: INSERT off 1 …`.
    pub(super) fn parse(line: &'a str) -> Option<Self> {
        let (manager, rest) = line.strip_prefix("rmgr: ")?.split_once(' ')?;
        let (xid, rest) = rest.split_once(", tx:")?.1.split_once(", lsn: ")?;
        let (lsn, rest) = rest.split_once(',')?;
        let description = rest.split_once(" desc: ")?.1;
        let (kind, details) = description.split_once(' ').unwrap_or((description, ""));
        Some(Record {
            manager,
            xid: xid.trim().parse().ok()?,
            lsn: lsn.parse().ok()?,
            kind,
            details,
        })
    }

    /// Returns the id of the next transaction, if the record lists the running ones.
    pub(super) fn next_xid(&self) -> Option<Xid> {
        let rest = self.details.strip_prefix("nextXid ")?;
        let xid = rest.split(' ').next()?.parse().ok();
        xid.filter(|_| self.kind == "RUNNING_XACTS")
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Commit {
    /// The id of the whole transaction.
    pub(super) xid: Xid,
    pub(super) at: Timestamp,
}

/// The commits after the fork.
#[derive(Debug, Default)]
pub(super) struct Commits {
    pub(super) count: u64,
    /// The commit of each transaction and subtransaction.
    pub(super) by_xid: HashMap<Xid, Commit>,
    pub(super) period: Option<(Timestamp, Timestamp)>,
    /// The first and the last of the ids.
    pub(super) xids: Option<(Xid, Xid)>,
    pub(super) prepared: Vec<Xid>,
    /// The position of the last commit.
    pub(super) last: Lsn,
}

impl Commits {
    /// Adds `COMMIT 2026-01-31 02:17:41.123456 UTC; subxacts: 736 737`, or `COMMIT_PREPARED 735: 2026-…`. Ignores other records.
    pub(super) fn add(&mut self, record: Record<'_>) {
        let (xid, details) = match (record.kind, record.details.split_once(": ")) {
            ("COMMIT", _) => (record.xid, record.details),
            ("COMMIT_PREPARED", Some((xid, rest))) if let Ok(xid) = xid.parse() => {
                self.prepared.push(xid);
                (xid, rest)
            }
            _ => return,
        };
        let time = details.split(" UTC").next().unwrap_or_default();
        let at = (time.parse::<DateTime>()).and_then(|it| Offset::UTC.to_timestamp(it));
        let at = at.unwrap_or_default();
        let subtransactions = details
            .split("; ")
            .find_map(|it| it.strip_prefix("subxacts:"));
        let subtransactions = subtransactions.unwrap_or_default().split_whitespace();
        for id in subtransactions
            .filter_map(|it| it.parse().ok())
            .chain([xid])
        {
            self.by_xid.insert(id, Commit { xid, at });
            self.xids = Some(match self.xids.unwrap_or((id, id)) {
                (first, last) if precedes(id, first) => (id, last),
                (first, last) if precedes(last, id) => (first, id),
                both => both,
            });
        }
        let (first, last) = self.period.unwrap_or((at, at));
        self.period = Some((first.min(at), last.max(at)));
        (self.count, self.last) = (self.count + 1, record.lsn);
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in crate::salvage) fn line(manager: &str, xid: Xid, description: &str) -> String {
        format!(
            "rmgr: {manager:11} len (rec/tot):     34/    34, tx: {xid:10}, lsn: 0/03000028, prev 0/02000100, desc: {description}"
        )
    }

    #[test]
    fn commits_are_counted_with_their_subtransactions_across_a_wraparound() {
        let mut commits = Commits::default();
        for (xid, description) in [
            (
                u32::MAX,
                "COMMIT 2026-01-31 02:17:41.500000 UTC; rels: base/5/1; subxacts: 3 4; inval msgs: catcache 7",
            ),
            (5, "ABORT 2026-01-31 02:17:42.000000 UTC"),
            (0, "COMMIT_PREPARED 6: 2026-01-31 02:17:43.000000 UTC"),
        ] {
            commits.add(Record::parse(&line("Transaction", xid, description)).unwrap());
        }
        assert_eq!((commits.count, commits.xids), (2, Some((u32::MAX, 6))));
        assert_eq!(commits.by_xid[&4].xid, u32::MAX);
        assert_eq!((commits.by_xid.len(), &commits.prepared[..]), (4, &[6][..]));
        let (first, last) = commits.period.unwrap();
        assert_eq!(
            format!("{first} {last}"),
            "2026-01-31T02:17:41.5Z 2026-01-31T02:17:43Z"
        );
    }
}
