//! Locates Patroni for tests of mixed clusters.

use std::path::PathBuf;

use anyhow::Result;

use crate::programs::{CommandLine, from_pypi};

/// Returns the `patroni` command. The caller appends the configuration path.
pub fn agent() -> Result<CommandLine> {
    Ok(CommandLine::new(&program("patroni")?, &[]))
}

/// Returns the `patronictl` command.
pub fn control() -> Result<CommandLine> {
    Ok(CommandLine::new(&program("patronictl")?, &[]))
}

/// Returns the path of one of Patroni's programs. `PRIMACY_TEST_PATRONI_BIN` names the directory of another release.
pub fn program(name: &str) -> Result<PathBuf> {
    match std::env::var_os("PRIMACY_TEST_PATRONI_BIN").filter(|it| !it.is_empty()) {
        Some(directory) => Ok(PathBuf::from(directory).join(name)),
        None => from_pypi("patroni", name),
    }
}
