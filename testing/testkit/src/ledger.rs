//! Records the outcomes of the writers' transactions, and checks for lost commits and split brain.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use crate::sql;

/// The table that all writers insert into.
pub const CREATE_TABLE: &str = "create table if not exists ledger (writer int, seq bigint, at timestamptz default clock_timestamp(), \
     primary key (writer, seq))";

/// The identity of one written transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Entry {
    pub writer: i32,
    pub seq: i64,
}

/// A commit that a server acknowledged.
#[derive(Debug, Clone, Copy)]
pub struct Acknowledged {
    pub entry: Entry,
    /// When the transaction was sent.
    pub sent: Instant,
    /// When the acknowledgement arrived.
    pub at: Instant,
    /// The port that the committing server reported.
    pub port: i32,
    /// The timeline that it committed on.
    pub timeline: u32,
}

/// The outcomes of all transactions.
#[derive(Debug, Default)]
pub struct Ledger {
    pub acknowledged: Vec<Acknowledged>,
    /// Transactions with an unknown outcome.
    pub unknown: BTreeSet<Entry>,
}

impl Ledger {
    /// Adds another writer's entries.
    pub fn merge(&mut self, other: Ledger) {
        self.acknowledged.extend(other.acknowledged);
        self.unknown.extend(other.unknown);
        self.acknowledged
            .sort_by_key(|acknowledged| acknowledged.at);
    }

    /// The longest time between two acknowledgements.
    pub fn longest_outage(&self) -> Duration {
        let pairs = self
            .acknowledged
            .iter()
            .zip(self.acknowledged.iter().skip(1));
        pairs
            .map(|(earlier, later)| later.at - earlier.at)
            .max()
            .unwrap_or_default()
    }

    /// Returns the longest time for which an old timeline acknowledged commits after a newer timeline's first acknowledgement.
    pub fn overlap(&self) -> Duration {
        let mut first = BTreeMap::new();
        for acknowledged in &self.acknowledged {
            first
                .entry(acknowledged.timeline)
                .or_insert(acknowledged.at);
        }
        let behind = |acknowledged: &Acknowledged| {
            let newer = first.range(acknowledged.timeline + 1..);
            newer
                .map(|(_, at)| acknowledged.at.saturating_duration_since(*at))
                .max()
        };
        let behind = self.acknowledged.iter().filter_map(behind);
        behind.max().unwrap_or_default()
    }

    /// The last acknowledgement of the server at `port`.
    pub fn last_of(&self, port: u16) -> Option<Acknowledged> {
        self.acknowledged
            .iter()
            .rev()
            .find(|acknowledged| acknowledged.port == i32::from(port))
            .copied()
    }

    /// Returns the acknowledged commits that the server at `port` lacks.
    pub async fn missing(&self, port: u16) -> Result<Vec<&Acknowledged>> {
        let rows = sql::rows(port, "select writer, seq from ledger").await?;
        let present: BTreeSet<Entry> = rows
            .iter()
            .map(|row| Entry {
                writer: row.get(0),
                seq: row.get(1),
            })
            .collect();
        let all = self.acknowledged.iter();
        Ok(all.filter(|it| !present.contains(&it.entry)).collect())
    }

    /// Checks that the server at `port` has every acknowledged commit.
    pub async fn verify_durable(&self, port: u16) -> Result<()> {
        let lost = self.missing(port).await?;
        ensure!(
            lost.is_empty(),
            "{} of {} acknowledged commits are missing, the first is {:?}, the last {:?}",
            lost.len(),
            self.acknowledged.len(),
            lost[0],
            lost[lost.len() - 1],
        );
        Ok(())
    }

    /// Removes the acknowledgements that arrived after a successor's first one, for transactions that were sent before it.
    ///
    /// A deposed primary gives them if the standby's confirmation was on its way. That is correct only if the successor has these
    /// commits, so [`Self::verify_durable`] comes first.
    pub fn remove_late_acknowledgements(&mut self) {
        let mut newest: Option<Acknowledged> = None;
        self.acknowledged.retain(|it| {
            let is_late =
                newest.is_some_and(|first| it.timeline < first.timeline && it.sent < first.at);
            if newest.is_none_or(|first| it.timeline > first.timeline) {
                newest = Some(*it);
            }
            !is_late
        });
    }

    /// Checks that no old primary acknowledged a commit after its successor did.
    ///
    /// Each promotion begins a timeline. So, in the order of acknowledgements, timelines never go back, and no
    /// timeline has two servers.
    pub fn verify_single_writer(&self) -> Result<()> {
        let mut server_of: BTreeMap<u32, i32> = BTreeMap::new();
        let mut newest: Option<&Acknowledged> = None;
        for acknowledged in &self.acknowledged {
            let server = *server_of
                .entry(acknowledged.timeline)
                .or_insert(acknowledged.port);
            ensure!(
                server == acknowledged.port,
                "servers {server} and {} both acknowledged commits on timeline {}",
                acknowledged.port,
                acknowledged.timeline
            );
            if let Some(newest) = newest {
                ensure!(
                    acknowledged.timeline >= newest.timeline,
                    "the old primary {} (timeline {}) acknowledged a commit {:?} after the new one {} (timeline {}) had",
                    acknowledged.port,
                    acknowledged.timeline,
                    acknowledged.at
                        - self
                            .first_on(newest.timeline)
                            .context("the newest is in the ledger")?
                            .at,
                    newest.port,
                    newest.timeline
                );
            }
            newest = Some(acknowledged);
        }
        Ok(())
    }

    /// Like [`Self::verify_single_writer`], but a server may take over the timeline number of one whose last commit is `lost`.
    ///
    /// That happens in asynchronous mode if a new primary fails before any standby has its timeline. No server may return to a timeline
    /// that it has left, because each promotion gives it a higher number.
    pub fn verify_single_writer_with_losses(&self, lost: &BTreeSet<Entry>) -> Result<()> {
        let writer = |it: &Acknowledged| (it.port, it.timeline);
        let mut earlier = BTreeSet::new();
        for turn in self.acknowledged.chunk_by(|a, b| writer(a) == writer(b)) {
            let (port, timeline) = writer(&turn[0]);
            ensure!(
                earlier.insert((port, timeline)),
                "server {port} acknowledged commits on timeline {timeline} before and after another primary"
            );
        }
        let reuses_number = |last: &Acknowledged, next: &Acknowledged| {
            last.timeline == next.timeline && last.port != next.port && lost.contains(&last.entry)
        };
        self.acknowledged
            .chunk_by(|last, next| !reuses_number(last, next))
            .try_for_each(|part| {
                let part = Ledger {
                    acknowledged: part.to_vec(),
                    ..Ledger::default()
                };
                part.verify_single_writer()
            })
    }

    fn first_on(&self, timeline: u32) -> Option<&Acknowledged> {
        self.acknowledged
            .iter()
            .find(|acknowledged| acknowledged.timeline == timeline)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ledger(acknowledgements: &[(i32, u32)]) -> Ledger {
        let start = Instant::now();
        let acknowledged = acknowledgements
            .iter()
            .zip(0..)
            .map(|(&(port, timeline), seq)| Acknowledged {
                entry: Entry { writer: 1, seq },
                sent: start + Duration::from_millis(u64::try_from(seq).unwrap()),
                at: start + Duration::from_millis(u64::try_from(seq).unwrap()),
                port,
                timeline,
            });
        Ledger {
            acknowledged: acknowledged.collect(),
            unknown: BTreeSet::new(),
        }
    }

    #[test]
    fn a_failover_and_the_way_back_is_a_single_writer() {
        assert!(
            ledger(&[(1, 1), (1, 1), (2, 2), (2, 2), (1, 3)])
                .verify_single_writer()
                .is_ok()
        );
    }

    #[test]
    fn the_time_with_two_servers_is_measured() {
        let clean = ledger(&[(1, 1), (1, 1), (2, 2), (2, 2), (1, 3)]);
        assert_eq!(clean.overlap(), Duration::ZERO);
        let two = ledger(&[(1, 1), (2, 2), (1, 1), (2, 2), (1, 1), (2, 2)]);
        assert_eq!(two.overlap(), Duration::from_millis(3));
    }

    #[test]
    fn an_old_primary_that_keeps_writing_is_found() {
        assert!(
            ledger(&[(1, 1), (2, 2), (1, 1)])
                .verify_single_writer()
                .is_err()
        );
    }

    #[test]
    fn only_a_commit_that_was_waiting_may_be_acknowledged_late() {
        for was_waiting in [true, false] {
            let mut ledger = ledger(&[(1, 1), (2, 2), (2, 2), (1, 1)]);
            ledger.acknowledged[3].sent = ledger.acknowledged[usize::from(!was_waiting)].at;
            ledger.remove_late_acknowledgements();
            assert_eq!(ledger.verify_single_writer().is_ok(), was_waiting);
        }
    }

    #[test]
    fn two_primaries_on_one_timeline_are_found() {
        assert!(
            ledger(&[(1, 1), (2, 2), (3, 2)])
                .verify_single_writer()
                .is_err()
        );
    }

    #[test]
    fn a_timeline_number_passes_on_only_after_a_loss_and_without_overlap() {
        let passes = |ports: &[i32], lost_ports: &[i32]| {
            let ledger = ledger(&Vec::from_iter(ports.iter().map(|&port| (port, 7))));
            let lost = ledger
                .acknowledged
                .iter()
                .filter(|it| lost_ports.contains(&it.port));
            let lost = lost.map(|it| it.entry).collect();
            ledger.verify_single_writer_with_losses(&lost).is_ok()
        };
        assert!(passes(&[1, 1, 2, 2], &[1]));
        assert!(passes(&[1, 2, 3], &[1, 2]));
        assert!(!passes(&[1, 1, 2, 2], &[]));
        assert!(!passes(&[1, 2, 1, 2], &[1]));
        assert!(!passes(&[1, 2, 1], &[2]));
        assert!(!passes(&[1, 2, 1, 2], &[1, 2]));
    }
}
