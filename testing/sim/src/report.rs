//! Statistics of one or more runs.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use primacy_ha::{JournalEntry, Rule};

use crate::ceilings::Shares;
use crate::invariants::Invariant;

#[derive(Clone, Debug, Default)]
pub struct Report {
    /// Simulated time of one cluster.
    pub simulated: Duration,
    /// Processed events.
    pub events: u64,
    /// Acknowledged commits.
    pub acknowledged: u64,
    /// Commits whose wait for standbys was cancelled, or ended with their backend.
    pub interrupted: u64,
    /// How often the store responded again to a leader that relied on failsafe promises.
    pub returns: u64,
    /// The longest time from the end of the faults to a primary.
    pub longest_return: Duration,
    /// Requests to the store without an answer in time.
    pub unknown_answers: u64,
    /// Servers that were promoted.
    pub promotions: u64,
    /// How often a member replaced a silent leader.
    pub takeovers: u64,
    /// How often a leader in doubt suspended its server.
    pub suspensions: u64,
    /// Servers that the fence killed.
    pub fenced: u64,
    /// How often each invariant had to hold.
    pub judged: BTreeMap<Invariant, u64>,
    /// How often each invariant did not apply, by reason.
    pub excused: BTreeMap<(Invariant, &'static str), u64>,
    /// The shares of excused cases, which have ceilings.
    pub shares: Shares,
    /// How often a major upgrade reached each phase.
    pub upgrades: BTreeMap<&'static str, u64>,
    /// Faults by kind.
    pub faults: BTreeMap<&'static str, u64>,
    /// How often each rule was applied, with the kind of step that it led to.
    pub rules: BTreeMap<(Rule, String), u64>,
}

impl Report {
    pub(crate) fn journaled(&mut self, entry: &JournalEntry) {
        let step: String = entry
            .step
            .chars()
            .take_while(|c| c.is_alphanumeric() || *c == ' ')
            .collect();
        for reason in &entry.reasons {
            *self
                .rules
                .entry((reason.rule, step.trim().to_owned()))
                .or_default() += 1;
        }
    }

    /// Adds another run.
    pub fn add(&mut self, other: &Report) {
        self.simulated += other.simulated;
        self.events += other.events;
        self.acknowledged += other.acknowledged;
        self.interrupted += other.interrupted;
        self.returns += other.returns;
        self.longest_return = self.longest_return.max(other.longest_return);
        self.unknown_answers += other.unknown_answers;
        self.promotions += other.promotions;
        self.takeovers += other.takeovers;
        self.suspensions += other.suspensions;
        self.fenced += other.fenced;
        add_counts(&mut self.judged, &other.judged);
        add_counts(&mut self.excused, &other.excused);
        self.shares.add(&other.shares);
        add_counts(&mut self.upgrades, &other.upgrades);
        add_counts(&mut self.faults, &other.faults);
        add_counts(&mut self.rules, &other.rules);
    }
}

fn add_counts<K: Clone + Ord>(sum: &mut BTreeMap<K, u64>, counts: &BTreeMap<K, u64>) {
    for (key, count) in counts {
        *sum.entry(key.clone()).or_default() += count;
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "{:.1} cluster-hours, {} events, {} commits acknowledged, {} not waited for, {} promotions, {} takeovers from silent leaders, {} suspensions, {} killed by the fence, {} unknown answers of the store, {} returns from failsafe mode, a primary {:.1} s after the faults at the latest",
            self.simulated.as_secs_f64() / 3600.0,
            self.events,
            self.acknowledged,
            self.interrupted,
            self.promotions,
            self.takeovers,
            self.suspensions,
            self.fenced,
            self.unknown_answers,
            self.returns,
            self.longest_return.as_secs_f64()
        )?;
        writeln!(f, "invariants:")?;
        for invariant in Invariant::ALL {
            let judged = self.judged.get(invariant).unwrap_or(&0);
            writeln!(f, "  {judged:>8} {invariant}: judged")?;
            for ((_, why), count) in self.excused.iter().filter(|((of, _), _)| of == invariant) {
                writeln!(f, "  {count:>8} {invariant}: excused, {why}")?;
            }
        }
        write!(f, "excused shares, and their ceilings:\n{}", self.shares)?;
        for (phase, count) in &self.upgrades {
            writeln!(f, "upgrades that were {phase}: {count}")?;
        }
        writeln!(f, "faults:")?;
        for (kind, count) in &self.faults {
            writeln!(f, "  {count:>8} {kind}")?;
        }
        writeln!(
            f,
            "rules that were applied, and the steps that they led to:"
        )?;
        for ((rule, step), count) in &self.rules {
            writeln!(f, "  {count:>8} {rule}: {step}")?;
        }
        Ok(())
    }
}
