//! What operators should do if the members cannot decide.

mod problems;
