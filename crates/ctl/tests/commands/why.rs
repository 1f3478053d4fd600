//! `why`, which merges the members' journals.

use primacy_ctl::Program;
use serde_json::{Value, json};

use crate::world::{CONFIG, World};

#[tokio::test]
async fn why() {
    let world = World::demo().await;
    let entry = |member: &str, second: u32, text: &str, more: &str| {
        format!(
            r#"{{"at":"2040-01-01T02:00:{second:02}Z","member":"{member}","kind":"event","text":"{text}"{more}}}"#
        )
    };
    let led = r#","leader":"pg0""#;
    let reason = r#","reasons":[{"rule":"switchover.lag","text":"pg1 lags: 2097152 > maximum_lag_on_failover 1048576"}]"#;
    world.answer(
        200,
        &format!(
            "[{},{}]",
            entry("pg0", 1, "pg0 leads", led),
            entry("pg0", 5, "clearing the failover request", reason)
        ),
    );
    world.answer(200, &format!("[{}]", entry("pg1", 2, "pg0 leads", led)));
    let printed = world
        .run_as(Program::Primacy, "why pg1 --at 2040-01-01T02:00:30Z", "")
        .await;
    let mut asked = world.asked();
    asked.sort();
    let request = "GET /journal?limit=2000";
    assert_eq!(asked, [request, request]);
    assert_eq!(printed.errors, "");
    for expected in [
        "pg0 by 2040-01-01",
        "pg1 lags: 2097152 > maximum_lag_on_failover 1048576 [switchover.lag]",
    ] {
        assert!(printed.output.contains(expected), "{}", printed.output);
    }

    // One member is unreachable, and one runs Patroni.
    world.report(json!({"state": "running"}));
    world.answer(200, r#"{"state": "running"}"#);
    let printed = world
        .run_as(Program::Primacy, "why --since 02:00", "")
        .await;
    assert_eq!(printed.output, "No journal entries for this period.\n");
    assert!(
        printed
            .errors
            .contains("is left out: it answers with status 200 and no journal"),
        "{}",
        printed.errors
    );
    assert!(
        printed.errors.contains("demo-pg1.journal"),
        "{}",
        printed.errors
    );

    // Read a file with a torn last line, without contacting any member.
    let path = world.directory.path().join("demo-pg0.journal");
    let whole = entry("pg0", 1, "the agent begins", "");
    std::fs::write(&path, format!("{whole}\n{}", &whole[..40])).unwrap();
    let line = format!("why --cluster other -f json --file {}", path.display());
    let printed = world.run_as(Program::Primacy, &line, "").await;
    let rows: Value = serde_json::from_str(&printed.output).unwrap();
    assert_eq!(rows.as_array().map(Vec::len), Some(1), "{}", printed.output);

    let refused = world
        .run_as(Program::Primacy, "why --at yesterday", "")
        .await;
    assert!(refused.errors.contains("is no time"), "{}", refused.errors);
    let unknown = world.run("why", "").await;
    assert!(
        unknown.errors.contains("No such command 'why'."),
        "{}",
        unknown.errors
    );
}

fn entries(seconds: std::ops::Range<i64>) -> String {
    let entry = |second: i64| {
        let at = jiff::Timestamp::from_second(2_209_000_000 + second).unwrap();
        json!({"at": at, "member": "pg0", "kind": "event", "text": format!("entry {second}"), "leader": "pg0"})
    };
    Value::from_iter(seconds.map(entry)).to_string()
}

/// A member whose agent responds, although the store does not.
async fn without_store() -> World {
    let world = World::empty().await;
    let config = CONFIG.replace(
        "listen: 127.0.0.1:1",
        &format!("listen: 127.0.0.1:{}", world.port),
    );
    std::fs::write(
        world.directory.path().join("config.yml"),
        format!("name: pg0\n{config}"),
    )
    .unwrap();
    world.report(json!({"state": "running", "role": "replica"}));
    world.store.set_fault(primacy_dcs::Fault::Unavailable);
    world
}

#[tokio::test]
async fn the_local_agent_is_asked_without_the_store() {
    let world = without_store().await;
    world.answer(200, &entries(0..3));
    let printed = world.run_as(Program::Primacy, "why", "").await;
    assert!(printed.output.contains("entry 2"), "{printed:?}");
    let first = "Writes may have stopped: the store does not respond";
    assert!(printed.output.starts_with(first), "{printed:?}");
    assert!(
        printed.errors.contains("only pg0 was asked: "),
        "{printed:?}"
    );

    let printed = world.run_as(Program::Primacy, "why", "").await;
    assert_eq!(printed.code, std::process::ExitCode::FAILURE, "{printed:?}");
}

#[tokio::test]
async fn a_long_period_is_read_completely_and_omissions_are_named() {
    let world = World::empty().await;
    world.member("pg0", json!({})).await;
    world.report(json!({"state": "running", "role": "replica"}));
    for (format, stream) in [("pretty", 0), ("json", 1)] {
        world.answer(200, &entries(500..2500));
        world.answer(200, &entries(0..501));
        let line = format!("why --since 2030-01-01T00:00Z -f {format}");
        let printed = world.run_as(Program::Primacy, &line, "").await;
        let notice = "Only the newest 100 of 2500 entries are shown. `--limit 2500` shows all.";
        assert!(
            [&printed.output, &printed.errors][stream].contains(notice),
            "{printed:?}"
        );
    }
}
