//! Changes of leader: immediate, scheduled, and through the store.

use primacy_ctl::Program;
use serde_json::json;

use crate::world::World;
use crate::{TABLE, body};

#[tokio::test]
async fn switchover_with_all_questions() {
    let world = World::demo().await;
    world.answer(200, "Successfully switched over to \"pg1\"");
    world.then("leader", "pg1");
    let outcome = world.run("switchover demo", "\n\n\ny\n").await;
    let questions = "\
Primary [pg0]: Candidate ['pg1'] []: When should the switchover take place (e.g. TIME )  [now]: \
Are you sure you want to switchover cluster demo, demoting current leader pg0? [y/N]: \
PRECISE Successfully switched over to \"pg1\"\n";
    let expected = format!("Current cluster topology\n{TABLE}{questions}");
    assert!(outcome.output.starts_with(&expected), "{}", outcome.output);
    let fresh = &outcome.output[expected.len()..];
    assert!(
        fresh.starts_with("+ Cluster: demo (")
            && fresh.contains("| pg1    | 10.0.0.12:15432 | Leader  |"),
        "{fresh}"
    );
    let asked = world.asked();
    assert!(asked[0].starts_with("POST /switchover "), "{asked:?}");
    assert_eq!(body(&asked[0]), json!({"candidate": null, "leader": "pg0"}));
}

#[tokio::test]
async fn switchover_at_a_time() {
    let world = World::demo().await;
    let typed = "pg0\npg1\n2040-01-01T10:00:00+01:00\nn\n";
    let outcome = world.run("switchover", typed).await;
    assert!(outcome.output.ends_with("Are you sure you want to schedule switchover of cluster demo at 2040-01-01T10:00:00+01:00, demoting current leader pg0? [y/N]: "), "{outcome:?}");
    assert_eq!(outcome.errors, "Error: Aborting scheduled switchover\n");

    world
        .put(
            "failover",
            r#"{"leader":"pg0","scheduled_at":"2041-01-01T00:00:00+00:00"}"#,
        )
        .await;
    world.answer(202, "Switchover scheduled");
    let outcome = world
        .run(
            "switchover --candidate pg1 --scheduled 2040-01-01T10:00+01:00 --force",
            "",
        )
        .await;
    assert!(
        outcome.output.contains("PRECISE Switchover scheduled\n"),
        "{outcome:?}"
    );
    assert!(
        outcome
            .errors
            .contains("WARNING - This replaces the switchover that is scheduled at "),
        "{outcome:?}"
    );
    let expected =
        json!({"candidate": "pg1", "leader": "pg0", "scheduled_at": "2040-01-01T10:00:00+01:00"});
    assert_eq!(body(&world.asked()[0]), expected);
}

#[tokio::test]
async fn switchover_refused() {
    let world = World::demo().await;
    world.report(json!({}));
    world
        .member("pg2", json!({"tags": {"nofailover": true}}))
        .await;
    for (line, refusal) in [
        (
            "switchover --leader pg1",
            "Member pg1 is not the leader of cluster demo",
        ),
        (
            "switchover --force --candidate pg0",
            "Member pg0 is already the leader of cluster demo",
        ),
        (
            "switchover --force --candidate pg2",
            "Member pg2 does not exist in cluster demo or is tagged as nofailover",
        ),
        (
            "switchover --force --scheduled soon",
            "Unable to parse scheduled timestamp (soon). It should be in an unambiguous format (e.g. ISO 8601)",
        ),
        ("switchover nosuch --force", "This cluster has no leader"),
        (
            "failover --force",
            "Failover could be performed only to a specific candidate",
        ),
        ("failover nosuch", "No candidates found to failover to"),
    ] {
        let outcome = world.run(line, "").await;
        assert_eq!(outcome.errors, format!("Error: {refusal}\n"), "{line}");
    }
    for verb in ["switchover", "failover"] {
        let tagged = World::demo().await;
        let tags = json!({"tags": {"failover_priority": 0}});
        tagged.member("pg1", tags).await;
        let outcome = tagged.run(&format!("{verb} --force"), "").await;
        let refusal = format!("Error: No candidates found to {verb} to\n");
        assert_eq!(outcome.errors, refusal);
    }
    let why = json!({"tags": {"nofailover": true}, "withdrawn": "my WAL has diverged from the last leader's"});
    world.member("pg2", why).await;
    let led = world.run("failover --force --candidate pg2", "").await;
    assert!(led.errors.contains("is tagged as nofailover"), "{led:?}");

    let aborted = world.run("switchover", "pg0\n").await;
    assert!(
        aborted.output.ends_with("Candidate ['pg1'] []: ") && aborted.errors == "Aborted!\n",
        "{aborted:?}"
    );

    let differs = "candidate name does not match with sync_standby";
    for (line, status, body, printed) in [
        ("switchover", 412, differs, "Switchover failed"),
        ("failover --candidate pg1", 412, differs, "Failover failed"),
        (
            "switchover",
            503,
            "Switchover status unknown",
            "Switchover result unknown",
        ),
        (
            "failover --candidate pg1",
            503,
            "Failover status unknown",
            "Failover result unknown",
        ),
    ] {
        world.answer(status, body);
        let outcome = world.run(&format!("{line} --force"), "").await;
        let end = format!("\n{printed}, details: {status}, {body}\n");
        assert!(outcome.output.ends_with(&end), "{outcome:?}");
        outcome.is(0, &outcome.output, "");
    }
}

#[tokio::test]
async fn members_that_do_not_answer_find_the_request_in_the_store() {
    let world = World::demo().await;
    for (verb, request) in [
        ("switchover", r#"{"leader":"pg0","member":"pg1"}"#),
        ("failover", r#"{"member":"pg1"}"#),
    ] {
        let line = format!("{verb} --candidate pg1 --force");
        let outcome = world.run(&line, "").await;
        let expected = format!(
            "Current cluster topology\n{TABLE}PRECISE Could not {verb} using Patroni api, falling back to DCS\n{TABLE}"
        );
        outcome.is(0, &expected, &outcome.errors);
        let warnings = format!(
            "TIME - WARNING - Failing over to DCS\nTIME - WARNING - No member has checked whether this {verb} is possible\n"
        );
        assert!(outcome.errors.ends_with(&warnings), "{outcome:?}");
        assert_eq!(world.get("failover").await.unwrap(), request);
    }
}

#[tokio::test]
async fn failover_to_an_asynchronous_member_is_asked_about() {
    let world = World::demo().await;
    world.report(json!({}));
    world.put("config", r#"{"synchronous_mode":true}"#).await;
    world
        .put("sync", r#"{"leader":"pg0","sync_standby":null}"#)
        .await;
    let declined = world.run("failover --candidate pg1", "n\n").await;
    assert!(
        declined
            .output
            .ends_with("Are you sure you want to failover to the asynchronous node pg1? [y/N]: "),
        "{declined:?}"
    );
    assert_eq!(declined.errors, "Error: Aborting failover\n");
    world.answer(200, "Successfully failed over to \"pg1\"");
    let done = world.run("failover --candidate pg1", "y\nyes\n").await;
    assert!(done.output.contains("Are you sure you want to failover cluster demo, demoting current leader pg0? [y/N]: PRECISE Successfully failed over to \"pg1\"\n"), "{done:?}");
    assert_eq!(body(&world.asked()[0]), json!({"candidate": "pg1"}));
}

/// The operator may choose a member that withdrew because its WAL diverged, but not one with a configured `nofailover`.
#[tokio::test]
async fn failover_without_a_leader_to_a_member_that_withdrew() {
    let world = World::empty().await;
    world.report(json!({}));
    world
        .member(
            "pg1",
            json!({"tags": {"nofailover": true}, "withdrawn": "my WAL has diverged from the last leader's"}),
        )
        .await;
    world
        .member("pg2", json!({"tags": {"nofailover": true}}))
        .await;
    let refused = world.run("failover demo --force --candidate pg2", "").await;
    assert!(
        refused.errors.contains("is tagged as nofailover"),
        "{refused:?}"
    );
    world.answer(200, "Successfully failed over to \"pg1\"");
    let done = world.run("failover demo --force --candidate pg1", "").await;
    assert!(
        done.output.contains("Successfully failed over to \"pg1\""),
        "{done:?}"
    );
}

#[tokio::test]
async fn failover_warns_if_another_member_has_more_wal() {
    let world = World::empty().await;
    world.report(json!({}));
    world.put("status", r#"{"optime":3000}"#).await;
    world.member("pg1", json!({"xlog_location": 2000})).await;
    world.member("pg2", json!({"xlog_location": 3000})).await;
    let warning = "TIME - WARNING - A failover to pg1 loses the commits in at least 1000 bytes of the last primary's WAL. These members \
                   have more WAL: pg2\n";
    for (candidate, errors) in [("pg1", warning), ("pg2", "")] {
        world.answer(200, "Successfully failed over");
        let line = format!("failover demo --force --candidate {candidate}");
        let outcome = world.run(&line, "").await;
        outcome.is(0, &outcome.output, errors);
        assert_eq!(body(&world.asked()[0])["candidate"], candidate);
    }

    // The key of pg1 is only outdated.
    world.report(json!({"xlog": {"received_location": 3000}}));
    world.answer(200, "Successfully failed over");
    let outcome = world.run("failover demo --force --candidate pg1", "").await;
    outcome.is(0, &outcome.output, "");
}

/// Old Patroni versions have only `/failover`.
#[tokio::test]
async fn switchover_that_a_member_does_not_know_becomes_a_failover() {
    let world = World::demo().await;
    world.answer(501, "Server does not support this operation");
    world.answer(200, "Successfully failed over to \"pg1\"");
    let outcome = world.run("switchover --candidate pg1 --force", "").await;
    assert!(
        outcome
            .output
            .contains("PRECISE Successfully failed over to \"pg1\"\n"),
        "{outcome:?}"
    );
    let asked = world.asked();
    assert!(
        asked[0].starts_with("POST /switchover ") && asked[1].starts_with("POST /failover "),
        "{asked:?}"
    );
    assert_eq!(body(&asked[0]), body(&asked[1]));
}

#[tokio::test]
async fn only_consent_makes_an_asynchronous_candidate_synchronous() {
    const REFUSAL: &str = "candidate name does not match with sync_standby";
    let mut world = World::demo().await;
    let config = r#"{"synchronous_mode":true}"#;
    let streaming = json!({"replication_state": "streaming"});
    world.member("pg2", streaming).await;
    let nosync = json!({"replication_state": "streaming", "tags": {"nosync": true}});
    world.member("pg3", nosync).await;
    world.put("config", config).await;
    let (primacy, patronictl) = (Program::Primacy, Program::Patronictl);
    let line = "switchover --leader pg0 --scheduled now --candidate";
    for (program, rest, typed, code, text) in [
        (patronictl, "pg2", "y\ny\n", 0, REFUSAL),
        (primacy, "pg2", "y\n", 1, "Make all standbys synchronous"),
        (primacy, "pg2", "y\nn\n", 1, "Make all standbys synchronous"),
        (primacy, "pg2 --force", "y\n", 1, "With --make-synchronous"),
        (primacy, "pg3", "y\ny\n", 1, "it has the tag nosync"),
        (
            primacy,
            "pg3 --force --make-synchronous",
            "",
            1,
            "it has the tag nosync",
        ),
    ] {
        world.answer(412, REFUSAL);
        let outcome = world
            .run_as(program, &format!("{line} {rest}"), typed)
            .await;
        outcome.is(code, &outcome.output, &outcome.errors);
        assert!(
            (outcome.output.clone() + &outcome.errors).contains(text),
            "{outcome:?}"
        );
        assert_eq!(world.asked().len(), 1, "{rest}");
        assert_eq!(world.get("config").await.unwrap(), config);
    }

    // The setting is restored whatever happens after the consent. The leader key of this store never changes.
    let strict = "PATRONI_CTL_STRICT_EXIT_CODES".into();
    world.variables.insert(strict, "false".into());
    let sync = r#"{"leader":"pg0","sync_standby":"pg1,pg2"}"#;
    world.put("sync", sync).await;
    let line = format!("{line} pg2");
    for (status, code) in [(200, 0), (503, 1)] {
        world.answer(412, REFUSAL);
        world.answer(status, "text");
        let outcome = world.run_as(primacy, &line, "y\ny\n").await;
        outcome.is(code, &outcome.output, &outcome.errors);
        assert!(
            outcome.errors.contains("synchronous_node_count to 3"),
            "{outcome:?}"
        );
        assert_eq!(world.asked().len(), 2);
        let stored = world.get("config").await.unwrap();
        assert!(!stored.contains("synchronous_node_count"), "{stored}");
    }
}
