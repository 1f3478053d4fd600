//! Namespaces in which the benchmark has the network and the name server for itself.

use std::os::unix::process::CommandExt;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use primacy_testkit::account;

/// Is set in the process that has the namespaces.
const ISOLATED: &str = "PRIMACY_BENCH_ISOLATED";

const SETUP: &str = "set -e; ip link set lo up
    file=$(mktemp); echo 'nameserver 127.0.0.1' > \"$file\"; chmod 644 \"$file\"
    mount --bind \"$file\" /etc/resolv.conf; rm \"$file\"
    exec \"$0\" \"$@\"";

/// Runs this program again in a network and a mount namespace where nothing else runs. They disappear with the last process in them.
pub(crate) fn isolate() -> Result<()> {
    if std::env::var_os(ISOLATED).is_some() {
        return Ok(());
    }
    ensure!(
        account::is_root(),
        "this measurement needs namespaces of its own: run `make bench` as root"
    );
    let error = Command::new("unshare")
        .args(["--net", "--mount", "--", "sh", "-c", SETUP])
        .arg(std::env::current_exe()?)
        .args(std::env::args_os().skip(1))
        .env(ISOLATED, "1")
        .exec();
    Err(error).context("cannot run unshare")
}
