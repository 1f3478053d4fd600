//! Gives an agent the priority that its unit permits, if the test may grant it.
//!
//! Some kernels share the processor among sessions first, and each process of PostgreSQL is a session. In the session of the tests, all
//! agents together would get the share of one query, and leave nothing of it to the programs that they start, or to the tests.

use std::process::{Child, Command};
use std::time::Duration;
use std::{fs, io, thread};

use nix::unistd::{Pid, getsid};

use crate::processes;

const AGENT_NICE: i32 = -15;

/// Starts a command that runs the agent through `setsid`.
pub(crate) fn spawn(mut command: Command) -> io::Result<Child> {
    // The child inherits the nice value of the thread.
    let starter = thread::spawn(move || {
        let _ = rustix::process::setpriority_process(None, AGENT_NICE);
        command.spawn()
    });
    let child = (starter.join()).unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
    let pid = Pid::from_raw(child.id().cast_signed());
    while processes::alive(pid) {
        if getsid(Some(pid)) == Ok(pid) {
            let _ = fs::write(format!("/proc/{pid}/autogroup"), AGENT_NICE.to_string());
            break;
        }
        thread::sleep(Duration::from_millis(1));
    }
    Ok(child)
}
