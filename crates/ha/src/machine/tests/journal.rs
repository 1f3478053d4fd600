//! The journal and the log.

use std::time::Duration;

use primacy_model::{JournalKind, Lsn, SyncState, Tags, Version};
use serde_json::json;

use crate::tests::driver::Driver;
use crate::tests::world::{self, World};
use crate::{Action, Event, JournalEntry, LogLevel, Rule, StepOutcome, StoreStep};

fn journaled(driver: &Driver) -> Vec<JournalEntry> {
    let entries = driver.seen.iter().filter_map(|action| match action {
        Action::Journal(entry) => Some(entry.clone()),
        _ => None,
    });
    entries.collect()
}

/// An omitted failover is recorded with the compared values. The entry repeats after a leader change, not every second.
#[test]
fn journal_explains_a_missing_failover() {
    let mut world = World::unlocked("pg2");
    world.cluster.status.optime = Lsn(world::POSITION.0 + 2_097_152);
    let mut driver = Driver::starting(world);
    driver.rest();
    driver.pass_time(Duration::from_secs(3600), |_| false);
    let reported: Vec<JournalEntry> = journaled(&driver)
        .into_iter()
        .filter(|entry| entry.kind == JournalKind::Wait)
        .collect();
    let lag = "lag 2097152 > maximum_lag_on_failover 1048576";
    assert!(
        reported[0]
            .reasons
            .iter()
            .any(|reason| reason.rule == Rule::RaceLag && reason.text == lag),
        "{reported:#?}"
    );
    assert!((5..10).contains(&reported.len()), "{}", reported.len());
    let passes: u32 = reported.iter().map(|entry| entry.repeated + 1).sum();
    assert!(passes > 2000, "{passes} of 3600 are accounted for");

    driver.seen.clear();
    driver.cluster.leader = Some(world::leader("pg3"));
    driver.pass_time(Duration::from_secs(11), |_| false);
    driver.cluster.leader = None;
    driver.pass_time(Duration::from_secs(11), |_| false);
    let texts: Vec<String> = journaled(&driver).into_iter().map(|e| e.outcome).collect();
    let gone = texts
        .iter()
        .position(|text| text == "no member leads; the last leader was pg3");
    let refused = texts
        .iter()
        .rposition(|text| text.contains("not the healthiest"));
    assert!(gone.is_some() && gone < refused, "{texts:#?}");
}

/// The leader's standbys come and go: the second time counts as much as the first.
#[test]
fn a_state_that_returns_within_ten_minutes_is_recorded_again() {
    let mut driver = Driver::starting(World::unlocked("pg2"));
    driver.cluster.failover = World::unlocked("pg2")
        .failover(None, Some("pg3"))
        .cluster
        .failover;
    let chosen = driver.cluster.failover.clone();
    driver.peers = World::unlocked("pg2")
        .peers(&[("pg3", Some(1))])
        .peers
        .expect("answers");
    let mut starts = Vec::new();
    for episode in 0..3 {
        driver.seen.clear();
        driver.cluster.failover.clone_from(&chosen);
        driver.pass_time(Duration::from_secs(30), |_| false);
        let waits = |entry: &JournalEntry| {
            let texts = entry.reasons.iter().map(|reason| reason.text.as_str());
            entry.kind == JournalKind::Wait
                && texts
                    .into_iter()
                    .any(|text| text.contains("the request names pg3"))
        };
        starts.push(
            journaled(&driver)
                .iter()
                .filter(|entry| waits(entry))
                .count(),
        );
        driver.cluster.status.optime = Lsn(world::POSITION.0 + 2_097_152);
        driver.cluster.failover = None;
        driver.pass_time(Duration::from_secs(30), |_| false);
        assert!(driver.cluster.leader.is_none(), "episode {episode}");
    }
    assert_eq!(starts, [1, 1, 1]);
}

#[test]
fn the_log_names_a_new_lock_owner_once_the_store_has_confirmed() {
    for (outcome, expected) in [(StepOutcome::Refused, 0), (StepOutcome::Done, 1)] {
        let mut driver = Driver::starting(World::unlocked("pg2"));
        let mut queue = driver.step(Event::Tick);
        while !queue.is_empty() {
            let action = queue.remove(0);
            let acquires = matches!(
                &action,
                Action::Write {
                    step: StoreStep::AcquireLeader { .. },
                    ..
                }
            );
            let event = match acquires {
                true => {
                    let won = outcome == StepOutcome::Done;
                    driver.cluster.leader = Some(world::leader(if won { "pg2" } else { "pg3" }));
                    assert_eq!(logged(&driver, LogLevel::Info, "acquired"), 0);
                    Some(Event::StepDone(outcome.clone()))
                }
                false => driver.answer(&action),
            };
            queue.extend(event.into_iter().flat_map(|event| driver.step(event)));
        }
        driver.pass_time(Duration::from_secs(3), |_| false);
        let acquired = "acquired session lock as a leader";
        assert_eq!(logged(&driver, LogLevel::Info, acquired), expected);
    }
}

/// The journal has events, steps, and their results.
#[test]
fn journal_records_events_and_results() {
    let mut driver = Driver::starting(World::unlocked("pg2"));
    driver.rest();
    driver.pass_time(Duration::from_secs(2), |_| false);
    let entries = journaled(&driver);
    let acquired = entries
        .iter()
        .find(|entry| entry.step == "acquire the leader key")
        .expect("the step");
    assert_eq!(
        acquired
            .peers
            .keys()
            .map(|name| name.as_str())
            .collect::<Vec<_>>(),
        ["pg1", "pg3"]
    );
    let texts: Vec<&str> = entries.iter().map(|entry| entry.outcome.as_str()).collect();
    for expected in [
        "no member leads",
        "pg2 leads",
        "promote: done, after 0.0 s",
        "PostgreSQL: primary, running, timeline 1",
    ] {
        assert!(texts.contains(&expected), "{expected} in {texts:#?}");
    }
}

fn logged(driver: &Driver, level: LogLevel, begins: &str) -> usize {
    let matches = |action: &&Action| matches!(action, Action::Log(at, text) if *at == level && text.starts_with(begins));
    driver.seen.iter().filter(matches).count()
}

/// Lines that alerts match keep their level, and repeat with every logged idle pass.
#[test]
fn sentences_that_alerts_are_matched_on_are_logged_at_their_level() {
    let mut driver = Driver::leading();
    let config = driver.cluster.config.as_mut().expect("a configuration");
    config.value.insert("synchronous_mode".into(), true.into());
    config
        .value
        .insert("synchronous_mode_strict".into(), true.into());
    config.version = Version(500);
    driver.cluster.sync = SyncState {
        leader: Some("pg1".into()),
        version: Some(Version(501)),
        ..SyncState::default()
    };
    driver.pass_time(Duration::from_secs(30), |_| false);
    let alone = "No active replication connections from Patroni members and synchronous_mode_strict is requested";
    assert!((2..6).contains(&logged(&driver, LogLevel::Warning, alone)));
    for line in [
        "Lock owner: pg1; I am pg1",
        "no action. I am (pg1), the leader with the lock",
    ] {
        assert!(
            (2..6).contains(&logged(&driver, LogLevel::Info, line)),
            "{line}"
        );
    }

    let ahead = World::unlocked("pg2").peers(&[("pg3", Some(world::POSITION.0 + 8))]);
    let mut preferred = World::unlocked("pg2").peers(&[("pg3", Some(world::POSITION.0))]);
    for report in preferred
        .peers
        .iter_mut()
        .flat_map(|peers| peers.values_mut())
        .flatten()
    {
        report.tags = Tags::from_json(&json!({"failover_priority": 2}));
    }
    for (world, line) in [
        (ahead, "Wal position of pg3 is ahead of my wal position"),
        (
            preferred,
            "pg3 has equally tolerable WAL position and priority 2, while this node has priority 1",
        ),
    ] {
        let mut driver = Driver::starting(world);
        driver.rest();
        assert_eq!(logged(&driver, LogLevel::Info, line), 1, "{line}");
        driver.pass_time(Duration::from_secs(30), |_| false);
        assert!(
            (2..6).contains(&logged(&driver, LogLevel::Info, line)),
            "{line}"
        );
    }

    let follows = World::of("pg2");
    let withdrawn = World::unlocked("pg2").tags(json!({"nofailover": true}));
    for (world, owner, outcome) in [
        (
            follows,
            "pg1",
            "no action. I am (pg2), a secondary, and following a leader (pg1)",
        ),
        (
            withdrawn,
            "None",
            "following a different leader because I am not allowed to promote",
        ),
    ] {
        let mut driver = Driver::starting(world);
        driver.rest();
        let owner = format!("Lock owner: {owner}; I am pg2");
        for line in [owner.as_str(), outcome] {
            assert!(logged(&driver, LogLevel::Info, line) > 0, "{line}");
        }
    }
}

#[test]
fn journal_shows_waiting_commits_before_the_next_observation() {
    let mut driver = Driver::leading();
    driver.now = driver.now + Duration::from_millis(1);
    let shows = |actions: &[Action], text: &str| {
        (actions.iter()).any(|it| matches!(it, Action::Journal(entry) if entry.outcome == text))
    };
    let actions = driver.step(Event::StandbyDisconnected {
        held_up_commits: true,
    });
    assert!(shows(&actions, "commits wait for a synchronous standby"));
    assert!(!shows(&actions, "PostgreSQL accepts writes"));
    driver.seen.clear();
    driver.finish(actions);
    driver.pass_time(Duration::from_secs(30), |_| false);
    assert!(shows(&driver.seen, "PostgreSQL accepts writes"));
}
