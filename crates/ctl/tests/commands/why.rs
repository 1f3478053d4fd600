//! `why`, which merges the members' journals.

use primacy_ctl::Program;
use serde_json::Value;

use crate::world::World;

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
    let request = "GET /journal?limit=2000&until=2040-01-01T02:01:30Z";
    assert_eq!(asked, [request, request]);
    assert_eq!(printed.errors, "");
    for expected in [
        "pg0 by 2040-01-01",
        "pg1 lags: 2097152 > maximum_lag_on_failover 1048576 [switchover.lag]",
    ] {
        assert!(printed.output.contains(expected), "{}", printed.output);
    }

    // One member is unreachable, and one runs Patroni.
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
