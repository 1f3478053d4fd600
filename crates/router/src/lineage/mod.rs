//! Decides which commits of earlier primaries the present primary provably has. It does no I/O and reads no clock.
//!
//! The router does not know the WAL position of a commit, only the time of its response. A later reading of the primary's position is an
//! upper bound, so the commit has survived if the next primary has recovered that far. The last commits before a crash have no such
//! reading. They count only if they had to reach the next primary's disk before their response.
//!
//! All evidence comes from PostgreSQL. So it does not matter which agent has promoted a server, or whether an operator has forced that.

mod durability;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use primacy_model::{MemberName, SynchronousStandbys};

pub(crate) use self::durability::Durability;
use crate::topology::{Observation, whole_records};

/// Time for which a reading of a standby describes it. It spans several missed readings on an overloaded host.
const READING_MAX_AGE: Duration = Duration::from_secs(2);

/// Time for which the standbys must be missing WAL before the forecast says so. A commit is briefly on its way in any asynchronous cluster.
const FORECAST_DELAY: Duration = Duration::from_secs(2);

/// The number of samples at which they are thinned out. Older bounds then become less exact, and stay true.
const MAX_SAMPLES: usize = 4096;

/// The ratio of a remaining sample's age to its distance from the previous one. A year then needs fewer than 1,000 samples.
const SAMPLES_PER_AGE: u32 = 32;

/// What one query has shown of a server's WAL.
#[derive(Clone, Debug)]
pub(crate) struct Reading {
    pub(crate) observation: Observation,
    pub(crate) system_identifier: i64,
    pub(crate) major_version: u32,
    /// The insert position of a primary, or the end of the WAL that a standby has.
    pub(crate) end: u64,
    /// The position at which a primary's recovery has ended. It is absent after a normal start.
    pub(crate) recovered: Option<u64>,
    /// The timeline that a standby receives, if the router's role may see it.
    pub(crate) received_timeline: Option<u32>,
    pub(crate) standby_names: String,
    pub(crate) durability: Durability,
}

/// The last response to a session that may have reported a commit.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Mark {
    /// The number of changes of the primary that the session's data has already survived.
    pub(crate) generation: usize,
    pub(crate) at: Instant,
    /// The weakest one with which the session may have committed.
    pub(crate) durability: Durability,
}

/// The commits that another server has, by the time of their responses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Kept {
    Nothing,
    Until(Instant),
    All,
}

/// The commits that another server has, for each [`Durability`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct Proof([Kept; 3]);

impl Proof {
    const COMPLETE: Self = Self([Kept::All; 3]);
    const EMPTY: Self = Self([Kept::Nothing; 3]);

    pub(crate) fn covers(&self, mark: Mark) -> bool {
        self.0[mark.durability as usize] >= Kept::Until(mark.at)
    }
}

/// What the changes of the primary since a [`Mark`] mean for its session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Passage {
    /// The present generation.
    pub(crate) generation: usize,
    pub(crate) keeps_commits: bool,
    /// The first generation that began with empty unlogged tables.
    pub(crate) emptied_in: Option<usize>,
}

struct Change {
    proof: Proof,
    empties_unlogged_tables: bool,
}

/// The positions of the primary at one time.
struct Sample {
    at: Instant,
    flushed: u64,
    inserted: u64,
}

/// What was known at the last reading of a server in recovery.
#[derive(Default)]
struct Standing {
    received_timeline: Option<u32>,
    /// The end of the WAL of each standby that responded, including this one, by its name in `synchronous_standby_names`.
    standbys: BTreeMap<String, u64>,
}

struct Member {
    latest: Reading,
    /// It is empty if the router has lost sight of the server since.
    standing: Standing,
}

struct Primary {
    name: String,
    latest: Reading,
    /// The first reading with the present `synchronous_standby_names`.
    names_since: Instant,
}

#[derive(Default)]
pub(crate) struct Lineage {
    members: BTreeMap<String, Member>,
    primary: Option<Primary>,
    /// The oldest comes first. The present primary has all of this WAL.
    samples: Vec<Sample>,
    changes: Vec<Change>,
}

impl Lineage {
    pub(crate) fn observe(&mut self, name: &str, reading: Reading) {
        let Observation { at, timeline, .. } = reading.observation;
        let earlier = self.members.remove(name).filter(|it| it.is_current(at));
        let mut standing = earlier.map(|it| it.standing).unwrap_or_default();
        if timeline.is_none() {
            standing.received_timeline = reading.received_timeline.or(standing.received_timeline);
            let others = self.standbys(at).map(|(name, it)| (name, it.latest.end));
            let all = others.chain([(name, reading.end)]);
            standing.standbys = all.map(|(name, end)| (listed(name), end)).collect();
        }
        let member = Member {
            latest: reading,
            standing,
        };
        self.members.insert(name.to_owned(), member);
    }

    /// Takes the last reading of the member that serves the primary port. Call it before any session may use that member.
    pub(crate) fn follow(&mut self, name: &str) {
        let Some(member) = self.members.get(name) else {
            return;
        };
        let (reading, mut names_since) = (&member.latest, member.latest.observation.at);
        // A standby leader accepts no commits.
        if reading.observation.timeline.is_none() {
            return;
        }
        match &self.primary {
            Some(former) if !former.continues_in(name, reading) => {
                let change = self.compare(former, name, member);
                let end = reading.recovered.unwrap_or(reading.observation.position);
                let is_same_wal = reading.system_identifier == former.latest.system_identifier
                    && change.proof.0 != Proof::EMPTY.0;
                self.samples.retain(|it| is_same_wal && it.flushed <= end);
                self.changes.push(change);
            }
            Some(same) if same.latest.observation.at >= reading.observation.at => return,
            Some(same) if same.latest.standby_names == reading.standby_names => {
                names_since = same.names_since;
            }
            _ => {}
        }
        let sample = Sample {
            at: reading.observation.at,
            flushed: reading.observation.position,
            inserted: reading.end,
        };
        self.primary = Some(Primary {
            name: name.to_owned(),
            latest: reading.clone(),
            names_since,
        });
        self.add(sample);
    }

    /// Returns the number of changes of the primary, including its crashes.
    pub(crate) fn generation(&self) -> usize {
        self.changes.len()
    }

    pub(crate) fn passage(&self, mark: Mark) -> Passage {
        let changes = &self.changes[mark.generation..];
        let emptying = changes.iter().position(|it| it.empties_unlogged_tables);
        Passage {
            generation: self.generation(),
            keeps_commits: changes.iter().all(|it| it.proof.covers(mark)),
            emptied_in: emptying.map(|index| mark.generation + index + 1),
        }
    }

    /// Returns which commits the best standby has, once the standbys have been missing WAL for a while.
    pub(crate) fn forecast(&self) -> Proof {
        let (Some(primary), Some(first)) = (&self.primary, self.samples.first()) else {
            return Proof::COMPLETE;
        };
        let now = primary.latest.observation.at;
        let proofs = (self.standbys(now).filter(|(name, _)| *name != primary.name))
            .map(|(name, it)| self.prove(primary, name, it.latest.end, &it.standing));
        let is_late = |proof: &Proof| match proof.0[Durability::Local as usize] {
            Kept::Nothing => first.at + FORECAST_DELAY < now,
            Kept::Until(at) => at + FORECAST_DELAY < now,
            Kept::All => false,
        };
        let best = proofs.reduce(|a, b| Proof(std::array::from_fn(|it| a.0[it].max(b.0[it]))));
        best.filter(is_late).unwrap_or(Proof::COMPLETE)
    }

    fn standbys(&self, now: Instant) -> impl Iterator<Item = (&str, &Member)> {
        let members = self.members.iter().map(|(name, it)| (name.as_str(), it));
        members
            .filter(move |(_, it)| it.latest.observation.timeline.is_none() && it.is_current(now))
    }

    fn add(&mut self, sample: Sample) {
        let positions = (sample.flushed, sample.inserted);
        self.samples
            .pop_if(|last| (last.flushed, last.inserted) == positions);
        if self.samples.len() >= MAX_SAMPLES {
            let mut previous: Option<Instant> = None;
            self.samples.retain(|it| {
                let gap = (sample.at - it.at) / SAMPLES_PER_AGE;
                let is_kept = previous.is_none_or(|at| it.at >= at + gap);
                if is_kept {
                    previous = Some(it.at);
                }
                is_kept
            });
        }
        self.samples.push(sample);
    }

    fn compare(&self, former: &Primary, name: &str, successor: &Member) -> Change {
        let (old, new) = (&former.latest, &successor.latest);
        let (from, to) = (old.observation.timeline, new.observation.timeline);
        let is_restart = name == former.name && from == to;
        // A promotion skips the numbers that the archive has. But so does one that follows a primary which the router has missed.
        let is_promotion = to > from
            && (to == from.map(|it| it + 1) || successor.standing.received_timeline == from);
        let proof = match new.recovered {
            // A major upgrade converts the data of a clean shutdown.
            _ if new.system_identifier != old.system_identifier => {
                match new.major_version > old.major_version {
                    true => Proof::COMPLETE,
                    false => Proof::EMPTY,
                }
            }
            None if is_restart && new.observation.position >= old.observation.position => {
                Proof::COMPLETE
            }
            Some(end) if is_restart || is_promotion => {
                self.prove(former, name, end, &successor.standing)
            }
            _ => Proof::EMPTY,
        };
        Change {
            proof,
            empties_unlogged_tables: new.recovered.is_some() || name != former.name,
        }
    }

    /// Finds the commits of `former` on the member `name`, whose copy of that WAL reaches `end`.
    fn prove(&self, former: &Primary, name: &str, end: u64, standing: &Standing) -> Proof {
        let until = |position: fn(&Sample) -> u64| {
            let last = self.samples.iter().rfind(|it| position(it) <= end);
            last.map_or(Kept::Nothing, |it| Kept::Until(it.at))
        };
        let is_own_wal =
            name == former.name && whole_records(former.latest.observation.position) <= end;
        let local = match is_own_wal {
            true => Kept::All,
            false => until(|it| it.flushed),
        };
        // Each commit after the last sample that the member has must have waited for the same standbys.
        let has_confirmed = local >= Kept::Until(former.names_since)
            && has_each_confirmed_commit(&former.latest.standby_names, name, end, standing);
        let replicated = if has_confirmed { Kept::All } else { local };
        Proof([replicated, local, until(|it| it.inserted)])
    }
}

impl Member {
    fn is_current(&self, now: Instant) -> bool {
        now <= self.latest.observation.at + READING_MAX_AGE
    }
}

impl Primary {
    /// Returns whether the server has neither been replaced nor been through a recovery.
    fn continues_in(&self, name: &str, reading: &Reading) -> bool {
        let origin = |it: &Reading| (it.system_identifier, it.observation.timeline, it.recovered);
        self.name == name
            && origin(&self.latest) == origin(reading)
            && self.latest.observation.position <= reading.observation.position
    }
}

/// Returns whether each set of standbys that can have confirmed a commit includes one that had no WAL beyond `end`.
fn has_each_confirmed_commit(names: &str, name: &str, end: u64, standing: &Standing) -> bool {
    let SynchronousStandbys { members, count, .. } = SynchronousStandbys::parse(names);
    let own = listed(name);
    let is_covered = |member: &&String| {
        let position = standing.standbys.get(*member);
        **member == own || position.is_some_and(|it| whole_records(*it) <= end)
    };
    let covered = members.iter().filter(is_covered).count();
    covered > 0 && covered + count > members.len()
}

/// Returns a member's name as [`SynchronousStandbys`] lists it.
fn listed(name: &str) -> String {
    MemberName::from(name).application_name().to_lowercase()
}
