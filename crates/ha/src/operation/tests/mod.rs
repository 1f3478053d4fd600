mod restart;
mod schedule;
