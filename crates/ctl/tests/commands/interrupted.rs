//! Commands that could not finish, and what they leave.

use std::time::Duration;

use primacy_ctl::Program::Primacy;
use serde_json::json;

use crate::world::World;

const BEFORE: &str = r#"{"synchronous_mode":true,"synchronous_node_count":1}"#;

#[tokio::test]
async fn check_or_the_next_command_finds_the_setting_of_a_killed_one() {
    const SWITCHOVER: &str = "switchover --candidate pg2 --force --make-synchronous";
    const REFUSAL: &str = "candidate name does not match with sync_standby";
    let world = World::demo().await;
    world
        .member("pg2", json!({"replication_state": "streaming"}))
        .await;
    world.put("config", BEFORE).await;
    world.answer(412, REFUSAL);
    let raised = async {
        while world.get("config").await.unwrap() == BEFORE {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::select! {
        outcome = world.run_as(Primacy, SWITCHOVER, "") => panic!("{outcome:?}"),
        () = raised => {}
    }
    let mut left: serde_json::Value =
        serde_json::from_str(&world.get("config").await.unwrap()).unwrap();
    assert_eq!(left["synchronous_node_count"], 2);
    world.report(json!({"state": "running"}));
    let report = world.run_as(Primacy, "check --json", "").await.output;
    assert!(
        report.contains("problems") && !report.contains("config.leftover"),
        "{report}"
    );

    left["x-primacy-temporary"]["synchronous_node_count"]["until"] = json!("2020-01-01T00:00:00Z");
    world.put("config", &left.to_string()).await;
    let report = world.run_as(Primacy, "check --json", "").await.output;
    assert!(report.contains("config.leftover"), "{report}");
    let undo = report
        .split('`')
        .find(|it| it.starts_with("primacy edit-config demo"))
        .unwrap();
    let line = format!("{} --force", undo.trim_start_matches("primacy "));
    let outcome = world.run_as(Primacy, &line, "").await;
    assert_eq!(world.get("config").await.unwrap(), BEFORE, "{outcome:?}");

    world.put("config", &left.to_string()).await;
    world
        .put("sync", r#"{"leader":"pg0","sync_standby":"pg1,pg2"}"#)
        .await;
    world.answer(412, REFUSAL);
    world.answer(200, "Successfully switched over");
    let outcome = world.run_as(Primacy, SWITCHOVER, "").await;
    assert_eq!(world.get("config").await.unwrap(), BEFORE, "{outcome:?}");
}
