use jiff::Timestamp;
use primacy_model::{Lsn, Timeline};

use super::coverage::{Listing, Tail};
use super::segment::{Commit, Summary};
use super::*;

const SIZE: u64 = 16 << 20;

pub(super) fn at(day_and_time: &str) -> Timestamp {
    format!("2026-01-{day_and_time}Z").parse().unwrap()
}

/// Each row has the end, the kind, the timeline, and the segment of a backup.
pub(super) fn catalog(rows: &[(&str, &str, u32, u64)]) -> Catalog {
    let backup = |&(end, kind, timeline, segment): &(&str, &str, u32, u64)| Backup {
        repository: 1,
        label: end.into(),
        kind: kind.into(),
        system: "7".into(),
        major: 15,
        archive: "15-1".into(),
        timeline: Timeline(timeline),
        first_file: WalFile::of_segment(Timeline(timeline), segment, SIZE),
        last_file: WalFile::of_segment(Timeline(timeline), segment, SIZE),
        start_position: Lsn(segment * SIZE + 0x28),
        end_position: Lsn(segment * SIZE + 0x100),
        is_damaged: false,
        references: Vec::new(),
        is_broken: false,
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
        offline_backups: 0,
        damaged: Default::default(),
    }
}

pub(super) fn lineage(timeline: u32, history: &str) -> Lineage {
    Lineage {
        timeline: Timeline(timeline),
        history: crate::parse_history(history).unwrap(),
    }
}

#[test]
fn a_backup_is_due_once_a_day_and_after_a_restore_or_an_upgrade() {
    use BackupKind::*;
    let catalog = catalog(&[("01 03:10", "full", 1, 0x10), ("02 03:10", "diff", 1, 0x20)]);
    let failover = "1 0/30000200 no recovery target specified";
    for (system, history, now, expected) in [
        ("7", failover, "03 02:59", None),
        ("7", failover, "03 03:00", Some(Differential)),
        ("7", failover, "07 03:00", Some(Differential)),
        ("7", failover, "08 03:00", Some(Full)),
        (
            "7",
            "1 0/18000200 no recovery target specified",
            "02 12:00",
            Some(Differential),
        ),
        (
            "7",
            "1 0/30000200 before 2026-01-02 11:00:00.5+00",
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
    let failover = "1 0/30000200 no recovery target specified";
    let restore = "1 0/18000200 before 2026-01-05 11:00:00+00";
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

/// The archive has these segments of these timelines. `commits` has the last commit of some segments.
fn coverage(
    catalog: &Catalog,
    lineage: Lineage,
    files: &[(u32, u64, u64)],
    stored_at: &[(u32, &str)],
    commits: &[(u64, &str)],
) -> Coverage {
    let files = files.iter().flat_map(|&(timeline, first, last)| {
        (first..=last).map(move |it| WalFile::of_segment(Timeline(timeline), it, SIZE))
    });
    let listing = Listing {
        files: files.collect(),
        unusable: Default::default(),
        stored_at: stored_at
            .iter()
            .map(|it| (Timeline(it.0), at(it.1)))
            .collect(),
    };
    let mut coverage = Coverage::new(catalog, "15-1", lineage, &listing);
    for (limit, files) in coverage.searches() {
        let segment = files[0].0;
        let time = commits.iter().find(|it| it.0 == segment).map(|it| at(it.1));
        let found = Summary {
            last_record: Some(Lsn(segment * SIZE + 0x180)),
            last_commit: time.map(|at| Commit {
                at,
                position: Lsn(segment * SIZE + 0x140),
            }),
            ..Summary::default()
        };
        coverage.tails.insert(
            limit,
            Tail {
                found,
                ..Tail::default()
            },
        );
    }
    coverage
}

fn outcome(coverage: &Coverage, target: &Target, label: Option<&str>, is_named: bool) -> String {
    let plan = coverage.plan(target, label, is_named);
    plan.map_or_else(
        |it| it.to_string(),
        |it| format!("backup {} up to {}", it.backup.label, it.target),
    )
}

fn periods(coverage: &Coverage) -> Vec<String> {
    let short = |it: Timestamp| it.strftime("%d %T").to_string();
    Vec::from_iter(
        coverage
            .periods()
            .iter()
            .map(|it| format!("{} - {}", short(it.from), short(it.to))),
    )
}

#[test]
fn the_archive_of_a_demoted_site_is_restored_only_on_request() {
    let catalog = catalog(&[("01 03:00", "full", 1, 0x10)]);
    let (files, commits) = ([(1, 0x10, 0x18)], [(0x18, "02 00:00")]);
    let mut coverage = coverage(&catalog, lineage(1, ""), &files, &[], &commits);
    let target = Target::Time(at("01 12:00"));
    assert!(outcome(&coverage, &target, None, false).starts_with("backup 01"));
    for tail in coverage.tails.values_mut() {
        tail.found.ends_with_shutdown = true;
    }
    assert!(outcome(&coverage, &target, None, false).contains("add --timeline 1"));
    assert!(outcome(&coverage, &target, None, true).starts_with("backup 01"));
    // The next primary continues the archive after a switchover.
    coverage.will_grow = true;
    assert!(outcome(&coverage, &target, None, false).starts_with("backup 01"));
}

#[test]
fn a_restore_uses_only_backups_of_its_timeline_and_asks_about_discarded_periods() {
    let catalog = catalog(&[
        ("01 03:00", "full", 1, 0x10),
        ("02 03:00", "diff", 1, 0x20),
        ("03 03:00", "diff", 2, 0x30),
        ("05 03:00", "full", 3, 0x28),
    ]);
    for reason in ["before 2026-01-01 13:00:00.25+01", "after LSN 0/18000180"] {
        let coverage = coverage(
            &catalog,
            lineage(3, &format!("1 0/18000200 {reason}")),
            &[(1, 0x10, 0x25), (2, 0x25, 0x35), (3, 0x18, 0x29)],
            &[(2, "02 12:00"), (3, "04 12:00")],
            &[(0x18, "01 11:59:30.5"), (0x29, "06 00:00")],
        );
        assert_eq!(
            periods(&coverage),
            ["01 03:00:00 - 01 11:59:30", "04 12:00:00 - 06 00:00:00"]
        );
        for (time, is_named, expected) in [
            ("01 11:59:30", false, "backup 01"),
            ("01 12:01", false, "--timeline 1 for the discarded"),
            ("03 12:00", false, "--timeline 2 for the discarded"),
            ("03 12:00", true, "backup 01"),
            ("04 12:00", false, "backup 01"),
            ("05 13:00", false, "backup 05"),
            (
                "06 00:00",
                false,
                "backup 05 03:00 up to the position 0/29000140",
            ),
            (
                "06 00:00:01",
                false,
                "ends with a commit at 2026-01-06 00:00:00+00",
            ),
        ] {
            let text = outcome(&coverage, &Target::Time(at(time)), None, is_named);
            assert!(text.contains(expected), "{reason}, {time}: {text}");
        }
        for (target, is_named, expected) in [
            (Target::Lsn(Lsn(0x17 * SIZE)), false, "backup 01"),
            (
                Target::Lsn(Lsn(0x19 * SIZE)),
                false,
                "--timeline 1 for the discarded",
            ),
            (Target::Lsn(Lsn(0x19 * SIZE)), true, "backup 01"),
            (Target::Xid(786), false, "--timeline 3 for the present"),
            (Target::Xid(786), true, "backup 05"),
        ] {
            let text = outcome(&coverage, &target, None, is_named);
            assert!(text.contains(expected), "{reason}, {target}: {text}");
        }
    }
}

#[test]
fn a_restore_to_before_a_switchover_discards_the_backups_between_them() {
    let catalog = catalog(&[("01 03:00", "full", 1, 0x10), ("02 03:00", "diff", 1, 0x20)]);
    let history =
        "1 0/30000200 no recovery target specified\n2 0/18000200 before 2026-01-01 12:00:00+00";
    let files = [(1, 0x10, 0x2F), (2, 0x30, 0x31), (3, 0x18, 0x19)];
    let coverage = coverage(
        &catalog,
        lineage(3, history),
        &files,
        &[(3, "03 12:00")],
        &[],
    );
    let plan = coverage.plan(&Target::Latest, None, false).unwrap();
    assert_eq!(
        (plan.backup.label.as_str(), plan.target),
        ("01 03:00", Target::Lsn(Lsn(0x1900_0180)))
    );
    assert_eq!(plan.forks[0].to_string(), "000000010000000000000018");
}

#[test]
fn the_end_of_the_archive_needs_unbroken_wal_of_the_last_timeline() {
    let catalog = catalog(&[("01 03:00", "full", 1, 0xF0)]);
    let history = "1 1/05000200 no recovery target specified";
    let stored = [(2, "02 00:00")];
    for (files, stored, has_gap, expected) in [
        (
            &[(1, 0xF0, 0x104), (2, 0x105, 0x106)][..],
            &stored[..],
            false,
            "up to the position 1/6000180",
        ),
        (
            &[(1, 0xF0, 0x102), (2, 0x105, 0x106)],
            &stored,
            true,
            "files 000000010000000100000003 to 000000010000000100000004",
        ),
        (
            &[(1, 0xF0, 0x103)],
            &stored,
            true,
            "`--to-lsn 1/3000180 --backup 01 03:00 --timeline 2`",
        ),
        // The former leader's file of that segment has commits that the cluster lacks.
        (
            &[(1, 0xF0, 0x106), (2, 0x106, 0x106)],
            &stored,
            true,
            "file 000000020000000100000005",
        ),
        (&[(1, 0xF0, 0x105)], &stored, false, "no WAL of timeline 2"),
        (
            &[(1, 0xF1, 0x104), (2, 0x105, 0x106)],
            &stored,
            true,
            "cannot be used",
        ),
        (
            &[(1, 0xF0, 0x104), (2, 0x105, 0x106)],
            &[],
            true,
            "00000002.history",
        ),
    ] {
        let coverage = coverage(&catalog, lineage(2, history), files, stored, &[]);
        let text = outcome(&coverage, &Target::Latest, None, false);
        assert!(text.contains(expected), "{files:x?}: {text}");
        assert_eq!(
            coverage.gap_after(&catalog.backups[0]).is_some(),
            has_gap,
            "{files:x?}"
        );
    }
}

#[test]
fn a_gap_ends_a_period_and_only_a_backup_without_errors_begins_one() {
    let mut catalog = catalog(&[
        ("01 03:00", "full", 1, 0x10),
        ("02 03:00", "diff", 1, 0x20),
        ("03 03:00", "diff", 1, 0x30),
    ]);
    catalog.backups[1].is_damaged = true;
    let commits = [(0x15, "01 09:00"), (0x35, "03 09:00")];
    let coverage = coverage(
        &catalog,
        lineage(1, ""),
        &[(1, 0x10, 0x15), (1, 0x17, 0x35)],
        &[],
        &commits,
    );
    assert_eq!(
        periods(&coverage),
        ["01 03:00:00 - 01 09:00:00", "03 03:00:00 - 03 09:00:00"]
    );
    for (time, label, expected) in [
        ("01 08:00", None, "backup 01"),
        (
            "01 10:00",
            None,
            "lacks the WAL file 000000010000000000000016",
        ),
        (
            "02 10:00",
            None,
            "lacks the WAL file 000000010000000000000016",
        ),
        ("02 10:00", Some("02 03:00"), "backup 02"),
        ("02 10:00", Some("03 03:00"), "ended after that target"),
    ] {
        let text = outcome(&coverage, &Target::Time(at(time)), label, false);
        assert!(text.contains(expected), "{time}: {text}");
    }
    catalog.backups.pop();
    assert!(!catalog.may_expire("7", &lineage(1, ""), at("20 00:00")));
}

#[test]
fn a_replay_continues_only_to_a_target_that_it_has_not_passed() {
    let catalog = catalog(&[("01 03:00", "full", 1, 0x10)]);
    let coverage = coverage(
        &catalog,
        lineage(1, ""),
        &[(1, 0x10, 0x20)],
        &[],
        &[(0x20, "09 00:00")],
    );
    let (time, position) = (
        |it| Target::Time(at(it)),
        |it: u64| Target::Lsn(Lsn(it * SIZE)),
    );
    let end = Some(ReplayEnd {
        last_record: Lsn(0x15 * SIZE),
        last_commit: Some(at("03 00:00")),
    });
    for (old, end, new, expected) in [
        (time("05 00:00"), None, time("05 00:00"), true),
        (time("05 00:00"), None, time("04 00:00"), false),
        (time("05 00:00"), None, position(0x18), false),
        (time("05 00:00"), end, time("04 00:00"), true),
        (time("05 00:00"), end, time("02 00:00"), false),
        (Target::Latest, end, position(0x15), true),
        (
            Target::Latest,
            end,
            Target::BeforeLsn(Lsn(0x15 * SIZE)),
            false,
        ),
        (Target::Xid(9), None, Target::BeforeXid(9), false),
        (Target::Xid(9), None, Target::Latest, true),
    ] {
        let plan = |target| coverage.plan(target, None, false).unwrap();
        assert_eq!(
            Stage::replaying(&plan(&old), end).leads_to(&plan(&new)),
            expected,
            "{old}, {new}"
        );
    }
}

#[test]
fn the_size_of_a_segment_follows_from_the_backups() {
    let mut catalog = catalog(&[("01 03:00", "full", 1, 0x110)]);
    assert_eq!(catalog.segment_size("15-1"), SIZE);
    let file = WalFile::parse("000000010000000100000004").unwrap();
    (catalog.backups[0].first_file, catalog.backups[0].last_file) = (file, file);
    assert_eq!(catalog.segment_size("15-1"), 64 << 20);
}

#[test]
fn only_complete_files_count() {
    let sum = "0".repeat(40);
    for (suffix, expected) in [
        (format!("-{sum}"), true),
        (format!("-{sum}.zst"), true),
        (format!("-{sum}.gz.pgbackrest.tmp"), false),
        (format!(".partial-{sum}.gz"), false),
        (".00000028.backup".into(), false),
    ] {
        assert_eq!(
            WalFile::of_stored(&format!("000000010000000000000002{suffix}")).is_some(),
            expected,
            "{suffix}"
        );
    }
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

#[test]
fn a_broken_last_backup_makes_a_full_one_due() {
    let mut catalog = catalog(&[("02 03:10", "full", 1, 0x10), ("02 04:10", "diff", 1, 0x20)]);
    catalog.backups[1].is_broken = true;
    let (lineage, now) = (lineage(1, ""), at("02 12:00"));
    assert!(catalog.is_due("7", &lineage, 180, now));
    assert_eq!(catalog.next_kind("7", &lineage, now), BackupKind::Full);
}

#[test]
fn only_an_explicit_result_of_verify_counts() {
    let catalog = catalog(&[("01 03:10", "full", 1, 2), ("02 03:10", "diff", 1, 6)]);
    let line = |it| {
        format!(
            "INFO: invalid checksum '15-1/0000000100000000/00000001{it:016}-{:040}.gz'\n",
            0
        )
    };
    let log = [1, 4, 3, 7].map(line).concat();
    for (report, log, expected) in [
        (
            "status: ok\n  backup: 02 03:10, status: in-progress",
            "",
            Some(""),
        ),
        (
            "status: error\n  backup: expired, status: invalid",
            "",
            Some(""),
        ),
        (
            "status: error\n  backup: 02 03:10, status: invalid",
            "",
            Some("02 03:10"),
        ),
        (
            "status: error",
            &log,
            Some("15-1/000000010000000000000003 15-1/000000010000000000000007"),
        ),
        ("status: error", "", None),
        ("", "", None),
    ] {
        let found = catalog
            .damage_in(report, log)
            .map(|it| Vec::from_iter(it).join(" "));
        assert_eq!(found.as_deref(), expected, "{report}");
    }
}

#[test]
fn the_help_of_each_version_gives_the_value_of_an_option() {
    for (help, expected) in [
        ("\ndefault: posix\n", vec![]),
        (
            "\ncurrent: 2\n\ndeprecated name: retention-full\n",
            vec![(None, "2")],
        ),
        (
            "\ncurrent:\n  repo1: /a\n  repo2: /b\ndefault: /c\n",
            vec![(Some(1), "/a"), (Some(2), "/b")],
        ),
    ] {
        assert_eq!(super::repository::current_values(help), expected);
    }
}
