//! The known limits of the product that an invariant excuses. Each has a ceiling of its own, so that the common excuses of its invariant
//! cannot hide its growth.

use super::Invariant;

/// An excuse, with the invariant that it concerns.
pub(crate) type Rare = (Invariant, &'static str);

pub(crate) const TWIN_IN_RACE: Rare = (
    Invariant::BoundedLoss,
    "another timeline has the same number",
);
pub(crate) const TIMELINE_CREATED_AGAIN: Rare = (
    Invariant::UsableData,
    "the leader has created its timeline again after its disk had returned",
);
pub(crate) const UNPUBLISHED_DIVERGENCE: Rare = (
    Invariant::SafeAdvice,
    "a member has not yet published that it may have diverged",
);
pub(crate) const OUTSIDE_FAILSAFE: Rare = (
    Invariant::StandbyCanFollow,
    "a standby is not in /failsafe, and so keeps streaming",
);
pub(crate) const BEFORE_NEW_TIMELINE: Rare = (
    Invariant::StandbyCanFollow,
    "the candidate has not yet received the timeline of a new leader",
);
pub(crate) const REQUEST_IN_FULL_STORE: Rare = (
    Invariant::Explained,
    "the store is full, and the rate limit omits the attempts to remove a request",
);
pub(crate) const NO_DECISION_IN_SLOW_STORE: Rare = (
    Invariant::Explained,
    "the store is so slow that each view is outdated before the decision",
);

pub(crate) const ALL: [Rare; 7] = [
    TWIN_IN_RACE,
    TIMELINE_CREATED_AGAIN,
    UNPUBLISHED_DIVERGENCE,
    OUTSIDE_FAILSAFE,
    BEFORE_NEW_TIMELINE,
    REQUEST_IN_FULL_STORE,
    NO_DECISION_IN_SLOW_STORE,
];
