//! Observing process exits, slots, synchronous standbys, and settings.

use std::time::Duration;

use primacy_model::{Lsn, Process, WalSender};
use primacy_postgres::{
    DatabaseScan, Divergence, LocalAddress, LoginRole, ReplicaRequest, Server, SlotError,
    StopEvent, StopMode, StopRequest, kill_leftovers, kill_now, postmaster_death,
};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

use crate::following::with_long_cluster_name;
use crate::scratch::{LONG, Node, Scratch, soon, until};
use crate::server_test;

server_test!(watching, the_death_of_a_postmaster_is_an_event, {
    let scratch = Scratch::new();
    let node = scratch.primary("pg1").await;
    let started = node.start(None).await;
    let watch = tokio::spawn(postmaster_death(started.identity));
    assert!(!watch.is_finished());
    let pid = nix::unistd::Pid::from_raw(started.identity.pid);
    nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGKILL).unwrap();
    timeout(LONG, watch).await.unwrap().unwrap();
    let seen = node.observe().await;
    assert_eq!(seen.process, Process::Absent);
    assert!(seen.control.is_some());
    no_leftovers(&node).await;

    let started = node.start(None).await;
    let children = node.sql("SELECT count(*) FROM pg_stat_activity");
    assert!(children.parse::<u32>().unwrap() > 3);
    let began = Instant::now();
    kill_now(started.identity).unwrap();
    assert!(began.elapsed() < Duration::from_secs(20));
    timeout(LONG, postmaster_death(started.identity))
        .await
        .unwrap();
    assert_eq!(node.observe().await.process, Process::Absent);
    no_leftovers(&node).await;
});

/// Kills orphaned backends and waits until they are gone.
async fn no_leftovers(node: &Node) {
    let deadline = soon();
    while kill_leftovers(&node.data_dir) > 0 {
        assert!(Instant::now() < deadline);
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

server_test!(
    watching,
    a_pid_that_belongs_to_somebody_else_is_not_the_postmaster,
    {
        let scratch = Scratch::new();
        let node = scratch.primary("pg1").await;
        node.stop(StopMode::Fast).await;
        let mut other = std::process::Command::new("sleep")
            .arg("300")
            .spawn()
            .unwrap();
        let file = node.data_dir.join("postmaster.pid");
        let text = format!(
            "{}\n{}\n1000\n5432\n\n\n  1 2\nready\n",
            other.id(),
            node.data_dir.display()
        );
        std::fs::write(&file, text).unwrap();
        assert_eq!(node.observe().await.process, Process::Absent);
        node.start(None).await;
        other.kill().unwrap();
        other.wait().unwrap();
    }
);

server_test!(watching, slots, {
    let scratch = Scratch::new();
    let node = scratch.primary("pg1").await;
    assert!(
        node.server
            .create_physical_slot("pg2", soon())
            .await
            .unwrap()
    );
    assert!(
        !node
            .server
            .create_physical_slot("pg2", soon())
            .await
            .unwrap()
    );
    let slot = |seen: primacy_model::Observation| seen.wal.unwrap().slots.unwrap().pop().unwrap();
    let before = slot(node.observe().await);
    assert_eq!(
        (before.name.as_str(), before.active, before.lost),
        ("pg2", false, false)
    );
    let reserved = before.restart_lsn.unwrap();
    node.sql("CREATE TABLE t AS SELECT generate_series(1, 1000)");
    let target = node.observe().await.wal.unwrap().flush_lsn;
    assert_eq!(
        node.server
            .advance_slot("pg2", target, soon())
            .await
            .unwrap(),
        target
    );
    assert_eq!(
        node.server
            .advance_slot("pg2", reserved, soon())
            .await
            .unwrap(),
        target
    );
    let missing = node.server.advance_slot("none", Lsn(1), soon()).await;
    assert!(matches!(missing, Err(SlotError::Missing(_))));
    assert!(node.server.drop_slot("pg2", soon()).await.unwrap());
    assert!(!node.server.drop_slot("pg2", soon()).await.unwrap());
});

server_test!(
    watching,
    synchronous_standby_names_take_effect_before_the_answer,
    {
        let scratch = Scratch::new();
        let primary = scratch.primary("pg1").await;
        let standby = scratch.standby("pg2", &primary).await;
        let lsn = primary
            .server
            .set_synchronous_standby_names(Some("pg2"), soon())
            .await
            .unwrap();
        let seen = primary
            .until("confirmation", |seen| {
                let senders = &seen.wal.as_ref().unwrap().senders;
                let confirmed = |sender: &&WalSender| sender.flush_lsn >= Some(lsn);
                // The walsender applies the new names when it next wakes up.
                senders
                    .iter()
                    .find(confirmed)
                    .is_some_and(|sender| sender.sync_state == "sync")
            })
            .await;
        let wal = seen.wal.unwrap();
        assert_eq!(wal.synchronous_standby_names, "pg2");
        let sender = &wal.senders[0];
        assert_eq!(
            (sender.application_name.as_str(), sender.sync_state.as_str()),
            ("pg2", "sync")
        );
        assert_eq!(sender.client_addr.as_deref(), Some("127.0.0.1"));
        // The value survives a rewrite of the files until it is removed.
        primary.server.write_files(None, soon()).await.unwrap();
        let conf = std::fs::read_to_string(primary.data_dir.join("postgresql.conf")).unwrap();
        assert!(conf.contains("synchronous_standby_names = 'pg2'"));
        primary
            .server
            .set_synchronous_standby_names(None, soon())
            .await
            .unwrap();
        assert_eq!(
            primary
                .observe()
                .await
                .wal
                .unwrap()
                .synchronous_standby_names,
            ""
        );
        let slot = standby
            .observe()
            .await
            .wal
            .unwrap()
            .receiver
            .unwrap()
            .slot_name;
        assert_eq!(slot, None);
    }
);

server_test!(watching, a_changed_setting_waits_for_a_restart, {
    let scratch = Scratch::new();
    let node = scratch.primary("pg1").await;
    let mut settings = (*node.server.settings()).clone();
    settings
        .parameters
        .insert("shared_buffers".into(), "64MB".into());
    node.server.replace_settings(settings);
    assert!(node.server.write_files(None, soon()).await.unwrap());
    node.server.reload(soon()).await.unwrap();
    let deadline = soon();
    loop {
        let rows = node.server.pg_settings(soon()).await.unwrap();
        let row = rows
            .into_iter()
            .find(|row| row.name == "shared_buffers")
            .unwrap();
        if row.pending_restart {
            assert_eq!(row.display.as_deref(), Some("128MB"));
            break;
        }
        assert!(Instant::now() < deadline);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    // `postgres -C` gives the base unit or the text, by version.
    let value = node
        .server
        .value_after_start("shared_buffers", soon())
        .await
        .unwrap();
    assert!(["64MB", "8192"].contains(&value.as_str()), "{value}");

    // Without a reload. The agent's command line has precedence over the other one.
    node.sql("ALTER SYSTEM SET max_files_per_process = 500");
    node.sql("ALTER SYSTEM SET max_connections = 70");
    let changed = node.server.changed_in_files(soon()).await.unwrap();
    let expected = ["max_connections", "max_files_per_process", "shared_buffers"];
    assert_eq!(changed.into_iter().collect::<Vec<_>>(), expected);
    for (name, next) in [("max_connections", "50"), ("max_files_per_process", "500")] {
        let value = node.server.value_after_start(name, soon()).await.unwrap();
        assert_eq!(value, next, "{name}");
    }
    node.server.checkpoint(soon()).await.unwrap();
});

/// Runs statements on a server whose defaults would refuse them.
fn administer(node: &Node, sql: &str) {
    let options = "-c default_transaction_read_only=off -c lock_timeout=0 -c role=none \
                   -c session_preload_libraries=";
    let output = node.psql(sql).env("PGOPTIONS", options).output().unwrap();
    assert!(output.status.success(), "{sql}: {output:?}");
}

server_test!(
    watching,
    defaults_of_sessions_change_nothing_for_the_agent,
    {
        let scratch = Scratch::new();
        let node = |name: &str| {
            let node = scratch.node(name);
            let mut settings = (*node.server.settings()).clone();
            for (parameter, value) in [
                ("shared_preload_libraries", "pg_stat_statements"),
                ("default_transaction_isolation", "serializable"),
                ("default_transaction_read_only", "on"),
                ("default_transaction_deferrable", "on"),
                ("lock_timeout", "1ms"),
                ("datestyle", "German"),
                ("exit_on_error", "on"),
            ] {
                settings.parameters.insert(parameter.into(), value.into());
            }
            node.server.replace_settings(settings);
            node
        };
        let primary = node("pg1");
        primary.server.initdb(&[], until()).await.unwrap();
        primary.start(None).await;
        let script = Some("psql --no-psqlrc --command 'CREATE TABLE by_script ()' --dbname");
        primary
            .server
            .post_bootstrap(script, until())
            .await
            .unwrap();
        let standby = node("pg2");
        let request = ReplicaRequest {
            source: Some(primary.conninfo()),
            ..ReplicaRequest::default()
        };
        standby
            .server
            .create_replica(request, until())
            .await
            .unwrap();
        standby.start(Some(&primary)).await;
        for role_default in [
            "synchronous_commit = remote_write",
            "session_preload_libraries = 'missing'",
            "role = 'rewinder'",
        ] {
            administer(&primary, &format!("ALTER ROLE boss SET {role_default}"));
        }
        if primary.observe().await.major_version >= Some(17) {
            let trigger = "CREATE FUNCTION refuse() RETURNS event_trigger LANGUAGE plpgsql AS \
                           $$BEGIN IF session_user = 'boss' THEN RAISE 'refused'; END IF; END$$; \
                           CREATE EVENT TRIGGER refuse ON login EXECUTE FUNCTION refuse()";
            administer(&primary, trigger);
        }
        let flushed = primary.observe().await.wal.unwrap().flush_lsn;
        standby
            .until("the roles' defaults", |seen| {
                seen.wal
                    .as_ref()
                    .is_some_and(|wal| wal.replay_lsn >= flushed)
            })
            .await;
        for node in [&primary, &standby] {
            // A new agent opens its first session now.
            let server = Server::new((*node.server.settings()).clone());
            let seen = server.observe(Default::default(), soon()).await;
            let wal = seen.wal.expect("an answer");
            assert_eq!(wal.synchronous_commit, "on", "that of commits, not its own");
            assert!(wal.postmaster_start_time_text.starts_with("20"), "{wal:?}");
            assert_eq!(seen.probes.refused_logins, Default::default());
        }
        // The rewind role may not set what only superusers may.
        let source = primary.conninfo();
        let divergence = standby.server.check_divergence(&source, soon()).await;
        assert_eq!(divergence, Divergence::Same);
    }
);

server_test!(watching, the_agents_queries_are_not_compiled, {
    let scratch = Scratch::new();
    let node = scratch.primary("pg1").await;
    node.sql("ALTER ROLE boss SET jit_above_cost = 0");
    let server = Server::new((*node.server.settings()).clone());
    let seen = server.observe(Default::default(), soon()).await;
    assert!(seen.wal.is_some(), "{seen:?}");
    let has_compiler = "SELECT bool_or(pg_read_file('/proc/' || pid || '/maps', 0, 1000000, true) LIKE '%llvmjit%') \
                        FROM pg_stat_activity WHERE application_name = 'Patroni heartbeat'";
    assert_eq!(node.sql(has_compiler), "f");
});

server_test!(watching, refused_logins_are_known_before_they_matter, {
    let scratch = Scratch::new();
    let primary = scratch.primary("pg1").await;
    let mut settings = scratch.settings("pg2");
    settings.local = LocalAddress::Tcp("127.0.0.1".into());
    let standby = Node {
        data_dir: settings.data_dir.clone(),
        server: Server::new(settings),
    };
    let request = ReplicaRequest {
        source: Some(primary.conninfo()),
        ..ReplicaRequest::default()
    };
    standby
        .server
        .create_replica(request, until())
        .await
        .unwrap();
    standby.start(Some(&primary)).await;
    // Each call begins with a test of all logins. Its end would drop the session of a query in flight, so both run to the end.
    let probe = || {
        let server = standby.server.clone();
        tokio::spawn(async move { server.probe(|| {}).await })
    };
    let sessions = || {
        let sql =
            "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'Patroni heartbeat'";
        let mut psql = standby.psql(sql);
        psql.env("PGPASSWORD", "it's:secret")
            .output()
            .unwrap()
            .stdout
    };
    let first = probe();
    let seen = standby
        .until("a spare session", |_| sessions() == b"2\n")
        .await;
    assert_eq!(seen.probes.refused_logins, Default::default());
    primary.sql(
        "ALTER ROLE boss PASSWORD 'changed'; ALTER ROLE rep VALID UNTIL '2020-01-01'; \
         ALTER ROLE rewinder NOLOGIN",
    );
    let second = probe();
    let seen = standby
        .until("three refused logins", |seen| {
            let logins = seen.probes.refused_logins.all();
            logins.iter().all(|(_, reason)| reason.is_some())
        })
        .await;
    assert!(seen.wal.is_some(), "the open session works");
    standby.server.checkpoint(soon()).await.unwrap();
    standby.server.promote(soon()).await.unwrap();
    standby.until_primary().await;
    first.abort();
    second.abort();
});

server_test!(watching, a_login_is_repeated_when_its_inputs_change, {
    let scratch = Scratch::new();
    let node = scratch.primary("pg1").await;
    let (server, address) = (&node.server, node.conninfo());
    // Each call begins by reading the inputs.
    let read_inputs = async || {
        let before = server.login_inputs();
        let is_new = |_: &_| server.login_inputs().is_some_and(|it| Some(it) != before);
        tokio::select! {
            () = Box::pin(server.probe(|| {})) => {}
            _ = Box::pin(node.until("new inputs", is_new)) => {}
        }
    };
    let login = async |theirs, error: Option<()>| {
        server
            .try_login(&address, LoginRole::Rewind, theirs, async { error })
            .await
    };
    let is_tried = async |theirs| login(theirs, Some(())).await.is_some();
    // A server that responds slowly gets the login again.
    let succeed = async || {
        let deadline = soon();
        while login(Some(1), None).await.is_some() || is_tried(Some(1)).await {
            assert!(Instant::now() < deadline, "the success does not count");
        }
    };
    read_inputs().await;
    for theirs in [Some(2), None] {
        succeed().await;
        assert!(is_tried(theirs).await);
        assert!(is_tried(Some(1)).await, "the failure replaces the success");
    }
    succeed().await;
    node.sql("ALTER ROLE rewinder NOLOGIN");
    read_inputs().await;
    assert!(is_tried(Some(1)).await);
});

server_test!(watching, a_complete_scan_reaches_the_last_database, {
    let scratch = Scratch::new();
    let node = scratch.primary("pg1").await;
    node.sql("CREATE DATABASE last");
    let (profile, _) = node
        .server
        .profile(DatabaseScan::All, soon())
        .await
        .unwrap();
    assert_eq!(profile.resources["database last"], "usable");
});

server_test!(watching, an_archiver_at_work_is_no_client, {
    let scratch = Scratch::new();
    let node = scratch.node("pg1");
    with_long_cluster_name(&node);
    let released = scratch.path("released");
    let mut settings = (*node.server.settings()).clone();
    let command = format!("while [ ! -e {} ]; do sleep 0.1; done", released.display());
    settings
        .parameters
        .insert("archive_mode".into(), "on".into());
    settings
        .parameters
        .insert("archive_command".into(), command);
    node.server.replace_settings(settings);
    node.server.initdb(&[], until()).await.unwrap();
    node.start(None).await;
    node.sql("SELECT pg_switch_wal()");
    let (events, mut seen) = mpsc::channel(8);
    let request = StopRequest {
        mode: StopMode::Fast,
        checkpoint: false,
        timeout: Some(LONG),
        events: Some(events),
    };
    let server = node.server.clone();
    let stop = tokio::spawn(async move { server.stop(request).await });
    let first = timeout(LONG / 2, seen.recv()).await;
    assert_eq!(
        first.expect("the archiver counts as a client"),
        Some(StopEvent::NoBackends)
    );
    let checkpoint = seen.recv().await;
    let Some(StopEvent::CheckpointWritten {
        checkpoint_lsn,
        previous_lsn: Some(switch),
        ..
    }) = checkpoint
    else {
        panic!("{checkpoint:?}");
    };
    // With an archive, PostgreSQL switches to the next segment before the checkpoint.
    assert!(switch < checkpoint_lsn, "{checkpoint:?}");
    assert!(!stop.is_finished());
    std::fs::write(released, "").unwrap();
    assert_eq!(stop.await.unwrap().unwrap().mode, Some(StopMode::Fast));
});
