//! What `primacy` offers to scripts beyond `patronictl`: strict exit codes, JSON, and members' names.

use std::process::ExitCode;

use primacy_ctl::Program;
use serde_json::{Value, json};

use crate::world::{Outcome, World};

async fn run(world: &World, line: &str, code: u8) -> Outcome {
    let outcome = world.run_as(Program::Primacy, line, "n\n").await;
    assert_eq!(outcome.code, ExitCode::from(code), "{line}: {outcome:?}");
    outcome
}

#[tokio::test]
async fn only_strict_exit_codes_show_whether_the_requested_state_holds() {
    const REFUSAL: (u16, &str) = (503, "no");
    for (line, (status, body), usual, strict) in [
        ("switchover --force", REFUSAL, 0, 1),
        (
            "switchover --force",
            (503, "Switchover status unknown"),
            0,
            1,
        ),
        (
            "switchover --force --scheduled 2040-01-01T10:00",
            (202, "scheduled"),
            0,
            0,
        ),
        ("switchover --force --candidate pg0", REFUSAL, 1, 0),
        (
            "switchover --force --candidate pg0 --leader pg0",
            REFUSAL,
            1,
            1,
        ),
        ("failover --force --candidate pg1", REFUSAL, 0, 1),
        ("restart demo pg1 --force", REFUSAL, 0, 1),
        ("restart demo pg1 --force", (200, "restarted"), 0, 0),
        ("restart demo pg1 typo --force", (200, "restarted"), 0, 1),
        (
            "restart demo pg1 --force --pg-version 15.1",
            (503, "restart conditions are not satisfied"),
            0,
            0,
        ),
        ("reinit demo pg1 --force", REFUSAL, 0, 1),
        ("reinit demo --force", REFUSAL, 0, 1),
        ("reload demo pg1 --force", REFUSAL, 0, 1),
        ("pause", REFUSAL, 0, 1),
        ("resume --wait", REFUSAL, 1, 0),
        ("resume typo", REFUSAL, 1, 1),
        ("edit-config -s ttl=40", REFUSAL, 0, 1),
        ("query -m typo -c select", REFUSAL, 0, 1),
        ("list", REFUSAL, 0, 0),
        ("list typo", REFUSAL, 0, 1),
        ("history typo", REFUSAL, 0, 1),
        ("show-config typo", REFUSAL, 0, 1),
        ("version typo", REFUSAL, 0, 1),
    ] {
        for (program, option, setting, code) in [
            (Program::Primacy, "", "false", usual),
            (Program::Primacy, "--strict-exit-codes", "false", strict),
            (Program::Primacy, "", "", strict),
            (Program::Patronictl, "", "true", usual),
        ] {
            let mut world = World::demo().await;
            if !setting.is_empty() {
                let name = "PATRONI_CTL_STRICT_EXIT_CODES".into();
                world.variables.insert(name, setting.into());
            }
            world.report(json!({}));
            world.answer(status, body);
            let outcome = world
                .run_as(program, &format!("{option} {line}"), "n\n")
                .await;
            assert_eq!(
                outcome.code,
                ExitCode::from(code),
                "{program:?} {option} {setting} {line}: {outcome:?}"
            );
        }
    }
}

#[tokio::test]
async fn a_strict_switchover_fails_unless_the_candidate_leads() {
    for (leader, code) in [("pg0", 1), ("pg1", 0), ("pg2", 1)] {
        let world = World::demo().await;
        world.member("pg2", json!({})).await;
        world.member(leader, json!({"role": "primary"})).await;
        world.answer(200, "Switched over");
        world.then("leader", leader);
        run(
            &world,
            "switchover --candidate pg1 --force --strict-exit-codes",
            code,
        )
        .await;
    }
}

#[tokio::test]
async fn check_without_its_file_is_unknown() {
    run(&World::empty().await, "check -c /nonexistent.yml", 3).await;
}

#[tokio::test]
async fn a_member_needs_no_cluster_name() {
    let world = World::demo().await;
    for command in ["restart", "reload", "reinit"] {
        world.answer(200, "done");
        let outcome = run(&world, &format!("{command} pg1 --force"), 0).await;
        assert!(outcome.output.ends_with("member pg1\n"), "{outcome:?}");
        assert_eq!(world.asked().len(), 1);
        run(&world, &format!("{command} typo pg1 --force"), 1).await;
    }
    run(&world, "restart --force", 2).await;
    assert_eq!(
        world.run("restart pg1 --force", "").await.code,
        ExitCode::FAILURE
    );
    assert!(world.asked().is_empty());
}

#[tokio::test]
async fn documents_can_be_json() {
    let world = World::demo().await;
    world.report(json!({"patroni": {"version": "4.1.0"}, "server_version": 150_018}));
    for (line, path, expected) in [
        ("show-config", "/ttl", json!(30)),
        ("dsn", "/port", json!(15432)),
        ("topology", "/0/Member", json!("pg0")),
        ("version demo", "/members/1/postgresql", json!("15.18")),
    ] {
        let output = run(&world, &format!("{line} --format json"), 0)
            .await
            .output;
        let document: Value = serde_json::from_str(&output).unwrap();
        assert_eq!(document.pointer(path), Some(&expected), "{output}");
        run(&world, &format!("{line} --format xml"), 2).await;
    }
}

#[tokio::test]
async fn only_append_refuses_an_invalid_access_rule() {
    let world = World::demo().await;
    world.put("config", r#"{"postgresql":{"pg_hba":[]}}"#).await;
    for (option, code) in [
        ("--append postgresql.pg_hba=x", 1),
        ("-s postgresql.pg_hba=[x]", 0),
    ] {
        let ran = run(&world, &format!("edit-config --force {option}"), code).await;
        assert!(
            ran.errors.contains("line 1 of postgresql.pg_hba"),
            "{ran:?}"
        );
    }
}

#[tokio::test]
async fn a_mistyped_action_gets_a_suggestion() {
    let world = World::demo().await;
    for (line, meant) in [("backup lst", "'list'?"), ("store stats", "'status'?")] {
        assert!(run(&world, line, 2).await.errors.contains(meant));
    }
}

#[tokio::test]
async fn a_line_is_appended_once_and_only_to_a_list() {
    let world = World::demo().await;
    run(
        &world,
        "edit-config --force --append postgresql.pg_hba=x",
        1,
    )
    .await;
    world.put("config", r#"{"client_names":["a"]}"#).await;
    for _ in 0..2 {
        run(&world, "edit-config --force --append client_names=b", 0).await;
    }
    assert_eq!(
        crate::body(&world.get("config").await.unwrap()),
        json!({"client_names": ["a", "b"]})
    );
}

#[tokio::test]
async fn the_site_of_a_failover_limits_the_candidates() {
    let world = World::demo().await;
    world.report(json!({}));
    world.member("pg2", json!({"site": "b"})).await;
    run(&world, "failover --force --site b", 1).await;
    run(&world, "failover --force --site b --candidate pg1", 1).await;
    world
        .member("pg2", json!({"site": "b", "role": "primary"}))
        .await;
    world.answer(200, "done");
    world.then("leader", "pg2");
    run(&world, "failover --force --site b --candidate pg2", 0).await;
    assert_eq!(world.asked(), [r#"POST /failover {"candidate":"pg2"}"#]);
}

#[tokio::test]
async fn patronictl_asks_for_a_candidate_of_the_site_and_names_both_sites() {
    let world = World::demo().await;
    world.report(json!({}));
    world.member("pg2", json!({"site": "b"})).await;
    world
        .put("status", r#"{"optime":1,"current_site":"a"}"#)
        .await;
    for command in ["failover", "switchover"] {
        let line = format!("{command} --site b --candidate pg2");
        let error = "Error: --candidate and --site are mutually exclusive options\n";
        world.run(&line, "").await.is(1, "", error);
    }
    let printed = world.run("failover --site b", "pg2\nn\n").await.output;
    assert!(printed.contains("Candidate ['pg2']"), "{printed}");
    assert!(
        printed.contains("leader pg0 in site a and switching to site b?"),
        "{printed}"
    );
}
