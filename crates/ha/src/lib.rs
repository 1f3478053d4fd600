//! The HA policy: [`decide`], a pure function from a [`Situation`] to a [`Decision`], and the [`Machine`] that schedules it. Neither does
//! I/O, reads a clock, or draws random numbers, so the agent, the simulator, and the tests run the same code.
//!
//! In a pass, the machine gathers a situation, asks `decide` for *one* step, has it performed, and repeats until nothing is left to do.
//! Steps are never chained in code. For example, a promotion follows an acquisition only because the next situation shows a standby that
//! holds the lock.

mod advice;
mod bootstrap;
pub mod citus;
mod decide;
mod decision;
mod describe;
mod drain;
mod eligibility;
mod failsafe;
mod follow;
mod forecast;
mod leader;
mod lease;
pub mod link;
mod lost_wal;
mod machine;
mod member;
mod operation;
mod promotion;
mod race;
mod reasons;
mod replay;
mod replication;
mod rewind;
mod rules;
mod seal;
mod server;
mod situation;
mod slots;
mod standby_cluster;
mod switchover;
#[cfg(test)]
mod tests;
mod time;
mod upgrade;
mod watchdog;
mod zones;

pub use advice::{Advice, Choice};
pub use bootstrap::state::BootstrapPhase;
pub use decide::decide;
pub use decision::{
    Address, BackgroundStep, Decision, DemotionMode, Exit, InitializePrecondition, Job, LocalStep,
    LogLevel, Reason, Remote, Source, Step, StopMode, StopReason, StoreStep, Upstream,
};
pub use drain::{Drain, DrainReport};
pub use failsafe::bridge::bridge_delay;
pub use failsafe::state::{
    Failsafe, FailsafeAnswer, FailsafeLeader, FailsafePromise, FailsafeReply, FailsafeVerdict,
};
pub use follow::state::FollowProgress;
pub use forecast::Forecast;
pub use leader::history::merge as merge_history;
pub use leader::state::{Demotion, PromotionProgress};
pub use lease::deadlines::Countdown;
pub use lease::short::{members_without_short_lease, short_lease};
pub use lease::state::{FenceState, Lease};
pub use lost_wal::state::OwnWal;
pub use machine::{
    Action, Answer, CallbackEvent, Comparison, Event, FenceOrder, JobProgress, JobReport,
    JournalEntry, Machine, OperatorRequest, PrimarySlots, RenewalResult, StepOutcome, StoreKey,
};
pub use operation::other_scope::{becomes_primary, rival};
pub use operation::state::{PendingOperation, Shutdown};
pub use promotion::{PROMOTION_WAKE_INTERVAL, ends_promotion_blockers};
pub use race::state::{PeerReport, Peers, RaceProgress};
pub use race::wakeup::members_to_wake;
pub use replay::{Replay, ReplayMeter, ReplayRates};
pub use replication::state::SyncProgress;
pub use rewind::state::{Divergence, RewindState};
pub use rules::Rule;
pub use seal::{
    Contact, Doubt, FollowedLeader, Leadership, Pulse, Seal, SealAnswers, SealCounts, SealProgress,
    SealReport, SealRequest, Silence, SilenceTimeout, SilentStandby, StandbyWatch, TakeOver,
};
pub use server::final_wal::FinalWal;
pub use server::state::{JobInFlight, StartOptions, StartProgress};
pub use server::successors::successors;
pub use situation::{Local, Memory, Situation, StoreView};
pub use slots::state::SlotsProgress;
pub use slots::{LogicalSlot, LogicalSlotChange, SlotChange, is_unknown_slot, shares_slot};
pub use switchover::catch_up::{CatchUp, Postponements};
pub use switchover::handover::{Handover, guards_switchovers};
pub use switchover::successor::stands_still;
pub use time::Moment;
pub use upgrade::state::{PhaseProgress, UpgradeJob, UpgradeProgress, UpgradeTask};
pub use watchdog::state::WatchdogProgress;
pub use zones::loss::{Obstacle, SiteLoss, Survival};
