//! Observations, probes, and trials of the running server.

pub(crate) mod observe;
pub(crate) mod other_primary;
pub(crate) mod probe;
pub(crate) mod profile;
mod saturation;
mod silences;
pub(crate) mod standby_timeline;
pub(crate) mod survey;
pub(crate) mod trials;
pub(crate) mod writes;
