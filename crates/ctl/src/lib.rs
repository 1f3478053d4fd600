//! The operator's commands and their output.
//!
//! As `patronictl`, the program accepts exactly Patroni's command line. As `primacy`, it also accepts the configuration options after the
//! subcommand.
//!
//! A typical command reads the cluster once, formats it with the pure functions of [`render`], prompts on the [`Console`], and then calls
//! the REST API or writes to the store. Every request has a timeout.

mod choice;
mod cli;
mod clusters;
mod commands;
mod config_change;
mod console;
mod context;
mod diff;
mod embedded;
mod error;
#[cfg(test)]
mod fuzz;
mod haproxy;
mod host;
mod moment;
mod procedures;
pub mod render;
mod schedule;
mod signals;
mod sql;
mod store;
pub mod top;
mod web;

pub use cli::{
    Program, command, configuration_options, is_command, strict_option, subcommands,
    with_commands_by_task, with_guide,
};
pub use commands::run;
pub use console::Console;
pub use context::CommandEnvironment;
pub use error::Failure;
pub use store::{ConfiguredStore, OpenStore};
