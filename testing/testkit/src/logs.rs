//! Finds the faults in an agent's log that a cluster hides, because it recovers from them.

pub(crate) fn panic(log: &str) -> Option<&str> {
    log.lines().find(|line| line.contains("panicked at"))
}

/// Returns the error of a rewind that a new copy has replaced. A source that stops midway is no fault of the rewind: on a busy machine,
/// any leader may lose its lease.
pub(crate) fn replaced_rewind(log: &str) -> Option<&str> {
    const SOURCE_STOPPED: [&str; 2] = ["server closed the connection", "terminating connection"];
    log.split("running pg_rewind").find_map(|attempt| {
        let (_, after) = attempt.split_once("pg_rewind failed: ")?;
        let (error, _) = after.split_once("reinitialize due to diverged timelines")?;
        (!SOURCE_STOPPED.iter().any(|it| error.contains(it))).then_some(error)
    })
}
