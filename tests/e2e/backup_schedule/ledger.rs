//! The oracle: which rows the cluster had at a time, and which times must be restorable. It knows only what a client has seen.
//!
//! Clients and servers share one clock, so the time of a commit is between its request and its acknowledgement.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use anyhow::{Result, ensure};
use jiff::{SignedDuration, Timestamp};

use super::periods::format;

/// Maximum distance between a restore and the ends of the periods around it. A repository records whole seconds.
pub(super) const ROUNDING_MARGIN: SignedDuration = SignedDuration::from_secs(2);

/// Returns the time with PostgreSQL's precision.
pub(super) fn now() -> Timestamp {
    Timestamp::from_microsecond(Timestamp::now().as_microsecond()).expect("it was a time")
}

/// The index of an [`Era`].
pub(super) type EraId = usize;

/// The life of the cluster from its creation, a `restore --replace`, or an upgrade, until the next of them.
struct Era {
    /// The era whose data it began with, and the time of that data.
    origin: Option<(EraId, Timestamp)>,
    /// The time in which the command ran that began it.
    change: RangeInclusive<Timestamp>,
    /// The number of earlier upgrades. Each begins again with timeline 1.
    version: usize,
    first_timeline: u32,
}

struct Commit {
    era: EraId,
    began: Timestamp,
    /// `None` is an unknown outcome.
    acknowledged: Option<Timestamp>,
}

struct Backup {
    era: EraId,
    ended: Timestamp,
    /// The WAL after this time may be lost, or belong to another major version.
    leads_to: Timestamp,
}

pub(super) struct Ledger {
    eras: Vec<Era>,
    /// The index is the id of the row.
    commits: Vec<Commit>,
    backups: BTreeMap<String, Backup>,
    /// The leader has archived its WAL up to this time.
    pub(super) archived: Timestamp,
}

impl Ledger {
    pub(super) fn new() -> Self {
        let first = Era {
            origin: None,
            change: Timestamp::MIN..=Timestamp::MIN,
            version: 0,
            first_timeline: 1,
        };
        Ledger {
            eras: vec![first],
            commits: Vec::new(),
            backups: BTreeMap::new(),
            archived: Timestamp::UNIX_EPOCH,
        }
    }

    pub(super) fn present(&self) -> EraId {
        self.eras.len() - 1
    }

    /// Returns the id of the new row.
    pub(super) fn begin(&mut self, time: Timestamp) -> usize {
        self.commits.push(Commit {
            era: self.present(),
            began: time,
            acknowledged: None,
        });
        self.commits.len() - 1
    }

    pub(super) fn acknowledge(&mut self, id: usize, time: Timestamp) {
        self.commits[id].acknowledged = Some(time);
    }

    pub(super) fn acknowledgements(&self) -> impl DoubleEndedIterator<Item = Timestamp> {
        self.commits.iter().filter_map(|it| it.acknowledged)
    }

    pub(super) fn replace(
        &mut self,
        origin: (EraId, Timestamp),
        change: RangeInclusive<Timestamp>,
        first_timeline: u32,
    ) {
        self.eras.push(Era {
            origin: Some(origin),
            change,
            version: self.eras[self.present()].version,
            first_timeline,
        });
    }

    pub(super) fn upgrade(&mut self, change: RangeInclusive<Timestamp>) {
        self.break_wal_after(self.archived);
        self.eras.push(Era {
            origin: Some((self.present(), Timestamp::MAX)),
            change,
            version: self.eras[self.present()].version + 1,
            first_timeline: 1,
        });
    }

    /// Returns the data that the last restore has discarded.
    pub(super) fn before_last_change(&self) -> (EraId, Timestamp) {
        let present = self.present();
        (present - 1, *self.eras[present].change.start())
    }

    /// Records the backups that the repository has now. A new one has just ended.
    pub(super) fn set_backups(&mut self, labels: BTreeSet<String>, time: Timestamp) {
        let era = self.present();
        self.backups.retain(|label, _| labels.contains(label));
        for label in labels {
            self.backups.entry(label).or_insert(Backup {
                era,
                ended: time,
                leads_to: Timestamp::MAX,
            });
        }
    }

    /// Records that the present backups need not lead beyond `time`.
    pub(super) fn break_wal_after(&mut self, time: Timestamp) {
        for backup in self.backups.values_mut() {
            backup.leads_to = backup.leads_to.min(time);
        }
    }

    /// Records that a backup cannot be restored.
    pub(super) fn break_backup(&mut self, label: &str) {
        if let Some(backup) = self.backups.get_mut(label) {
            backup.leads_to = Timestamp::MIN;
        }
    }

    /// Returns `era` and its ancestors, each with the time up to which its commits are part of the data of `time`.
    fn lineage(&self, era: EraId, time: Timestamp) -> BTreeMap<EraId, Timestamp> {
        let parent = |&(era, time): &(EraId, Timestamp)| {
            let (parent, target) = self.eras[era].origin?;
            Some((parent, target.min(time)))
        };
        std::iter::successors(Some((era, time)), parent).collect()
    }

    /// Returns the era in which the cluster was at `time`. During a change, those are two, and the later one is first.
    pub(super) fn eras_at(&self, time: Timestamp) -> Vec<EraId> {
        let has_begun = |it: &Era| *it.change.start() <= time;
        let era = self.eras.iter().rposition(has_begun).unwrap_or(0);
        match self.eras[era].change.contains(&time) {
            true => vec![era, era - 1],
            false => vec![era],
        }
    }

    fn version_at(&self, time: Timestamp) -> usize {
        self.eras[self.eras_at(time)[0]].version
    }

    pub(super) fn is_of_present_version(&self, time: Timestamp) -> bool {
        self.version_at(time) == self.eras[self.present()].version
    }

    /// Returns the era of a timeline, in the major version that the cluster had at `time`.
    pub(super) fn era_of(&self, timeline: u32, time: Timestamp) -> EraId {
        let version = self.version_at(time);
        let has_begun = |it: &Era| it.version == version && it.first_timeline <= timeline;
        self.eras.iter().rposition(has_begun).unwrap_or(0)
    }

    /// Returns whether a restore has discarded this time. It then has two meanings, and a restore may ask for `--timeline`.
    pub(super) fn is_discarded(&self, time: Timestamp) -> bool {
        self.eras.iter().any(|era| {
            let end = *era.change.end() + ROUNDING_MARGIN;
            (era.origin).is_some_and(|(_, target)| (target..=end).contains(&time))
        })
    }

    /// Returns the spans that must be restorable without a break: from each backup of the present data along its history.
    pub(super) fn promised(&self) -> Vec<RangeInclusive<Timestamp>> {
        let (lineage, mut spans) = (self.lineage(self.present(), self.archived), Vec::new());
        for backup in self.backups.values() {
            if lineage.get(&backup.era).is_none_or(|it| *it < backup.ended) {
                continue;
            }
            for (&era, &end) in lineage.range(backup.era..) {
                let start = *self.eras[era].change.end() + ROUNDING_MARGIN;
                let end = match era == self.present() {
                    true => end,
                    false => end - ROUNDING_MARGIN,
                };
                spans.push(start.max(backup.ended)..=end.min(backup.leads_to));
            }
        }
        spans.retain(|it| !it.is_empty());
        spans
    }

    /// Fails unless `rows` are the data of `era` at some time in `time`.
    pub(super) fn compare(
        &self,
        era: EraId,
        time: &RangeInclusive<Timestamp>,
        rows: &BTreeSet<usize>,
    ) -> Result<()> {
        let [earliest, latest] = [time.start(), time.end()].map(|it| self.lineage(era, *it));
        let (mut missing, mut surplus) = (Vec::new(), rows.clone());
        for (id, commit) in self.commits.iter().enumerate() {
            let deadline = earliest.get(&commit.era);
            let is_required =
                (commit.acknowledged.zip(deadline)).is_some_and(|(at, end)| at <= *end);
            if is_required && !rows.contains(&id) {
                missing.push(id);
            }
            if (latest.get(&commit.era)).is_some_and(|end| commit.began <= *end) {
                surplus.remove(&id);
            }
        }
        ensure!(
            missing.is_empty() && surplus.is_empty(),
            "missing: {}; too late or discarded: {}",
            self.describe(&missing),
            self.describe(&Vec::from_iter(surplus))
        );
        Ok(())
    }

    fn describe(&self, ids: &[usize]) -> String {
        let began = |id: Option<&usize>| Some(format(self.commits.get(*id?)?.began));
        match began(ids.first()).zip(began(ids.last())) {
            Some((first, last)) => format!("{} rows, from {first} to {last}", ids.len()),
            None => format!("{ids:?}"),
        }
    }
}

mod tests {
    use super::*;

    #[test]
    fn the_oracle_accepts_only_the_rows_of_that_time() {
        let at = |second| Timestamp::from_second(second).unwrap();
        let commit = |ledger: &mut Ledger, second| {
            let id = ledger.begin(at(second));
            ledger.acknowledge(id, at(second + 2));
        };
        let mut ledger = Ledger::new();
        ledger.set_backups(["first".into()].into(), at(5));
        commit(&mut ledger, 10);
        commit(&mut ledger, 20);
        ledger.begin(at(25));
        ledger.replace((0, at(15)), at(30)..=at(35), 2);
        commit(&mut ledger, 40);
        ledger.archived = at(50);

        assert_eq!(ledger.promised(), [at(5)..=at(13), at(37)..=at(50)]);
        for (second, rows, is_right) in [
            (9, vec![], true),
            (9, vec![0], false),
            (11, vec![], true),
            (11, vec![0], true),
            (12, vec![], false),
            (28, vec![0], false),
            (28, vec![0, 1], true),
            (28, vec![0, 1, 2], true),
            (50, vec![0, 3], true),
            (50, vec![0, 1, 3], false),
            (50, vec![0], false),
            (50, vec![0, 3, 4], false),
        ] {
            let (time, rows) = (at(second), BTreeSet::from_iter(rows));
            let result = ledger.compare(ledger.eras_at(time)[0], &(time..=time), &rows);
            assert_eq!(result.is_ok(), is_right, "{second}: {rows:?}");
        }
    }
}
