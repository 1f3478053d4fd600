//! Whether a failover would work now.

use primacy_ctl::Program;
use serde_json::{Value, json};

use crate::world::World;

#[tokio::test]
async fn check() {
    let world = World::demo().await;
    // The two requests to the two members arrive in any order.
    let response =
        json!({"state": "running", "xlog": {"received_location": 1_u64 << 40}, "problems": []});
    for _ in 0..4 {
        world.answer(200, &response.to_string());
    }
    let outcome = world.run_as(Program::Primacy, "check", "").await;
    let expected = "A failover would work now: pg1 would take over within about 30 s, and the last commits may be lost.\nWith synchronous_mode";
    assert!(outcome.output.starts_with(expected), "{}", outcome.output);
    outcome.is(0, &outcome.output, "");

    world
        .put("config", &json!({"pause": true}).to_string())
        .await;
    let outcome = world.run_as(Program::Primacy, "check --json", "").await;
    let report: Value = serde_json::from_str(&outcome.output).unwrap();
    assert_eq!(report["failover"]["works"], false, "{report}");
    outcome.is(2, &outcome.output, "");

    let outcome = world.run_as(Program::Primacy, "check nosuch", "").await;
    outcome.is(3, "", "Error: cluster nosuch has no members in the store\n");
}

#[tokio::test]
async fn expired_member_keys_are_explained() {
    let world = World::empty().await;
    world.put("initialize", "7710395762296189624").await;
    let outcome = world.run_as(Program::Primacy, "check", "").await;
    let expected = "Error: cluster demo has no members in the store, because its agents are stopped or cannot reach the DCS. See the agents' logs\n";
    outcome.is(3, "", expected);
}
