//! `edit-config`.

use std::process::ExitCode;

use serde_json::{Value, json};

use crate::world::{Outcome, World};

const DIFF: &str = "\
--- \n+++ \n@@ -2,7 +2,7 @@
 maximum_lag_on_failover: 1048576
 postgresql:
   parameters:
-    max_connections: 50
+    max_connections: 60
   use_pg_rewind: true
 retry_timeout: 10
 ttl: 30
";

#[tokio::test]
async fn edit_config_with_options() {
    let world = World::demo().await;
    let before = world.get("config").await;
    world
        .run("edit-config -p max_connections=60", "n\n")
        .await
        .is(0, &format!("{DIFF}Apply these changes? [y/N]: "), "");
    assert_eq!(world.get("config").await, before);
    world
        .run("edit-config -p max_connections=60 --force", "")
        .await
        .is(0, &format!("{DIFF}Configuration changed\n"), "");
    assert!(
        world
            .get("config")
            .await
            .unwrap()
            .contains(r#""max_connections":60"#)
    );
    world
        .run("edit-config -p max_connections=60", "")
        .await
        .is(0, "Not changed\n", "");
    world
        .run("edit-config -q -s ttl=35 --force", "")
        .await
        .is(0, "Configuration changed\n", "");
    world
        .run("edit-config -q -s ttl=35", "")
        .await
        .is(0, "", "");
    world
        .run("edit-config -s ttl", "")
        .await
        .is(1, "", "Error: Invalid parameter setting ttl\n");
    world.run("edit-config nosuch -s ttl=1", "").await.is(
        1,
        "",
        "Error: The config key does not exist in the cluster nosuch\n",
    );
    let typed = "ttl: 40\n";
    let piped = world.run("edit-config -q --apply -", typed).await;
    piped.is(0, "Use --force option to apply changes\n", "");
    world
        .run("edit-config -q --replace - --force", typed)
        .await
        .is(0, "Configuration changed\n", "");
    assert_eq!(world.get("config").await.unwrap(), r#"{"ttl":40}"#);
    let missing = world.run("edit-config --apply /nonexistent/x", "").await;
    assert!(
        missing
            .errors
            .starts_with("Error: cannot read /nonexistent/x: "),
        "{missing:?}"
    );
}

/// Each key is set by two options that are adjacent in the order: replace, apply, `-s`, `-p`.
#[tokio::test]
async fn edit_config_applies_its_options_in_their_order_and_not_in_that_of_the_line() {
    let world = World::demo().await;
    let file = |name: &str, text: &str| {
        let path = world.directory.path().join(name);
        std::fs::write(&path, text).unwrap();
        path.display().to_string()
    };
    let replace = file("replace.yml", "{ttl: 1, a: replace}");
    let apply = file("apply.yml", "{ttl: null, a: apply, b: apply}");
    let line = format!(
        "edit-config -q --force -p c=pg -s postgresql.parameters.c=set -s b=first -s b=last --apply {apply} --replace {replace}"
    );
    let changed = world.run(&line, "").await;
    assert_eq!(changed.output, "Configuration changed\n", "{changed:?}");
    assert_eq!(
        serde_json::from_str::<Value>(&world.get("config").await.unwrap()).unwrap(),
        json!({"a": "apply", "b": "last", "postgresql": {"parameters": {"c": "pg"}}})
    );
}

/// The members would keep their old settings and only log that.
#[tokio::test]
async fn edit_config_refuses_what_the_members_would_refuse() {
    let world = World::demo().await;
    let before = world.get("config").await;
    for (line, typed) in [
        ("edit-config --force -s ttl=ten", ""),
        ("edit-config --force -s loop_wait=10s", ""),
        ("edit-config --force --apply -", "retry_timeout: [1]\n"),
        ("edit-config --force --replace -", "ttl: ten\n"),
    ] {
        let refused = world.run(line, typed).await;
        assert_eq!(refused.code, ExitCode::FAILURE, "{line}");
        assert_eq!(refused.output, "", "{line}");
        let errors = &refused.errors;
        assert!(
            errors.contains("expected a whole number of seconds")
                && errors.ends_with("Nothing was changed\n"),
            "{line}: {errors}"
        );
    }
    assert_eq!(world.get("config").await, before);
}

#[tokio::test]
async fn edit_config_prints_what_the_members_will_adjust_or_ignore() {
    let world = World::demo().await;
    for (line, warning) in [
        ("-s ttl=20", "Adjusting loop_wait from 10 to 1"),
        ("-s synchronous_mode=perhaps", "synchronous_mode"),
        ("-p shared_buffers=lots", "parameter=shared_buffers"),
    ] {
        let changed = world.run(&format!("edit-config {line} --force"), "").await;
        assert_eq!(changed.code, ExitCode::SUCCESS, "{line}");
        assert!(changed.output.ends_with("Configuration changed\n"));
        assert!(
            changed.errors.contains(" - WARNING - ") && changed.errors.contains(warning),
            "{line}: {}",
            changed.errors
        );
    }
}

#[tokio::test]
async fn only_patronictl_stores_a_wrong_value() {
    for (option, expected) in [
        ("-s synchronous_mode=ture", "true, false, or quorum"),
        ("-s synchronus_mode=true", "Did you mean synchronous_mode?"),
        ("-s ttl=9223372036854775807", "100000000 seconds"),
        ("-p shared_buffers=64mb", "shared_buffers"),
        ("-p max_connections=4O", "max_connections"),
    ] {
        let (world, line) = (
            World::demo().await,
            format!("edit-config -q --force {option}"),
        );
        let before = world.get("config").await;
        let refused = world.run_as(primacy_ctl::Program::Primacy, &line, "").await;
        assert!(
            refused.errors.contains("Nothing was changed") && refused.errors.contains(expected),
            "{refused:?}"
        );
        assert_eq!(world.get("config").await, before);
        world.run(&line, "").await;
        let wrong = world.get("config").await;
        assert_ne!(wrong, before);
        // An earlier mistake prevents no other change.
        let other = "edit-config -q --force -s check_timeline=true";
        world.run_as(primacy_ctl::Program::Primacy, other, "").await;
        assert_ne!(world.get("config").await, wrong, "{option}");
    }
}

/// Scripts rely on `--force`, so the value is stored.
#[tokio::test]
async fn edit_config_warns_in_spite_of_quiet_and_asks_without_force() {
    let world = World::demo().await;
    let before = world.get("config").await;
    let asked = world
        .run("edit-config -q -s synchronus_mode=true", "n\n")
        .await;
    assert_eq!(asked.output, "Apply these changes? [y/N]: ");
    assert!(
        asked.errors.contains("Did you mean synchronous_mode?"),
        "{asked:?}"
    );
    assert_eq!(world.get("config").await, before);

    for (option, typed, warning) in [
        (
            "--apply -",
            "synchronous_mode: “quorum”",
            "is '“quorum”': expected true, false, or quorum; on is used",
        ),
        (
            "-p wrok_mem=4MB",
            "",
            "Did you mean postgresql.parameters.work_mem?",
        ),
        (
            "--replace -",
            "bootstrap: {dcs: {ttl: 40}}",
            "below bootstrap.dcs belong at the top level",
        ),
    ] {
        let changed = world
            .run(&format!("edit-config -q --force {option}"), typed)
            .await;
        assert_eq!(changed.code, ExitCode::SUCCESS, "{changed:?}");
        assert_eq!(changed.output, "Configuration changed\n");
        let first = changed.errors.lines().next().unwrap_or_default();
        assert!(first.contains(warning), "{changed:?}");
    }
}

#[tokio::test]
async fn edit_config_is_refused_while_an_upgrade_has_stopped_the_primary() {
    let world = World::demo().await;
    let (old, new) = ("7710395762296189624", "7710395762296189625");
    for (ttl, phase, identifier, is_refused) in [
        (31, "converting", old, true),
        (32, "staging", old, true),
        (33, "committed", old, true),
        (34, "committed", new, false),
        (35, "aborted", old, false),
    ] {
        let record = json!({
            "format": 1, "id": "u", "phase": phase, "from": 15, "to": 17, "leader": "pg0", "members": ["pg0", "pg1"],
            "keep": null, "max_outage": 60, "old_identifier": old, "settings": {}, "previous_settings": {}, "recreate_slots": [],
            "conversion": {"checkpoint": 100, "new_identifier": new, "manifest_sha256": "00"}, "archive_ready": false,
            "converting_at": "2026-12-26T03:00:05Z", "committed_at": null, "remaining_work": [], "error": null,
        });
        world.put("upgrade", &record.to_string()).await;
        world.put("initialize", identifier).await;
        let before = world.get("config").await;
        let outcome = world
            .run(&format!("edit-config -q --force -s ttl={ttl}"), "")
            .await;
        let refusal = format!(
            "Error: the upgrade to PostgreSQL 17 is in the phase {phase}. `primacy upgrade` follows it. Nothing was changed\n"
        );
        match is_refused {
            true => outcome.is(1, "", &refusal),
            false => outcome.is(0, "Configuration changed\n", ""),
        }
        assert_eq!(world.get("config").await == before, is_refused, "{phase}");
    }
}

#[tokio::test]
async fn edit_config_distinguishes_a_number_from_a_string() {
    let world = World::demo().await;
    let line = "edit-config -s ttl=\"30\" --force";
    let diff = "--- \n+++ \n@@ -5,4 +5,4 @@\n     max_connections: 50\n   use_pg_rewind: true\n retry_timeout: 10\n-ttl: 30\n+ttl: '30'\n";
    world
        .run(line, "")
        .await
        .is(0, &format!("{diff}Configuration changed\n"), "");
    world.run(line, "").await.is(0, "Not changed\n", "");
}

#[tokio::test]
async fn edit_config_in_an_editor() {
    let mut world = World::demo().await;
    let script = |text: &str| {
        use std::os::unix::fs::PermissionsExt as _;
        let path = world.directory.path().join("my-editor");
        // Write under another name first, because a file that is open for writing cannot be executed.
        let draft = world.directory.path().join("draft");
        std::fs::write(&draft, format!("#!/bin/sh\n{text}\n")).unwrap();
        std::fs::set_permissions(&draft, std::fs::Permissions::from_mode(0o755)).unwrap();
        std::fs::rename(&draft, &path).unwrap();
        path.display().to_string()
    };
    let editor = script(r#"sed -i "$1" "$2""#);
    world
        .variables
        .insert("EDITOR".into(), format!("{editor} 's/: 50/: 60/'"));
    let changed = world.run("edit-config", "y\n").await;
    changed.is(
        0,
        &format!("{DIFF}Apply these changes? [y/N]: Configuration changed\n"),
        "",
    );
    let unchanged = world.run("edit-config", "").await;
    unchanged.is(0, "Not changed\n", "");

    world
        .variables
        .insert("EDITOR".into(), format!("{editor} d"));
    let emptied = world.run("edit-config --force", "").await;
    assert!(
        emptied
            .errors
            .starts_with("Error: The edited configuration is empty"),
        "{emptied:?}"
    );
    world
        .variables
        .insert("EDITOR".into(), format!("{editor} 's/: 30/: {{/'"));
    let invalid = world.run("edit-config", "").await;
    assert!(
        invalid
            .errors
            .starts_with("Error: the edited configuration, line "),
        "{invalid:?}"
    );
    world.variables.insert("EDITOR".into(), "false".into());
    world
        .variables
        .insert("PATH".into(), "/usr/bin:/bin".into());
    world
        .run("edit-config", "")
        .await
        .is(1, "", "Error: Editor exited with return code 1\n");
    world.variables.remove("EDITOR");
    world.variables.insert("PATH".into(), "/nonexistent".into());
    world.run("edit-config", "").await.is(
        1,
        "",
        "Error: EDITOR environment variable is not set. editor or vi are not available\n",
    );
}

/// Runs an edit while another client stores `concurrent`. Returns the outcome, and the stored configuration.
async fn edit_during(concurrent: &str) -> (Outcome, String) {
    let mut world = World::demo().await;
    world.put("config", r#"{"ttl":30}"#).await;
    // Another client writes while the editor is open. The editor waits for a file that appears after that write.
    let (begun, go) = (
        world.directory.path().join("begun"),
        world.directory.path().join("go"),
    );
    let script = format!(
        "sh -c 'touch {}; until test -e {}; do sleep 0.01; done; echo ttl: 41 > $0'",
        begun.display(),
        go.display()
    );
    world.variables.insert("EDITOR".into(), script);
    let other = async {
        while !begun.exists() {
            tokio::task::yield_now().await;
        }
        world.put("config", concurrent).await;
        std::fs::write(&go, "").unwrap();
    };
    let (outcome, ()) = tokio::join!(world.run("edit-config -q --force", ""), other);
    (outcome, world.get("config").await.unwrap())
}

#[tokio::test]
async fn edit_config_loses_against_a_concurrent_change() {
    let (outcome, stored) = edit_during(r#"{"ttl":99}"#).await;
    outcome.is(
        1,
        "",
        "Error: Config modification aborted due to concurrent changes\n",
    );
    assert_eq!(stored, r#"{"ttl":99}"#);
}

#[tokio::test]
async fn edit_config_keeps_what_the_leader_has_recorded_meanwhile() {
    let (outcome, stored) = edit_during(r#"{"ttl":30,"x-primacy-sites":{}}"#).await;
    outcome.is(0, "Configuration changed\n", "");
    assert_eq!(stored, r#"{"ttl":41,"x-primacy-sites":{}}"#);
}
