//! Recognizes a base backup that has not been started yet.
//!
//! Its control file is that of a running primary, as after a crash. Crash recovery would write WAL of its own into it, and it could never
//! follow its source.

use std::path::Path;

use primacy_model::Timeline;

use crate::read_lossy;
use crate::wal::divergence::LocalPosition;

/// Returns whether the directory contains a base backup. Before version 15, a primary has the same file during an exclusive backup of itself,
/// and keeps it if it crashes. Unlike a restored copy, it also has its `postmaster.pid`.
pub(crate) fn is_backup(data_dir: &Path) -> bool {
    let path = data_dir.join("backup_label");
    let is_exclusive = || {
        std::fs::read(&path).is_ok_and(|label| {
            String::from_utf8_lossy(&label).contains("BACKUP METHOD: pg_start_backup")
        })
    };
    path.exists() && !(is_exclusive() && data_dir.join("postmaster.pid").exists())
}

/// Returns the label of a base backup on which no server has run. The file that pg_rewind writes has none.
pub(crate) fn of_unused_backup(data_dir: &Path) -> Option<String> {
    let text = read_lossy(data_dir.join("backup_label")).ok()?;
    let mut lines = text.split_inclusive('\n');
    let label = lines.find_map(|line| line.strip_prefix("LABEL: ")?.strip_suffix('\n'))?;
    (!data_dir.join("postmaster.opts").exists()).then(|| label.to_owned())
}

/// Returns where the recovery of a base backup begins, from the line `START WAL LOCATION: 0/2000028 (file 000000010000000000000002)`.
pub(crate) fn start_of_backup(data_dir: &Path) -> Option<LocalPosition> {
    let label = read_lossy(data_dir.join("backup_label")).ok()?;
    let (lsn, file) = label
        .strip_prefix("START WAL LOCATION: ")?
        .split_once(" (file ")?;
    is_backup(data_dir).then_some(LocalPosition {
        timeline: Timeline(u32::from_str_radix(file.get(..8)?, 16).ok()?),
        lsn: lsn.parse().ok()?,
        in_recovery: true,
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_primary_that_crashed_during_an_exclusive_backup_is_no_copy() {
        for (method, has_run, expected) in [
            ("streamed", false, true),
            ("streamed", true, true),
            ("pg_rewind", false, true),
            ("pg_start_backup", false, true),
            ("pg_start_backup", true, false),
        ] {
            let directory = tempfile::tempdir().unwrap();
            std::fs::write(
                directory.path().join("backup_label"),
                format!("BACKUP METHOD: {method}\n"),
            )
            .unwrap();
            if has_run {
                std::fs::write(directory.path().join("postmaster.pid"), "1\n").unwrap();
            }
            assert_eq!(
                super::is_backup(directory.path()),
                expected,
                "{method}, {has_run}"
            );
        }
    }
}
