//! `primacy demo` without a terminal.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use anyhow::{Result, ensure};
use primacy_testkit::{Scratch, processes, programs};

/// The bounding set that Docker gives to root by default. It does not include `CAP_SYS_PTRACE`.
const CONTAINER_CAPABILITIES: &str = "--bounding-set=-all,+audit_write,+chown,+dac_override,+fowner,+fsetid,+kill,+mknod,\
    +net_bind_service,+net_raw,+setfcap,+setgid,+setpcap,+setuid,+sys_chroot";

/// Runs a scenario, checks that it leaves no process and no directory, and returns its report.
fn run(scratch: &Scratch, mut demo: Command, scenario: &str) -> Result<String> {
    let parent = scratch.path().join("tmp");
    scratch.account().create_dir(&parent)?;
    processes::mark(&mut demo, scratch.path());
    let output = demo
        .args(["demo", "--scenario", scenario, "--bin-dir"])
        .arg(programs::postgresql_bin_dir()?)
        .env("TMPDIR", &parent)
        .output()?;
    ensure!(output.status.success(), "{output:?}");
    let left = processes::marked(scratch.path());
    ensure!(left.is_empty(), "the demo has left the processes {left:?}");
    ensure!(
        fs::read_dir(&parent)?.count() == 0,
        "the demo has left its directory"
    );
    Ok(String::from_utf8(output.stdout)?)
}

mod quick {
    use anyhow::Context;

    use super::*;

    /// Only root may read the executable, as after a build with a umask of 077.
    #[test]
    fn with_the_capabilities_of_a_container_as_root() -> Result<()> {
        let scratch = Scratch::new()?;
        let executable = scratch.path().join("primacy");
        fs::copy(crate::EXECUTABLE, &executable)?;
        fs::set_permissions(&executable, fs::Permissions::from_mode(0o700))?;
        let mut demo = Command::new("setpriv");
        demo.args(["--inh-caps=-all", CONTAINER_CAPABILITIES])
            .arg(executable);
        let report = run(&scratch, demo, "kill-postgres")?;
        ensure!(report.contains(" 0 of the acknowledged"), "{report}");
        Ok(())
    }

    #[test]
    fn a_few_events_lead_to_the_verdict() -> Result<()> {
        let scratch = Scratch::new()?;
        let demo = scratch.command(crate::console::install(&scratch)?);
        let text = run(&scratch, demo, "kill-node")?;
        let (events, verdict) = text.trim().split_once("\n\n").context(text.clone())?;
        ensure!(events.lines().count() <= 15, "{text}");
        for event in ["killed", "promoted self", "writes to", "all members stream"] {
            ensure!(events.contains(event), "no {event:?} in {text}");
        }
        ensure!(verdict.contains(" 0 of the acknowledged"), "{text}");
        ensure!(
            verdict.ends_with("rejoined           all members stream"),
            "{text}"
        );
        Ok(())
    }
}
