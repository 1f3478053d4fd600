use jiff::Timestamp;
use primacy_model::{Lsn, Timeline};

use super::*;

fn at(day_and_time: &str) -> Timestamp {
    format!("2026-01-{day_and_time}Z").parse().unwrap()
}

/// Each row has the end, the kind, the timeline, and the position of a backup.
fn catalog(rows: &[(&str, &str, u32, u64)]) -> Catalog {
    let backup = |&(end, kind, timeline, position): &(&str, &str, u32, u64)| Backup {
        label: end.into(),
        kind: kind.into(),
        system: "7".into(),
        major: 15,
        archive: "15-1".into(),
        timeline: Timeline(timeline),
        end_position: Lsn(position),
        start: at(end),
        end: at(end),
        database_bytes: 1,
        stored_bytes: 1,
    };
    Catalog {
        repository: 1,
        system: "7".into(),
        archive: "15-1".into(),
        backups: rows.iter().map(backup).collect(),
    }
}

fn lineage(timeline: u32, history: &str) -> Lineage {
    Lineage {
        timeline: Timeline(timeline),
        history: crate::parse_history(history).unwrap(),
    }
}

#[test]
fn a_backup_is_due_once_a_day_and_after_a_restore_or_an_upgrade() {
    use BackupKind::*;
    let catalog = catalog(&[("01 03:10", "full", 1, 0x10), ("02 03:10", "diff", 1, 0x20)]);
    let failover = "1 0/30 no recovery target specified";
    for (system, history, now, expected) in [
        ("7", failover, "03 02:59", None),
        ("7", failover, "03 03:00", Some(Differential)),
        ("7", failover, "07 03:00", Some(Differential)),
        ("7", failover, "08 03:00", Some(Full)),
        (
            "7",
            "1 0/18 no recovery target specified",
            "02 12:00",
            Some(Differential),
        ),
        (
            "7",
            "1 0/30 before 2026-01-02 11:00:00.5+00",
            "02 12:00",
            Some(Full),
        ),
        ("8", failover, "02 12:00", Some(Full)),
    ] {
        let (lineage, now) = (lineage(2, history), at(now));
        let due = catalog
            .is_due(system, &lineage, 180, now)
            .then(|| catalog.next_kind(system, &lineage, now));
        assert_eq!(due, expected, "{system} {history} {now}");
    }
}

#[test]
fn nothing_expires_for_a_week_after_a_restore_or_an_upgrade() {
    let before = [("01 03:00", "full", 1, 0x10), ("08 03:00", "full", 1, 0x20)];
    let after = [before[0], before[1], ("09 12:00", "full", 2, 0x28)];
    let failover = "1 0/30 no recovery target specified";
    let restore = "1 0/18 before 2026-01-05 11:00:00+00";
    for (backups, system, history, now, expected) in [
        (&before[..], "7", failover, "09 12:00", true),
        (&before, "8", failover, "09 12:00", false),
        (&before, "7", restore, "09 12:00", false),
        (&after, "7", restore, "10 03:00", false),
        (&after, "7", restore, "16 03:00", true),
    ] {
        let may_expire = catalog(backups).may_expire(system, &lineage(2, history), at(now));
        assert_eq!(may_expire, expected, "{system} {history} {now}");
    }
}

#[test]
fn a_restore_uses_only_backups_of_its_timeline_and_asks_about_discarded_periods() {
    let catalog = catalog(&[
        ("01 03:00", "full", 1, 0x10),
        ("02 03:00", "diff", 1, 0x20),
        ("03 03:00", "diff", 2, 0x30),
        ("05 03:00", "full", 3, 0x28),
    ]);
    let archived = ArchivedTimeline {
        lineage: lineage(3, "1 0/18 before 2026-01-01 13:00:00.25+01"),
        stored_at: [(Timeline(2), at("02 12:00")), (Timeline(3), at("04 12:00"))].into(),
    };
    for (time, is_named, expected) in [
        ("01 02:00", false, "from 2026-01-01 03:00:00+00 on"),
        ("01 11:59", false, "backup 01"),
        ("01 12:01", false, "--timeline 1 for the discarded"),
        ("03 12:00", false, "--timeline 2 for the discarded"),
        ("03 12:00", true, "backup 01"),
        ("04 13:00", false, "backup 01"),
        ("05 13:00", false, "backup 05"),
    ] {
        let plan = catalog.plan(Some(at(time)), &archived, is_named);
        let text = plan.map_or_else(
            |it| it.to_string(),
            |it| format!("backup {}", it.backup.label),
        );
        assert!(text.contains(expected), "{time}: {text}");
    }
}

#[test]
fn a_restore_to_before_a_switchover_discards_the_backups_between_them() {
    let catalog = catalog(&[("01 03:00", "full", 1, 0x10), ("02 03:00", "diff", 1, 0x20)]);
    let history = "1 0/30 no recovery target specified\n2 0/18 before 2026-01-01 12:00:00+00";
    let archived = ArchivedTimeline {
        lineage: lineage(3, history),
        stored_at: [(Timeline(3), at("03 12:00"))].into(),
    };
    let plan = catalog.plan(Some(at("04 12:00")), &archived, false);
    assert_eq!(plan.unwrap().backup.label, "01 03:00");
}

#[test]
fn the_stanza_is_that_of_the_archive_command() {
    for (command, expected) in [
        (primacy_model::NO_ARCHIVE, "pgbackrest --stanza=shop"),
        (
            "/opt/pgbackrest --stanza main --config=/a.conf --archive-async archive-push \"%p\"",
            "/opt/pgbackrest --stanza=main --config=/a.conf",
        ),
        (
            "pgbackrest --stanza='a b%%' archive-push %p",
            "pgbackrest '--stanza=a b%%'",
        ),
    ] {
        assert_eq!(
            Repository::new("shop", command).archive_command(),
            format!("{expected} archive-push %p")
        );
    }
}
