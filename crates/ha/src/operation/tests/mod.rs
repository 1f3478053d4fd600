mod other_scope;
mod restart;
mod schedule;
