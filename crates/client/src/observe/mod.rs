//! Asks the store and the members about a cluster. The commands, `top`, and the console all draw from this module.

pub mod facts;
pub mod journals;
pub mod monitor;
pub mod overview;
pub mod poll;
pub mod rows;
pub mod snapshot;
