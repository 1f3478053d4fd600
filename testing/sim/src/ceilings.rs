//! Limits how often the invariants are excused, because a change that makes an excuse common silently turns an invariant off.
//!
//! The cases of one seed are not independent: one long fault can be excused thousands of times. So each seed contributes one value between 0
//! and 1, and a ceiling limits the mean of these values. Seeds are independent, so the Chernoff-Hoeffding bound says how far chance can
//! raise that mean. A short run therefore fails only far above a ceiling, and a long run just above it.

use std::collections::BTreeMap;
use std::fmt;

use crate::faults::Plan;
use crate::invariants::{Invariant, rare};
use crate::report::Report;
use crate::themes::{self, UPGRADE_THEME};

/// Maximum probability that chance fails a run whose true share is at a ceiling. A run has about 35 ceilings.
const FALSE_ALARM: f64 = 1e-5;

/// Maximum share of the seeds that need one rare excuse.
const RARE_CEILING: f64 = 0.001;

/// Returns the maximum share of excused cases in the seeds that are not quiet. Each lies somewhat above the share that a long run prints.
fn ceiling(invariant: Invariant) -> f64 {
    use Invariant::*;
    match invariant {
        DeposedLeavesSync | OneVersion | MachineState => 0.0,
        Explained => 0.001,
        SingleWriter | PublishedFirst | UsableData => 0.005,
        SealKept | JustifiedTakeover | WalIsContact => 0.01,
        NoLostCommit => 0.05,
        LocalCommits => 0.07,
        LeaderInTime | Healed | SiteRole => 0.1,
        SafeAdvice => 0.2,
        LastCopy => 0.28,
        LosslessSwitchover => 0.33,
        BoundedLoss => 0.4,
        StandbyCanFollow => 0.77,
        // These need a cluster without other faults, so their ceilings in the quiet seeds say more.
        FailsafeReturn => 0.9,
        ReadySuccessor | HostStaysUp => 0.995,
        ShortOutage | SiteForecast => 0.999,
    }
}

/// The invariant for which each quiet theme exists, and the maximum share of its excused cases there.
const QUIET_CEILINGS: [(&str, Invariant, f64); 5] = [
    ("quiet-host", Invariant::ShortOutage, 0.25),
    ("quiet-site", Invariant::SiteForecast, 0.12),
    ("quiet-replay", Invariant::ReadySuccessor, 0.18),
    ("quiet-store", Invariant::HostStaysUp, 0.4),
    ("quiet-store", Invariant::FailsafeReturn, 0.85),
];

/// The sum of one value for each seed, and the limit for their mean.
#[derive(Clone, Copy, Debug)]
struct Share {
    sum: f64,
    seeds: f64,
    ceiling: f64,
}

impl Share {
    fn is_exceeded(self) -> bool {
        let mean = self.sum / self.seeds;
        let term = |seen: f64, limit: f64| {
            if seen > 0.0 {
                seen * (seen / limit).ln()
            } else {
                0.0
            }
        };
        let divergence = term(mean, self.ceiling) + term(1.0 - mean, 1.0 - self.ceiling);
        mean > self.ceiling && (-self.seeds * divergence).exp() < FALSE_ALARM
    }
}

/// The shares of excused cases in a number of seeds, each under the name of what it measures.
#[derive(Clone, Debug, Default)]
pub struct Shares(BTreeMap<String, Share>);

impl Shares {
    /// Returns the shares in the run of one seed.
    pub(crate) fn of(plan: &Plan, report: &Report) -> Self {
        let mut shares = Shares::default();
        let theme = plan.theme.as_deref().unwrap_or_default();
        for (invariant, why) in rare::ALL {
            let is_needed = report.excused.contains_key(&(invariant, why));
            let name = format!("seeds in which {invariant} is excused, {why}");
            shares.insert(name, f64::from(is_needed), RARE_CEILING);
        }
        let mut insert = |name, invariant, ceiling| {
            let excuses = report
                .excused
                .iter()
                .filter(|((of, _), _)| *of == invariant);
            let excused: u64 = excuses.map(|(_, count)| count).sum();
            let cases = excused + report.judged.get(&invariant).unwrap_or(&0);
            if cases > 0 {
                shares.insert(name, excused as f64 / cases as f64, ceiling);
            }
        };
        for (_, invariant, ceiling) in QUIET_CEILINGS.iter().filter(|it| it.0 == theme) {
            insert(format!("{invariant} in {theme}"), *invariant, *ceiling);
        }
        if !themes::is_quiet(theme) && theme != UPGRADE_THEME {
            for invariant in Invariant::ALL {
                insert(invariant.to_string(), *invariant, ceiling(*invariant));
            }
        }
        shares
    }

    fn insert(&mut self, name: String, sum: f64, ceiling: f64) {
        let seeds = 1.0;
        self.0.insert(
            name,
            Share {
                sum,
                seeds,
                ceiling,
            },
        );
    }

    pub(crate) fn add(&mut self, other: &Shares) {
        for (name, share) in &other.0 {
            let own = self.0.entry(name.clone()).and_modify(|own| {
                own.sum += share.sum;
                own.seeds += share.seeds;
            });
            own.or_insert(*share);
        }
    }

    /// Returns the names of the shares that are above their ceilings by more than chance explains.
    pub fn exceeded(&self) -> Vec<&str> {
        let exceeded = self.0.iter().filter(|(_, share)| share.is_exceeded());
        exceeded.map(|(name, _)| name.as_str()).collect()
    }
}

impl fmt::Display for Shares {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (
            name,
            Share {
                sum,
                seeds,
                ceiling,
            },
        ) in &self.0
        {
            let (mean, ceiling) = (100.0 * sum / seeds, 100.0 * ceiling);
            writeln!(
                f,
                "  {mean:>6.2}% of {ceiling:>5.1}% in {seeds:>5} seeds: {name}"
            )?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ceiling_allows_for_chance_and_no_more() {
        for (seeds, sum, ceiling, is_exceeded) in [
            (1.0, 1.0, 0.001, false),
            (100.0, 2.0, 0.001, false),
            (100.0, 5.0, 0.001, true),
            (100.0, 30.0, 0.2, false),
            (100.0, 45.0, 0.2, true),
            (4000.0, 1000.0, 0.2, true),
            (4000.0, 0.0, 0.2, false),
            (4000.0, 0.0, 0.0, false),
            (4000.0, 0.01, 0.0, true),
            (4000.0, 4000.0, 0.99, true),
        ] {
            let share = Share {
                sum,
                seeds,
                ceiling,
            };
            assert_eq!(share.is_exceeded(), is_exceeded, "{share:?}");
        }
    }
}
