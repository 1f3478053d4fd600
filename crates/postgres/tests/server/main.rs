//! The crate against a real PostgreSQL, found in `PRIMACY_TEST_PG_BIN`, else in the newest
//! `/usr/lib/postgresql/<version>/bin` or, if there is none, in `PATH`. PostgreSQL refuses to run as root: a test that root started runs itself again as `postgres`.

mod archive;
mod bootstrap;
mod crashing;
mod encryption;
mod following;
mod hanging;
mod life;
mod names;
mod power_cuts;
mod recovering;
mod restoring;
mod rewinding;
mod salvaging;
mod scratch;
mod timeline_switch;
mod truth;
mod upgrading;
mod watching;
