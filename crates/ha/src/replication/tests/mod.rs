mod sync;
mod sync_candidates;
mod sync_rows;
mod sync_switches;
