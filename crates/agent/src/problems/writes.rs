//! Turns the results of the write trials into a problem.

use itertools::Itertools;
use primacy_model::{Problem, ProblemKind, Severity};
use primacy_postgres::{DiskFault, Transactions, WriteTrials};
use tokio::time::Instant;

use crate::published::StatusSnapshot;

pub(super) fn problems(status: &StatusSnapshot, trials: &WriteTrials) -> Vec<Problem> {
    let (name, leads) = (&status.name, status.holds_lock(Instant::now()));
    if !status.postmaster_alive {
        return Vec::new();
    }
    let refusal = match trials.refusal() {
        Some(Transactions::ReadOnly) => Some(format!(
            "{name} refuses writing transactions: default_transaction_read_only is on. Turn it off, or exempt the roles that write with \
             `ALTER ROLE … SET`"
        )),
        Some(Transactions::Wraparound) => Some(format!(
            "{name} refuses writing transactions, to prevent a wraparound of their ids. End old transactions, drop slots whose consumers are gone, and \
             run VACUUM in each database"
        )),
        _ => None,
    };
    let problem = |text| {
        let mut problem = Problem::new(ProblemKind::CannotWrite, name, text);
        if !leads && status.configured_tags.nofailover() {
            problem.severity = Severity::Warning;
        }
        problem
    };
    let blocked = (trials.refusal() == Some(Transactions::Blocked)).then(|| {
        let text = "commits wait: a synchronous standby is connected, but confirms nothing. Check its disk, and its network to the primary";
        Problem::new(ProblemKind::CommitsWait, name, text).about(Problem::SILENT_STANDBY)
    });
    let disks = disks(name, leads, trials).map(|text| problem(text).about(Problem::DISK));
    [disks, refusal.map(problem), blocked]
        .into_iter()
        .flatten()
        .collect()
}

fn disks(name: &str, leads: bool, trials: &WriteTrials) -> Option<String> {
    // Directories on one disk have the same error.
    let errors = Vec::from_iter(trials.disk_errors().unique_by(|it| &it.text));
    let remedy = match errors.first()?.fault {
        DiskFault::Full => "Free space, but never in pg_wal",
        DiskFault::NoInodes => "Remove files, but never in pg_wal",
        DiskFault::ReadOnly | DiskFault::Other => "Check the mount, the permissions, and `dmesg`",
    };
    let mut places = errors.iter().map(|it| {
        let note = match it.fault {
            DiskFault::NoInodes => ", because no inodes are left",
            _ => "",
        };
        format!("{}: {}{note}", it.directory.display(), it.text)
    });
    let alternative = match leads {
        true => ". If the standbys are healthy, run `primacy switchover`",
        false => "",
    };
    let places = places.join("; nor to ");
    Some(format!(
        "{name} cannot write to {places}. {remedy}{alternative}"
    ))
}
