//! Ends the process after a panic in any task or thread.
//!
//! By default, a panic ends only its own task. An agent that has lost a job would renew its lease forever, and no member could take over.
//! The process exits without running destructors, like a killed agent: PostgreSQL continues under the fence.

use std::time::Duration;

use crate::logging::LogQueue;

/// The exit code of a Rust program whose main thread panics.
const EXIT_CODE: i32 = 101;
/// Maximum time to report a panic. The disk may hang, or the log's own thread may have panicked.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);
/// Time between two checks of whether the report is written.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Installs the panic hook. A panic in a connection of the REST API ends only that connection, so that no client can stop the agent.
pub(crate) fn exit_on_panic(log: LogQueue) {
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        if primacy_raft::is_checking_file() {
            return;
        }
        let report = panic.to_string().replace('\n', " ");
        if primacy_net::is_serving_connection() {
            tracing::error!("API: closing a connection after an internal error: {report}");
            return;
        }
        let timer = std::thread::Builder::new().spawn(|| {
            std::thread::sleep(REPORT_TIMEOUT);
            std::process::exit(EXIT_CODE);
        });
        crate::critical!("exiting after an internal error: {report}");
        print(panic);
        while timer.is_ok() && log.status().queued > 0 {
            std::thread::sleep(POLL_INTERVAL);
        }
        std::process::exit(EXIT_CODE);
    }));
}
