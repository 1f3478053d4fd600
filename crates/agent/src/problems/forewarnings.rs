//! Problems that precede an outage: crashes that PostgreSQL has survived, a disk that fills, and old transaction ids.

use std::time::Duration;

use primacy_model::{Problem, ProblemKind, Severity, readable_size};
use primacy_postgres::{DiskSpace, Survey};
use tokio::time::Instant;

use super::server::MIN_FREE_PERCENT;

/// Time within which a second crash is reported. It outlasts the period of an hourly job that causes them.
const CRASH_MAX_AGE: Duration = Duration::from_secs(3600);
/// Share of a disk whose use leaves time to enlarge it.
const MAX_USED_PERCENT: u64 = 85;
/// Five times the age at which autovacuum freezes a table by default, and half of the age at which writes stop.
const WARNING_AGE: i64 = 1_000_000_000;
/// Beyond the default of `vacuum_failsafe_age`, so PostgreSQL's last remedy has not helped.
const CRITICAL_AGE: i64 = 1_800_000_000;

pub(super) fn of_crashes(name: &str, crashes: &[Option<Instant>], now: Instant) -> Option<Problem> {
    let recent = crashes.iter().flatten();
    let count = recent.filter(|at| now - **at < CRASH_MAX_AGE).count();
    (count > 1).then(|| {
        let kind = ProblemKind::Crashes;
        let text = format!(
            "PostgreSQL on {name} has crashed at least twice within an hour. {}",
            kind.remedy()
        );
        Problem::new(kind, name, text)
    })
}

pub(super) fn of_disk(name: &str, disk: &DiskSpace) -> Option<Problem> {
    let percent = disk.total / 100;
    let range = percent * MIN_FREE_PERCENT..percent * (100 - MAX_USED_PERCENT);
    range.contains(&disk.free).then(|| {
        let text = format!(
            "more than {MAX_USED_PERCENT} % of the disk of {name} is in use ({}: {} free). Enlarge it; never delete files in pg_wal",
            disk.directory.display(),
            readable_size(disk.free)
        );
        Problem::new(ProblemKind::DiskFills, name, text)
    })
}

pub(super) fn of_transaction_ids(scope: &str, survey: &Survey) -> Option<Problem> {
    let oldest = (survey.oldest_database.as_ref()).filter(|it| it.age > WARNING_AGE)?;
    let vacuum = match oldest.name.as_str() {
        // It accepts no connections.
        "template0" => "let autovacuum finish",
        _ => "run `VACUUM` in that database",
    };
    let text = format!(
        "the oldest transaction or multixact ID in database {} is {} million IDs old, and PostgreSQL refuses writes at about 2100 million. \
         End old transactions, drop unused replication slots, and {vacuum}",
        oldest.name,
        oldest.age / 1_000_000
    );
    let mut problem = Problem::new(ProblemKind::TransactionAge, scope, text);
    if oldest.age > CRITICAL_AGE {
        problem.severity = Severity::Critical;
    }
    Some(problem)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_crashes_are_reported_until_the_first_is_an_hour_old() {
        let start = Instant::now();
        let at = |minutes: u64| start + Duration::from_secs(60 * minutes);
        let crashes = [None, Some(at(0)), None, Some(at(30))];
        assert!(of_crashes("pg1", &crashes[..2], at(1)).is_none());
        assert!(of_crashes("pg1", &crashes, at(59)).is_some());
        assert!(of_crashes("pg1", &crashes, at(60)).is_none());
    }

    #[test]
    fn a_disk_fills_between_85_and_95_percent() {
        for (free, expected) in [(1500, false), (1499, true), (500, true), (499, false)] {
            let disk = DiskSpace {
                directory: "/data".into(),
                free,
                total: 10_000,
            };
            assert_eq!(of_disk("pg1", &disk).is_some(), expected, "{free}");
        }
    }
}
