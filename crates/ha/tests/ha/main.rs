//! Tests of the HA logic through its public interface.

mod citus;
mod rules;
