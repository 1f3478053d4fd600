//! The invariants. Each check counts whether it has judged a situation or excused it, because an invariant that never applies passes.

pub(crate) mod bounded_loss;
pub(crate) mod explained;
pub(crate) mod failsafe_return;
pub(crate) mod false_alarm;
pub(crate) mod host_stays_up;
pub(crate) mod last_copy;
pub(crate) mod liveness;
pub(crate) mod lossless_switchover;
pub(crate) mod no_lost_commit;
pub(crate) mod one_version;
pub(crate) mod published_first;
pub(crate) mod rare;
pub(crate) mod ready_successor;
pub(crate) mod safe_advice;
pub(crate) mod sealed;
pub(crate) mod short_outage;
pub(crate) mod single_writer;
pub(crate) mod site_forecast;

use std::fmt;

use crate::world::{Instant, World};

macro_rules! invariants {
    ($($variant:ident $name:literal,)*) => {
        /// A property of every run. docs/develop/simulator.md describes each.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Invariant {
            $($variant,)*
        }

        impl Invariant {
            pub const ALL: &[Invariant] = &[$(Invariant::$variant,)*];
        }

        /// The name in reports and in the first lines of mutants.
        impl fmt::Display for Invariant {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(match self {
                    $(Invariant::$variant => $name,)*
                })
            }
        }
    };
}

invariants! {
    SingleWriter "single-writer",
    NoLostCommit "no-lost-commit",
    LosslessSwitchover "lossless-switchover",
    SealKept "seal-kept",
    LocalCommits "local-commits",
    DeposedLeavesSync "deposed-leaves-sync",
    PublishedFirst "published-first",
    BoundedLoss "bounded-loss",
    LeaderInTime "leader-in-time",
    Healed "healed",
    FailsafeReturn "failsafe-return",
    JustifiedTakeover "justified-takeover",
    WalIsContact "wal-is-contact",
    StandbyCanFollow "standby-can-follow",
    ShortOutage "short-outage",
    ReadySuccessor "ready-successor",
    SiteForecast "site-forecast",
    SiteRole "site-role",
    HostStaysUp "host-stays-up",
    LastCopy "last-copy",
    SafeAdvice "safe-advice",
    UsableData "usable-data",
    OneVersion "one-version",
    Explained "explained",
    MachineState "machine-state",
}

/// A property that did not hold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    pub invariant: Invariant,
    /// When, in true time.
    pub at: Instant,
    /// A description of the violation.
    pub text: String,
}

impl World {
    /// Counts a situation in which the invariant must hold.
    pub(crate) fn judged(&mut self, invariant: Invariant) {
        *self.report.judged.entry(invariant).or_default() += 1;
    }

    /// Counts a situation that is exempt from the invariant.
    pub(crate) fn excused(&mut self, invariant: Invariant, why: &'static str) {
        *self.report.excused.entry((invariant, why)).or_default() += 1;
    }

    /// Counts a situation in which a known limit of the product violates the invariant.
    pub(crate) fn excused_as(&mut self, (invariant, why): rare::Rare) {
        self.excused(invariant, why);
    }
}

/// Returns the text of the first condition that holds.
fn first<const N: usize>(conditions: [(bool, &'static str); N]) -> Option<&'static str> {
    let mut conditions = conditions.into_iter();
    conditions.find_map(|(holds, text)| holds.then_some(text))
}
