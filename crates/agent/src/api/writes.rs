//! The field `writes` of `GET /patroni`: what is known about the writes of the primary's clients.

use std::time::Duration;

use primacy_model::{Evidence, WalStatus};
use primacy_postgres::{DiskFault, DiskUse, Transactions, WriteTrials};
use tokio::time::Instant;

use super::Api;
use super::status::Status;

/// Maximum age of a trial. They are 5 s apart, and a busy disk takes seconds.
const TRIAL_MAX_AGE: Duration = Duration::from_secs(9);

impl Api {
    /// Returns `None` unless PostgreSQL runs as a primary.
    pub(super) fn writes(&self, status: &Status<'_>) -> Option<Evidence> {
        let server = self.server.as_ref().filter(|_| status.accepts_writes)?;
        let trials = server.write_trials().borrow().clone();
        let responds = status.wal.is_some_and(can_commit) && status.probes.is_answered();
        let name = &status.published.name;
        let own = by_trials(name, &trials, responds, status.now);
        // The results of real clients count first, but a trial names the cause better than their error.
        let evidence = match (self.routers.writes(), own) {
            (Evidence::Refuted(_), cause @ Evidence::Refuted(_)) => cause,
            (clients, own) => clients.or(own),
        };
        // Open sessions prove nothing about new ones, and the problem appears only after it has lasted.
        Some(match evidence {
            Evidence::Confirmed if self.routers.has_obstacle() => Evidence::Unknown,
            evidence => evidence,
        })
    }
}

/// Returns `false` if commits wait for a standby, and none is connected.
fn can_commit(wal: &WalStatus) -> bool {
    let mut states = wal.senders.iter().map(|it| it.sync_state.as_str());
    wal.synchronous_standby_names.is_empty() || states.any(|it| matches!(it, "sync" | "quorum"))
}

/// Some faults leave most writes working, and so refute nothing: a lack of inodes, an unusable tablespace, and a full disk that has only
/// the WAL, whose files PostgreSQL reuses.
fn by_trials(name: &str, trials: &WriteTrials, responds: bool, now: Instant) -> Evidence {
    fn recent<T>(trial: &Option<(Instant, T)>, now: Instant) -> Option<&T> {
        let (at, result) = trial.as_ref()?;
        (now.saturating_duration_since(*at) <= TRIAL_MAX_AGE).then_some(result)
    }
    let directories = recent(&trials.directories, now);
    for error in directories.into_iter().flatten() {
        let state = match (error.used_for, error.fault) {
            (DiskUse::Data, DiskFault::Full) => "full",
            (_, DiskFault::ReadOnly) => "read-only",
            _ => continue,
        };
        return Evidence::Refuted(format!("the disk of {name} is {state}"));
    }
    let disks = [directories, recent(&trials.tablespaces, now)];
    let has_disks = disks.iter().all(|it| it.is_some_and(Vec::is_empty));
    match recent(&trials.transactions, now) {
        Some(Transactions::ReadOnly) => {
            Evidence::Refuted(format!("default_transaction_read_only is on for {name}"))
        }
        Some(Transactions::Wraparound) => {
            Evidence::Refuted(format!("{name} has no transaction ids left"))
        }
        Some(Transactions::Blocked) => Evidence::Refuted(format!(
            "a synchronous standby of {name} confirms no commit"
        )),
        Some(Transactions::Accepted) if has_disks && responds => Evidence::Confirmed,
        _ => Evidence::Unknown,
    }
}

#[cfg(test)]
mod tests {
    use primacy_postgres::DiskError;

    use super::*;

    #[test]
    fn only_recent_trials_confirm_or_refute() {
        let at = Instant::now();
        let good = WriteTrials {
            directories: Some((at, Vec::new())),
            tablespaces: Some((at, Vec::new())),
            transactions: Some((at, Transactions::Accepted)),
        };
        let disk = |used_for, fault| {
            let error = DiskError {
                used_for,
                directory: "/data".into(),
                fault,
                text: String::new(),
            };
            let mut trials = good.clone();
            match used_for {
                DiskUse::Tablespace => trials.tablespaces = Some((at, vec![error])),
                _ => trials.directories = Some((at, vec![error])),
            }
            trials
        };
        let server = |found| WriteTrials {
            transactions: Some((at, found)),
            ..good.clone()
        };
        for (trials, expected) in [
            (good.clone(), Some(true)),
            (WriteTrials::default(), None),
            (disk(DiskUse::Data, DiskFault::Full), Some(false)),
            (disk(DiskUse::Wal, DiskFault::ReadOnly), Some(false)),
            (disk(DiskUse::Wal, DiskFault::Full), None),
            (disk(DiskUse::Data, DiskFault::NoInodes), None),
            (disk(DiskUse::Tablespace, DiskFault::ReadOnly), None),
            (server(Transactions::ReadOnly), Some(false)),
            (server(Transactions::Wraparound), Some(false)),
            (server(Transactions::Blocked), Some(false)),
            (server(Transactions::Unknown), None),
        ] {
            let holds = |responds, now| by_trials("pg1", &trials, responds, now).holds();
            assert_eq!(holds(true, at), expected, "{trials:?}");
            assert_eq!(holds(true, at + 2 * TRIAL_MAX_AGE), None, "{trials:?}");
            assert_ne!(holds(false, at), Some(true), "{trials:?}");
        }
    }
}
