//! `synchronous_standby_names` takes effect, whatever other programs do with the server and its files.

use std::os::unix::fs::PermissionsExt;
use std::process::{Child, Command};
use std::time::Duration;

use primacy_model::MemberName;
use tokio::time::{Instant, sleep};

use crate::scratch::{Node, Scratch, soon};
use crate::server_test;

/// Settings of a member in synchronous mode.
fn manage(node: &Node) {
    let mut settings = (*node.server.settings()).clone();
    settings.agent_parameters = ["synchronous_standby_names", "hot_standby_feedback"]
        .map(str::to_owned)
        .into();
    node.server.replace_settings(settings);
}

server_test!(names, no_other_source_takes_precedence_over_the_agent, {
    let scratch = Scratch::new();
    let primary = scratch.primary("pg1").await;
    let standby = scratch.standby("pg2", &primary).await;
    manage(&standby);
    let auto = standby.data_dir.join("postgresql.auto.conf");
    let base = standby.data_dir.join("postgresql.base.conf");

    // `ALTER SYSTEM`, a comment in Latin-1, and unusual spelling, in a file that is read-only.
    standby.sql("ALTER SYSTEM SET synchronous_standby_names = ''");
    standby.sql("ALTER SYSTEM SET hot_standby_feedback = off");
    let mut content = std::fs::read(&auto).unwrap();
    content.extend_from_slice(b"# caf\xe9\n  Synchronous_Standby_Names'x'\nwork_mem = '5MB'\n");
    std::fs::write(&auto, content).unwrap();
    std::fs::set_permissions(&auto, std::fs::Permissions::from_mode(0o400)).unwrap();
    let mut included = std::fs::read(&base).unwrap();
    included.extend_from_slice(b"# caf\xe9\nsynchronous_standby_names = 'y'\n");
    std::fs::write(&base, &included).unwrap();
    standby
        .server
        .prepare_synchronous_standby_names(Some("pg1"), soon())
        .await
        .unwrap();
    assert_eq!(standby.sql("SHOW synchronous_standby_names"), "pg1");
    let content = std::fs::read(&auto).unwrap();
    assert!(content.ends_with(b"# caf\xe9\nwork_mem = '5MB'\n"));
    assert!(!content.windows(5).any(|bytes| bytes == b"hot_s"));

    // An error anywhere makes PostgreSQL ignore all files.
    let lines = included.iter().filter(|byte| **byte == b'\n').count();
    for (line, problem) in [
        ("work_men = 4MB", "\"work_men\""),
        ("port = = 5", "syntax error"),
    ] {
        let mut broken = included.clone();
        broken.extend_from_slice(format!("{line}\n").as_bytes());
        std::fs::write(&base, broken).unwrap();
        let began = Instant::now();
        let error = standby
            .server
            .prepare_synchronous_standby_names(Some("pg3"), soon())
            .await
            .unwrap_err()
            .to_string();
        let place = format!("postgresql.base.conf line {}: ", lines + 1);
        assert!(error.contains(&place) && error.contains(problem), "{error}");
        assert!(began.elapsed() < Duration::from_secs(2), "it waited");
    }
    // An invalid value does not affect other parameters.
    let mut unusable = included.clone();
    unusable.extend_from_slice(b"work_mem = 'much'\n");
    std::fs::write(&base, unusable).unwrap();
    standby
        .server
        .prepare_synchronous_standby_names(Some("pg3"), soon())
        .await
        .unwrap();

    // Outside of synchronous mode the operator's value counts.
    let mut settings = (*standby.server.settings()).clone();
    settings.agent_parameters.clear();
    standby.server.replace_settings(settings);
    standby.sql("ALTER SYSTEM SET synchronous_standby_names = 'z'");
    standby
        .server
        .prepare_synchronous_standby_names(None, soon())
        .await
        .unwrap();
    assert_eq!(standby.sql("SHOW synchronous_standby_names"), "z");
});

server_test!(names, a_value_on_the_command_line_is_named, {
    let scratch = Scratch::new();
    let node = scratch.node("pg1");
    let mut settings = (*node.server.settings()).clone();
    settings
        .command_line
        .push(("synchronous_standby_names".into(), String::new()));
    node.server.replace_settings(settings);
    node.server
        .initdb(&[], crate::scratch::until())
        .await
        .unwrap();
    node.start(None).await;
    manage(&node);
    let error = node
        .server
        .set_synchronous_standby_names(Some("pg2"), soon())
        .await
        .unwrap_err();
    assert!(
        error.to_string().contains("command line; restart it"),
        "{error}"
    );
});

/// A logical consumer that has stopped reading, while its walsender has much to send.
struct SlowConsumer(Child);

impl Drop for SlowConsumer {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

async fn until_sql(node: &Node, sql: &str) {
    let deadline = soon();
    while node.sql(sql) != "t" {
        assert!(Instant::now() < deadline, "{sql}");
        sleep(Duration::from_millis(20)).await;
    }
}

server_test!(
    names,
    busy_processes_that_acknowledge_no_commits_are_not_waited_for,
    {
        let scratch = Scratch::new();
        let node = scratch.primary("pg1").await;
        node.sql("ALTER SYSTEM SET wal_level = logical");
        node.sql("ALTER SYSTEM SET wal_sender_timeout = 0");
        node.stop(primacy_postgres::StopMode::Fast).await;
        node.start(None).await;
        node.sql("SELECT pg_create_logical_replication_slot('consumer', 'test_decoding')");
        let settings = node.server.settings();
        let consumer = Command::new(settings.binary("pg_recvlogical"))
            .args([
                "-U",
                "boss",
                "-d",
                "postgres",
                "--slot",
                "consumer",
                "--start",
                "-f",
                "/dev/null",
                "-h",
            ])
            .arg(settings.local.host())
            .args(["-p", &settings.port.to_string()])
            .spawn()
            .unwrap();
        let consumer = SlowConsumer(consumer);
        until_sql(&node, "SELECT active FROM pg_replication_slots").await;
        let pid = nix::unistd::Pid::from_raw(consumer.0.id() as i32);
        nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGSTOP).unwrap();
        node.sql("CREATE TABLE t AS SELECT g, repeat(md5(g::text), 30) r FROM generate_series(1, 50000) g");
        let blocked =
            "SELECT count(*) = 1 FROM pg_stat_activity WHERE wait_event = 'WalSenderWriteData'";
        until_sql(&node, blocked).await;

        // A checkpoint that is spread over minutes.
        let mut waits = node
            .psql("SELECT pg_backup_start('b', false)")
            .spawn()
            .unwrap();
        let spread =
            "SELECT count(*) = 1 FROM pg_stat_activity WHERE wait_event = 'CheckpointWriteDelay'";
        until_sql(&node, spread).await;
        for names in ["pg2", "2 (pg2,pg3)"] {
            let deadline = Instant::now() + Duration::from_secs(20);
            node.server
                .set_synchronous_standby_names(Some(names), deadline)
                .await
                .unwrap();
        }
        until_sql(&node, spread).await;
        node.server
            .set_synchronous_standby_names(Some(""), soon())
            .await
            .unwrap();
        waits.kill().unwrap();
        waits.wait().unwrap();
    }
);

server_test!(names, an_idle_checkpointer_must_have_run, {
    use nix::sys::signal::{Signal, kill};
    let scratch = Scratch::new();
    let primary = scratch.primary("pg1").await;
    let standby = scratch.standby("pg2", &primary).await;
    for (node, is_primary) in [(&primary, true), (&standby, false)] {
        let change = async |deadline| match is_primary {
            true => (node
                .server
                .set_synchronous_standby_names(Some("pg3"), deadline)
                .await)
                .map(drop),
            false => {
                node.server
                    .prepare_synchronous_standby_names(Some("pg3"), deadline)
                    .await
            }
        };
        let of_checkpointer = |column| {
            format!("SELECT {column} FROM pg_stat_activity WHERE backend_type = 'checkpointer'")
        };
        until_sql(node, &of_checkpointer("wait_event = 'CheckpointerMain'")).await;
        let pid = nix::unistd::Pid::from_raw(node.sql(&of_checkpointer("pid")).parse().unwrap());
        kill(pid, Signal::SIGSTOP).unwrap();
        let suspended = change(Instant::now() + Duration::from_secs(3)).await;
        kill(pid, Signal::SIGCONT).unwrap();
        assert!(suspended.is_err(), "the names count as in effect");
        assert_eq!(node.sql("SHOW synchronous_standby_names"), "pg3");
        change(soon()).await.unwrap();
    }
});

server_test!(names, application_names_reach_the_primary_as_they_are, {
    let scratch = Scratch::new();
    let primary = scratch.primary("pg1").await;
    let standby = scratch.standby("pg2", &primary).await;
    let long = "pg-node-01.production.database.eu-central-1.compute.internal.example.com";
    for name in [long, "PG 1%s, \"a\" 'b' \\", "any", "café"] {
        let name = MemberName::from(name).application_name().into_owned();
        let mut settings = (*standby.server.settings()).clone();
        settings.name.clone_from(&name);
        standby.server.replace_settings(settings);
        standby
            .server
            .apply_follow_reload(&primary.target(), soon())
            .await
            .unwrap();
        let names = format!("\"{}\"", name.replace('"', "\"\""));
        primary
            .server
            .set_synchronous_standby_names(Some(&names), soon())
            .await
            .unwrap();
        primary
            .until(&name, |seen| {
                let senders = &seen.wal.as_ref().unwrap().senders;
                senders
                    .iter()
                    .any(|sender| sender.application_name == name && sender.sync_state == "sync")
            })
            .await;
    }
});

server_test!(
    names,
    files_in_a_directory_where_nothing_can_be_created_are_overwritten,
    {
        let scratch = Scratch::new();
        let (directory, elsewhere) = (scratch.path("conf"), scratch.path("rules"));
        std::fs::create_dir(&directory).unwrap();
        let base = directory.join("postgresql.base.conf");
        std::fs::write(&base, b"# caf\xe9\n").unwrap();
        std::fs::write(directory.join("postgresql.conf"), "x".repeat(10_000)).unwrap();
        // The target does not exist yet.
        std::os::unix::fs::symlink(&elsewhere, directory.join("pg_hba.conf")).unwrap();
        let mode = |mode| {
            let permissions = std::fs::Permissions::from_mode(mode);
            std::fs::set_permissions(&directory, permissions).unwrap();
        };
        mode(0o500);
        let mut settings = scratch.settings("pg1");
        settings.config_dir.clone_from(&directory);
        let server = primacy_postgres::Server::new(settings);
        let changed = server.write_files(None, soon()).await;
        let again = server.write_files(None, soon()).await;
        mode(0o700);
        assert!(changed.unwrap() && !again.unwrap());
        let text = std::fs::read_to_string(directory.join("postgresql.conf")).unwrap();
        assert!(text.starts_with("# Do not edit") && text.ends_with("pg_ident.conf'\n"));
        assert_eq!(std::fs::read(&base).unwrap(), b"# caf\xe9\n");
        let rules = std::fs::read_to_string(&elsewhere).unwrap();
        assert!(rules.contains("local all all trust"));
    }
);
