use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::FullRetention::{Count, Days};
use super::*;
use crate::backup::tests::{at, catalog, lineage};

fn day(number: usize) -> Timestamp {
    at("01 03:00") + SignedDuration::from_hours(24 * number as i64)
}

/// Adds a backup. `F` is a good one, `P` has damaged pages, and `B` is broken. Small letters are differential backups.
fn take(stanza: &mut Catalog, number: usize, letter: char) {
    let base = stanza
        .backups
        .iter()
        .rfind(|it| it.kind == "full")
        .filter(|_| letter.is_lowercase());
    let kind = if base.is_some() { "diff" } else { "full" };
    let backup = Backup {
        label: number.to_string(),
        start: day(number),
        end: day(number),
        is_damaged: "Pp".contains(letter),
        is_broken: "Bb".contains(letter) || base.is_some_and(|it| it.is_broken),
        references: Vec::from_iter(base.map(|it| it.label.clone())),
        ..catalog(&[("01 03:00", kind, 1, number as u64)])
            .backups
            .remove(0)
    };
    stanza.backups.push(backup);
}

fn daily(letters: &str) -> Catalog {
    let mut stanza = catalog(&[]);
    for (number, letter) in letters.chars().enumerate() {
        take(&mut stanza, number, letter);
    }
    stanza
}

fn keeping(full: FullRetention) -> Retention {
    Retention {
        full: Some(full),
        ..Retention::default()
    }
}

fn decide(stanza: &Catalog, configured: &Retention) -> Option<Retention> {
    stanza.safe_retention(configured, "7", &lineage(1, ""), stanza.backups.last()?.end)
}

#[test]
fn the_retention_reaches_back_to_the_best_backup() {
    for (backups, configured, expected) in [
        ("FFF", Days(1), Some(Days(1))),
        ("FBF", Count(2), Some(Count(3))),
        ("FPF", Count(2), Some(Count(3))),
        ("FFPBF", Count(2), Some(Count(4))),
        ("FBFF", Count(2), Some(Count(2))),
        ("FFbF", Count(2), Some(Count(2))),
        ("FPfBF", Count(2), Some(Count(3))),
        ("PBF", Count(2), Some(Count(3))),
        ("BBF", Count(2), Some(Count(2))),
        ("FfBfFf", Days(2), Some(Count(3))),
        ("FfBfFff", Days(2), Some(Count(1))),
        ("FFP", Count(1), None),
    ] {
        let decided = decide(&daily(backups), &keeping(configured));
        assert_eq!(decided, expected.map(keeping), "{backups} {configured:?}");
    }
}

#[test]
fn discarded_and_offline_backups_replace_no_good_one() {
    let mut stanza = catalog(&[
        ("01 03:00", "full", 1, 0x10),
        ("08 03:00", "full", 1, 0x20),
        ("09 03:00", "full", 2, 0x28),
    ]);
    let lineage = lineage(2, "1 0/18000200 no recovery target specified");
    for offline in [0, 1] {
        stanza.offline_backups = offline;
        let decided = stanza.safe_retention(&keeping(Count(2)), "7", &lineage, at("09 03:00"));
        assert_eq!(decided, Some(keeping(Count(3 + offline))));
    }
}

#[test]
fn each_limit_is_overridden_only_in_the_examined_repository() {
    let configured = Retention {
        diff: Some(2),
        archive: Some(2),
        ..keeping(Days(1))
    };
    let arguments = |backups| {
        decide(&daily(backups), &configured)
            .unwrap()
            .arguments(&configured, 2)
    };
    assert_eq!(arguments("FFF"), ["--repo=2"]);
    assert_eq!(
        arguments("FBF"),
        [
            "--repo=2",
            "--repo2-retention-full-type=count",
            "--repo2-retention-full=3",
            "--repo2-retention-diff=3",
            "--repo2-retention-archive=3"
        ]
    );
}

/// Returns the time from which a retention promises restores.
fn promised_from(stanza: &Catalog, retention: FullRetention, today: usize) -> Timestamp {
    let mut full = stanza.backups.iter().filter(|it| it.kind == "full");
    match retention {
        Count(count) => full.nth_back(count - 1).map_or(day(0), |it| it.end),
        Days(days) => day(today.saturating_sub(days as usize)),
    }
}

/// Removes the backups before the last full one that begins the promised time, as pgBackRest does.
fn expire(stanza: &mut Catalog, retention: FullRetention, today: usize) {
    let from = promised_from(stanza, retention, today);
    let oldest = stanza
        .backups
        .iter()
        .rposition(|it| it.kind == "full" && it.end <= from);
    stanza.backups.drain(..oldest.unwrap_or(0));
}

/// Returns the first restorable time since `from`: without errors, and with damaged pages.
fn restorable_since(stanza: &Catalog, from: Timestamp) -> [Option<Timestamp>; 2] {
    [false, true].map(|accepts_pages| {
        let is_usable = |it: &&Backup| !it.is_broken && (accepts_pages || !it.is_damaged);
        Some(stanza.backups.iter().find(is_usable)?.end.max(from))
    })
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn no_history_loses_a_promised_time_and_expiry_resumes(
        letters in "(F|F|f|f|f|P|p|B|b){1,40}",
        decays in prop::collection::vec(0..40usize, 40),
        retention in prop_oneof![(1..5usize).prop_map(Count), (1..15u32).prop_map(Days)],
    ) {
        let (mut stanza, mut undamaged) = (catalog(&[]), catalog(&[]));
        for (today, letter) in (letters + &"Fff".repeat(20)).chars().enumerate() {
            if let Some(decayed) = decays.get(today).and_then(|it| stanza.backups.get(*it)).cloned() {
                for backup in &mut stanza.backups {
                    let needs_it = backup.parts().any(|it| *it == decayed.label);
                    backup.is_broken |= needs_it;
                }
            }
            take(&mut stanza, today, letter);
            let from = promised_from(&stanza, retention, today);
            let before = restorable_since(&stanza, from);
            if let Some(safe) = decide(&stanza, &keeping(retention)) {
                expire(&mut stanza, safe.full.unwrap(), today);
            }
            prop_assert_eq!(restorable_since(&stanza, from), before, "day {}", today);

            take(&mut undamaged, today, if letter.is_lowercase() { 'f' } else { 'F' });
            expire(&mut undamaged, retention, today);
        }
        prop_assert_eq!(stanza.backups.len(), undamaged.backups.len());
    }
}
