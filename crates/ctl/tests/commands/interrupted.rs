//! Commands that could not finish, and what they leave.

use std::time::Duration;

use primacy_ctl::Program::Primacy;
use primacy_dcs::{Change, Condition, Store, Write};
use serde_json::json;
use tokio::time::Instant;

use crate::world::{CONFIG, World};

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

#[tokio::test]
async fn a_move_fails_if_the_cluster_stays_paused() {
    let world = World::empty().await;
    let deadline = Instant::now() + Duration::from_secs(10);
    let lease = world
        .store
        .grant_lease(Duration::from_secs(600), deadline)
        .await
        .unwrap();
    let member =
        json!({"api_url": format!("http://127.0.0.1:{}/patroni", world.port), "role": "primary"});
    for (key, value, lease) in [
        ("/service/demo/leader", "moved-to-etcd3".to_owned(), None),
        (
            "/new/demo/initialize",
            "7710395762296189624".to_owned(),
            None,
        ),
        ("/new/demo/config", r#"{"pause":true}"#.to_owned(), None),
        ("/new/demo/leader", "pg0".to_owned(), Some(lease.clone())),
        ("/new/demo/members/pg0", member.to_string(), Some(lease)),
    ] {
        let write = Write {
            key: key.into(),
            change: Change::Put {
                value: value.into_bytes(),
                lease,
            },
            condition: Condition::Always,
        };
        world.store.write(write, deadline).await.unwrap();
    }
    let file = world.directory.path().join("new.yml");
    std::fs::write(&file, format!("{CONFIG}namespace: /new/\n")).unwrap();
    let line = format!("store migrate --to {} --force", file.display());
    for (status, code, text) in [(401, 1, "Failed: resume"), (200, 0, "is resumed")] {
        world.answer(status, "text");
        let outcome = world.run_as(Primacy, &line, "").await;
        assert!(outcome.output.contains(text), "{outcome:?}");
        outcome.is(code, &outcome.output, &outcome.errors);
    }
}
