//! Asks the store and the members about a cluster. The commands, `top`, and the console all draw from this module.

pub(crate) mod facts;
pub(crate) mod journals;
pub(crate) mod monitor;
pub(crate) mod overview;
pub(crate) mod poll;
pub(crate) mod rows;
pub(crate) mod snapshot;
