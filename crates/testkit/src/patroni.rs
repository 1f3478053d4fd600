//! Installs Patroni for tests of mixed clusters.

use std::path::PathBuf;

use anyhow::Result;

use crate::programs::CommandLine;
use crate::venv::Venv;

/// The release that mixed clusters are tested with.
const PATRONI: Venv = Venv {
    directory: "/var/tmp/primacy-test-patroni-4.1.5-stores",
    packages: &[
        "patroni[consul,etcd,etcd3,zookeeper]==4.1.5",
        "psycopg2-binary",
    ],
};

/// Returns the `patroni` command. The caller appends the configuration path.
pub fn agent() -> Result<CommandLine> {
    Ok(CommandLine::new(&PATRONI.bin()?.join("patroni"), &[]))
}

/// Returns the `patronictl` command.
pub fn control() -> Result<CommandLine> {
    Ok(CommandLine::new(&PATRONI.bin()?.join("patronictl"), &[]))
}

/// Returns the path of one of Patroni's programs.
pub fn program(name: &str) -> Result<PathBuf> {
    Ok(PATRONI.bin()?.join(name))
}
