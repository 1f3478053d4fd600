//! The fixtures of all tests, and the tests that span topics. The name of a test begins with the id of the rule that it shows.

pub(crate) mod driver;
mod explained;
mod pause;
mod weaknesses;
pub(crate) mod world;
