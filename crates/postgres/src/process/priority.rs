//! Gives the agent the processor before queries, so that a busy primary still renews its lease.
//!
//! On Linux, each thread has its own nice value, and passes it on to the threads and processes that it starts. The fence should inherit
//! the agent's value. PostgreSQL and all other programs must not, so they start through [`spawn`].

use std::sync::OnceLock;
use std::{fs, io, thread};

use procfs::process::Process;
use rustix::process::{Pid, Resource, getpriority_process, getrlimit, setpriority_process};
use tokio::process::{Child, Command};

/// The agent's nice value, which `LimitNICE` of the units permits. Each of its threads then weighs as much as 28 queries.
const AGENT_NICE: i32 = -15;

/// The nice value of the programs that the agent starts.
static PROGRAM_NICE: OnceLock<i32> = OnceLock::new();

/// Raises the priority of all threads of this process.
///
/// # Errors
/// Neither `RLIMIT_NICE` nor `CAP_SYS_NICE` permits that.
pub fn raise_priority() -> io::Result<()> {
    let inherited = getpriority_process(None)?;
    // A supervisor that cannot grant the right may start the agent with its value. Any other value is meant for PostgreSQL too.
    PROGRAM_NICE.get_or_init(|| match inherited {
        AGENT_NICE => 0,
        other => other,
    });
    let nice = inherited.min(AGENT_NICE);
    setpriority_process(None, nice)?;
    for task in fs::read_dir("/proc/self/task")?.flatten() {
        if let Ok(id) = task.file_name().to_string_lossy().parse() {
            // The thread may have ended.
            let _ = setpriority_process(Pid::from_raw(id), nice);
        }
    }
    // Outside of a CPU cgroup, some kernels share the processor among sessions first, and each process of PostgreSQL is a session.
    if leads_session() {
        let _ = fs::write("/proc/self/autogroup", nice.to_string());
    }
    Ok(())
}

/// Returns whether this process may take the agent's priority. Root in an unprivileged container may not, and neither may its services.
pub fn may_raise_priority() -> bool {
    let trial = thread::spawn(|| setpriority_process(None, AGENT_NICE).is_ok());
    trial.join().unwrap_or(false)
}

/// Returns whether `RLIMIT_NICE` permits the agent's priority to an unprivileged child of this process.
pub fn limit_permits_priority() -> bool {
    let needed = u64::from((20 - AGENT_NICE).unsigned_abs());
    getrlimit(Resource::Nice)
        .current
        .is_none_or(|it| it >= needed)
}

/// A session that began outside of the PID namespace has the id 0, which `rustix::process::getsid` cannot represent.
fn leads_session() -> bool {
    (Process::myself().and_then(|it| it.stat())).is_ok_and(|it| it.session == it.pid)
}

/// Starts a program without the agent's priority. Blocks.
pub(crate) fn spawn(command: &mut Command) -> io::Result<Child> {
    let nice = match PROGRAM_NICE.get() {
        Some(&nice) if getpriority_process(None)? < nice => nice,
        _ => return command.spawn(),
    };
    let runtime = tokio::runtime::Handle::current();
    // The calling thread might not be permitted to take its priority back.
    thread::scope(|scope| {
        let starter = thread::Builder::new().spawn_scoped(scope, || {
            let _entered = runtime.enter();
            setpriority_process(None, nice)?;
            command.spawn()
        })?;
        (starter.join()).unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}
